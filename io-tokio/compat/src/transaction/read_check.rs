//! Decides whether a pessimistic transaction may continue where `tikv-client` reports a conflict.
//!
//! There, a lock call fails if it has waited for another transaction, or a commit has overtaken it.
//! The program then begins again, and its plain reads see that commit. To continue is only as safe
//! if those reads would return the same now. So the lock call compares the earlier reads with a new
//! snapshot, and the commit repeats that if there were later ones.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tikv::error::WriteConflict;
use tikv::{Key, KeyRange, KvPair, Result, Scan, Snapshot, Transaction, TransactionClient};
use tokio::try_join;

use super::read_set::{Detail, ReadSet};

/// The size at which no more reads are recorded. Each conflict is then reported.
const READ_BYTES_MAX: usize = 64 << 20;
/// Each comparison repeats all reads. So after this many, only the commit makes another.
const COMPARISONS_MAX: u32 = 8;
/// The number of keys whose values are in memory at once.
const KEYS_PER_CALL: usize = 1024;

/// The plain reads of one transaction, and the conflicts after which it has continued.
#[derive(Debug)]
pub(super) struct ReadCheck {
    client: Arc<TransactionClient>,
    /// It shares the transaction's cache, so earlier values rarely need a request.
    at_start: Snapshot,
    request_timeout: Duration,
    state: Mutex<CheckState>,
}

#[derive(Debug, Default)]
struct CheckState {
    values: ReadSet,
    existence: ReadSet,
    /// The last conflict that was not reported.
    conflict: Option<WriteConflict>,
    /// The size of the reads that were found unchanged after that conflict.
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
}

impl ReadCheck {
    /// Checks the lock calls of `txn` from now on.
    pub(super) fn install(
        txn: &Transaction,
        client: Arc<TransactionClient>,
        request_timeout: Duration,
    ) -> Arc<Self> {
        let check = Arc::new(ReadCheck {
            client,
            at_start: txn.snapshot(),
            request_timeout,
            state: Mutex::default(),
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
        // A program that moves the timestamp with the native API chooses its own isolation.
        let is_at_start = txn.read_timestamp() == self.at_start.timestamp();
        let mut state = self.state();
        if is_at_start && state.read_bytes() <= READ_BYTES_MAX {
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
            self.state().comparisons += 1;
        }
        let mut state = self.state();
        state.conflict = Some(conflict);
        state.unchanged_bytes = unchanged_bytes;
        Ok(())
    }

    /// Fails with the conflict of an earlier lock call, if a read that it has not checked has
    /// changed.
    pub(super) async fn before_commit(&self) -> Result<()> {
        let conflict = {
            let state = self.state();
            let has_unchecked_reads = state.read_bytes() > state.unchanged_bytes;
            state.conflict.clone().filter(|_| has_unchecked_reads)
        };
        match conflict {
            Some(conflict) => Box::pin(self.require_unchanged(&conflict)).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the size of the reads if they are known to be unchanged. A failure to read them is
    /// the conflict too, since that is the error which the program expects here.
    async fn require_unchanged(&self, conflict: &WriteConflict) -> Result<usize> {
        let bytes = self.state().read_bytes();
        if bytes <= READ_BYTES_MAX && self.are_reads_unchanged().await == Ok(true) {
            Ok(bytes)
        } else {
            Err(tikv::Error::WriteConflict(conflict.clone().into()))
        }
    }

    async fn are_reads_unchanged(&self) -> Result<bool> {
        let values = self.state().values.clone();
        let existence = self.state().existence.clone();
        // Other transactions may be waiting for the locks, so an outage must end this soon.
        let client = self.client.with_timeout(self.request_timeout);
        let snapshots = Comparison {
            old: self.at_start.with_timeout(self.request_timeout),
            new: client.snapshot().await?,
        };
        Ok(snapshots.agree_on(&values, Detail::Value).await?
            && snapshots.agree_on(&existence, Detail::Existence).await?)
    }

    fn state(&self) -> MutexGuard<'_, CheckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The snapshot of a transaction, and a current one.
struct Comparison {
    old: Snapshot,
    new: Snapshot,
}

impl Comparison {
    async fn agree_on(&self, reads: &ReadSet, detail: Detail) -> Result<bool> {
        for keys in Vec::from_iter(reads.keys().cloned()).chunks(KEYS_PER_CALL) {
            if !self.agree_on_keys(keys, detail).await? {
                return Ok(false);
            }
        }
        for range in reads.ranges() {
            if !self.agree_on_range(range, reads, detail).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn agree_on_keys(&self, keys: &[Key], detail: Detail) -> Result<bool> {
        let (old, new) = try_join!(self.old.batch_get(keys), self.new.batch_get(keys))?;
        Ok(old.iter().zip(&new).all(|(old, new)| match detail {
            Detail::Existence => old.is_some() == new.is_some(),
            Detail::Value => old == new,
        }))
    }

    async fn agree_on_range(
        &self,
        range: &KeyRange,
        reads: &ReadSet,
        detail: Detail,
    ) -> Result<bool> {
        let scan = |snapshot: &Snapshot| match detail {
            Detail::Existence => snapshot.scan(range).keys_only(),
            Detail::Value => snapshot.scan(range),
        };
        let mut old = scan(&self.old);
        let mut new = scan(&self.new);
        loop {
            match try_join!(next_visible(&mut old, reads), next_visible(&mut new, reads))? {
                (None, None) => return Ok(true),
                (old, new) if old != new => return Ok(false),
                _ => {}
            }
        }
    }
}

/// The next row that no write of the transaction has hidden from its scans.
async fn next_visible(scan: &mut Scan, reads: &ReadSet) -> Result<Option<KvPair>> {
    loop {
        match scan.try_next().await? {
            Some(row) if reads.is_hidden(row.key()) => {}
            row => return Ok(row),
        }
    }
}
