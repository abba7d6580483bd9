//! The jobs for a feed's disk, and its reaction to one that is slow or fails.

use std::time::Duration;

use super::feed::FeedMachine;
use super::state::REPORT_INTERVAL;
use crate::base::Instant;
use crate::feed::spill::{DiskJob, DiskOutcome};
use crate::feed::verdict::{FeedCause, Interruption};

/// The ticks of a pass at which the feed may be waiting for its disk. Unread scans only wait, but
/// new writes fill a quota that all subscribers of a store share. So it then leaves those to the
/// next pass, which lets it read them at any speed.
const CONGESTED_TICKS_MAX: u32 = 5;
/// The time after a problem of the disk in which it is not tried again.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The feed's demand on its disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::feed) enum DiskUse {
    /// It needs no file.
    Idle,
    /// It needs private calls, since it may have to stop reading them.
    Active,
    /// It must not read its calls.
    Congested,
}

impl FeedMachine {
    pub(in crate::feed) fn disk_use(&self) -> DiskUse {
        match (self.held.is_congested(), self.held.uses_disk()) {
            (true, _) => DiskUse::Congested,
            (false, true) => DiskUse::Active,
            (false, false) => DiskUse::Idle,
        }
    }

    /// The next job, once the last one is done.
    pub(in crate::feed) fn next_disk_job(&mut self) -> Option<DiskJob> {
        if !self.held.uses_disk() {
            if self.disk_retry_at.take_if(|at| *at <= self.now).is_some() {
                self.held.disk.as_mut()?.try_again();
            }
            return None;
        }
        let job = self.held.next_disk_job();
        self.after_disk_change();
        job
    }

    pub(in crate::feed) fn on_disk_job(
        &mut self,
        job: DiskJob,
        outcome: DiskOutcome,
        now: Instant,
    ) {
        self.now = now;
        self.held.on_disk_job(job, outcome);
        self.free_memory();
        self.after_disk_change();
    }

    /// Registers again at a store, after the feed has left a call that it shared with others.
    pub(in crate::feed) fn on_call_shared(&mut self, store: u64) {
        let leaders = self.pieces.iter().filter_map(|piece| piece.state.leader());
        let leader = { leaders }.find(|leader| leader.store == store).cloned();
        match leader {
            Some(leader) => {
                self.drop_call(store, &Interruption::at(&leader, FeedCause::Backlog, ""))
            }
            None => drop(self.calls.remove(&store)),
        }
    }

    pub(super) fn on_congested_tick(&mut self) {
        self.congested_ticks += 1;
        if self.congested_ticks == CONGESTED_TICKS_MAX {
            self.held
                .exclude_from(self.present.max(self.held.complete()).next());
        }
    }

    fn after_disk_change(&mut self) {
        if let Some(problem) = self.held.disk.as_mut().and_then(|disk| disk.problem.take())
            && let Some(folder) = &self.scope.spill_folder
        {
            self.disk_retry_at = Some(self.now + DISK_RETRY_DELAY);
            if self.now >= self.reports.next_disk {
                self.reports.next_disk = self.now + REPORT_INTERVAL;
                let advice = format!(
                    "a part of the backlog has to be read again, since its file in {folder:?} {problem}"
                );
                self.report(("disk", advice));
            }
        }
        self.settle();
        self.resume_if_drained();
    }
}
