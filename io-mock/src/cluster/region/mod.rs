//! Regions: their ranges, epochs, peers and leaders.
//!
//! All peers of a region know its changes at once, except lagging ones. PD
//! has its own information about regions.

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod checks;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod errors;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod in_memory_pessimistic_locks;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod joint_consensus;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod lagging_peers;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod leadership;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod membership;
mod planted;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod replica_read;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod resolved_ts;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod split_merge;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod state;

use super::mvcc::engine::RawChange;
use super::mvcc::write_batch::WriteBatch;
use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_proto::metapb;

pub use super::types::{PeerId, RegionId, StoreId};

use self::in_memory_pessimistic_locks::MemoryLocks;

/// The state of a region.
#[derive(Clone, Debug, Default)]
pub struct Region {
    /// Id, encoded range, epoch and peers.
    pub meta: metapb::Region,
    /// The leader's store; `None` during an election.
    pub leader: Option<StoreId>,
    /// Raft term.
    pub term: u64,
    /// The leader's store has synced `max_ts` with PD since it became the leader.
    pub max_ts_synced: bool,
    /// The region is about to be merged: nothing can be proposed.
    pub merging: bool,
    /// A split has been proposed: replicas cannot get a read index.
    pub splitting: bool,
    /// The leader is being transferred: nothing can be proposed.
    pub transferring: bool,
    /// The region is in unsafe recovery: nothing is served.
    pub recovering: bool,
    /// Followers serve stale reads up to this timestamp.
    pub safe_ts: u64,
    /// By store: the highest version for which the leader has confirmed that the follower has all
    /// data.
    pub read_index_safe_ts: BTreeMap<StoreId, u64>,
    /// The buckets, as the leader knows them.
    pub buckets: Option<Buckets>,
    /// The last version of the buckets.
    pub buckets_version: u64,
    /// Abnormal states of peers, by store.
    pub peer_states: BTreeMap<StoreId, PeerState>,
    /// The apply of proposed writes is paused.
    pub holds_writes: bool,
    /// Writes that have been proposed, but not applied, in order.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub unapplied_writes: Vec<UnappliedWrite>,
    /// In-memory pessimistic locks of the leader.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub memory_locks: MemoryLocks,
}

/// The abnormal conditions of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerState {
    /// Its safe timestamp does not advance beyond this one.
    pub safe_ts_stuck: Option<u64>,
    /// Its store has restarted, and the leader has not sent the safe timestamp since.
    pub safe_ts_reset: bool,
    /// It has been created, but has no data yet.
    pub uninitialized: bool,
    /// It is applying a snapshot.
    pub applying_snapshot: bool,
    /// It was a witness and has no data yet.
    pub wait_data: bool,
    /// The leader has not heard from it for a long time and reports it to PD as down.
    pub down: bool,
}

impl PeerState {
    /// Whether the leader reports it to PD as pending, because it needs a snapshot.
    pub fn is_pending(&self) -> bool {
        self.uninitialized || self.applying_snapshot
    }
}

/// The buckets of a region: its subranges, for coprocessor requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Buckets {
    /// The version, which rises with the leader's term and with every change.
    pub version: u64,
    /// Encoded bounds of the buckets, including those of the region.
    pub keys: Vec<Bytes>,
}

impl Region {
    /// The region's epoch; every region has one.
    pub fn epoch(&self) -> metapb::RegionEpoch {
        self.meta.region_epoch.unwrap_or_default()
    }

    /// The peer on a store.
    pub fn peer_of_store(&self, store: StoreId) -> Option<&metapb::Peer> {
        self.meta.peers.iter().find(|peer| peer.store_id == store)
    }

    /// The leader's peer.
    pub fn leader_peer(&self) -> Option<&metapb::Peer> {
        self.peer_of_store(self.leader?)
    }

    /// The state of the peer on a store.
    pub fn peer_state(&self, store: StoreId) -> PeerState {
        self.peer_states.get(&store).cloned().unwrap_or_default()
    }

    pub(super) fn set_peer_state(&mut self, store: StoreId, state: PeerState) {
        match state == PeerState::default() {
            true => self.peer_states.remove(&store),
            false => self.peer_states.insert(store, state),
        };
    }

    /// Removes the peer on a store with its state, which a later peer there must not inherit.
    fn remove_peer(&mut self, store: StoreId) {
        self.meta.peers.retain(|peer| peer.store_id != store);
        self.peer_states.remove(&store);
        self.read_index_safe_ts.remove(&store);
    }

    /// The region's metadata after the merge has been prepared.
    pub(super) fn prepared_to_merge(&self) -> metapb::Region {
        let mut epoch = self.epoch();
        if !self.merging {
            epoch.version += 1;
            epoch.conf_ver += 1;
        }
        metapb::Region {
            region_epoch: Some(epoch),
            ..self.meta.clone()
        }
    }

    /// The safe timestamp of the peer on a store: it serves stale reads up to this timestamp. 0
    /// while it applies a snapshot.
    pub fn safe_ts_on(&self, store: StoreId) -> u64 {
        let state = self.peer_states.get(&store);
        match state {
            Some(state) if state.safe_ts_reset || state.applying_snapshot => 0,
            Some(state) => state
                .safe_ts_stuck
                .map_or(self.safe_ts, |ts| ts.min(self.safe_ts)),
            None => self.safe_ts,
        }
    }

    /// Whether the peer on a store has all data that a read at a version can see, so that no read
    /// index is needed.
    pub fn has_all_data_up_to(&self, store: StoreId, ts: u64) -> bool {
        let confirmed = self
            .read_index_safe_ts
            .get(&store)
            .copied()
            .unwrap_or_default();
        ts != 0 && ts <= self.safe_ts_on(store).max(confirmed)
    }

    /// Whether an encoded key is in the region.
    pub fn contains(&self, encoded: &[u8]) -> bool {
        encoded >= self.meta.start_key.as_ref()
            && (self.meta.end_key.is_empty() || encoded < self.meta.end_key.as_ref())
    }
}

/// All regions, by id and by start key. They cover the whole key space without overlap.
#[derive(Clone, Debug, Default)]
pub struct RegionMap {
    by_id: BTreeMap<RegionId, Region>,
    by_start: BTreeMap<Bytes, RegionId>,
}

impl RegionMap {
    /// A region by its id.
    pub fn get(&self, id: RegionId) -> Option<&Region> {
        self.by_id.get(&id)
    }

    /// A region by its id, mutable. Do not change its range.
    pub fn get_mut(&mut self, id: RegionId) -> Option<&mut Region> {
        self.by_id.get_mut(&id)
    }

    /// The region that contains an encoded key.
    pub fn find(&self, encoded: &[u8]) -> Option<&Region> {
        let (_, id) = self
            .by_start
            .range::<[u8], _>((
                std::ops::Bound::Unbounded,
                std::ops::Bound::Included(encoded),
            ))
            .next_back()?;
        self.by_id.get(id).filter(|region| region.contains(encoded))
    }

    /// Regions that start at or after an encoded key.
    pub fn starting_at(&self, encoded: &[u8]) -> impl Iterator<Item = &Region> {
        let bounds = (
            std::ops::Bound::Included(encoded),
            std::ops::Bound::Unbounded,
        );
        self.by_start
            .range::<[u8], _>(bounds)
            .filter_map(|(_, id)| self.by_id.get(id))
    }

    /// Regions that start before an encoded key, the nearest first.
    pub fn left_neighbours(&self, encoded: &[u8]) -> impl Iterator<Item = &Region> {
        let bounds = (
            std::ops::Bound::Unbounded,
            std::ops::Bound::Excluded(encoded),
        );
        self.by_start
            .range::<[u8], _>(bounds)
            .rev()
            .filter_map(|(_, id)| self.by_id.get(id))
    }

    /// All regions, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = &Region> {
        self.by_start.values().filter_map(|id| self.by_id.get(id))
    }

    /// All region ids in order.
    pub fn ids(&self) -> impl Iterator<Item = RegionId> {
        self.by_id.keys().copied()
    }

    /// The ids of the regions whose leader is on a store.
    pub(crate) fn led_by(&self, store: StoreId) -> Vec<RegionId> {
        let led = self.iter().filter(|region| region.leader == Some(store));
        led.map(|region| region.meta.id).collect()
    }

    /// Number of regions.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether there are no regions.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Adds a region, or replaces the one with the same id.
    pub fn insert(&mut self, region: Region) {
        self.remove(region.meta.id);
        self.by_start
            .insert(region.meta.start_key.clone(), region.meta.id);
        self.by_id.insert(region.meta.id, region);
    }

    /// Removes a region.
    pub fn remove(&mut self, id: RegionId) -> Option<Region> {
        let region = self.by_id.remove(&id)?;
        if self.by_start.get(&region.meta.start_key) == Some(&id) {
            self.by_start.remove(&region.meta.start_key);
        }
        Some(region)
    }
}

/// A write that has been proposed, but not applied.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub struct UnappliedWrite {
    pub(in crate::cluster) store: StoreId,
    pub(in crate::cluster) changes: WriteBatch,
    pub(in crate::cluster) raw: Vec<RawChange>,
}
