//! Splits and merges regions.
//!
//! All peers know a change at once, except lagging ones. Epochs follow TiKV's rules. PD gets a
//! heartbeat at once, or later, depending on the configuration.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};
use tikv_proto::{errorpb, metapb};

use super::Region;
use super::errors::key_not_in_region;
use crate::cluster::ClusterState;
use crate::cluster::key;
use crate::cluster::mvcc::engine::Modify;
use crate::cluster::mvcc::lock::KeyLock;
use crate::cluster::types::{Access, RegionError};
use crate::cluster::types::{RegionId, StoreId};
use crate::cluster::write_options::cleanup_context;

/// The term of a new region.
const TERM_AFTER_SPLIT: u64 = 5;

impl ClusterState {
    /// Splits a region at encoded keys and returns the ids of all parts, ordered by key. The
    /// rightmost part keeps the region's id. Keys outside the region are ignored.
    pub fn split(&mut self, now_ms: u64, id: RegionId, keys: &[Bytes]) -> Vec<RegionId> {
        let Some(region) = self.regions.get(id) else {
            return Vec::new();
        };
        let mut cuts: Vec<Bytes> = keys
            .iter()
            .filter(|key| region.contains(key) && **key != region.meta.start_key)
            .cloned()
            .collect();
        cuts.sort();
        cuts.dedup();
        if cuts.is_empty() {
            return vec![id];
        }
        self.apply_unapplied(now_ms, id);
        let Some(mut rest) = self.regions.remove(id) else {
            return Vec::new();
        };
        let mut epoch = rest.epoch();
        epoch.version += cuts.len() as u64;
        rest.meta.region_epoch = Some(epoch);
        let mut parts = Vec::with_capacity(cuts.len() + 1);
        for cut in cuts {
            let mut left = Region {
                meta: metapb::Region {
                    id: self.pd.alloc_id(),
                    start_key: std::mem::replace(&mut rest.meta.start_key, cut.clone()),
                    end_key: cut.clone(),
                    ..rest.meta.clone()
                },
                leader: rest.leader,
                term: TERM_AFTER_SPLIT,
                max_ts_synced: rest.max_ts_synced,
                safe_ts: rest.safe_ts,
                peer_states: rest.peer_states.clone(),
                ..Region::default()
            };
            for peer in &mut left.meta.peers {
                peer.id = self.pd.alloc_id();
            }
            // In-memory locks move with their keys.
            let kept = rest.memory_locks.split_off(&key::Key::from_encoded(cut));
            left.memory_locks = std::mem::replace(&mut rest.memory_locks, kept);
            parts.push(left.meta.id);
            self.regions.insert(left);
        }
        parts.push(id);
        rest.buckets = None;
        self.regions.insert(rest);
        self.note_regions(now_ms, &parts);
        parts
    }

    /// Merges a region into its neighbour, which keeps its id. Returns `false` if the regions are
    /// not neighbours, if their peers are on different stores, or if the target is about to be
    /// merged itself.
    pub fn merge(&mut self, now_ms: u64, source: RegionId, target: RegionId) -> bool {
        let (Some(a), Some(b)) = (self.regions.get(source), self.regions.get(target)) else {
            return false;
        };
        let source_is_left = !a.meta.end_key.is_empty() && a.meta.end_key == b.meta.start_key;
        let source_is_right = !b.meta.end_key.is_empty() && b.meta.end_key == a.meta.start_key;
        let same_stores = a
            .meta
            .peers
            .iter()
            .all(|peer| b.peer_of_store(peer.store_id).is_some())
            && a.meta.peers.len() == b.meta.peers.len();
        let neighbours = source_is_left || source_is_right;
        if source == target || !same_stores || !neighbours || b.merging {
            return false;
        }
        self.apply_unapplied(now_ms, source);
        self.apply_unapplied(now_ms, target);
        self.resume_replication_for_merge(source, target);
        let (Some(source), Some(mut merged)) =
            (self.regions.remove(source), self.regions.remove(target))
        else {
            return false;
        };
        let mut epoch = merged.epoch();
        let prepared = source.prepared_to_merge().region_epoch;
        let source_version = prepared.map_or(0, |epoch| epoch.version);
        epoch.version = epoch.version.max(source_version) + 1;
        merged.meta.region_epoch = Some(epoch);
        if source_is_left {
            merged.meta.start_key = source.meta.start_key;
        } else {
            merged.meta.end_key = source.meta.end_key;
        }
        merged.safe_ts = merged.safe_ts.min(source.safe_ts);
        merged.read_index_safe_ts.clear();
        merged.merging = false;
        merged.buckets = None;
        // The source proposes its in-memory locks before the merge.
        for (key, lock) in source.memory_locks {
            self.engine
                .apply(Modify::PutLock(key, KeyLock::Exclusive(lock)));
        }
        let target = merged.meta.id;
        self.regions.insert(merged);
        self.end_stale_registrations(&[source.meta.id]);
        // The source's leader may have served reads at higher timestamps.
        self.forget_max_ts(now_ms, target);
        self.note_regions(now_ms, &[target]);
        true
    }

    /// Prepares a merge: nothing can be proposed to the region until it is merged or the merge is
    /// rolled back.
    pub fn prepare_merge(&mut self, now_ms: u64, id: RegionId) -> bool {
        self.change_epoch(now_ms, id, |region, epoch| {
            region.merging = true;
            region.read_index_safe_ts.clear();
            epoch.version += 1;
            epoch.conf_ver += 1;
        })
    }

    /// Rolls back a prepared merge.
    pub fn rollback_merge(&mut self, now_ms: u64, id: RegionId) -> bool {
        self.change_epoch(now_ms, id, |region, epoch| {
            region.merging = false;
            epoch.version += 1;
        })
    }

    /// The request SplitRegion. Its keys are user keys, unless they are raw.
    #[allow(deprecated)] // Older clients read the two parts from fields of their own.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn split_region(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: SplitRegionRequest,
    ) -> SplitRegionResponse {
        match self.try_split(now_ms, store, &request) {
            Ok(regions) => {
                let (left, right) = match regions.as_slice() {
                    [left, right] => (Some(left.clone()), Some(right.clone())),
                    _ => (None, None),
                };
                SplitRegionResponse {
                    left: left.map(Box::new),
                    right: right.map(Box::new),
                    regions,
                    ..SplitRegionResponse::default()
                }
            }
            Err(error) => SplitRegionResponse {
                region_error: Some(error),
                ..SplitRegionResponse::default()
            },
        }
    }

    #[allow(deprecated)] // Older clients send a single key.
    fn try_split(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &SplitRegionRequest,
    ) -> Result<Vec<metapb::Region>, RegionError> {
        // Splits are allowed on almost full disks.
        let context = cleanup_context(request.context.clone());
        let message = |message: String| {
            Box::new(errorpb::Error {
                message,
                ..errorpb::Error::default()
            })
        };
        let mut keys: Vec<Bytes> = if request.split_keys.is_empty() {
            [&request.split_key]
                .into_iter()
                .filter(|key| !key.is_empty())
                .cloned()
                .collect()
        } else {
            request.split_keys.clone()
        };
        if !request.is_raw_kv || self.config.api_version == tikv_proto::kvrpcpb::ApiVersion::V2 {
            keys = keys.iter().map(|key| key::encode(key)).collect();
        }
        keys.sort();
        let region = self.check_region(store, &context, Access::Admin)?;
        self.check_proposal(store, &context, region, 0)?;
        let id = region.meta.id;
        if keys.is_empty() {
            let peer = region.leader_peer().map_or(0, |peer| peer.id);
            return Err(message(format!(
                "\"[region {id}] {peer} no split key is specified.\""
            )));
        }
        if let Some(outside) = keys.iter().find(|key| !region.contains(key)) {
            return Err(key_not_in_region(&region.meta, outside).into());
        }
        if keys.iter().all(|key| *key == region.meta.start_key) {
            return Err(message(
                "Coprocessor no valid key found for split.".to_owned(),
            ));
        }
        let parts = self.split(now_ms, id, &keys);
        Ok(parts
            .into_iter()
            .filter_map(|id| self.regions.get(id).map(|region| region.meta.clone()))
            .collect())
    }
}
