//! Which reads a follower or learner can serve.
//!
//! Stale reads are served up to the peer's safe timestamp. For other reads the peer gets a read
//! index from the leader and waits until it has applied the log up to there. A [lagging
//! peer](super::lagging_peers) catches up at once for that, unless it is blocked or misses too many
//! entries.

use tikv_proto::kvrpcpb::{Context, IsolationLevel};
use tikv_proto::metapb;

use super::errors::{
    data_is_not_ready, disk_full, is_witness, not_leader, read_index_not_ready,
    region_not_initialized, unknown_leader,
};
use super::{PeerState, Region, planted};
use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::key::Key;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::LockCheck;
use crate::cluster::read_request::ReadRequest;
use crate::cluster::types::{Access, DiskUsage, RegionError};
use crate::cluster::types::{RegionId, StoreId};

impl ClusterState {
    /// Fails if a replica cannot get a read index.
    pub(in crate::cluster) fn check_read_index(
        &self,
        store: StoreId,
        known: &Region,
    ) -> Result<(), RegionError> {
        let id = known.meta.id;
        // The leader knows the present region. A merged region has no leader.
        let region = self.regions.get(id);
        if region.is_some_and(|region| region.splitting) {
            return Err(read_index_not_ready(id, "can not read index due to split").into());
        }
        if known.merging || region.is_some_and(|region| region.merging) {
            return Err(read_index_not_ready(id, "can not read index due to merge").into());
        }
        let disk = self.stores.get(&store).map(|store| store.disk);
        if disk.is_some_and(|disk| disk != DiskUsage::Normal) {
            let reason = "reject follower read request when self disk is full".to_owned();
            return Err(disk_full(vec![store], reason).into());
        }
        if region.is_none_or(|region| region.leader.is_none()) {
            return Err(unknown_leader(id).into());
        }
        Ok(())
    }

    /// Gets a read index for a replica read. The read raises `max_ts` on the leader's store and
    /// fails if the leader has an in-memory lock that blocks it. Then the replica applies the log.
    /// Nothing happens if the replica is known to have all data.
    pub(in crate::cluster) fn read_index(
        &mut self,
        now_ms: u64,
        store: StoreId,
        plan: &ReadRequest<'_>,
        meets_lock: impl FnOnce(&Self, StoreId, &LockCheck<'_>) -> Result<(), MvccError>,
    ) -> Result<(), CommandError> {
        if !plan.context.replica_read {
            return Ok(());
        }
        let access = Access::Read(Some(plan.ts));
        let region = self.check_region(store, plan.context, access)?;
        if !must_ask(store, plan.context, region, Some(plan.ts)) {
            return Ok(());
        }
        let id = region.meta.id;
        let leader = self.regions.get(id).and_then(|region| region.leader);
        // Only isolation level SI checks locks.
        let minds_locks = plan.context.isolation_level() == IsolationLevel::Si;
        if let Some(leader) = leader.filter(|_| minds_locks) {
            self.raise_max_ts(now_ms, leader, plan.ts)?;
            meets_lock(self, leader, &leader_rules(plan))?;
            self.note_confirmed(leader, store, id, plan.ts);
        }
        Ok(self.wait_for_apply(store, id)?)
    }

    /// Gets a read index for a read without a version.
    pub(in crate::cluster) fn read_index_unversioned(
        &mut self,
        store: StoreId,
        context: &Context,
    ) -> Result<(), RegionError> {
        if !context.replica_read {
            return Ok(());
        }
        let region = self.check_region(store, context, Access::Read(None))?;
        if !must_ask(store, context, region, None) {
            return Ok(());
        }
        let id = region.meta.id;
        self.wait_for_apply(store, id)
    }

    /// Records that a replica has all data up to the version of a confirmed read. Only if no
    /// prewrite was in progress in the whole region, and the replica does not lag.
    fn note_confirmed(&mut self, leader: StoreId, store: StoreId, id: RegionId, ts: u64) {
        if ts == u64::MAX || self.is_lagging(store, id) {
            return;
        }
        let Some(region) = self.regions.get(id).filter(|region| !region.merging) else {
            return;
        };
        let start = Key::from_encoded(region.meta.start_key.clone());
        let mut locks = self
            .store(leader)
            .into_iter()
            .flat_map(|leader| leader.memory_locks.range(start.clone()..));
        if locks.any(|(key, _)| region.contains(key.encoded())) {
            return;
        }
        if let Some(region) = self.regions.get_mut(id) {
            let confirmed = region.read_index_safe_ts.entry(store).or_default();
            *confirmed = ts.max(*confirmed);
        }
    }

    /// Changes the state of the peer on a store. Returns `false` if there is no such peer.
    pub fn set_peer_state(
        &mut self,
        id: RegionId,
        store: StoreId,
        change: impl FnOnce(&mut PeerState),
    ) -> bool {
        let Some(region) = self.regions.get_mut(id) else {
            return false;
        };
        if region.peer_of_store(store).is_none() {
            return false;
        }
        let mut state = region.peer_state(store);
        let was_whole = !state.applying_snapshot;
        let told = (state.down, state.is_pending());
        change(&mut state);
        let is_news = told != (state.down, state.is_pending()) && region.leader.is_some();
        if was_whole == state.applying_snapshot {
            region.read_index_safe_ts.remove(&store);
        }
        region.set_peer_state(store, state.clone());
        if let Some(behind) = self.lagging_peer_mut(store, id) {
            behind.region.set_peer_state(store, state);
        }
        if is_news && self.config.immediate_region_heartbeat {
            self.send_region_heartbeat(id);
        }
        true
    }
}

/// Whether a request is a stale read. Version 0 is not allowed for stale reads.
fn is_stale(context: &Context, ts: Option<u64>) -> bool {
    context.stale_read && ts != Some(0)
}

/// Whether a follower can serve a read without the leader. Fails for a stale read above the safe
/// timestamp.
pub(in crate::cluster) fn can_serve_locally(
    store: StoreId,
    region: &Region,
    peer: &metapb::Peer,
    context: &Context,
    access: Access,
) -> Result<bool, RegionError> {
    let Access::Read(ts) = access else {
        return Ok(false);
    };
    let stale = is_stale(context, ts);
    let asked = stale || context.replica_read;
    if !asked || region.peer_state(store).uninitialized {
        return Ok(false);
    }
    let result = match ts {
        Some(ts) if region.has_all_data_up_to(store, ts) => Ok(true),
        Some(_) if stale => {
            let safe_ts = region.safe_ts_on(store);
            Err(data_is_not_ready(region.meta.id, peer.id, safe_ts).into())
        }
        // Raw data has no versions, so any state is old enough.
        None if stale => Ok(true),
        Some(_) | None => Ok(false),
    };
    planted::local_read(result)
}

/// Fails if a follower cannot serve the request at all.
pub(in crate::cluster) fn check_replica(
    store: StoreId,
    region: &Region,
    peer: &metapb::Peer,
    context: &Context,
    access: Access,
) -> Result<(), RegionError> {
    let asked = match access {
        Access::Read(ts) => is_stale(context, ts) || context.replica_read,
        Access::ReadLeader | Access::Write | Access::Admin => false,
    };
    if !asked {
        return Err(not_leader(region).into());
    }
    check_has_data(store, region, peer)?;
    let state = region.peer_state(store);
    if state.uninitialized {
        return Err(region_not_initialized(region.meta.id).into());
    }
    if state.applying_snapshot {
        return Err(applying_snapshot(peer).into());
    }
    Ok(())
}

/// Fails if the peer has no data.
pub(in crate::cluster) fn check_has_data(
    store: StoreId,
    region: &Region,
    peer: &metapb::Peer,
) -> Result<(), RegionError> {
    if peer.is_witness || region.peer_state(store).wait_data {
        return Err(is_witness(region.meta.id).into());
    }
    Ok(())
}

/// Whether a replica needs a read index, because it may not have all data.
fn must_ask(store: StoreId, context: &Context, region: &Region, ts: Option<u64>) -> bool {
    let stale = is_stale(context, ts);
    let complete = ts.is_some_and(|ts| region.has_all_data_up_to(store, ts));
    let is_behind = !complete && region.leader != Some(store);
    planted::needs_read_index(context.replica_read && !stale && is_behind)
}

/// The leader does not get the list of locks that the read may ignore, and does not know whether
/// the key is a primary.
fn leader_rules<'a>(plan: &ReadRequest<'a>) -> LockCheck<'a> {
    LockCheck {
        ts: plan.ts,
        isolation: IsolationLevel::Si,
        bypass: &[],
        access: &[],
        replica: true,
    }
}

fn applying_snapshot(peer: &metapb::Peer) -> tikv_proto::errorpb::Error {
    tikv_proto::errorpb::Error {
        message: format!("{} is applying snapshot", peer.id),
        ..tikv_proto::errorpb::Error::default()
    }
}
