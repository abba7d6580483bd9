//! Range arithmetic for loading many regions at once: pure functions over sorted, disjoint ranges.

use std::sync::Arc;

use super::CachedRegion;
use crate::base::{Error, Key, KeyRange, Result};

/// The parts of `ranges` at or after `done`; `None` is the end of all keys. (client-go:
/// `rangesAfterKey`)
pub(crate) fn remaining(ranges: &[KeyRange], done: Option<&Key>) -> Vec<KeyRange> {
    let Some(done) = done else {
        return Vec::new();
    };
    ranges
        .iter()
        .filter(|range| range.end().is_none_or(|end| end > done))
        .map(|range| {
            let start = range.start().max(done).clone();
            KeyRange::new(start, range.end().cloned())
        })
        .collect()
}

/// Whether `regions`, in order, leave no gap in `ranges`. A response with `limit` regions may end
/// early. (client-go: `regionsHaveGapInRanges`, negated)
pub(crate) fn covers(ranges: &[KeyRange], regions: &[KeyRange], limit: Option<usize>) -> bool {
    let mut ranges = ranges.iter();
    let Some(mut range) = ranges.next() else {
        return true;
    };
    let mut cursor = range.start();
    for region in regions {
        if region.start() > cursor {
            return false;
        }
        let Some(end) = region.end() else {
            return true;
        };
        cursor = cursor.max(end);
        while range.end().is_some_and(|end| end <= cursor) {
            match ranges.next() {
                Some(next) => range = next,
                None => return true,
            }
        }
        cursor = cursor.max(range.start());
    }
    // The remaining ranges are not covered.
    !regions.is_empty() && limit == Some(regions.len())
}

/// Whether `regions` cover a range, each beginning where the one before it ends.
pub(crate) fn adjoin<'a>(
    range: &KeyRange,
    regions: impl IntoIterator<Item = &'a KeyRange>,
) -> bool {
    let mut previous: Option<&KeyRange> = None;
    for region in regions {
        let follows = match previous {
            None => region.contains(range.start()),
            Some(previous) => previous.end() == Some(region.start()),
        };
        if !follows {
            return false;
        }
        previous = Some(region);
    }

    let Some(last) = previous else {
        return range.is_empty();
    };
    match last.end() {
        None => true,
        Some(last_end) => range.end().is_some_and(|end| end <= last_end),
    }
}

/// Merges cached and loaded regions, in order. Loaded ones are newer: cached regions that they
/// cover are dropped, and those that they overlap only in part are kept. (client-go:
/// `batchLocateRangesMerger`)
pub(crate) fn merge(
    cached: Vec<Arc<CachedRegion>>,
    loaded: Vec<Arc<CachedRegion>>,
) -> Vec<Arc<CachedRegion>> {
    let mut merged: Vec<Arc<CachedRegion>> = Vec::with_capacity(cached.len() + loaded.len());
    let mut cached = cached.into_iter().peekable();
    let mut last_loaded: Option<Arc<CachedRegion>> = None;
    for next in loaded {
        // No cached region fits between two adjacent loaded ones.
        let adjoins = last_loaded
            .as_ref()
            .is_some_and(|last| last.end().is_none_or(|end| next.start() <= end));
        while !adjoins && let Some(region) = cached.next_if(|region| region.start() < next.start())
        {
            if !is_covered(&region, last_loaded.as_deref()) {
                merged.push(region);
            }
        }
        last_loaded = Some(next.clone());
        merged.push(next);
    }
    merged.extend(cached.filter(|region| !is_covered(region, last_loaded.as_deref())));
    merged
}

fn is_covered(region: &CachedRegion, last_loaded: Option<&CachedRegion>) -> bool {
    last_loaded.is_some_and(|last_loaded| match (region.end(), last_loaded.end()) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(end), Some(loaded_end)) => end <= loaded_end,
    })
}

/// Drops empty ranges and sorts the others. Fails if two overlap.
pub(crate) fn in_order(mut ranges: Vec<KeyRange>) -> Result<Vec<KeyRange>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|a, b| a.start().cmp(b.start()));
    let overlap = |pair: &&[KeyRange]| pair[0].end().is_none_or(|end| end > pair[1].start());
    match ranges.windows(2).find(overlap) {
        Some(pair) => Err(Error::invalid_argument(format!(
            "the ranges {:?} and {:?} overlap",
            pair[0], pair[1]
        ))),
        None => Ok(ranges),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(text: &str) -> Vec<KeyRange> {
        let range = |word: &str| {
            let (start, end) = word.split_once('-').unwrap();
            KeyRange::new(start, Some(Key::from(end)).filter(|end| !end.is_empty()))
        };
        text.split_whitespace().map(range).collect()
    }

    #[test]
    fn regions_adjoin_without_gap_or_overlap() {
        for (range, regions, expected) in [
            ("b-d", "a-c c-e", true),
            ("b-d", "b-d", true),
            ("b-", "a-c c-", true),
            ("b-b", "", true),
            ("b-d", "", false),
            ("b-d", "c-e", false),
            ("b-d", "a-c", false),
            ("b-", "a-c c-e", false),
            ("b-e", "a-c d-e", false),
            ("b-e", "a-d c-e", false),
        ] {
            let regions = ranges(regions);
            assert_eq!(adjoin(&ranges(range)[0], &regions), expected, "{range}");
        }
    }

    #[test]
    fn split_key_ranges() {
        for (before, done, after) in [
            ("b-d", Some(""), "b-d"),
            ("b-d", Some("a"), "b-d"),
            ("b-d", Some("b"), "b-d"),
            ("b-d", Some("c"), "c-d"),
            ("b-d", Some("d"), ""),
            ("b-d", Some("e"), ""),
            ("b-d e-g", Some("c"), "c-d e-g"),
            ("b-d e-g", Some("d"), "e-g"),
            ("b-d e-g", Some("f"), "f-g"),
            ("b-d e-", Some("f"), "f-"),
            ("b-d e-", Some("z"), "z-"),
            ("b-d e-", None, ""),
            ("b-d", None, ""),
            ("b-", Some("c"), "c-"),
            ("b-", None, ""),
            ("b-d e-g", Some("d1"), "e-g"),
            ("b-d e-g", Some("e"), "e-g"),
        ] {
            let done = done.map(Key::from);
            assert_eq!(
                remaining(&ranges(before), done.as_ref()),
                ranges(after),
                "{before}"
            );
        }
    }

    #[test]
    fn ranges_are_covered_check() {
        for (wanted, regions, limit, covered) in [
            ("", "", None, true),
            ("a-c", "", None, false),
            ("a-c", "a-c", None, true),
            ("a-c", "-d", None, true),
            ("a-c", "-", None, true),
            ("a-c", "b-c", None, false),
            ("a-c", "a-b", None, false),
            ("a-c", "a-b b-c", None, true),
            ("a-d", "a-b c-d", None, false),
            ("a-b c-d", "a-b c-d", None, true),
            ("a-b c-d", "a-b", None, false),
            ("a-b c-d", "a-b c1-d", None, false),
            ("a-b c-d", "-b b-c1 c1-", None, true),
            ("a-", "a-b b-", None, true),
            ("a-", "a-b b-c", None, false),
            ("a-", "a-b b-c", Some(2), true),
            ("a-", "a-b c-d", Some(2), false),
            ("a-", "a-b b-c", Some(3), false),
            ("-b", "-a", None, false),
            ("-b", "-a", Some(1), true),
            ("-b", "-a", Some(2), false),
            ("a-", "b-", None, false),
            ("a-", "b-", Some(1), false),
            ("a-", "b-c", Some(1), false),
            ("a-", "a-", None, true),
        ] {
            let got = covers(&ranges(wanted), &ranges(regions), limit);
            assert_eq!(got, covered, "{wanted} by {regions}, limit {limit:?}");
        }
        // The same keys, cut in several ways; regions that cover them; regions that do not.
        for (cuts, whole, with_gap) in [
            (
                "a-c, a-b b-c, a-a1 a1-b b-b1 b1-c",
                "a-c, a-, -c, a-b b-c, -b b-c, a-b b-, -b b-",
                "a-b, b-c, b-, -b, a-b b1-c, -b b1-c, a-b b1-, -b b1-,",
            ),
            (
                "a-b c-d, a-b1 b1-b c-d, a-b c-c1 c1-d, a-b1 b1-b c-c1 c1-d",
                "a-d, -d, a-, -",
                "a-b, b-c, c-d, -b, c-",
            ),
            (
                "-, -b b-, -a1 a1-b b-b1 b1-",
                "-, -b b-",
                "a-c, a-, -c, -b b1-, a-b b-, -b b-c,",
            ),
        ] {
            for wanted in cuts.split(',') {
                let is_covered = |regions| covers(&ranges(wanted), &ranges(regions), None);
                assert!(whole.split(',').all(is_covered), "{wanted}");
                assert!(!with_gap.split(',').any(is_covered), "{wanted}");
            }
        }
    }
}
