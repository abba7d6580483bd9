//! Reloads the regions whose reads prefer a replica that they lack.
//!
//! No error reports a new replica, because stores check only the version of a region for reads. And
//! a region that is in use never expires. So the regions that lacked the preferred replica of a
//! read are collected, and requested from PD together.

use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use super::periodic::if_open;
use super::region_loader::PAGE;
use super::region_scan::disjoint_ranges;
use crate::backoff::budget;
use crate::base::{KeyRange, Mutex, Result, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::routing::{CachedRegion, Flag, RegionData, RegionVerId};
use crate::task::sleep;

/// The time for which the regions of a round are collected.
const INTERVAL: Duration = Duration::from_secs(20);
/// The most regions in a round, which limits the round to 64 requests. Further regions are left out
/// until they are read while a round has room.
const REGIONS_MAX: usize = 64 * PAGE;

/// The regions of the next round. The first region that is added schedules the round.
#[derive(Default)]
pub(super) struct ReplicaSearch {
    regions: Mutex<Vec<Arc<CachedRegion>>>,
}

impl Cluster {
    /// Adds a region to the next round.
    pub(crate) fn search_replicas(self: &Arc<Self>, io: &Io<'_>, region: &Arc<CachedRegion>) {
        if region.has_flag(Flag::LacksReplica) {
            return;
        }
        let mut regions = self.replica_search.regions.lock();
        if regions.len() >= REGIONS_MAX {
            return;
        }
        region.set_flag(Flag::LacksReplica);
        regions.push(region.clone());
        if regions.len() > 1 {
            // The first region has scheduled the round already.
            return;
        }
        drop(regions);
        let cluster = Arc::downgrade(self);
        io.spawn("search_replicas", move |io| async move {
            if sleep(&io, INTERVAL, Why::RegionRefresh).await.is_ok()
                && let Some(cluster) = if_open(&cluster)
            {
                // After a failure, the next reads add their regions again.
                let _ = cluster.reload_collected(&io).await;
            }
        });
    }

    async fn reload_collected(&self, io: &Io<'_>) -> Result<()> {
        let regions = std::mem::take(&mut *self.replica_search.regions.lock());
        for region in &regions {
            region.clear_flag(Flag::LacksReplica);
        }
        let once = self.call_options.for_one_attempt();
        let mut call = Call::new(io, &once, budget::UNLIMITED);
        for ranges in disjoint_ranges(regions).chunks(PAGE) {
            if self.background.is_closed() {
                break;
            }
            self.reload_changed(&mut call, ranges).await?;
        }
        Ok(())
    }

    /// Caches only the regions that have changed, since PD's leaders may be older than the cached
    /// ones.
    async fn reload_changed(&self, call: &mut Call<'_>, ranges: &[KeyRange]) -> Result<()> {
        // Some of the regions may have split.
        let found = self.pd.scan_regions(call, ranges, 2 * PAGE).await?;
        let found = found.into_iter().filter_map(|it| self.regions.decode(it));
        let changed = found.filter(|it| self.has_new_peers(it)).collect();
        self.regions.cache_page(call, changed).await.map(drop)
    }

    /// Whether PD lists a usable peer that the cache lacks. Comparing epochs is not enough: a peer
    /// that was down comes back without a new epoch.
    fn has_new_peers(&self, found: &RegionData) -> bool {
        let Some(cached) = self.regions.cache.get(RegionVerId::of(&found.meta)) else {
            return true;
        };
        let is_new = |peer| cached.index_of(peer).is_none() && !cached.other_peers().contains(peer);
        let peers = found.usable_peers(&self.stores.table);
        peers.iter().any(is_new)
    }
}
