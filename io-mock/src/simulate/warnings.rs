//! The warnings of a search that has passed: the things that its runs have not tested, or could not
//! judge.

use crate::check::unprotected_reads::overwritten_key;
use crate::sim::state::SimState;
use crate::sim::{Failure, FailureKind, Fault, Faults, Simulation};

/// The start of an undetermined error of the client and of the `tikv-client` layer, in both formats.
const UNDETERMINED_TEXTS: [&str; 4] = [
    "execution result undetermined",
    "Undetermined(",
    "committed or not is undetermined",
    "UndeterminedError(",
];

/// The facts about one run, or about several. Each example is from the lowest seed that has one.
#[derive(Debug, Default)]
pub(super) struct Observations {
    has_commit: bool,
    has_undetermined_commit: bool,
    /// The name of a process that has worked in tokio tasks.
    process_with_tasks: Option<(u64, String)>,
    /// A key whose update may have been lost.
    overwritten_key: Option<(u64, String)>,
    /// The number of runs that have [stopped at an undetermined commit](stops_at_stuck_commit).
    stopped_runs: u64,
    stopped_at: Option<(u64, String)>,
}

impl Observations {
    /// Observes a run that has passed its checks.
    pub(super) fn of(state: &SimState) -> Self {
        let example = |text: String| (state.config.seed, text);
        let log = state.call_log.as_ref();
        let clients = &state.client_history;
        let history = clients.recorder.lock();
        let has_locks = history
            .transactions
            .iter()
            .any(|it| !it.for_update.is_empty());
        let truth = has_locks.then(|| state.ground_truth());
        let key = truth.and_then(|it| overwritten_key(&history, &it, &clients.read_with_lock));
        let process = state.processes.with_tokio_tasks().next();
        Observations {
            has_commit: log.is_some_and(|log| log.has_commit()),
            // A program that drops its slow commits never gets that error.
            has_undetermined_commit: log.is_some_and(|log| log.has_undetermined_commit())
                || state.faults.stuck_commits.has_dropped_call,
            process_with_tasks: process.map(|(name, _)| example(name.to_owned())),
            overwritten_key: key.map(|key| example(state.key_format().show(key))),
            ..Observations::default()
        }
    }

    /// Observes a run that has [stopped at an undetermined commit](stops_at_stuck_commit).
    pub(super) fn of_stopped(failure: &Failure) -> Self {
        Observations {
            has_commit: true,
            has_undetermined_commit: true,
            stopped_runs: 1,
            stopped_at: Some((failure.report.config.seed, failure.kind.to_string())),
            ..Observations::default()
        }
    }

    pub(super) fn add(&mut self, run: Observations) {
        let keep_lowest = |known: &mut Option<(u64, String)>, new| {
            *known = known.take().into_iter().chain(new).min();
        };
        self.has_commit |= run.has_commit;
        self.has_undetermined_commit |= run.has_undetermined_commit;
        self.stopped_runs += run.stopped_runs;
        keep_lowest(&mut self.process_with_tasks, run.process_with_tasks);
        keep_lowest(&mut self.overwritten_key, run.overwritten_key);
        keep_lowest(&mut self.stopped_at, run.stopped_at);
    }

    /// The warnings of a test whose `runs` have had these observations.
    pub(super) fn warnings(&self, test: &Simulation, runs: u64) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.has_commit && !self.has_undetermined_commit && test.faults != Faults::none() {
            warnings.push(format!(
                "no commit has ended as `Undetermined` in {runs} runs, so the handling of that \
                 error is not tested. {}.",
                advice_for_undetermined(test)
            ));
        }
        warnings.extend(self.warnings_of_runs(test, runs));
        warnings
    }

    /// The warnings of a replay. A single run is not expected to have an undetermined commit.
    pub(super) fn warnings_of_one_run(&self, test: &Simulation) -> Vec<String> {
        self.warnings_of_runs(test, 1)
    }

    /// The warnings about things that have happened in a run.
    fn warnings_of_runs(&self, test: &Simulation, runs: u64) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some((seed, failure)) = &self.stopped_at {
            warnings.push(format!(
                "{} of {runs} runs have stopped at the error of an undetermined commit, so their \
                 later assertions did not run. Handle that error, as `with_auto_settle` does. The \
                 first is seed {seed}: {failure}",
                self.stopped_runs
            ));
        }
        let has_process_faults = [Fault::ClientPause, Fault::ClientCrash]
            .into_iter()
            .any(|fault| test.faults.contains(fault));
        if let Some((_, name)) = self
            .process_with_tasks
            .as_ref()
            .filter(|_| has_process_faults)
        {
            warnings.push(format!(
                "the process {name:?} works in tokio tasks. The simulator can't pause them, and \
                 can't crash those of `tokio::spawn`, so bugs that need such a fault there are not \
                 found. Start them with `client.runtime().spawn`, or run them in `join!`."
            ));
        }
        if let Some((seed, key)) = &self.overwritten_key {
            warnings.push(format!(
                "possible lost update in seed {seed}: a pessimistic transaction has read {key} \
                 without a lock, and has then overwritten a newer value. If its write depends on \
                 that read, read with `get_for_update`."
            ));
        }
        warnings
    }
}

fn advice_for_undetermined(test: &Simulation) -> &'static str {
    if !test.faults.contains(Fault::UndeterminedCommit) {
        "Allow `Fault::UndeterminedCommit`"
    } else if test.fault_duration.is_some() {
        "Give the client a timeout below `fault_duration`, remove that option, or run more seeds"
    } else {
        "Commit within 20 s after the faults start, or run more seeds"
    }
}

/// Whether a failure only passes on the error of a commit that [`Fault::UndeterminedCommit`] has
/// hit. A program that returns that error has no bug, and its test can't expect the error if the
/// client has no timeout and other faults are too short. Such a run is therefore a warning.
///
/// After the test `has_awaited_end` of the faults, a panic is more likely from a final check that
/// prints the error.
pub(super) fn stops_at_stuck_commit(kind: &FailureKind, has_awaited_end: bool) -> bool {
    let message = match kind {
        FailureKind::Violation(violation) if kind.is_own() => &violation.detail,
        FailureKind::Panic(message) if message.starts_with("called `Result::unwrap()`") => message,
        FailureKind::Panic(message) if !has_awaited_end && !message.starts_with("assert") => {
            message
        }
        _ => return false,
    };
    UNDETERMINED_TEXTS.iter().any(|text| message.contains(text))
}

#[cfg(test)]
mod tests {
    use tikv_core::Error;
    use tikv_core::error::Undetermined;

    use super::*;
    use crate::check::Violation;
    use crate::sim::APPLICATION_FAILED;

    #[test]
    fn only_a_failure_that_passes_the_error_on_is_a_warning() {
        let commit = Undetermined::new(1.into(), 0.into(), Error::Closed);
        let error = Error::Undetermined(Box::new(commit));
        let returned = |text| FailureKind::Violation(Violation::new(APPLICATION_FAILED, text));
        let unwrapped = format!("called `Result::unwrap()` on an `Err` value: {error:?}");
        let checked = Violation::new("lost commit", error.to_string());
        for (kind, has_awaited_end, expected) in [
            (returned(format!("no deposit: {error}")), true, true),
            (returned("an undetermined order exists".into()), true, false),
            (FailureKind::Panic(unwrapped), true, true),
            (
                FailureKind::Panic(format!("billed: {error:?}")),
                false,
                true,
            ),
            (FailureKind::Panic(format!("exists: {error}")), true, false),
            (
                FailureKind::Panic(format!("assertion {error}")),
                false,
                false,
            ),
            (FailureKind::Violation(checked), false, false),
        ] {
            let found = stops_at_stuck_commit(&kind, has_awaited_end);
            assert_eq!(found, expected, "{kind}");
        }
    }
}
