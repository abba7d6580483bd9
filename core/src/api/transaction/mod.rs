//! `Transaction`. Each titled block of its public methods has a file, listed below.
//!
//! | Other file | Contents |
//! |---|---|
//! | `options` | `TransactionOptions` and its enums |
//! | `call` | the count and the deadline of one call |
//! | `lock_keys`, `scan_for_update`, `fair_locking` | the public types that take locks |
//! | `locking` | the steps that those share |
//! | `candidates`, `skip_locked` | the keys that `scan_for_update` tries or skips |
//! | `compat` | the hidden methods for `tikv-client-compat` |
//! | `first_lock` | the wait of a pessimistic `transact` for its first lock |
//! | `reservation` | the locks that `transact` takes before an optimistic attempt |
//! | `written` | the pessimistic locks or flushed writes of an open transaction |

// The documentation shows the blocks in this order. The empty lines keep rustfmt from sorting them.
mod reads;

mod writes;

mod delete_range;

mod commit;

mod token;

mod locks;

mod savepoints;

mod state;

mod pipelined;

mod read_options;

mod commit_options;

mod request_options;

mod call;
mod candidates;
mod compat;
mod fair_locking;
mod first_lock;
pub(crate) mod lock_keys;
mod locking;
mod options;
mod planted;
mod reservation;
pub(crate) mod scan_for_update;
mod skip_locked;
mod written;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(super) use self::commit::Contention;
pub use self::fair_locking::FairLocking;
use self::first_lock::FirstLock;
pub use self::options::{AssertionLevel, DiskFullPolicy, Mode, TransactionOptions};
use self::read_options::ReadState;
pub(super) use self::reservation::{LockLimits, Reservation};
pub use self::savepoints::Savepoint;
pub(super) use self::writes::WriteIntent;
use self::written::WrittenState;
use super::call_errors::CallErrors;
use super::shared::Shared;
use crate::base::{
    CommitToken, Error, Instant, Key, KeyRange, Mutex, MutexGuard, ProtocolConfig, Result,
    Timestamp,
};
use crate::call::CallOptions;
use crate::commit::CommitAfter;
use crate::commit::hooks::MutationFilter;
use crate::commit::is_sent;
use crate::dispatch::ClientHandle;
use crate::driver::Driver;
use crate::txn::buffer::MemBuffer;
use crate::txn::read_set::ReadRecorder;
use crate::txn::removals::Removals;

/// A transaction, from [`transact`](crate::TransactionClient::transact) or
/// [`begin`](crate::TransactionClient::begin) (client-go: `KVTxn`).
///
/// | task | methods |
/// |---|---|
/// | [read](#reads) | [`get`](Self::get), [`batch_get`](Self::batch_get), [`scan`](Self::scan) |
/// | [write](#writes) | [`put`](Self::put), [`insert`](Self::insert), [`delete`](Self::delete) |
/// | [delete many rows](#deleting-a-range) | [`delete_range`](Self::delete_range) |
/// | [end it](#commit-and-rollback) | [`commit`](Self::commit), [`rollback`](Self::rollback) |
/// | [settle it after a crash](#the-token-of-a-commit) | [`commit_token`](Self::commit_token) |
/// | protect all reads | [`TransactionOptions::serializable`] |
/// | [read a value that a write depends on](#locks) | [`get_for_update`](Self::get_for_update) |
/// | [lock keys without writing them](#locks) | [`lock_keys`](Self::lock_keys) |
/// | [take jobs from a queue](#locks) | [`scan_for_update`](Self::scan_for_update) |
/// | [undo some writes](#savepoints) | [`savepoint`](Self::savepoint) |
/// | [inspect it](#state) | [`start_timestamp`](Self::start_timestamp), [`size`](Self::size) |
/// | [load much data](#pipelined-transactions) | [`TransactionOptions::pipelined`] |
/// | [read from followers](#read-options) | [`set_replica_read`](Self::set_replica_read) |
/// | [tune the commit](#commit-options) | [`set_one_pc`](Self::set_one_pc) and others |
/// | [limit the time of each call](#request-options) | [`set_timeout`](Self::set_timeout) |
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
/// If the driver stops when the transaction is dropped, the locks stay until they expire; await
/// [`rollback`](Self::rollback) in that case, or set
/// [`keep_driver`](TransactionOptions::keep_driver).
///
/// Clones also share its locks. So a lock does not exclude the task of another clone, and a
/// statement with fair locking includes the `lock_keys` calls of all clones.
///
/// After the end, each clone, scan and snapshot returns the correct result or fails with
/// [`Error::TransactionEnded`], regardless of timing:
///
/// - Writes, lock calls, `commit` and `rollback` fail. So does a scan for update, even for rows
///   that it has locked ahead. A running lock call succeeds only if the commit includes its locks.
/// - Plain reads and scans still see the data at their timestamp and the transaction's writes, also
///   after a rollback. In a pipelined transaction, they fail. In a serializable transaction, they
///   fail once its commit has begun, unless they read only its own writes by key.
/// - A [`Snapshot`](crate::Snapshot) sees each commit whole or not at all.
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
    /// Whether this clone is from `reporting_reads`.
    reports_reads: bool,
}

/// The state that the clones of a transaction share.
struct TransactionInner {
    driver: Arc<dyn Driver>,
    shared: Arc<Shared>,
    start_ts: Timestamp,
    /// Whether the application has read `start_ts`.
    is_start_ts_read: AtomicBool,
    mode: Mode,
    reads: Mutex<ReadState>,
    /// The reads of a serializable transaction. Locked after `buffer`, if both are.
    read_set: Option<Arc<Mutex<ReadRecorder>>>,
    buffer: Arc<Mutex<MemBuffer>>,
    /// The result of `commit_token`.
    token: OnceLock<Option<Box<CommitToken>>>,
    began: Instant,
    first_lock: FirstLock,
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

impl Transaction {
    pub(super) fn new(
        client: &ClientHandle,
        shared: Arc<Shared>,
        start_ts: Timestamp,
        options: TransactionOptions,
    ) -> Self {
        let driver = client.driver.clone();
        let mut call_options = client.call_options.clone();
        options.set_context(&mut call_options);
        options.set_lock_options(&mut call_options);

        let config = &call_options.config;
        let buffer = new_buffer(&shared, config, options.mode);
        let reads = shared.reads(start_ts);
        let began = driver.now();
        let buffer = Arc::new(Mutex::new(buffer));
        let removals = Removals::new(options.keeps_driver.then(|| driver.clone()));
        let written =
            WrittenState::begin(&shared, &options, &reads, &buffer, removals.clone(), began);
        let read_set = || Arc::new(Mutex::new(ReadRecorder::new(config.txn.read_set_max_bytes)));

        let inner = TransactionInner {
            read_set: options.is_serializable.then(read_set),
            token: OnceLock::new(),
            written,
            began,
            first_lock: FirstLock::default(),
            driver,
            shared,
            start_ts,
            is_start_ts_read: AtomicBool::new(false),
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
        let inner = Arc::new(inner);
        if let Some(deadline) = &client.call_options.transact
            && inner.mode != Mode::Optimistic
        {
            let holder = Arc::downgrade(&inner);
            deadline.set_lock_holder(holder);
        }
        Transaction {
            inner,
            managed: false,
            reports_reads: false,
        }
    }

    /// Marks the transaction as one that `transact` ends.
    pub(super) fn managed(mut self) -> Self {
        self.managed = true;
        self
    }

    pub(super) fn is_pessimistic(&self) -> bool {
        self.mode() == Mode::Pessimistic
    }

    fn is_serializable(&self) -> bool {
        self.inner.read_set.is_some()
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

    pub(super) fn options(&self) -> Arc<CallOptions> {
        self.inner.call_options.lock().clone()
    }

    /// The errors that its calls have returned.
    pub(super) fn errors(&self) -> &CallErrors {
        &self.inner.errors
    }

    /// The keys that the transaction writes or locks, sorted. A write that its filter rejects does
    /// not count.
    pub(super) fn touched_keys(&self) -> Vec<Key> {
        let filter = self.mutation_filter();
        let buffer = self.lock_buffer();
        let entries = buffer.iter_with_flags(..);
        let touched = entries.filter(|entry| is_sent(entry, filter.as_ref()));
        touched.map(|entry| entry.to_key()).collect()
    }

    /// The first of the [`touched_keys`](Self::touched_keys), for a transaction that is about to
    /// commit.
    pub(super) fn first_touched_key(&self) -> Option<Key> {
        let filter = self.mutation_filter();
        let mut buffer = self.lock_buffer();
        // The commit seals the buffer anyway, and then the key needs no copy.
        buffer.seal();
        let mut entries = buffer.iter_with_flags(..);
        let first = entries.find(|entry| is_sent(entry, filter.as_ref()));
        first.map(|entry| entry.to_key())
    }

    fn mutation_filter(&self) -> Option<MutationFilter> {
        self.inner.options.lock().hooks.mutation_filter.clone()
    }

    /// The ranges that a serializable transaction has scanned, and that it changes itself.
    pub(super) fn written_ranges(&self) -> Vec<KeyRange> {
        let Some(reads) = &self.inner.read_set else {
            return Vec::new();
        };
        let buffer = self.lock_buffer();
        let writes = buffer.iter(..).map(|it| (it.to_key(), it.is_delete()));
        reads.lock().ranges_changed_by(writes)
    }

    /// Whether its pessimistic locks have found a commit after its start.
    pub(super) fn has_newer_commit(&self) -> bool {
        self.for_update_timestamp() > self.inner.start_ts
    }

    /// The time at which a pessimistic attempt got its first lock, if it had to queue for that
    /// lock.
    pub(super) fn first_locked_at(&self) -> Option<Instant> {
        self.inner.first_lock.taken_at.get().copied()
    }

    /// The first key that a pessimistic transaction has locked.
    pub(super) fn primary_lock(&self) -> Option<Key> {
        self.inner.written.locks()?.primary()
    }

    pub(super) fn is_start_ts_read(&self) -> bool {
        self.inner.is_start_ts_read.load(Ordering::Relaxed)
    }

    /// Unlike [`buffer`](Self::buffer), this does not close the buffer of an ended transaction.
    fn lock_buffer(&self) -> MutexGuard<'_, MemBuffer> {
        self.inner.buffer.lock()
    }

    fn has_ended(&self) -> bool {
        self.inner.ended.load(Ordering::Acquire)
    }

    fn check_open(&self) -> Result<()> {
        if self.has_ended() {
            return Err(self.options().explain_end(Error::TransactionEnded));
        }
        Ok(())
    }
}

/// Creates the write buffer of a transaction, with the limits of its mode.
fn new_buffer(shared: &Shared, config: &ProtocolConfig, mode: Mode) -> MemBuffer {
    let mut buffer = MemBuffer::new();
    let max_bytes = match mode {
        Mode::Pipelined => usize::MAX,
        Mode::Optimistic | Mode::Pessimistic => config.txn.max_bytes,
    };
    buffer.set_limits(config.txn.max_entry_bytes, max_bytes);
    if mode == Mode::Pipelined {
        buffer.refuse_empty_values();
    }
    let codec = shared.cluster.regions.codec();
    buffer.set_key_limit(codec.key_len_max(config.requests.max_key_bytes));
    buffer
}

impl Drop for TransactionInner {
    fn drop(&mut self) {
        self.roll_back_later();
        // The background work needs only the locked keys, so the values are freed now. That work
        // and this transaction hold one reference to the buffer each. A further reference belongs
        // to a scan, which still reads the values.
        if self.written.is_used_in_background() && Arc::strong_count(&self.buffer) == 2 {
            self.buffer.lock().keep_only_locks();
        }
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transaction({})", self.inner.start_ts)
    }
}
