//! The position of a paged coprocessor request in its ranges. No I/O.
//!
//! A store that stops early returns the range that it has scanned. The next request has the ranges
//! beyond it. (TiDB: `calculateRemain`)

use std::collections::VecDeque;

use tikv_proto::coprocessor;

use crate::base::key::is_end_of_all;
use crate::base::{Error, Key, KeyRange, Result};
use crate::cluster::LookupKey;

/// The direction in which a coprocessor plan scans its ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanOrder {
    Ascending,
    Descending,
}

/// The unread ranges of one part of a request: sorted, disjoint and not empty.
#[derive(Debug)]
pub(super) struct Pages {
    rest: VecDeque<KeyRange>,
    order: ScanOrder,
}

impl Pages {
    pub(super) fn new(rest: VecDeque<KeyRange>, order: ScanOrder) -> Self {
        Pages { rest, order }
    }

    /// The key that locates the region of the next page, or `None` after the last page.
    pub(super) fn lookup_key(&self) -> Option<LookupKey<'_>> {
        Some(match self.order {
            ScanOrder::Ascending => LookupKey::At(self.rest.front()?.start()),
            ScanOrder::Descending => LookupKey::Before(self.rest.back()?.end()),
        })
    }

    /// The unread ranges within `bounds`.
    pub(super) fn within(&self, bounds: &KeyRange) -> VecDeque<KeyRange> {
        let parts = self.rest.iter().map(|range| range.intersect(bounds));
        parts.filter(|part| !part.is_empty()).collect()
    }

    /// Moves past a response of `region`, which has no `scanned` range if it is the last.
    ///
    /// # Errors
    ///
    /// The response covers none of the unread keys, so the same request would follow without end.
    pub(super) fn advance(
        &mut self,
        region: &KeyRange,
        scanned: Option<&coprocessor::KeyRange>,
    ) -> Result<()> {
        let read = match scanned {
            None => region.clone(),
            Some(scanned) => {
                let end = Some(&scanned.end).filter(|end| !end.is_empty() && !is_end_of_all(end));
                let end = end.cloned().map(Key::from);
                KeyRange::new(scanned.start.clone(), end).intersect(region)
            }
        };
        let unread = match (self.order, read.end()) {
            (ScanOrder::Ascending, Some(end)) => KeyRange::new(end.clone(), None),
            (ScanOrder::Ascending, None) => KeyRange::empty(),
            (ScanOrder::Descending, _) => KeyRange::new(Key::EMPTY, Some(read.start().clone())),
        };
        let rest = self.within(&unread);
        if read.is_empty() || rest == self.rest {
            return Err(Error::protocol(format!(
                "a page of a coprocessor request covers {read:?}, which has none of its unread keys"
            )));
        }
        self.rest = rest;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::ScanOrder::{Ascending, Descending};
    use super::*;

    fn ranges(text: &str) -> VecDeque<KeyRange> {
        let range = |word: &str| {
            let (start, end) = word.split_once('-').unwrap();
            KeyRange::new(start, Some(Key::from(end)).filter(|end| !end.is_empty()))
        };
        text.split_whitespace().map(range).collect()
    }

    #[test]
    fn the_next_page_begins_beyond_the_scanned_range() {
        for (order, region, scanned, rest) in [
            (Ascending, "-", Some("b-c"), Some("c-d f-")),
            (Ascending, "-", Some("b-e"), Some("f-")),
            (Ascending, "-", Some("b-"), Some("")),
            (Ascending, "-", None, Some("")),
            (Ascending, "-g", None, Some("g-")),
            (Ascending, "-g", Some("b-x"), Some("g-")),
            (Ascending, "-", Some("a-b"), None),
            (Descending, "-", Some("g-"), Some("b-d f-g")),
            (Descending, "-", Some("c-"), Some("b-c")),
            (Descending, "e-", None, Some("b-d")),
            (Descending, "-", None, Some("")),
            (Descending, "-", Some("g-g"), None),
        ] {
            let mut pages = Pages::new(ranges("b-d f-"), order);
            let page = scanned.map(|text| {
                let (start, end) = ranges(text)[0].wire_bounds_with_end();
                coprocessor::KeyRange { start, end }
            });
            let moved = pages.advance(&ranges(region)[0], page.as_ref());
            let found = moved.ok().map(|()| pages.rest);
            assert_eq!(found, rest.map(ranges), "{order:?} {region} {scanned:?}");
        }
    }
}
