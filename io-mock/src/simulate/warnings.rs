//! The warnings of a search that has passed: the things that its runs have not tested, or could not
//! judge.

use std::collections::BTreeMap;

use crate::sim::state::SimState;
use crate::sim::{Failure, Fault, Faults, Simulation};

/// The facts about one run, or about several. Each example is from the lowest seed that has one.
#[derive(Debug, Default)]
pub(super) struct Observations {
    has_commit: bool,
    has_undetermined_commit: bool,
    /// The name of a process that has worked in tokio tasks.
    process_with_tasks: Option<(u64, String)>,
    /// For each kind of call that commits: `None` if one has succeeded, or else a failure.
    commit_failures: BTreeMap<&'static str, Option<(u64, String)>>,
    /// The description of an update that may have been lost.
    lost_update: Option<(u64, String)>,
    /// The number of runs that have [stopped at an undetermined commit](super::stopped_runs).
    stopped_runs: u64,
    stopped_at: Option<(u64, String)>,
}

impl Observations {
    /// Observes a run that has passed its checks.
    pub(super) fn of(state: &SimState) -> Self {
        let example = |text: String| (state.config.seed, text);
        let log = state.call_log.as_ref();
        let failures = log.into_iter().flat_map(|log| log.commit_failures());
        let failures = failures.map(|(call, failure)| (*call, failure.clone().map(example)));
        let process = state.processes.with_tokio_tasks().next();
        Observations {
            has_commit: log.is_some_and(|log| log.has_commit()),
            has_undetermined_commit: log.is_some_and(|log| log.has_undetermined_commit()),
            process_with_tasks: process.map(|(name, _)| example(name.to_owned())),
            commit_failures: failures.collect(),
            lost_update: state.possible_lost_update().map(example),
            ..Observations::default()
        }
    }

    /// Observes a run that has [stopped at an undetermined commit](super::stopped_runs).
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
        for (call, failure) in run.commit_failures {
            // `None` is the least, so one success is enough.
            let known = self.commit_failures.remove(call);
            let lowest = known.into_iter().chain([failure]).min().flatten();
            self.commit_failures.insert(call, lowest);
        }
        keep_lowest(&mut self.lost_update, run.lost_update);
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
        for (call, failure) in &self.commit_failures {
            if let Some((seed, failure)) = failure {
                warnings.push(format!(
                    "no call of `{call}` has succeeded in {runs} runs, so its effect is not tested. \
                     In seed {seed}, it has ended with: {failure}"
                ));
            }
        }
        warnings.extend(self.warnings_of_runs(test, runs));
        warnings
    }

    /// The warnings of a replay. A single run is not expected to test everything.
    pub(super) fn warnings_of_one_run(&self, test: &Simulation) -> Vec<String> {
        self.warnings_of_runs(test, 1)
    }

    /// The warnings about things that have happened in a run.
    fn warnings_of_runs(&self, test: &Simulation, runs: u64) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some((seed, failure)) = &self.stopped_at {
            warnings.push(format!(
                "{} of {runs} runs have failed only because a commit got no result, whether or not \
                 it was applied. They count as passed, but nothing after that failure is tested. \
                 Handle `Undetermined`, as `with_auto_settle` does. `TIKV_SIM_SEED={seed}` shows \
                 the first: {failure}",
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
                "the process {name:?} uses tokio tasks. The simulator can't pause them, and \
                 can't crash those of `tokio::spawn`, so bugs that need such a fault there are not \
                 found. Start them with `client.runtime().spawn`, or run them in `join!`."
            ));
        }
        if let Some((seed, description)) = &self.lost_update {
            warnings.push(format!(
                "possible lost update in seed {seed}: {description}"
            ));
        }
        warnings
    }
}

fn advice_for_undetermined(test: &Simulation) -> &'static str {
    if test.faults.contains(Fault::UndeterminedCommit) {
        "Commit while the faults last, or run more seeds"
    } else {
        "Allow `Fault::UndeterminedCommit`"
    }
}
