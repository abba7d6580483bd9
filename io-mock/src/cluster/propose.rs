//! The checks before a write is proposed: queues, disks, merges, and the size of the log entry.

use tikv_proto::kvrpcpb::{Context, DiskFullOpt};
use tikv_proto::metapb::PeerRole;

use super::ClusterState;
use super::region::Region;
use super::region::errors::{disk_full, entry_too_large, proposal_in_merging_mode, unknown_leader};
use super::store::DiskUsage;
use super::types::RegionError;
use super::types::StoreId;

/// Maximum size of a Raft entry.
const ENTRY_SIZE_MAX: usize = 8 * 1024 * 1024;
/// Size of an entry without changes.
const ENTRY_OVERHEAD: usize = 22;
/// Size of a change without its key and value.
const CHANGE_OVERHEAD: usize = 16;

/// Size of a key with its value in an entry.
pub(super) fn pair_size(key: usize, value: usize) -> usize {
    key + value + CHANGE_OVERHEAD
}

impl ClusterState {
    /// Fails if changes of this size cannot be proposed. The checks have the same order as in TiKV.
    pub(super) fn check_proposal(
        &self,
        store: StoreId,
        context: &Context,
        region: &Region,
        changes: usize,
    ) -> Result<(), RegionError> {
        let id = region.meta.id;
        self.check_queue(store)?;
        self.check_disks(store, context, region)?;
        if region.merging {
            let peer_id = region.peer_of_store(store).map_or(0, |peer| peer.id);
            return Err(proposal_in_merging_mode(id, peer_id).into());
        }
        self.check_observers(store)?;
        let size = changes + ENTRY_OVERHEAD;
        if size > ENTRY_SIZE_MAX {
            return Err(entry_too_large(id, size as u64).into());
        }
        if region.transferring {
            return Err(unknown_leader(id).into());
        }
        Ok(())
    }

    /// Checks the leader's disk, then whether a majority of the peers has space.
    fn check_disks(
        &self,
        store: StoreId,
        context: &Context,
        region: &Region,
    ) -> Result<(), RegionError> {
        let disk = |store: StoreId| {
            let store = self.stores.get(&store);
            store.map(|store| store.disk).unwrap_or_default()
        };
        let own = disk(store);
        let allowed = context.disk_full_opt();
        let full = |stores: Vec<StoreId>| {
            let reason = format!(
                "propose failed: tikv disk full, cmd diskFullOpt={allowed:?}, leader \
                 diskUsage={own:?}"
            );
            Err(disk_full(stores, reason).into())
        };
        let passes = match own {
            DiskUsage::Normal => true,
            DiskUsage::AlmostFull => allowed != DiskFullOpt::NotAllowedOnFull,
            DiskUsage::AlreadyFull => false,
        };
        if !passes {
            return full(vec![store]);
        }
        let voters: Vec<StoreId> = region
            .meta
            .peers
            .iter()
            .filter(|peer| peer.role() != PeerRole::Learner)
            .map(|peer| peer.store_id)
            .collect();
        let others = voters.iter().copied().filter(|&other| other != store);
        let (no_room, room): (Vec<StoreId>, Vec<StoreId>) =
            others.partition(|&other| disk(other) != DiskUsage::Normal);
        // The leader's disk has been checked, so it counts for the majority.
        let majority = |count: usize| count * 2 > voters.len();
        if majority(room.len() + 1) {
            return Ok(());
        }
        // Commands that are allowed on almost full disks count the stores with such disks too.
        let almost = no_room
            .iter()
            .filter(|&&other| disk(other) == DiskUsage::AlmostFull);
        if allowed == DiskFullOpt::AllowedOnAlmostFull && majority(room.len() + 1 + almost.count())
        {
            return Ok(());
        }
        full(no_room)
    }
}
