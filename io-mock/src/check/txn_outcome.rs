//! Checks that transactions ended as their clients reported.

use std::collections::BTreeMap;

use tikv_core::{Key, Value};

use super::ground_truth::{GroundTruth, LeftoverLock, VersionKind};
use super::{CheckResult, Violation, show};
use crate::history::{History, Outcome, Transaction};

/// Checks that each transaction is there with all its writes at one timestamp, or not at all.
///
/// # Errors
///
/// The first violation.
pub fn atomicity(history: &History, truth: &GroundTruth) -> CheckResult {
    for transaction in begun(history).filter(|it| !is_snapshot(it)) {
        let commits = truth.commits(transaction.start_ts);
        let Some((_, commit_ts)) = commits.first() else {
            continue;
        };
        if let Some((key, other)) = commits.iter().find(|(_, other)| other != commit_ts) {
            return violation(
                "not atomic",
                transaction,
                format!("is committed at {commit_ts} and, on {key:?}, at {other}"),
            );
        }
        if *commit_ts <= transaction.start_ts {
            return violation(
                "not atomic",
                transaction,
                format!("is committed at {commit_ts}"),
            );
        }
        let writes = last_writes(transaction);
        for (key, written) in &writes {
            let version = truth
                .versions(key)
                .iter()
                .find(|it| it.start_ts == transaction.start_ts);
            let matches = match (version.map(|version| &version.what), written) {
                (Some(VersionKind::Put(value)), Some(written)) => value == *written,
                (Some(VersionKind::Delete), None) => true,
                // There was nothing to delete.
                (Some(VersionKind::Lock), None) => truth.value(key, *commit_ts).is_none(),
                (None, written) => is_pending(transaction, key, *written, truth),
                _ => false,
            };
            if !matches {
                let found = match version.map(|version| &version.what) {
                    None => "no version".to_owned(),
                    Some(VersionKind::Put(value)) => show(Some(value)),
                    Some(other) => format!("{other:?}"),
                };
                return violation(
                    "not atomic",
                    transaction,
                    format!(
                        "is committed, but it has {found} on {key:?}, not {}",
                        show(*written)
                    ),
                );
            }
        }
        if let Some((key, _)) = commits
            .iter()
            .find(|(key, _)| !writes.contains_key(key) && !transaction.locked.contains(key))
        {
            return violation("not atomic", transaction, format!("never wrote {key:?}"));
        }
    }
    Ok(())
}

/// Whether it has only read. Its timestamp may be the start of a writer that is not recorded: the
/// checkpoint of a change feed often is that of a lock.
pub(super) fn is_snapshot(transaction: &Transaction) -> bool {
    transaction.writes.is_empty()
        && transaction.locked.is_empty()
        && transaction.commit_invoked.is_none()
}

/// Whether a committed write may have no version: its lock is not resolved yet, or an optimistic
/// transaction has deleted its own insert. That only checks that the key had no value.
fn is_pending(
    transaction: &Transaction,
    key: &Key,
    written: Option<&Value>,
    truth: &GroundTruth,
) -> bool {
    let locked = |lock: &LeftoverLock| lock.key == *key && lock.start_ts == transaction.start_ts;
    let is_undone_insert =
        written.is_none() && !transaction.is_pessimistic && transaction.inserted.contains(key);
    truth.locks.iter().any(locked)
        || (is_undone_insert && truth.value(key, transaction.start_ts).is_none())
}

/// Checks that acknowledged commits are there, at the timestamp that was returned.
///
/// # Errors
///
/// The first violation.
pub fn no_lost_commit(history: &History, truth: &GroundTruth) -> CheckResult {
    for transaction in begun(history) {
        let Outcome::Committed(commit_ts) = transaction.outcome else {
            continue;
        };
        let commits = truth.commits(transaction.start_ts);
        for (key, written) in last_writes(transaction) {
            let undone = written.is_none() && commits.is_empty() && commit_ts.is_zero();
            let proven = undone || !commits.is_empty();
            if proven && is_pending(transaction, key, written, truth) {
                continue;
            }
            if !commits
                .iter()
                .any(|(other, at)| other == key && *at == commit_ts)
            {
                return violation(
                    "lost commit",
                    transaction,
                    format!("was acknowledged at {commit_ts}, but {key:?} has {commits:?}"),
                );
            }
        }
    }
    Ok(())
}

/// Checks that transactions that were reported as failed are not there.
///
/// # Errors
///
/// The first violation.
pub fn failed_txns_left_nothing(history: &History, truth: &GroundTruth) -> CheckResult {
    for transaction in begun(history) {
        let Outcome::Failed(why) = &transaction.outcome else {
            continue;
        };
        if let Some((key, commit_ts)) = truth.commits(transaction.start_ts).first() {
            return violation(
                "committed but reported failed",
                transaction,
                format!("was reported as failed ({why}), but {key:?} has it at {commit_ts}"),
            );
        }
    }
    Ok(())
}

/// Checks that inserted keys had no value when the transaction started.
/// [`isolation::first_committer_wins`](super::isolation::first_committer_wins) covers later writes.
///
/// # Errors
///
/// The first violation.
pub fn inserts_found_no_value(history: &History, truth: &GroundTruth) -> CheckResult {
    for transaction in begun(history) {
        let commits = truth.commits(transaction.start_ts);
        let committed = |key: &&Key| commits.iter().any(|(other, _)| other == *key);
        for key in transaction.inserted.iter().filter(committed) {
            let mut locks = transaction.for_update.iter();
            let locked = locks.find(|(locked, _)| locked == key);
            let since = locked.map_or(transaction.start_ts, |(_, since)| *since);
            if let Some(value) = truth.value(key, since) {
                return violation(
                    "insert over an existing key",
                    transaction,
                    format!("has inserted {key:?}, which was {}", show(Some(value))),
                );
            }
        }
    }
    Ok(())
}

fn begun(history: &History) -> impl Iterator<Item = &Transaction> {
    history
        .transactions
        .iter()
        .filter(|transaction| !transaction.start_ts.is_zero())
}

fn last_writes(transaction: &Transaction) -> BTreeMap<&Key, Option<&Value>> {
    transaction
        .writes
        .iter()
        .map(|(key, value)| (key, value.as_ref()))
        .collect()
}

fn violation(rule: &'static str, transaction: &Transaction, what: String) -> CheckResult {
    let detail = format!(
        "transaction {} of client {} {what}",
        transaction.start_ts, transaction.client
    );
    Err(Violation::new(rule, detail))
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::{put, truth};
    use super::*;
    use tikv_core::driver::Instant;

    fn history(outcome: Outcome) -> History {
        let mut history = History::default();
        let id = history.begin(1, Instant::ZERO);
        history.began(id, 10.into());
        history.write(id, "a".into(), Some("1".into()));
        history.write(id, "b".into(), Some("0".into()));
        history.write(id, "b".into(), Some("2".into()));
        history.commit_invoked(id, Instant::ZERO);
        history.commit_returned(id, Instant::from_millis(5), outcome);
        history
    }

    #[test]
    fn a_snapshot_may_have_the_start_timestamp_of_another_writer() {
        let (mut history, truth) = (History::default(), truth([put("a", 10, 12, "1")]));
        let id = history.begin(1, Instant::ZERO);
        history.began(id, 10.into());
        assert_eq!(atomicity(&history, &truth), Ok(()));
        history.commit_invoked(id, Instant::ZERO);
        let violation = atomicity(&history, &truth).unwrap_err();
        assert!(violation.detail.contains("never wrote"));
    }

    #[test]
    fn a_partly_committed_transaction_is_a_violation() {
        for (found, truth) in [
            (None, truth([])),
            (None, truth([put("a", 10, 12, "1"), put("b", 10, 12, "2")])),
            (Some("no version"), truth([put("a", 10, 12, "1")])),
            (
                Some("it has"),
                truth([put("a", 10, 12, "1"), put("b", 10, 12, "0")]),
            ),
            (
                Some("at 13"),
                truth([put("a", 10, 12, "1"), put("b", 10, 13, "2")]),
            ),
            (
                Some("never wrote"),
                truth([
                    put("a", 10, 12, "1"),
                    put("b", 10, 12, "2"),
                    put("c", 10, 12, "3"),
                ]),
            ),
        ] {
            let verdict = atomicity(&history(Outcome::Unknown), &truth);
            match found {
                None => assert_eq!(verdict, Ok(())),
                Some(text) => assert!(verdict.unwrap_err().detail.contains(text)),
            }
        }
    }

    #[test]
    fn unresolved_lock_counts_as_committed() {
        let mut half = truth([put("a", 10, 12, "1")]);
        half.locks.push(LeftoverLock {
            key: "b".into(),
            start_ts: 10.into(),
            ttl_ms: 3_000,
            blocks_reads: true,
        });
        assert_eq!(atomicity(&history(Outcome::Unknown), &half), Ok(()));
        let told = history(Outcome::Committed(12.into()));
        assert_eq!(no_lost_commit(&told, &half), Ok(()));
        // Without the primary's commit the lock proves nothing.
        let locks = std::mem::take(&mut half.locks);
        half = GroundTruth::default();
        half.locks = locks;
        assert!(no_lost_commit(&told, &half).is_err());
    }

    #[test]
    fn only_an_optimistic_insert_is_deleted_without_a_version() {
        let mut history = history(Outcome::Unknown);
        history.transactions[0].writes.push(("c".into(), None));
        let whole = [put("a", 10, 12, "1"), put("b", 10, 12, "2")];
        assert!(atomicity(&history, &truth(whole.clone())).is_err());
        history.transactions[0].inserted.push("c".into());
        assert_eq!(atomicity(&history, &truth(whole.clone())), Ok(()));
        let mut pessimistic = history.clone();
        pessimistic.transactions[0].is_pessimistic = true;
        assert!(atomicity(&pessimistic, &truth(whole.clone())).is_err());
        let [a, b] = whole;
        let there = truth([a, b, put("c", 3, 4, "0")]);
        assert!(atomicity(&history, &there).is_err());
    }

    #[test]
    fn a_lock_record_deletes_no_value() {
        let mut history = history(Outcome::Unknown);
        history.transactions[0].writes.push(("c".into(), None));
        let (key, mut lock) = put("c", 10, 12, "");
        lock.what = VersionKind::Lock;
        let whole = [put("a", 10, 12, "1"), put("b", 10, 12, "2"), (key, lock)];
        assert_eq!(atomicity(&history, &truth(whole.clone())), Ok(()));
        // Written after the start, as a pessimistic transaction allows.
        let there = truth(whole.into_iter().chain([put("c", 9, 11, "0")]));
        assert!(atomicity(&history, &there).is_err());
    }

    #[test]
    fn an_acknowledged_commit_must_be_stored_at_its_timestamp() {
        let told = history(Outcome::Committed(12.into()));
        let whole = truth([put("a", 10, 12, "1"), put("b", 10, 12, "2")]);
        assert_eq!(no_lost_commit(&told, &whole), Ok(()));
        let lost = truth([put("a", 10, 12, "1")]);
        assert!(no_lost_commit(&told, &lost).is_err());
        let elsewhere = truth([put("a", 10, 13, "1"), put("b", 10, 13, "2")]);
        assert!(no_lost_commit(&told, &elsewhere).is_err());
        assert_eq!(no_lost_commit(&history(Outcome::Unknown), &lost), Ok(()));
    }

    #[test]
    fn an_insertion_over_a_value_is_caught() {
        let mut inserting = history(Outcome::Committed(12.into()));
        inserting.transactions[0].inserted.push("a".into());
        let [a, b] = [put("a", 10, 12, "1"), put("b", 10, 12, "2")];
        let new = truth([a.clone(), b.clone(), put("a", 13, 14, "0")]);
        assert_eq!(inserts_found_no_value(&inserting, &new), Ok(()));
        let there = truth([a, b, put("a", 3, 4, "0")]);
        assert!(inserts_found_no_value(&inserting, &there).is_err());
        let failed = truth([put("a", 3, 4, "0")]);
        assert_eq!(inserts_found_no_value(&inserting, &failed), Ok(()));
    }

    #[test]
    fn a_failed_transaction_must_leave_no_version() {
        let told = history(Outcome::Failed("conflict".into()));
        assert_eq!(
            failed_txns_left_nothing(&told, &truth([put("a", 8, 9, "0")])),
            Ok(())
        );
        let there = truth([put("a", 10, 12, "1")]);
        assert!(failed_txns_left_nothing(&told, &there).is_err());
        assert_eq!(
            failed_txns_left_nothing(&history(Outcome::Unknown), &there),
            Ok(())
        );
    }
}
