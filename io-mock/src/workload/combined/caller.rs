//! Makes single calls of a transaction: drops some, and checks their errors and how long they take.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{Error, Key, Mode, Result, Savepoint, Transaction, TransactionClient};

use super::mix::{Mix, key};
use super::model::{Mark, Model, Read, Seen, Version};
use super::{Run, lock};
use crate::check::Violation;
use crate::sim::{ClientId, CoveragePoint, SimRng};
use crate::workload::calls::{self, Method};
use crate::workload::errors::Given;

/// The reason why a step has not come to its end.
#[derive(Debug)]
pub(super) enum Interrupted {
    Dropped,
    Failed(Error),
    /// An insert has found a stored value.
    Exists(Error, Box<Read>),
}

pub(super) type StepResult<T = ()> = Result<T, Interrupted>;

/// The limits of a call: its time, and its errors.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Limits {
    pub(super) timeout: Option<Duration>,
    /// The deadline of the `transact` in which it is made.
    pub(super) until: Option<Instant>,
    /// For `transact`, the timeout that its closure sets, which also limits the commit.
    pub(super) commit_timeout: Option<Duration>,
    /// For a scan, the total time that dropped calls have waited for the same row. Once this
    /// reaches the timeout, the next call may time out immediately.
    pub(super) dropped_wait: Duration,
    /// The mode of its transaction, or another cause of errors.
    pub(super) given: Given,
}

/// A client of the workload as its calls need it.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) run: Arc<Run>,
    pub(super) id: ClientId,
    pub(super) client: TransactionClient,
    /// Checks errors and metrics.
    pub(super) calls: calls::Caller,
    pub(super) rng: Arc<Mutex<SimRng>>,
}

impl Caller {
    pub(super) fn draw<T>(&self, draw: impl FnOnce(&mut SimRng, &Mix) -> T) -> T {
        draw(&mut lock(&self.rng), &self.run.mix)
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        lock(&self.rng).below(bound)
    }

    pub(super) fn one_in(&self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    /// Whether to add something that only some runs have. The others draw nothing for it.
    pub(super) fn is_extra(&self) -> bool {
        let extras = self.run.mix.extras;
        extras > 0 && self.below(100) < extras
    }

    pub(super) async fn pause(&self) {
        let time = self.draw(|rng, mix| mix.pause(rng));
        self.run.sim.sleep(time).await;
    }

    /// Awaits a future, or drops it: after a short time, as an application's own timeout does, or
    /// by a fault.
    pub(super) async fn maybe_drop<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let sim = &self.run.sim;
        if self.below(100) >= self.run.mix.drops {
            return sim.maybe_cancel(future).await;
        }
        let time = self.draw(|rng, mix| mix.pause(rng));
        let ended = sim.within(time, future).await;
        if ended.is_none() {
            sim.hit(CoveragePoint::FutureDropped);
        }
        ended
    }

    /// Awaits a call. It has to end by its deadline, must not time out before, and must not fail as
    /// a wrong call does.
    pub(super) async fn checked<T>(
        &self,
        method: Method,
        limits: Limits,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let sim = &self.run.sim;
        let began = sim.now();
        let left = limits.until.map(|until| until.since(began));
        let timeout = limits.timeout.into_iter().chain(left).min();
        let calls = self.calls.given(limits.given);
        let (name, result) = (method.1, calls.call(method, call).await);
        let took = sim.now() - began;
        if let Some(timeout) = timeout {
            sim.check_timeout(self.id, name, began, timeout);
        }
        let is_early = timeout
            .iter()
            .chain(&limits.commit_timeout)
            .all(|timeout| took.max(limits.dropped_wait) < *timeout);
        if let Err(error @ Error::DeadlineExceeded(_)) = &result
            && is_early
        {
            let detail =
                format!("`{name}` with the timeout {timeout:?} failed after {took:?}: {error}");
            sim.report(Violation::new("call timed out early", detail));
        }
        result
    }
}

/// A client with the time limits of its next call.
pub(super) struct Limited<'a>(pub(super) &'a Caller, pub(super) Limits);

impl Limited<'_> {
    /// Makes a call. Use `call!`.
    pub(super) fn call<T>(
        &self,
        method: Method,
        call: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        Box::pin(self.0.checked(method, self.1, call))
    }
}

/// The calls of one scan.
pub(super) struct ScanCalls<'a> {
    txn: &'a Txn,
    limits: Limits,
}

impl<'a> ScanCalls<'a> {
    pub(super) fn new(txn: &'a Txn) -> Self {
        let limits = txn.limits;
        ScanCalls { txn, limits }
    }

    /// Makes a call, and may drop it. Use `call!`.
    pub(super) async fn call<T>(
        &mut self,
        method: Method,
        call: impl Future<Output = Result<T>>,
    ) -> StepResult<T> {
        let sim = &self.txn.caller.run.sim;
        let began = sim.now();
        let ended = self.txn.call_within(self.limits, method, call).await;
        self.limits.dropped_wait = match ended {
            Err(Interrupted::Dropped) => self.limits.dropped_wait + (sim.now() - began),
            _ => Duration::ZERO,
        };
        ended
    }
}

/// A transaction with its model.
pub(super) struct Txn {
    pub(super) caller: Caller,
    pub(super) inner: Transaction,
    pub(super) model: Arc<Mutex<Model>>,
    pub(super) limits: Limits,
    /// Most of its calls use these keys, so that they meet each other.
    pub(super) favourites: Vec<Key>,
    pub(super) savepoints: Mutex<Vec<(Savepoint, Mark)>>,
    /// Whether a lock call may have to wait for another call of this transaction.
    pub(super) may_queue: AtomicBool,
    /// The error of its last call, if that is temporary.
    pub(super) outage: Mutex<Option<Error>>,
}

impl Txn {
    /// Begins the model of a transaction, which is checked at the end of the run.
    pub(super) fn new(
        caller: &Caller,
        inner: Transaction,
        limits: Limits,
        favourites: &[Key],
    ) -> Self {
        let model = Model::new(inner.start_timestamp(), inner.mode());
        let savepoints = Mutex::new(vec![(inner.savepoint(), model.mark())]);
        let model = Arc::new(Mutex::new(model));
        lock(&caller.run.models).push(model.clone());
        Txn {
            favourites: favourites.to_vec(),
            savepoints,
            ..Txn::resume(caller, inner, model, limits)
        }
    }

    /// Goes on with the model of a transaction, on another clone.
    pub(super) fn resume(
        caller: &Caller,
        inner: Transaction,
        model: Arc<Mutex<Model>>,
        limits: Limits,
    ) -> Self {
        Txn {
            favourites: (0..caller.run.mix.hot).map(key).collect(),
            caller: caller.clone(),
            inner,
            model,
            limits,
            savepoints: Mutex::default(),
            may_queue: AtomicBool::new(false),
            outage: Mutex::default(),
        }
    }

    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        lock(&self.model)
    }

    pub(super) fn is_pessimistic(&self) -> bool {
        self.inner.mode() == Mode::Pessimistic
    }

    pub(super) fn key(&self) -> Key {
        self.caller.draw(|rng, mix| match rng.below(5) {
            0 => mix.key(rng),
            _ => self.favourites[rng.index(self.favourites.len())].clone(),
        })
    }

    /// Up to three keys. One may be there twice.
    pub(super) fn keys(&self) -> Vec<Key> {
        let keys = (0..=self.caller.below(3)).map(|_| self.key()).collect();
        self.log(|| format!("chooses {keys:?}"));
        keys
    }

    pub(super) fn log(&self, text: impl FnOnce() -> String) {
        let start_ts = self.inner.start_timestamp();
        let sim = &self.caller.run.sim;
        sim.log(|| format!("transaction {start_ts}: {}", text()));
    }

    pub(super) fn report(&self, rule: &'static str, what: String) {
        let violation = self.model().violation(rule, what);
        self.caller.run.sim.report(violation);
    }

    /// Makes a call, and may drop it. Use `call!`.
    pub(super) fn call<T, C: IntoFuture<Output = Result<T>>>(
        &self,
        method: Method,
        call: C,
    ) -> impl Future<Output = StepResult<T>> {
        self.call_within(self.limits, method, call)
    }

    fn call_within<T, C: IntoFuture<Output = Result<T>>>(
        &self,
        limits: Limits,
        method: Method,
        call: C,
    ) -> impl Future<Output = StepResult<T>> {
        // Boxed, or each step would hold several copies of the call.
        let call = Box::pin(self.caller.checked(method, limits, call.into_future()));
        async move {
            self.log(|| method.1.to_owned());
            let ended = self.caller.maybe_drop(call).await;
            if let Some(result) = &ended {
                let error = result.as_ref().err();
                *lock(&self.outage) = error.filter(|error| error.is_temporary()).cloned();
            }
            let interrupted = match ended {
                Some(Ok(output)) => return Ok(output),
                Some(Err(error)) => Interrupted::Failed(error),
                None => Interrupted::Dropped,
            };
            self.log(|| format!("{} ends: {interrupted:?}", method.1));
            self.may_queue.store(true, Ordering::Relaxed);
            Err(interrupted)
        }
    }

    /// Awaits a call that may wait for other transactions for at most `wait`, if nothing goes wrong
    /// meanwhile.
    pub(super) async fn waits_at_most<T>(
        &self,
        name: &'static str,
        wait: Option<Duration>,
        call: impl Future<Output = T>,
    ) -> T {
        let run = &self.caller.run;
        let (began, delayed) = (run.sim.now(), run.disturbances.delayed());
        let output = call.await;
        let took = run.sim.now() - began;
        // Without latency, only the store's writes take time: the lock, and a rollback before it.
        let writes = run.sim.timing().write_max() * 2;
        let others = run.message_time() + writes + run.disturbances.delayed_since(delayed);
        if let Some(wait) = wait.filter(|wait| took > *wait + others && run.disturbances.is_calm())
        {
            let what = format!("`{name}` may wait for {wait:?}, and took {took:?} without faults");
            self.report("call waited too long", what);
        }
        output
    }

    /// How long a lock call with this lock timeout may wait. It does not limit the wait for earlier
    /// calls.
    pub(super) fn lock_wait(&self, lock_timeout: Duration) -> Option<Duration> {
        (!self.may_queue.load(Ordering::Relaxed)).then_some(lock_timeout)
    }

    /// Notes a read that sees own writes, by a call that began in the state `since`.
    pub(super) fn saw(
        &self,
        since: Mark,
        call: &'static str,
        key: &Key,
        seen: Seen,
        version: Version,
    ) {
        let read = Read::new(call, key, seen, version);
        self.log(|| read.to_string());
        let verdict = self.model().saw(since, read);
        if let Err(violation) = verdict {
            self.caller.run.sim.report(violation);
        }
    }

    /// Notes a read that does not see own writes.
    pub(super) fn saw_stored(&self, read: Read) {
        self.log(|| read.to_string());
        self.model().reads.push(read);
    }

    /// Notes that a key is locked from now on.
    pub(super) fn locked(&self, key: &Key) {
        let since = self.inner.for_update_timestamp();
        self.model().locks.push((key.clone(), since));
    }

    /// The version that ordinary reads return.
    pub(super) fn at_start(&self) -> Version {
        Version::At(self.inner.start_timestamp())
    }

    /// The version that reads for an update return.
    pub(super) fn for_update(&self) -> Version {
        match self.is_pessimistic() {
            true => Version::Locked,
            false => self.at_start(),
        }
    }
}
