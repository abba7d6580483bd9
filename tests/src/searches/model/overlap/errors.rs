//! The reasons for errors. Each arm names the sentence of the documentation that allows it.

use std::time::Duration;

use super::cases::Case;
use super::log::{End, Entry, Log};
use crate::searches::model::calls::Kind::*;
use crate::searches::model::calls::*;

/// A call may end a little before a limit, if another attempt could not finish in time.
const EARLY: Duration = Duration::from_millis(100);

impl Log {
    /// Whether a call had a reason to fail with this error.
    pub(super) fn has_reason(&self, case: &Case, entry: &Entry, end: &End, error: Kind) -> bool {
        let is_late = entry.deadline.is_some_and(|it| end.at.0 + EARLY >= it);
        let has_waited = end.at.0 + EARLY >= entry.began.0 + case.lock_timeout;
        let Some(txn) = entry.txn else {
            return match error {
                // "A call with a timeout keeps trying until the timeout, and then fails."
                DeadlineExceeded | Undetermined => is_late,
                // The errors of a closure's calls are judged by themselves.
                Locked => is_late || has_waited && matches!(entry.call, Call::Attempt(_)),
                _ => false,
            };
        };
        let mode = self.txns[&txn].mode;
        // A pipelined write "returns the error of an earlier flush".
        let is_for_all_keys = mode == Mode::Pipelined || matches!(entry.call, Call::Commit { .. });
        let all_keys = || self.calls_of(txn).flat_map(|it| it.keys.clone());
        let (keys, since) = match is_for_all_keys {
            true => (all_keys().collect(), self.txns[&txn].began),
            false => (entry.keys.clone(), entry.began.0),
        };
        let is_contended = |key: &Key| self.is_contended(*key, Some(txn), since, end.at.0);
        let has_met_lock = keys.iter().any(is_contended);
        let has_record = keys.iter().any(|key| {
            end.records
                .newest
                .get(key)
                .max(end.records.rollbacks.get(key))
                > Some(&txn)
        });
        let has = |opt| matches!(&entry.call, Call::LockKeys(_, opts) if opts.contains(&opt));
        let has_timestamp = has(LockOpt::ForUpdateTs(At::Start));
        match error {
            TransactionEnded => !self.is_open_for(entry, txn, end),
            DeadlineExceeded | Undetermined if is_late => true,
            // A flush has the timeout of the call that has begun it.
            DeadlineExceeded => mode == Mode::Pipelined && has_met_lock,
            // `LockKeys`: "another transaction held a lock for longer than this call may wait".
            Locked => has_met_lock && (has_waited || is_late || has(LockOpt::Wait(Wait::Zero))),
            // `LockKeys`: "the lock holder waits for this transaction".
            Deadlock => has_met_lock && all_keys().filter(is_contended).any(|key| keys != [key]),
            // `for_update_ts`: "if a key was written after `at`". "A holder that rolls back is no
            // conflict. But TiKV also counts a commit that has only locked the key as a write, and
            // in rare cases a commit that has failed."
            WriteConflict if has_timestamp => has_record,
            // `LockKeys`: "or was written repeatedly for as long as this call may wait". A commit
            // that has its locks meets no conflict.
            WriteConflict if mode == Mode::Pessimistic => {
                has_record && !is_for_all_keys && (has_waited || has(LockOpt::Wait(Wait::Zero)))
            }
            // "The commit fails if another transaction has written or locked one of the keys in a
            // commit since this one began", or if it has waited for a lock and removed its own.
            WriteConflict => is_for_all_keys && (has_record || has_met_lock),
            // `fair_locking`: "Only one statement can run at a time", and "while it holds locks,
            // the commit fails". `for_update_ts`: "after a retry `at` must not be below the
            // statement's timestamp".
            InvalidArgument => {
                let is_statement = |it: &Entry| {
                    it.call == Call::FairLocking && it.task != entry.task && it.began < end.at
                };
                let is_affected =
                    has_timestamp || matches!(entry.call, Call::FairLocking | Call::Commit { .. });
                is_affected && self.calls_of(txn).any(is_statement)
            }
            _ => false,
        }
    }

    /// Whether nothing but the call itself has ended its transaction.
    fn is_open_for(&self, entry: &Entry, txn: u64, end: &End) -> bool {
        match entry.call {
            Call::Commit { .. } | Call::Rollback { .. } => self.is_open(txn, entry.began),
            _ => self.is_open(txn, end.at),
        }
    }
}
