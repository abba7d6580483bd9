//! Checks that each call has taken effect as often as its result says.
//!
//! A counter is the list of the calls that have incremented it, so its length is its count.

use std::collections::BTreeMap;

use tikv_core::{Key, Timestamp};

use super::{CheckResult, GroundTruth, VersionKind, Violation};

/// A call of the workload. Its id is its index among all calls.
#[derive(Clone, Debug)]
pub(crate) struct OnceCall {
    pub(crate) work: OnceWork,
    pub(crate) result: OnceResult,
}

#[derive(Clone, Debug)]
pub(crate) enum OnceWork {
    /// Adds its id to each of these counters, in one transaction.
    Increment(Vec<Key>),
    /// Writes its id. In a group, a later write of the same commit may hide it.
    Put { key: Key, may_be_hidden: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OnceResult {
    /// The closure of an increment has returned these new counts.
    Counted(Vec<usize>),
    Written(Option<Timestamp>),
    Failed(String),
    /// It is undetermined, or was dropped.
    Unknown,
}

/// The ids in the value of a counter.
pub(crate) fn ids_of(value: &[u8]) -> Vec<usize> {
    let text = String::from_utf8_lossy(value);
    text.split(' ').flat_map(str::parse).collect()
}

/// Compares all calls with the final `counters`, and with the versions of the other keys.
pub(crate) fn effects_match_results(
    calls: &[OnceCall],
    counters: &BTreeMap<Key, Vec<usize>>,
    truth: &GroundTruth,
) -> CheckResult {
    let mut counts = BTreeMap::<(&Key, usize), Vec<usize>>::new();
    for (key, ids) in counters {
        for (index, id) in ids.iter().enumerate() {
            counts.entry((key, *id)).or_default().push(index + 1);
        }
    }
    for (id, call) in calls.iter().enumerate() {
        let (is_true, effects) = match &call.work {
            OnceWork::Increment(keys) => {
                let count_at = |key| counts.remove(&(key, id)).unwrap_or_default();
                let found = Vec::from_iter(keys.iter().map(count_at));
                (are_counts_true(&call.result, &found), format!("{found:?}"))
            }
            OnceWork::Put { key, may_be_hidden } => {
                let written = VersionKind::Put(id.to_string().into());
                let versions = truth.versions(key).iter().filter(|it| it.what == written);
                let found = Vec::from_iter(versions.map(|it| it.commit_ts));
                let is_true = are_commits_true(&call.result, &found, *may_be_hidden);
                (is_true, format!("{found:?}"))
            }
        };
        if !is_true {
            let detail = format!("call {id} is {call:?}, but has taken effect at {effects}");
            return Err(Violation::new("not exactly once", detail));
        }
    }
    Ok(())
}

/// `found` has, for each counter of an increment, the counts that the increment has produced.
fn are_counts_true(result: &OnceResult, found: &[Vec<usize>]) -> bool {
    let is_never = found.iter().all(Vec::is_empty);
    let is_once = found.iter().all(|counts| counts.len() == 1);
    match result {
        OnceResult::Counted(returned) => is_once && found.concat() == *returned,
        OnceResult::Unknown => is_never || is_once,
        OnceResult::Failed(_) | OnceResult::Written(_) => is_never,
    }
}

/// `found` has the commit timestamps of the versions with the value of a put.
fn are_commits_true(result: &OnceResult, found: &[Timestamp], may_be_hidden: bool) -> bool {
    match (result, found) {
        (OnceResult::Written(returned), [stored]) => *returned == Some(*stored),
        (OnceResult::Written(_), []) => may_be_hidden,
        (OnceResult::Unknown, [_]) | (_, []) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::OnceResult::{Counted, Failed, Unknown, Written};
    use super::*;

    #[test]
    fn an_increment_counts_once_if_it_succeeds_and_never_if_it_fails() {
        for (result, found, expected) in [
            (Counted(vec![1, 4]), [vec![1], vec![4]], true),
            (Counted(vec![1, 4]), [vec![1], vec![3]], false),
            (Counted(vec![1, 4]), [vec![1, 4], vec![]], false),
            (Failed(String::new()), [vec![], vec![]], true),
            (Failed(String::new()), [vec![1], vec![1]], false),
            (Unknown, [vec![], vec![]], true),
            (Unknown, [vec![2], vec![3]], true),
            (Unknown, [vec![2], vec![]], false),
            (Unknown, [vec![1, 2], vec![1, 2]], false),
        ] {
            let is_true = are_counts_true(&result, &found);
            assert_eq!(is_true, expected, "{result:?}, {found:?}");
        }
    }

    #[test]
    fn a_put_has_one_version_at_the_timestamp_that_it_returns() {
        let (first, second) = (Timestamp::from(5), Timestamp::from(7));
        for (result, found, may_be_hidden, expected) in [
            (Written(Some(first)), &[first][..], false, true),
            (Written(Some(second)), &[first], false, false),
            (Written(Some(second)), &[first, second], true, false),
            (Written(Some(first)), &[], false, false),
            (Written(Some(first)), &[], true, true),
            (Failed(String::new()), &[first], true, false),
            (Unknown, &[first], false, true),
            (Unknown, &[first, second], false, false),
        ] {
            let is_true = are_commits_true(&result, found, may_be_hidden);
            assert_eq!(is_true, expected, "{result:?}, {found:?}");
        }
    }
}
