//! Hints for a failure that may be due to the simulation, and not to a bug of the application.
//!
//! A report has only the faults without which the run would pass. So a fault in it is a cause.

use super::fault_plan::list::Fault;
use super::state::SimState;
use super::state::processes::ProcessStage;

/// The hints for a failed run. `is_own`: the application or its test has found the failure.
pub(super) fn hints(state: &SimState, is_own: bool) -> Vec<String> {
    let mut hints = Vec::from_iter(surviving_tasks(state));
    if is_own {
        hints.extend(skipped_time(state));
        hints.extend(stuck_commit(state));
    }
    hints
}

fn surviving_tasks(state: &SimState) -> Option<String> {
    let mut processes = state.processes.with_tokio_tasks();
    let (name, _) = processes.find(|(_, stage)| *stage == ProcessStage::Crashed)?;
    let verdict = if state.processes.has_task_panicked {
        "The panic is in a tokio task, so that is the likely cause"
    } else {
        "If such a task has acted after the crash, that is the likely cause"
    };
    Some(format!(
        "the process {name:?} has crashed, but a task of `tokio::spawn` outlives a simulated \
         crash, which it could not do in a real one. {verdict}. Start the tasks of a process with \
         `client.runtime().spawn`, or run them in `join!`."
    ))
}

fn skipped_time(state: &SimState) -> Option<String> {
    let mut events = state.fault_events.happened().iter();
    let (at, event) = events.find(|(_, it)| matches!(it.fault, Fault::Gc | Fault::TsoJump))?;
    Some(format!(
        "at {} ms, `Fault::{:?}` moves PD's clock ahead, but not tokio's clock or `sim.now()`. If \
         the test expects a time window or an expiry not to have passed, that jump is the likely \
         cause. Measure with PD's clock in the test too, or exclude that fault.",
        at.as_millis(),
        event.fault,
    ))
}

fn stuck_commit(state: &SimState) -> Option<String> {
    let mut events = state.fault_events.happened().iter();
    events.find(|(_, it)| it.fault == Fault::UndeterminedCommit)?;
    (state.now > state.faults.phase_end && state.faults.stuck_commits.may_outlast).then(|| {
        "`Fault::UndeterminedCommit` can delay a commit until its retries end, after the other \
         faults. The application must handle `Undetermined`. But if the test only expects each \
         call to succeed, or to end in time, that fault is the likely cause: exclude it."
            .to_owned()
    })
}
