//! Decides whether a pessimistic transaction may continue where `tikv-client` reports a conflict.
//!
//! There, a lock call fails if it has waited for another transaction, or if another commits its key
//! first. The program then begins again, and its plain reads see that commit. To continue is only
//! as safe if those reads would return the same now. So the lock call compares the earlier reads
//! with a new snapshot, and the commit repeats that if there were later ones.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use tikv::error::WriteConflict;
use tikv::{Key, KeyRange, Result, Snapshot, Transaction, TransactionClient};

use super::comparison::Comparison;
use super::guard_keys::GuardKeys;
use super::read_set::{Detail, ReadSet};

/// The size at which no more reads are recorded. Each conflict is then reported.
const READ_BYTES_MAX: usize = 64 << 20;
/// Each comparison repeats all reads. So after this many, only the commit makes another.
const COMPARISONS_MAX: u32 = 8;

/// The plain reads of one transaction, and the conflicts after which it has continued.
#[derive(Debug)]
pub(super) struct ReadCheck {
    client: Arc<TransactionClient>,
    guard_keys: Arc<GuardKeys>,
    request_timeout: Duration,
    state: Mutex<CheckState>,
}

#[derive(Debug)]
struct CheckState {
    /// That of the reads. It shares the transaction's cache, so old values rarely need a request.
    snapshot: Snapshot,
    /// Whether the program may know the timestamp of the snapshot, which then can't move.
    is_snapshot_fixed: bool,
    values: ReadSet,
    existence: ReadSet,
    /// The last conflict that was not reported.
    conflict: Option<WriteConflict>,
    /// The key of the last conflict before the first read.
    guard: Option<Key>,
    /// The size of the reads that were found unchanged after the last conflict.
    unchanged_bytes: usize,
    comparisons: u32,
}

impl CheckState {
    fn read_bytes(&self) -> usize {
        self.values.added_bytes() + self.existence.added_bytes()
    }

    fn compares_in_lock_call(&self) -> bool {
        self.read_bytes() > 0 && self.comparisons < COMPARISONS_MAX
    }

    fn needs_new_snapshot(&self, guard_keys: &GuardKeys) -> bool {
        let may_move = !self.is_snapshot_fixed && self.read_bytes() == 0;
        may_move
            && self
                .guard
                .as_ref()
                .is_some_and(|key| guard_keys.contains(key))
    }
}

impl ReadCheck {
    /// Checks the lock calls of `txn` from now on.
    pub(super) fn install(
        txn: &Transaction,
        client: Arc<TransactionClient>,
        guard_keys: Arc<GuardKeys>,
        request_timeout: Duration,
    ) -> Arc<Self> {
        let check = Arc::new(ReadCheck {
            client,
            guard_keys,
            request_timeout,
            state: Mutex::new(CheckState {
                snapshot: txn.snapshot(),
                is_snapshot_fixed: false,
                values: ReadSet::default(),
                existence: ReadSet::default(),
                conflict: None,
                guard: None,
                unchanged_bytes: 0,
                comparisons: 0,
            }),
        });
        // Weak, so that the check ends with the layer's transaction, as in `into_native`.
        let weak = Arc::downgrade(&check);
        let may_fail = move || {
            weak.upgrade()
                .is_some_and(|it| it.state().compares_in_lock_call())
        };
        let weak = Arc::downgrade(&check);
        txn.check_lock_conflicts(may_fail, move |conflict| match weak.upgrade() {
            Some(check) => Box::pin(async move { check.on_conflict(conflict).await }),
            None => Box::pin(async { Ok(()) }),
        });
        check
    }

    /// Keeps the reads at their present timestamp.
    pub(super) fn fix_snapshot(&self) {
        self.state().is_snapshot_fixed = true;
    }

    /// Takes a new snapshot for the first read, if the transaction has waited for a
    /// [guard key](GuardKeys). The program then reads what its retry would read.
    pub(super) async fn before_read(&self, txn: &Transaction) -> Result<()> {
        if self.state().needs_new_snapshot(&self.guard_keys) {
            txn.set_read_timestamp(self.client.current_timestamp().boxed().await?)?;
            let mut state = self.state();
            state.snapshot = txn.snapshot();
            state.guard = None;
            // A dropped lock call may have met a commit since the timestamp was requested.
            if txn.for_update_timestamp() <= txn.read_timestamp() {
                state.conflict = None;
            }
        }
        Ok(())
    }

    pub(super) fn record_keys(&self, txn: &Transaction, keys: &[Key], detail: Detail) {
        self.record(txn, detail, |reads| {
            let own_writes = txn.buffer();
            keys.iter().for_each(|key| reads.add_key(key, &own_writes));
        });
    }

    pub(super) fn record_range(&self, txn: &Transaction, range: KeyRange, detail: Detail) {
        self.record(txn, detail, |reads| reads.add_range(range, &txn.buffer()));
    }

    fn record(&self, txn: &Transaction, detail: Detail, add: impl FnOnce(&mut ReadSet)) {
        let mut state = self.state();
        // A program that moves the timestamp with the native API chooses its own isolation.
        let is_of_snapshot = txn.read_timestamp() == state.snapshot.timestamp();
        if is_of_snapshot && state.read_bytes() <= READ_BYTES_MAX {
            add(match detail {
                Detail::Existence => &mut state.existence,
                Detail::Value => &mut state.values,
            });
        }
    }

    async fn on_conflict(&self, conflict: WriteConflict) -> Result<()> {
        let mut unchanged_bytes = 0;
        if self.state().compares_in_lock_call() {
            unchanged_bytes = self.require_unchanged(&conflict).await?;
        }
        let mut state = self.state();
        if state.read_bytes() == 0 {
            state.guard = Some(conflict.key.clone());
        }
        state.conflict = Some(conflict);
        state.unchanged_bytes = unchanged_bytes;
        Ok(())
    }

    /// The conflict of an earlier lock call, if there are reads that it has not checked.
    fn unchecked_conflict(&self) -> Option<WriteConflict> {
        let state = self.state();
        let has_unchecked_reads = state.read_bytes() > state.unchanged_bytes;
        state.conflict.clone().filter(|_| has_unchecked_reads)
    }

    /// Fails with the [unchecked conflict](Self::unchecked_conflict) if a read has changed.
    pub(super) async fn before_commit(&self) -> Result<()> {
        if let Some(conflict) = self.unchecked_conflict() {
            self.require_unchanged(&conflict).boxed().await?;
        }
        Ok(())
    }

    /// The same, before an insertion fails. Its key may come from an outdated read, and programs do
    /// not retry after that error.
    pub(super) async fn before_duplicate(&self) -> Result<()> {
        if self.state().compares_in_lock_call() {
            self.before_commit().await?;
        }
        Ok(())
    }

    /// Returns the size of the reads if they are known to be unchanged. A failure to read them is
    /// the conflict too, since that is the error which the program expects here.
    async fn require_unchanged(&self, conflict: &WriteConflict) -> Result<usize> {
        let bytes = self.state().read_bytes();
        // Other transactions may be waiting for the locks, so the whole comparison has a timeout.
        let runtime = self.client.runtime();
        let timeout = pin!(runtime.sleep(self.request_timeout));
        let is_unchanged = match select(pin!(self.are_reads_unchanged()), timeout).await {
            Either::Left((compared, _)) => compared == Ok(true),
            Either::Right(_) => false,
        };
        let mut state = self.state();
        if is_unchanged {
            state.comparisons += 1;
            return Ok(bytes);
        }
        if let Some(key) = &state.guard {
            self.guard_keys.insert(key);
        }
        Err(tikv::Error::WriteConflict(conflict.clone().into()))
    }

    async fn are_reads_unchanged(&self) -> Result<bool> {
        if self.state().read_bytes() > READ_BYTES_MAX {
            return Ok(false);
        }
        let new = self.client.snapshot().await?;
        let old = self.state().snapshot.clone();
        let values = self.state().values.clone();
        let existence = self.state().existence.clone();
        let comparison = Comparison { old, new };
        Ok(comparison.agrees_on(&values, Detail::Value).await?
            && comparison.agrees_on(&existence, Detail::Existence).await?)
    }

    fn state(&self) -> MutexGuard<'_, CheckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
