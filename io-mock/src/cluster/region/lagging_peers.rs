//! Lagging peers: replicas that do not apply new log entries for a while.
//!
//! A lagging peer keeps the region as it knew it, and a copy of its data. It misses values and
//! locks written since, and still has locks removed since. It serves stale reads up to its old safe
//! timestamp. A [read that needs the leader's read index](super::replica_read) resumes replication,
//! because TiKV lets such a read wait until the peer has caught up; if the peer is
//! [blocked](ClusterState::block_replica_reads), the read waits here too.
//!
//! Replication also resumes when a peer must have applied everything: to lead, to be merged, or to
//! take a snapshot. A store does not know the new regions of a split that its peer has not applied.
//!
//! As a fault this is safe at any time and for any number of peers, whatever happens to the region
//! meanwhile. Call [`ClusterState::resume_replication`] to end it.

use bytes::Bytes;
use tikv_core::wire::Command;

use super::Region;
use super::errors::{deadline_exceeded, read_index_not_ready};
use crate::cluster::ClusterState;
use crate::cluster::mvcc::engine::Engine;
use crate::cluster::types::{RegionError, RegionId, StoreId, WaiterId};

/// A peer that does not apply new log entries.
#[derive(Clone, Debug)]
pub struct LaggingPeer {
    /// The region as the peer knows it.
    pub region: Region,
    /// The region's data as the peer has it.
    pub(in crate::cluster) data: Engine,
    /// Number of log entries that the peer has not applied.
    pub entries: u64,
    /// Reads that need the missing entries wait.
    pub blocked: bool,
}

/// A replica that misses this many entries rejects reads instead of letting them wait.
const LOG_GAP_MAX: u64 = 100;

/// The reads that wait for blocked peers.
#[derive(Clone, Debug, Default)]
pub(in crate::cluster) struct PendingReplicaReads {
    /// Number of blocked peers.
    blocked_peers: usize,
    /// The current request has reached a blocked peer.
    is_blocked: bool,
    reads: Vec<PendingReplicaRead>,
}

/// A read that waits for a blocked peer.
#[derive(Clone, Debug)]
pub(crate) struct PendingReplicaRead {
    pub(crate) id: WaiterId,
    pub(crate) store: StoreId,
    region: RegionId,
    /// The arrival time of the request.
    pub(crate) since_ms: u64,
    pub(crate) command: Command,
}

impl ClusterState {
    /// Stops the replication to the peer on a store, until it is resumed. Returns `false` if the
    /// store has no peer of the region, or leads it.
    pub fn pause_replication(&mut self, id: RegionId, store: StoreId) -> bool {
        let Some(region) = self.region_as_seen_by(store, id) else {
            return false;
        };
        if self.is_lagging(store, id) {
            return true;
        }
        if region.leader == Some(store) || region.peer_of_store(store).is_none() {
            return false;
        }
        let region = region.clone();
        self.freeze_peer(store, region);
        true
    }

    /// Pauses replication, also for reads that need the missing entries. Such a read waits until
    /// replication is resumed, the peer leads, or its store stops;
    /// `request::take_finished_waits` returns its response. A caller
    /// that cannot wait gets the error "deadline exceeded".
    pub fn block_replica_reads(&mut self, id: RegionId, store: StoreId) -> bool {
        let paused = self.pause_replication(id, store);
        if let Some(peer) = self.lagging_peer_mut(store, id)
            && !std::mem::replace(&mut peer.blocked, true)
        {
            self.pending_reads.blocked_peers += 1;
        }
        paused
    }

    /// Pauses replication and adds log entries without effect to the lag.
    pub fn add_log_gap(&mut self, id: RegionId, store: StoreId, entries: u64) -> bool {
        let paused = self.pause_replication(id, store);
        if let Some(peer) = self.lagging_peer_mut(store, id) {
            peer.entries += entries;
        }
        paused
    }

    /// Resumes the replication to all peers on a store. They apply all missing entries at once.
    pub fn resume_replication(&mut self, store: StoreId) {
        while let Some(id) = self.first_lagging_peer(store) {
            self.remove_lagging_peer(store, id);
        }
    }

    /// Resumes the replication to one peer, and to other peers on the store whose regions overlap
    /// with its present range after merges and splits.
    pub fn resume_replication_of(&mut self, id: RegionId, store: StoreId) {
        if self.is_lagging(store, id) {
            self.resume_replication_around(id, store);
        }
    }

    /// The lagging peers, each with the number of entries it has not applied.
    pub fn lagging_peers(&self) -> impl Iterator<Item = (RegionId, StoreId, u64)> {
        self.stores.iter().flat_map(|(&store, it)| {
            let peers = it.lagging_peers.iter();
            peers.map(move |(&id, peer)| (id, store, peer.entries))
        })
    }

    /// Makes a store know the present state of a region, and of all regions that overlap with it.
    pub(in crate::cluster) fn resume_replication_around(&mut self, id: RegionId, store: StoreId) {
        if !self.has_lagging_peers() {
            return;
        }
        let mut to_do = vec![id];
        while let Some(id) = to_do.pop() {
            let old = self.remove_lagging_peer(store, id);
            // A merged region no longer exists; the region that has its range now must be known
            // too.
            let start = old.map(|old| old.meta.start_key);
            let successor = || self.regions.find(start.as_ref()?);
            let Some(region) = self.regions.get(id).or_else(successor) else {
                continue;
            };
            let (id, meta) = (region.meta.id, &region.meta);
            let peers = self
                .store(store)
                .into_iter()
                .flat_map(|it| &it.lagging_peers);
            let overlapping = peers.filter(|(other, peer)| {
                **other == id || overlap(&peer.region, &meta.start_key, &meta.end_key)
            });
            to_do.extend(overlapping.map(|(id, _)| *id));
        }
    }

    /// Prepares a merge: all peers of the source apply everything. Where the target's peer lags,
    /// the source's peer stays instead, in the state before the merge, until the target's peer has
    /// caught up.
    pub(in crate::cluster) fn resume_replication_for_merge(
        &mut self,
        source: RegionId,
        target: RegionId,
    ) {
        if !self.has_lagging_peers() {
            return;
        }
        let Some(region) = self.regions.get(source) else {
            return;
        };
        let stores: Vec<StoreId> = region.meta.peers.iter().map(|peer| peer.store_id).collect();
        let prepared = Region {
            meta: region.prepared_to_merge(),
            merging: true,
            // The merged region accepts writes at once, so the old leader must not serve reads.
            leader: None,
            ..region.clone()
        };
        for store in stores {
            if !self.is_lagging(store, target) {
                self.resume_replication_around(target, store);
                self.resume_replication_around(source, store);
                continue;
            }
            // The store may not know the source yet, if a split has not been applied there.
            let is_up_to_date =
                !self.is_lagging(store, source) && self.region_as_seen_by(store, source).is_some();
            if is_up_to_date {
                self.freeze_peer(store, prepared.clone());
            }
        }
    }

    /// Counts a log entry that lagging peers do not apply.
    pub(in crate::cluster) fn count_log_entry(&mut self, id: RegionId) {
        for store in self.stores.values_mut() {
            if let Some(peer) = store.lagging_peers.get_mut(&id) {
                peer.entries += 1;
            }
        }
    }

    /// The region as the peer on a store knows it. `None` if the store does not know it yet.
    pub(in crate::cluster) fn region_as_seen_by(
        &self,
        store: StoreId,
        id: RegionId,
    ) -> Option<&Region> {
        let region = self.regions.get(id);
        let Some(served) = self.stores.get(&store) else {
            return region;
        };
        if let Some(peer) = served.lagging_peers.get(&id) {
            return Some(&peer.region);
        }
        region.filter(|Region { meta, .. }| {
            let mut lagging = served.lagging_peers.values();
            !lagging.any(|peer| overlap(&peer.region, &meta.start_key, &meta.end_key))
        })
    }

    /// The data of the peer on a store whose region contains an encoded key.
    pub(in crate::cluster) fn engine_of(&self, store: StoreId, encoded: &[u8]) -> &Engine {
        let peer = self.store(store).and_then(|it| it.lagging_peer_at(encoded));
        peer.map_or(&self.engine, |peer| &peer.data)
    }

    /// Whether the peer on a store lags.
    pub(in crate::cluster) fn is_lagging(&self, store: StoreId, id: RegionId) -> bool {
        let store = self.stores.get(&store);
        store.is_some_and(|store| store.lagging_peers.contains_key(&id))
    }

    fn has_lagging_peers(&self) -> bool {
        let mut stores = self.stores.values();
        stores.any(|store| !store.lagging_peers.is_empty())
    }

    pub(in crate::cluster) fn lagging_peer_mut(
        &mut self,
        store: StoreId,
        id: RegionId,
    ) -> Option<&mut LaggingPeer> {
        self.stores.get_mut(&store)?.lagging_peers.get_mut(&id)
    }

    /// Makes a replica apply what its leader has applied, for a read that needs it.
    pub(in crate::cluster) fn wait_for_apply(
        &mut self,
        store: StoreId,
        id: RegionId,
    ) -> Result<(), RegionError> {
        let Some(peer) = self.lagging_peer_mut(store, id) else {
            return Ok(());
        };
        if peer.entries >= LOG_GAP_MAX {
            let reason = "applied index fail behind read index too long";
            return Err(read_index_not_ready(id, reason).into());
        }
        if peer.entries > 0 && peer.blocked {
            self.pending_reads.is_blocked = true;
            return Err(deadline_exceeded().into());
        }
        if !peer.blocked {
            self.resume_replication_of(id, store);
        }
        Ok(())
    }

    /// Whether a request may reach a blocked peer.
    pub(crate) fn has_blocked_replicas(&self) -> bool {
        self.pending_reads.blocked_peers > 0
    }

    /// Whether a request has reached a blocked peer since the last call.
    pub(crate) fn take_blocked(&mut self) -> bool {
        std::mem::take(&mut self.pending_reads.is_blocked)
    }

    /// Keeps a read until its peer is no longer blocked.
    pub(crate) fn add_pending_read(
        &mut self,
        now_ms: u64,
        store: StoreId,
        region: RegionId,
        command: Command,
    ) -> WaiterId {
        let id = self.lock_waits.next_waiter_id();
        self.pending_reads.reads.push(PendingReplicaRead {
            id,
            store,
            region,
            since_ms: now_ms,
            command,
        });
        id
    }

    /// Takes the reads that can go on, in the order of their arrival.
    pub(crate) fn take_ready_reads(&mut self) -> Vec<PendingReplicaRead> {
        // This runs after every event, and there rarely is a read.
        if self.pending_reads.reads.is_empty() {
            return Vec::new();
        }
        let reads = std::mem::take(&mut self.pending_reads.reads);
        let (blocked, ready) = reads.into_iter().partition(|read| self.is_pending(read));
        self.pending_reads.reads = blocked;
        ready
    }

    /// Whether a read can go on.
    pub(in crate::cluster) fn has_ready_reads(&self) -> bool {
        let mut reads = self.pending_reads.reads.iter();
        reads.any(|read| !self.is_pending(read))
    }

    fn is_pending(&self, read: &PendingReplicaRead) -> bool {
        let Some(store) = self.stores.get(&read.store) else {
            return false;
        };
        let peer = store.lagging_peers.get(&read.region);
        store.up && peer.is_some_and(|peer| peer.blocked && peer.entries < LOG_GAP_MAX)
    }

    fn freeze_peer(&mut self, store: StoreId, mut region: Region) {
        let Some(served) = self.stores.get_mut(&store) else {
            return;
        };
        region.memory_locks.clear();
        region.unapplied_writes.clear();
        let meta = &region.meta;
        let peer = LaggingPeer {
            entries: 0,
            blocked: false,
            data: self.engine.copy_range(&meta.start_key, &meta.end_key),
            region,
        };
        served.lagging_peers.insert(peer.region.meta.id, peer);
    }

    fn remove_lagging_peer(&mut self, store: StoreId, id: RegionId) -> Option<Region> {
        let peer = self.stores.get_mut(&store)?.lagging_peers.remove(&id)?;
        self.pending_reads.blocked_peers -= usize::from(peer.blocked);
        Some(peer.region)
    }

    fn first_lagging_peer(&self, store: StoreId) -> Option<RegionId> {
        self.store(store)?.lagging_peers.keys().next().copied()
    }
}

fn overlap(region: &Region, start: &Bytes, end: &Bytes) -> bool {
    let meta = &region.meta;
    (end.is_empty() || meta.start_key < *end) && (meta.end_key.is_empty() || *start < meta.end_key)
}
