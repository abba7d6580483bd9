//! Runs the steps of a case on the client, and passes each result to the [`Checker`].
//!
//! Every sequence of steps is valid: a step that lacks its handle first creates one.

use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{Error, Savepoint, Timestamp, TransactionClient, transact_fn};
use tikv_mock::sim::Sim;

use super::calls::*;
use super::cases::{Action, Case, Step, Transact};
use super::check::{Checker, Failure};
use super::client::Handles;
use super::cluster::{self, Counting, LATENCY, LOCK_TTL, TIMEOUT};
use super::convert::{self, bytes_of, key_of, kind_of};

/// The time that the background work of a call needs, unless the call has abandoned a lock wait.
const SETTLE: Duration = Duration::from_millis(200);
/// An abandoned lock request can wait in TiKV for a second.
const SETTLE_AFTER_WAIT: Duration = Duration::from_millis(1_200);
/// A commit without a caller waits for a lock for half of the TTL, and then for its last backoff.
const SETTLE_AFTER_COMMIT: Duration = Duration::from_secs(25);
/// The reference has no clock. So all locks expire in one step, before any can expire by itself.
const EXPIRE_AFTER: Duration = Duration::from_secs(10);

/// Returns the calls of the case, or the report of the first difference from the reference.
pub(crate) fn run(case: &Case) -> Result<Vec<Event>, Failure> {
    let mut checker = Checker::new(&case.setup);
    let ran = cluster::simulation(&case.setup).try_run(async |sim| {
        let (client, counting) = cluster::connect(&sim, &case.setup).await;
        let runner = Runner {
            case,
            checker: &mut checker,
            client,
            counting,
            slots: Default::default(),
            starts: [None; SLOTS],
            savepoints: Vec::new(),
            past: None,
            events: Vec::new(),
            expired_at: sim.now(),
            sim,
        };
        runner.run().await;
        Ok(())
    });
    checker.finish(ran.err().map(|failure| failure.to_string()))
}

/// The error of the closure of `transact`.
enum Failed {
    Own(Kind),
    Client(Error),
}

impl From<Error> for Failed {
    fn from(error: Error) -> Self {
        Failed::Client(error)
    }
}

struct Runner<'a, 'c> {
    case: &'c Case,
    checker: &'a mut Checker<'c>,
    sim: Sim,
    client: TransactionClient,
    counting: Counting,
    slots: [Handles; SLOTS],
    /// The start timestamp of each slot's last transaction.
    starts: [Option<u64>; SLOTS],
    savepoints: Vec<Savepoint>,
    past: Option<u64>,
    /// The calls since background work has last settled.
    events: Vec<Event>,
    expired_at: Instant,
}

impl Runner<'_, '_> {
    async fn run(mut self) {
        for key in &self.case.rows {
            self.other(0, &Call::OtherPut(*key, Val { byte: b'0', len: 1 }));
        }
        for step in &self.case.steps {
            if !self.can_follow_at_once(step) {
                self.settle().await;
            }
            if self.checker.has_failed() {
                return;
            }
            match &step.action {
                Action::Call(call) => {
                    let result = self.step(step.slot, call, step.drop_after, false).await;
                    // Compare the totals immediately, to detect writes that the failed call has
                    // left in the buffer.
                    if result.is_err() && self.slots[step.slot].txn.is_some() {
                        _ = self.call(step.slot, &Call::Totals, None).await;
                    }
                }
                Action::Burst(calls) => self.burst(step, calls).await,
                Action::Transact(transact) => self.transact(step, transact).await,
            }
        }
        self.settle().await;
        // Read each scan to its end. A non-locking scan is read after its transaction is dropped.
        for slot in 0..SLOTS {
            if self.slots[slot].locking_scan.is_some() {
                _ = self
                    .call(slot, &Call::TakeLocked(Take::IntoVec), None)
                    .await;
                self.settle().await;
            }
            if self.slots[slot].scan.is_some() {
                _ = self.call(slot, &Call::Drop(Handle::Txn), None).await;
                _ = self.call(slot, &Call::Take(Take::IntoVec), None).await;
                self.settle().await;
            }
        }
        for slot in 0..SLOTS {
            _ = self.call(slot, &Call::Drop(Handle::All), None).await;
        }
        self.settle().await;
    }

    async fn burst(&mut self, step: &Step, calls: &[Call]) {
        let mut drop_after = step.drop_after;
        for call in calls {
            if self.must_settle() {
                self.settle().await;
            }
            _ = self.step(step.slot, call, drop_after.take(), false).await;
        }
    }

    /// Whether a step may begin while background work runs. Only calls on the same slot may: the
    /// effect on other transactions depends on timing, so the reference would have to allow any
    /// result.
    fn can_follow_at_once(&self, step: &Step) -> bool {
        use Call::{Begin, Expire, OtherCrash, OtherPut, Pause, RestartLeader, Settle};
        let is_apart = |call: &Call| {
            call.commits_alone()
                || matches!(
                    call,
                    Begin(_)
                        | Settle
                        | OtherPut(..)
                        | OtherCrash(_)
                        | RestartLeader(_)
                        | Pause
                        | Expire
                )
        };
        step.is_at_once
            && matches!(&step.action, Action::Call(call) if !is_apart(call))
            && self
                .events
                .iter()
                .all(|it| it.slot == step.slot && !is_apart(&it.call))
            && !self.must_settle()
    }

    /// Whether another call could let locks expire before background work has settled.
    fn must_settle(&self) -> bool {
        self.time_to_settle() == SETTLE_AFTER_COMMIT
            || self.sim.now().since(self.expired_at) >= EXPIRE_AFTER
    }

    fn time_to_settle(&self) -> Duration {
        let has_locks = || !cluster::inspect(&self.sim).0.locks.is_empty();
        let commits = |call: &Call| {
            call.commits_alone() || matches!(call, Call::Commit { .. } | Call::Return(None))
        };
        let time = |event: &Event| match (commits(&event.call), &event.outcome) {
            (true, Err(Kind::Dropped | Kind::Undetermined))
                if self.checker.has_locks() && has_locks() =>
            {
                SETTLE_AFTER_COMMIT
            }
            (_, Err(Kind::Dropped | Kind::DeadlineExceeded)) => SETTLE_AFTER_WAIT,
            _ => SETTLE,
        };
        self.events.iter().map(time).max().unwrap_or_default()
    }

    /// Waits for background work, and checks the calls since the previous check.
    async fn settle(&mut self) {
        while !self.events.is_empty() {
            self.sim.sleep(self.time_to_settle()).await;
            let (mut settled, records) = cluster::inspect(&self.sim);
            settled.counts = self.counting.take();
            let mut events = std::mem::take(&mut self.events);
            for event in &mut events {
                if matches!(event.call, Call::DeleteInBatches(_)) {
                    // The metrics count each batch, and the number of batches is unspecified.
                    settled.counts.clear();
                } else if matches!(event.call, Call::Concurrent(_)) {
                    // Each call counts once. The number of their transactions is unspecified.
                    settled
                        .counts
                        .retain(|it| !matches!(it.0, "timestamp" | "get" | "batch_get" | "commit"));
                } else if matches!(event.call, Call::ClientWrite(_) | Call::Update(..)) {
                    // Use the start timestamp of the call's transaction, if it has committed.
                    // Otherwise any timestamp after the earlier ones is valid.
                    let last = records.commits.keys().next_back();
                    event.ts = event.ts.max(last.copied().unwrap_or(0));
                }
            }
            self.checker.check(events, &settled, &records);
            if self.sim.now().since(self.expired_at) >= EXPIRE_AFTER {
                self.expire().await;
            }
        }
    }

    async fn expire(&mut self) {
        self.sim.sleep(LOCK_TTL + Duration::from_secs(5)).await;
        self.expired_at = self.sim.now();
        self.note(0, Call::Expire, 0, Ok(Reply::Done));
    }

    /// Restarts a store, and waits until the lost locks are the only remaining effect.
    async fn restart_leader(&mut self, key: Key) {
        self.sim.cluster().restart_leader_of(key_of(key));
        self.sim.sleep(SETTLE_AFTER_WAIT).await;
        self.client.regions().reload(..).await.unwrap();
        self.counting.take();
    }

    fn note(&mut self, slot: usize, call: Call, ts: u64, outcome: Outcome) {
        let message = String::new();
        self.events.push(Event {
            slot,
            call,
            ts,
            outcome,
            message,
        });
    }

    /// Makes a call. First creates the handle that it needs, if the slot lacks it.
    async fn step(
        &mut self,
        slot: usize,
        call: &Call,
        drop_after: Option<u32>,
        is_managed: bool,
    ) -> Result<(), Kind> {
        let mut calls = vec![call.clone()];
        while let Some(before) = self.prerequisite(slot, calls.last().unwrap()) {
            calls.push(before);
        }
        while let Some(call) = calls.pop() {
            let is_begin = matches!(call, Call::Begin(_));
            if is_begin && !calls.is_empty() && !is_managed {
                self.settle().await;
            }
            self.call(slot, &call, drop_after.filter(|_| calls.is_empty()))
                .await?;
            if is_begin {
                self.settle().await;
            }
        }
        Ok(())
    }

    fn prerequisite(&self, slot: usize, call: &Call) -> Option<Call> {
        let handles = &self.slots[slot];
        match call {
            Call::Read(Source::Snapshot, _)
            | Call::Scan(Source::Snapshot, _)
            | Call::Evict(_)
            | Call::SnapshotWith(_) => handles.snapshot.is_none().then_some(Call::ClientSnapshot),
            Call::Retry | Call::Finish | Call::HasLocked(_) => {
                handles.statement.is_none().then_some(Call::FairLocking)
            }
            Call::AwaitLockKeys => {
                (handles.lock_keys.is_none()).then(|| Call::PrepareLockKeys(vec!['a'], Vec::new()))
            }
            Call::Take(_) | Call::Remaining => {
                (handles.scan.is_none()).then(|| Call::Scan(Source::Txn, Vec::new()))
            }
            Call::TakeLocked(_) => {
                (handles.locking_scan.is_none()).then(|| Call::ScanForUpdate(Vec::new()))
            }
            Call::RollbackTo(_) if self.savepoints.is_empty() => Some(Call::Savepoint),
            Call::CurrentTimestamp
            | Call::Begin(_)
            | Call::Read(Source::Client, _)
            | Call::ClientWrite(_)
            | Call::Update(..)
            | Call::Concurrent(_)
            | Call::DeleteInBatches(_)
            | Call::Settle
            | Call::ClientSnapshot
            | Call::StaleSnapshot
            | Call::SnapshotAt(_)
            | Call::Drop(_)
            | Call::OtherPut(..)
            | Call::OtherCrash(_)
            | Call::RestartLeader(_)
            | Call::Pause
            | Call::Expire => None,
            _ => (handles.txn.is_none()).then(|| Call::Begin(self.case.begins[slot].clone())),
        }
    }

    /// Makes a call, and drops its future if it is still pending after `drop_after` message delays.
    async fn call(
        &mut self,
        slot: usize,
        call: &Call,
        drop_after: Option<u32>,
    ) -> Result<(), Kind> {
        let call = match call {
            Call::OtherPut(..) | Call::OtherCrash(_) => {
                self.other(slot, call);
                return Ok(());
            }
            Call::Expire => {
                self.expire().await;
                return Ok(());
            }
            Call::Pause => {
                self.sim.sleep(TIMEOUT).await;
                self.note(slot, Call::Pause, 0, Ok(Reply::Done));
                return Ok(());
            }
            Call::RestartLeader(key) => {
                self.restart_leader(*key).await;
                self.note(slot, call.clone(), 0, Ok(Reply::Done));
                return Ok(());
            }
            Call::Buffer(call) => {
                let mut call = call.clone();
                let mode = convert::mode_of(self.slots[slot].txn.as_ref().unwrap());
                call.keep_sensible_flags(mode, &cluster::inspect(&self.sim).0.data);
                Call::Buffer(call)
            }
            Call::RollbackTo(back) => Call::RollbackTo(back % self.savepoints.len()),
            Call::Concurrent(calls) => {
                let locks = cluster::inspect(&self.sim).0.locks;
                let is_free = |call: &&Concurrent| locks.iter().all(|it| it.0 != call.key);
                Call::Concurrent(calls.iter().filter(is_free).cloned().collect())
            }
            call => call.clone(),
        };
        let mut ts = Timestamp::from(self.argument(slot, &call).await);
        // The event keeps the outcome `Dropped` if the enclosing `transact` is dropped during this
        // call.
        self.note(slot, call.clone(), ts.as_u64(), Err(Kind::Dropped));
        let client = self.client_for(slot, &call);
        let future = self.slots[slot].call(&client, &mut self.savepoints, &call, &mut ts);
        // A stream can't detect that its caller has stopped waiting.
        let drop_after = drop_after.filter(|_| call != Call::Take(Take::Stream));
        let result = within(&self.sim, drop_after, Box::pin(future)).await;
        if let (Call::Retry, Some((_, txn))) = (&call, &self.slots[slot].statement) {
            // Read the timestamp even if the future was dropped, since it may have begun the
            // attempt.
            ts = txn.for_update_timestamp();
        }
        let event = self.events.last_mut().unwrap();
        event.ts = ts.as_u64();
        match result {
            Some(Ok(reply)) => event.outcome = Ok(reply),
            Some(Err(error)) => {
                (event.outcome, event.message) = (Err(kind_of(&error)), error.to_string())
            }
            None => {}
        }
        if matches!(call, Call::Begin(_)) && event.outcome.is_ok() {
            self.starts[slot] = Some(event.ts);
        }
        event.outcome.clone().map(drop)
    }

    fn client_for(&self, slot: usize, call: &Call) -> TransactionClient {
        // Without faults, this option must change no result, lock or metric.
        if slot == 1 {
            return self.client.with_auto_settle(TIMEOUT);
        }
        // Each concurrent call chooses separately whether it uses group commit.
        match self.case.setup.has_group_commit && slot == 0 && !matches!(call, Call::Concurrent(_))
        {
            true => self.client.with_group_commit(),
            false => self.client.clone(),
        }
    }

    /// Returns the timestamp argument of a call.
    async fn argument(&mut self, slot: usize, call: &Call) -> u64 {
        let at = match call {
            Call::Begin(Begin(_, opts)) | Call::Attempt(Begin(_, opts)) => {
                opts.iter().find_map(|opt| match opt {
                    Opt::StartTs(at) => Some(*at),
                    _ => None,
                })
            }
            Call::LockKeys(_, opts) | Call::PrepareLockKeys(_, opts) => {
                opts.iter().find_map(|opt| match opt {
                    LockOpt::ForUpdateTs(at) => Some(*at),
                    _ => None,
                })
            }
            Call::SetReadTimestamp(at) | Call::SnapshotAt(at) | Call::Set(Opt::CommitAfter(at)) => {
                Some(*at)
            }
            _ if call.commits_alone() => {
                return self
                    .sim
                    .with_cluster(|cluster, now| cluster.pd_mut().next_tso(now));
            }
            _ => None,
        };
        let known = match at {
            None | Some(At::Zero) => Some(0),
            Some(At::Future) => Some(FUTURE),
            Some(At::Max) => Some(u64::MAX),
            Some(At::Start) => self.starts[slot],
            Some(At::Past) => self.past,
            Some(At::Now) => None,
        };
        if let Some(ts) = known {
            return ts;
        }
        self.note(slot, Call::CurrentTimestamp, 0, Err(Kind::Dropped));
        let now = self.client.current_timestamp().await.unwrap().as_u64();
        let event = self.events.last_mut().unwrap();
        (event.ts, event.outcome) = (now, Ok(Reply::Done));
        now
    }

    /// Acts as another client, unless the key is locked.
    fn other(&mut self, slot: usize, call: &Call) {
        let (Call::OtherPut(key, _) | Call::OtherCrash(key)) = *call else {
            return;
        };
        let lock = || {
            cluster::inspect(&self.sim)
                .0
                .locks
                .into_iter()
                .find(|it| it.0 == key)
        };
        if lock().is_some() {
            return;
        }
        let ts = if let Call::OtherPut(_, value) = *call {
            self.sim.cluster().put(key_of(key), bytes_of(value));
            cluster::inspect(&self.sim).1.commits.into_values().max()
        } else {
            self.sim.cluster().leave_lock(key_of(key), LOCK_TTL);
            lock().map(|it| it.1)
        };
        self.past = self.past.or(ts);
        self.note(slot, call.clone(), ts.unwrap(), Ok(Reply::Done));
    }

    /// Runs `transact`. Its closure leaves its handles in the slot, where later steps use them.
    async fn transact(&mut self, step: &Step, transact: &Transact) {
        let (slot, attempt) = (step.slot, Call::Attempt(transact.begin.clone()));
        let ts = self.argument(slot, &attempt).await;
        let options = convert::options(&transact.begin, ts.into());
        _ = self.call(slot, &Call::Drop(Handle::All), None).await;
        self.settle().await;
        let (sim, client, mut attempts) = (self.sim.clone(), self.client_for(slot, &attempt), 0);
        let body = transact_fn!(async |txn| {
            if let Some(event) = self.events.last_mut() {
                event.outcome = Err(Kind::Retried);
            }
            attempts += 1;
            let start = txn.start_timestamp().as_u64();
            self.note(slot, attempt.clone(), start, Ok(Reply::Done));
            self.slots[slot].drop(Handle::All);
            (self.slots[slot].txn, self.starts[slot]) = (Some(txn), Some(start));
            let mut result = if transact.fails {
                Err(Kind::Own)
            } else {
                Ok(())
            };
            // The third attempt makes no calls, so that conflicts do not last until the deadline.
            for call in transact.body.iter().filter(|_| attempts < 3) {
                let is_skipped = attempts > 1 && matches!(call, Call::OtherPut(..));
                if !is_skipped && let Err(kind) = self.step(slot, call, None, true).await {
                    result = Err(kind);
                    break;
                }
            }
            self.note(slot, Call::Return(result.err()), 0, Err(Kind::Dropped));
            result.map_err(Failed::Own)
        });
        let future = async {
            match transact.begin == Begin(Mode::Optimistic, Vec::new()) {
                true => client.transact(body).await,
                false => client.transact_with(options, body).await,
            }
        };
        let (outcome, message) = match within(&sim, step.drop_after, Box::pin(future)).await {
            Some(Ok(())) => (Ok(Reply::Done), String::new()),
            Some(Err(Failed::Own(kind))) => (Err(kind), String::new()),
            Some(Err(Failed::Client(error))) => (Err(kind_of(&error)), error.to_string()),
            None => (Err(Kind::Dropped), String::new()),
        };
        let last = self.events.last().map(|event| &event.call);
        let is_in_stream = last == Some(&Call::Take(Take::Stream));
        match last {
            Some(Call::Return(_)) => {}
            Some(_) => self.note(slot, Call::DropTransact, 0, Ok(Reply::Done)),
            None => self.note(slot, attempt, ts, Ok(Reply::Done)),
        }
        let event = self.events.last_mut().unwrap();
        (event.outcome, event.message) = (outcome, message);
        // The call of a stream lasts until the stream is dropped.
        if is_in_stream {
            _ = self.call(slot, &Call::Drop(Handle::Scan), None).await;
        }
        if !transact.keeps_clone {
            _ = self.call(slot, &Call::Drop(Handle::Txn), None).await;
        }
    }
}

/// Awaits a call, but drops it after `delays` message delays. Polls it at least once.
async fn within<T>(sim: &Sim, delays: Option<u32>, call: impl Future<Output = T>) -> Option<T> {
    match delays {
        None => Some(call.await),
        Some(0) => sim.cancel_after(0, call).await,
        Some(delays) => sim.within(LATENCY * delays - LATENCY / 2, call).await,
    }
}
