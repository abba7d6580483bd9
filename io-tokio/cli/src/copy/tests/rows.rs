//! Batches, comparisons and the rate limit.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tikv::KeyRange;

use super::row;

use crate::copy::batch::{Batcher, Row, unix_time};
use crate::copy::comparison::{Comparison, Difference};
use crate::copy::meter::Meter;

#[test]
fn the_spans_of_batches_cover_the_range() {
    let mut batcher = Batcher::new(Some(("a".."z").into()), 500);
    let rows = ["b", "c", "d", "e"].map(|key| Some(row(key, "")));
    let batches = rows.into_iter().chain([None]);
    let batches = batches.filter_map(|row| batcher.push(row));
    let found: Vec<_> = batches
        .map(|it| (it.rows.len(), it.span.unwrap(), it.is_last))
        .collect();
    let expected = [
        (2, "a".."c\0", false),
        (2, "c\0".."e\0", false),
        (0, "e\0".."z", true),
    ];
    assert_eq!(
        found,
        expected.map(|(rows, span, is_last)| (rows, KeyRange::from(span), is_last))
    );
}

#[test]
fn rows_without_a_range_are_sorted_and_the_last_one_wins() {
    let mut batcher = Batcher::new(None, usize::MAX);
    for (key, value) in [("b", "1"), ("a", "2"), ("b", "3")] {
        assert!(batcher.push(Some(row(key, value))).is_none());
    }
    assert_eq!(
        batcher.push(None).unwrap().rows,
        [row("a", "2"), row("b", "3")]
    );
}

fn comparison(wanted: Vec<Row>, found: Vec<Row>) -> Comparison {
    Comparison::new(wanted, stream::iter(found).map(Ok).boxed_local())
}

#[tokio::test]
async fn a_comparison_finds_each_kind_of_difference() {
    use Difference::{Changed, Extra, Missing};

    let now = unix_time();
    let until = |at| Row {
        expires_at: Some(at),
        ..row("k", "1")
    };
    let (plain, soon, expired) = (row("k", "1"), until(now + 600), until(now - 600));
    for (wanted, found, expected) in [
        (Some(&plain), Some(plain.clone()), None),
        (Some(&plain), None, Some(Missing(plain.clone()))),
        (
            Some(&plain),
            Some(row("k", "")),
            Some(Changed(plain.clone())),
        ),
        (None, Some(row("k", "")), Some(Extra("k".into()))),
        (Some(&soon), Some(until(now + 660)), None),
        (
            Some(&soon),
            Some(until(now + 661)),
            Some(Changed(soon.clone())),
        ),
        (
            Some(&soon),
            Some(plain.clone()),
            Some(Changed(soon.clone())),
        ),
        (
            Some(&plain),
            Some(soon.clone()),
            Some(Changed(plain.clone())),
        ),
        (Some(&expired), None, None),
        (
            Some(&expired),
            Some(plain.clone()),
            Some(Changed(expired.clone())),
        ),
    ] {
        let around = |it: Option<Row>| {
            [Some(row("a", "")), it, Some(row("z", ""))]
                .into_iter()
                .flatten()
                .collect()
        };
        let mut comparison = comparison(around(wanted.cloned()), around(found.clone()));
        let chunk = comparison.next_chunk().await.unwrap().unwrap();
        assert_eq!(chunk, Vec::from_iter(expected), "{wanted:?}, {found:?}");
        assert_eq!(comparison.next_chunk().await, Ok(None));
    }
}

#[tokio::test]
async fn many_extra_keys_come_in_chunks() {
    let found = (0..5000).map(|index| row(&format!("{index:04}"), ""));
    let mut comparison = comparison(vec![row("z", "")], found.collect());
    assert_eq!(comparison.next_chunk().await.unwrap().unwrap().len(), 4096);
    assert!(!comparison.is_finished());
    assert_eq!(comparison.next_chunk().await.unwrap().unwrap().len(), 905);
    assert!(comparison.is_finished());
}

#[tokio::test(start_paused = true)]
async fn the_rate_is_kept_and_idle_time_is_not_saved_up() {
    let meter = Meter::new("", Some(1000), false);
    for (idle, expected) in [(0, 10), (3600, 9)] {
        tokio::time::sleep(Duration::from_secs(idle)).await;
        let start = tokio::time::Instant::now();
        for _ in 0..40 {
            meter.pace(meter.batch_bytes(1 << 20)).await;
        }
        assert_eq!(start.elapsed(), Duration::from_secs(expected));
    }
}

#[test]
fn a_limit_of_rows_does_not_depend_on_their_size() {
    let mut batcher = Batcher::new(None, usize::MAX);
    batcher.rows_max = Some(2);
    let rows = ["a", "b", "c", "d"].map(|key| Some(row(key, &"v".repeat(4000))));
    let is_full = rows.map(|row| batcher.push(row).is_some());
    assert_eq!(is_full, [false, true, false, true]);
}
