//! The calls of the application with their results, for the report of a failure and its timeline.
//!
//! | module | contents |
//! |---|---|
//! | [`access`] | the keys and values of a call |
//! | [`lines`] | the text of each entry, with the real outcome of a write |
//! | [`excerpt`] | the choice of the lines that a report shows |

pub(crate) mod access;
pub(crate) mod excerpt;
pub(crate) mod lines;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tikv_core::driver::Instant;
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, Timestamp};

use self::access::{KeyFormat, KeyUse};
use super::describe::RequestRef;
use super::html_timeline::HtmlTimeline;
use crate::sim::client_id::ClientId;

/// The number of entries that are kept.
const ENTRIES_MAX: usize = 50_000;

/// The number of keys that are kept of each call.
const KEYS_MAX: usize = 6;

/// The calls that run a transaction, and so consist of other calls.
const TRANSACTING: [&str; 6] = ["transact", "update", "put", "insert", "delete", "batch_put"];

/// The calls that are left out if they succeed without using a key.
const ROUTINE: [&str; 8] = [
    "connect",
    "begin",
    "timestamp",
    "get",
    "batch_get",
    "lock_keys",
    "pipelined_write",
    "commit",
];

/// Identifies a running call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallNumber(u64);

/// The result of a call, as the application has seen it.
#[derive(Debug, PartialEq)]
pub(crate) enum CallEnding {
    Succeeded,
    Failed(Error),
    /// The closure of `transact` or `update` has returned an error.
    ClosureFailed,
    Dropped,
    /// Its process has crashed.
    Interrupted,
    /// A commit has sent its first write after its call had ended.
    InBackground,
    /// The run has ended first.
    StillRunning,
}

impl CallEnding {
    /// Whether it is a failure that a healthy cluster would not cause.
    pub(crate) fn is_failure(&self) -> bool {
        match self {
            CallEnding::Failed(Error::KeyExists { .. }) => false,
            CallEnding::Failed(error) => !error.is_conflict(),
            CallEnding::Dropped | CallEnding::Interrupted | CallEnding::InBackground => true,
            CallEnding::Succeeded | CallEnding::ClosureFailed | CallEnding::StillRunning => false,
        }
    }
}

/// The calls of one run.
#[derive(Default)]
pub(crate) struct CallLog {
    begun: u64,
    running: BTreeMap<CallNumber, LoggedCall>,
    /// The ended calls and the notes, with their times.
    entries: VecDeque<(Instant, LogEntry)>,
    /// The transactions and snapshots, by their start timestamps.
    transactions: BTreeMap<u64, LoggedTxn>,
}

enum LogEntry {
    Call(LoggedCall, CallEnding),
    Note(String),
}

struct LoggedCall {
    client: ClientId,
    /// The task that has begun it. A group commit has its own.
    task: u64,
    label: &'static str,
    /// The [transacting](TRANSACTING) call that has ended with this one.
    outer: Option<&'static str>,
    began: Instant,
    start_ts: Option<u64>,
    /// The age of its snapshot, if it is the first call that uses it.
    snapshot_age_ms: u64,
    keys: Vec<(Bytes, KeyUse)>,
    has_more_keys: bool,
    /// Those of its keys that a raw write has changed while it ran.
    applied: Vec<Bytes>,
    /// Its row in the timeline.
    row: Option<usize>,
}

struct LoggedTxn {
    /// The number in its name, such as 1 for `T1`.
    number: usize,
    /// `None` until it writes.
    primary: Option<Bytes>,
    committed_at: Option<Instant>,
}

impl CallLog {
    pub(crate) fn begin(
        &mut self,
        now: Instant,
        client: ClientId,
        task: u64,
        label: &'static str,
    ) -> CallNumber {
        self.begun += 1;
        let call = LoggedCall {
            client,
            task,
            label,
            outer: None,
            began: now,
            start_ts: None,
            snapshot_age_ms: 0,
            keys: Vec::new(),
            has_more_keys: false,
            applied: Vec::new(),
            row: None,
        };
        self.running.insert(CallNumber(self.begun), call);
        CallNumber(self.begun)
    }

    /// Adds a request that a call sends at `cluster_ms` on the cluster's clock.
    pub(crate) fn on_request(&mut self, call: CallNumber, command: &Command, cluster_ms: u64) {
        let Some(call) = self.running.get_mut(&call).filter(|it| it.shows(command)) else {
            return;
        };
        call.add(access::of_request(command));
        let request = RequestRef {
            context: None,
            command,
        };
        // A read of the latest version belongs to no transaction.
        let Some(start_ts) = request.transaction().filter(|ts| *ts != u64::MAX) else {
            return;
        };
        call.start_ts = Some(start_ts);
        let number = self.transactions.len() + 1;
        let txn = self.transactions.entry(start_ts).or_insert_with(|| {
            call.snapshot_age_ms =
                cluster_ms.saturating_sub(Timestamp::from(start_ts).physical_ms());
            LoggedTxn {
                number,
                primary: None,
                committed_at: None,
            }
        });
        match command {
            Command::Prewrite(prewrite) => txn.primary = Some(prewrite.primary_lock.clone()),
            // A pipelined transaction sends no prewrite, and commits only its primary.
            Command::Commit(commit) if txn.primary.is_none() => {
                txn.primary = commit.keys.first().cloned();
            }
            _ => {}
        }
    }

    pub(crate) fn on_response(&mut self, call: CallNumber, command: &Command, response: &Response) {
        if let Some(call) = self.running.get_mut(&call).filter(|it| it.shows(command)) {
            call.add(access::of_response(command, response));
        }
    }

    /// Whether a call has sent a write of this transaction.
    pub(crate) fn has_write_of(&self, start_ts: u64) -> bool {
        self.transactions
            .get(&start_ts)
            .is_some_and(|txn| txn.primary.is_some())
    }

    /// Adds a raw write that a store has applied to its call, or notes it if that has ended.
    pub(crate) fn on_raw_write(
        &mut self,
        now: Instant,
        client: ClientId,
        command: &Command,
        format: KeyFormat,
    ) {
        let writes = access::of_request(command);
        let mut has_call = false;
        for call in self.running.values_mut().filter(|it| it.client == client) {
            has_call |= call.has_more_keys;
            for (key, _) in writes.iter().filter(|write| call.keys.contains(write)) {
                call.applied.push(key.clone());
                has_call = true;
            }
        }
        if !has_call && let Some((key, used)) = writes.first() {
            let write = format.show_use(key, used);
            self.note(
                now,
                format!("a raw write of {client} is applied after the end of its call: {write}"),
            );
        }
    }

    /// Returns whether a transaction is committed now, and was not before. `is_committed` gets its
    /// primary key.
    pub(crate) fn check_commit(
        &mut self,
        now: Instant,
        start_ts: u64,
        is_committed: impl FnOnce(&[u8]) -> bool,
    ) -> bool {
        let Some(txn) = self.transactions.get_mut(&start_ts) else {
            return false;
        };
        let is_new = txn.committed_at.is_none() && txn.primary.as_deref().is_some_and(is_committed);
        if is_new {
            txn.committed_at = Some(now);
        }
        is_new
    }

    /// The first key that a running call writes.
    pub(crate) fn written_key(&self, call: CallNumber) -> Option<Bytes> {
        let mut keys = self.running.get(&call)?.keys.iter();
        keys.find_map(|(key, used)| matches!(used, KeyUse::Written(_)).then(|| key.clone()))
    }

    /// Ends a call. Returns its client, or `None` if it had ended.
    pub(crate) fn end(
        &mut self,
        now: Instant,
        call: CallNumber,
        ending: CallEnding,
        timeline: Option<&mut HtmlTimeline>,
    ) -> Option<ClientId> {
        let mut call = self.running.remove(&call)?;
        let client = call.client;
        // A member of a group commit sends no requests itself.
        if let CallEnding::Failed(Error::Undetermined(commit)) = &ending
            && self.transactions.contains_key(&commit.start_ts.as_u64())
        {
            call.start_ts = Some(commit.start_ts.as_u64());
        }
        let is_routine = ending == CallEnding::Succeeded
            && call.keys.is_empty()
            && ROUTINE.contains(&call.label);
        if !is_routine && !self.merge_with_last_step(now, &call, &ending) {
            call.row = timeline.map(|timeline| timeline.row(now));
            self.push(now, LogEntry::Call(call, ending));
        }
        Some(client)
    }

    /// Makes one entry of a call such as `put`, and of its step that has just ended with the same
    /// result. Returns whether there is such a step.
    fn merge_with_last_step(
        &mut self,
        now: Instant,
        call: &LoggedCall,
        ending: &CallEnding,
    ) -> bool {
        if let Some((at, LogEntry::Call(step, step_ending))) = self.entries.back_mut()
            && TRANSACTING.contains(&call.label)
            && matches!(step.label, "begin" | "timestamp" | "commit")
            && step.outer.is_none()
            && step.task == call.task
            && (*at, step.client, &*step_ending) == (now, call.client, ending)
        {
            step.outer = Some(call.label);
            step.began = call.began;
            return true;
        }
        false
    }

    /// The running calls of one client or of all. A step comes before the call that has begun it.
    pub(crate) fn running_calls(&self, client: Option<ClientId>) -> Vec<CallNumber> {
        let calls = self.running.iter().rev();
        let calls = calls.filter(|(_, call)| client.is_none_or(|client| client == call.client));
        calls.map(|(number, _)| *number).collect()
    }

    pub(crate) fn note(&mut self, now: Instant, text: String) {
        self.push(now, LogEntry::Note(text));
    }

    /// The numbers in the names of transactions, by their start timestamps.
    pub(crate) fn transaction_numbers(&self) -> BTreeMap<u64, usize> {
        let transactions = self.transactions.iter();
        transactions.map(|(ts, txn)| (*ts, txn.number)).collect()
    }

    fn push(&mut self, now: Instant, entry: LogEntry) {
        if self.entries.len() == ENTRIES_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back((now, entry));
    }
}

impl LoggedCall {
    /// Whether a request is one that the application has asked for. A commit also reads, to
    /// validate a serializable transaction, and a raw call does so to test a route.
    fn shows(&self, command: &Command) -> bool {
        if let Command::RawGet(get) = command {
            return self.label == "raw_get" && self.keys.iter().all(|(key, _)| *key == get.key);
        }
        self.label != "commit" || crate::request::is_write(command)
    }

    fn add(&mut self, uses: Vec<(Bytes, KeyUse)>) {
        for (key, used) in uses {
            // Further requests only continue a scan.
            if used == KeyUse::ScanStart && !self.keys.is_empty() {
                continue;
            }
            if let Some(known) = self.keys.iter_mut().find(|(known, _)| *known == key) {
                known.1 = used;
            } else if self.keys.len() < KEYS_MAX {
                self.keys.push((key, used));
            } else {
                self.has_more_keys = true;
            }
        }
    }
}
