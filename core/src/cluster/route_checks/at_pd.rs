//! Checks many regions in one request to PD.
//!
//! PD's leaders are only hints. If PD lags, it names a former leader, at which requests may hang.
//! So the named peer has to serve a test read, unless PD has a newer region than the cache.

use std::sync::Arc;

use super::schedule::ALLOWANCE_MAX;
use super::{StoreChecks, has_other_leader};
use crate::backoff::budget;
use crate::call::Call;
use crate::cluster::Cluster;
use crate::cluster::region_loader::PAGE;
use crate::cluster::region_scan::disjoint_ranges;
use crate::cluster::test_reads::FoundLeader;
use crate::driver::Io;
use crate::routing::{CachedRegion, InsertMode, Inserted, RegionVerId};
use crate::task::join_all;

/// The leader of a cached region according to PD.
struct LeaderHint {
    region: Arc<CachedRegion>,
    /// The index of the peer.
    index: usize,
}

impl StoreChecks {
    /// Queries PD for the leaders of `regions`. After a failure the cache is unchanged, and a later
    /// round tries again.
    pub(super) async fn query_pd(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        regions: Vec<Arc<CachedRegion>>,
    ) {
        if regions.is_empty() || cluster.pd.is_lost() {
            return;
        }
        let loader = &cluster.regions;
        let once = cluster.call_options.for_one_attempt();
        let mut call = Call::new(io, &once, budget::UNLIMITED);
        let ranges = disjoint_ranges(regions);
        // The limit is doubled because some of the regions may have split.
        let scanned = cluster.pd.scan_regions(&mut call, &ranges, 2 * PAGE).await;

        let mut hints = Vec::new();
        for found in scanned.unwrap_or_default() {
            let Some(data) = loader.decode(found).filter(|data| !data.range.is_empty()) else {
                continue;
            };
            let leader = data
                .leader
                .filter(|it| it.id != 0 && it.store_id != self.store.id());
            let Some(leader) = leader else {
                continue;
            };

            let cached = loader.cache.get(RegionVerId::of(&data.meta));
            if cached
                .as_ref()
                .is_some_and(|it| has_other_leader(it, &self.store))
            {
                continue;
            }
            let index = cached.as_ref().and_then(|it| it.index_of(&leader));
            if let Some((region, index)) = cached.zip(index) {
                hints.push(LeaderHint { region, index });
                continue;
            }

            // The cache lacks this version of the region, or its leader.
            let mode = InsertMode {
                invalidate_old: true,
                from_pd_leader: true,
            };
            if let Ok(Inserted::Added(region)) = loader.insert(&call, data, mode).await {
                self.on_moved(cluster, io, region.id());
            }
        }
        self.confirm(cluster, io, hints).await;
    }

    /// Tests one hint with a read. Each hint that proves right allows two more tests.
    async fn confirm(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        mut hints: Vec<LeaderHint>,
    ) {
        if hints.is_empty() {
            return;
        }
        // Otherwise one wrong hint could come first in every round.
        let first = cluster.call_options.random().below(hints.len() as u64);
        hints.rotate_left(first as usize);
        let mut hints = hints.into_iter();
        let mut allowance = 1;
        while allowance > 0 {
            let mut tests = Vec::new();
            for hint in hints.by_ref().take(allowance) {
                tests.push(self.follow_hint(cluster, io, hint));
            }
            let results = join_all(tests).await;
            let confirmed = results.into_iter().filter(|is_leader| *is_leader).count();
            allowance = (2 * confirmed).min(ALLOWANCE_MAX);
        }
    }

    /// Sends the peer a test read, and makes it the cached leader if it leads. Returns whether the
    /// peer leads.
    async fn follow_hint(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        hint: LeaderHint,
    ) -> bool {
        let LeaderHint { region, index } = hint;
        let found = cluster.stores.query_leader(io, &region, index).await;
        let is_leader = found == FoundLeader::Confirmed(index);
        if is_leader {
            self.switch_leader(cluster, io, &region, index);
        }
        is_leader
    }
}
