//! Limits of a run, and the search for the smallest run that still fails.
//!
//! A smaller run is another run. It counts as the same failure if it violates the same rule.

use std::collections::BTreeSet;
use std::fmt;

use crate::sim::fault_plan::events::FaultEvent;
use crate::sim::fault_plan::list::{Fault, Faults};
use crate::sim::report::Failure;

/// Limits of a run. The default allows all faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunLimits {
    /// The faults that may happen.
    pub faults: Faults,
    /// The largest number of clients.
    pub clients: Option<u32>,
    /// The largest number of operations of each client.
    pub operations: Option<u64>,
    /// The only fault events that may happen.
    pub fault_events: Option<BTreeSet<FaultEvent>>,
}

impl Default for RunLimits {
    fn default() -> Self {
        RunLimits::faults(Faults::all())
    }
}

impl RunLimits {
    /// Allows only these faults.
    pub fn faults(faults: Faults) -> Self {
        RunLimits {
            faults,
            clients: None,
            operations: None,
            fault_events: None,
        }
    }
}

/// The limits as command-line arguments.
impl fmt::Display for RunLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.faults != Faults::all() {
            write!(f, " --faults {}", self.faults)?;
        }
        if let Some(clients) = self.clients {
            write!(f, " --max-clients {clients}")?;
        }
        if let Some(operations) = self.operations {
            write!(f, " --max-operations {operations}")?;
        }
        if let Some(fault_events) = &self.fault_events {
            let names: Vec<String> = fault_events.iter().map(FaultEvent::to_string).collect();
            let names = names.join(",");
            write!(
                f,
                " --fault-events {}",
                if names.is_empty() { "none" } else { &names }
            )?;
        }
        Ok(())
    }
}

/// The smallest failing run that was found.
#[derive(Clone, Debug)]
pub struct MinimalFailure {
    /// Its limits.
    pub limits: RunLimits,
    /// Its failure.
    pub failure: Box<Failure>,
    /// The number of runs of the search.
    pub runs: u32,
}

/// Searches for the smallest run that violates the same rule as `failure`. `run` makes one run and
/// returns its failure.
pub fn shrink(
    limits: RunLimits,
    failure: Box<Failure>,
    run: impl FnMut(&RunLimits) -> Option<Box<Failure>>,
) -> MinimalFailure {
    let mut search = Search::new(limits, failure, run);
    search.repeat(|search| {
        search.clients();
        search.operations();
        search.faults();
        search.fault_events();
    });
    search.best
}

/// As [`shrink`], but leaves out fault events only.
pub(crate) fn shrink_fault_events(
    limits: RunLimits,
    failure: Box<Failure>,
    run: impl FnMut(&RunLimits) -> Option<Box<Failure>>,
) -> MinimalFailure {
    let mut search = Search::new(limits, failure, run);
    search.repeat(|search| {
        search.faults();
        search.fault_events();
    });
    search.best
}

/// The search ends after so many runs.
const RUNS_MAX: u32 = 3_000;

struct Search<R> {
    rule: &'static str,
    run: R,
    best: MinimalFailure,
}

impl<R: FnMut(&RunLimits) -> Option<Box<Failure>>> Search<R> {
    fn new(limits: RunLimits, failure: Box<Failure>, run: R) -> Self {
        Search {
            rule: failure.kind.rule(),
            run,
            best: MinimalFailure {
                limits,
                failure,
                runs: 0,
            },
        }
    }

    /// Repeats some steps until they make the run no smaller.
    fn repeat(&mut self, steps: impl Fn(&mut Self)) {
        loop {
            let before = self.best.limits.clone();
            steps(self);
            if self.best.limits == before || self.best.runs >= RUNS_MAX {
                return;
            }
        }
    }

    /// Makes a run with narrower limits and keeps them if it still fails.
    fn narrow(&mut self, change: impl FnOnce(&mut RunLimits)) -> bool {
        let mut limits = self.best.limits.clone();
        change(&mut limits);
        if limits == self.best.limits || self.best.runs >= RUNS_MAX {
            return false;
        }
        self.best.runs += 1;
        let failure = (self.run)(&limits).filter(|failure| failure.kind.rule() == self.rule);
        let Some(failure) = failure else {
            return false;
        };
        self.best = MinimalFailure {
            limits,
            failure,
            ..self.best
        };
        true
    }

    /// The fault events of the smallest run so far.
    fn happened(&self) -> BTreeSet<FaultEvent> {
        let fault_events = self.best.failure.fault_events.iter();
        fault_events.map(|(_, event)| *event).collect()
    }

    /// Suppresses the fault events that are not `wanted`. To exclude a whole fault would change
    /// more of the run.
    fn keep(&mut self, wanted: impl Fn(&FaultEvent) -> bool) -> bool {
        let left = self.happened().into_iter().filter(wanted).collect();
        self.narrow(|limits| limits.fault_events = Some(left))
    }

    fn clients(&mut self) {
        let most = self.best.limits.clients.unwrap_or(CLIENTS_MAX);
        for clients in 1..most {
            if self.narrow(|limits| limits.clients = Some(clients)) {
                return;
            }
        }
    }

    fn operations(&mut self) {
        let most = self.best.limits.operations.unwrap_or(OPERATIONS_MAX);
        for operations in 0..most {
            if self.narrow(|limits| limits.operations = Some(operations)) {
                return;
            }
        }
    }

    fn faults(&mut self) {
        if self.best.limits.faults == Faults::none() {
            return;
        }
        // The same run: the other events did not happen.
        self.keep(|_| true);
        let kinds: BTreeSet<Fault> = self.happened().iter().map(|event| event.fault).collect();
        for kind in kinds {
            self.keep(|event| event.fault != kind);
        }
    }

    /// Suppresses smaller and smaller groups of fault events (delta debugging).
    fn fault_events(&mut self) {
        let mut parts = 1;
        loop {
            let left: Vec<FaultEvent> = self.happened().into_iter().collect();
            if left.is_empty() {
                return;
            }
            let size = left.len().div_ceil(parts);
            let smaller = left
                .chunks(size)
                .any(|part| self.keep(|event| !part.contains(event)));
            if smaller {
                parts = (parts - 1).max(1);
            } else if size == 1 {
                return;
            } else {
                parts = (parts * 2).min(left.len());
            }
        }
    }
}

/// The most clients that any workload has.
const CLIENTS_MAX: u32 = 7;
/// The largest number of operations that is tried.
const OPERATIONS_MAX: u64 = 80;

#[cfg(test)]
mod tests {
    use super::super::{Sim, Simulation};
    use super::*;
    use crate::check::Violation;

    /// Fails if [`Fault::DropFuture`] hits at least two operations.
    async fn two_drops(sim: Sim) -> Result<(), Violation> {
        let mut happened = 0;
        for _ in 0..sim.limit_clients(4) {
            for _ in 0..sim.limit_operations(20) {
                happened += u32::from(sim.should_inject(Fault::DropFuture));
                sim.should_inject(Fault::ClientCrash);
            }
        }
        match happened {
            0 | 1 => Ok(()),
            _ => Err(Violation::new("fewer than two", happened.to_string())),
        }
    }

    fn run(seed: u64, limits: &RunLimits) -> Option<Box<Failure>> {
        let simulation = Simulation::seed(seed).limits(limits);
        simulation.try_run(two_drops).err()
    }

    #[test]
    fn shrinks_to_the_two_necessary_events() {
        let everything = RunLimits::default();
        let failing = (0..100).find_map(|seed| Some((seed, run(seed, &everything)?)));
        let (seed, failure) = failing.expect("some seed drops two calls");
        let smallest = shrink(everything, failure, |limits| run(seed, limits));
        assert!(smallest.limits.clients.is_some() && smallest.limits.operations.is_some());
        let events = smallest.failure.fault_events.iter();
        let faults: Vec<Fault> = events.map(|(_, event)| event.fault).collect();
        assert_eq!(faults, [Fault::DropFuture; 2], "{}", smallest.failure);
        let again = run(seed, &smallest.limits).expect("it still fails");
        assert_eq!(again.report, smallest.failure.report);
    }

    #[test]
    fn limits_are_written_as_arguments() {
        assert_eq!(RunLimits::default().to_string(), "");
        let limits = RunLimits {
            faults: Faults::none()
                .with(Fault::DropResponse)
                .with(Fault::LinkPartition),
            clients: Some(2),
            operations: Some(3),
            fault_events: Some(
                ["drop-response:4", "link-partition:17"]
                    .map(|it| it.parse().unwrap())
                    .into(),
            ),
        };
        let text = " --faults drop-response,link-partition --max-clients 2 --max-operations 3 \
                    --fault-events drop-response:4,link-partition:17";
        assert_eq!(limits.to_string(), text);
        let none = RunLimits::faults(Faults::none());
        assert_eq!(none.to_string(), " --faults none");
    }
}
