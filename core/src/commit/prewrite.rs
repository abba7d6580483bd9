//! The first phase, which locks every key: builds prewrite requests and classifies their errors. No
//! I/O; `committer` sends them. (client-go: `actionPrewrite`)

use std::time::Duration;

use tikv_proto::kvrpcpb::{self, prewrite_request::ForUpdateTsConstraint};

use super::mode::AllowedModes;
use super::mutation::Mutations;
use super::planted;
use crate::base::{ConflictReason, Error, Key, Result, Timestamp, TxnConfig, WriteConflict};
use crate::dispatch::BatchOutcome;
use crate::plant;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::TxnLock;
use crate::txn::lock::ttl::millis;

/// The locks of other transactions that count as conflicts. The rest are resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockConflicts {
    /// None.
    None,
    /// Those of transactions that began later.
    Newer,
    /// All (client-go: `NoResolvePolicy`).
    All,
}

/// Classifies the errors in TiKV's order: the first fatal one decides, and locks of other
/// transactions matter only if there is none.
pub(crate) fn judge(
    errors: Vec<kvrpcpb::KeyError>,
    start_ts: Timestamp,
    conflicts: LockConflicts,
) -> Result<BatchOutcome<Vec<TxnLock>>> {
    let is_conflict = |lock: &&TxnLock| match conflicts {
        LockConflicts::None => false,
        // Waiting for a newer transaction would only end in a write conflict.
        LockConflicts::Newer => lock.txn > start_ts,
        LockConflicts::All => true,
    };
    let mut locks = Vec::new();
    for error in errors {
        match KeyFailure::from(error) {
            KeyFailure::Locked(met) => {
                if let Some(lock) = met.iter().find(is_conflict) {
                    return Err(lock_conflict(lock, start_ts));
                }
                locks.extend(met);
            }
            failure => fail(failure)?,
        }
    }
    Ok(if locks.is_empty() {
        BatchOutcome::Done
    } else {
        BatchOutcome::Blocked(locks)
    })
}

/// Fails a prewrite with an error other than a lock.
fn fail(failure: KeyFailure) -> Result<()> {
    plant!(planted::fail(&failure));
    Err(failure.into_error())
}

/// The write conflict of the transaction `start_ts` with a lock that it does not wait for.
pub(super) fn lock_conflict(lock: &TxnLock, start_ts: Timestamp) -> Error {
    Error::WriteConflict(Box::new(WriteConflict {
        reason: ConflictReason::Optimistic,
        ..WriteConflict::new(lock.key.clone(), start_ts, lock.txn)
    }))
}

/// The key for which a store has refused a prewrite.
pub(crate) fn refused_key(error: &Error) -> Option<&Key> {
    match error {
        Error::WriteConflict(conflict) => Some(&conflict.key),
        Error::AssertionFailed(failed) => Some(&failed.key),
        Error::KeyExists { key } => Some(key),
        Error::Locked(locked) => Some(&locked.key),
        _ => None,
    }
}

/// The `for_update_ts` of a transaction without pessimistic locks.
pub(super) const OPTIMISTIC: Timestamp = Timestamp::ZERO;

/// The parameters that all prewrites of one transaction share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrewriteParams {
    pub(crate) start_ts: Timestamp,
    /// The largest `for_update_ts` of the pessimistic locks, or [`OPTIMISTIC`].
    pub(crate) for_update_ts: Timestamp,
    pub(crate) lock_ttl_ms: u64,
    /// The transaction commits no earlier.
    pub(crate) min_commit_ts: Timestamp,
    /// A prewrite may commit the transaction no later; zero if none may.
    pub(crate) max_commit_ts: Timestamp,
    /// The strictness of assertion checks.
    pub(crate) assertion_level: kvrpcpb::AssertionLevel,
}

impl PrewriteParams {
    /// Lets the prewrites of a transaction of this `age` commit it during the next `window`.
    pub(crate) fn with_safe_window(self, age: Duration, window: Duration) -> Self {
        let start_ms = self.start_ts.physical_ms();
        let now_ms = start_ms.saturating_add(millis(age));
        let now_ms = now_ms.max(self.min_commit_ts.physical_ms());
        let max_ms = now_ms.saturating_add(millis(window));
        PrewriteParams {
            max_commit_ts: Timestamp::new(max_ms, 0),
            // A lock expires only after `max_commit_ts`: `resolver::late_prewrites` relies on that.
            lock_ttl_ms: self.lock_ttl_ms.max(max_ms.saturating_sub(start_ms) + 1),
            ..self
        }
    }
}

/// Checks that a transaction of this `age` may still write.
pub(super) fn check_age(age: Duration, config: &TxnConfig) -> Result<()> {
    let limit = config.max_age;
    if age > limit {
        Err(Error::TransactionTooOld { age, limit })
    } else {
        Ok(())
    }
}

/// The request that locks these mutations, and may commit them in these modes. `txn_size` is the
/// number of the transaction's keys in the region. A number that is too high is safe. If it is too
/// low, other transactions clean up only some of the locks.
pub(crate) fn request(
    mutations: &Mutations,
    items: &[usize],
    params: PrewriteParams,
    modes: AllowedModes,
    txn_size: u64,
) -> kvrpcpb::PrewriteRequest {
    let mutation = |item: &usize| mutations.items()[*item].clone();
    let check = |item: &usize| mutations.check(*item).into();
    let constraint = |(item, index): (&usize, u32)| {
        Some(ForUpdateTsConstraint {
            index,
            expected_for_update_ts: mutations.locked_at(*item)?.as_u64(),
        })
    };
    kvrpcpb::PrewriteRequest {
        pessimistic_actions: items.iter().map(check).collect(),
        for_update_ts: params.for_update_ts.as_u64(),
        for_update_ts_constraints: items.iter().zip(0..).filter_map(constraint).collect(),
        mutations: items.iter().map(mutation).collect(),
        primary_lock: mutations.primary_key().into_bytes(),
        start_version: params.start_ts.as_u64(),
        lock_ttl: params.lock_ttl_ms,
        txn_size,
        min_commit_ts: params.min_commit_ts.as_u64(),
        max_commit_ts: params.max_commit_ts.as_u64(),
        try_one_pc: modes.one_phase,
        use_async_commit: modes.async_commit,
        secondaries: if modes.async_commit && items.contains(&mutations.primary()) {
            mutations.secondaries()
        } else {
            Vec::new()
        },
        assertion_level: params.assertion_level.into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::{BatchOutcome::*, *};
    use crate::base::AssertionFailed;
    use crate::txn::buffer::MemBuffer;
    use tikv_proto::kvrpcpb::{KeyError, LockInfo};

    fn locked(key: &'static str, txn: u64) -> KeyError {
        KeyError {
            locked: Some(Box::new(LockInfo {
                key: key.into(),
                lock_version: txn,
                ..Default::default()
            })),
            ..Default::default()
        }
    }

    fn params(lock_ttl_ms: u64, min_commit_ts: Timestamp) -> PrewriteParams {
        PrewriteParams {
            start_ts: Timestamp::new(1_000, 7),
            for_update_ts: OPTIMISTIC,
            lock_ttl_ms,
            min_commit_ts,
            max_commit_ts: Timestamp::ZERO,
            assertion_level: kvrpcpb::AssertionLevel::Off,
        }
    }

    #[test]
    fn a_lock_outlives_the_safe_window() {
        // All in ms. The transaction began at 1,000, and the window is 2,000.
        for (age, min_commit, ttl, expected_max, expected_ttl) in [
            (0, 1_000, 3_000, 3_000, 3_000),
            (1_500, 1_000, 3_000, 4_500, 3_501),
            (100, 5_000, 3_000, 7_000, 6_001),
        ] {
            let params = params(ttl, Timestamp::new(min_commit, 8));
            let limited =
                params.with_safe_window(Duration::from_millis(age), Duration::from_secs(2));
            assert_eq!(limited.max_commit_ts, Timestamp::new(expected_max, 0));
            assert_eq!(limited.lock_ttl_ms, expected_ttl);
        }
    }

    fn exists(key: &'static str) -> KeyError {
        KeyError {
            already_exist: Some(kvrpcpb::AlreadyExist { key: key.into() }),
            ..Default::default()
        }
    }

    #[test]
    fn the_first_final_error_decides_and_older_locks_are_resolved() {
        let start_ts = Timestamp::from(10);
        let judge = |errors| super::judge(errors, start_ts, LockConflicts::Newer);
        assert!(matches!(judge(vec![]), Ok(Done)));
        let Ok(Blocked(locks)) = judge(vec![locked("a", 8), locked("b", 9)]) else {
            panic!("not resolved");
        };
        assert_eq!(locks.len(), 2);
        let failed = judge(vec![locked("a", 8), exists("b")]).err();
        assert_eq!(failed, Some(Error::KeyExists { key: "b".into() }));
        let Err(Error::WriteConflict(conflict)) =
            judge(vec![locked("a", 8), locked("b", 11), exists("c")])
        else {
            panic!("no conflict");
        };
        assert_eq!(
            (conflict.key, conflict.conflict_start_ts),
            ("b".into(), 11.into())
        );
        // A pessimistic transaction has waited for its own locks, and waits for these too.
        let waits = super::judge(vec![locked("b", 11)], start_ts, LockConflicts::None);
        assert!(matches!(waits, Ok(Blocked(_))));
        let fails = super::judge(vec![locked("b", 9)], start_ts, LockConflicts::All);
        assert!(matches!(fails, Err(Error::WriteConflict(_))));
    }

    #[test]
    fn each_refusal_names_its_key() {
        let Err(conflict) = judge(vec![locked("k", 9)], 5.into(), LockConflicts::Newer) else {
            panic!("a newer lock is a conflict")
        };
        assert!(
            matches!(&conflict, Error::WriteConflict(it) if it.reason == ConflictReason::Optimistic)
        );
        let assertion =
            Error::AssertionFailed(AssertionFailed::new("k".into(), 5.into(), true).into());
        for error in [conflict, assertion, Error::KeyExists { key: "k".into() }] {
            assert_eq!(refused_key(&error), Some(&"k".into()));
        }
    }

    #[test]
    fn only_the_primary_of_an_async_commit_lists_secondaries() {
        let mut buffer = MemBuffer::new();
        buffer.put(b"a", b"1").unwrap();
        buffer.put(b"b", b"1").unwrap();
        let mutations = Mutations::collect(&buffer, false).unwrap().unwrap();
        let params = params(1, Timestamp::new(1_000, 8));
        for (async_commit, item, listed) in [(true, 0, 1), (true, 1, 0), (false, 0, 0)] {
            let modes = AllowedModes {
                async_commit,
                one_phase: false,
            };
            let request = request(&mutations, &[item], params, modes, 1);
            assert_eq!(request.secondaries.len(), listed);
        }
    }
}
