use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::base::Instant;
use crate::base::invariants::seeded_cases;
use crate::txn::pessimistic::response::LockedValue;
use crate::txn::pessimistic::statement::Ending;

/// A table with its buffer. Keys are letters.
#[derive(Default)]
struct Locks {
    table: LockTable,
    buffer: MemBuffer,
    released: String,
}

fn keys(letters: &str) -> Vec<Key> {
    letters.bytes().map(|letter| Key::from([letter])).collect()
}

fn letters<'a>(keys: impl IntoIterator<Item = &'a Key>) -> String {
    keys.into_iter().map(|key| key[0] as char).collect()
}

impl Locks {
    /// Applies events: `+ab` locks keys for good, `?a` for the statement, and `!ab` fails after its
    /// requests; `(` begins a statement, `,` retries it, `)` finishes it and `x` drops it.
    fn after(events: &str) -> Self {
        let mut locks = Locks::default();
        locks.table.raise(5.into());
        for event in events.split(' ') {
            let released = locks.apply(event);
            locks.released += &released;
        }
        locks
    }

    /// Applies one event, and returns the keys that it releases.
    fn apply(&mut self, event: &str) -> String {
        let table = &mut self.table;
        let buffer = &mut self.buffer;
        let release = match event.split_at(1) {
            ("(", _) => table.begin_statement().map(|()| None).unwrap(),
            (",", _) => Some(table.end_attempt(buffer, Ending::Retry(9.into()))),
            (")", _) => Some(table.end_attempt(buffer, Ending::Finish)),
            ("x", _) => table
                .drop_statement()
                .then(|| table.end_attempt(buffer, Ending::Cancel)),
            (kind, wanted) => self.call(&keys(wanted), kind != "?", kind == "!"),
        };
        self.table.check_invariants();
        letters(release.iter().flat_map(|release| &release.keys))
    }

    fn call(&mut self, keys: &[Key], is_permanent: bool, fails: bool) -> Option<Release> {
        let options = LockOptions {
            is_permanent,
            ..LockOptions::default()
        };
        let plan = self
            .table
            .plan(&mut self.buffer, keys, &options, true)
            .unwrap();
        let options = self.table.for_statement(&plan, options).unwrap();
        plan.to_lock.first()?;
        let call = self.table.begin_requests(&plan, options).unwrap();
        let keys = call.keys.clone();
        if fails {
            return Some(self.table.on_failed(&mut self.buffer, &call, keys, false));
        }
        let found = LockedValue {
            value: None,
            exists: true,
            conflict_ts: Timestamp::ZERO,
        };
        let mut ended = LockProgress {
            locked_values: vec![Some(found); keys.len()],
            ..LockProgress::default()
        };
        ended.on_send(Instant::ZERO);
        self.table.on_locked(&mut self.buffer, &call, &ended);
        None
    }
}

#[test]
fn each_lock_is_kept_or_released_once() {
    for (events, primary, released, kept) in [
        ("+b +a", "b", "", "ab"),
        ("!ab", "", "ab", ""),
        // TiKV has refused the only key.
        ("!a", "", "", ""),
        ("+a !abc", "a", "bc", "a"),
        ("( ?a ?b )", "a", "", "ab"),
        ("( ?a ?b x", "", "ab", ""),
        ("( ?a , ?b )", "b", "a", "b"),
        ("+p ( ?a +ab x", "p", "", "abp"),
        ("+p ( ?a +a x", "p", "", "ap"),
        ("+p ( ?a !abc x", "p", "bca", "p"),
        ("+p ( ?a , !a )", "p", "a", "p"),
        // The lock of `b` names `a`.
        ("( ?a +b x", "a", "", "ab"),
    ] {
        let Locks {
            mut table,
            buffer,
            released: found,
        } = Locks::after(events);
        assert_eq!(
            (&*letters(table.primary()), &*found),
            (primary, released),
            "{events}"
        );
        assert!(table.roll_back(), "{events}");
        assert_eq!(letters(&table.release_all(&buffer).keys), kept, "{events}");
    }
}

#[test]
fn later_locks_must_exceed_those_that_name_an_abandoned_primary() {
    for (events, late) in [
        ("!ab", 5),
        ("!a", 0),
        ("+p !ab", 0),
        ("( ?a x", 5),
        ("( x", 0),
    ] {
        assert_eq!(
            Locks::after(events).table.late_rollback_ts(),
            late.into(),
            "{events}"
        );
    }
}

#[test]
fn a_late_response_releases_only_unneeded_locks() {
    let Locks {
        mut table, buffer, ..
    } = Locks::after("+a ( ?b , ?c");
    assert_eq!(
        letters(&table.on_late_response(&buffer, keys("dcbad")).keys),
        "d"
    );
    table.hand_over();
    assert_eq!(
        letters(&table.on_late_response(&buffer, keys("da")).keys),
        "ad"
    );
}

#[test]
fn the_commit_checks_locks_that_a_late_request_could_replace() {
    for (locked_at, is_forced, has_lost, is_checked) in [
        (5, false, false, false),
        (4, false, false, true),
        (7, true, false, true),
        (5, false, true, true),
    ] {
        let mut table = Locks::after("+p").table;
        table.has_lost_forced_request = has_lost;
        assert_eq!(
            table.on_batch(keys("a").iter(), locked_at.into(), is_forced),
            is_checked
        );
        let expected = is_checked.then(|| (Key::from("a"), locked_at.into()));
        assert_eq!(table.hand_over().locked_at, expected.into_iter().collect());
    }
}

proptest! {
    #![proptest_config(seeded_cases())]

    /// The model is the set of keys that are locked in TiKV, and those of them that must stay.
    #[test]
    fn no_lock_is_left_behind_and_none_is_released_too_early(
        events in prop::collection::vec("[+!](ab?c?|bc?d?|cd?|d)|[?][a-d]|[(,)x]", 1..30),
    ) {
        let mut locks = Locks::default();
        let mut in_tikv = BTreeSet::new();
        let mut permanent = BTreeSet::new();
        for event in events {
            let (kind, wanted) = event.split_at(1);
            let has_statement = locks.table.has_statement();
            if kind == "(" && has_statement || ",)x?".contains(kind) && !has_statement {
                continue;
            }
            let released = locks.apply(&event);
            if kind != "!" {
                in_tikv.extend(wanted.chars());
            }
            if kind == "+" {
                permanent.extend(wanted.chars());
            }
            in_tikv.retain(|key| !released.contains(*key));
            prop_assert!(in_tikv.is_superset(&permanent), "{event} releases {released}");
            let primary = letters(locks.table.primary());
            prop_assert!(primary.chars().all(|key| in_tikv.contains(&key)));
        }
        locks.table.roll_back();
        let released = letters(&locks.table.release_all(&locks.buffer).keys);
        prop_assert_eq!(released, String::from_iter(in_tikv));
    }
}
