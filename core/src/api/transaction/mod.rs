//! `Transaction`, with its reads and writes.
//!
//! | File | Contents |
//! |---|---|
//! | `options` | `TransactionOptions` and its enums |
//! | `read_options`, `commit_options` | the options that change while it runs |
//! | `getters` | the current values of those options |
//! | `call` | the count and the deadline of one call |
//! | `reads`, `writes` | the steps that its reads and its writes share |
//! | `commit` | `commit`, `rollback`, and the wait for the removal of locks |
//! | `lock_keys`, `scan_for_update`, `fair_locking` | the public types that take locks |
//! | `locking` | the steps that those share |
//! | `candidates`, `skip_locked` | the keys that `scan_for_update` tries or skips |
//! | `written` | the pessimistic locks or flushed writes of an open transaction |

mod call;
mod candidates;
mod commit;
mod commit_options;
mod fair_locking;
mod getters;
pub(crate) mod lock_keys;
mod locking;
mod options;
mod read_options;
mod reads;
pub(crate) mod scan_for_update;
mod skip_locked;
mod writes;
mod written;

use std::fmt;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

pub use self::fair_locking::FairLocking;
pub use self::options::{AssertionLevel, DiskFullPolicy, Mode, TransactionOptions};
use self::read_options::{ReadPurpose, ReadState};
use self::written::WrittenState;
use super::call_errors::CallErrors;
use super::read::scan::Scan;
use super::read::snapshot::Snapshot;
use super::shared::Shared;
use crate::base::{Error, Instant, Key, KeyRange, Mutex, MutexGuard, Result, Timestamp, Value};
use crate::call::CallOptions;
use crate::commit::CommitAfter;
use crate::dispatch::ClientHandle;
use crate::driver::Driver;
use crate::txn::buffer::{Checkpoint, MemBuffer};
use crate::txn::removals::Removals;
use crate::txn::snapshot::{ReadValue, ValueRequest};

/// A transaction (client-go: `KVTxn`).
///
/// Reads see the data at the transaction's start timestamp, unless they are
/// [moved](Self::set_read_timestamp), and its own writes. Writes become
/// visible to other transactions at the [`commit`](Self::commit). Reads of one transaction may run
/// concurrently.
///
/// An optimistic transaction takes no locks before it commits. The commit fails if another
/// transaction has written or locked one of the keys in a commit since this one began, in rare
/// cases even if that commit has failed.
///
/// A pessimistic transaction locks each key before writing it, even if another transaction has
/// written the key since this one began. Read every value that a write depends on with
/// [`get_for_update`](Self::get_for_update), which locks the key and reads its newest version:
/// [`get`](Self::get) may return an older one.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let txn = client.begin_pessimistic().await?;
/// let left = txn.get_for_update("stock/7").await?;
/// if left.as_deref() == Some(b"1") {
///     txn.delete("stock/7").await?;
/// }
/// txn.commit().await?;
/// # Ok(())
/// # }
/// ```
///
/// ```
/// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
/// // Reads see the writes of the transaction. Its snapshot does not.
/// let before = txn.get("user/7").await?;
/// txn.put("user/7", "Ada").await?;
/// assert_eq!(txn.get("user/7").await?, Some("Ada".into()));
/// assert_eq!(txn.snapshot().get("user/7").await?, before);
///
/// txn.batch_put([("a", "1"), ("b", "2"), ("c", "3")]).await?;
/// txn.batch_delete(["b", "c"]).await?;
/// assert!(!txn.key_exists("c").await?);
/// assert_eq!(txn.batch_get(["a", "b"]).await?, [Some("1".into()), None]);
/// let rows = txn.scan("a".."d").into_vec().await?;
/// # use tikv_core::KvPair;
/// assert_eq!(rows[0], KvPair::new("a", "1"));
/// # Ok(())
/// # }
/// ```
///
/// # The end of a transaction
///
/// Clones share one transaction. It ends when one of them begins to commit or roll back, when its
/// attempt of [`transact`](crate::TransactionClient::transact) ends or is dropped, or when the last
/// clone is dropped. A [`LockKeys`](crate::LockKeys), a [`ScanForUpdate`](crate::ScanForUpdate) and
/// a [`FairLocking`] each hold a clone. Without a commit, its locks are removed in the background.
/// If the driver ends with it, they stay until they expire; await [`rollback`](Self::rollback) in
/// that case, or set [`keep_driver`](TransactionOptions::keep_driver).
///
/// After the end, each clone, scan and snapshot returns the correct result or fails with
/// [`Error::TransactionEnded`], regardless of timing:
///
/// - Writes, lock calls, `commit` and `rollback` fail. So does a scan for update, even for rows
///   that it has locked ahead. A running lock call succeeds only if the commit includes its locks.
/// - Plain reads and [`Scan`]s still see the data at their timestamp and the transaction's writes,
///   also after a rollback. Those of a pipelined transaction fail.
/// - A [`Snapshot`] sees each commit whole or not at all.
/// - The deadline of `transact` applies only to calls that begin before it ends.
///
/// # Calls on several keys
///
/// A call that is refused, for a limit, an option or another transaction's lock, writes and locks
/// none of its keys. A scan for update locks in steps, and keeps the locks of earlier steps.
#[must_use = "a transaction that is not committed writes nothing"]
#[derive(Clone)]
pub struct Transaction {
    inner: Arc<TransactionInner>,
    /// Whether `transact` ends it.
    managed: bool,
}

/// The state that the clones of a transaction share.
struct TransactionInner {
    driver: Arc<dyn Driver>,
    shared: Arc<Shared>,
    start_ts: Timestamp,
    mode: Mode,
    reads: Mutex<ReadState>,
    buffer: Arc<Mutex<MemBuffer>>,
    began: Instant,
    call_options: Mutex<Arc<CallOptions>>,
    /// Locked before `call_options`, if both are.
    options: Mutex<TransactionOptions>,
    written: WrittenState,
    commit_after: Mutex<CommitAfter>,
    removals: Arc<Removals>,
    ended: AtomicBool,
    /// Whether it has ended without a commit, and `removals` has the removal of all its locks.
    is_rolled_back: AtomicBool,
    errors: Arc<CallErrors>,
}

/// A point in a transaction that it can [roll back to](Transaction::rollback_to).
///
/// ```
/// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
/// txn.put("order/7", "open").await?;
/// let savepoint = txn.savepoint();
/// txn.put("order/7", "paid").await?;
/// txn.rollback_to(savepoint)?;
/// assert_eq!(txn.get("order/7").await?, Some("open".into()));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Savepoint {
    start_ts: Timestamp,
    checkpoint: Checkpoint,
}

impl Transaction {
    pub(super) fn new(
        client: &ClientHandle,
        shared: Arc<Shared>,
        start_ts: Timestamp,
        options: TransactionOptions,
    ) -> Self {
        let (driver, mut call_options) = (client.driver.clone(), client.call_options.clone());
        options.set_context(&mut call_options);
        options.set_lock_options(&mut call_options);
        let mut buffer = MemBuffer::new();
        let config = &call_options.config;
        let max_bytes = match options.mode {
            Mode::Pipelined => usize::MAX,
            Mode::Optimistic | Mode::Pessimistic => config.txn.max_bytes,
        };
        buffer.set_limits(config.txn.max_entry_bytes, max_bytes);
        if options.mode == Mode::Pipelined {
            buffer.refuse_empty_values();
        }
        let codec = shared.cluster.regions.codec();
        buffer.set_key_limit(codec.key_len_max(config.requests.max_key_bytes));
        let (reads, began) = (shared.reads(start_ts), driver.now());
        let buffer = Arc::new(Mutex::new(buffer));
        let removals = Removals::new(options.keeps_driver.then(|| driver.clone()));
        let written =
            WrittenState::begin(&shared, &options, &reads, &buffer, removals.clone(), began);
        let inner = TransactionInner {
            written,
            began,
            driver,
            shared,
            start_ts,
            mode: options.mode,
            reads: Mutex::new(ReadState::new(reads)),
            buffer,
            call_options: Mutex::new(call_options),
            options: Mutex::new(options),
            commit_after: Mutex::default(),
            removals,
            ended: AtomicBool::new(false),
            is_rolled_back: AtomicBool::new(false),
            errors: Arc::default(),
        };
        Transaction {
            inner: Arc::new(inner),
            managed: false,
        }
    }

    /// Marks the transaction as one that `transact` ends.
    pub(super) fn managed(mut self) -> Self {
        self.managed = true;
        self
    }

    /// Returns the start timestamp: the transaction's id, and its initial
    /// [read timestamp](Self::read_timestamp).
    pub fn start_timestamp(&self) -> Timestamp {
        self.inner.start_ts
    }

    /// Returns the mode: optimistic, pessimistic or pipelined (client-go: `IsPessimistic`).
    pub fn mode(&self) -> Mode {
        self.inner.mode
    }

    /// Returns the `for_update_ts` of a pessimistic transaction: the newest version that its locks
    /// have seen. Without locks, it is the start timestamp.
    ///
    /// The values that [`get_for_update`](Self::get_for_update) has returned are visible at this
    /// timestamp. (client-go: `forUpdateTS`)
    pub fn for_update_timestamp(&self) -> Timestamp {
        let locks = self.inner.written.locks();
        locks.map_or(self.start_timestamp(), |locks| locks.for_update_ts())
    }

    pub(super) fn is_pessimistic(&self) -> bool {
        self.mode() == Mode::Pessimistic
    }

    /// The time that each call may wait for the locks of other transactions.
    pub(super) fn lock_timeout(&self) -> Duration {
        let own = {
            let options = self.inner.options.lock();
            let no_wait = options.fail_on_locks.then_some(Duration::ZERO);
            no_wait.or(options.lock_timeout)
        };
        own.unwrap_or_else(|| self.options().config.txn.lock_timeout)
    }

    /// Sets the timeout of each later call.
    pub fn set_timeout(&self, timeout: Duration) {
        self.set_options(|call_options| call_options.timeout = Some(timeout));
    }

    /// Requires a commit timestamp above `commit_ts`, such as that of a transaction in another
    /// cluster. The commit waits until PD's clock has passed it, and fails at once if PD is more
    /// than `max_lag` behind. After several calls, the highest `commit_ts` and the last `max_lag`
    /// apply. (client-go: `SetCommitWaitUntilTSO`, `SetCommitWaitUntilTSOTimeout`)
    pub fn set_commit_after(&self, commit_ts: Timestamp, max_lag: Duration) {
        let mut after = self.inner.commit_after.lock();
        let commit_ts = commit_ts.max(after.commit_ts);
        *after = CommitAfter { commit_ts, max_lag };
    }

    fn options(&self) -> Arc<CallOptions> {
        self.inner.call_options.lock().clone()
    }

    /// The errors that its calls have returned.
    pub(super) fn errors(&self) -> &CallErrors {
        &self.inner.errors
    }

    /// Whether the transaction writes or locks a key.
    pub(super) fn touches(&self, key: &Key) -> bool {
        self.lock().flags(key).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, MemBuffer> {
        self.inner.buffer.lock()
    }

    /// Returns a snapshot with the transaction's current [read timestamp](Self::read_timestamp) and
    /// read options, but without its writes. Options that are set on one do not change the other
    /// (client-go: `GetSnapshot`).
    pub fn snapshot(&self) -> Snapshot {
        let mut call_options = self.options();
        let state = self.inner.reads.lock();
        state.apply(&mut call_options);
        Snapshot {
            driver: self.inner.driver.clone(),
            reads: state.reader.clone(),
            call_options,
        }
    }

    /// Returns the write buffer.
    ///
    /// For authors of databases: its methods take no locks in TiKV and send no requests. A
    /// pessimistic transaction does not detect conflicts on keys that are written here and not
    /// [locked](Self::lock_keys), and its commit rolls back other transactions that lock them.
    ///
    /// The returned guard blocks all other calls of this transaction; do not hold it across an
    /// `await`.
    pub fn buffer(&self) -> impl DerefMut<Target = MemBuffer> + '_ {
        let mut buffer = self.lock();
        if self.has_ended() {
            buffer.close();
        }
        buffer
    }

    /// Reads the value of a key. Returns `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// The region was unavailable until the backoff budget ran out, or a lock could not be
    /// resolved.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let found = self.read(key.into(), ReadPurpose::Plain, ValueRequest::Value);
        Ok(found.await?.map(value))
    }

    /// Reads the value of a key and its commit timestamp, which is `None` for the transaction's own
    /// write (client-go: `WithReturnCommitTS`).
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// txn.put("price/7", "12").await?;
    /// assert_eq!(txn.get_with_commit_ts("price/7").await?, Some(("12".into(), None)));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); [`Error::Unsupported`] if TiKV is too old to return commit
    /// timestamps.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get_with_commit_ts(
        &self,
        key: impl Into<Key>,
    ) -> Result<Option<(Bytes, Option<Timestamp>)>> {
        let found = self.read(key.into(), ReadPurpose::Plain, ValueRequest::CommitTs);
        Ok(found.await?.map(value_and_commit_ts))
    }

    /// Reads a key and protects it against concurrent writes, like `SELECT FOR UPDATE`.
    ///
    /// A pessimistic transaction locks the key, and reads its newest version in the same request.
    /// An optimistic one reads at its read timestamp, and its commit fails if another transaction
    /// has written the key since its start. Both read from the leader, whatever the read options.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get), and as [`LockKeys`](crate::LockKeys).
    ///
    /// # Dropping the future
    ///
    /// Keys may stay locked until the transaction ends.
    pub async fn get_for_update(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let key = key.into();
        match self.is_pessimistic() {
            true => Ok(self.lock_and_read(vec![key]).await?.pop().flatten()),
            false => {
                let found = self.read(key, ReadPurpose::ForUpdate, ValueRequest::Value);
                Ok(found.await?.map(value))
            }
        }
    }

    /// Reads many keys like [`get_for_update`](Self::get_for_update), in the order of `keys`, which
    /// may contain duplicates.
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// let seats = txn.batch_get_for_update(["seat/1", "seat/2"]).await?;
    /// if seats.iter().all(Option::is_none) {
    ///     txn.batch_put([("seat/1", "Ada"), ("seat/2", "Ada")]).await?;
    /// }
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get_for_update`](Self::get_for_update); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Keys may stay locked until the transaction ends.
    pub async fn batch_get_for_update<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        match self.is_pessimistic() {
            true => self.lock_and_read(keys).await,
            false => {
                self.read_many(keys, ReadPurpose::ForUpdate, ValueRequest::Value, value)
                    .await
            }
        }
    }

    /// Returns whether a key exists.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn key_exists(&self, key: impl Into<Key>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Reads the values of many keys, in the order of `keys`, which may contain duplicates.
    ///
    /// The values of one region share a buffer, and each keeps the whole buffer in memory. Copy
    /// values that you keep for a long time, with `Bytes::copy_from_slice(&value)`. A pipelined
    /// transaction caches up to 32 MiB of the flushed writes that this call reads, until its next
    /// flush.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_get<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        self.read_many(keys, ReadPurpose::Plain, ValueRequest::Value, value)
            .await
    }

    /// Reads many keys like [`get_with_commit_ts`](Self::get_with_commit_ts), in the order of
    /// `keys`.
    ///
    /// # Errors
    ///
    /// As [`get_with_commit_ts`](Self::get_with_commit_ts); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_get_with_commit_ts<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<(Bytes, Option<Timestamp>)>>> {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        let wanted = ValueRequest::CommitTs;
        self.read_many(keys, ReadPurpose::Plain, wanted, value_and_commit_ts)
            .await
    }

    /// Returns the rows of a range in key order, as a stream that fetches one page at a time.
    ///
    /// Writes that the transaction makes during the scan are visible only in pages that have not
    /// been fetched yet. A write that was [undone](Self::rollback_to) is not returned. In a
    /// pipelined transaction the scan fails.
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        self.scan_at_read_timestamp(range.into())
    }

    /// Writes a value. A pessimistic transaction locks the key first, which costs no request if it
    /// is already locked.
    ///
    /// The value may be empty, unless the transaction is pipelined. Point reads of client-go report
    /// a key with an empty value as missing.
    ///
    /// # Errors
    ///
    /// The value is too large; the transaction is too large, or has ended. If it is pessimistic, as
    /// [`LockKeys`](crate::LockKeys): nothing is written then. If it is pipelined, the call may
    /// wait for a flush, and returns the error of an earlier one, as [`flush`](Self::flush); an
    /// empty value is [`Error::EmptyValue`].
    ///
    /// # Dropping the future
    ///
    /// The key may be locked until the transaction ends.
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        self.write(&[(key.into(), Some(value.into()))], false).await
    }

    /// Writes many values. A pessimistic transaction first locks all keys, in a request per region.
    /// Those run concurrently, so two transactions with the same keys can deadlock.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). After an error none of the values is written, unless the error comes
    /// from a [`memory_hook`](TransactionOptions::memory_hook). A batch far above `txn.max_bytes`
    /// is not read to its end, and the error has the size up to there.
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn batch_put<K: Into<Key>, V: Into<Value>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<()> {
        let write = |(key, value): (K, V)| (key.into(), Some(value.into()));
        let writes = self.collect_batch(pairs.into_iter().map(write))?;
        self.write(&writes, false).await
    }

    /// Writes a value for a key that must not exist yet.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); [`Error::KeyExists`] if the key exists. This call returns it if the
    /// transaction is pessimistic or wrote the key itself; otherwise the commit does. A pipelined
    /// transaction may return it from any later call, and cannot be committed after that.
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn insert(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        self.write(&[(key.into(), Some(value.into()))], true).await
    }

    /// Deletes a key, whether or not it exists. A pessimistic transaction locks it first.
    ///
    /// # Errors
    ///
    /// The transaction is too large, or has ended. If it is pessimistic or pipelined, as
    /// [`put`](Self::put).
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Key>) -> Result<()> {
        self.write(&[(key.into(), None)], false).await
    }

    /// Deletes many keys. A pessimistic transaction first locks all keys, in a request per region.
    ///
    /// # Errors
    ///
    /// As [`delete`](Self::delete). After an error no key is deleted, as for
    /// [`batch_put`](Self::batch_put).
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn batch_delete<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<()> {
        let writes = self.collect_batch(keys.into_iter().map(|key| (key.into(), None)))?;
        self.write(&writes, false).await
    }

    fn has_ended(&self) -> bool {
        self.inner.ended.load(Ordering::Acquire)
    }

    fn check_open(&self) -> Result<()> {
        match self.has_ended() {
            true => Err(Error::TransactionEnded),
            false => Ok(()),
        }
    }

    /// Creates a savepoint to [roll back to](Self::rollback_to). Sends no request. The values that
    /// it can restore stay in memory, also after they are overwritten.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            start_ts: self.start_timestamp(),
            checkpoint: self.lock().checkpoint(),
        }
    }

    /// Undoes the writes since a savepoint, which stays valid like earlier ones. Keys stay locked.
    ///
    /// # Errors
    ///
    /// The savepoint belongs to another transaction, or was invalidated by a rollback to an earlier
    /// one; or the transaction has ended, or is pipelined and has written to TiKV since.
    pub fn rollback_to(&self, savepoint: Savepoint) -> Result<()> {
        if savepoint.start_ts != self.start_timestamp() {
            return Err(Error::invalid_argument(
                "the savepoint belongs to another transaction",
            ));
        }
        self.buffer().revert_to(savepoint.checkpoint)
    }
}

fn value(found: ReadValue) -> Bytes {
    found.value
}

fn value_and_commit_ts(found: ReadValue) -> (Bytes, Option<Timestamp>) {
    let commit_ts = Some(found.commit_ts).filter(|commit_ts| !commit_ts.is_zero());
    (found.value, commit_ts)
}

impl Drop for TransactionInner {
    fn drop(&mut self) {
        self.roll_back_later();
        // Only the background work and this refer to the buffer, unless a scan still reads it.
        if self.written.is_used_in_background() && Arc::strong_count(&self.buffer) == 2 {
            self.buffer.lock().keep_only_locks();
        }
    }
}

/// Options of the requests that later calls send, including the commit.
impl Transaction {
    call_options!(transaction set_options);

    fn set_options(&self, change: impl FnOnce(&mut CallOptions)) {
        change(Arc::make_mut(&mut self.inner.call_options.lock()));
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transaction({})", self.start_timestamp())
    }
}
