//! The text of the entries of the log. It is written when the run has ended, since only then is the
//! real outcome of each write known.

use tikv_core::Error;
use tikv_core::driver::{Instant, LossCause};

use super::access::{KeyFormat, KeyUse};
use super::{CallEnding, CallLog, LogEntry, LoggedCall};
use crate::by_key;
use crate::check::GroundTruth;
use crate::cluster::ClusterState;
use crate::sim::client_id::ClientId;

/// The longest message of an error.
const MESSAGE_CHARS_MAX: usize = 140;

/// The time from which the duration of a call and the age of a snapshot are shown.
const LONG_MS: u64 = 500;

/// An entry of the log, as text.
#[derive(Default)]
pub(crate) struct LogLine {
    pub(crate) at: Instant,
    pub(crate) text: String,
    /// The row of a call in the timeline.
    pub(crate) row: Option<usize>,
    /// Whether it shows a fault or its effect.
    pub(super) is_unusual: bool,
    /// For a call that has changed nothing, its text without times and names of transactions.
    pub(super) repeatable: Option<String>,
    /// Its keys, as an assertion would print them.
    pub(super) keys: Vec<String>,
}

/// The state at the end of a run, as far as the lines need it.
pub(crate) struct FinalState<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) truth: GroundTruth,
    pub(crate) keys: KeyFormat,
    pub(crate) client_name: &'a dyn Fn(ClientId) -> String,
}

impl CallLog {
    pub(crate) fn lines(&self, state: &FinalState<'_>) -> Vec<LogLine> {
        let line = |(at, entry): &(Instant, LogEntry)| match entry {
            LogEntry::Call(call, ending) => self.line_of(*at, call, ending, state),
            LogEntry::Note(text) => LogLine {
                at: *at,
                text: text.clone(),
                is_unusual: true,
                ..LogLine::default()
            },
        };
        self.entries.iter().map(line).collect()
    }

    fn line_of(
        &self,
        at: Instant,
        call: &LoggedCall,
        ending: &CallEnding,
        state: &FinalState<'_>,
    ) -> LogLine {
        let client = (state.client_name)(call.client);
        let summary = format!("{} → {}", describe_call(call, state.keys), name_of(ending));
        let mut text = match call.start_ts {
            Some(ts) => format!("{client} T{} {summary}", self.transactions[&ts].number),
            None => format!("{client} {summary}"),
        };
        let time_ms = at.since(call.began).as_millis() as u64;
        if time_ms >= LONG_MS {
            text += &format!(" after {time_ms} ms");
        }
        if call.snapshot_age_ms >= time_ms + LONG_MS {
            text += &format!(", in a snapshot that is {} ms old", call.snapshot_age_ms);
        }
        match (self.real_outcome(at, call, ending, state), ending) {
            (Some(outcome), _) => text += &format!("; in fact {outcome}"),
            (None, CallEnding::Failed(error)) if ending.is_failure() => {
                text += &format!(": {}", message_of(error));
            }
            (None, _) => {}
        }
        let writes = call
            .keys
            .iter()
            .any(|(_, used)| matches!(used, KeyUse::Written(_)));
        let may_have_written = writes && (*ending == CallEnding::Succeeded || ending.is_failure());
        let keys = call.keys.iter().map(|(key, _)| state.keys.strip(key));
        LogLine {
            at,
            text,
            row: call.row,
            is_unusual: ending.is_failure(),
            repeatable: (!may_have_written).then(|| client + &summary),
            keys: keys
                .map(|key| String::from_utf8_lossy(key).into())
                .collect(),
        }
    }

    /// The effect of a write whose result leaves that unknown.
    fn real_outcome(
        &self,
        ended: Instant,
        call: &LoggedCall,
        ending: &CallEnding,
        state: &FinalState<'_>,
    ) -> Option<String> {
        match ending {
            CallEnding::Succeeded | CallEnding::ClosureFailed | CallEnding::AttemptLost(_) => None,
            _ if call.label.starts_with("raw_") => raw_outcome(call, state),
            CallEnding::Failed(error) if !error.is_undetermined() => None,
            CallEnding::Failed(_) => call
                .start_ts
                .map(|_| self.commit_outcome(ended, call, state)),
            _ if call.label == "commit" => Some(self.commit_outcome(ended, call, state)),
            _ => None,
        }
    }

    fn commit_outcome(&self, ended: Instant, call: &LoggedCall, state: &FinalState<'_>) -> String {
        let Some(start_ts) = call.start_ts else {
            return "it had sent no write yet; any later one has a line of its own".into();
        };
        let txn = &self.transactions[&start_ts];
        let commit_ts = |primary| by_key::commit_ts_of(state.cluster, primary, start_ts);
        let mut locks = state.truth.locks.iter();
        match txn.committed_at {
            Some(at) if at > ended => format!("it was committed later, at {} ms", at.as_millis()),
            Some(at) => format!("it was committed at {} ms", at.as_millis()),
            // A store may apply a write after its response.
            None if txn.primary.as_deref().and_then(commit_ts).is_some() => {
                "it was committed".into()
            }
            None if locks.any(|lock| lock.start_ts.as_u64() == start_ts) => {
                "it is not committed so far, and still has locks".into()
            }
            None => "it was not committed by the end of the run".into(),
        }
    }
}

/// The keys that a raw write has changed before its end, and the others; `None` for a read.
fn raw_outcome(call: &LoggedCall, state: &FinalState<'_>) -> Option<String> {
    let mut outcomes = Vec::new();
    for (key, used) in &call.keys {
        if let KeyUse::Written(_) = used {
            let outcome = if call.applied.contains(key) {
                "was written"
            } else {
                "was not written by then"
            };
            outcomes.push(format!("{} {outcome}", state.keys.show(key)));
        }
    }
    (!outcomes.is_empty()).then(|| outcomes.join(", and "))
}

fn describe_call(call: &LoggedCall, format: KeyFormat) -> String {
    let label = call.outer.unwrap_or(call.label);
    if call.keys.is_empty() {
        return label.to_owned();
    }
    let uses = call
        .keys
        .iter()
        .map(|(key, used)| format.show_use(key, used));
    let more = match call.more_rows {
        0 if call.has_more_keys => ", …".to_owned(),
        0 => String::new(),
        rows => format!(", and {rows} more"),
    };
    format!("{label}: {}{more}", uses.collect::<Vec<_>>().join(", "))
}

/// The result, with an error as the name of its variant.
fn name_of(ending: &CallEnding) -> String {
    match ending {
        CallEnding::Succeeded => "Ok".into(),
        CallEnding::Failed(error) => {
            let debug = format!("{error:?}");
            debug
                .chars()
                .take_while(char::is_ascii_alphanumeric)
                .collect()
        }
        CallEnding::ClosureFailed => "the error of its closure".into(),
        CallEnding::AttemptLost(reason) => format!("attempt not committed: {reason}"),
        CallEnding::Dropped => "dropped".into(),
        CallEnding::Interrupted => "ended with its process".into(),
        CallEnding::InBackground => "continued in the background".into(),
        CallEnding::StillRunning => "still running".into(),
    }
}

/// The message of a call's error, or else the name of its result.
pub(super) fn describe_failure(ending: &CallEnding) -> String {
    match ending {
        CallEnding::Failed(error) => message_of(error),
        other => name_of(other),
    }
}

pub(super) fn describe_loss(cause: LossCause<'_>) -> String {
    match cause {
        LossCause::Failed(error) => message_of(error),
        LossCause::Yielded => "another call of this client is ahead in the queue of a key".into(),
        LossCause::Discarded => "another transaction has written or locked one of its keys".into(),
        LossCause::NotInGroup => "its decision was not in the commit of its group".into(),
    }
}

fn message_of(error: &Error) -> String {
    let mut message = error.to_string();
    if let Some((end, _)) = message.char_indices().nth(MESSAGE_CHARS_MAX) {
        message.replace_range(end.., "…");
    }
    message
}
