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
use tikv_core::driver::{Instant, LossCause};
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

/// The number of rows that are kept of each page of a scan, and of each batch of a feed.
const ROWS_MAX: usize = 24;

/// The calls whose rows come from the client. Their responses lack the rows that were fetched ahead,
/// and the transaction's own writes.
const SCANS: [&str; 2] = ["scan", "raw_scan"];

/// The calls that run a transaction, and so consist of other calls.
const TRANSACTING: [&str; 6] = ["transact", "update", "put", "insert", "delete", "batch_put"];

/// The calls that are left out if they succeed without using a key.
const ROUTINE: [&str; 9] = [
    "feed",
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
    /// An attempt of `transact` or `update` has ended for this reason, and the call continues.
    AttemptLost(String),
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
            CallEnding::Succeeded
            | CallEnding::ClosureFailed
            | CallEnding::AttemptLost(_)
            | CallEnding::StillRunning => false,
        }
    }

    fn is_too_old(&self) -> bool {
        let cause = match self {
            CallEnding::Failed(Error::Undetermined(commit)) => &commit.cause,
            CallEnding::Failed(error) => error,
            _ => return false,
        };
        matches!(
            cause,
            Error::SnapshotTooOld { .. } | Error::TransactionTooOld { .. }
        )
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
    has_undetermined_commit: bool,
    /// Whether a call has failed because GC had passed its transaction or its snapshot.
    has_too_old_call: bool,
    /// For each kind of call that commits: `None` once one has succeeded, or else the first result.
    commit_failures: BTreeMap<&'static str, Option<String>>,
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
    /// The number of its rows that are not in `keys`.
    more_rows: usize,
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
        // A client that settles by itself returns no undetermined error.
        self.has_undetermined_commit |= label == "settle";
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
            more_rows: 0,
            applied: Vec::new(),
            row: None,
        };
        self.running.insert(CallNumber(self.begun), call);
        CallNumber(self.begun)
    }

    /// Adds a request that a call sends at `cluster_ms` on the cluster's clock.
    pub(crate) fn on_request(&mut self, call: CallNumber, command: &Command, cluster_ms: u64) {
        let Some(running) = self.running.get_mut(&call).filter(|it| it.shows(command)) else {
            return;
        };
        running.add(access::of_request(command));
        let request = RequestRef {
            context: None,
            command,
        };
        let Some(txn) = self.set_transaction(call, request.transaction(), cluster_ms) else {
            return;
        };
        match command {
            Command::Prewrite(prewrite) => txn.primary = Some(prewrite.primary_lock.clone()),
            // A pipelined transaction sends no prewrite, and commits only its primary.
            Command::Commit(commit) if txn.primary.is_none() => {
                txn.primary = commit.keys.first().cloned();
            }
            _ => {}
        }
    }

    /// Records the transaction or the snapshot of a call, and returns it.
    fn set_transaction(
        &mut self,
        call: CallNumber,
        start_ts: Option<u64>,
        cluster_ms: u64,
    ) -> Option<&mut LoggedTxn> {
        let call = self.running.get_mut(&call)?;
        // A read of the latest version belongs to no transaction.
        let start_ts = start_ts.filter(|ts| *ts != u64::MAX)?;
        call.start_ts = Some(start_ts);
        let number = self.transactions.len() + 1;
        Some(self.transactions.entry(start_ts).or_insert_with(|| {
            call.snapshot_age_ms =
                cluster_ms.saturating_sub(Timestamp::from(start_ts).physical_ms());
            LoggedTxn {
                number,
                primary: None,
                committed_at: None,
            }
        }))
    }

    pub(crate) fn on_response(&mut self, call: CallNumber, command: &Command, response: &Response) {
        if let Some(call) = self.running.get_mut(&call)
            && call.shows(command)
            && !SCANS.contains(&call.label)
        {
            call.add(access::of_response(command, response));
        }
    }

    /// Adds the start and the snapshot of a scan's page. They are in no request of its call if the
    /// page was fetched ahead.
    pub(crate) fn on_scan(
        &mut self,
        call: CallNumber,
        start: Bytes,
        version: Option<Timestamp>,
        cluster_ms: u64,
    ) {
        if let Some(call) = self.running.get_mut(&call) {
            call.keys = vec![(start, KeyUse::ScanStart)];
        }
        self.set_transaction(call, version.map(Timestamp::as_u64), cluster_ms);
    }

    /// Adds the rows that a scan or a feed returns.
    pub(crate) fn add_rows(
        &mut self,
        call: CallNumber,
        rows: &mut dyn Iterator<Item = (Bytes, KeyUse)>,
    ) {
        if let Some(call) = self.running.get_mut(&call) {
            call.keys.extend(rows.take(ROWS_MAX));
            call.more_rows = rows.count();
        }
    }

    /// Adds a line for an attempt of a closure that is not committed. A commit that has just failed
    /// has a line already.
    pub(crate) fn on_attempt_lost(
        &mut self,
        now: Instant,
        call: CallNumber,
        version: Option<Timestamp>,
        cause: LossCause<'_>,
        timeline: Option<&mut HtmlTimeline>,
    ) {
        let has_closure = |call: &&LoggedCall| matches!(call.label, "transact" | "update");
        let Some(call) = self.running.get(&call).filter(has_closure) else {
            return;
        };
        if let Some((at, LogEntry::Call(step, CallEnding::Failed(failure)))) = self.entries.back()
            && (*at, step.label, step.task) == (now, "commit", call.task)
            && matches!(cause, LossCause::Failed(error) if error == failure)
        {
            return;
        }
        let ending = CallEnding::AttemptLost(lines::describe_loss(cause));
        let attempt = self.begin(now, call.client, call.task, call.label);
        let start_ts = version.map(Timestamp::as_u64);
        let start_ts = start_ts.filter(|ts| self.transactions.contains_key(ts));
        self.set_transaction(attempt, start_ts, 0);
        self.end(now, attempt, ending, timeline);
    }

    /// Whether the application has sent a write of any transaction.
    pub(crate) fn has_commit(&self) -> bool {
        self.transactions.values().any(|txn| txn.primary.is_some())
    }

    /// Whether a commit has been undetermined, as far as its results and `settle` show that.
    pub(crate) fn has_undetermined_commit(&self) -> bool {
        self.has_undetermined_commit
    }

    pub(crate) fn has_too_old_call(&self) -> bool {
        self.has_too_old_call
    }

    /// For each kind of call that commits: `None` if one has succeeded, or else the first result.
    pub(crate) fn commit_failures(&self) -> &BTreeMap<&'static str, Option<String>> {
        &self.commit_failures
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
            self.has_undetermined_commit = true;
        }
        self.has_too_old_call |= ending.is_too_old();
        self.note_commit_result(&call, &ending);
        let is_routine = ending == CallEnding::Succeeded
            && call.keys.is_empty()
            && ROUTINE.contains(&call.label);
        if !is_routine && !self.merge_with_last_step(now, &call, &ending) {
            call.row = timeline.map(|timeline| timeline.row(now));
            self.push(now, LogEntry::Call(call, ending));
        }
        Some(client)
    }

    fn note_commit_result(&mut self, call: &LoggedCall, ending: &CallEnding) {
        let label = call.label;
        if label != "commit" && !TRANSACTING.contains(&label) {
            return;
        }
        match ending {
            // A test may insert a key only to see that it exists.
            CallEnding::Succeeded | CallEnding::Failed(Error::KeyExists { .. }) => {
                self.commit_failures.insert(label, None);
            }
            CallEnding::Failed(_) | CallEnding::ClosureFailed => {
                // A closure has probably returned the error of its last call.
                let cause = match self.entries.back() {
                    Some((_, LogEntry::Call(step, failed @ CallEnding::Failed(_))))
                        if *ending == CallEnding::ClosureFailed && step.task == call.task =>
                    {
                        failed
                    }
                    _ => ending,
                };
                let first = self.commit_failures.entry(label);
                first.or_insert_with(|| Some(lines::describe_failure(cause)));
            }
            _ => {}
        }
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
    /// validate a serializable transaction, a raw call does so to test a route, and a feed to look
    /// for raw data.
    fn shows(&self, command: &Command) -> bool {
        if self.label == "watch_range" {
            return false;
        }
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
