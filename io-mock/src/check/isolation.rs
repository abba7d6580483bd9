//! Checks snapshot isolation.

use std::collections::{BTreeMap, BTreeSet};

use tikv_core::driver::Instant;
use tikv_core::{Key, Timestamp, Value};

use super::ground_truth::{GroundTruth, Version, VersionKind};
use super::txn_outcome::is_snapshot;
use super::{CheckResult, Violation, show};
use crate::history::{History, Outcome, Query, Read, Transaction};

/// Checks that each read returns exactly the commits at or below its timestamp, and the
/// transaction's own writes.
///
/// The ground truth is that of the end, so a later commit at or below the timestamp of a read is a
/// violation too.
///
/// # Errors
///
/// The first violation.
pub fn snapshot(history: &History, truth: &GroundTruth) -> CheckResult {
    for transaction in &history.transactions {
        for read in &transaction.reads {
            let expected = expected(transaction, read, truth);
            if expected != read.rows {
                let (differ, there) = difference(&expected, &read.rows);
                return Err(Violation::new(
                    "inconsistent snapshot",
                    format!(
                        "client {} read {} at {}: {}; transaction {}",
                        transaction.client, differ, read.ts, there, transaction.start_ts
                    ),
                ));
            }
        }
    }
    Ok(())
}

fn expected(transaction: &Transaction, read: &Read, truth: &GroundTruth) -> Vec<(Key, Value)> {
    let own: BTreeMap<&Key, Option<&Value>> = transaction.writes[..read.own_writes]
        .iter()
        .map(|(key, value)| (key, value.as_ref()))
        .collect();
    match &read.query {
        Query::Keys(keys) => keys
            .iter()
            .filter_map(|key| {
                let value = match own.get(key) {
                    Some(own) => *own,
                    None => truth.value(key, read.ts),
                };
                Some((key.clone(), value?.clone()))
            })
            .collect(),
        Query::Range {
            range,
            limit,
            reverse,
        } => {
            let mut rows: BTreeMap<&Key, &Value> = truth.rows(range, read.ts).collect();
            for (key, value) in own.into_iter().filter(|(key, _)| range.contains(key)) {
                match value {
                    Some(value) => rows.insert(key, value),
                    None => rows.remove(key),
                };
            }
            let row = |(key, value): (&&Key, &&Value)| (Key::clone(key), Value::clone(value));
            if *reverse {
                rows.iter().rev().take(*limit).map(row).collect()
            } else {
                rows.iter().take(*limit).map(row).collect()
            }
        }
    }
}

/// The first row in which two results differ.
fn difference(expected: &[(Key, Value)], got: &[(Key, Value)]) -> (String, String) {
    let same = expected.iter().zip(got).take_while(|(a, b)| a == b).count();
    let show = |row: Option<&(Key, Value)>| match row {
        Some((key, value)) => format!("{key:?}={}", show(Some(value))),
        None => "no more rows".to_owned(),
    };
    (
        show(got.get(same)),
        format!("there was {}", show(expected.get(same))),
    )
}

/// Checks that a read of the latest version returns the last commit that was acknowledged before,
/// or a later one.
///
/// # Errors
///
/// The first violation.
pub fn latest(history: &History, truth: &GroundTruth) -> CheckResult {
    for read in &history.latest {
        let acknowledged = history.transactions.iter().filter_map(|transaction| {
            let is_before = transaction
                .commit_returned
                .is_some_and(|ended| ended < read.invoked);
            let writes = |(key, _): &(Key, _)| *key == read.key;
            match transaction.outcome {
                Outcome::Committed(commit_ts)
                    if is_before && transaction.writes.iter().any(writes) =>
                {
                    Some(commit_ts)
                }
                _ => None,
            }
        });
        let oldest = acknowledged.max().unwrap_or(Timestamp::ZERO);
        let versions = truth.versions(&read.key).iter();
        let later = versions.filter(|version| version.commit_ts > oldest);
        let mut allowed = later
            .map(|version| version.commit_ts)
            .chain([oldest])
            .map(|ts| truth.value(&read.key, ts));
        if !allowed.any(|value| value == read.value.as_ref()) {
            return Err(Violation::new(
                "stale read of the latest version",
                format!(
                    "client {} read {:?}={} after {} had been committed at {oldest}",
                    read.client,
                    read.key,
                    show(read.value.as_ref()),
                    show(truth.value(&read.key, oldest)),
                ),
            ));
        }
    }
    Ok(())
}

/// Checks that two transactions that write the same key do not overlap: the later one starts after
/// the commit of the earlier one. A transaction that has locked the key before starts with this
/// lock. Those that share a lock may overlap.
///
/// # Errors
///
/// The first violation.
pub fn first_committer_wins(history: &History, truth: &GroundTruth) -> CheckResult {
    no_overlap(history, truth, |_| true)
}

/// As [`first_committer_wins`], for a history that lacks some clients. Their transactions may have
/// locked a key after they started, so they are only checked as the earlier of two.
pub(crate) fn first_recorded_committer_wins(history: &History, truth: &GroundTruth) -> CheckResult {
    let writers = history.transactions.iter().filter(|it| !is_snapshot(it));
    let recorded: BTreeSet<Timestamp> = writers.map(|it| it.start_ts).collect();
    no_overlap(history, truth, |start_ts| recorded.contains(&start_ts))
}

fn no_overlap(
    history: &History,
    truth: &GroundTruth,
    is_checked: impl Fn(Timestamp) -> bool,
) -> CheckResult {
    let locking = history.transactions.iter();
    let locked: BTreeMap<(Timestamp, &Key), Timestamp> = locking
        .flat_map(|transaction| {
            let locks = transaction.for_update.iter();
            let known = locks.map(|(key, ts)| (key, *ts));
            // A dropped call may lock at any timestamp. It has read nothing, so no update can be
            // lost.
            let asked = transaction
                .locked
                .iter()
                .filter(|_| transaction.is_pessimistic);
            let locks = asked.map(|key| (key, Timestamp::MAX)).chain(known);
            locks.map(|(key, ts)| ((transaction.start_ts, key), ts))
        })
        .collect();
    let sharing = history.transactions.iter();
    let shared: BTreeSet<(Timestamp, &Key)> = sharing
        .flat_map(|transaction| {
            let keys = transaction.shared.iter();
            keys.map(|key| (transaction.start_ts, key))
        })
        .collect();
    for (key, versions) in truth.keys() {
        let is_shared = |version: &Version| shared.contains(&(version.start_ts, key));
        for (place, later) in versions.iter().enumerate() {
            let mut before = versions[..place].iter().rev();
            let excludes = |earlier: &&Version| !is_shared(later) || !is_shared(earlier);
            let Some(earlier) = before.find(excludes) else {
                continue;
            };
            let locked = locked.get(&(later.start_ts, key)).copied();
            let locked =
                locked.filter(|ts| *ts != Timestamp::MAX || later.what == VersionKind::Lock);
            let since = locked.unwrap_or(later.start_ts);
            let overlaps = since < earlier.commit_ts && is_checked(later.start_ts);
            if overlaps || later.commit_ts == earlier.commit_ts {
                return Err(Violation::new(
                    "lost update",
                    format!(
                        "lost update on {key:?}: {}..{} overlaps {since}..{}",
                        earlier.start_ts, earlier.commit_ts, later.commit_ts
                    ),
                ));
            }
        }
    }
    Ok(())
}

/// Checks that timestamps follow real time: a transaction that starts or commits after a commit was
/// acknowledged gets a larger timestamp.
///
/// # Errors
///
/// The first violation.
pub fn real_time(history: &History) -> CheckResult {
    // When each commit was acknowledged, and the smallest timestamp allowed after that. If stores
    // have chosen the commit timestamp, PD may hand out the same one later.
    let mut ends: Vec<(Instant, Timestamp)> = history
        .transactions
        .iter()
        .filter_map(|transaction| match transaction.outcome {
            Outcome::Committed(commit_ts) if transaction.async_commit => {
                Some((transaction.commit_returned?, commit_ts))
            }
            Outcome::Committed(commit_ts) => Some((transaction.commit_returned?, commit_ts.next())),
            Outcome::Open | Outcome::Unknown | Outcome::Failed(_) => None,
        })
        .collect();
    ends.sort();
    // The smallest timestamp allowed after each acknowledgement and all before it.
    let mut above = Timestamp::ZERO;
    for (_, least) in &mut ends {
        above = above.max(*least);
        *least = above;
    }
    // The last acknowledgement before `since`, if `ts` is too small for it.
    let overtaken = |since: Instant, ts: Timestamp| {
        let before = ends.partition_point(|(ended, _)| *ended < since);
        let last = before.checked_sub(1).map(|last| ends[last]);
        last.filter(|(_, least)| !ts.is_zero() && ts < *least)
    };
    for transaction in &history.transactions {
        let begun = overtaken(transaction.invoked, transaction.start_ts).map(|end| ("began", end));
        let committed = match (transaction.commit_invoked, &transaction.outcome) {
            (Some(ending), Outcome::Committed(commit_ts)) => overtaken(ending, *commit_ts),
            _ => None,
        };
        let committed = committed.map(|end| ("was asked to commit", end));
        if let Some((what, (ended, least))) = begun.or(committed) {
            return Err(Violation::new(
                "timestamps out of order",
                format!(
                    "transaction {} of client {} {what} after a commit below {least} had been \
                     acknowledged ({} ms), and got a timestamp below that, too",
                    transaction.start_ts,
                    transaction.client,
                    ended.as_millis()
                ),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::{VersionKind, put, truth};
    use super::*;
    use tikv_core::KeyRange;

    fn rows(rows: &[(&str, &str)]) -> Vec<(Key, Value)> {
        rows.iter()
            .map(|(key, value)| ((*key).into(), (*value).into()))
            .collect()
    }

    fn reading(query: Query, seen: &[(&str, &str)]) -> History {
        let mut history = History::default();
        let id = history.begin(1, Instant::ZERO);
        history.began(id, 20.into());
        history.write(id, "c".into(), Some("own".into()));
        history.write(id, "a".into(), None);
        history.read(id, query, rows(seen));
        history
    }

    fn world() -> GroundTruth {
        truth([
            put("a", 5, 6, "0"),
            put("b", 5, 6, "1"),
            put("b", 19, 21, "2"),
            put("d", 5, 20, "3"),
        ])
    }

    #[test]
    fn a_read_of_the_newest_version_sees_what_was_acknowledged_before_it() {
        let truth = truth([
            put("k", 5, 6, "1"),
            put("k", 10, 12, "2"),
            put("k", 15, 16, "3"),
        ]);
        let mut history = History::default();
        let id = history.begin(1, Instant::ZERO);
        history.began(id, 10.into());
        history.write(id, "k".into(), Some("2".into()));
        history.commit_returned(id, Instant::from_millis(5), Outcome::Committed(12.into()));
        for (invoked, seen, holds) in [
            (5, Some("1"), true),
            (6, Some("1"), false),
            (6, None, false),
            (6, Some("2"), true),
            (6, Some("3"), true),
        ] {
            let mut history = history.clone();
            let invoked = Instant::from_millis(invoked);
            history.read_latest(2, invoked, "k".into(), seen.map(Value::from));
            assert_eq!(
                latest(&history, &truth).is_ok(),
                holds,
                "{seen:?} at {invoked:?}"
            );
        }
    }

    #[test]
    fn a_read_that_differs_from_the_ground_truth_is_a_violation() {
        let range = |limit, reverse| Query::Range {
            range: KeyRange::all(),
            limit,
            reverse,
        };
        let keys = Query::Keys(vec!["b".into(), "a".into(), "c".into(), "b".into()]);
        let right: &[(&str, &str)] = &[("b", "1"), ("c", "own"), ("d", "3")];
        for (query, seen, holds) in [
            (
                keys.clone(),
                &[("b", "1"), ("c", "own"), ("b", "1")][..],
                true,
            ),
            (
                keys.clone(),
                &[("b", "2"), ("c", "own"), ("b", "1")][..],
                false,
            ),
            (keys, &[("c", "own")][..], false),
            (range(9, false), right, true),
            (range(2, false), &right[..2], true),
            (range(2, true), &[("d", "3"), ("c", "own")][..], true),
            (range(9, false), &right[..2], false),
            (
                range(9, false),
                &[("a", "0"), ("b", "1"), ("c", "own"), ("d", "3")][..],
                false,
            ),
        ] {
            let verdict = snapshot(&reading(query.clone(), seen), &world());
            assert_eq!(verdict.is_ok(), holds, "{query:?} {seen:?} {verdict:?}");
        }
    }

    #[test]
    fn a_lost_update_is_caught() {
        let unlocked = History::default();
        let fine = truth([
            put("a", 5, 10, "1"),
            put("a", 10, 12, "2"),
            put("a", 13, 15, "3"),
        ]);
        assert_eq!(first_committer_wins(&unlocked, &fine), Ok(()));
        let lost = truth([put("a", 5, 10, "1"), put("a", 9, 12, "2")]);
        assert!(
            first_committer_wins(&unlocked, &lost)
                .unwrap_err()
                .detail
                .contains("5..10 overlaps 9..12")
        );
        let locked = Version {
            start_ts: 8.into(),
            commit_ts: 12.into(),
            what: VersionKind::Lock,
        };
        let lock = truth([put("a", 5, 10, "1"), ("a".into(), locked)]);
        assert!(first_committer_wins(&unlocked, &lock).is_err());
    }

    #[test]
    fn pessimistic_lock_allows_older_start_ts() {
        let overlapping = truth([put("a", 5, 10, "1"), put("a", 9, 12, "2")]);
        let locking = |key: &str, for_update_ts: u64| {
            let mut history = History::default();
            let id = history.begin(1, Instant::ZERO);
            history.began(id, 9.into());
            history.lock_for_update(id, key.into(), for_update_ts.into());
            first_committer_wins(&history, &overlapping)
        };
        assert_eq!(locking("a", 10), Ok(()));
        assert!(locking("a", 9).is_err());
        assert!(locking("b", 11).is_err());
    }

    #[test]
    fn only_transactions_that_share_a_lock_overlap() {
        let lock = |start_ts: u64, commit_ts: u64| {
            let version = Version {
                start_ts: start_ts.into(),
                commit_ts: commit_ts.into(),
                what: VersionKind::Lock,
            };
            ("a".into(), version)
        };
        let sharing = |starts: &[u64], after: u64| {
            let mut history = History::default();
            for start_ts in starts {
                let id = history.begin(1, Instant::ZERO);
                history.began(id, (*start_ts).into());
                history.lock_shared(id, "a".into());
            }
            let written = [put("a", 5, 10, "1"), lock(11, 20), lock(12, 21)];
            let truth = truth(written.into_iter().chain([put("a", after, 30, "2")]));
            first_committer_wins(&history, &truth)
        };
        assert_eq!(sharing(&[11, 12], 21), Ok(()));
        assert!(sharing(&[11], 21).is_err());
        // A write has to wait for all of them.
        assert!(sharing(&[11, 12], 20).is_err());
    }

    #[test]
    fn start_ts_may_equal_a_calculated_commit_ts() {
        let with = |calculated, start_ts: u64| {
            let mut history = History::default();
            let id = history.begin(1, Instant::ZERO);
            history.began(id, 1.into());
            history.commit_returned(id, Instant::from_millis(5), Outcome::Committed(50.into()));
            if calculated {
                history.mark_async_commit(id);
            }
            let id = history.begin(2, Instant::from_millis(6));
            history.began(id, start_ts.into());
            real_time(&history)
        };
        assert_eq!(with(true, 50), Ok(()));
        assert!(with(true, 49).is_err());
        assert!(with(false, 50).is_err());
        assert_eq!(with(false, 51), Ok(()));
    }

    #[test]
    fn start_ts_must_be_above_acknowledged_commits() {
        let with = |invoked_ms, start_ts: u64| {
            let mut history = History::default();
            for (ended_ms, commit_ts) in [(30, 90), (10, 50)] {
                let id = history.begin(1, Instant::ZERO);
                history.began(id, 1.into());
                let outcome = Outcome::Committed(commit_ts.into());
                history.commit_returned(id, Instant::from_millis(ended_ms), outcome);
            }
            let id = history.begin(2, Instant::from_millis(invoked_ms));
            history.began(id, start_ts.into());
            history
        };
        assert_eq!(real_time(&with(5, 40)), Ok(()));
        assert_eq!(real_time(&with(11, 51)), Ok(()));
        assert!(real_time(&with(11, 50)).is_err());
        assert!(real_time(&with(31, 70)).is_err());
    }

    #[test]
    fn commit_ts_must_be_above_acknowledged_commits() {
        let with = |asked_ms, commit_ts: u64| {
            let mut history = History::default();
            for (asked_ms, ended_ms, commit_ts) in [(0, 10, 50), (asked_ms, 40, commit_ts)] {
                let id = history.begin(1, Instant::ZERO);
                history.began(id, 1.into());
                history.commit_invoked(id, Instant::from_millis(asked_ms));
                let outcome = Outcome::Committed(commit_ts.into());
                history.commit_returned(id, Instant::from_millis(ended_ms), outcome);
            }
            history
        };
        assert_eq!(real_time(&with(5, 40)), Ok(()));
        assert_eq!(real_time(&with(11, 51)), Ok(()));
        assert!(real_time(&with(11, 40)).is_err());
        // A transaction without writes has no commit timestamp.
        assert_eq!(real_time(&with(11, 0)), Ok(()));
    }
}
