//! Groups keys by their regions, and loads the missing ones in batches. (client-go:
//! `GroupKeysByRegion`)

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use super::region_loader::{LookupKey, RegionLoader};
use crate::base::{Instant, Key, KeyRange, Result};
use crate::call::Call;
use crate::routing::CachedRegion;

/// The most keys whose regions are requested at once. Several may be in one region.
const KEYS_PER_SCAN: usize = 1024;
/// The most keys that are searched for cache misses at once. Otherwise all keys would be searched
/// after each load.
const KEYS_PER_SEARCH: usize = 16 * KEYS_PER_SCAN;

impl RegionLoader {
    /// Groups sorted keys by region: each region with the indexes of its keys.
    pub(crate) async fn group<K: AsRef<[u8]>>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        keys: &[K],
    ) -> Result<SmallVec<[(Arc<CachedRegion>, Range<usize>); 1]>> {
        let mut groups = SmallVec::new();
        let mut grouped = 0;
        // The keys before this index had no cache miss in the last search.
        let mut searched_until = 0;
        loop {
            let cached = self.cache.group(&keys[grouped..], call.now());
            for (region, indexes) in cached.groups {
                groups.push((region, indexes.start + grouped..indexes.end + grouped));
            }
            let Some(first_miss) = cached.missing else {
                return Ok(groups);
            };
            grouped += first_miss;

            // The first missing region is loaded alone, so that concurrent callers share the load.
            let key = Key::from(keys[grouped].as_ref());
            let region = self.locate(call, LookupKey::At(&key)).await?;
            let rest = keys[grouped..].iter();
            let end = grouped + rest.take_while(|key| region.contains(key.as_ref())).count();
            groups.push((region, grouped..end));
            grouped = end;

            // The missing regions of the next keys are loaded in one batch. There may be none: a
            // region that is only due for a reload counts as a miss above. `searched_until` keeps
            // each such region from causing another search of the same keys.
            if grouped >= searched_until {
                let search_end = keys.len().min(grouped + KEYS_PER_SEARCH);
                let missing = self.missing_ranges(&keys[grouped..search_end], call.now());
                if missing.is_empty() {
                    searched_until = search_end;
                }
                self.load_ranges(call, missing).await?;
            }
        }
    }

    /// One range for each key without a valid cached region, or for an even sample of
    /// [`KEYS_PER_SCAN`] of them.
    fn missing_ranges<K: AsRef<[u8]>>(&self, keys: &[K], now: Instant) -> Vec<KeyRange> {
        // A region that is due for a reload is used until then.
        let is_missing = |key: &&K| match self.cache.covering(key.as_ref()) {
            Some(region) => !region.is_valid(now),
            None => true,
        };
        let missing: Vec<&K> = keys.iter().filter(is_missing).collect();
        let step = missing.len().div_ceil(KEYS_PER_SCAN).max(1);
        let range = |key: &K| {
            let key = Key::from(key.as_ref());
            let end = key.next();
            KeyRange::new(key, Some(end))
        };
        missing.into_iter().step_by(step).map(range).collect()
    }
}
