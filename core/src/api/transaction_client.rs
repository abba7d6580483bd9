//! The transactional client, which begins transactions and snapshots.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::admin::locks::Locks;
use super::admin::oracle::Oracle;
use super::admin::pd::Pd;
use super::admin::regions::Regions;
use super::connect::{close, connect, ready};
use super::read::snapshot::Snapshot;
use super::runtime::Runtime;
use super::send::Request;
use super::shared::Shared;
use super::transaction::{Mode, Transaction, TransactionOptions};
use super::{Closed, Endpoints};
use crate::base::{Feature, KeyMode, ProtocolConfig, Result, Timestamp, boxed};
use crate::call::{CallOptions, counted};
use crate::dispatch::ClientHandle;
use crate::driver::Driver;
use crate::txn::timestamps::new_timestamp;
use crate::wire::TikvRequest;

/// A client for TiKV's transactional API (client-go: `txnkv.Client`, `KVStore`).
///
/// Cheap to clone; clones share everything but their `with_*` options. Background work stops when
/// the last clone, snapshot, scan and transaction, and the driver, are dropped;
/// [`close`](Self::close) first waits for it.
///
/// A client need not be replaced after an outage. From 10 s after the cluster has recovered, its
/// new calls succeed wherever those of a new client do. After 90 s of use, its calls also need no
/// more requests than those of a new client. A connection that hangs without being closed can add
/// up to 3 minutes. An earlier call may still wait for a lost response, for up to
/// `requests.timeout`.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// client.ready(Duration::from_secs(30)).await?;
///
/// let txn = client.with_timeout(Duration::from_secs(2)).begin().await?;
/// txn.put("stock/7", "41").await?;
/// txn.commit().await?;
/// assert_eq!(client.snapshot().await?.get("stock/7").await?, Some("41".into()));
///
/// // Before the process exits, let background commits finish.
/// let closed = client.close(Duration::from_secs(5)).await;
/// println!("{} did not finish", closed.left);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct TransactionClient {
    pub(super) handle: ClientHandle,
    pub(super) shared: Arc<Shared>,
}

/// # Transactions, snapshots and the client itself
impl TransactionClient {
    /// Connects to a cluster through a driver. Most applications use `connect` of the driver's
    /// crate instead. Clients with the same driver share its connections.
    ///
    /// ```
    /// # async fn example(raw: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// # use tikv_core::{ProtocolConfig, TransactionClient};
    /// // Shares the connections of a raw client. Keyspaces separate their data.
    /// let mut config = ProtocolConfig::default();
    /// config.keyspace = Some("orders".into());
    /// let client = TransactionClient::connect_on(raw.driver(), "pd0:2379", config).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// No endpoint is valid, or PD did not respond within [`ProtocolConfig::connect_timeout`].
    ///
    /// # Dropping the future
    ///
    /// No client is created.
    pub async fn connect_on(
        driver: Arc<dyn Driver>,
        pd: impl Into<Endpoints>,
        config: ProtocolConfig,
    ) -> Result<Self> {
        let handle = connect(driver, pd.into(), KeyMode::Txn, config).await?;
        let shared = Arc::new(Shared::new(handle.cluster.clone()));
        Ok(TransactionClient { handle, shared })
    }

    /// Returns a client whose calls fail if they take longer than `timeout`. For
    /// [`transact`](Self::transact) the timeout covers all attempts together. If it expires during
    /// a commit that may have taken effect, the call fails as
    /// [undetermined](crate::Error::is_undetermined) and the commit continues in the background.
    /// With [`with_auto_settle`](Self::with_auto_settle), the call takes longer to find the outcome.
    ///
    /// A call keeps trying until the timeout, unless `lock_timeout` or a limit that the program has
    /// set ends it sooner. Its error names what it waited for.
    ///
    /// The timeout includes retries and lock waits. It also applies to each call of the
    /// transactions and snapshots that the client creates. A pessimistic call that still waits for
    /// a lock fails with [`Error::Locked`](crate::Error::Locked) shortly before its deadline.
    ///
    /// In a round of garbage collection and in scans of locks, the timeout applies to each step. It
    /// does not limit the wait for a change in a feed or in a watch of PD.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.timeout = Some(timeout))
    }

    pub(super) fn with(&self, change: impl FnOnce(&mut CallOptions)) -> Self {
        let mut client = self.clone();
        change(client.handle.options_mut());
        client
    }

    /// A clone for calls that only delete, which are needed to free space.
    pub(super) fn for_deletions(&self) -> Self {
        if self.handle.call_options.has_disk_policy {
            self.clone()
        } else {
            self.with_disk_full(super::DiskFullPolicy::AllowedOnAlmostFull)
        }
    }

    /// Returns the driver's timers, tasks and clock, for code that also runs under simulation.
    pub fn runtime(&self) -> Runtime {
        Runtime::new(self.handle.driver.clone())
    }

    /// Returns the driver. Clients that connect on it share the connections of this one.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.handle.driver.clone()
    }

    /// Begins an optimistic transaction.
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    ///
    /// # Dropping the future
    ///
    /// No transaction begins.
    pub async fn begin(&self) -> Result<Transaction> {
        self.begin_with(TransactionOptions::optimistic()).await
    }

    /// Begins a pessimistic transaction: each write locks its key first, so that no other
    /// transaction can write it until this one ends. Use it where conflicts are frequent, or where
    /// a failed commit is expensive. Read with [`get_for_update`](Transaction::get_for_update): a
    /// `put` after a plain `get` can lose an update. See [`Transaction`].
    /// (client-go: `SetPessimistic`)
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let txn = client.begin_pessimistic().await?;
    /// // Locks both keys and swaps their values.
    /// let seats = txn.batch_get_for_update(["seat/1", "seat/2"]).await?;
    /// if let [Some(first), Some(second)] = seats.as_slice() {
    ///     txn.batch_put([("seat/1", second.clone()), ("seat/2", first.clone())]).await?;
    /// }
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    ///
    /// # Dropping the future
    ///
    /// No transaction begins.
    pub async fn begin_pessimistic(&self) -> Result<Transaction> {
        self.begin_with(TransactionOptions::pessimistic()).await
    }

    /// Begins a transaction with the given options.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::TransactionOptions;
    /// // Always commits in two phases.
    /// let options = TransactionOptions::optimistic().async_commit(false).one_pc(false);
    /// let txn = client.begin_with(options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time, or the client is closed.
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument): an option has no effect in this
    /// transaction mode, or the start timestamp is zero or in the future.
    /// [`Error::Unsupported`](crate::Error::Unsupported): the transaction is pipelined, and a store
    /// is too old to support that.
    ///
    /// # Dropping the future
    ///
    /// No transaction begins.
    #[doc(alias = "Begin")]
    pub async fn begin_with(&self, options: TransactionOptions) -> Result<Transaction> {
        let is_plain = options.start_ts.is_none() && options.mode != Mode::Pipelined;
        let label = if is_plain { "timestamp" } else { "begin" };
        let cluster = &self.handle.cluster;
        // The future borrows the options, since the transaction takes them afterwards.
        let wanted = &options;
        let start_ts = counted!(self.handle, label, TSO_MS, |call| {
            wanted.check()?;
            if wanted.mode == Mode::Pipelined {
                boxed(cluster.stores.require(call, Feature::PipelinedTransactions)).await?;
            }
            match wanted.start_ts {
                None => new_timestamp(&cluster.oracle, call).await,
                // A transaction that begins at the maximum timestamp only reads, and takes no lock.
                Some(Timestamp::MAX) if wanted.mode == Mode::Optimistic => Ok(Timestamp::MAX),
                // A lock with a timestamp in the future can crash TiKV.
                Some(given) => {
                    self.shared.read_services.check_reached(call, given).await?;
                    Ok(given)
                }
            }
        });
        let start_ts = start_ts.await?;
        let shared = self.shared.clone();
        Ok(Transaction::new(&self.handle, shared, start_ts, options))
    }

    /// Returns a snapshot of the current data, at a new timestamp from PD.
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let version = self.current_timestamp().await?;
        Ok(self.snapshot_at(version))
    }

    /// Returns a snapshot of the data at `version`.
    ///
    /// [`Timestamp::MAX`] reads the newest value of each key separately. Reads at any other
    /// timestamp that PD's clock has not reached are [invalid](crate::Error::InvalidArgument),
    /// because they would not be repeatable.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let before = client.current_timestamp().await?;
    /// let txn = client.begin().await?;
    /// txn.insert("user/7", "Ada").await?;
    /// txn.commit().await?;
    /// assert_eq!(client.snapshot_at(before).get("user/7").await?, None);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "GetSnapshot")]
    pub fn snapshot_at(&self, version: Timestamp) -> Snapshot {
        Snapshot {
            driver: self.driver(),
            reads: Arc::new(self.shared.reads(version)),
            call_options: self.handle.call_options.clone(),
        }
    }

    /// Returns a snapshot of the data as it was `age` ago, for stale reads: any replica that has
    /// the data serves it without contacting the leader. A read that meets a lock goes to the
    /// leader.
    ///
    /// This call waits for PD only if the client has had no timestamp within the last `age`. While
    /// stale reads are less than 20 s apart, the client refreshes that timestamp and the GC safe
    /// point in the background (client-go: `GetStaleTimestamp`, `SetIsStalenessReadOnly`). The time
    /// since that timestamp is measured locally, so the first snapshots after this machine was
    /// suspended can be older than `age`. A snapshot can also be older if a call that fetched a
    /// timestamp was polled late.
    ///
    /// Choose an `age` a few seconds above TiKV's `resolved-ts.advance-ts-interval`, which is 20 s
    /// by default. A replica may lack the data of a younger snapshot, and the leader then serves
    /// the read.
    ///
    /// If the snapshot is newer than a replica's safe timestamp, a replica that has just become
    /// leader can miss an async commit that is in progress and whose commit timestamp is below the
    /// snapshot. TiKV does not report this. Snapshots up to
    /// [`Oracle::safe_timestamp`](crate::Oracle::safe_timestamp) are not affected.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let near = client
    ///     .stale_snapshot(Duration::from_secs(30))
    ///     .await?
    ///     .with_labels([("zone", "eu-1")]);
    /// let price = near.get("price/7").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time, or `age` reaches back before the first timestamp.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    #[doc(alias = "GetStaleTimestamp")]
    pub async fn stale_snapshot(&self, age: Duration) -> Result<Snapshot> {
        let version = counted!(self.handle, "timestamp", TSO_MS, |call| {
            self.shared.read_services.stale_timestamp(call, age).await
        });
        let version = boxed(version).await?;
        Ok(self.snapshot_at(version).with_stale_read(true))
    }

    /// Fetches a new timestamp from PD, which is greater than all earlier ones.
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn current_timestamp(&self) -> Result<Timestamp> {
        let timestamp = counted!(self.handle, "timestamp", TSO_MS, |call| {
            new_timestamp(&self.handle.cluster.oracle, call).await
        });
        timestamp.await
    }

    /// Returns the API for the cluster's regions and stores.
    pub fn regions(&self) -> Regions {
        Regions::new(self.handle.clone())
    }

    /// Returns the timestamp oracle, for low-resolution, safe and external timestamps.
    pub fn oracle(&self) -> Oracle {
        let handle = self.handle.clone();
        Oracle { handle }
    }

    /// Returns the API of PD, which manages the cluster.
    pub fn pd(&self) -> Pd {
        let handle = self.handle.clone();
        Pd { handle }
    }

    /// Returns the API that scans and resolves the locks in the cluster.
    pub fn locks(&self) -> Locks {
        Locks {
            handle: self.handle.clone(),
            services: self.shared.read_services.clone(),
        }
    }

    /// Prepares an arbitrary request to TiKV or TiFlash, such as a coprocessor request. See
    /// [`Request`]. (client-go: `SendReq`)
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::kvrpcpb::MvccGetByKeyRequest;
    ///
    /// // Lists all versions of a key.
    /// let request = MvccGetByKeyRequest { key: "user/7".into(), ..Default::default() };
    /// let reply = client.send(request).to_key("user/7").await?;
    /// println!("store {} has {:?}", reply.store, reply.message.info);
    /// # Ok(())
    /// # }
    /// ```
    pub fn send<M: TikvRequest>(&self, message: M) -> Request<M> {
        let services = self.shared.read_services.clone();
        Request::new(self.handle.clone(), services, message)
    }

    /// Waits until PD returns timestamps and every TiKV store that sends heartbeats to PD responds.
    /// Stores without a heartbeat for more than 20 s are ignored.
    ///
    /// # Errors
    ///
    /// PD or a store did not respond within `timeout`; the error names the last failure. Or the
    /// client is closed.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn ready(&self, timeout: Duration) -> Result<()> {
        ready(&self.handle, timeout).await
    }

    /// Closes this client and all its clones: later reads and commits that need the cluster fail
    /// with [`Error::Closed`](crate::Error::Closed), also those of open transactions and snapshots.
    /// Waits up to `grace` for the commits, lock calls and rollbacks that are still running, and
    /// returns how many had not finished. A running [`transact`](Self::transact) fails, and so does
    /// a write that waits for its [group](Self::with_group_commit). So wait for those calls first.
    ///
    /// Open transactions are neither rolled back nor counted. Their heartbeats stop, so their locks
    /// expire within [`lock_ttl`](crate::config::TxnConfig::lock_ttl); [`Transaction::rollback`]
    /// still works, and removes them at once. Requests in flight are not interrupted: during an
    /// outage they retry until their timeout or backoff budget ends, unless they are dropped. Lock
    /// waits, scans and `ready` fail at their next step.
    ///
    /// # Dropping the future
    ///
    /// The first poll closes the client. Background work continues until the last client is
    /// dropped.
    pub async fn close(self, grace: Duration) -> Closed {
        close(&self.handle, grace).await
    }
}

client_methods!(TransactionClient);

impl fmt::Debug for TransactionClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.handle.cluster.pd.cluster_id();
        f.debug_struct("TransactionClient")
            .field("cluster_id", &cluster)
            .finish_non_exhaustive()
    }
}
