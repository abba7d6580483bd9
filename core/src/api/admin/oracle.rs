//! The timestamp oracle, and the safe timestamps of replicas.

use std::fmt;
use std::time::Duration;

use super::locks::Lock;
use crate::base::{Result, Timestamp, boxed};
use crate::call::counted;
use crate::dispatch::ClientHandle;

/// Cached, safe and external timestamps, for database builders (client-go: `oracle.Oracle`). New
/// timestamps come from [`current_timestamp`](crate::api::TransactionClient::current_timestamp).
///
/// Cheap to clone. The client's timeout applies to each call.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// // Usually sends no request to PD. The snapshot may miss the latest commits.
/// let recent = client.oracle().low_resolution().await?;
/// let price = client.snapshot_at(recent).get("price/7").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Oracle {
    pub(crate) handle: ClientHandle,
}

impl Oracle {
    /// Returns the newest timestamp that this client has received from PD, if that was less than
    /// two seconds ago
    /// ([`OracleConfig::low_resolution_interval`](crate::config::OracleConfig::low_resolution_interval)),
    /// else a new one. Use it where a slightly stale timestamp is acceptable. While it is in use,
    /// it is refreshed in the background, so the call usually does not wait for PD
    /// (client-go: `GetLowResolutionTimestamp`). Do not use it as the
    /// [`start_ts`](crate::TransactionOptions::start_ts) of a transaction that writes: another
    /// transaction may have the same start timestamp.
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn low_resolution(&self) -> Result<Timestamp> {
        let run = counted!(self.handle, "timestamp", TSO_MS, |call| {
            self.handle.cluster.keep_timestamp_current(call.io());
            self.handle.cluster.oracle.low_resolution(call).await
        });
        boxed(run).await
    }

    /// Returns the timestamp up to which all replicas have the data: a stale read of this version,
    /// or an older one, succeeds on any of them. With a `zone`, only replicas on stores with this
    /// label `zone` count (client-go: `GetMinSafeTS`).
    ///
    /// It advances once in TiKV's `resolved-ts.advance-ts-interval`, 20 s by default. Stores are
    /// queried at most every two seconds. While the client makes stale reads, that happens in the
    /// background, and the result does not pass the client's newest timestamp from PD. A store that
    /// has stopped holds the result back until it is removed from the cluster.
    /// [`Timestamp::ZERO`] means that no replica is known to be complete yet.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let version = client.oracle().safe_timestamp(Some("eu-1")).await?;
    /// if !version.is_zero() {
    ///     let snapshot = client.snapshot_at(version).with_stale_read(true);
    ///     let price = snapshot.with_labels([("zone", "eu-1")]).get("price/7").await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// No store has this label, or one of the stores has never responded, or PD did not respond in
    /// time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn safe_timestamp(&self, zone: Option<&str>) -> Result<Timestamp> {
        let run = counted!(self.handle, "safe_timestamp", LOCATE_MS, |call| {
            self.handle.cluster.safe_timestamp(call, zone).await
        });
        boxed(run).await
    }

    /// Returns the remaining TTL of a lock, by an estimate of PD's time; zero once other
    /// transactions may remove it (client-go: `UntilExpired`).
    pub fn time_left(&self, lock: &Lock) -> Duration {
        let now = self.handle.driver.now();
        let age = self.handle.cluster.oracle.age_of(lock.held_by(), now);
        lock.ttl().saturating_sub(age)
    }

    /// Returns the external timestamp that was [set](Self::set_external) for all clients of the
    /// cluster, and [`Timestamp::ZERO`] if none was set. An example is the latest timestamp at
    /// which a replicated cluster can be read (client-go: `GetExternalTimestamp`).
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let replicated = client.oracle().external().await?;
    /// if !replicated.is_zero() {
    ///     let value = client.snapshot_at(replicated).get("user/7").await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn external(&self) -> Result<Timestamp> {
        let run = counted!(self.handle, "external_timestamp", TSO_MS, |call| {
            self.handle.cluster.pd.external_timestamp(call).await
        });
        boxed(run).await
    }

    /// Sets the timestamp that [`external`](Self::external) returns (client-go:
    /// `SetExternalTimestamp`).
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// // After replication has applied a consistent set of changes:
    /// let consistent = client.current_timestamp().await?;
    /// client.oracle().set_external(consistent).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Pd`](crate::Error::Pd): it is below the last one, or in the future. Others: PD did
    /// not respond in time.
    ///
    /// # Dropping the future
    ///
    /// The timestamp may or may not be set.
    pub async fn set_external(&self, at: Timestamp) -> Result<()> {
        let run = counted!(self.handle, "set_external_timestamp", TSO_MS, |call| {
            let pd = &self.handle.cluster.pd;
            pd.set_external_timestamp(call, at).await
        });
        boxed(run).await
    }

    /// Returns the minimum current timestamp of the timestamp oracles of all keyspace groups.
    /// Clients of every keyspace can read at it, but may miss recent commits in keyspaces whose
    /// oracle is ahead (client-go: `GetAllTSOKeyspaceGroupMinTS`).
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// // Clients of all keyspaces can read at this version.
    /// let version = client.oracle().min_of_keyspace_groups().await?;
    /// let snapshot = client.snapshot_at(version);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time, or does not know the timestamps of all groups yet.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn min_of_keyspace_groups(&self) -> Result<Timestamp> {
        let run = counted!(self.handle, "min_timestamp", TSO_MS, |call| {
            self.handle.cluster.pd.min_timestamp(call).await
        });
        boxed(run).await
    }
}

impl fmt::Debug for Oracle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Oracle").finish_non_exhaustive()
    }
}
