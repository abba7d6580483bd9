//! Compares the batches of a change feed with the committed history.

use tikv_core::{Change, ChangeBatch, Key, KeyRange, Timestamp, Value};

use super::{CheckResult, GroundTruth, VersionKind, Violation, show};

/// The bytes that each change counts besides its key and values.
pub(crate) const CHANGE_OVERHEAD: usize = 384;

/// The options of one feed, and all that it has returned.
#[derive(Clone, Debug)]
pub(crate) struct FeedRecord {
    /// Its name in messages.
    pub(crate) name: String,
    pub(crate) range: KeyRange,
    pub(crate) start: Timestamp,
    pub(crate) old_values: bool,
    pub(crate) max_bytes: usize,
    pub(crate) batches: Vec<BatchRecord>,
    /// The commit timestamp of the `ChangesTooLarge` that has ended it.
    pub(crate) too_large: Option<Timestamp>,
}

/// A [`ChangeBatch`], which only the client can create.
#[derive(Clone, Debug)]
pub(crate) struct BatchRecord {
    changes: Vec<ChangeRecord>,
    checkpoint: Timestamp,
}

/// A [`Change`]. The fields are in the order of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ChangeRecord {
    commit_ts: Timestamp,
    start_ts: Timestamp,
    key: Key,
    value: Option<Value>,
    old_value: Option<Value>,
}

impl From<ChangeBatch> for BatchRecord {
    fn from(batch: ChangeBatch) -> Self {
        let record = |change: Change| ChangeRecord {
            commit_ts: change.commit_ts,
            start_ts: change.start_ts,
            key: change.key,
            value: change.value,
            old_value: change.old_value,
        };
        BatchRecord {
            changes: batch.changes.into_iter().map(record).collect(),
            checkpoint: batch.checkpoint,
        }
    }
}

impl ChangeRecord {
    fn id(&self) -> (Timestamp, Timestamp, &Key) {
        (self.commit_ts, self.start_ts, &self.key)
    }

    fn bytes(&self) -> usize {
        let values = self.value.iter().chain(&self.old_value);
        CHANGE_OVERHEAD + self.key.len() + values.map(|value| value.len()).sum::<usize>()
    }

    fn describe(&self) -> String {
        let (commit_ts, start_ts, key) = self.id();
        let (value, old) = (show(self.value.as_ref()), show(self.old_value.as_ref()));
        format!("{key:?} from {old} to {value}, by transaction {start_ts} at {commit_ts}")
    }
}

/// Checks that the checkpoints of a feed rise, and that each batch has exactly the changes since
/// the one before, in order and within the memory bound. No lock may be left in `truth`.
pub(crate) fn exact_batches(feed: &FeedRecord, truth: &GroundTruth) -> CheckResult {
    let committed = committed_changes(feed, truth);
    let (mut rest, mut previous) = (committed.as_slice(), feed.start);
    for batch in &feed.batches {
        let checkpoint = batch.checkpoint;
        let count = rest.partition_point(|change| change.commit_ts <= checkpoint);
        let (expected, later) = rest.split_at(count);
        let bytes: usize = batch.changes.iter().map(ChangeRecord::bytes).sum();
        let fault = if checkpoint <= previous {
            Some(("feed's checkpoint did not rise", "is not later".to_owned()))
        } else if bytes > feed.max_bytes {
            let detail = format!("has {bytes} bytes, the limit is {}", feed.max_bytes);
            Some(("feed exceeded its memory bound", detail))
        } else {
            difference(&batch.changes, expected)
        };
        if let Some((rule, detail)) = fault {
            let batch = format!("{}: the batch from {previous} to {checkpoint}", feed.name);
            return Err(Violation::new(rule, format!("{batch} {detail}")));
        }
        (rest, previous) = (later, checkpoint);
    }
    feed.too_large
        .map_or(Ok(()), |commit_ts| is_too_large(feed, commit_ts, rest))
}

/// The changes of a feed's range after its start, in the order of batches.
fn committed_changes(feed: &FeedRecord, truth: &GroundTruth) -> Vec<ChangeRecord> {
    let mut changes = Vec::new();
    for (key, versions) in truth.keys().filter(|(key, _)| feed.range.contains(key)) {
        let mut old_value = None;
        for version in versions {
            let value = match &version.what {
                VersionKind::Put(value) => Some(value.clone()),
                VersionKind::Delete => None,
                VersionKind::Lock => continue,
            };
            let next = value.clone().filter(|it| feed.old_values && !it.is_empty());
            changes.push(ChangeRecord {
                commit_ts: version.commit_ts,
                start_ts: version.start_ts,
                key: key.clone(),
                value,
                old_value: std::mem::replace(&mut old_value, next),
            });
        }
    }
    changes.retain(|change| change.commit_ts > feed.start);
    changes.sort_by(|a, b| a.id().cmp(&b.id()));
    changes
}

/// The rule that the first difference breaks, and a description.
fn difference(found: &[ChangeRecord], expected: &[ChangeRecord]) -> Option<(&'static str, String)> {
    if let Some(pair) = found.windows(2).find(|pair| pair[0].id() >= pair[1].id()) {
        let detail = format!("has no later change after {}", pair[0].describe());
        return Some(("feed out of order", detail));
    }
    let at = (0..found.len().max(expected.len())).find(|&at| found.get(at) != expected.get(at))?;
    Some(match (found.get(at), expected.get(at)) {
        (Some(found), Some(expected)) if found.id() == expected.id() => (
            "feed returned a wrong value",
            format!("has {}, not {}", found.describe(), expected.describe()),
        ),
        (found, Some(expected)) if found.is_none_or(|found| found.id() > expected.id()) => (
            "feed lost a change",
            format!("lacks {}", expected.describe()),
        ),
        (found, _) => (
            "feed returned an extra change",
            format!("has {}", found?.describe()),
        ),
    })
}

/// Checks that the first commit of the undelivered changes is this one, and exceeds the bound.
fn is_too_large(feed: &FeedRecord, commit_ts: Timestamp, rest: &[ChangeRecord]) -> CheckResult {
    let first = rest.iter().take_while(|it| it.commit_ts == commit_ts);
    let bytes: usize = first.map(ChangeRecord::bytes).sum();
    if bytes > feed.max_bytes {
        return Ok(());
    }
    let next = rest.first().map(|change| change.commit_ts);
    let detail = format!(
        "{}: the changes at {commit_ts} are said to exceed {} bytes; the next commit is at \
         {next:?}, and {bytes} bytes are at that timestamp",
        feed.name, feed.max_bytes
    );
    Err(Violation::new("feed ended without cause", detail))
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::{put, truth};
    use super::*;

    /// The key, the commit timestamp, the value and the old value.
    type Row = (&'static str, u64, &'static str, Option<&'static str>);
    /// The changes and the checkpoint.
    type Batch<'a> = (&'a [Row], u64);

    const A: Row = ("a", 12, "2", Some("1"));
    const B: Row = ("b", 12, "", None);
    const C: Row = ("b", 14, "3", None);

    fn broken_rule(
        batches: &[Batch<'_>],
        max_bytes: usize,
        too_large: Option<u64>,
    ) -> &'static str {
        let change = |&(key, commit_ts, value, old_value): &Row| ChangeRecord {
            commit_ts: commit_ts.into(),
            start_ts: (commit_ts - 1).into(),
            key: key.into(),
            value: Some(value.into()),
            old_value: old_value.map(Value::from),
        };
        let batch = |(rows, checkpoint): &Batch<'_>| BatchRecord {
            changes: rows.iter().map(change).collect(),
            checkpoint: (*checkpoint).into(),
        };
        let feed = FeedRecord {
            name: "feed".to_owned(),
            range: KeyRange::new("a", Some("c".into())),
            start: 10.into(),
            old_values: true,
            max_bytes,
            batches: batches.iter().map(batch).collect(),
            too_large: too_large.map(Timestamp::from),
        };
        let rows = [("a", 10, "1", None), A, B, C, ("c", 12, "4", None)];
        let truth = truth(rows.map(|(key, ts, value, _)| put(key, ts - 1, ts, value)));
        exact_batches(&feed, &truth).map_or_else(|violation| violation.rule, |()| "")
    }

    #[test]
    fn a_batch_has_exactly_the_changes_up_to_its_checkpoint() {
        let table: [(&[Batch<'_>], &str); 8] = [
            (&[(&[], 11), (&[A, B], 12), (&[C], 20)], ""),
            (&[(&[], 11), (&[], 11)], "feed's checkpoint did not rise"),
            (&[(&[B, A], 12)], "feed out of order"),
            (&[(&[A, A, B], 12)], "feed out of order"),
            (&[(&[A], 12), (&[B], 13)], "feed lost a change"),
            (&[(&[A, B, C], 13)], "feed returned an extra change"),
            (
                &[(&[A, B], 12), (&[B, C], 14)],
                "feed returned an extra change",
            ),
            (
                &[(&[("a", 12, "2", None), B], 12)],
                "feed returned a wrong value",
            ),
        ];
        for (batches, expected) in table {
            assert_eq!(broken_rule(batches, 9_999, None), expected, "{batches:?}");
        }
    }

    #[test]
    fn only_the_next_commit_can_be_too_large_and_only_above_the_bound() {
        let bytes = 2 * CHANGE_OVERHEAD + 4;
        let (whole, without_cause) = ([(&[A, B][..], 12)], "feed ended without cause");
        assert_eq!(broken_rule(&whole, bytes, None), "");
        let exceeded = broken_rule(&whole, bytes - 1, None);
        assert_eq!(exceeded, "feed exceeded its memory bound");
        assert_eq!(broken_rule(&[], bytes - 1, Some(12)), "");
        assert_eq!(broken_rule(&[], bytes, Some(12)), without_cause);
        assert_eq!(broken_rule(&[], 1, Some(14)), without_cause);
    }
}
