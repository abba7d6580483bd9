//! Decides whether a pessimistic transaction may continue where `tikv-client` reports a conflict.
//!
//! There, a lock call fails if it has waited for another transaction, or if another commits its key
//! first. The program then begins again, in a new snapshot. If all its reads have the same results
//! there, it makes the same calls, and arrives at the same lock call.
//!
//! **So a transaction continues only if all its reads are known and unchanged in a new snapshot,
//! and it continues in that snapshot.** It is then in the state that its retry would reach, and
//! nothing is left to check later. In any other case, the lock call fails.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::{Either, select};
use tikv::buffer::MemBuffer;
use tikv::error::WriteConflict;
use tikv::{Key, Result, Snapshot, Timestamp, Transaction, TransactionClient};

use super::comparison::Comparison;
use super::read_set::{Detail, ReadSet, Reads};

/// The size at which no more reads are recorded. Each conflict is then reported.
const READ_BYTES_MAX: usize = 64 << 20;

/// The plain reads of one transaction, and their snapshot.
#[derive(Debug)]
pub(super) struct ReadCheck {
    txn: Transaction,
    /// The clone of `txn` that the program gets, and that reports its reads.
    txn_for_program: OnceLock<Transaction>,
    client: Arc<TransactionClient>,
    request_timeout: Duration,
    /// Locked after the buffer of `txn`, if both are.
    state: Mutex<CheckState>,
}

#[derive(Debug)]
struct CheckState {
    /// That of the reads. Its cache has the values that the transaction or the last comparison has
    /// read, so old values rarely need a request.
    snapshot: Snapshot,
    /// Whether the program has the snapshot or its timestamp. It can then read there with any
    /// client, in any process.
    is_shared: bool,
    reads: Reads,
}

impl ReadCheck {
    /// Checks the lock calls of `txn` from now on.
    pub(super) fn install(
        txn: &Transaction,
        client: Arc<TransactionClient>,
        request_timeout: Duration,
    ) -> Arc<Self> {
        let check = Arc::new(ReadCheck {
            txn: txn.clone(),
            txn_for_program: OnceLock::new(),
            client,
            request_timeout,
            state: Mutex::new(CheckState {
                snapshot: txn.snapshot(),
                is_shared: false,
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

    /// Returns the timestamp of the snapshot, which stays there from now on.
    pub(super) fn share_snapshot(&self) -> Timestamp {
        let mut state = self.state();
        state.is_shared = true;
        state.snapshot.timestamp()
    }

    /// Returns the native transaction. Its plain reads are not recorded, so they
    /// [share the snapshot](Self::share_snapshot).
    pub(super) fn native_for_program(self: &Arc<Self>) -> &Transaction {
        self.txn_for_program.get_or_init(|| {
            let weak = Arc::downgrade(self);
            let on_read = move || _ = weak.upgrade().map(|it| it.share_snapshot());
            self.txn.reporting_reads(on_read)
        })
    }

    /// The timestamp of the snapshot.
    pub(super) fn timestamp(&self) -> Timestamp {
        self.state().snapshot.timestamp()
    }

    /// Whether a read has found a value of the key, also before the snapshot has moved.
    pub(super) fn has_cached_value(&self, key: &Key) -> bool {
        self.state().snapshot.has_cached_value(key)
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
        if !self.has_own_isolation(&state) && state.reads.added_bytes() <= READ_BYTES_MAX {
            add(state.reads.with_detail(detail), &own_writes);
        }
        true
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
    fn has_own_isolation(&self, state: &CheckState) -> bool {
        self.txn.read_timestamp() != state.snapshot.timestamp()
    }

    fn knows_all_reads(&self, state: &CheckState) -> bool {
        let has_other_reads = state.is_shared && !self.has_own_isolation(state);
        !has_other_reads && state.reads.added_bytes() <= READ_BYTES_MAX
    }

    fn may_fail(&self) -> bool {
        let state = self.state();
        state.reads.added_bytes() > 0 || !self.knows_all_reads(&state)
    }

    /// A failure to repeat the reads is the conflict too, since that is the error which the program
    /// expects here.
    async fn on_conflict(&self, conflict: WriteConflict) -> Result<()> {
        // Other transactions may be waiting for the locks, so the whole comparison has a timeout.
        let runtime = self.client.runtime();
        let timeout = pin!(runtime.sleep(self.request_timeout));
        match select(pin!(self.move_snapshot()), timeout).await {
            Either::Left((Ok(true), _)) => Ok(()),
            _ => Err(tikv::Error::WriteConflict(conflict.into())),
        }
    }

    /// Moves the transaction to a new snapshot. Returns `false` if a read may have changed there.
    async fn move_snapshot(&self) -> Result<bool> {
        loop {
            let (old, reads) = {
                let state = self.state();
                if !self.knows_all_reads(&state) {
                    return Ok(false);
                }
                (state.snapshot.clone(), state.reads.clone())
            };
            let new = self.client.snapshot().await?;
            let comparison = Comparison { old, new };
            if !comparison.is_unchanged(&reads).await? {
                return Ok(false);
            }

            // If the lock call was dropped, the program may have read more meanwhile.
            let mut state = self.state();
            if state.reads.added_bytes() > reads.added_bytes() || !self.knows_all_reads(&state) {
                continue;
            }
            // The check of a concurrent call may have taken a later snapshot.
            let is_later = comparison.new.timestamp() > state.snapshot.timestamp();
            if is_later && !self.has_own_isolation(&state) {
                self.txn.set_read_timestamp(comparison.new.timestamp())?;
                state.snapshot = comparison.new;
            }
            return Ok(true);
        }
    }

    fn state(&self) -> MutexGuard<'_, CheckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
