//! Sets states of a region for tests, and publishes its changes.

use super::{Buckets, PeerState, Region};
use crate::cluster::ClusterState;
use crate::cluster::types::RegionId;
use bytes::Bytes;
use tikv_proto::metapb;

impl ClusterState {
    /// Starts or ends the flashback of a region. In flashback only reads below `start_ts` are
    /// served. The data does not change.
    pub fn set_flashback(&mut self, now_ms: u64, id: RegionId, start_ts: Option<u64>) {
        self.apply_unapplied(now_ms, id);
        if let Some(region) = self.regions.get_mut(id) {
            region.meta.is_in_flashback = start_ts.is_some();
            region.meta.flashback_start_ts = start_ts.unwrap_or_default();
            // As in TiKV, in-memory pessimistic locks are lost.
            region.memory_locks.clear();
        }
        self.count_log_entry(id);
        if self.config.immediate_region_heartbeat {
            self.send_region_heartbeat(id);
        }
    }

    /// Sets whether a split has been proposed. Replicas cannot get a read index then.
    pub fn set_splitting(&mut self, id: RegionId, splitting: bool) {
        if let Some(region) = self.regions.get_mut(id) {
            region.splitting = splitting;
        }
    }

    /// Sets the buckets of a region at encoded keys, with a new version. Without keys the region
    /// has no buckets. The leader reports buckets to PD, but not their removal.
    pub fn set_buckets(&mut self, id: RegionId, keys: &[Bytes]) {
        let Some(region) = self.regions.get_mut(id) else {
            return;
        };
        if keys.is_empty() {
            region.buckets = None;
            return;
        }
        // The term comes first, so that the versions of a new leader are higher.
        let version = match region.buckets_version >> 32 == region.term {
            true => region.buckets_version + 1,
            false => region.term << 32,
        };
        let mut inside: Vec<Bytes> = keys
            .iter()
            .filter(|key| region.contains(key) && **key != region.meta.start_key)
            .cloned()
            .collect();
        inside.sort();
        inside.dedup();
        let mut keys = vec![region.meta.start_key.clone()];
        keys.append(&mut inside);
        keys.push(region.meta.end_key.clone());
        region.buckets_version = version;
        region.buckets = Some(Buckets { version, keys });
        if self.config.immediate_region_heartbeat {
            self.send_region_heartbeat(id);
        }
    }

    /// Raises the safe timestamp of a region. It does not change while a merge is prepared.
    pub fn set_safe_ts(&mut self, id: RegionId, safe_ts: u64) {
        if let Some(region) = self.regions.get_mut(id).filter(|region| !region.merging) {
            region.safe_ts = region.safe_ts.max(safe_ts);
            for state in region.peer_states.values_mut() {
                state.safe_ts_reset = false;
            }
            region
                .peer_states
                .retain(|_, state| *state != PeerState::default());
        }
    }

    /// Sends a region heartbeat to PD, if the region has a leader.
    pub fn send_region_heartbeat(&mut self, id: RegionId) -> bool {
        self.regions
            .get(id)
            .is_some_and(|region| self.pd.heartbeat(region))
    }

    pub(in crate::cluster) fn change_epoch(
        &mut self,
        now_ms: u64,
        id: RegionId,
        change: impl FnOnce(&mut Region, &mut metapb::RegionEpoch),
    ) -> bool {
        let Some(region) = self.regions.get_mut(id) else {
            return false;
        };
        let mut epoch = region.epoch();
        change(region, &mut epoch);
        region.meta.region_epoch = Some(epoch);
        self.note_regions(now_ms, &[id]);
        true
    }

    pub(in crate::cluster) fn note_regions(&mut self, _now_ms: u64, ids: &[RegionId]) {
        self.end_stale_registrations(ids);
        for &id in ids {
            self.count_log_entry(id);
        }
        if self.config.immediate_region_heartbeat {
            for &id in ids {
                self.send_region_heartbeat(id);
            }
        }
    }
}
