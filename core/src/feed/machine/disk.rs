//! The jobs for a feed's disk, and its reaction to one that is slow or fails.

use std::time::Duration;

use super::feed::FeedMachine;
use super::reports::Diagnosis;
use super::state::REPORT_INTERVAL;
use crate::base::Instant;
use crate::feed::spill::{DiskJob, DiskOutcome};

/// The number of ticks in a pass that may find the feed waiting for its disk. Meanwhile, the rows
/// of new writes fill a quota that all subscribers of a store share. After that the feed sets its
/// horizon to the present, so that new rows need no disk, and it reads them in the next pass.
const BACKPRESSURE_TICKS_MAX: u32 = 5;
/// The time after a problem of the disk in which it is not tried again.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The feed's demand on its disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::feed) enum DiskUse {
    /// The feed needs no file.
    Idle,
    /// The feed needs dedicated streams, since it may have to stop reading them.
    Active,
    /// The feed must not read its streams.
    Backpressure,
}

impl FeedMachine {
    pub(in crate::feed) fn disk_use(&self) -> DiskUse {
        if self.held.has_backpressure() {
            DiskUse::Backpressure
        } else if self.held.uses_disk() {
            DiskUse::Active
        } else {
            DiskUse::Idle
        }
    }

    /// Returns the next job; call it once the last one is done. While the feed needs no file, this
    /// also makes a failed disk usable again after [`DISK_RETRY_DELAY`].
    pub(in crate::feed) fn next_disk_job(&mut self) -> Option<DiskJob> {
        if !self.held.uses_disk() {
            if self.disk_retry_at.is_some_and(|at| at <= self.now) {
                self.disk_retry_at = None;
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

    /// Counts a tick at which the feed waits for its disk. At [`BACKPRESSURE_TICKS_MAX`], lowers
    /// the horizon to the present.
    pub(super) fn on_backpressure_tick(&mut self) {
        self.backpressure_ticks += 1;
        if self.backpressure_ticks == BACKPRESSURE_TICKS_MAX {
            self.held
                .exclude_from(self.present.max(self.held.complete()).next());
        }
    }

    /// Reports a new problem of the disk and schedules the disk's retry. Then raises the
    /// checkpoint, and begins the next pass if that is due.
    fn after_disk_change(&mut self) {
        if let Some(disk) = &mut self.held.disk
            && let Some(problem) = disk.problem.take()
            && let Some(folder) = &self.scope.spill_folder
        {
            self.disk_retry_at = Some(self.now + DISK_RETRY_DELAY);
            if self.now >= self.reports.next_disk {
                self.reports.next_disk = self.now + REPORT_INTERVAL;
                let advice = format!(
                    "the file for a backlog in {folder:?} {problem}, or the stores send it several times"
                );
                self.report(Diagnosis::new("disk", advice));
            }
        }
        self.after_input();
        self.resume_if_drained();
    }
}
