//! Finds writes that may have lost an update: a pessimistic transaction has read a key without a
//! lock, another one has changed it, and the first has overwritten that change.
//!
//! That is no violation. The requests do not show whether the new value depends on the read.

use std::collections::BTreeSet;

use tikv_core::{Key, Timestamp};

use super::ground_truth::{GroundTruth, Version, VersionKind};
use crate::history::{History, Query, Transaction};

/// The first key with such a write. `read_with_lock` has the keys that a transaction has read again
/// when it locked them, with its start timestamp.
pub(crate) fn overwritten_key<'a>(
    history: &'a History,
    truth: &GroundTruth,
    read_with_lock: &BTreeSet<(Timestamp, Key)>,
) -> Option<&'a Key> {
    history.transactions.iter().find_map(|txn| {
        let mut locked = txn.for_update.iter().map(|(key, _)| key);
        locked.find(|key| {
            has_overwritten_change(txn.start_ts, truth.versions(key))
                && has_read(txn, key)
                && !read_with_lock.contains(&(txn.start_ts, Key::clone(key)))
        })
    })
}

/// Whether a transaction has put a value right after a write that its snapshot lacks. A deletion
/// does not depend on the value.
fn has_overwritten_change(start_ts: Timestamp, versions: &[Version]) -> bool {
    let mut writes = versions
        .iter()
        .rev()
        .filter(|it| it.what != VersionKind::Lock);
    let own = writes.find(|it| it.start_ts == start_ts);
    own.is_some_and(|own| own.what != VersionKind::Delete)
        && writes.next().is_some_and(|it| it.commit_ts > start_ts)
}

fn has_read(txn: &Transaction, key: &Key) -> bool {
    txn.reads.iter().any(|read| match &read.query {
        Query::Keys(keys) => keys.contains(key),
        Query::Range { range, .. } => range.contains(key),
    })
}

#[cfg(test)]
mod tests {
    use tikv_core::driver::Instant;

    use super::*;
    use crate::check::ground_truth::{put, truth};

    #[test]
    fn only_a_change_between_a_plain_read_and_the_write_counts() {
        for (read, is_read_again, other_commit_ts, expected) in [
            ("k", false, 11, true),
            ("k", true, 11, false),
            ("other", false, 11, false),
            ("k", false, 9, false),
        ] {
            let mut history = History::default();
            let id = history.begin(1, Instant::ZERO);
            history.began(id, 10.into());
            history.read(id, Query::Keys(vec![read.into()]), Vec::new());
            history.lock_for_update(id, "k".into(), 12.into());
            let truth = truth([put("k", 8, other_commit_ts, "1"), put("k", 10, 13, "1")]);
            let again = is_read_again.then(|| (10.into(), "k".into()));
            let found = overwritten_key(&history, &truth, &BTreeSet::from_iter(again));
            assert_eq!(found.is_some(), expected, "{read}, {is_read_again}");
        }
    }
}
