use super::*;
use crate::check::ground_truth::{put, truth};
use crate::history::Query;

/// A transaction that begins at 10, finds no row in a query, and writes `w`.
fn finds_nothing(query: Query) -> Execution {
    let (keys_only, rows) = (false, Vec::new());
    let write = Operation::Write("w".into(), Some("1".into()));
    Execution {
        is_serializable: true,
        read_ts: 10.into(),
        acknowledged: Some(Instant::from_nanos(5)),
        operations: vec![
            Operation::Read {
                query,
                keys_only,
                rows,
            },
            write,
        ],
        ..Execution::default()
    }
}

fn scan() -> Query {
    Query::Range {
        range: ("a".."c").into(),
        limit: 1,
        reverse: false,
    }
}

/// The violated rule, if `w` is committed at 20 and another transaction inserts `key` then.
fn rule(all: &[Execution], key: &str, at: u64) -> Option<&'static str> {
    let truth = truth([put("w", 10, 20, "1"), put(key, 1, at, "2")]);
    strictly_serializable(all, &truth).err().map(|it| it.rule)
}

#[test]
fn a_read_must_hold_at_the_commit_timestamp() {
    for query in [scan(), Query::Keys(vec!["b".into()])] {
        for (key, at, expected) in [
            ("b", 10, Some("inconsistent snapshot")),
            ("b", 11, Some("not serializable")),
            ("b", 20, Some("not serializable")),
            ("b", 21, None),
            ("c", 11, None),
        ] {
            assert_eq!(
                rule(&[finds_nothing(query.clone())], key, at),
                expected,
                "{key} {at}"
            );
        }
    }
}

#[test]
fn the_order_must_agree_with_real_time() {
    for (invoked, read_ts, expected) in [
        (6, 19, Some("order against real time")),
        (5, 19, None),
        (6, 20, None),
    ] {
        let reader = Execution {
            invoked: Instant::from_nanos(invoked),
            acknowledged: Some(Instant::from_nanos(9)),
            read_ts: read_ts.into(),
            operations: Vec::new(),
            ..finds_nothing(scan())
        };
        assert_eq!(rule(&[finds_nothing(scan()), reader], "x", 5), expected);
    }
}

#[test]
fn outcomes_and_conflicts_must_be_true() {
    let changed = |change: &dyn Fn(&mut Execution), key| {
        let mut execution = finds_nothing(scan());
        change(&mut execution);
        rule(&[execution], key, 30)
    };
    assert_eq!(
        changed(&|it| it.has_failed = true, "x"),
        Some("committed but reported failed")
    );
    assert_eq!(
        changed(&|it| it.start_ts = Some(9.into()), "x"),
        Some("lost commit")
    );
    assert_eq!(
        changed(&|it| it.start_ts = Some(1.into()), "x"),
        Some("not atomic")
    );
    assert_eq!(
        changed(&|it| it.is_serializable = false, "x"),
        Some("nothing to check")
    );
    for (named, written, has_cause) in [("b", "b", true), ("b", "x", false), ("x", "x", false)] {
        let conflict = WriteConflict::new(named.into(), 10.into(), Timestamp::ZERO);
        let found = changed(&|it| it.conflict = Some(conflict.clone()), written);
        assert_eq!(found, (!has_cause).then_some("conflict without a cause"));
    }
}
