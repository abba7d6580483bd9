//! Hints at the cause of a failure, above all if it may be due to the simulation and not to a bug of
//! the application.
//!
//! A report has only the faults without which the run would pass. So a fault in it is a cause.

use super::fault_plan::list::Fault;
use super::state::SimState;
use super::state::processes::ProcessStage;
use super::trace::call_log::CallLog;

/// The hints for a failed run. `is_from_application`: the application or its test has found the
/// failure.
pub(super) fn hints(state: &SimState, is_from_application: bool) -> Vec<String> {
    let mut hints = Vec::from_iter(surviving_tasks(state));
    if is_from_application {
        hints.extend(state.possible_lost_update());
        hints.extend(
            state
                .call_log
                .as_ref()
                .and_then(|log| skipped_time(state, log)),
        );
        hints.extend(undetermined_commit(state));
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

fn skipped_time(state: &SimState, log: &CallLog) -> Option<String> {
    let mut events = state.fault_events.happened().iter();
    let (at, event) = events.find(|(_, it)| matches!(it.fault, Fault::Gc | Fault::TsoJump))?;
    let jump = format!(
        "at {} ms, `Fault::{:?}` moves PD's clock ahead, but not tokio's clock or `sim.now()`",
        at.as_millis(),
        event.fault,
    );
    if log.has_too_old_call() {
        return Some(format!(
            "{jump}. GC has then passed a running call. Such a call fails as too old, or stays \
             undetermined even with `with_auto_settle`. A long pause can do that in production."
        ));
    }
    Some(format!(
        "{jump}. If the test expects a time window or an expiry not to have passed, that jump is \
         the likely cause. Measure with PD's clock in such a test, or exclude that fault."
    ))
}

fn undetermined_commit(state: &SimState) -> Option<String> {
    let mut events = state.fault_events.happened().iter();
    events.find(|(_, it)| it.fault == Fault::UndeterminedCommit)?;
    let hint = "`Fault::UndeterminedCommit` ends a commit as `Undetermined`, as a long outage \
        does. The flashback that the error names is part of that fault, and does not make a retry \
        safe. The application must handle that error. If only the test assumes that no commit \
        ends so, exclude that fault.";
    Some(hint.to_owned())
}
