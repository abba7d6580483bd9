//! The position of a scan, which advances by page and by region.

use super::page::Page;
use crate::backoff::budget;
use crate::base::{Instant, Key, KeyRange, Result};
use crate::call::{Call, RowLimit};
use crate::cluster::{Cluster, LookupKey, RegionListing};
use crate::plant;

/// The most regions that a scan reads at once.
pub(crate) const PARTS_MAX: u32 = 16;

/// The position of a scan.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ScanCursor {
    /// The unread range.
    pub(crate) rest: KeyRange,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    /// With `n > 1`, only every n-th row is wanted.
    pub(crate) sample_step: u32,
    /// Whether the whole range has been read.
    pub(crate) done: bool,
    pub(crate) listing: RegionListing,
    /// Kept from page to page, or each page would begin with a request that times out.
    pub(crate) row_limit: RowLimit,
}

impl ScanCursor {
    pub(crate) fn new(range: KeyRange, reverse: bool, keys_only: bool) -> Self {
        let done = range.is_empty();
        ScanCursor {
            rest: range,
            reverse,
            keys_only,
            sample_step: 0,
            done,
            listing: RegionListing::default(),
            row_limit: RowLimit::NONE,
        }
    }

    /// The key that locates the next region, or `None` if the scan is done.
    pub(crate) fn lookup_key(&self) -> Option<LookupKey<'_>> {
        if self.done {
            None
        } else if self.reverse {
            Some(LookupKey::Before(self.rest.end()))
        } else {
            Some(LookupKey::At(self.rest.start()))
        }
    }

    /// The part of the unread range that `region` holds.
    pub(crate) fn part(&self, region: &KeyRange) -> KeyRange {
        self.rest.intersect(region)
    }

    /// As [`part`](Self::part), for the next region if that is cached.
    pub(crate) fn cached_part(&self, cluster: &Cluster, now: Instant) -> Option<KeyRange> {
        let region = cluster.regions.cached_at(self.lookup_key()?)?;
        region.is_valid(now).then(|| self.part(region.range()))
    }

    /// Loads many regions with one request, if the scan has passed some and the next is unknown.
    pub(crate) async fn list_ahead(&mut self, cluster: &Cluster, call: &Call<'_>) {
        let regions = &cluster.regions;
        if self.listing.is_due()
            && self
                .lookup_key()
                .is_some_and(|at| regions.is_missing_or_expired(at, call.now()))
            && !cluster.background.is_closed()
        {
            let options = call.options().for_one_attempt();
            let once = Call::new(call.io(), &options, budget::LOCATE_MS);
            let once = &mut once.with_deadline(call.deadline());
            let listed = regions.list_ahead(once, &mut self.listing, &self.rest, self.reverse);
            listed.await;
        }
    }

    /// Whether its position comes after that of `other`, in the direction of the scan.
    pub(crate) fn is_past(&self, other: &ScanCursor) -> bool {
        if !self.reverse {
            return self.rest.start() > other.rest.start();
        }
        let Some(end) = self.rest.end() else {
            return false;
        };
        other.rest.end().is_none_or(|other_end| end < other_end)
    }

    /// The keys that the scan has passed since its cursor was `before`.
    pub(crate) fn covered_since(&self, before: &ScanCursor) -> KeyRange {
        let start = before.rest.start().clone();
        let end = before.rest.end().cloned();
        if self.done {
            KeyRange::new(start, end)
        } else if before.reverse {
            KeyRange::new(self.rest.wire_end(), end)
        } else {
            KeyRange::new(start, Some(self.rest.start().clone()))
        }
    }

    /// Checks the response of `region` to a request for `limit` rows, and moves past its rows.
    pub(crate) fn accept(&mut self, page: &Page, region: &KeyRange, limit: u32) -> Result<()> {
        let part = self.part(region);
        page.check(&part, self.reverse, limit)?;
        self.advance(&part, page.last_key(), page.len() >= limit as usize);
        Ok(())
    }

    /// Advances past a page of `part`: to its last key if it was full, else to the part's end.
    pub(crate) fn advance(&mut self, part: &KeyRange, last: Option<Key>, full: bool) {
        let start = self.rest.start().clone();
        let end = self.rest.end().cloned();
        if !full {
            self.listing.ended = self.listing.ended.saturating_add(1);
        }
        self.rest = match resume_key(last, full) {
            Some(last) if self.reverse => KeyRange::new(start, Some(reverse_end(&self.rest, last))),
            Some(last) => KeyRange::new(last.next(), end),
            None if self.reverse => KeyRange::new(start, Some(part.start().clone())),
            None => match part.end() {
                Some(part_end) => KeyRange::new(part_end.clone(), end),
                None => {
                    self.done = true;
                    return;
                }
            },
        };
        self.done = self.rest.is_empty();
    }
}

/// The key after which the scan continues in the same region, if the region may have more rows.
fn resume_key(last: Option<Key>, full: bool) -> Option<Key> {
    plant!(OnePageARegion => None);
    if full { last } else { None }
}

/// The exclusive end of a reverse scan of `rest` after a full page that ended with `last`.
fn reverse_end(rest: &KeyRange, last: Key) -> Key {
    plant!(RepeatRowsInReverse => Some(last.next()).filter(|end| rest.end() != Some(end)).unwrap_or(last));
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_moves_on_by_key_in_a_full_page_and_by_region_in_a_short_one() {
        let low = KeyRange::from("a".."m");
        let high = KeyRange::from("m"..);
        for (reverse, region, last, full, rest) in [
            (false, &low, Some("k"), true, Some("k\0".."y")),
            (false, &low, Some("k"), false, Some("m".."y")),
            (false, &KeyRange::from("a".."y"), None, false, None),
            (false, &high, None, false, None),
            (true, &high, Some("n"), true, Some("b".."n")),
            (true, &high, None, false, Some("b".."m")),
            (true, &low, None, false, None),
        ] {
            let mut cursor = ScanCursor::new(KeyRange::from("b".."y"), reverse, false);
            let part = cursor.part(region);
            cursor.advance(&part, last.map(Key::from), full);
            let what = format!("{reverse} {region:?} {last:?} {full}");
            match rest.map(KeyRange::from) {
                Some(rest) => assert_eq!((cursor.done, cursor.rest), (false, rest), "{what}"),
                None => assert!(cursor.done, "{what}"),
            }
        }
        let mut all = ScanCursor::new(KeyRange::all(), false, false);
        let part = all.part(&KeyRange::all());
        all.advance(&part, None, false);
        assert!(all.done);
        assert!(ScanCursor::new(KeyRange::from("b".."a"), false, false).done);
    }

    #[test]
    fn an_empty_range_is_in_no_region() {
        let cursor = ScanCursor::new(KeyRange::from("b".."b"), false, false);
        assert!(cursor.lookup_key().is_none());
    }
}
