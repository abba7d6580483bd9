//! Locates the regions of ranges, and scans PD's regions until a response has no gap. (client-go:
//! `batchScanRegions`)

use std::sync::Arc;

use super::region_loader::{LookupKey, RegionLoader, trace};
use crate::base::{BackoffKind, Error, Key, KeyRange, Result, boxed};
use crate::call::Call;
use crate::routing::{CachedRegion, RegionData, adjoin, covers, merge};
use crate::telemetry::metrics::RoutingMeasure;
use crate::telemetry::trace::TraceEvent;

impl RegionLoader {
    /// The regions of sorted, disjoint ranges, in order. (client-go: `BatchLocateKeyRanges`)
    pub(crate) async fn cover(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        ranges: &[KeyRange],
    ) -> Result<Vec<Arc<CachedRegion>>> {
        let cover = self.cache.cover(ranges, call.now());
        trace(
            call,
            TraceEvent::RangesSearched {
                ranges: ranges.len(),
                cached: cover.regions.len(),
                missing: cover.holes.len(),
            },
        );
        let loaded = self.load_ranges(call, cover.holes).await?;
        let all = merge(cover.regions, loaded);
        trace(call, TraceEvent::RangesLocated { regions: all.len() });
        Ok(all)
    }

    /// The regions of sorted, disjoint ranges, in order. Within a range, each begins where the one
    /// before it ends.
    pub(crate) async fn locate_ranges(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        ranges: &[KeyRange],
    ) -> Result<Vec<Arc<CachedRegion>>> {
        loop {
            let regions = self.cover(call, ranges).await?;
            let is_whole = |range: &KeyRange| {
                let first =
                    regions.partition_point(|it| it.end().is_some_and(|end| end <= range.start()));
                let following = regions[first..].iter().map(|region| region.range());
                let overlapping = following.take_while(|it| !it.intersect(range).is_empty());
                adjoin(range, overlapping)
            };
            if ranges.iter().all(is_whole) {
                return Ok(regions);
            }
            // A region without available peers is left out of a list. Its lookup names its stores.
            if let Some(key) = first_missing(ranges, &regions) {
                boxed(self.locate(call, LookupKey::At(key))).await?;
            }
            let why = "regions have changed during their lookup";
            let cause = Error::pd("BatchScanRegions", why);
            call.back_off(BackoffKind::RegionMiss, cause).await?;
        }
    }

    /// Returns the first regions of sorted, disjoint ranges, `limit` at most, without caching them.
    /// They leave no gap in the ranges. Some may hold none of the caller's keys.
    pub(crate) async fn scan_page(
        &self,
        call: &mut Call<'_>,
        ranges: &[KeyRange],
        limit: usize,
    ) -> Result<Vec<RegionData>> {
        loop {
            let found = self.pd.scan_regions(call, ranges, limit).await?;
            let scanned = TraceEvent::RegionsScanned {
                ranges: ranges.len(),
                limit,
                regions: found.len(),
            };
            trace(call, scanned);
            let found = found.into_iter().filter_map(|one| self.decode(one));
            let found: Vec<RegionData> = found.collect();
            let found_ranges: Vec<KeyRange> = found.iter().map(|data| data.range.clone()).collect();
            let end = found_ranges.last().and_then(KeyRange::end);
            let ends_before_ranges = end
                .zip(ranges.first())
                .is_some_and(|(end, first)| end <= first.start());
            if !ends_before_ranges && covers(ranges, &found_ranges, Some(limit)) {
                return Ok(found);
            }
            // A region that was split or merged has sent PD no heartbeat since.
            call.note(RoutingMeasure::StaleRegion);
            let cause = Error::pd("BatchScanRegions", "a gap between the regions");
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
    }
}

/// The sorted ranges of regions. One that overlaps an earlier one is left out.
pub(super) fn disjoint_ranges(mut regions: Vec<Arc<CachedRegion>>) -> Vec<KeyRange> {
    regions.sort_by(|one, other| one.start().cmp(other.start()));
    regions.dedup_by(|next, kept| kept.contains(next.start()));
    regions.iter().map(|it| it.range().clone()).collect()
}

/// The first key of sorted `ranges` that none of the sorted `regions` holds.
fn first_missing<'a>(ranges: &'a [KeyRange], regions: &'a [Arc<CachedRegion>]) -> Option<&'a Key> {
    let holder = |key: &Key| {
        let index = regions.partition_point(|it| it.end().is_some_and(|end| end <= key));
        regions.get(index).filter(|region| region.contains(key))
    };
    ranges.iter().find_map(|range| {
        let mut key = range.start();
        while range.contains(key) {
            match holder(key) {
                Some(region) => key = region.end()?,
                None => return Some(key),
            }
        }
        None
    })
}
