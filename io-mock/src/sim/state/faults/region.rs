//! Splits, merges and leader changes of regions, and when PD learns of them. They happen at random
//! times, or right before or after a request to the region.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::Command;
use tikv_proto::kvrpcpb::ApiVersion;

use crate::cluster::key;
use crate::cluster::mvcc::engine::ColumnFamily;
use crate::cluster::region::RegionId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::{self, RequestRef};

/// A change of a region right before or after a request is executed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TargetedFault {
    pub(crate) before: Option<Fault>,
    pub(crate) after: Option<Fault>,
}

/// Faults split no region if there are so many.
pub(crate) const REGIONS_MAX: usize = 64;
const ELECTION: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(4);
const MERGE: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(500);
pub(crate) const HEARTBEAT: RangeInclusive<Duration> =
    Duration::from_millis(5)..=Duration::from_secs(4);
const PIECES: RangeInclusive<u64> = 3..=16;

impl SimState {
    /// Picks a region for a fault.
    pub(crate) fn pick_region(&mut self, fault: Fault) -> Option<RegionId> {
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        self.fault_events.rng(fault).choose(&regions).copied()
    }

    /// Changes a region. A split happens at one of `keys`, or at any key of the region.
    pub(crate) fn change_region(&mut self, fault: Fault, id: RegionId, keys: Option<&[Bytes]>) {
        let now_ms = self.now_ms();
        let is_closed = |id: RegionId| {
            let region = self.cluster.region(id);
            region.is_some_and(|region| region.meta.is_in_flashback)
        };
        if matches!(fault, Fault::Split | Fault::Merge) && is_closed(id) {
            return;
        }
        match fault {
            Fault::Split => {
                let keys = keys.map_or_else(|| self.keys_of(id), <[Bytes]>::to_vec);
                let at = self.fault_events.rng(fault).choose(&keys).cloned();
                if self.cluster.regions().len() >= REGIONS_MAX {
                    return;
                }
                let Some(at) = at else { return };
                let parts = self.cluster.split(now_ms, id, std::slice::from_ref(&at));
                if parts.len() > 1 {
                    self.log(|| format!("r{id} splits at {at:?} into {parts:?}"));
                    self.recorder.hit(CoveragePoint::Split);
                    self.after_region_change(&parts);
                }
            }
            Fault::Merge => {
                let Some(region) = self.cluster.region(id) else {
                    return;
                };
                let neighbours = self.cluster.regions();
                let right = neighbours
                    .find(&region.meta.end_key)
                    .map(|region| region.meta.id);
                let Some(target) = right.filter(|&right| right != id && !is_closed(right)) else {
                    return;
                };
                let rng = self.fault_events.rng(fault);
                let (in_steps, commit, after) = (rng.bool(), rng.bool(), rng.duration(MERGE));
                if in_steps {
                    self.log(|| format!("r{id} is to be merged into r{target}"));
                    self.cluster.prepare_merge(now_ms, id);
                    self.after_region_change(&[id]);
                    let end = FaultEffect::FinishMerge {
                        source: id,
                        target,
                        commit,
                    };
                    self.schedule(after, Event::FaultEffect(end));
                } else if self.cluster.merge(now_ms, id, target) {
                    self.log(|| format!("r{id} is merged into r{target}"));
                    self.recorder.hit(CoveragePoint::Merged);
                    self.after_region_change(&[target]);
                }
            }
            Fault::TransferLeader => {
                let Some(region) = self.cluster.region(id) else {
                    return;
                };
                let others = self.other_candidates(region);
                let Some(&to) = self.fault_events.rng(fault).choose(&others) else {
                    return;
                };
                if self.cluster.transfer_leader(now_ms, id, to) {
                    self.log(|| format!("r{id} is led by s{to}"));
                    self.recorder.hit(CoveragePoint::LeaderMoved);
                    self.after_region_change(&[id]);
                }
            }
            Fault::NoLeader => {
                self.log(|| format!("r{id} loses its leader"));
                self.cluster.clear_leader(id);
                self.elect_later(id);
            }
            _ => {}
        }
    }

    /// Whether the region can be split and there are not too many.
    pub(crate) fn can_split(&self, id: RegionId) -> bool {
        let region = self.cluster.region(id);
        self.cluster.regions().len() < REGIONS_MAX
            && region.is_some_and(|region| !region.meta.is_in_flashback && !region.merging)
    }

    pub(crate) fn split_into_many(&mut self, id: RegionId) {
        let now_ms = self.now_ms();
        let mut keys = self.keys_of(id);
        keys.dedup();
        let room = REGIONS_MAX.saturating_sub(self.cluster.regions().len());
        let rng = self.fault_events.rng(Fault::MultiSplit);
        let pieces = (rng.range(PIECES) as usize).min(room);
        let mut at: Vec<Bytes> = Vec::new();
        while at.len() < pieces && !keys.is_empty() {
            at.push(keys.swap_remove(rng.index(keys.len())));
        }
        if !self.can_split(id) {
            return;
        }
        let parts = self.cluster.split(now_ms, id, &at);
        if parts.len() > 2 {
            self.recorder
                .log(self.now, || format!("r{id} splits into {parts:?}"));
            self.recorder.hit(CoveragePoint::MultiSplit);
            self.after_region_change(&parts);
        }
    }

    pub(crate) fn finish_merge(&mut self, source: RegionId, target: RegionId, done: bool) {
        let now_ms = self.now_ms();
        if !self
            .cluster
            .region(source)
            .is_some_and(|region| region.merging)
        {
            return;
        }
        // A region in flashback can't be merged.
        let region = self.cluster.region(target);
        let done = done && region.is_none_or(|region| !region.meta.is_in_flashback);
        if done && self.cluster.merge(now_ms, source, target) {
            self.log(|| format!("r{source} is merged into r{target}"));
            self.recorder.hit(CoveragePoint::Merged);
            self.after_region_change(&[target]);
        } else {
            self.cluster.rollback_merge(now_ms, source);
            self.after_region_change(&[source]);
        }
    }

    pub(crate) fn roll_back_merge(&mut self, id: RegionId) {
        let now_ms = self.now_ms();
        if self.cluster.region(id).is_some_and(|region| region.merging) {
            self.cluster.rollback_merge(now_ms, id);
        }
    }

    /// Elects a leader if the region has none that is running.
    pub(crate) fn elect(&mut self, id: RegionId) {
        let now_ms = self.now_ms();
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        if region.leader.is_some_and(|store| self.cluster.is_up(store)) {
            return;
        }
        let candidates = self.other_candidates(region);
        match self.rng.choose(&candidates).copied() {
            Some(store) => {
                self.log(|| format!("s{store} is elected in r{id}"));
                self.recorder.hit(CoveragePoint::LeaderMoved);
                self.cluster.elect(now_ms, id, store);
                self.after_region_change(&[id]);
            }
            // No candidate is running.
            None => self.elect_later(id),
        }
    }

    /// Schedules an election.
    pub(crate) fn elect_later(&mut self, id: RegionId) {
        let after = self.rng.duration(ELECTION);
        self.schedule(after, Event::FaultEffect(FaultEffect::Elect(id)));
    }

    /// Has PD learn of changed regions, now or late.
    pub(crate) fn after_region_change(&mut self, regions: &[RegionId]) {
        for &region in regions {
            self.maybe_delay_max_ts_sync(region);
        }
        if self.delay_part_of_split(regions) {
            return;
        }
        for &region in regions {
            let late = self
                .fault_events
                .draw(self.now, Fault::StalePd, |rng| rng.duration(HEARTBEAT));
            if let Some(after) = late {
                self.schedule(after, Event::FaultEffect(FaultEffect::Heartbeat(region)));
            } else {
                self.heartbeat(region);
            }
        }
    }

    pub(crate) fn heartbeat(&mut self, region: RegionId) {
        if self
            .cluster
            .region(region)
            .is_some_and(|region| region.leader.is_some())
        {
            self.cluster.send_region_heartbeat(region);
            self.faults.pd.leaderless.remove(&region);
        }
    }

    /// The encoded keys in a region.
    pub(crate) fn keys_of(&self, id: RegionId) -> Vec<Bytes> {
        let Some(region) = self.cluster.region(id) else {
            return Vec::new();
        };
        let meta = &region.meta;
        let engine = self.cluster.engine();
        let (start, end) = (&meta.start_key, &meta.end_key);
        let versions = engine.histories(start, end).map(|(key, _)| key.encoded());
        let raw = engine
            .raw_range(ColumnFamily::Default, start, end)
            .map(|(key, _)| key);
        versions.chain(raw).cloned().collect()
    }

    /// Draws whether the region changes right before or after this request.
    pub(crate) fn draw_targeted_fault(&mut self, asked: RequestRef<'_>) -> TargetedFault {
        if asked.context.is_none() {
            return TargetedFault::default();
        }
        let mut faults = vec![
            Fault::Split,
            Fault::Merge,
            Fault::TransferLeader,
            Fault::NoLeader,
        ];
        faults.retain(|&fault| self.config.faults.intensity(fault).is_some());
        let drawn = self
            .fault_events
            .draw(self.now, Fault::RegionChangeAtRequest, |rng| {
                (rng.choose(&faults).copied(), rng.bool())
            });
        let (before, after) = match drawn {
            Some((fault, true)) => (fault, None),
            Some((fault, false)) => (None, fault),
            None => (None, None),
        };
        TargetedFault { before, after }
    }

    /// Changes the region of a request.
    pub(crate) fn apply_targeted_fault(
        &mut self,
        fault: Option<Fault>,
        asked: RequestRef<'_>,
        before: bool,
    ) {
        let (Some(fault), Some(context)) = (fault, asked.context) else {
            return;
        };
        let (keys, raw) = describe::keys(asked.command);
        // API v2 encodes raw keys, too.
        let keys: Vec<Bytes> = if raw && self.cluster.config().api_version != ApiVersion::V2 {
            keys
        } else {
            keys.iter().map(|key| key::encode(key)).collect()
        };
        self.change_region(fault, context.region_id, Some(&keys));
        let point = match (asked.command, before) {
            (Command::Prewrite(_), true) => CoveragePoint::ChangedBeforePrewrite,
            (Command::Prewrite(_), false) => CoveragePoint::ChangedAfterPrewrite,
            (Command::Commit(_), true) => CoveragePoint::ChangedBeforeCommit,
            _ => return,
        };
        self.recorder.hit(point);
    }
}
