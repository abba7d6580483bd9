//! The rules for the attempts of `transact` whose closure never asks for its start timestamp.
//!
//! Such an attempt may commit under the locks of an older transaction, so the other checkers can't
//! find it by its timestamp. It is found by its value, which is unique.

use tikv_core::{Key, Timestamp, Value};

use super::{CheckResult, GroundTruth, Version, VersionKind, Violation};

/// One run of a closure.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) read_ts: Timestamp,
    pub(crate) reads: Vec<(Key, Option<Value>)>,
    /// The keys to which it writes `value`; at least one.
    pub(crate) writes: Vec<Key>,
    pub(crate) value: Value,
    /// The result that its caller knows; `None` if it is undetermined.
    pub(crate) has_committed: Option<bool>,
    /// The index of the attempt whose commit was the last to be acknowledged before its call began.
    pub(crate) after: Option<usize>,
}

impl Attempt {
    fn commit_ts(&self, key: &Key, truth: &GroundTruth) -> Option<Timestamp> {
        let own = VersionKind::Put(self.value.clone());
        let version = truth.versions(key).iter().find(|it| it.what == own);
        version.map(|it| it.commit_ts)
    }

    fn violated_rule(&self, all: &[Attempt], truth: &GroundTruth) -> Option<&'static str> {
        let commit_of = |attempt: &Attempt| attempt.commit_ts(&attempt.writes[0], truth);
        let commit_ts = commit_of(self);
        let is_wrong =
            |(key, value): &(Key, Option<Value>)| truth.value(key, self.read_ts) != value.as_ref();
        let is_between = |it: &Version| {
            it.what != VersionKind::Lock
                && self.read_ts < it.commit_ts
                && Some(it.commit_ts) < commit_ts
        };
        let mut versions = self.writes.iter().flat_map(|key| truth.versions(key));
        if self.reads.iter().any(is_wrong) {
            Some("inconsistent snapshot")
        } else if self.after.and_then(|index| commit_of(&all[index])) > Some(self.read_ts) {
            Some("snapshot misses an acknowledged commit")
        } else if self
            .writes
            .iter()
            .any(|key| self.commit_ts(key, truth) != commit_ts)
        {
            Some("partial commit")
        } else if self.has_committed == Some(commit_ts.is_none()) {
            Some("false outcome")
        } else {
            versions.any(is_between).then_some("lost update")
        }
    }
}

/// Checks that each attempt has behaved like an optimistic transaction that began at its snapshot.
pub(crate) fn snapshot_isolation(all: &[Attempt], truth: &GroundTruth) -> CheckResult {
    all.iter()
        .try_for_each(|attempt| match attempt.violated_rule(all, truth) {
            Some(rule) => Err(Violation::new(rule, format!("{attempt:?}"))),
            None => Ok(()),
        })
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::{put, truth};
    use super::*;

    #[test]
    fn each_rule_rejects_its_violation() {
        let truth = truth([put("a", 1, 5, "old"), put("a", 2, 9, "new")]);
        let valid = Attempt {
            read_ts: 5.into(),
            reads: Vec::new(),
            writes: vec!["a".into()],
            value: "new".into(),
            has_committed: Some(true),
            after: None,
        };
        let rule = |change: fn(&mut Attempt)| {
            let mut attempt = valid.clone();
            change(&mut attempt);
            attempt.violated_rule(std::slice::from_ref(&valid), &truth)
        };
        assert_eq!(
            rule(|it| it.reads.push(("a".into(), Some("old".into())))),
            None
        );
        assert_eq!(rule(|it| it.has_committed = None), None);
        assert_eq!(
            rule(|it| it.reads.push(("a".into(), None))),
            Some("inconsistent snapshot")
        );
        assert_eq!(
            rule(|it| it.after = Some(0)),
            Some("snapshot misses an acknowledged commit")
        );
        assert_eq!(
            rule(|it| it.writes.push("b".into())),
            Some("partial commit")
        );
        assert_eq!(
            rule(|it| it.has_committed = Some(false)),
            Some("false outcome")
        );
        assert_eq!(rule(|it| it.value = "lost".into()), Some("false outcome"));
        assert_eq!(rule(|it| it.read_ts = 4.into()), Some("lost update"));
    }
}
