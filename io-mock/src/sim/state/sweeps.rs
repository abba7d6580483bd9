//! The sweeps of the simulated drivers, by which the core learns that a request is overdue.

use std::time::Duration;

use super::{Event, SimState};

/// As in the driver of `tikv`.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

impl SimState {
    /// Schedules a sweep unless there is one. Without requests there are none, so that a run in
    /// which nothing can happen still ends.
    pub(super) fn schedule_sweep(&mut self) {
        if !std::mem::replace(&mut self.operations.has_sweep, true) {
            self.schedule(SWEEP_INTERVAL, Event::Sweep);
        }
    }

    pub(super) fn sweep(&mut self) {
        let paused = &self.faults.paused_clients;
        if self.operations.sweep(|client| paused.contains_key(&client)) {
            self.schedule(SWEEP_INTERVAL, Event::Sweep);
        }
    }
}
