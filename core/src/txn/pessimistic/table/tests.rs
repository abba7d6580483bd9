use super::*;
use crate::base::Instant;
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
            let (table, buffer) = (&mut locks.table, &mut locks.buffer);
            let release = match event.split_at(1) {
                ("(", _) => table.begin_statement().map(|()| None).unwrap(),
                (",", _) => Some(table.end_attempt(buffer, Ending::Retry(9.into()))),
                (")", _) => Some(table.end_attempt(buffer, Ending::Finish)),
                ("x", _) => table
                    .drop_statement()
                    .then(|| table.end_attempt(buffer, Ending::Cancel)),
                (kind, wanted) => locks.call(&keys(wanted), kind != "?", kind == "!"),
            };
            locks.released += &letters(release.iter().flat_map(|it| &it.keys));
        }
        locks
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
            found: vec![Some(found); keys.len()],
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
fn a_late_response_releases_only_what_is_not_needed() {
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
