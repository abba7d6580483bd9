//! The transactional client: it begins transactions, and maintains locks and old versions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::options::TransactionOptions;
use super::read_check::ReadCheck;
use super::reader::LockRetries;
use super::reads::Snapshot;
use super::start_timestamps::StartTimestamps;
use super::txn::Transaction;
use crate::backoff::Backoff;
use crate::config::{Config, DEFAULT_TIMEOUT};
use crate::error::{Call, Result, pd_error};
use crate::proto::ProtoLockInfo;
use crate::range::{BoundRange, native_range};
use crate::request::backoff_weight;
use crate::request::plan::CleanupLocksResult;
use crate::timestamp::Timestamp;

/// The number of locks that [`Client::resolve_locks`] resolves with one native call.
const LOCKS_PER_CALL: usize = 1024;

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
    /// The same, with `retry_timeout`.
    tuned: Arc<tikv::TransactionClient>,
    request_timeout: Duration,
    /// The native retry timeout for the default retry options.
    retry_timeout: Duration,
    start_timestamps: Arc<StartTimestamps<ReadCheck>>,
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
        if let Some((cluster, native)) = config.simulated() {
            let (driver, endpoints) = (cluster.driver(), cluster.pd_endpoints());
            let native = tikv::TransactionClient::connect_on(driver, endpoints, native)
                .await
                .map_err(pd_error)?;
            return Ok(Self::wrap(native, config.request_timeout()));
        }
        let (native, endpoints) = config.native(pd_endpoints);
        let native = native.connect(endpoints).await.map_err(pd_error)?;
        Ok(Self::wrap(native, config.request_timeout()))
    }

    pub(super) fn wrap(native: tikv::TransactionClient, request_timeout: Duration) -> Self {
        let retry_timeout = TransactionOptions::default().retry_timeout(request_timeout);
        let tuned = Arc::new(native.with_retry_timeout(retry_timeout));
        Self {
            native,
            tuned,
            request_timeout,
            retry_timeout,
            start_timestamps: StartTimestamps::new(),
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

    /// Begins a transaction that locks each key before it writes it. It must read with
    /// [`get_for_update`](Transaction::get_for_update) each value that a write depends on.
    pub async fn begin_pessimistic(&self) -> Result<Transaction> {
        self.begin_with_options(TransactionOptions::new_pessimistic())
            .await
    }

    /// Begins a transaction with these options.
    pub async fn begin_with_options(&self, options: TransactionOptions) -> Result<Transaction> {
        let native = self.tuned.begin_with(options.native()).await;
        let native = native.map_err(pd_error)?;
        // Only TiKV limits the size of entries and transactions.
        native.buffer().set_limits(0, 0);
        let timeout = options.retry_timeout(self.request_timeout);
        if timeout != self.retry_timeout {
            native.set_retry_timeout(timeout);
            native.set_backoff_weight(backoff_weight(timeout));
        }
        if options.retries.region_backoff.retries_left() == 0 {
            native.set_retries(false);
        }
        let client = self.tuned.clone();
        Ok(Transaction::new(
            native,
            client,
            options,
            self.request_timeout,
            &self.start_timestamps,
        ))
    }

    /// Returns a view of the data at `timestamp`. Of the options, only those for retries apply.
    pub fn snapshot(&self, timestamp: Timestamp, options: TransactionOptions) -> Snapshot {
        let mut native = self.tuned.snapshot_at((&timestamp).into());
        let timeout = options.retry_timeout(self.request_timeout);
        if timeout != self.retry_timeout {
            native = native.with_retry_timeout(timeout);
            native = native.with_backoff_weight(backoff_weight(timeout));
        }
        if options.retries.region_backoff.retries_left() == 0 {
            native = native.with_retries(false);
        }
        if options.retries.lock_backoff.is_none() {
            native = native.with_fail_on_locks(true);
        }
        let owner = self.start_timestamps.find(native.timestamp());
        Snapshot::new(native, LockRetries::of(&options, &self.tuned), owner)
    }

    /// Fetches a new timestamp from PD.
    pub async fn current_timestamp(&self) -> Result<Timestamp> {
        let now = self.tuned.current_timestamp().await;
        now.map(Into::into).map_err(pd_error)
    }

    /// Ends all transactions that began before `safepoint`, and lets TiKV remove the versions that
    /// are not visible from then on. Returns whether the safe point has that value: it stops at GC
    /// barriers, and never goes back. A safe point in the future is an error.
    ///
    /// **This applies to all keyspaces.** It takes at least 100 s, until all clients know the safe
    /// point: otherwise their reads could miss values, and their commits could miss conflicts.
    pub async fn gc(&self, safepoint: Timestamp) -> Result<bool> {
        let wanted = tikv::Timestamp::from(&safepoint);
        let round = self.tuned.gc().run_to(wanted).all_keyspaces();
        match round.await {
            Err(tikv::Error::SnapshotTooOld { .. }) => Ok(false),
            report => Ok(report?.safe_point == wanted),
        }
    }

    /// Removes the locks in a range of all transactions that began at or before `safepoint`. Those
    /// that are still open are rolled back.
    pub async fn cleanup_locks(
        &self,
        range: impl Into<BoundRange>,
        safepoint: &Timestamp,
        options: ResolveLocksOptions,
    ) -> Result<CleanupLocksResult> {
        let before = tikv::Timestamp::from(safepoint).next();
        let resolve = self.tuned.locks().resolve(native_range(range));
        let mut resolve = resolve.started_before(before).roll_back_open();
        if options.async_commit_only {
            resolve = resolve.only_async_commits();
        }
        let resolved = resolve
            .await
            .map_err(|error| Call::LockMaintenance.error(error))?;
        Ok(CleanupLocksResult::of(resolved as usize))
    }

    /// Returns all locks in a range of transactions that began at or before `safepoint`. The batch
    /// size is ignored.
    pub async fn scan_locks(
        &self,
        safepoint: &Timestamp,
        range: impl Into<BoundRange>,
        _batch_size: u32,
    ) -> Result<Vec<ProtoLockInfo>> {
        let scan = self.tuned.locks().scan(native_range(range));
        let scan = scan.started_before(tikv::Timestamp::from(safepoint).next());
        Ok(scan.into_vec().await?.iter().map(Into::into).collect())
    }

    /// Removes those of the locks whose transactions have ended or expired, and tries the others
    /// again after each delay of `backoff`. Returns the locks that remain.
    pub async fn resolve_locks(
        &self,
        mut locks: Vec<ProtoLockInfo>,
        _timestamp: Timestamp,
        mut backoff: Backoff,
    ) -> Result<Vec<ProtoLockInfo>> {
        let resolver = self.tuned.locks();
        loop {
            let mut live = BTreeSet::new();
            for page in locks.chunks(LOCKS_PER_CALL) {
                let page: Vec<_> = page.iter().map(tikv::Lock::from).collect();
                live.extend(resolver.try_resolve(page).await?);
            }
            locks.retain(|lock| live.contains(&tikv::Timestamp::from(lock.lock_version)));
            match backoff.next_delay_duration() {
                Some(delay) if !locks.is_empty() => self.native.runtime().sleep(delay).await,
                _ => return Ok(locks),
            }
        }
    }

    /// Removes all versions of all keys in a range, outside of any transaction. **With an empty
    /// end, that is every key from its start on.** See [`tikv::gc::Gc::unsafe_destroy_range`].
    pub async fn unsafe_destroy_range(&self, range: impl Into<BoundRange>) -> Result<()> {
        let gc = self.tuned.gc();
        let destroyed = gc.unsafe_destroy_range(native_range(range)).await;
        destroyed.map_err(|error| Call::Raw.error(error))
    }
}
