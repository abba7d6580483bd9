//! Reloads the regions whose reads prefer a replica that they lack.
//!
//! No error reports a new replica, because stores check only the version of a region for reads. And
//! a region that is in use never expires. So the regions that lacked the preferred replica of a
//! read are collected, and requested from PD together. The replica may never exist, so the rounds
//! become rarer while they find nothing.

use std::sync::Arc;

use super::Cluster;
use super::check_rate::{REPLICA_SEARCH, SearchBackoff};
use super::periodic::if_open;
use super::region_loader::PAGE;
use super::region_scan::disjoint_ranges;
use crate::backoff::budget;
use crate::base::{Mutex, Result, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::routing::{CachedRegion, Flag, RegionData, RegionVerId};
use crate::task::sleep;

/// The most regions in a round, which limits the round to 64 requests. Further regions are left out
/// until they are read while a round has room.
const REGIONS_MAX: usize = 64 * PAGE;

/// The regions of the next round. The first region that is added schedules the round.
#[derive(Default)]
pub(super) struct ReplicaSearch {
    regions: Mutex<Vec<Arc<CachedRegion>>>,
    backoff: Mutex<SearchBackoff>,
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
        let backoff = &self.replica_search.backoff;
        let interval = backoff.lock().interval(&REPLICA_SEARCH, io.now());
        io.spawn("search_replicas", move |io| async move {
            if sleep(&io, interval, Why::RegionRefresh).await.is_ok()
                && let Some(cluster) = if_open(&cluster)
            {
                cluster.run_search_round(&io).await;
            }
        });
    }

    async fn run_search_round(&self, io: &Io<'_>) {
        let search = &self.replica_search;
        // The regions stay collected until the round has ended, so that the next one begins with
        // this one's result. After a failure, the next reads add their regions again.
        let regions = search.regions.lock().clone();
        search.backoff.lock().on_request(&REPLICA_SEARCH, io.now());
        if let Ok(true) = self.reload_all(io, regions).await {
            search.backoff.lock().on_found();
        }
        for region in std::mem::take(&mut *search.regions.lock()) {
            region.clear_flag(Flag::LacksReplica);
        }
    }

    /// Caches only the regions that have changed, since PD's leaders may be older than the cached
    /// ones. Returns whether a region has a new peer, or one that is down and may soon be back.
    async fn reload_all(&self, io: &Io<'_>, regions: Vec<Arc<CachedRegion>>) -> Result<bool> {
        let once = self.call_options.for_one_attempt();
        let mut call = Call::new(io, &once, budget::UNLIMITED);
        let mut is_changing = false;
        for ranges in disjoint_ranges(regions).chunks(PAGE) {
            self.stores.wait_for_pd_turn(io).await?;
            if self.background.is_closed() {
                break;
            }
            // Some of the regions may have split.
            let found = self.pd.scan_regions(&mut call, ranges, 2 * PAGE).await?;
            let found = found.into_iter().filter_map(|it| self.regions.decode(it));
            let mut found: Vec<RegionData> = found.collect();
            is_changing |= found.iter().any(|it| !it.down.is_empty());
            found.retain(|it| self.has_new_peers(it));
            is_changing |= !found.is_empty();
            self.regions.cache_page(&call, found).await?;
        }
        Ok(is_changing)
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
