//! The transactional client: it begins transactions, and maintains locks and old versions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv::request::proto::pdpb;

use super::limits::{LockWaitLimit, NoHeartbeats};
use super::options::TransactionOptions;
use super::reads::Snapshot;
use super::txn::Transaction;
use crate::backoff::Backoff;
use crate::config::{Config, DEFAULT_TIMEOUT};
use crate::error::{Error, Result};
use crate::proto::ProtoLockInfo;
use crate::range::{BoundRange, native_range};
use crate::request::RetryOptions;
use crate::request::plan::CleanupLocksResult;
use crate::timestamp::{Timestamp, TimestampExt};

/// The options of [`Client::cleanup_locks`].
#[derive(Clone, Copy, Debug)]
pub struct ResolveLocksOptions {
    /// Whether only the locks of async commits are resolved. Default off.
    pub async_commit_only: bool,
    /// Ignored: the native client chooses the size of its requests.
    pub batch_size: u32,
}

impl Default for ResolveLocksOptions {
    fn default() -> Self {
        Self {
            async_commit_only: false,
            batch_size: 1024,
        }
    }
}

/// A client of the transactional API, over a [`tikv::TransactionClient`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    native: tikv::TransactionClient,
    /// The same, with `call_timeout`.
    timed: Arc<tikv::TransactionClient>,
    request_timeout: Duration,
    /// The timeout of a call with the default retry options.
    call_timeout: Duration,
}

impl From<tikv::TransactionClient> for Client {
    /// Wraps a native client, with the default timeout.
    fn from(native: tikv::TransactionClient) -> Self {
        Self::wrap(native, DEFAULT_TIMEOUT)
    }
}

impl Client {
    /// Connects with the default options. Fails if no endpoint of PD responds in time.
    pub async fn new<S: Into<String>>(pd_endpoints: Vec<S>) -> Result<Self> {
        Self::new_with_config(pd_endpoints, Config::default()).await
    }

    /// Connects with these options. Fails if no endpoint of PD responds in time.
    pub async fn new_with_config<S: Into<String>>(
        pd_endpoints: Vec<S>,
        config: Config,
    ) -> Result<Self> {
        #[cfg(feature = "sim")]
        if let Some(cluster) = config.simulated_cluster()? {
            let native = cluster.client().await?;
            return Ok(Self::wrap(native, config.request_timeout()));
        }
        let (native, endpoints) = config.native(pd_endpoints);
        let native = native.connect(endpoints).await?;
        Ok(Self::wrap(native, config.request_timeout()))
    }

    pub(super) fn wrap(native: tikv::TransactionClient, request_timeout: Duration) -> Self {
        let call_timeout = TransactionOptions::default().call_timeout(request_timeout);
        let timed = Arc::new(native.with_timeout(call_timeout));
        Self {
            native,
            timed,
            request_timeout,
            call_timeout,
        }
    }

    /// Returns the native client, which shares the connections of this one.
    pub fn native(&self) -> &tikv::TransactionClient {
        &self.native
    }

    /// Converts into the native client.
    pub fn into_native(self) -> tikv::TransactionClient {
        self.native
    }

    /// Begins a transaction that checks for conflicts when it commits.
    pub async fn begin_optimistic(&self) -> Result<Transaction> {
        self.begin_with_options(TransactionOptions::new_optimistic())
            .await
    }

    /// Begins a transaction that locks each key before it writes it.
    pub async fn begin_pessimistic(&self) -> Result<Transaction> {
        self.begin_with_options(TransactionOptions::new_pessimistic())
            .await
    }

    /// Begins a transaction with these options.
    pub async fn begin_with_options(&self, options: TransactionOptions) -> Result<Transaction> {
        let native = self.timed.begin_with(options.native()).await?;
        // Only TiKV limits the size of entries and transactions.
        native.buffer().set_limits(0, 0);
        let mut call_timeout = self.call_timeout;
        if options.retries != RetryOptions::default_pessimistic() {
            call_timeout = options.call_timeout(self.request_timeout);
            native.set_timeout(call_timeout);
            if options.retries.region_backoff.retries_left() == 0 {
                native.set_retries(false);
            }
            if let Some(limit) = self.no_lock_waits(native.start_timestamp(), &options) {
                native.set_interceptor(limit);
            }
        }
        if !options.heartbeats.is_auto_heartbeat() {
            native.set_interceptor(NoHeartbeats);
        }
        Ok(Transaction::new(
            native,
            self.timed.clone(),
            options,
            call_timeout,
        ))
    }

    /// Returns a view of the data at `timestamp`. Of the options, only those for retries apply.
    pub fn snapshot(&self, timestamp: Timestamp, options: TransactionOptions) -> Snapshot {
        let mut native = self.timed.snapshot_at((&timestamp).into());
        if options.retries != RetryOptions::default_pessimistic() {
            native = native.with_timeout(options.call_timeout(self.request_timeout));
            if options.retries.region_backoff.retries_left() == 0 {
                native = native.with_retries(false);
            }
            if let Some(limit) = self.no_lock_waits(tikv::Timestamp::ZERO, &options) {
                native = native.with_interceptor(limit);
            }
        }
        native.into()
    }

    fn no_lock_waits(
        &self,
        own: tikv::Timestamp,
        options: &TransactionOptions,
    ) -> Option<LockWaitLimit> {
        let backoff = &options.retries.lock_backoff;
        backoff
            .is_none()
            .then(|| LockWaitLimit::new(self.native.runtime(), own, backoff))
    }

    /// Fetches a new timestamp from PD.
    pub async fn current_timestamp(&self) -> Result<Timestamp> {
        Ok(self.timed.current_timestamp().await?.into())
    }

    /// Ends all transactions that began at or before `safepoint`, and lets TiKV remove the versions
    /// that are not visible from then on. Returns whether the safe point has that value.
    ///
    /// **This applies to all keyspaces, and does not wait for other readers.** With PD 8.5 it also
    /// ignores GC barriers. Prefer [`tikv::gc::Gc::run`], which respects both. A safe point in the
    /// future is an error.
    pub async fn gc(&self, safepoint: Timestamp) -> Result<bool> {
        let wanted = safepoint.version();
        if wanted > self.timed.current_timestamp().await?.as_u64() {
            return Err(Error::StringError(format!(
                "safe point {wanted} is in the future"
            )));
        }
        let pd = self.timed.pd();
        // PD after 8.5 first needs the safe point of transactions, which stops at GC barriers.
        let advance = pdpb::AdvanceTxnSafePointRequest {
            target: wanted,
            ..Default::default()
        };
        let safe_point = match pd.send(advance).await {
            Ok(advanced) => advanced.new_txn_safe_point,
            Err(tikv::Error::Unsupported(_)) => wanted,
            Err(tikv::Error::Pd { message, .. }) if message.contains("Decreasing") => wanted,
            Err(error) => return Err(error.into()),
        };
        // A lock that stayed in another keyspace could lose its commit record, and so its write.
        let members = pd.send(pdpb::GetMembersRequest::default()).await?.members;
        let endpoints: Vec<_> = members.into_iter().flat_map(|it| it.client_urls).collect();
        let driver = self.native.driver();
        let all =
            tikv::TransactionClient::connect_on(driver, endpoints, Default::default()).await?;
        let all = Self::wrap(all, self.request_timeout);
        let reached = Timestamp::from_version(safe_point);
        all.cleanup_locks(.., &reached, ResolveLocksOptions::default())
            .await?;
        let request = pdpb::UpdateGcSafePointRequest {
            safe_point,
            ..Default::default()
        };
        Ok(pd.send(request).await?.new_safe_point == wanted)
    }

    /// Removes the locks in a range of all transactions that began at or before `safepoint`. Those
    /// that are still open are rolled back.
    pub async fn cleanup_locks(
        &self,
        range: impl Into<BoundRange>,
        safepoint: &Timestamp,
        options: ResolveLocksOptions,
    ) -> Result<CleanupLocksResult> {
        let (range, before) = (native_range(range), tikv::Timestamp::from(safepoint).next());
        let locks = self.timed.locks();
        let resolve = |range| locks.resolve(range).started_before(before).roll_back_open();
        if !options.async_commit_only {
            return Ok(CleanupLocksResult::of(resolve(range).await? as usize));
        }
        let (mut scan, mut resolved) = (locks.scan(range).started_before(before), 0);
        while let Some(lock) = scan.try_next().await? {
            if lock.is_async_commit() {
                resolve((lock.key()..=lock.key()).into()).await?;
                resolved += 1;
            }
        }
        Ok(CleanupLocksResult::of(resolved))
    }

    /// Returns all locks in a range of transactions that began at or before `safepoint`. The batch
    /// size is ignored.
    pub async fn scan_locks(
        &self,
        safepoint: &Timestamp,
        range: impl Into<BoundRange>,
        _batch_size: u32,
    ) -> Result<Vec<ProtoLockInfo>> {
        let scan = self.timed.locks().scan(native_range(range));
        let mut scan = scan.started_before(tikv::Timestamp::from(safepoint).next());
        let mut locks = Vec::new();
        while let Some(lock) = scan.try_next().await? {
            locks.push(ProtoLockInfo::from(&lock));
        }
        Ok(locks)
    }

    /// Removes those of the locks whose transactions have ended or expired, and tries the others
    /// again after each delay of `backoff`. Returns the locks that remain.
    pub async fn resolve_locks(
        &self,
        locks: Vec<ProtoLockInfo>,
        timestamp: Timestamp,
        mut backoff: Backoff,
    ) -> Result<Vec<ProtoLockInfo>> {
        let mut by_holder = BTreeMap::<u64, Vec<_>>::new();
        for lock in locks {
            by_holder.entry(lock.lock_version).or_default().push(lock);
        }
        let (resolver, caller) = (self.timed.locks(), tikv::Timestamp::from(&timestamp));
        let mut live: Vec<_> = by_holder.into_values().collect();
        loop {
            for locks in std::mem::take(&mut live) {
                let native: Vec<_> = locks.iter().map(tikv::Lock::from).collect();
                if resolver.resolve_for_write(caller, native).await?.is_some() {
                    live.push(locks);
                }
            }
            match backoff.next_delay_duration() {
                Some(delay) if !live.is_empty() => self.native.runtime().sleep(delay).await,
                _ => return Ok(live.concat()),
            }
        }
    }

    /// Removes all versions of all keys in a range, outside of any transaction. **With an empty
    /// end, that is every key from its start on.** See [`tikv::gc::Gc::unsafe_destroy_range`].
    pub async fn unsafe_destroy_range(&self, range: impl Into<BoundRange>) -> Result<()> {
        Ok(self
            .timed
            .gc()
            .unsafe_destroy_range(native_range(range))
            .await?)
    }
}
