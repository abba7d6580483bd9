//! The part of a failure's report that `simulate` adds: the faults, the application's calls, and
//! the regions that the run had.

use std::fmt;

use super::hints::hints;
use super::state::SimState;
use super::trace::call_log::CallEnding;
use super::trace::call_log::excerpt::excerpt;
use super::trace::call_log::lines::{FinalState, LogLine};
use crate::cluster::key;

/// The number of fault events that are printed. A run that was not reduced can have hundreds.
const FAULTS_SHOWN: usize = 12;

#[derive(Clone, Debug)]
pub(super) struct ApplicationReport {
    faults: Vec<String>,
    calls: Vec<String>,
    cluster: String,
    hints: Vec<String>,
}

/// Completes the log of calls of a run that has ended, adds it to the timeline, and returns it.
pub(super) fn finish_log(state: &mut SimState) -> Option<Vec<LogLine>> {
    for call in state.call_log.as_ref()?.running_calls(None) {
        state.end_call(call, CallEnding::StillRunning);
    }
    let log = state.call_log.take()?;
    let lines = log.lines(&FinalState {
        cluster: &state.cluster,
        truth: state.ground_truth(),
        keys: state.key_format(),
        client_name: &|client| state.processes.name_of(client),
    });
    if let Some(timeline) = &mut state.recorder.timeline {
        timeline.transaction_numbers = log.transaction_numbers();
        for line in &lines {
            if let Some(row) = line.row {
                timeline.add_note(row, line.text.clone());
            }
        }
    }
    state.call_log = Some(log);
    Some(lines)
}

impl ApplicationReport {
    /// The report of a run that has failed with this `message`. `is_from_application` is set if the
    /// application or its test has found the failure, and not a check of the simulator.
    pub(super) fn of(
        state: &SimState,
        log: &[LogLine],
        message: &str,
        is_from_application: bool,
    ) -> Self {
        ApplicationReport {
            faults: describe_faults(state),
            calls: excerpt(log, message),
            cluster: describe_cluster(state),
            hints: hints(state, is_from_application),
        }
    }
}

fn describe_faults(state: &SimState) -> Vec<String> {
    let happened = state.fault_events.happened();
    let mut lines = Vec::new();
    for (at, event) in happened.iter().take(FAULTS_SHOWN) {
        let mut line = format!("{event} at {} ms", at.as_millis());
        if let Some(description) = state.fault_events.descriptions.get(event) {
            line += &format!(": {description}");
        }
        lines.push(line);
    }
    if happened.len() > FAULTS_SHOWN {
        lines.push(format!("and {} more", happened.len() - FAULTS_SHOWN));
    }
    lines
}

/// The servers, and the regions at the end of the run.
pub(super) fn describe_cluster(state: &SimState) -> String {
    let regions = state.cluster.regions();
    let config = &state.config;
    let mut text = format!(
        "{} · {} PD · latency {:?}–{:?} · locks for {:?} · {}",
        counted(config.stores as usize, "store"),
        config.pd_members,
        config.latency.min,
        config.latency.typical,
        config.managed_lock_ttl,
        counted(regions.len(), "region"),
    );
    let format = state.key_format();
    let mut starts: Vec<_> = regions.iter().map(|it| &it.meta.start_key).collect();
    starts.sort();
    // API v1 does not encode raw keys.
    let starts = starts
        .into_iter()
        .map(|start| key::decode(start).unwrap_or_else(|| start.clone()));
    let starts = starts.filter(|start| !format.strip(start).is_empty());
    for (index, start) in starts.enumerate() {
        text += if index == 0 { ", split at " } else { ", " };
        text += &format.show(&start);
    }
    text
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl fmt::Display for ApplicationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (heading, lines) in [("faults", &self.faults), ("calls", &self.calls)] {
            let none = if lines.is_empty() { " none" } else { "" };
            writeln!(f, "  {heading}:{none}")?;
            for line in lines {
                writeln!(f, "    {line}")?;
            }
        }
        writeln!(f, "  cluster: {}", self.cluster)?;
        for hint in &self.hints {
            writeln!(f, "  hint: {hint}")?;
        }
        Ok(())
    }
}
