//! The wrong results of the planted bugs in the change feed.

use std::collections::BTreeMap;

use super::change::ChangeId;
use crate::base::planted_bug::{Bug, planted};
use crate::base::{Key, KeyRange};

pub(super) fn second_copy<V>(id: &ChangeId, held: &BTreeMap<ChangeId, V>) -> Option<ChangeId> {
    let is_repeated = planted(Bug::FeedKeepsDuplicates) && held.contains_key(id);
    is_repeated.then(|| ChangeId {
        start_ts: id.start_ts.next(),
        ..id.clone()
    })
}

/// Changes the entries, and lets the function go on.
pub(super) fn drop_early_ends<K, V>(
    entries: &mut BTreeMap<K, V>,
    drop_end: impl FnMut(&mut V),
) -> Option<()> {
    if planted(Bug::FeedDropsEarlyCommits) {
        entries.values_mut().for_each(drop_end);
    }
    None
}

pub(super) fn with_end(range: &KeyRange) -> Option<KeyRange> {
    let end = range.end().map(Key::next);
    planted(Bug::FeedRegistersBesideRange).then(|| KeyRange::new(range.start().clone(), end))
}
