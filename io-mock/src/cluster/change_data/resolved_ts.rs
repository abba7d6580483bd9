//! Resolved timestamps: no commit at or below one is still to come for a registration.

use std::collections::BTreeMap;

use tikv_proto::cdcpb::{ChangeDataEvent, ResolvedTs};
use tikv_proto::kvrpcpb::ApiVersion;
use tikv_proto::metapb::PeerRole;

use super::state::{ChangeData, FeedCallId, Phase, Timer};
use crate::cluster::ClusterState;
use crate::cluster::key::Key;
use crate::cluster::types::{RegionId, StoreId};

/// The first version of clients that get resolved timestamps on a multiplexed call.
const BATCHES_RESOLVED_TS: [u64; 3] = [4, 0, 8];
/// The number of regions in the first message of a request id. It has the lowest timestamps.
const FIRST_BATCH: usize = 8;
/// Each further message has so many times more regions.
const BATCH_GROWTH: usize = 4;

impl ClusterState {
    /// Sends the resolved timestamps of a store, and sets the timer for the next ones.
    pub(super) fn send_resolved_ts(&mut self, now_ms: u64, store: StoreId) {
        self.change_data.store(store).is_resolving = false;
        let watched = self.change_data.regions.iter();
        let led = watched.filter(|(_, region)| region.store == store);
        let mut regions: Vec<RegionId> = led.map(|(id, _)| *id).collect();
        if regions.is_empty() {
            return;
        }
        self.change_data.resolve_later(now_ms, store);
        if self.change_data.store(store).faults.withholds_resolved_ts {
            return;
        }
        let limit = self.resolved_ts_limit(now_ms, store);
        regions.retain(|id| self.leader_has_quorum(store, *id));
        self.change_data.resolve(&regions, limit);
    }

    /// The highest resolved timestamp that a store can send now; 0 if PD has no leader.
    fn resolved_ts_limit(&mut self, now_ms: u64, store: StoreId) -> u64 {
        if self.pd.leader().is_none() {
            return 0;
        }
        let mut ts = self.pd.next_tso(now_ms);
        if self.config.api_version == ApiVersion::V2 {
            let age_ms = self.change_data.settings.cached_ts_age_ms;
            ts = ts.saturating_sub(age_ms.saturating_mul(1 << 18));
        }
        // Async commit and 1PC calculate their commit timestamps above `max_ts`. The prewrites that
        // have done so already, and are not applied yet, have their locks in memory.
        if self.raise_max_ts(now_ms, store, ts).is_err() {
            return 0;
        }
        let in_memory = self.store(store).into_iter();
        let in_memory = in_memory.flat_map(|store| store.memory_locks.values());
        in_memory.map(|lock| lock.start_ts).fold(ts, u64::min)
    }

    /// Whether a store leads a region, and reaches a majority of its voters.
    fn leader_has_quorum(&self, store: StoreId, id: RegionId) -> bool {
        let Some(region) = self.regions.get(id).filter(|it| it.leader == Some(store)) else {
            return false;
        };
        let services = &self.change_data.stores;
        let is_isolated = |id| services.get(&id).is_some_and(|it| it.is_isolated);
        let peers = region.meta.peers.iter();
        let voters = peers.filter(|peer| peer.role() != PeerRole::Learner);
        let reached = voters.clone().map(|peer| peer.store_id).filter(|&other| {
            self.is_up(other) && (other == store || !(is_isolated(store) || is_isolated(other)))
        });
        reached.count() * 2 > voters.count()
    }
}

impl ChangeData {
    /// Sets the timer for the resolved timestamps of a store, unless it is set.
    pub(super) fn resolve_later(&mut self, now_ms: u64, store: StoreId) {
        if !std::mem::replace(&mut self.store(store).is_resolving, true) {
            let at_ms = now_ms.saturating_add(self.settings.resolved_ts_interval_ms.max(1));
            self.timers.insert((at_ms, Timer::Resolve(store)));
        }
    }

    /// Advances the initialized registrations of regions, at most to `limit`.
    fn resolve(&mut self, regions: &[RegionId], limit: u64) {
        let mut batches: BTreeMap<(FeedCallId, u64), Vec<(u64, RegionId)>> = BTreeMap::new();
        for region in regions.iter().filter_map(|id| self.regions.get(id)) {
            for id in &region.registrations {
                let Some(registration) = self.registrations.get_mut(id) else {
                    continue;
                };
                let (bounds, request) = (&registration.bounds, &registration.request);
                let call = self.calls.get(&registration.call);
                let Some(call) = call.filter(|call| call.version >= Some(BATCHES_RESOLVED_TS))
                else {
                    continue;
                };
                if !matches!(registration.phase, Phase::Initialized) {
                    continue;
                }
                let locks = region
                    .locks
                    .range(Key::from_encoded(bounds.start.clone())..);
                let locks = locks.take_while(|(key, _)| bounds.contains(key.encoded()));
                let ts = locks.map(|(_, start_ts)| *start_ts).fold(limit, u64::min);
                registration.resolved_ts = registration.resolved_ts.max(ts);
                let request_id = match call.is_multiplexed {
                    true => request.request_id,
                    false => 0,
                };
                let batch = batches.entry((registration.call, request_id)).or_default();
                batch.push((registration.resolved_ts, request.region_id));
            }
        }
        for ((call, request_id), mut resolved) in batches {
            resolved.sort_unstable();
            let (mut rest, mut size) = (resolved.as_slice(), FIRST_BATCH);
            while let Some(&(ts, _)) = rest.first() {
                let (batch, later) = rest.split_at(size.min(rest.len()));
                let regions = batch.iter().map(|(_, region)| *region).collect();
                let message = ChangeDataEvent {
                    events: Vec::new(),
                    resolved_ts: Some(ResolvedTs {
                        regions,
                        ts,
                        request_id,
                    }),
                };
                // It is dropped if the quota is used up.
                self.try_push(call, message);
                (rest, size) = (later, size * BATCH_GROWTH);
            }
        }
    }
}
