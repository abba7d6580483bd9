//! Checks many regions, of all stores, in one request to PD.
//!
//! PD's leaders are only hints. If PD lags, it names a former leader, at which requests may hang.
//! So the named peer has to serve a test read, unless PD has a newer region than the cache.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::schedule::ALLOWANCE_MAX;
use super::{StoreChecks, has_other_leader};
use crate::backoff::budget;
use crate::base::Instant;
use crate::call::Call;
use crate::cluster::Cluster;
use crate::cluster::check_rate::LEADER_SEARCH;
use crate::cluster::region_loader::PAGE;
use crate::cluster::test_reads::FoundLeader;
use crate::driver::Io;
use crate::plant;
use crate::routing::{CachedRegion, InsertMode, Inserted, RegionVerId};
use crate::task::join_all;

/// A region in a request to PD, and the store that may no longer lead it.
struct RegionToCheck {
    region: Arc<CachedRegion>,
    checks: Arc<StoreChecks>,
}

/// The leader of a cached region according to PD.
struct LeaderHint {
    region: Arc<CachedRegion>,
    /// The index of the peer.
    index: usize,
}

impl Cluster {
    /// Starts a request to PD, unless one is in flight or the last one is too recent.
    pub(super) fn check_routes_at_pd(self: &Arc<Self>, io: &Io<'_>) {
        let backoff = &self.route_checks.pd_backoff;
        let is_due = backoff.lock().is_due(&LEADER_SEARCH, io.now());
        if !plant!(ChecksFloodPd => true, else is_due) {
            return;
        }
        let cluster = self.clone();
        let at_pd = &self.route_checks.at_pd;
        drop(at_pd.join(io, "check_routes", (), async move |io| {
            io.never_report_slow();
            if cluster.stores.wait_for_pd_turn(&io).await.is_ok() {
                let checked = cluster.regions_to_check(io.now());
                cluster.query_pd(&io, checked).await;
            }
        }));
    }

    /// The sorted, disjoint regions of the next request. Those with a check come first, in turns.
    /// Other regions of the same stores fill the request, so that their leaders are known before a
    /// call needs them.
    fn regions_to_check(&self, now: Instant) -> Vec<RegionToCheck> {
        let mut stores = Vec::from_iter(self.route_checks.stores.lock().values().cloned());
        stores.retain(|checks| checks.state.lock().schedule.needs_pd());
        let mut checked = Vec::new();
        for checks in &stores {
            let mut state = checks.state.lock();
            let waiting = state.schedule.start_at_pd();
            checked.extend(waiting.map(|check| checks.with_region(check.region.clone())));
        }
        let backoff = &self.route_checks.pd_backoff;
        backoff.lock().on_request(&LEADER_SEARCH, now);
        let number = self.route_checks.pd_requests.fetch_add(1, Relaxed);
        let first = number.wrapping_mul(PAGE) % checked.len().max(1);
        checked.rotate_left(first);

        let share = PAGE.saturating_sub(checked.len()) / stores.len().max(1);
        for checks in &stores {
            let cursor = &mut checks.state.lock().cursor;
            let cache = &self.regions.cache;
            let others = cache.led_by(checks.store.id(), cursor, share, now);
            checked.extend(others.into_iter().map(|region| checks.with_region(region)));
        }
        checked.truncate(PAGE);
        checked.sort_by(|one, other| one.region.start().cmp(other.region.start()));
        checked.dedup_by(|next, kept| kept.region.contains(next.region.start()));
        checked
    }

    /// Queries PD for the leaders of regions. After a failure the cache is unchanged, and a later
    /// round tries again.
    async fn query_pd(self: &Arc<Self>, io: &Io<'_>, checked: Vec<RegionToCheck>) {
        if checked.is_empty() || self.pd.is_lost() {
            return;
        }
        let loader = &self.regions;
        let once = self.call_options.for_one_attempt();
        let mut call = Call::new(io, &once, budget::UNLIMITED);
        let ranges = Vec::from_iter(checked.iter().map(|it| it.region.range().clone()));
        // The limit is doubled because some of the regions may have split.
        let scanned = self.pd.scan_regions(&mut call, &ranges, 2 * PAGE).await;

        let mut hints: BTreeMap<u64, Vec<LeaderHint>> = BTreeMap::new();
        let found = scanned.unwrap_or_default().into_iter();
        for data in found.filter_map(|it| loader.decode(it)) {
            let start = data.range.start();
            let position = ranges.partition_point(|it| it.end().is_some_and(|end| end <= start));
            let (Some(&leader), Some(RegionToCheck { region, checks })) =
                (data.known_leader(), checked.get(position))
            else {
                continue;
            };
            let has_moved = leader.store_id != checks.store.id();
            let cached = loader.cache.get(RegionVerId::of(&data.meta));
            let is_known = |it: &Arc<_>| !has_moved || has_other_leader(it, &checks.store);
            if data.range.is_empty() || cached.as_ref().is_some_and(is_known) {
                continue;
            }
            let index = cached.as_ref().and_then(|it| it.index_of(&leader));
            if let Some((region, index)) = cached.zip(index) {
                let of_store = hints.entry(checks.store.id()).or_default();
                of_store.push(LeaderHint { region, index });
                continue;
            }

            // The cache lacks this version of the region, or its leader.
            let mode = InsertMode {
                invalidate_old: true,
                from_pd_leader: true,
            };
            let inserted = loader.insert(&call, data, mode).await;
            if has_moved && matches!(inserted, Ok(Inserted::Added(_))) {
                checks.on_moved(self, io, region.id());
            }
        }
        // The checks of the other regions need no query to their replicas any more.
        let hinted = BTreeSet::from_iter(hints.values().flatten().map(|it| it.region.id()));
        for RegionToCheck { region, checks } in &checked {
            if !hinted.contains(&region.id()) {
                // Dropping the check wakes its waiters, so the lock is released first.
                let ended = checks.state.lock().schedule.end_queued(region.id());
                drop(ended);
            }
        }
        // In tasks, so that a hint to a store that hangs does not delay the next request.
        for (store, hints) in hints {
            let cluster = self.clone();
            let checks = self.route_checks.of(&self.stores.table.get_or_add(store));
            io.spawn("find_leader", move |io| async move {
                checks.confirm(&cluster, &io, hints).await;
            });
        }
    }
}

impl StoreChecks {
    fn with_region(self: &Arc<Self>, region: Arc<CachedRegion>) -> RegionToCheck {
        let checks = self.clone();
        RegionToCheck { region, checks }
    }

    /// Tests one hint with a read. Each hint that proves right allows two more tests.
    async fn confirm(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        mut hints: Vec<LeaderHint>,
    ) {
        // Otherwise one wrong hint could come first in every round.
        let first = cluster.call_options.random().below(hints.len() as u64);
        hints.rotate_left(first as usize);
        let follow = async |LeaderHint { region, index }| {
            let cached = region.leader_index();
            let found = cluster.stores.query_leader(io, &region, index).await;
            let is_leader = found == FoundLeader::Confirmed(index);
            if is_leader {
                self.switch_leader(cluster, io, &region, cached, index);
            }
            is_leader
        };
        let mut hints = hints.into_iter();
        let mut allowance = 1;
        while allowance > 0 {
            let mut tests = Vec::new();
            for hint in hints.by_ref().take(allowance) {
                tests.push(follow(hint));
            }
            let results = join_all(tests).await;
            let confirmed = results.into_iter().filter(|is_leader| *is_leader).count();
            allowance = (2 * confirmed).min(ALLOWANCE_MAX);
        }
    }
}
