//! Checks the model of a transaction against the ground truth, once all locks are resolved. No I/O.

use std::collections::BTreeMap;

use tikv_core::{Key, Mode, Timestamp};

use super::model::{Model, Outcome, Read, Version};
use crate::check::{CheckResult, GroundTruth, VersionKind};

/// Checks the reads and the outcome of a transaction. `applied` has the key and the timestamp of
/// each commit, in the order in which stores have applied them.
///
/// # Errors
///
/// The first violation.
pub(super) fn transaction(
    model: &Model,
    truth: &GroundTruth,
    applied: &[(Key, Timestamp)],
) -> CheckResult {
    let check = Check { model, truth };
    model.reads.iter().try_for_each(|read| check.read(read))?;
    let commit_ts = truth.commits(model.start_ts).first().map(|(_, at)| *at);
    match (&model.outcome, commit_ts) {
        (Outcome::NotCommitted | Outcome::Unknown, None) => Ok(()),
        (Outcome::NotCommitted | Outcome::Rejected(_), Some(at)) => {
            let what = format!("it is committed at {at}");
            check.fail("committed but reported failed", what)
        }
        (Outcome::Rejected(last), None) => check.locked_reads_agree(last.as_ref(), applied),
        (Outcome::Committed(Some(returned)), Some(at)) if *returned != at => {
            let what = format!("it was acknowledged at {returned}, and is committed at {at}");
            check.fail("lost commit", what)
        }
        (Outcome::Committed(_) | Outcome::Unknown, Some(at)) => check.committed(at),
        (Outcome::Committed(_), None) => check.nothing_to_commit(),
    }
}

struct Check<'a> {
    model: &'a Model,
    truth: &'a GroundTruth,
}

impl Check<'_> {
    fn fail(&self, rule: &'static str, what: String) -> CheckResult {
        Err(self.model.violation(rule, what))
    }

    fn holds_at(&self, read: &Read, ts: Timestamp) -> bool {
        read.seen.matches(self.truth.value(&read.key, ts))
    }

    fn commits_of(&self, key: &Key) -> impl Iterator<Item = Timestamp> + use<'_> {
        let versions = self.truth.versions(key).iter();
        versions.map(|version| version.commit_ts)
    }

    /// The record that the transaction has committed on a key.
    fn record(&self, key: &Key) -> Option<&VersionKind> {
        let mut versions = self.truth.versions(key).iter();
        let own = versions.find(|version| version.start_ts == self.model.start_ts);
        own.map(|version| &version.what)
    }

    fn locked_reads(&self) -> impl Iterator<Item = &Read> + Clone {
        let reads = self.model.reads.iter();
        reads.filter(|read| read.version == Version::Locked)
    }

    /// Checks the properties of a read that hold for every outcome of the transaction.
    fn read(&self, read: &Read) -> CheckResult {
        let start_ts = self.model.start_ts;
        let (first, last) = match read.version {
            Version::At(ts) => (ts, ts),
            Version::Older => (Timestamp::ZERO, start_ts),
            // Only the commit finds out that a lock was lost.
            Version::Newer | Version::Locked => (start_ts, Timestamp::MAX),
        };
        let later = self.commits_of(&read.key);
        let later = later.filter(|ts| (first..=last).contains(ts));
        if later.chain([first]).any(|ts| self.holds_at(read, ts)) {
            return Ok(());
        }
        let (version, stored) = (read.version, self.truth.value(&read.key, first));
        let what = format!("{read} as version {version:?}; at {first} it had {stored:?}");
        self.fail("inconsistent snapshot", what)
    }

    /// An error of a body is a result, too, so its reads must have been true together at some
    /// moment. Timestamps do not show that: after the rollback, an async commit may get one that is
    /// below a version which the body has read.
    fn locked_reads_agree(&self, last: Option<&Read>, applied: &[(Key, Timestamp)]) -> CheckResult {
        let reads = self.locked_reads().chain(last);
        let mut newest: BTreeMap<&Key, Timestamp> = reads
            .clone()
            .map(|read| (&read.key, Timestamp::ZERO))
            .collect();
        let mut applied = applied.iter();
        loop {
            if reads
                .clone()
                .all(|read| self.holds_at(read, newest[&read.key]))
            {
                return Ok(());
            }
            let Some((key, commit_ts)) = applied.next() else {
                break;
            };
            if let Some(newest) = newest.get_mut(key) {
                *newest = (*newest).max(*commit_ts);
            }
        }
        let reads: Vec<String> = reads.map(Read::to_string).collect();
        let what = format!(
            "`transact` returned the error of its body, whose reads were never true together: {}",
            reads.join(", ")
        );
        self.fail("error from lost locks", what)
    }

    /// An acknowledged commit has no record only if it has deleted what it had inserted, or has
    /// done nothing.
    fn nothing_to_commit(&self) -> CheckResult {
        let writes = self.model.writes();
        let written = writes.values.iter();
        let written =
            written.filter(|(key, value)| value.is_some() || !writes.inserted.contains(key));
        let locked = self.model.locks.iter().map(|(key, _)| key);
        match written.map(|(key, _)| key).chain(locked).next() {
            Some(key) => self.fail("lost commit", format!("{key:?} has no record of it")),
            None => self.inserts_found_no_value(),
        }
    }

    fn committed(&self, commit_ts: Timestamp) -> CheckResult {
        let after = self.model.commit_after.max(self.model.start_ts);
        if commit_ts <= after {
            let what = format!("it is committed at {commit_ts}, which is not above {after}");
            return self.fail("timestamps out of order", what);
        }
        self.is_atomic(commit_ts)?;
        self.inserts_found_no_value()?;
        self.no_update_is_lost(commit_ts)
    }

    fn is_atomic(&self, commit_ts: Timestamp) -> CheckResult {
        let writes = self.model.writes();
        for (key, at) in self.truth.commits(self.model.start_ts) {
            if *at != commit_ts {
                let what = format!("it is committed at {commit_ts} and, on {key:?}, at {at}");
                return self.fail("not atomic", what);
            }
            if !writes.values.contains_key(key) && self.record(key) != Some(&VersionKind::Lock) {
                let what = format!("{key:?} has a write that it has undone or never made");
                return self.fail("not atomic", what);
            }
        }
        // Without a record, the commit has not checked that the lock was still there.
        let mut locked = self.model.locks.iter().map(|(key, _)| key);
        if let Some(key) = locked.find(|key| self.record(key).is_none())
            && self.model.mode == Mode::Pessimistic
        {
            let what = format!("it has locked {key:?}, which has no record of its commit");
            return self.fail("lock released too early", what);
        }
        for (key, written) in &writes.values {
            let record = self.record(key);
            let is_there = match (written, record) {
                (Some(written), Some(VersionKind::Put(value))) => written == value,
                (None, Some(VersionKind::Delete)) => true,
                // The deletion of its own insert only checks that the key has no value.
                (None, None | Some(VersionKind::Lock)) => writes.inserted.contains(key),
                _ => false,
            };
            if !is_there {
                let what = format!("it has written {written:?} to {key:?}, which has {record:?}");
                return self.fail("not atomic", what);
            }
        }
        Ok(())
    }

    fn inserts_found_no_value(&self) -> CheckResult {
        let has_value = |key: &&Key| self.truth.value(key, self.model.start_ts).is_some();
        let stored = self.model.writes().inserted.iter().find(has_value);
        match stored.or(self.model.writes().duplicate.as_ref()) {
            Some(key) => self.fail("insert over an existing key", format!("{key:?}")),
            None => Ok(()),
        }
    }

    fn no_update_is_lost(&self, commit_ts: Timestamp) -> CheckResult {
        let model = self.model;
        // A pessimistic transaction has a lock for each of its writes.
        let written = model.writes().values.keys();
        let written =
            written.filter(|key| model.mode != Mode::Pessimistic && self.record(key).is_some());
        let locked = model.locks.iter().map(|(key, since)| (key, *since));
        for (key, since) in locked.chain(written.map(|key| (key, model.start_ts))) {
            let mut others = self.truth.versions(key).iter();
            let between = others.find(|other| {
                other.start_ts != model.start_ts
                    && other.what != VersionKind::Lock
                    && (since.next()..=commit_ts).contains(&other.commit_ts)
            });
            if let Some(other) = between {
                let at = other.commit_ts;
                let what =
                    format!("it held {key:?} for {since}..{commit_ts}; it was written at {at}");
                return self.fail("lost update", what);
            }
        }
        let before = commit_ts.previous();
        match self
            .locked_reads()
            .find(|read| !self.holds_at(read, before))
        {
            Some(read) => {
                let stored = self.truth.value(&read.key, before);
                let what = format!("{read}; before the commit at {commit_ts} it had {stored:?}");
                self.fail("lost update", what)
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::model::Seen;
    use super::*;
    use crate::check;

    /// Versions as key, start timestamp, commit timestamp and value.
    fn truth(versions: &[(&str, u64, u64, &'static str)]) -> GroundTruth {
        let mut truth = GroundTruth::default();
        for &(key, start_ts, commit_ts, value) in versions {
            let version = check::Version {
                start_ts: start_ts.into(),
                commit_ts: commit_ts.into(),
                what: VersionKind::Put(value.into()),
            };
            truth.insert(key.into(), version);
        }
        truth
    }

    /// A pessimistic transaction that begins at 10, and reads these values under locks.
    fn model(reads: &[(&str, &'static str)], outcome: Outcome) -> Model {
        let mut model = Model::new(10.into(), Mode::Pessimistic);
        model.reads.extend(reads.iter().map(|&(key, value)| Read {
            call: "get_for_update",
            key: key.into(),
            seen: Seen::Value(Some(value.into())),
            version: Version::Locked,
        }));
        model.outcome = outcome;
        model
    }

    fn rule(model: &Model, truth: &GroundTruth) -> Option<&'static str> {
        let keys = truth.keys();
        let commits =
            keys.flat_map(|(key, versions)| versions.iter().map(|it| (key.clone(), it.commit_ts)));
        let mut applied: Vec<_> = commits.collect();
        applied.sort_by_key(|(_, commit_ts)| *commit_ts);
        transaction(model, truth, &applied)
            .err()
            .map(|found| found.rule)
    }

    #[test]
    fn a_commit_needs_its_writes_and_the_values_that_it_has_locked() {
        let (first, other, own) = (("a", 1, 2, "0"), ("a", 11, 12, "1"), ("a", 10, 20, "own"));
        for (seen, versions, expected) in [
            ("1", &[first, other, own][..], None),
            ("0", &[first, other, own], Some("lost update")),
            ("2", &[first, other, own], Some("inconsistent snapshot")),
            ("1", &[first, other], Some("lost commit")),
            ("0", &[first, ("a", 10, 20, "")], Some("not atomic")),
        ] {
            let mut model = model(&[("a", seen)], Outcome::Committed(None));
            model.write([("a".into(), Some("own".into()))]);
            assert_eq!(rule(&model, &truth(versions)), expected, "{versions:?}");
        }
    }

    #[test]
    fn uncommitted_reads_must_be_consistent_only_if_transact_returns_their_error() {
        let truth = truth(&[
            ("a", 1, 2, "0"),
            ("b", 1, 2, "0"),
            ("a", 11, 12, "1"),
            ("b", 13, 14, "1"),
        ]);
        for (b, outcome, expected) in [
            ("0", Outcome::Rejected(None), None),
            ("1", Outcome::Rejected(None), Some("error from lost locks")),
            ("1", Outcome::NotCommitted, None),
        ] {
            let model = model(&[("a", "0"), ("b", b)], outcome);
            assert_eq!(rule(&model, &truth), expected);
        }
    }
}
