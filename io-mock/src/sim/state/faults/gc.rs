//! Garbage collection, and regions in flashback.
//!
//! The GC safe point stays below every transaction that may still commit: clients give up
//! transactions of a certain age, and no lock is older than the safe point.
//!
//! GC skips ten minutes, in which real clients would have renewed their barriers and learned of
//! the safe point. So barriers are extended, and old versions stay: a reader gets correct data until
//! its client refuses it. Only the built-in workloads get an abrupt GC, which does neither, and
//! whose stores refuse older readers. Feeds and commits can't be refused in that way, so it removes
//! nothing that they rely on.
//!
//! Flashback restores what the region holds already: it blocks the region for a while and changes
//! no data.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::Command;

use crate::cluster::mvcc::lock::KeyLock;
use crate::cluster::region::RegionId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::{EPOCH_MS, Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;

/// The age at which clients give up transactions, in runs with garbage collection.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(600);
/// How far the cluster's clock advances when GC runs.
const LEAP: RangeInclusive<Duration> = Duration::from_secs(594)..=Duration::from_secs(610);
const CLOSED: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(2);

impl SimState {
    /// Moves the cluster's clock forward, so that running transactions are old, and collects
    /// garbage.
    pub(crate) fn run_gc(&mut self) {
        let leap = self.fault_events.rng(Fault::Gc).duration(LEAP);
        let leap_ms = leap.as_millis() as u64;
        if !self.faults.is_gc_abrupt {
            self.cluster.pd_mut().extend_barriers(leap_ms);
        }
        self.epoch_ms += leap_ms;
        let now_ms = self.now_ms();
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        for region in regions {
            self.cluster.apply_pending_writes(now_ms, region);
        }
        let newest = self.cluster.pd_mut().next_tso(now_ms);
        // TiKV raises its `max_ts` to PD's time every 20 s, for the resolved timestamp. So a
        // prewrite from before the leap, whose conflict GC may remove, can't commit in one phase.
        for id in Vec::from_iter(self.cluster.store_ids()) {
            if let Some(store) = self.cluster.store_mut(id) {
                store.max_ts.limit = newest;
                let _ = store.max_ts.raise(newest);
            }
        }
        let oldest_lock = self.oldest_lock().unwrap_or(u64::MAX);
        let old = newest.saturating_sub((AGE_MAX.as_millis() as u64) << 18);
        let safe_point = old.min(oldest_lock.saturating_sub(1));
        let pd = self.cluster.pd_mut();
        let reached = pd.advance_safe_points(now_ms, safe_point).unwrap_or(0);
        // A scan of a change feed can't be refused as a read is. Feeds rely on the 100 s that GC
        // waits before it removes versions, and the leap skips those.
        if self.faults.is_gc_abrupt
            && !self.feed_calls.are_expected
            && self.cluster.change_data().stats(None).calls == 0
        {
            self.remove_old_versions();
        }
        self.recorder.log(self.now, || {
            format!("GC up to {reached}; PD's clock skips {} s", leap.as_secs())
        });
        if reached > EPOCH_MS << 18 {
            self.recorder.hit(CoveragePoint::GcRan);
        }
    }

    /// Removes old versions up to the safe point, or up to the start of the oldest running commit.
    /// That limit applies to all keys, and stores refuse only the readers below it.
    ///
    /// After a lost response, a commit learns its outcome from its own records. It trusts their
    /// absence if a cached safe point is below its start, since real GC waits 100 s.
    fn remove_old_versions(&mut self) {
        let safe_point = self.cluster.pd().gc().gc_safe_point;
        let oldest_commit = self.faults.running_commits.values().min();
        let limit = oldest_commit.map_or(u64::MAX, |start_ts| start_ts.saturating_sub(1));
        self.cluster.run_gc_to(safe_point.min(limit));
    }

    /// Notes the transaction of the running task, if that is a commit and sends this request.
    pub(crate) fn note_running_commit(&mut self, label: &str, command: &Command) {
        let start_ts = match command {
            Command::Prewrite(request) => request.start_version,
            Command::Commit(request) => request.start_version,
            _ => return,
        };
        if self.faults.is_gc_abrupt && label == "commit" {
            let (task, _) = self.running;
            self.faults.running_commits.insert(task, start_ts);
        }
    }

    fn oldest_lock(&self) -> Option<u64> {
        let everything = Bytes::new();
        let locks = self.cluster.engine().locks(&everything, &everything);
        let starts = locks.flat_map(|(_, lock)| match lock {
            KeyLock::Exclusive(lock) => vec![lock.start_ts],
            KeyLock::Shared(shared) => shared.members.keys().copied().collect(),
        });
        starts.min()
    }

    /// Starts a flashback in a region without locks.
    pub(crate) fn start_flashback(&mut self) {
        let now_ms = self.now_ms();
        let Some(id) = self.pick_region(Fault::Flashback) else {
            return;
        };
        let after = self.fault_events.rng(Fault::Flashback).duration(CLOSED);
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let (start, end) = (region.meta.start_key.clone(), region.meta.end_key.clone());
        let is_free = self.cluster.engine().locks(&start, &end).next().is_none()
            && region.unapplied_writes.is_empty()
            && !region.merging;
        if is_free {
            let start_ts = self.cluster.pd_mut().next_tso(now_ms);
            self.cluster.set_flashback(now_ms, id, Some(start_ts));
            self.recorder
                .log(self.now, || format!("flashback of r{id} starts"));
            self.recorder.hit(CoveragePoint::FlashbackStarted);
            let end = FaultEffect::FinishFlashback(id);
            self.schedule(after, Event::FaultEffect(end));
        }
    }

    /// Ends the flashback of a region.
    pub(crate) fn finish_flashback(&mut self, id: RegionId) {
        let region = self.cluster.region(id);
        if region.is_some_and(|region| region.meta.is_in_flashback) {
            self.cluster.set_flashback(self.now_ms(), id, None);
            self.recorder
                .log(self.now, || format!("flashback of r{id} ends"));
            self.after_region_change(&[id]);
        }
    }

    pub(crate) fn finish_all_flashbacks(&mut self) {
        let regions = self.cluster.regions().iter();
        let closed = regions.filter(|region| region.meta.is_in_flashback);
        let closed: Vec<RegionId> = closed.map(|region| region.meta.id).collect();
        for region in closed {
            self.finish_flashback(region);
        }
    }
}
