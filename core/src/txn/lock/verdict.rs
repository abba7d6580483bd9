//! Decides from the status of a lock's transaction how to clean up the lock, and whether the
//! blocked request can continue. No I/O, no clock. (client-go: `LockResolver.resolve` and
//! `resolveLocks`)

use super::status::LockHolderStatus;
use super::{LockKind, TxnLock, planted};
use crate::base::Timestamp;
use crate::plant;

/// The kind of operation that encountered the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockCaller {
    /// A read of the version `ts`.
    Reader { ts: Timestamp, scope: ReadScope },
    /// A write of the transaction that began at `start_ts`.
    Writer { start_ts: Timestamp },
    /// A scan of locks, or a status check of one. It leaves open transactions alone.
    Inspector,
    /// A scan of locks that ends transactions before their locks expire.
    RollBackOpen,
}

/// The extent of a read, which decides how many locks are worth cleaning up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadScope {
    /// A point get. Only the locks that the read has met are cleaned up. (client-go: `lite`)
    OneKey,
    /// Any other read. The locks of a large transaction are cleaned up in the whole region.
    ManyKeys,
}

impl LockCaller {
    /// The timestamp that a live transaction is pushed to commit after.
    pub(crate) fn start_ts(self) -> Timestamp {
        match self {
            LockCaller::Reader { ts, .. } => ts,
            LockCaller::Writer { start_ts } => start_ts,
            LockCaller::Inspector | LockCaller::RollBackOpen => Timestamp::ZERO,
        }
    }

    /// Whether each lock must be named in a request. A request for a whole region misses the locks
    /// that a split has moved. Reads and writes meet those locks again. A scan of locks does not,
    /// and GC would remove the record of their commit.
    pub(crate) fn resolves_by_key(self) -> bool {
        matches!(self, LockCaller::Inspector | LockCaller::RollBackOpen)
    }

    pub(crate) fn is_reader(self) -> bool {
        matches!(self, LockCaller::Reader { .. })
    }

    pub(crate) fn is_point_reader(self) -> bool {
        matches!(self, LockCaller::Reader { scope, .. } if scope == ReadScope::OneKey)
    }
}

/// The origin of a transaction's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusSource {
    /// A `CheckTxnStatus` request, which also resolves the primary lock if possible.
    Primary,
    /// The cache of ended transactions. No request was sent.
    Cache,
    /// The recovery of an async commit, which has checked the secondaries.
    Recovery,
}

/// The way to clean up a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockCleanup {
    /// Leave it alone.
    Nothing,
    /// Commit or roll back this key.
    Key(TxnOutcome),
    /// Commit or roll back every key of its transaction in this region.
    Region(TxnOutcome),
    /// Remove the pessimistic lock.
    PessimisticRollback,
    /// Check the secondaries for the outcome, then resolve all keys of the transaction.
    CheckSecondaries,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnOutcome {
    Committed(Timestamp),
    RolledBack,
}

impl TxnOutcome {
    /// The `commit_version` of a request, where zero means a rollback.
    pub(crate) fn commit_version(self) -> u64 {
        plant!(RollBackCommitted => 0);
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

/// The condition under which the caller may continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockAction {
    /// Once the lock is cleaned up.
    Cleared,
    /// At once, as if the lock were not there (`resolved_locks`).
    Ignore,
    /// At once, reading the locked value (`committed_locks`).
    Access,
    /// Not before the transaction ends or its lock expires, which takes this many milliseconds
    /// from now by the cached timestamp.
    Wait(u64),
}

/// The clock for the age of locks: the newest known PD time, in milliseconds.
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

/// Decides on a lock whose transaction has `status`.
///
/// If the status is from a [recovery](StatusSource::Recovery), an async-commit primary counts like
/// any other primary. If the transaction has at least `lite_threshold` keys in the region, its
/// locks are cleaned up by region instead of by key.
pub(crate) fn judge(
    lock: &TxnLock,
    status: &LockHolderStatus,
    caller: LockCaller,
    now: LowResolution,
    source: StatusSource,
    lite_threshold: u64,
) -> (LockCleanup, LockAction) {
    plant!(
        planted::skips_resolution(caller.is_reader())
            .then_some((LockCleanup::Nothing, LockAction::Ignore))
    );
    let outcome = match status {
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
            if is_async && source != StatusSource::Recovery && may_end {
                return (async_commit_cleanup(), LockAction::Cleared);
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

    let is_small = lock.txn_size < lite_threshold;
    (
        cleanup(lock, outcome, caller, is_small),
        action(outcome, caller),
    )
}

/// The least number of locks in a region for which a request for the whole region can save others.
const SEVERAL_KEYS: u64 = 2;

/// The number of keys in a region from which a transaction is cleaned up by region.
///
/// If the status is from the cache, the client has met a lock of the transaction before. A writer
/// that meets another expired lock of such a transaction would probably meet the rest too, and
/// would need two more requests for each.
pub(crate) fn lite_threshold(
    configured: u64,
    lock: &TxnLock,
    caller: LockCaller,
    now: LowResolution,
    source: StatusSource,
) -> u64 {
    let has_expired = now.until_expired(lock.txn, lock.ttl_ms) == 0;
    if source == StatusSource::Cache && has_expired && matches!(caller, LockCaller::Writer { .. }) {
        return configured.min(SEVERAL_KEYS);
    }
    configured
}

/// The cleanup of an expired async commit, whose primary alone does not decide the outcome.
fn async_commit_cleanup() -> LockCleanup {
    plant!(RollBackByPrimary => LockCleanup::Key(TxnOutcome::RolledBack));
    LockCleanup::CheckSecondaries
}

fn cleanup(lock: &TxnLock, outcome: TxnOutcome, caller: LockCaller, is_small: bool) -> LockCleanup {
    plant!(planted::skips_cleanup(caller.is_reader()).then_some(LockCleanup::Nothing));
    let is_by_key = caller.is_point_reader() || caller.resolves_by_key();
    match lock.kind {
        LockKind::Pessimistic => LockCleanup::PessimisticRollback,
        LockKind::Prewrite if is_by_key || is_small => LockCleanup::Key(outcome),
        LockKind::Prewrite => LockCleanup::Region(outcome),
    }
}

fn action(outcome: TxnOutcome, caller: LockCaller) -> LockAction {
    let LockCaller::Reader { ts, .. } = caller else {
        return LockAction::Cleared;
    };
    match outcome {
        TxnOutcome::Committed(commit_ts) => read_action(ts, commit_ts),
        TxnOutcome::RolledBack => LockAction::Ignore,
    }
}

/// The action of a read at `ts` that meets the lock of a committed transaction.
fn read_action(ts: Timestamp, commit_ts: Timestamp) -> LockAction {
    plant!(ReadTheFuture => LockAction::Access);
    plant!(PassCommittedLocks => LockAction::Ignore);
    if commit_ts <= ts {
        LockAction::Access
    } else {
        LockAction::Ignore
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::LockInfo;

    use super::StatusSource::{Cache, Primary, Recovery};
    use super::*;

    const LITE_THRESHOLD: u64 = 512;

    fn lock(kind: LockKind, txn_size: u64) -> TxnLock {
        TxnLock {
            txn: Timestamp::new(1000, 0),
            ttl_ms: 50,
            txn_size,
            kind,
            ..LockInfo::default().into()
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
    fn a_writer_cleans_up_by_region_from_the_second_expired_lock_on() {
        let start_ts = Timestamp::ZERO;
        for (caller, now_ms, source, expected) in [
            (LockCaller::Writer { start_ts }, 1_050, Cache, 2),
            (
                LockCaller::Writer { start_ts },
                1_049,
                Cache,
                LITE_THRESHOLD,
            ),
            (
                LockCaller::Writer { start_ts },
                1_050,
                Primary,
                LITE_THRESHOLD,
            ),
            (LockCaller::Inspector, 1_050, Cache, LITE_THRESHOLD),
        ] {
            let lock = lock(LockKind::Prewrite, 5);
            let now = LowResolution(now_ms);
            let found = lite_threshold(LITE_THRESHOLD, &lock, caller, now, source);
            assert_eq!(found, expected, "{caller:?} {now_ms} {source:?}");
        }
    }

    #[test]
    fn the_status_and_the_caller_decide_the_cleanup_and_the_action() {
        use LockAction::{Access, Cleared, Ignore, Wait};
        use LockCleanup::{CheckSecondaries, Key, Nothing, PessimisticRollback, Region};
        use LockHolderStatus::{RolledBack, Unknown};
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
        let ts = at(1100);
        let reader_of = |scope| LockCaller::Reader { ts, scope };
        let reader = reader_of(ReadScope::ManyKeys);
        let point_get = reader_of(ReadScope::OneKey);
        let writer = LockCaller::Writer { start_ts: ts };
        let gc = LockCaller::RollBackOpen;
        let live = alive(50, false, false);
        let pushed = alive(50, true, false);
        let live_async = alive(50, false, true);
        for (lock, status, caller, now, expected) in [
            // A reader bypasses only a lock that can't commit below its version.
            (&small, &live, reader, 1040, (Nothing, Wait(10))),
            (&small, &pushed, reader, 1040, (Nothing, Ignore)),
            (&small, &pushed, writer, 1040, (Nothing, Wait(10))),
            (&small, &live, writer, 2000, (Nothing, Wait(0))),
            // The secondaries of an expired async commit decide its outcome.
            (
                &small,
                &live_async,
                reader,
                1050,
                (CheckSecondaries, Cleared),
            ),
            (&small, &live_async, reader, 1049, (Nothing, Wait(1))),
            (&without_ttl, &live_async, writer, 1000, (Nothing, Wait(50))),
            (&small, &live_async, gc, 1000, (CheckSecondaries, Cleared)),
        ] {
            let got = judge(
                lock,
                status,
                caller,
                LowResolution(now),
                Primary,
                LITE_THRESHOLD,
            );
            assert_eq!(got, expected, "{lock:?} {status:?} {caller:?} at {now}");
        }
        let checked = judge(
            &small,
            &live_async,
            writer,
            LowResolution(1050),
            Recovery,
            LITE_THRESHOLD,
        );
        assert_eq!(checked, (Nothing, Wait(0)));

        let undone = TxnOutcome::RolledBack;
        for (lock, status, caller, cleanup, action) in [
            // A commit up to the version is read, a later one is ignored.
            (&small, committed(1100), reader, Key(ended(1100)), Access),
            (&small, committed(1101), reader, Key(ended(1101)), Ignore),
            (&small, committed(1100), writer, Key(ended(1100)), Cleared),
            (&big, committed(1100), reader, Region(ended(1100)), Access),
            (&big, committed(1100), point_get, Key(ended(1100)), Access),
            (&small, RolledBack, reader, Key(undone), Ignore),
            (&big, RolledBack, writer, Region(undone), Cleared),
            // Pessimistic locks are only ever removed.
            (
                &pessimistic,
                RolledBack,
                writer,
                PessimisticRollback,
                Cleared,
            ),
            (&pessimistic, Unknown, writer, PessimisticRollback, Cleared),
        ] {
            let got = judge(
                lock,
                &status,
                caller,
                LowResolution(0),
                Primary,
                LITE_THRESHOLD,
            );
            assert_eq!(got, (cleanup, action), "{lock:?} {status:?} {caller:?}");
        }
    }

    #[test]
    fn pd_oracle_until_expired() {
        let now = LowResolution(1_000);
        assert_eq!(now.until_expired(Timestamp::new(1_010, 1), 15), 25);
        assert_eq!(now.until_expired(Timestamp::new(980, 1), 15), 0);
    }

    #[test]
    fn a_scan_resolves_the_locks_of_large_transactions_by_key() {
        let lock = lock(LockKind::Prewrite, LITE_THRESHOLD);
        let outcome = TxnOutcome::RolledBack;
        for caller in [LockCaller::Inspector, LockCaller::RollBackOpen] {
            assert_eq!(
                cleanup(&lock, outcome, caller, false),
                LockCleanup::Key(outcome)
            );
        }
    }
}
