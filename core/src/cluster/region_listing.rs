//! Loads the regions that a scan is about to read, many with one request.
//!
//! This only saves lookups: it is tried once, and a failure or a gap is left to the lookup of the
//! region that the scan needs.

use std::sync::Arc;

use super::region_loader::{LookupKey, RegionLoader};
use crate::base::key::common_prefix_len;
use crate::base::{Instant, Key, KeyRange};
use crate::call::Call;
use crate::routing::CachedRegion;

/// A scan that has finished fewer regions looks them up one by one.
const REGIONS_BEFORE: u32 = 2;
/// The number of regions that a scan finishes after a failed request before it sends another.
const REGIONS_AFTER_FAILURE: u32 = 32;
/// A forward scan requests this many regions for each one that it has finished.
const GROWTH_FACTOR: usize = 4;
/// The minimum limit of a request, in regions.
const REGIONS_MIN: usize = 128;
/// The maximum limit of a request, in regions.
const REGIONS_MAX: usize = 1024;

/// The state of one scan's requests for regions.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct RegionListing {
    /// The number of regions that the scan has read to their end.
    pub(crate) ended: u32,
    /// The value of `ended` from which the next request may be sent.
    resumes_at: u32,
    /// PD lists only forwards, so a reverse scan lists the keys that share this many bytes with its
    /// position.
    prefix_len: u32,
}

impl RegionListing {
    /// Whether a cache miss is worth a request for many regions.
    pub(crate) fn is_due(&self) -> bool {
        self.ended >= self.resumes_at.max(REGIONS_BEFORE)
    }

    /// The range and the limit of the next request.
    fn request(&self, rest: &KeyRange, reverse: bool) -> (KeyRange, usize) {
        if !reverse {
            let limit = (self.ended as usize).saturating_mul(GROWTH_FACTOR);
            return (rest.clone(), limit.clamp(REGIONS_MIN, REGIONS_MAX));
        }
        let end = rest.wire_end();
        let prefix_len = end.len().saturating_sub(1).min(self.prefix_len as usize);
        let start = Key::from(&end[..prefix_len]);
        (rest.intersect(&KeyRange::new(start, None)), REGIONS_MAX)
    }

    /// Makes the next request of a reverse scan at `position` begin above `reached`.
    fn narrow(&mut self, reached: &Key, position: &Key) {
        let shared = common_prefix_len(reached, position);
        self.prefix_len = u32::try_from(shared + 1).unwrap_or(u32::MAX);
    }
}

impl RegionLoader {
    /// As [`cached`](Self::cached), for either end of a range.
    pub(crate) fn cached_at(&self, at: LookupKey<'_>) -> Option<Arc<CachedRegion>> {
        match at {
            LookupKey::At(key) => self.cache.covering(key),
            LookupKey::Before(end) => self.cache.covering_end(end.map(|end| &**end)),
        }
    }

    /// Whether the region is not cached, or has expired. An invalidated region does not count,
    /// since it says nothing about its neighbours.
    pub(crate) fn is_missing_or_expired(&self, at: LookupKey<'_>, now: Instant) -> bool {
        let cached = self.cached_at(at);
        cached.is_none_or(|region| !region.is_valid(now) && region.invalid_reason().is_none())
    }

    /// Caches the first regions of `rest`, or its last regions if `reverse` is set. `call` should
    /// not back off.
    pub(crate) async fn list_ahead(
        &self,
        call: &mut Call<'_>,
        listing: &mut RegionListing,
        rest: &KeyRange,
        reverse: bool,
    ) {
        let (range, limit) = listing.request(rest, reverse);
        // Set before the request, so that it applies after each early return.
        listing.resumes_at = listing.ended.saturating_add(REGIONS_AFTER_FAILURE);
        let ranges = std::slice::from_ref(&range);
        let Ok(found) = self.pd.scan_regions(call, ranges, limit).await else {
            return;
        };

        // PD lists forwards, so a full response may end before the position of a reverse scan.
        let may_fall_short = reverse && found.len() >= limit;
        let found: Vec<_> = found.into_iter().filter_map(|it| self.decode(it)).collect();
        let reached = found.last().and_then(|last| last.range.end());
        if let Some((reached, position)) = reached.zip(range.end())
            && may_fall_short
            && reached < position
        {
            // The scan may never get to these regions, so they are not cached.
            listing.narrow(reached, position);
        } else {
            let cached = self.cache_page(call, found).await;
            if cached.is_err() {
                return;
            }
        }
        listing.resumes_at = listing.ended.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reverse_scan_narrows_the_listed_range_to_its_position() {
        let mut listing = RegionListing::default();
        let rest = KeyRange::from("a".."r5432");
        assert_eq!(listing.request(&rest, false), (rest.clone(), 128));
        assert_eq!(listing.request(&rest, true), (rest.clone(), 1024));
        for (reached, start) in [("b", "r"), ("r1", "r5"), ("r5431", "r543")] {
            listing.narrow(&reached.into(), &rest.wire_end());
            assert_eq!(listing.request(&rest, true).0, (start.."r5432").into());
        }
    }
}
