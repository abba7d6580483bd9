//! The result of a run.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;

use tikv_core::driver::Instant;

use crate::check::Violation;
use crate::sim::application_report::ApplicationReport;
use crate::sim::config::SimConfig;
use crate::sim::digest::Digest;
use crate::sim::fault_plan::events::FaultEvent;
use crate::sim::runtime::executor::HaltReason;
use crate::sim::runtime::panics;
use crate::sim::state::SimState;
use crate::sim::timing::Timing;
use crate::sim::trace::call_log::lines::LogLine;
use crate::sim::trace::coverage::Coverage;
use crate::sim::trace::recorder::Stats;

/// The rule of a run whose body has returned an error.
pub(crate) const APPLICATION_FAILED: &str = "the application failed";

/// The summary of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The configuration of the run.
    pub config: SimConfig,
    /// The hash of all events.
    pub digest: Digest,
    /// The numbers of requests and polls.
    pub stats: Stats,
    /// The number of transactions that committed a write.
    pub commits: u64,
    /// The length of the run in virtual time.
    pub virtual_ms: u64,
    /// The states that the run has reached.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub coverage: Coverage,
    /// The methods of the client that a built-in workload has called, such as `RawClient::get`.
    /// Calls that failed do not count.
    pub calls: BTreeSet<String>,
}

impl Report {
    pub(crate) fn of(state: &SimState) -> Self {
        Report {
            config: state.config.clone(),
            digest: state.recorder.digest,
            stats: state.recorder.stats,
            commits: state.ground_truth().committed(),
            virtual_ms: state.now.as_millis(),
            coverage: state.recorder.coverage,
            calls: state.recorder.calls.iter().map(method_name).collect(),
        }
    }
}

/// `Type::method`, without the path and the parameters of the type.
fn method_name((receiver, method): &(&str, &str)) -> String {
    let path = receiver.split('<').next().unwrap_or_default();
    format!("{}::{method}", path.rsplit(':').next().unwrap_or_default())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {} ok digest={} rpcs={} commits={} virtual_ms={}",
            self.config.seed, self.digest, self.stats.rpcs, self.commits, self.virtual_ms
        )
    }
}

/// The report of a failed run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The kind of the failure.
    pub kind: FailureKind,
    /// The run up to the failure.
    pub report: Report,
    /// The virtual time of the failure.
    pub at: Instant,
    /// Calls that had not ended, and what each was waiting for.
    pub pending: Vec<String>,
    /// The fault events that had happened, and when.
    pub fault_events: Vec<(Instant, FaultEvent)>,
    /// The versions that the seed drew.
    versions: Option<String>,
    timing: Timing,
    replay: Option<String>,
    /// The file, line and column of a panic.
    pub(crate) location: Option<String>,
    /// `None` unless the run is one of `simulate`.
    application: Option<ApplicationReport>,
}

/// The kind of a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// A checker has found a violation.
    Violation(Violation),
    /// The application or the client panicked.
    Panic(String),
    /// Calls were pending and no event was left that could complete them.
    Deadlock,
    /// Calls were still pending long after faults had ended.
    Timeout,
    /// Tasks kept waking each other while no time passed.
    Livelock,
    /// tokio's tasks kept running for 20 s of real time, so that no virtual time could pass.
    BusyTask,
}

impl FailureKind {
    pub(crate) fn panicked(panic: &(dyn Any + Send)) -> Self {
        FailureKind::Panic(panics::message(panic))
    }

    /// Whether the application or its test has found the failure, and not a check of the simulator.
    pub(crate) fn is_from_application(&self) -> bool {
        matches!(self.rule(), "panic" | APPLICATION_FAILED)
    }

    /// Advice for the panics with which tokio rejects code in a simulation.
    fn hint(&self) -> Option<&'static str> {
        let FailureKind::Panic(text) = self else {
            return None;
        };
        if text.contains("there is no reactor running") && !cfg!(feature = "tokio") {
            Some("to run tokio's tasks and timers, enable the feature `tokio` of `tikv-mock`")
        } else if text.contains("IO is disabled") {
            Some("a simulation has no sockets and no signals; take clients from `sim.client()`")
        } else {
            None
        }
    }

    /// The violated rule. Two failures with the same rule count as the same.
    pub fn rule(&self) -> &'static str {
        match self {
            FailureKind::Violation(violation) => violation.rule,
            FailureKind::Panic(_) => "panic",
            FailureKind::Deadlock => "deadlock",
            FailureKind::Timeout => "not finished after faults ended",
            FailureKind::Livelock => "livelock",
            FailureKind::BusyTask => "busy task",
        }
    }
}

impl From<HaltReason> for FailureKind {
    fn from(halt: HaltReason) -> Self {
        match halt {
            HaltReason::Deadlock => FailureKind::Deadlock,
            HaltReason::Timeout => FailureKind::Timeout,
            HaltReason::Livelock => FailureKind::Livelock,
            #[cfg(feature = "tokio")]
            HaltReason::BusyTask => FailureKind::BusyTask,
        }
    }
}

impl fmt::Display for FailureKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailureKind::Violation(violation) => violation.fmt(f),
            FailureKind::Panic(text) => write!(f, "panic: {text}"),
            FailureKind::Deadlock => write!(f, "stuck: nothing can go on, nothing will happen"),
            FailureKind::Timeout => write!(f, "faults have ended, but not what is pending"),
            FailureKind::Livelock => write!(f, "tasks wake each other without end"),
            FailureKind::BusyTask => write!(
                f,
                "virtual time can't pass: a tokio task loops without waiting, or a blocking task \
                 does not end"
            ),
        }
    }
}

/// The number of pending calls to print.
const PENDING_SHOWN: usize = 20;

impl Failure {
    pub(crate) fn of(
        state: &SimState,
        kind: FailureKind,
        versions: Option<String>,
        replay: Option<String>,
        calls: Option<&[LogLine]>,
    ) -> Self {
        let mut pending = state.operations.lines();
        pending.truncate(PENDING_SHOWN);
        let location = match &kind {
            FailureKind::Panic(message) => panics::location_of(message),
            _ => None,
        };
        let report = |calls| {
            ApplicationReport::of(state, calls, &kind.to_string(), kind.is_from_application())
        };
        Failure {
            location,
            application: calls.map(report),
            kind,
            report: Report::of(state),
            at: state.now,
            pending,
            fault_events: state.fault_events.happened().to_vec(),
            versions,
            timing: state.service.timing,
            replay,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = &self.report.config;
        writeln!(f, "seed {}: {}", config.seed, self.kind)?;
        write!(f, "  at {} ms", self.at.as_millis())?;
        match &self.location {
            Some(location) => writeln!(f, ", in {location}")?,
            None => writeln!(f)?,
        }
        if let Some(application) = &self.application {
            application.fmt(f)?;
        } else {
            for line in config.to_string().lines().chain(self.versions.as_deref()) {
                writeln!(f, "  {line}")?;
            }
        }
        if self.timing != Timing::default() {
            writeln!(f, "  {}", self.timing)?;
        }
        if let Some(hint) = self.kind.hint() {
            writeln!(f, "  hint: {hint}")?;
        }
        let pends = matches!(
            self.kind,
            FailureKind::Deadlock | FailureKind::Timeout | FailureKind::Livelock
        );
        for pending in self.pending.iter().filter(|_| pends) {
            writeln!(f, "  pending: {pending}")?;
        }
        // Only useful for a run that was made smaller; others have hundreds.
        for (at, event) in self
            .fault_events
            .iter()
            .filter(|_| config.fault_events.is_some() && self.application.is_none())
        {
            writeln!(f, "  {event} at {} ms", at.as_millis())?;
        }
        match &self.replay {
            Some(command) => write!(f, "  replay: {command}"),
            None => Ok(()),
        }
    }
}
