//! The clients of the workload, and how their transactions begin and end: by `transact`, or by
//! calls of their own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::{Error, Key, Mode, Result, Timestamp, Transaction, TransactionOptions};

use super::caller::{Caller, Interrupted, Limited, Limits, Txn};
use super::mix::{self, Mix};
use super::model::{Model, Outcome, Read};
use super::steps::Reads;
use super::survivors::Slot;
use super::{Run, lock};
use crate::check::{CheckResult, Violation};
use crate::sim::{CoveragePoint, SimRng};
use crate::workload::RecordedClient;
use crate::workload::calls::{self, call, set};
use crate::workload::tuning;

/// After so many attempts the body of a `transact` does nothing, so that the call ends.
const ATTEMPTS_MAX: usize = 5;
/// How far `set_commit_after` is ahead of the start of a transaction.
const AHEAD_MAX_MS: u64 = 1_000;

/// A client that makes one transaction after the other.
pub(super) struct Worker {
    run: Arc<Run>,
    client: RecordedClient,
    rng: Arc<Mutex<SimRng>>,
}

impl Worker {
    pub(super) fn new(run: &Arc<Run>, number: u32) -> Self {
        let mut client = RecordedClient::without_timeout(&run.sim, number);
        if tuning::is_tuned(run.sim.config().seed) {
            let mut config = run.sim.client_config();
            tuning::transactions(&mut config, &mut client.rng);
            client.tune(config);
        }
        Worker {
            run: run.clone(),
            client,
            rng: Arc::new(Mutex::new(run.sim.rng(&format!("calls of {number}")))),
        }
    }

    async fn transaction(&mut self) {
        let (run, rng) = (self.run.clone(), self.rng.clone());
        let work = async |client: &mut RecordedClient| {
            let (driver, client) = client.connected().await;
            // With a source, each stale read says whether the client takes the replica for the
            // leader.
            let client = client.with_request_source("combined");
            let id = driver.client_id();
            let caller = Caller {
                calls: calls::Caller::new(&run.sim, &driver, None),
                run,
                id,
                client,
                rng,
            };
            let favourites = caller.draw(|rng, mix| {
                let count = rng.range(1..=3);
                (0..count).map(|_| mix.key(rng)).collect::<Vec<_>>()
            });
            if caller.one_in(3) {
                caller
                    .run
                    .disturbances
                    .move_leader(&caller.run.sim, &favourites[0]);
            }
            match caller.one_in(2) {
                true => Box::pin(caller.transact(&favourites)).await,
                false => Box::pin(caller.begin_and_end(&favourites)).await,
            }
            caller.pause().await;
        };
        self.client.run_or_crash(work).await;
    }

    pub(super) async fn work_before_faults(mut self) -> Self {
        for _ in 0..self.run.mix.before_faults {
            self.transaction().await;
        }
        self
    }

    pub(super) async fn work_under_faults(mut self) -> CheckResult {
        for _ in 0..self.run.mix.under_faults {
            self.transaction().await;
            self.client.think().await;
        }
        // Dropped calls must have left the queues of `transact`.
        let key = self.run.mix.key(&mut lock(&self.rng));
        let write = self.client.must_succeed_after_faults(|client| {
            let key = key.clone();
            Box::pin(async move {
                let value = format!("last of {}", client.number());
                let write = |txn: Transaction| {
                    let (key, value) = (key.clone(), value.clone());
                    async move { txn.put(key, value).await }
                };
                client.client().await.transact(write).await
            })
        });
        write.await
    }
}

/// An error of `transact`.
#[derive(Debug)]
enum Failed {
    /// The body of this attempt has failed because of what it had read.
    Rejected(usize, Option<Read>),
    /// The body has passed on the error of a call.
    Call(Error),
    /// `transact` itself has failed.
    Client(Error),
}

impl From<Error> for Failed {
    fn from(error: Error) -> Self {
        Failed::Client(error)
    }
}

fn draw_options(rng: &mut SimRng, mix: &Mix, mode: Mode) -> TransactionOptions {
    let options = match mode {
        // TiKV finds no deadlock with an optimistic transaction: one of them has to give up.
        Mode::Pessimistic => TransactionOptions::pessimistic().lock_timeout(mix.lock_timeout(rng)),
        Mode::Pipelined => TransactionOptions::pipelined(),
        _ => TransactionOptions::optimistic(),
    };
    options
        .async_commit(rng.below(4) > 0)
        .one_pc(rng.below(4) > 0)
        .causal_consistency(rng.below(8) == 0)
}

async fn note_poll<T>(is_polled: &AtomicBool, call: impl Future<Output = T>) -> T {
    is_polled.store(true, Ordering::Relaxed);
    call.await
}

impl Caller {
    fn timeout(&self) -> Option<Duration> {
        self.draw(|rng, mix| (rng.below(100) < mix.timeouts).then(|| mix.timeout(rng)))
    }

    async fn begin_and_end(&self, favourites: &[Key]) {
        let mode = self.draw(|rng, mix| mix.mode(rng));
        let options = self.draw(|rng, mix| draw_options(rng, mix, mode));
        let (options, forbidden) = self.add_lock_options(options, mode, false);
        let limits = Limits {
            given: mode.into(),
            ..Limits::default()
        };
        let (client, unlimited) = (&self.client, Limited(self, limits));
        let Ok(inner) = call!(unlimited, client.begin_with(options)).await else {
            return;
        };
        forbidden.watch(&self.run.sim, &inner);
        let (mut txn, slot) = (Txn::new(self, inner, limits, favourites), Slot::default());
        let is_done = txn.steps(0, self.timeout(), &slot).await.is_ok();
        let (inner, model, limits) = (txn.inner, txn.model, txn.limits);
        let (start_ts, mut survivor) = (inner.start_timestamp(), lock(&slot).take());
        // A call that is dropped before its first poll only drops its handle.
        let is_polled = AtomicBool::new(false);
        if is_done {
            self.commit(inner, &model, limits, &is_polled).await;
        } else {
            self.run
                .sim
                .log(|| format!("transaction {start_ts}: is rolled back"));
            if self.one_in(4) {
                drop(inner);
            } else {
                let limited = Limited(self, limits);
                let rollback = call!(limited, inner.rollback());
                self.maybe_drop(note_poll(&is_polled, rollback)).await;
            }
        }
        drop(survivor.take_if(|it| it.is_handle() && !is_polled.load(Ordering::Relaxed)));
        if !is_done && mode == Mode::Pessimistic {
            self.run.expect_no_lock_of(start_ts);
        }
        if let Some(survivor) = survivor {
            Box::pin(survivor.check(self)).await;
        }
    }

    async fn commit(
        &self,
        txn: Transaction,
        model: &Mutex<Model>,
        limits: Limits,
        is_polled: &AtomicBool,
    ) {
        let (sim, start_ts) = (&self.run.sim, txn.start_timestamp());
        lock(model).outcome = Outcome::Unknown;
        sim.log(|| format!("transaction {start_ts}: commit"));
        let limited = Limited(self, limits);
        let commit = call!(limited, txn.commit());
        let ended = self.maybe_drop(note_poll(is_polled, commit)).await;
        sim.log(|| format!("transaction {start_ts}: commit ends: {ended:?}"));
        match ended {
            None => sim.hit(CoveragePoint::CommitDropped),
            Some(Ok(committed)) => lock(model).outcome = Outcome::Committed(committed.commit_ts),
            Some(Err(error)) if error.is_undetermined() => {
                sim.hit(CoveragePoint::CommitUndetermined)
            }
            Some(Err(_)) => {
                sim.hit(CoveragePoint::CommitFailed);
                lock(model).outcome = Outcome::NotCommitted;
            }
        }
    }

    async fn transact(&self, favourites: &[Key]) {
        let sim = &self.run.sim;
        // It covers all attempts.
        let timeout = self.timeout().map(|timeout| timeout * 4);
        let client = timeout.map_or(self.client.clone(), |it| self.client.with_timeout(it));
        let commit_timeout = self.timeout();
        let mode = self.draw(|rng, mix| mix.mode(rng));
        let limits = Limits {
            timeout,
            until: timeout.map(|timeout| sim.now() + timeout),
            given: mode.into(),
            ..Limits::default()
        };
        let attempts: Mutex<Vec<Arc<Mutex<Model>>>> = Mutex::default();
        let options = self.draw(|rng, mix| draw_options(rng, mix, mode));
        let has_options = mode != Mode::Optimistic || self.one_in(2);
        let (options, forbidden) = match has_options {
            true => self.add_lock_options(options, mode, true),
            false => (options, Default::default()),
        };
        let slot = &Slot::default();
        let body = |inner: Transaction| {
            forbidden.watch(sim, &inner);
            let mut txn = Txn::new(self, inner, limits, favourites);
            let mut attempts = lock(&attempts);
            if let Some(before) = attempts.last() {
                lock(before).outcome = Outcome::NotCommitted;
            }
            let attempt = attempts.len();
            attempts.push(txn.model.clone());

            async move {
                let ended = txn.steps(attempt, commit_timeout, slot).await;
                txn.log(|| format!("attempt {attempt} of transact ends: {ended:?}"));
                if ended.is_ok() {
                    txn.model().outcome = Outcome::Unknown;
                }
                ended.map(|()| attempt)
            }
        };
        let name = if has_options {
            "transact_with"
        } else {
            "transact"
        };
        let method = (std::any::type_name_of_val(&client), name);
        let call = async {
            let ended = match has_options {
                true => client.transact_with(options, body).await,
                false => client.transact(body).await,
            };
            // The errors of the body's calls are checked already.
            match ended {
                Err(Failed::Client(error)) => Err(error),
                ended => Ok(ended),
            }
        };
        let limits = Limits {
            commit_timeout,
            ..limits
        };
        let call = Box::pin(self.checked(method, limits, call));
        // It takes much longer than a single call, so it would be dropped too often.
        let ended = match self.one_in(4) {
            true => self.maybe_drop(call).await,
            false => Some(call.await),
        };
        let survivor = lock(slot).take();
        if let Some(ended) = ended {
            let ended = ended.unwrap_or_else(|error| Err(Failed::Client(error)));
            self.transact_ended(ended, &lock(&attempts));
        }
        if let Some(survivor) = survivor {
            Box::pin(survivor.check(self)).await;
        }
    }

    fn transact_ended(&self, ended: Result<usize, Failed>, attempts: &[Arc<Mutex<Model>>]) {
        let sim = &self.run.sim;
        let Some(last) = attempts.last() else {
            return;
        };
        let start_ts = lock(last).start_ts;
        sim.log(|| format!("transaction {start_ts}: transact ends: {ended:?}"));
        let is_wrong = match &ended {
            Ok(attempt) | Err(Failed::Rejected(attempt, _)) => attempt + 1 != attempts.len(),
            Err(Failed::Call(error) | Failed::Client(error)) => error.is_retryable(),
        };
        if is_wrong {
            let detail = format!("attempt {start_ts} was the last, and the result is {ended:?}");
            self.run
                .sim
                .report(Violation::new("wrong result of transact", detail));
        }
        let mut model = lock(last);
        let may_commit = matches!(model.outcome, Outcome::Unknown);
        model.outcome = match ended {
            Ok(_) => Outcome::Committed(None),
            Err(Failed::Rejected(_, last)) => Outcome::Rejected(last),

            Err(Failed::Client(error)) if may_commit && error.is_undetermined() => Outcome::Unknown,
            Err(_) => Outcome::NotCommitted,
        };
    }
}

impl Txn {
    /// Makes the steps of a transaction. Often it goes on after an error, as an application may.
    async fn steps(
        &mut self,
        attempt: usize,
        timeout: Option<Duration>,
        slot: &Slot,
    ) -> Result<(), Failed> {
        if attempt >= ATTEMPTS_MAX {
            return Ok(());
        }
        let caller = self.caller.clone();
        self.log(|| format!("begins, {:?}", self.inner.mode()));
        if let Some(timeout) = timeout {
            let txn = &self.inner;
            set!(caller.run.sim, txn.set_timeout(timeout));
            self.limits.timeout = Some(timeout);
        }
        self.keep_clone(slot);
        // Only an early stale read can be below a commit that is in flight.
        if caller.below(100) < caller.run.mix.hints {
            let stale = self.inner.snapshot().with_stale_read(true);
            let _ = self.read_snapshot((stale, Reads::Stale)).await;
        }
        for _ in 0..=caller.below(caller.run.mix.steps_max) {
            match self.step(|_| true).await {
                Err(Interrupted::Exists(_, read)) if caller.one_in(2) => {
                    return Err(Failed::Rejected(attempt, Some(*read)));
                }
                Err(Interrupted::Failed(error)) if caller.one_in(3) => {
                    return Err(Failed::Call(error));
                }
                _ => {}
            }
        }
        self.keep_scan(slot).await;
        if caller.below(100) < caller.run.mix.failures {
            // The application looks at other keys before it gives up.
            if self.is_pessimistic() && caller.one_in(2) {
                let _ = self.pause().await;
                let keys = caller.draw(|rng, mix| vec![mix.key(rng), mix.key(rng)]);
                let _ = self.read_for_update(keys).await;
            }
            // After a temporary error, `transact` returns the body's error even if it can't check
            // the locks.
            let outage = lock(&self.outage).take();
            return Err(outage.map_or(Failed::Rejected(attempt, None), Failed::Call));
        }
        if caller.one_in(10) {
            self.commit_later();
        }
        Ok(())
    }

    fn commit_later(&self) {
        let (ahead_ms, max_lag) = self.caller.draw(|rng, _| {
            let most = Duration::from_millis(AHEAD_MAX_MS * 4);
            let max_lag = mix::time(rng, most / 100, most);
            (rng.log_uniform(1..=AHEAD_MAX_MS), max_lag)
        });
        let after = Timestamp::new(self.inner.start_timestamp().physical_ms() + ahead_ms, 0);
        self.log(|| format!("set_commit_after {after}, {max_lag:?}"));
        let txn = &self.inner;
        set!(self.caller.run.sim, txn.set_commit_after(after, max_lag));
        self.model().commit_after = after;
    }
}
