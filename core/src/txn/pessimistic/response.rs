//! Interprets the response to a lock request. No I/O.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{self, PessimisticLockKeyResultType};

use super::plan::LockOptions;
use crate::base::{ConflictReason, Error, Timestamp, WriteConflict};
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::{TxnLock, locked};

/// The holder of a lock that changed within this many milliseconds counts as alive. TiKV reports
/// the time since that change after a request has waited; zero means that it is not reported.
/// (client-go: `skipResolveThresholdMs`)
const RECENT_MS: u64 = 300;

/// The meaning of a response.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum LockResponseVerdict {
    /// The keys are locked; the result for each, in their order.
    Locked(Vec<LockedValue>),
    /// None is locked. The request is retried once the blocker is gone.
    Blocked(Blocker),
    /// None is locked, and none can be.
    Fail(Error),
}

/// A key as it was when it was locked.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LockedValue {
    pub(super) value: Option<Bytes>,
    pub(super) exists: bool,
    /// Its commit timestamp, if that is after the request's `for_update_ts`; else zero.
    pub(super) conflict_ts: Timestamp,
}

impl LockedValue {
    /// Its commit timestamp, if that is after the request's `for_update_ts`.
    pub(super) fn conflict(&self) -> Option<Timestamp> {
        Some(self.conflict_ts).filter(|ts| !ts.is_zero())
    }
}

/// The reason why keys could not be locked.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Blocker {
    /// A version was committed after the request's `for_update_ts`, or the awaited lock is gone.
    NewerVersion(Box<WriteConflict>),
    /// Other transactions hold locks.
    Locks {
        /// The first lock, as an error.
        held: Error,
        /// The locks whose transactions may have ended.
        to_resolve: Vec<TxnLock>,
    },
}

/// Classifies the response to a request for `key_count` keys.
pub(super) fn judge(
    response: kvrpcpb::PessimisticLockResponse,
    key_count: usize,
    options: &LockOptions,
) -> LockResponseVerdict {
    if let Some(verdict) = judge_errors(response.errors, options) {
        return verdict;
    }
    match &response.results[..] {
        [result] if key_count == 1 => judge_forced(result, options),
        _ => judge_normal(response.not_founds, response.values, key_count, options),
    }
}

/// Judges the key errors of a response; `None` if there are none. The first error that is not a
/// lock decides.
fn judge_errors(
    errors: Vec<kvrpcpb::KeyError>,
    options: &LockOptions,
) -> Option<LockResponseVerdict> {
    let mut held = None;
    let mut to_resolve = Vec::new();
    for error in errors {
        let is_recent =
            |lock: &kvrpcpb::LockInfo| (1..RECENT_MS).contains(&lock.duration_to_last_update_ms);
        let is_alive = error.locked.as_deref().is_some_and(is_recent);
        match KeyFailure::from(error) {
            KeyFailure::Locked(locks) => {
                held.get_or_insert_with(|| locked(&locks));
                if !is_alive {
                    to_resolve.extend(locks);
                }
            }
            KeyFailure::Fatal(Error::WriteConflict(conflict))
                if conflict.reason == ConflictReason::PessimisticRetry
                    && (options.for_update_ts.is_none() || options.has_read(&conflict)) =>
            {
                return Some(LockResponseVerdict::Blocked(Blocker::NewerVersion(
                    conflict,
                )));
            }
            failure => return Some(LockResponseVerdict::Fail(failure.into_error())),
        }
    }
    held.map(|held| LockResponseVerdict::Blocked(Blocker::Locks { held, to_resolve }))
}

/// Judges the results of a request with `WakeUpModeNormal`.
fn judge_normal(
    not_founds: Vec<bool>,
    values: Vec<Bytes>,
    key_count: usize,
    options: &LockOptions,
) -> LockResponseVerdict {
    let result_count = not_founds.len();
    let value_count = values.len();
    let expected_values = if options.return_values { key_count } else { 0 };
    if result_count != key_count || value_count != expected_values {
        return LockResponseVerdict::Fail(Error::protocol(format!(
            "{key_count} keys were locked, the response has {result_count} results and \
             {value_count} values"
        )));
    }

    let mut values = values.into_iter();
    let mut results = Vec::with_capacity(key_count);
    for not_found in not_founds {
        // An absent key has an entry in `values` too.
        let value = values.next();
        results.push(LockedValue {
            value: if not_found { None } else { value },
            exists: !not_found,
            conflict_ts: Timestamp::ZERO,
        });
    }
    LockResponseVerdict::Locked(results)
}

/// Judges the result of a request with `WakeUpModeForceLock`.
fn judge_forced(
    result: &kvrpcpb::PessimisticLockKeyResult,
    options: &LockOptions,
) -> LockResponseVerdict {
    if result.r#type() == PessimisticLockKeyResultType::LockResultFailed {
        return LockResponseVerdict::Fail(Error::protocol(
            "a key was not locked, and no reason given",
        ));
    }
    let exists = result.existence;
    let conflict_ts = Timestamp::from(result.locked_with_conflict_ts);
    // With a conflict TiKV returns the value even if it was not requested. The next attempt of the
    // statement may need it.
    let has_value = options.return_values || (options.read_ts.is_some() && !conflict_ts.is_zero());
    LockResponseVerdict::Locked(vec![LockedValue {
        value: (exists && has_value).then(|| result.value.clone()),
        exists,
        conflict_ts,
    }])
}

#[cfg(test)]
mod tests {
    use kvrpcpb::{KeyError, LockInfo, PessimisticLockResponse, write_conflict::Reason};

    use super::LockResponseVerdict::{Blocked, Fail, Locked};
    use super::*;

    fn judged(errors: Vec<KeyError>, options: &LockOptions) -> LockResponseVerdict {
        let response = PessimisticLockResponse {
            errors,
            ..Default::default()
        };
        judge(response, 2, options)
    }

    fn locked_for(duration_to_last_update_ms: u64) -> KeyError {
        KeyError {
            locked: Some(Box::new(LockInfo {
                key: "k".into(),
                lock_version: 7,
                duration_to_last_update_ms,
                ..Default::default()
            })),
            ..Default::default()
        }
    }

    fn conflict(reason: Reason, conflict_commit_ts: u64) -> KeyError {
        KeyError {
            conflict: Some(kvrpcpb::WriteConflict {
                key: "k".into(),
                reason: reason.into(),
                conflict_commit_ts,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn exists() -> KeyError {
        KeyError {
            already_exist: Some(kvrpcpb::AlreadyExist { key: "k".into() }),
            ..Default::default()
        }
    }

    #[test]
    fn a_conflict_is_retried_unless_it_is_after_the_callers_timestamp() {
        for (for_update_ts, reason, commit_ts, is_retried) in [
            (None, Reason::PessimisticRetry, 6, true),
            (None, Reason::SelfRolledBack, 0, false),
            (Some(5), Reason::PessimisticRetry, 6, false),
            (Some(5), Reason::PessimisticRetry, 5, true),
            (Some(5), Reason::PessimisticRetry, 0, true),
            (Some(5), Reason::SelfRolledBack, 0, false),
        ] {
            let options = LockOptions {
                for_update_ts: for_update_ts.map(Timestamp::from_u64),
                ..LockOptions::default()
            };
            match judged(vec![conflict(reason, commit_ts)], &options) {
                Blocked(Blocker::NewerVersion(_)) if is_retried => {}
                Fail(Error::WriteConflict(_)) if !is_retried => {}
                other => panic!("{for_update_ts:?} {reason:?} {commit_ts}: {other:?}"),
            }
        }
    }

    #[test]
    fn locks_are_resolved_unless_their_owner_is_known_to_be_alive() {
        let options = LockOptions::default();
        for (errors, expected) in [
            (vec![locked_for(0)], 1),
            (vec![locked_for(1)], 0),
            (vec![locked_for(299)], 0),
            (vec![locked_for(300)], 1),
            (vec![locked_for(5), locked_for(0)], 1),
        ] {
            let Blocked(Blocker::Locks { held, to_resolve }) = judged(errors, &options) else {
                panic!("not blocked");
            };
            assert!(matches!(held, Error::Locked(lock) if lock.held_by == 7.into()));
            assert_eq!(to_resolve.len(), expected);
        }
        let failed = judged(vec![locked_for(0), exists()], &options);
        assert_eq!(failed, Fail(Error::KeyExists { key: "k".into() }));
    }

    #[test]
    fn each_key_has_a_result() {
        let response = |values: &[&'static str], not_founds: &[bool]| PessimisticLockResponse {
            values: values.iter().map(|value| (*value).into()).collect(),
            not_founds: not_founds.to_vec(),
            ..Default::default()
        };
        let found = |value: Option<&'static str>, exists| LockedValue {
            value: value.map(Into::into),
            exists,
            conflict_ts: Timestamp::ZERO,
        };
        let plain = LockOptions::default();
        let values = LockOptions {
            return_values: true,
            ..plain
        };
        assert_eq!(
            judge(response(&[], &[false, true]), 2, &plain),
            Locked(vec![found(None, true), found(None, false)])
        );
        assert_eq!(
            judge(response(&["v", ""], &[false, true]), 2, &values),
            Locked(vec![found(Some("v"), true), found(None, false)])
        );
        for (response, options) in [
            (response(&[], &[false]), &plain),
            (response(&[], &[false, false]), &values),
            (response(&["v"], &[false, true]), &values),
        ] {
            let judged = judge(response, 2, options);
            assert!(matches!(judged, Fail(Error::Protocol { .. })), "{judged:?}");
        }
    }
}
