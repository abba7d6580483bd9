//! Runs the tasks of a case together, pauses their futures, and records their calls.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tikv_core::driver::Instant;
use tikv_core::wire::Command;
use tikv_core::{Result, Transaction, TransactionClient, transact_fn};
use tikv_mock::sim::Sim;

use super::cases::{Case, PauseEnd, Step, Task, USED_KEYS};
use super::log::{self, End, Entry, Log, Moment, TaskState, Txn};
use super::results;
use crate::kit::{Record, add_rule};
use crate::searches::model::calls::*;
use crate::searches::model::check::{Failure, short_timestamps};
use crate::searches::model::client::Handles;
use crate::searches::model::cluster::{self, Stored};
use crate::searches::model::convert::{self, bytes_of, key_of, kind_of};

/// The interval at which waits are checked.
const TICK: Duration = Duration::from_millis(100);
/// `transact` always has a timeout, at which it releases its locks.
const TRANSACT_TIMEOUT: Duration = Duration::from_secs(4);
/// Far longer than all waits of a case for locks.
const RUN_TIME_MAX: Duration = Duration::from_secs(300);
/// The time in which the locks of ended transactions are removed.
const CLEANUP: Duration = Duration::from_secs(5);

type Running<'a> = FuturesUnordered<LocalBoxFuture<'a, ()>>;

/// Returns the log of the case, or the report of the first rule that it breaks.
pub(super) fn run(case: &Case) -> Result<Log, Failure> {
    let (log, mut checked) = (RefCell::default(), Ok(()));
    let ran = cluster::simulation(&case.setup).try_run(async |sim| {
        let runner = Runner::new(case, &log, sim).await?;
        checked = runner.run().await;
        Ok(())
    });
    let log: Log = log.into_inner();
    match checked.and(ran.map(drop).map_err(|failure| failure.to_string())) {
        Ok(()) => Ok(log),
        Err(broken) => Err(Failure {
            subject: broken.lines().next().unwrap_or_default().to_owned(),
            report: short_timestamps(&format!("{log}{broken}")),
        }),
    }
}

struct Runner<'a> {
    case: &'a Case,
    log: &'a RefCell<Log>,
    sim: Sim,
    began: Instant,
    client: TransactionClient,
    txns: Vec<Transaction>,
    /// The keys and start timestamps of the requests for locks that are not yet in the log.
    requested: Record<(Key, u64)>,
    /// Whether all tasks that are polled have ended.
    is_last: Cell<bool>,
}

impl<'a> Runner<'a> {
    async fn new(case: &'a Case, log: &'a RefCell<Log>, sim: Sim) -> Result<Self> {
        for key in &USED_KEYS[..3] {
            let value = Val { byte: b'0', len: 1 };
            sim.cluster().put(key_of(*key), bytes_of(value));
        }
        let mut config = cluster::config(&case.setup);
        config.timeout = case.timeout;
        config.txn.lock_timeout = case.lock_timeout;
        config.txn.commit_concurrency = case.commit_concurrency;
        config.txn.local_latches = NonZeroUsize::new(64).filter(|_| case.has_latches);
        let driver = Arc::new(sim.driver());
        let mut client = TransactionClient::connect_on(driver, sim.pd_endpoints(), config).await?;
        if case.setup.has_group_commit {
            client = client.with_group_commit();
        }
        let mut txns = Vec::new();
        for mode in case.modes {
            let txn = client
                .begin_with(convert::options(&Begin(mode, Vec::new()), 0.into()))
                .await?;
            let (began, task) = (Duration::ZERO, None);
            log.borrow_mut()
                .txns
                .insert(txn.start_timestamp().as_u64(), Txn { mode, began, task });
            txns.push(txn);
        }
        Ok(Runner {
            requested: record_lock_requests(&sim),
            began: sim.now(),
            is_last: Cell::new(false),
            case,
            log,
            sim,
            client,
            txns,
        })
    }

    /// Returns the rule that the run breaks, and details on further lines.
    async fn run(&self) -> Result<(), String> {
        let mut running = Running::new();
        for (task, step) in self.case.steps.iter().enumerate() {
            self.advance(&mut running, step.delay).await?;
            self.log.borrow_mut().tasks.push(TaskState::default());
            running.push(self.run_step(task, step).boxed_local());
        }
        // A paused future that continues by itself may begin another wait.
        let waits_for_others = |it: &(&Step, &TaskState)| {
            it.1.is_paused && !matches!(it.0.pause.map(|it| it.end), Some(PauseEnd::After(_)))
        };
        let has_polled_task = || {
            let log = self.log.borrow();
            let mut tasks = self.case.steps.iter().zip(&log.tasks);
            tasks.any(|it| !it.1.has_ended && !waits_for_others(&it))
        };
        while has_polled_task() {
            self.advance(&mut running, TICK).await?;
        }
        self.sim.sleep(self.case.idle).await;
        self.is_last.set(true);
        while !running.is_empty() {
            self.advance(&mut running, TICK).await?;
        }
        self.sim.sleep(CLEANUP).await;
        let (now, cluster, _) = self.observe();
        let log = self.log.borrow();
        let is_open = |txn| log.txns.contains_key(&txn) && log.is_open(txn, now);
        if let Some(lock) = cluster.locks.iter().find(|it| !is_open(it.1)) {
            return Err(format!("an ended transaction has no locks\n{lock:?}"));
        }
        self.check_results(&log, &cluster::stored(&self.sim))
    }

    fn check_results(&self, log: &Log, stored: &[Stored]) -> Result<(), String> {
        for entry in &log.entries {
            let Some(end) = &entry.end else { continue };
            let broken =
                |rule: &str| format!("{rule}: {}\nin task {}", log.name_of(entry), entry.task);
            match &end.outcome {
                Ok(reply) => log.check_reply(self.case, stored, (entry, end, reply)),
                Err(error) if !log.has_reason(self.case, entry, end, *error) => {
                    return Err(broken(&format!("{error:?} has a reason")));
                }
                Err(error) => results::check_failed_write(stored, entry, *error),
            }
            .map_err(broken)?;
        }
        for txn in log.txns.keys() {
            log.check_commit(stored, *txn)
                .map_err(|rule| format!("{rule}\nin {txn}: {stored:?}"))?;
        }
        Ok(())
    }

    /// Polls the tasks for a time, and checks their waits.
    async fn advance(&self, running: &mut Running<'_>, mut time: Duration) -> Result<(), String> {
        while !time.is_zero() {
            let passed = time.min(TICK);
            time -= passed;
            let mut tick = pin!(self.sim.sleep(passed));
            poll_fn(|cx| {
                while let Poll::Ready(Some(())) = running.poll_next_unpin(cx) {}
                tick.as_mut().poll(cx)
            })
            .await;
            let (now, cluster, _) = self.observe();
            let mut log = self.log.borrow_mut();
            log.count_waits(passed, now, &cluster);
            if let Some(entry) = log.blocked_call() {
                let (name, task, locks) = (log.name_of(entry), entry.task, cluster.locks);
                return Err(format!(
                    "a wait has a reason: {name}\nin task {task} at {:?}, with the locks {locks:?}",
                    now.0
                ));
            }
            if now.0 > RUN_TIME_MAX {
                return Err("all calls end".into());
            }
        }
        Ok(())
    }

    /// Reads the cluster, and records its locks.
    fn observe(&self) -> (Moment, Settled, Records) {
        let (cluster, records) = cluster::inspect(&self.sim);
        let (mut log, now) = (self.log.borrow_mut(), self.sim.now().since(self.began));
        let held = cluster.locks.iter().map(|it| (it.0, it.1));
        for (key, txn) in held.chain(self.requested.take()) {
            log.note_lock(key, txn, now);
        }
        (log.moment(now), cluster, records)
    }

    async fn run_step(&self, task: usize, step: &Step) {
        let mut future = self.run_task(task, &step.task).boxed_local();
        let update = |change: fn(&mut TaskState)| change(&mut self.log.borrow_mut().tasks[task]);
        match step.pause {
            None => future.await,
            Some(pause)
                if self
                    .sim
                    .cancel_after(pause.polls, &mut future)
                    .await
                    .is_none() =>
            {
                update(|it| (it.is_paused, it.was_paused) = (true, true));
                match pause.end {
                    PauseEnd::After(time) => self.sim.sleep(time).await,
                    PauseEnd::Last | PauseEnd::Never => {
                        while !self.is_last.get() {
                            self.sim.sleep(5 * TICK).await;
                        }
                    }
                }
                update(|it| it.is_paused = false);
                if pause.end != PauseEnd::Never {
                    future.await;
                }
            }
            Some(_) => {}
        }
        update(|it| it.has_ended = true);
    }

    async fn run_task(&self, task: usize, work: &Task) {
        match work {
            Task::InTxn(txn, calls) => {
                _ = self
                    .run_calls(task, Some(self.txns[*txn].clone()), calls)
                    .await
            }
            Task::Alone(call) => _ = self.run_calls(task, None, std::slice::from_ref(call)).await,
            Task::Transact(mode, calls) => self.transact(task, *mode, calls).await,
        }
    }

    async fn run_calls(&self, task: usize, txn: Option<Transaction>, calls: &[Call]) -> Result<()> {
        let start = txn.as_ref().map(|it| it.start_timestamp().as_u64());
        let (mut handles, mut keys) = (Handles::default(), Vec::new());
        handles.txn = txn;
        for call in calls {
            // The rows of a scan are in the range of the call before.
            if !matches!(call, Call::Take(_) | Call::TakeLocked(_)) {
                keys = log::keys_of(call);
            }
            let index = self.begin(task, start, call.clone(), keys.clone());
            let mut ts = start.unwrap_or(0).into();
            let result = handles
                .call(&self.client, &mut Vec::new(), call, &mut ts)
                .await;
            self.end(index, &result);
            result?;
        }
        Ok(())
    }

    async fn transact(&self, task: usize, mode: Mode, calls: &[Call]) {
        let begin = Begin(mode, Vec::new());
        let options = convert::options(&begin, 0.into());
        let keys = calls.iter().flat_map(log::keys_of).collect();
        let index = self.begin(task, None, Call::Attempt(begin), keys);
        let body = transact_fn!(async |txn| {
            let attempt = Txn {
                mode,
                began: self.log.borrow().entries[index].began.0,
                task: Some(task),
            };
            self.log
                .borrow_mut()
                .txns
                .insert(txn.start_timestamp().as_u64(), attempt);
            self.run_calls(task, Some(txn), calls).await
        });
        let client = self.client.with_timeout(TRANSACT_TIMEOUT);
        let result = client.transact_with(options, body).await;
        self.end(index, &result.map(|()| Reply::Done));
    }

    /// Records the start of a call, and returns the index of its entry.
    fn begin(&self, task: usize, txn: Option<u64>, call: Call, keys: Vec<Key>) -> usize {
        let (began, ..) = self.observe();
        let mut log = self.log.borrow_mut();
        let deadline = match (log.transact_of(task), &call) {
            (Some(transact), _) => transact.deadline,
            (None, Call::Attempt(_)) => Some(began.0 + TRANSACT_TIMEOUT),
            (None, _) => self.case.timeout.map(|it| began.0 + it),
        };
        log.entries.push(Entry {
            task,
            txn,
            call,
            keys,
            began,
            deadline,
            end: None,
        });
        log.entries.len() - 1
    }

    fn end(&self, index: usize, result: &Result<Reply>) {
        let (at, cluster, records) = self.observe();
        self.log.borrow_mut().entries[index].end = Some(End {
            outcome: result.as_ref().cloned().map_err(kind_of),
            message: result
                .as_ref()
                .err()
                .map(ToString::to_string)
                .unwrap_or_default(),
            at,
            cluster,
            records,
        });
    }
}

/// Records the requests that take locks, since a lock can be gone before the cluster is read.
fn record_lock_requests(sim: &Sim) -> Record<(Key, u64)> {
    let requested = Record::default();
    let record = requested.clone();
    add_rule(sim, move |request| {
        let txn = match &request.message {
            Command::PessimisticLock(it) => it.start_version,
            Command::Prewrite(it) => it.start_version,
            Command::Flush(it) => it.start_ts,
            _ => return None,
        };
        for key in &request.keys {
            record.push((key[0] as Key, txn));
        }
        None
    });
    requested
}
