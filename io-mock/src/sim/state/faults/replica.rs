//! Leaders in transfer, in unsafe recovery or without a majority; peers that lag or have not
//! applied a split; learners and witnesses.
//!
//! A region has one leader at any time. An isolated leader serves reads until its lease expires,
//! and no other leader is elected before that. Its writes reach no majority, so they are neither
//! applied nor acknowledged.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::wire::{Command, Response};
use tikv_proto::errorpb;
use tikv_proto::metapb::{self, PeerRole};

use crate::address_book::Node;
use crate::cluster::key;
use crate::cluster::region::errors::{format_epoch, region_not_found, stale_command};
use crate::cluster::region::joint_consensus::PeerChange;
use crate::cluster::region::{Region, RegionId, StoreId};
use crate::request;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::state::UnappliedSplit;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::{self, RequestRef};

const HAND_OVER: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(800);
const RECOVERY: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(3);
const ISOLATED: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(8);
const LEASE: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3);
const LAG: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(6);
const UNAPPLIED: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_secs(2);
const ROLES: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_secs(3);

impl SimState {
    pub(crate) fn inject_replica_fault(&mut self, fault: Fault) {
        let Some(region) = self.pick_region(fault) else {
            return;
        };
        match fault {
            Fault::SlowLeaderTransfer => self.start_leader_transfer(region),
            Fault::UnsafeRecovery => self.start_unsafe_recovery(region),
            Fault::StorePartition => self.isolate_store(),
            Fault::LaggingFollower => self.pause_replication(),
            Fault::LeaderBehindOnSplit => self.split_under_new_leader(region),
            Fault::MultiSplit => self.split_into_many(region),
            Fault::LearnerAndWitness => self.change_peer_role(region),
            _ => {}
        }
    }

    /// Whether a store could become leader of a region now.
    pub(crate) fn can_lead(&self, region: &Region, store: StoreId) -> bool {
        let may = |peer: &metapb::Peer| {
            let votes = matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter);
            votes && !peer.is_witness
        };
        self.cluster.is_up(store)
            && !self.faults.isolated_stores.contains(&store)
            && region.peer_of_store(store).is_some_and(may)
    }

    /// The stores, except the leader's, that could become leader.
    pub(crate) fn other_candidates(&self, region: &Region) -> Vec<StoreId> {
        let stores = region.meta.peers.iter().map(|peer| peer.store_id);
        stores
            .filter(|&store| region.leader != Some(store) && self.can_lead(region, store))
            .collect()
    }

    fn start_leader_transfer(&mut self, id: RegionId) {
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let candidates = self.other_candidates(region);
        let leads = region.leader.is_some();
        let rng = self.fault_events.rng(Fault::SlowLeaderTransfer);
        let Some(&to) = rng.choose(&candidates).filter(|_| leads) else {
            return;
        };
        let after = rng.duration(HAND_OVER);
        self.cluster.set_transferring(id, true);
        self.recorder.log(self.now, || {
            format!("the leader of r{id} transfers to s{to}")
        });
        self.recorder.hit(CoveragePoint::LeaderTransferStarted);
        let end = FaultEffect::FinishTransfer { region: id, to };
        self.schedule(after, Event::FaultEffect(end));
    }

    pub(crate) fn finish_leader_transfer(&mut self, id: RegionId, to: StoreId) {
        let now_ms = self.now_ms();
        let Some(region) = self.cluster.region(id).filter(|region| region.transferring) else {
            return;
        };
        if self.can_lead(region, to) && self.cluster.transfer_leader(now_ms, id, to) {
            self.recorder.hit(CoveragePoint::LeaderMoved);
            self.recorder
                .log(self.now, || format!("r{id} is led by s{to}"));
            self.after_region_change(&[id]);
        }
        self.cluster.set_transferring(id, false);
    }

    fn start_unsafe_recovery(&mut self, id: RegionId) {
        let after = self
            .fault_events
            .rng(Fault::UnsafeRecovery)
            .duration(RECOVERY);
        self.recorder
            .log(self.now, || format!("r{id} is in unsafe recovery"));
        self.cluster.set_force_leader(id, true);
        let end = FaultEffect::FinishRecovery(id);
        self.schedule(after, Event::FaultEffect(end));
    }

    fn isolate_store(&mut self) {
        let Some(store) = self.pick_running_store(Fault::StorePartition) else {
            return;
        };
        if self.live_stores().len() == 1
            || !self.keeps_quorum_without(store)
            || self.is_isolated(store)
        {
            return;
        }
        let until = self
            .fault_events
            .rng(Fault::StorePartition)
            .duration(ISOLATED);
        self.recorder
            .log(self.now, || format!("s{store} is isolated"));
        self.faults.isolated_stores.insert(store);
        self.cluster.change_data().set_isolated(store, true);
        let end = FaultEffect::EndIsolation(store);
        self.schedule(until, Event::FaultEffect(end));
        for region in self.cluster.regions().led_by(store) {
            let after = self.rng.duration(LEASE);
            let end = FaultEffect::ExpireLease { region, store };
            self.schedule(after, Event::FaultEffect(end));
        }
    }

    pub(crate) fn is_isolated(&self, store: StoreId) -> bool {
        self.faults.isolated_stores.contains(&store)
    }

    /// Elects another leader after the lease of an isolated one, if there is a candidate.
    pub(crate) fn expire_lease(&mut self, id: RegionId, store: StoreId) {
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let is_isolated = region.leader == Some(store) && self.is_isolated(store);
        if is_isolated && !self.other_candidates(region).is_empty() {
            self.cluster.clear_leader(id);
            self.elect(id);
        }
    }

    pub(crate) fn end_isolation(&mut self, store: StoreId) {
        if self.faults.isolated_stores.remove(&store) {
            self.cluster.change_data().set_isolated(store, false);
            self.recorder
                .log(self.now, || format!("s{store} is not isolated any more"));
        }
    }

    /// Whether an isolated store leaves a request without a response.
    pub(crate) fn is_blackholed(&mut self, node: Node, asked: RequestRef<'_>) -> bool {
        let (Node::Store(store), Some(context)) = (node, asked.context) else {
            return false;
        };
        if !self.is_isolated(store) {
            return false;
        }
        let Some(region) = self.cluster.region(context.region_id) else {
            return false;
        };
        let votes = |peer: &&metapb::Peer| peer.role() != PeerRole::Learner;
        let is_alone = region.meta.peers.iter().filter(votes).count() <= 1;
        let reads =
            !request::is_write(asked.command) && !matches!(asked.command, Command::SplitRegion(_));
        let has_lease = reads && region.leader == Some(store);
        let has_no_majority = !is_alone && !has_lease;
        if has_no_majority {
            self.recorder.hit(CoveragePoint::NoMajority);
        }
        has_no_majority
    }

    fn pause_replication(&mut self) {
        let Some(store) = self.pick_running_store(Fault::LaggingFollower) else {
            return;
        };
        let rng = self.fault_events.rng(Fault::LaggingFollower);
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        let mut count = 0;
        for region in regions {
            let lags = rng.bool();
            count += u32::from(lags && self.cluster.pause_replication(region, store));
        }
        let after = rng.duration(LAG);
        self.recorder
            .log(self.now, || format!("{count} regions lag on s{store}"));
        let end = FaultEffect::CatchUp(store);
        self.schedule(after, Event::FaultEffect(end));
    }

    /// Splits a region and moves it to a leader that has not applied the split.
    fn split_under_new_leader(&mut self, id: RegionId) {
        let now_ms = self.now_ms();
        let keys = self.keys_of(id);
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let candidates = self.other_candidates(region);
        let (before, leads) = (region.meta.clone(), region.leader.is_some());
        let rng = self.fault_events.rng(Fault::LeaderBehindOnSplit);
        let (to, at) = (rng.choose(&candidates).copied(), rng.choose(&keys).cloned());
        let until = self.now + rng.duration(UNAPPLIED);
        let (Some(to), Some(at)) = (to, at) else {
            return;
        };
        if !leads || !self.can_split(id) {
            return;
        }
        let parts = self.cluster.split(now_ms, id, std::slice::from_ref(&at));
        if parts.len() < 2 {
            return;
        }
        self.cluster.transfer_leader(now_ms, id, to);
        for &part in &parts {
            let version = self.cluster.region(part).map(|part| part.epoch().version);
            let unapplied = UnappliedSplit {
                until,
                version: version.unwrap_or_default(),
                before: (part == id).then(|| before.clone()),
            };
            let unapplied_on = &mut self.faults.unapplied_splits;
            unapplied_on.insert((to, part), unapplied);
        }
        self.recorder.hit(CoveragePoint::Split);
        self.recorder.hit(CoveragePoint::LeaderMoved);
        self.recorder.log(self.now, || {
            format!("r{id} splits into {parts:?}, and s{to} leads and has not applied it")
        });
        self.after_region_change(&parts);
    }

    /// The region error of a peer that has not applied the last split.
    pub(crate) fn stale_epoch_error(
        &mut self,
        node: Node,
        asked: RequestRef<'_>,
    ) -> Option<Response> {
        let (Node::Store(store), Some(context)) = (node, asked.context) else {
            return None;
        };
        if self.faults.unapplied_splits.is_empty() {
            return None;
        }
        let id = context.region_id;
        let unapplied = self.faults.unapplied_splits.get(&(store, id))?;
        let region = self.cluster.region(id)?;
        let sent = context.region_epoch.unwrap_or_default();
        let is_late = self.now < unapplied.until
            && region.epoch().version == unapplied.version
            && sent.version == unapplied.version
            && context.peer.is_some_and(|peer| peer.store_id == store);
        if !is_late {
            return None;
        }
        let error = match &unapplied.before {
            None => region_not_found(id),
            Some(_) if region.leader != Some(store) => return None,
            Some(before) => {
                let epoch = before.region_epoch.unwrap_or_default();
                errorpb::Error {
                    message: format!(
                        "EpochNotMatch current epoch of region {id} is {}, but you sent {}",
                        format_epoch(&epoch),
                        format_epoch(&sent)
                    ),
                    epoch_not_match: Some(errorpb::EpochNotMatch {
                        current_regions: vec![before.clone()],
                    }),
                    ..Default::default()
                }
            }
        };
        let older = error.epoch_not_match.is_some();
        let response = request::region_error_reply(asked.command, error)?;
        if older {
            self.recorder.hit(CoveragePoint::OlderRegions);
        }
        Some(response)
    }

    /// Splits a region, or changes its leader, after a write has started. As in TiKV, the error
    /// contains no regions.
    pub(crate) fn change_region_under_write(
        &mut self,
        node: Node,
        asked: RequestRef<'_>,
    ) -> Option<Response> {
        let (Node::Store(store), Some(context)) = (node, asked.context) else {
            return None;
        };
        if describe::is_raw(asked.command) || !request::is_write(asked.command) {
            return None;
        }
        if !self.fault_events.hits(self.now, Fault::EpochChangeInWrite) {
            return None;
        }
        let (id, now_ms) = (context.region_id, self.now_ms());
        let sent = context.region_epoch.unwrap_or_default();
        let region = self.cluster.region(id)?;
        if region.leader != Some(store) || region.epoch().version != sent.version {
            return None;
        }
        let candidates = self.other_candidates(region);
        let (keys, _) = describe::keys(asked.command);
        let rng = self.fault_events.rng(Fault::EpochChangeInWrite);
        let (splits, to) = (rng.bool(), rng.choose(&candidates).copied());
        let at = rng.choose(&keys).map(|key| key::encode(key));
        let error = if splits {
            let at = at.filter(|_| self.can_split(id))?;
            let parts = self.cluster.split(now_ms, id, std::slice::from_ref(&at));
            if parts.len() < 2 {
                return None;
            }
            self.recorder.hit(CoveragePoint::Split);
            self.after_region_change(&parts);
            errorpb::Error {
                epoch_not_match: Some(errorpb::EpochNotMatch::default()),
                ..Default::default()
            }
        } else {
            if !self.cluster.transfer_leader(now_ms, id, to?) {
                return None;
            }
            self.recorder.hit(CoveragePoint::LeaderMoved);
            self.after_region_change(&[id]);
            stale_command()
        };
        let what = if splits { "splits" } else { "has a new leader" };
        self.recorder
            .log(self.now, || format!("r{id} {what} during a write"));
        self.recorder.hit(CoveragePoint::EpochChangedInWrite);
        request::region_error_reply(asked.command, error)
    }

    /// Makes a follower a witness or a learner, or adds a learner.
    fn change_peer_role(&mut self, id: RegionId) {
        let now_ms = self.now_ms();
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let followers = self.other_candidates(region);
        let others = self.live_stores();
        let others: Vec<StoreId> = others
            .into_iter()
            .filter(|&store| region.peer_of_store(store).is_none())
            .collect();
        let leads = region.leader.is_some();
        let rng = self.fault_events.rng(Fault::LearnerAndWitness);
        let (follower, other) = (
            rng.choose(&followers).copied(),
            rng.choose(&others).copied(),
        );
        let kind = rng.below(4);
        let after = rng.duration(ROLES);
        let (store, done) = match (kind, follower, other) {
            _ if !leads => return,
            (0, Some(store), _) => (store, self.cluster.set_witness(now_ms, id, store, true)),
            (1, Some(store), _) => {
                let demote = [PeerChange::AddLearner(store)];
                (store, self.cluster.enter_joint(now_ms, id, &demote))
            }
            (2, Some(store), Some(other)) => {
                let swap = [PeerChange::AddVoter(other), PeerChange::AddLearner(store)];
                (store, self.cluster.enter_joint(now_ms, id, &swap))
            }
            (_, _, Some(store)) => {
                let added = self.cluster.add_peer(now_ms, id, store, PeerRole::Learner);
                (store, added != 0)
            }
            _ => return,
        };
        if done {
            self.recorder
                .log(self.now, || format!("r{id} changes its peer on s{store}"));
            self.recorder.hit(CoveragePoint::PeerRoleChanged);
            self.after_region_change(&[id]);
            let next = FaultEffect::ChangeRoles { region: id, store };
            self.schedule(after, Event::FaultEffect(next));
        }
    }

    /// Takes the next step towards a normal voter.
    pub(crate) fn finish_conf_change(&mut self, id: RegionId, store: StoreId) {
        let now_ms = self.now_ms();
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let lacks_data = region.peer_state(store).wait_data;
        let Some(&peer) = region.peer_of_store(store) else {
            return;
        };
        let rng = self.fault_events.rng(Fault::LearnerAndWitness);
        let (after, stays) = (rng.duration(ROLES), rng.bool());
        let more = if peer.is_witness {
            self.cluster.set_witness(now_ms, id, store, false);
            let waiting = |peer: &mut crate::cluster::region::PeerState| peer.wait_data = true;
            self.cluster.set_peer_state(id, store, waiting)
        } else if lacks_data {
            self.cluster
                .set_peer_state(id, store, |peer| peer.wait_data = false);
            false
        } else if self.cluster.leave_joint(now_ms, id) {
            true
        } else if peer.role() == PeerRole::Learner && stays {
            self.cluster.promote_peer(now_ms, id, store);
            false
        } else if peer.role() == PeerRole::Learner {
            self.cluster.remove_peer(now_ms, id, store);
            false
        } else {
            false
        };
        self.after_region_change(&[id]);
        if more {
            let next = FaultEffect::ChangeRoles { region: id, store };
            self.schedule(after, Event::FaultEffect(next));
        }
    }

    pub(crate) fn repair_replicas(&mut self) {
        let now_ms = self.now_ms();
        for store in std::mem::take(&mut self.faults.isolated_stores) {
            self.cluster.change_data().set_isolated(store, false);
        }
        self.faults.unapplied_splits.clear();
        let stores: Vec<StoreId> = self.cluster.store_ids().collect();
        for store in stores {
            self.cluster.resume_replication(store);
        }
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        for id in regions {
            self.cluster.set_force_leader(id, false);
            self.cluster.set_transferring(id, false);
            self.cluster.leave_joint(now_ms, id);
            let Some(region) = self.cluster.region(id) else {
                continue;
            };
            let peers = region.meta.peers.clone();
            for peer in peers {
                let store = peer.store_id;
                if peer.is_witness {
                    self.cluster.set_witness(now_ms, id, store, false);
                }
                self.cluster
                    .set_peer_state(id, store, |peer| peer.wait_data = false);
                if peer.role() == PeerRole::Learner {
                    self.cluster.promote_peer(now_ms, id, store);
                }
            }
        }
    }
}
