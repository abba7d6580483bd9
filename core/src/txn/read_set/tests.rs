use quickcheck::quickcheck;

use super::plan::{PART_BYTES, PART_ROWS_MAX};
use super::*;
use crate::base::{Key, KvPair};
use crate::dispatch::Page;

/// A set from words: `a=1` is a value, `a@1` has a commit timestamp, `a+` is present, `a-` absent,
/// `a?` hidden, and `a..z` a range.
fn set(words: &str) -> ReadSet {
    let mut set = ReadSet::default();
    for word in words.split_whitespace() {
        let observed = match &word[1..2] {
            "=" => Observed::of_value(&word.as_bytes()[2..]),
            "@" => Observed::Value("1".into(), 7.into()),
            "+" => Observed::Present,
            "-" => Observed::Absent,
            "?" => Observed::Hidden,
            _ => {
                set.add_range(&(&word[..1]..&word[3..]).into());
                continue;
            }
        };
        set.add_row(&word.as_bytes()[..1], observed);
    }
    set
}

fn is_locked(key: &[u8]) -> bool {
    key == b"l"
}

/// The plan for regions that meet at `m`.
fn plan(set: ReadSet) -> Option<ValidationPlan> {
    let first = |rest: &KeyRange| Some(rest.intersect(&(.."m").into())).filter(|it| !it.is_empty());
    ValidationPlan::of(set, is_locked, first)
}

#[test]
fn the_plan_reads_no_more_than_the_transaction_did() {
    for (reads, expected) in [
        ("", ""),
        ("l=1 a?", ""),
        ("a=1 b- l-", "get a, get b"),
        ("a@1 a=1 a+ a?", "version a"),
        ("a? a+ a=1", "get a"),
        ("b..d b=1 c-", "rows b..d"),
        ("b..d b=1 c+", "get b, keys b..d"),
        ("b..d b=1 c?", "get b, keys b..d"),
        ("b..d c@1", "version c, keys b..d"),
        ("a=1 b..c c..d d=1", "get a, get d, keys b..d"),
        ("k..p l=1", "rows k..m, keys m..p"),
    ] {
        let plan = plan(set(reads));
        assert_eq!(plan.is_none(), expected.is_empty(), "{reads}");
        let plan = plan.unwrap_or_default();
        let mut requests = Vec::from_iter(plan.values.iter().map(|it| format!("get {}", it.key)));
        requests.extend(plan.versions.iter().map(|it| format!("version {}", it.key)));
        requests.extend(plan.ranges.iter().map(|it| {
            let kind = if it.keys_only { "keys" } else { "rows" };
            format!("{kind} {}..{}", it.range.start(), it.range.wire_end())
        }));
        assert_eq!(requests.join(", "), expected, "{reads}");
    }
}

#[test]
fn a_page_shows_each_kind_of_change() {
    for (reads, now, changed) in [
        ("b=1 d=1", "b1 d1", None),
        ("b=1 d=1", "b1 d2", Some("d")),
        ("b=1 d=1", "d1", Some("b")),
        ("b=1 d=1", "b1", Some("d")),
        ("b=1 d=1", "b1 c1 d1", Some("c")),
        ("b=1 d=1", "b1 d1 e1", Some("e")),
        ("b-", "b1", Some("b")),
        ("b+", "b2", None),
        ("b? d?", "d2", None),
        ("l=1", "", None),
        ("", "l1", None),
    ] {
        let part = plan(set(&format!("a..m {reads}")))
            .unwrap()
            .ranges
            .remove(0);
        let rows = now
            .split_whitespace()
            .map(|it| KvPair::new(&it[..1], &it[1..]));
        let found = part.changed_key(&part.range, &Page::owned(rows.collect()), is_locked);
        assert_eq!(found, changed.map(Key::from), "{reads}, then {now}");
    }
}

#[test]
fn parts_are_bounded_in_rows_and_in_bytes() {
    for (rows, bytes, limits) in [
        (PART_ROWS_MAX + 1, 1, [1025, 2]),
        (3, PART_BYTES / 2, [3, 2]),
    ] {
        let mut reads = set("a..b");
        for row in 0..rows {
            reads.add_row(
                format!("a{row}").as_bytes(),
                Observed::of_value(&vec![0; bytes]),
            );
        }
        let parts = plan(reads).unwrap().ranges;
        assert_eq!(
            Vec::from_iter(parts.iter().map(|part| part.row_limit(0))),
            limits
        );
        assert_eq!(parts[0].range.end(), Some(parts[1].range.start()));
    }
}

#[test]
fn only_new_reads_count_towards_the_limit() {
    for (keys, fits) in [("aaaa", true), ("abab", false)] {
        let mut recorder = ReadRecorder::new(ENTRY_BYTES + 1);
        for key in keys.bytes() {
            recorder
                .record(|set| set.add_row(&[key], Observed::Absent))
                .unwrap();
        }
        assert_eq!(recorder.seal().is_ok(), fits);
        assert_eq!(recorder.record(|_| ()), Err(Error::TransactionEnded));
    }
}

quickcheck! {
    fn ranges_are_their_union(bounds: Vec<(u8, Option<u8>)>) -> bool {
        let range = |(start, end): &(u8, Option<u8>)| {
            KeyRange::new([*start], end.map(|len| [start.saturating_add(len % 32)].into()))
        };
        let added = Vec::from_iter(bounds.iter().take(8).map(range));
        let mut set = set("");
        added.iter().for_each(|range| set.add_range(range));
        let merged = Vec::from_iter(set.ranges.into_ranges());
        let count = |all: &[KeyRange], key| all.iter().filter(|it| it.contains(&[key])).count();
        (0..=u8::MAX).all(|key| count(&merged, key) == count(&added, key).min(1))
    }
}
