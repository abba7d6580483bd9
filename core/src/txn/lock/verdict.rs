//! Decides about one lock, once the status of its transaction is known: how to clean it up, and
//! whether the request that met it can go on. No I/O, no clock.
//! (client-go: `LockResolver.resolve` and `resolveLocks`)

use super::status::LockHolderStatus;
use super::{LockKind, TxnLock};
use crate::base::planted_bug::{Bug, planted};
use crate::base::time::Timestamp;

/// From how many keys in one region on a transaction is cleaned up by region instead of by key
/// (client-go: `bigTxnThreshold`, `liteResolveLocksThreshold`).
const LITE_THRESHOLD: u64 = 512;

/// Who met the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockCaller {
    /// A read of the version `ts`.
    Reader {
        /// The version.
        ts: Timestamp,
        /// Whether only the locks that were met are worth cleaning up.
        lite: bool,
    },
    /// A write of the transaction that began at `start_ts`.
    Writer {
        /// When it began.
        start_ts: Timestamp,
    },
    /// A scan of locks, or a question about one. It leaves open transactions alone.
    Inspector,
    /// A scan of locks that ends transactions before their locks expire.
    RollBackOpen,
}

impl LockCaller {
    /// The timestamp that a live transaction is asked to commit after.
    pub(crate) fn start_ts(self) -> Timestamp {
        match self {
            LockCaller::Reader { ts, .. } => ts,
            LockCaller::Writer { start_ts } => start_ts,
            LockCaller::Inspector | LockCaller::RollBackOpen => Timestamp::ZERO,
        }
    }

    /// Whether each lock must be named in a request. A request for a whole region misses the locks that a split has
    /// moved. Reads and writes meet them again; a scan does not, and GC would remove the record of their commit.
    pub(crate) fn resolves_by_key(self) -> bool {
        matches!(self, LockCaller::Inspector | LockCaller::RollBackOpen)
    }

    pub(crate) fn is_reader(self) -> bool {
        matches!(self, LockCaller::Reader { .. })
    }
}

/// How to get rid of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockCleanup {
    /// Leave it alone.
    Nothing,
    /// End this key as its transaction ended.
    Key(TxnOutcome),
    /// End every key of its transaction in this region.
    Region(TxnOutcome),
    /// Take the pessimistic lock away.
    PessimisticRollback,
    /// Ask the secondaries how the transaction ended, then end all its keys.
    AskSecondaries,
}

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnOutcome {
    Committed(Timestamp),
    RolledBack,
}

impl TxnOutcome {
    /// As requests have it, where zero means a rollback.
    pub(crate) fn commit_version(self) -> u64 {
        if planted(Bug::RollBackCommitted) {
            return 0;
        }
        match self {
            TxnOutcome::Committed(ts) => ts.as_u64(),
            TxnOutcome::RolledBack => 0,
        }
    }

    pub(crate) fn status(self) -> LockHolderStatus {
        match self {
            TxnOutcome::Committed(ts) => LockHolderStatus::Committed(ts),
            TxnOutcome::RolledBack => LockHolderStatus::RolledBack,
        }
    }
}

/// Whether the caller may go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockAction {
    /// Once the lock is cleaned up.
    Cleared,
    /// At once, as if the lock were not there (`resolved_locks`).
    Ignore,
    /// At once, reading what the lock holds (`committed_locks`).
    Access,
    /// Not before the transaction ends or its lock expires, which takes this many milliseconds
    /// from now by the cached timestamp.
    Wait(u64),
}

/// By what a lock's age is measured: the newest known time of PD's oracle, in milliseconds.
/// It may lag, so a lock may be found expired late, but never early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LowResolution(pub(crate) u64);

impl LowResolution {
    /// Milliseconds until a lock of `txn` with this TTL expires; zero if it has.
    pub(crate) fn until_expired(self, txn: Timestamp, ttl_ms: u64) -> u64 {
        txn.physical_ms()
            .saturating_add(ttl_ms)
            .saturating_sub(self.0)
    }
}

/// What to do about a lock whose transaction stands at `status`. `async_commit_ended` says that
/// its secondaries have been asked, so that an async-commit primary counts like any other.
pub(crate) fn judge(
    lock: &TxnLock,
    status: &LockHolderStatus,
    caller: LockCaller,
    now: LowResolution,
    async_commit_ended: bool,
) -> (LockCleanup, LockAction) {
    if planted(Bug::SkipLockResolution) && caller.is_reader() {
        return (LockCleanup::Nothing, LockAction::Ignore);
    }
    let ending = match status {
        LockHolderStatus::Alive {
            ttl_ms,
            pushed,
            primary,
        } => {
            let wait = now.until_expired(lock.txn, *ttl_ms);
            let is_async = primary
                .as_ref()
                .is_some_and(|primary| primary.use_async_commit);
            let may_end = wait == 0 || caller == LockCaller::RollBackOpen;
            let asks_secondaries = is_async && !async_commit_ended && may_end;
            if asks_secondaries && planted(Bug::RollBackByPrimary) {
                return (
                    LockCleanup::Key(TxnOutcome::RolledBack),
                    LockAction::Cleared,
                );
            }
            if asks_secondaries {
                return (LockCleanup::AskSecondaries, LockAction::Cleared);
            }
            return match caller {
                LockCaller::Reader { .. } if *pushed => (LockCleanup::Nothing, LockAction::Ignore),
                _ => (LockCleanup::Nothing, LockAction::Wait(wait)),
            };
        }
        LockHolderStatus::Unknown => {
            return (LockCleanup::PessimisticRollback, LockAction::Cleared);
        }
        LockHolderStatus::Committed(ts) => TxnOutcome::Committed(*ts),
        LockHolderStatus::RolledBack => TxnOutcome::RolledBack,
    };
    (cleanup(lock, ending, caller), passage(ending, caller))
}

fn cleanup(lock: &TxnLock, ending: TxnOutcome, caller: LockCaller) -> LockCleanup {
    let lite = matches!(caller, LockCaller::Reader { lite: true, .. }) || caller.resolves_by_key();
    if planted(Bug::NeverCleanUp) && caller.is_reader() {
        return LockCleanup::Nothing;
    }
    match lock.kind {
        LockKind::Pessimistic => LockCleanup::PessimisticRollback,
        LockKind::Prewrite if lite || lock.txn_size < LITE_THRESHOLD => LockCleanup::Key(ending),
        LockKind::Prewrite => LockCleanup::Region(ending),
    }
}

fn passage(ending: TxnOutcome, caller: LockCaller) -> LockAction {
    match (caller, ending) {
        (LockCaller::Writer { .. } | LockCaller::Inspector | LockCaller::RollBackOpen, _) => {
            LockAction::Cleared
        }
        (_, TxnOutcome::Committed(_)) if planted(Bug::ReadTheFuture) => LockAction::Access,
        (_, TxnOutcome::Committed(_)) if planted(Bug::PassCommittedLocks) => LockAction::Ignore,
        (LockCaller::Reader { ts, .. }, TxnOutcome::Committed(commit_ts)) if commit_ts <= ts => {
            LockAction::Access
        }
        (LockCaller::Reader { .. }, _) => LockAction::Ignore,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(kind: LockKind, txn_size: u64) -> TxnLock {
        TxnLock {
            key: "k".into(),
            primary: "p".into(),
            txn: Timestamp::new(1000, 0),
            ttl_ms: 50,
            txn_size,
            kind,
            use_async_commit: false,
            for_update_ts: Timestamp::ZERO,
            min_commit_ts: Timestamp::ZERO,
            secondaries: vec![],
        }
    }

    fn alive(ttl_ms: u64, pushed: bool, use_async_commit: bool) -> LockHolderStatus {
        let primary = TxnLock {
            use_async_commit,
            ..lock(LockKind::Prewrite, 1)
        };
        LockHolderStatus::Alive {
            ttl_ms,
            pushed,
            primary: Some(Box::new(primary)),
        }
    }

    #[test]
    fn the_table_of_locks() {
        use LockAction::{Access, Cleared, Ignore, Wait};
        use LockCleanup::{AskSecondaries, Key, Nothing, PessimisticRollback, Region};
        let small = lock(LockKind::Prewrite, 1);
        let big = lock(LockKind::Prewrite, LITE_THRESHOLD);
        let pessimistic = lock(LockKind::Pessimistic, 0);
        // As TiKV reports the locks that a pessimistic prewrite meets.
        let without_ttl = TxnLock {
            ttl_ms: 0,
            ..small.clone()
        };
        let at = |physical| Timestamp::new(physical, 0);
        let committed = |physical| LockHolderStatus::Committed(at(physical));
        let ended = |physical| TxnOutcome::Committed(at(physical));
        let reader = LockCaller::Reader {
            ts: at(1100),
            lite: false,
        };
        let lite = LockCaller::Reader {
            ts: at(1100),
            lite: true,
        };
        let writer = LockCaller::Writer { start_ts: at(1100) };
        let rolled_back = LockHolderStatus::RolledBack;
        for (lock, status, caller, now, expected) in [
            // Alive: a reader passes only a lock that can't commit below its version.
            (
                &small,
                alive(50, false, false),
                reader,
                1040,
                (Nothing, Wait(10)),
            ),
            (
                &small,
                alive(50, true, false),
                reader,
                1040,
                (Nothing, Ignore),
            ),
            (
                &small,
                alive(50, true, false),
                writer,
                1040,
                (Nothing, Wait(10)),
            ),
            (
                &small,
                alive(50, false, false),
                writer,
                2000,
                (Nothing, Wait(0)),
            ),
            // Alive, but an async commit that expired: only its secondaries know.
            (
                &small,
                alive(50, false, true),
                reader,
                1050,
                (AskSecondaries, Cleared),
            ),
            (
                &small,
                alive(50, false, true),
                reader,
                1049,
                (Nothing, Wait(1)),
            ),
            (
                &without_ttl,
                alive(50, false, true),
                writer,
                1000,
                (Nothing, Wait(50)),
            ),
            (
                &small,
                alive(50, false, true),
                LockCaller::RollBackOpen,
                1000,
                (AskSecondaries, Cleared),
            ),
            // Committed: below the version it is read, above it ignored.
            (
                &small,
                committed(1100),
                reader,
                0,
                (Key(ended(1100)), Access),
            ),
            (
                &small,
                committed(1101),
                reader,
                0,
                (Key(ended(1101)), Ignore),
            ),
            (
                &small,
                committed(1100),
                writer,
                0,
                (Key(ended(1100)), Cleared),
            ),
            (
                &big,
                committed(1100),
                reader,
                0,
                (Region(ended(1100)), Access),
            ),
            (&big, committed(1100), lite, 0, (Key(ended(1100)), Access)),
            // Rolled back.
            (
                &small,
                rolled_back.clone(),
                reader,
                0,
                (Key(TxnOutcome::RolledBack), Ignore),
            ),
            (
                &big,
                rolled_back.clone(),
                writer,
                0,
                (Region(TxnOutcome::RolledBack), Cleared),
            ),
            // Pessimistic locks are only ever taken away.
            (
                &pessimistic,
                rolled_back,
                writer,
                0,
                (PessimisticRollback, Cleared),
            ),
            (
                &pessimistic,
                LockHolderStatus::Unknown,
                writer,
                0,
                (PessimisticRollback, Cleared),
            ),
        ] {
            let got = judge(lock, &status, caller, LowResolution(now), false);
            assert_eq!(got, expected, "{lock:?} {status:?} {caller:?} at {now}");
        }
        let asked = judge(
            &small,
            &alive(50, false, true),
            writer,
            LowResolution(1050),
            true,
        );
        assert_eq!(asked, (Nothing, Wait(0)));
    }

    #[test]
    fn pd_oracle_until_expired() {
        let now = LowResolution(1_000);
        assert_eq!(now.until_expired(Timestamp::new(1_010, 1), 15), 25);
        assert_eq!(now.until_expired(Timestamp::new(980, 1), 15), 0);
    }

    #[test]
    fn a_scan_resolves_the_locks_of_large_transactions_by_key() {
        let lock = TxnLock::from(tikv_proto::kvrpcpb::LockInfo {
            txn_size: LITE_THRESHOLD,
            ..Default::default()
        });
        let ending = TxnOutcome::RolledBack;
        for caller in [LockCaller::Inspector, LockCaller::RollBackOpen] {
            assert_eq!(cleanup(&lock, ending, caller), LockCleanup::Key(ending));
        }
    }
}
