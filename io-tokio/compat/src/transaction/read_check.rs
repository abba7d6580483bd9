//! Decides whether a pessimistic transaction may continue where `tikv-client` reports a conflict.
//!
//! There, a lock call fails if it has waited for another transaction, or if another commits its key
//! first. The program then begins again, in a new snapshot. If all its reads have the same results
//! there, it makes the same calls, and arrives at the same lock call.
//!
//! **So a transaction continues only if all its reads are known and unchanged in a new snapshot,
//! and it continues in that snapshot.** It is then in the state that its retry would reach, and
//! nothing is left to check later. In any other case, the lock call fails.
//!
//! The same comparison runs for a commit from before the call, if a read has met a lock. That read
//! may have missed a commit that it would have returned in `tikv-client`.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::{Either, select};
use tikv::buffer::MemBuffer;
use tikv::error::{ConflictReason, WriteConflict};
use tikv::{Key, Result, Snapshot, Timestamp, Transaction, TransactionClient};
use tokio::sync::Semaphore;

use super::comparison::Comparison;
use super::read_set::{Detail, ReadSet, Reads};
use super::start_timestamps::StartTimestamps;

/// The size at which no more reads are recorded. Each conflict is then reported.
const READ_BYTES_MAX: usize = 64 << 20;

/// The plain reads of one transaction, and their snapshot.
#[derive(Debug)]
pub(super) struct ReadCheck {
    /// It does not report its reads, so it may be used while `state` is locked.
    txn: Transaction,
    /// The clone of `txn` that the program gets, and that reports its reads.
    txn_for_program: OnceLock<Transaction>,
    client: Arc<TransactionClient>,
    timeouts: CheckTimeouts,
    /// It has an entry for this check once the program has the timestamp of the snapshot.
    start_timestamps: Arc<StartTimestamps<ReadCheck>>,
    /// It has no permits, and is closed when the transaction is rolled back or dropped.
    stop_signal: Semaphore,
    /// Locked after the buffer of `txn`, if both are.
    state: Mutex<CheckState>,
}

/// Other transactions may be waiting for the locks during a check, so each step has a timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckTimeouts {
    /// For the timestamp of a new snapshot, with all retries.
    pub(super) timestamp: Duration,
    /// For the repetition of all reads.
    pub(super) comparison: Duration,
}

/// The reason why a transaction cannot continue in a new snapshot.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("the result of a plain read has changed")]
    ChangedRead,
    #[error("the program has called `start_timestamp`, or has read through `native()`")]
    UnrecordedReads,
    #[error("the transaction has too many plain reads to compare them")]
    TooManyReads,
    #[error("PD has not returned a timestamp in time")]
    NoTimestamp,
    #[error("the plain reads were not repeated within the request timeout")]
    SlowComparison,
    #[error("the transaction has ended")]
    Stopped,
    #[error("a request has failed: {0}")]
    Failure(#[from] tikv::Error),
}

#[derive(Debug)]
struct CheckState {
    /// The snapshot in which the transaction reads. They share a cache, so a comparison rarely needs
    /// a request for the old values.
    snapshot: Snapshot,
    /// Whether the program has the timestamp of the snapshot. It can then read there with any
    /// client, in any process. So the snapshot does not move.
    is_pinned: bool,
    /// Whether the program may have read through the native transaction. That pins the snapshot.
    has_native_reads: bool,
    /// Whether the transaction has become a native one. Its reads are no longer recorded, so the
    /// snapshot does not move.
    is_handed_over: bool,
    reads: Reads,
}

impl CheckState {
    /// A commit from before the lock call is not concurrent, and `tikv-client` ignores it. It
    /// matters only to reads that have met a lock in this client, so others need not be known.
    fn ensure_reads_known(&self, is_concurrent: bool) -> Result<(), Obstacle> {
        if self.has_native_reads || (self.is_pinned && is_concurrent) {
            return Err(Obstacle::UnrecordedReads);
        }
        if self.reads.added_bytes() > READ_BYTES_MAX {
            return Err(Obstacle::TooManyReads);
        }
        Ok(())
    }
}

impl ReadCheck {
    /// Checks the lock calls of `txn` from now on.
    pub(super) fn install(
        txn: &Transaction,
        client: Arc<TransactionClient>,
        timeouts: CheckTimeouts,
        start_timestamps: Arc<StartTimestamps<ReadCheck>>,
    ) -> Arc<Self> {
        let check = Arc::new(ReadCheck {
            txn: txn.clone(),
            txn_for_program: OnceLock::new(),
            client,
            timeouts,
            start_timestamps,
            stop_signal: Semaphore::new(0),
            state: Mutex::new(CheckState {
                snapshot: txn.snapshot(),
                is_pinned: false,
                has_native_reads: false,
                is_handed_over: false,
                reads: Reads::default(),
            }),
        });
        // Weak, so that the check ends with the layer's transaction, as in `into_native`.
        let weak = Arc::downgrade(&check);
        let may_fail = move || weak.upgrade().is_some_and(|it| it.may_fail());
        let weak = Arc::downgrade(&check);
        txn.check_lock_conflicts(may_fail, move |conflict| match weak.upgrade() {
            Some(check) => Box::pin(async move { check.on_conflict(conflict).await }),
            None => Box::pin(async { Ok(()) }),
        });
        check
    }

    /// Returns the timestamp of the snapshot, which does not move from now on.
    pub(super) fn timestamp_for_program(self: &Arc<Self>) -> Timestamp {
        self.pin(&mut self.state())
    }

    fn pin(self: &Arc<Self>, state: &mut CheckState) -> Timestamp {
        let at = state.snapshot.timestamp();
        if !std::mem::replace(&mut state.is_pinned, true) {
            self.start_timestamps.insert(at, self);
        }
        at
    }

    /// Returns the native transaction. Its plain reads are not recorded, so the snapshot does not
    /// move after one of them.
    pub(super) fn native_for_program(self: &Arc<Self>) -> &Transaction {
        self.txn_for_program.get_or_init(|| {
            let weak = Arc::downgrade(self);
            let on_read = move || _ = weak.upgrade().map(|it| it.on_native_read());
            self.txn.reporting_reads(on_read)
        })
    }

    fn on_native_read(self: &Arc<Self>) {
        let mut state = self.state();
        if !self.is_moved_by_program(&state) {
            state.has_native_reads = true;
            self.pin(&mut state);
        }
    }

    /// The timestamp of the snapshot.
    pub(super) fn timestamp(&self) -> Timestamp {
        self.state().snapshot.timestamp()
    }

    /// Records a read that began when the snapshot had the timestamp `at`. Returns `false` if the
    /// snapshot has moved since, so that the read must be repeated.
    pub(super) fn record(
        &self,
        at: Timestamp,
        detail: Detail,
        add: impl FnOnce(&mut ReadSet, &MemBuffer),
    ) -> bool {
        let own_writes = self.txn.buffer();
        let mut state = self.state();
        if state.snapshot.timestamp() != at {
            return false;
        }
        if !self.is_moved_by_program(&state) && state.reads.added_bytes() <= READ_BYTES_MAX {
            add(state.reads.with_detail(detail), &own_writes);
        }
        true
    }

    /// Records a read of the program's own `snapshot`, which has the pinned timestamp.
    pub(super) fn record_in(
        &self,
        snapshot: &Snapshot,
        detail: Detail,
        add: impl FnOnce(&mut ReadSet, &MemBuffer),
    ) {
        self.txn.note_writers_of(snapshot);
        let mut state = self.state();
        debug_assert_eq!(state.snapshot.timestamp(), snapshot.timestamp());
        if state.reads.added_bytes() <= READ_BYTES_MAX {
            // It does not see the transaction's writes, and the program may hold their buffer.
            add(state.reads.with_detail(detail), &MemBuffer::new());
        }
    }

    /// Records a key whose insertion TiKV has refused. The key is not locked.
    pub(super) fn record_duplicate(&self, key: &Key) {
        let own_writes = self.txn.buffer();
        let mut state = self.state();
        if state.reads.added_bytes() <= READ_BYTES_MAX {
            // A copy, since the key of an error would keep its whole response in memory.
            let key = key[..].into();
            state.reads.duplicates.add_key(&key, &own_writes);
        }
    }

    /// Whether the program has moved the read timestamp with the native API. It has then chosen
    /// what its later reads see, and those are neither checked nor moved.
    fn is_moved_by_program(&self, state: &CheckState) -> bool {
        self.txn.read_timestamp() != state.snapshot.timestamp()
    }

    /// Lets running checks finish without moving the snapshot.
    pub(super) fn hand_over(&self) {
        self.state().is_handed_over = true;
    }

    /// Makes running and later checks fail at once.
    pub(super) fn stop(&self) {
        self.stop_signal.close();
    }

    fn may_fail(&self) -> bool {
        let state = self.state();
        state.reads.added_bytes() > 0 || state.is_pinned
    }

    /// Each obstacle is returned as the conflict, since that is the error which the program expects
    /// here.
    async fn on_conflict(&self, mut conflict: WriteConflict) -> Result<()> {
        let is_concurrent = conflict.reason == ConflictReason::PessimisticRetry;
        let stopped = pin!(self.stop_signal.acquire());
        let checked = match select(stopped, pin!(self.compare_and_move(is_concurrent))).await {
            Either::Left(_) => Err(Obstacle::Stopped),
            Either::Right((checked, _)) => checked,
        };
        checked.map_err(|obstacle| {
            tracing::debug!(%obstacle, "a lock call that has waited fails with a write conflict");
            conflict.reason = ConflictReason::PessimisticRetry;
            tikv::Error::WriteConflict(conflict.into())
        })
    }

    /// Checks that all reads have the same results in a new snapshot. Moves the transaction there,
    /// unless its snapshot is pinned or it was handed over.
    async fn compare_and_move(&self, is_concurrent: bool) -> Result<(), Obstacle> {
        loop {
            let (old, reads) = {
                let state = self.state();
                state.ensure_reads_known(is_concurrent)?;
                (state.snapshot.clone(), state.reads.clone())
            };
            let new = self.within(self.timeouts.timestamp, self.client.snapshot());
            let new = new.await.ok_or(Obstacle::NoTimestamp)??;
            let comparison = Comparison { old, new };
            let compare = self.within(self.timeouts.comparison, comparison.is_unchanged(&reads));
            if !compare.await.ok_or(Obstacle::SlowComparison)?? {
                return Err(Obstacle::ChangedRead);
            }

            let mut state = self.state();
            state.ensure_reads_known(is_concurrent)?;
            if state.is_pinned {
                return Ok(());
            }
            // If the lock call was dropped, the program may have read more meanwhile.
            if state.reads.added_bytes() > reads.added_bytes() {
                continue;
            }
            // The check of a concurrent call may have taken a later snapshot.
            let is_later = comparison.new.timestamp() > state.snapshot.timestamp();
            if is_later && !state.is_handed_over && !self.is_moved_by_program(&state) {
                self.txn.continue_in(&comparison.new)?;
                state.snapshot = comparison.new;
            }
            return Ok(());
        }
    }

    /// Returns `None` if `work` takes longer than `timeout`.
    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), pin!(self.client.runtime().sleep(timeout))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    fn state(&self) -> MutexGuard<'_, CheckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ReadCheck {
    fn drop(&mut self) {
        let state = self.state();
        if state.is_pinned {
            self.start_timestamps.remove(state.snapshot.timestamp());
        }
    }
}
