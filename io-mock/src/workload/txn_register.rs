//! Clients that read, write and update a few keys in one call each, beside transactions of all
//! commit protocols on the same keys. Values are unique, so that each identifies its write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tikv_core::driver::Instant;
use tikv_core::error::BackoffKind;
use tikv_core::{
    CommitMode, Committed, Error, Key, KeyRange, Result, Timestamp, TransactionClient,
    TransactionOptions, Update, Value, codec,
};

use super::calls::{Caller, call, start};
use super::recorded_client::RecordedClient;
use super::{resolve_all_locks, under_faults};
use crate::check::linearizable::{self, Call, RegisterOp, SearchResult};
use crate::check::{CheckResult, GroundTruth, VersionKind, Violation};
use crate::sim::{Sim, SimRng};

const KEYS: u64 = 8;
/// The limit of a search for a valid order. A longer one passes.
const SEARCH_STEPS: usize = 50_000;
const POLL_BUDGET_MAX: Duration = Duration::from_millis(200);
/// A call that has found some value in the key.
const EXISTS: RegisterOp = RegisterOp::Swap {
    from: None,
    to: None,
    swapped: false,
};

fn key(number: u64) -> Key {
    Key::from(format!("one-call/{number}"))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    let keys = (0..KEYS).map(|number| codec::encode(&key(number)));
    keys.collect()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("txn register");
    let clients = sim.limit_clients(rng.range(1..=6) as u32);
    let calls = sim.limit_operations(rng.log_uniform(10..=60));
    let registers = Registers {
        sim: sim.clone(),
        keys: rng.log_uniform(1..=KEYS),
        log: Arc::default(),
    };
    under_faults(&sim, clients, |number| {
        let client = RecordedClient::new(&sim, number);
        registers.clone().work(client, calls)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    for number in 0..registers.keys {
        registers.get(&mut auditor, key(number)).await?;
    }
    let check = sim.check();
    let calls = registers.log().calls_that_matter(check.ground_truth());
    if let Some(real) = sim.on_real_cluster() {
        real.registers.get_or_init(|| calls.clone());
    }
    check.protocol_checks()?;
    are_linearizable(&sim, calls)
}

/// Searches for a valid order of the calls on each key.
pub(super) fn are_linearizable(sim: &Sim, calls: BTreeMap<Key, Vec<Call>>) -> CheckResult {
    for (key, calls) in calls {
        match linearizable::search(&calls, SEARCH_STEPS) {
            SearchResult::Linearizable => {}
            SearchResult::GaveUp => {
                sim.log(|| format!("the search for an order of {key:?} gives up"))
            }
            SearchResult::NotLinearizable => {
                let detail = format!("{} calls on {key:?} have no order", calls.len());
                return Err(Violation::new("not linearizable", detail));
            }
        }
    }
    Ok(())
}

/// Checks that a commit is ordered after the last one that was acknowledged `before` its call.
pub(super) fn check_order(sim: &Sim, committed: Committed, before: Option<Timestamp>) {
    let Committed {
        commit_ts, mode, ..
    } = committed;
    // PD may give a two-phase commit the timestamp that a store has chosen for an earlier one.
    if commit_ts < before || (commit_ts == before && mode != CommitMode::TwoPhase) {
        let detail = format!("a commit at {commit_ts:?} began after one at {before:?} ended");
        sim.report(Violation::new("commits out of order", detail));
    }
}

/// The calls of all clients.
#[derive(Default)]
struct Log {
    /// The calls on each key, by number. Writes that have failed for certain are removed.
    calls: BTreeMap<Key, BTreeMap<u64, Call>>,
    numbers: u64,
    /// The highest commit timestamp that was acknowledged.
    acknowledged: Option<Timestamp>,
}

impl Log {
    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Records writes without a result. They replace those of the same call on their keys.
    fn begin(&mut self, call: &PendingWrite, writes: Vec<(Key, RegisterOp)>) {
        for (key, what) in writes {
            let write = Call {
                invoked: call.invoked,
                answered: None,
                what,
            };
            self.calls
                .entry(key)
                .or_default()
                .insert(call.number, write);
        }
    }

    fn calls_that_matter(&self, truth: &GroundTruth) -> BTreeMap<Key, Vec<Call>> {
        let mut all = BTreeMap::new();
        for (key, calls) in &self.calls {
            let is_stored = |value: &Value| {
                let put = VersionKind::Put(value.clone());
                truth.versions(key).iter().any(|it| it.what == put)
            };
            // Writes without a result and without an effect would only slow the search down.
            let matters = |call: &&Call| match (&call.what, call.answered) {
                (RegisterOp::Write(Some(to)) | RegisterOp::Swap { to: Some(to), .. }, None) => {
                    is_stored(to)
                }
                _ => true,
            };
            all.insert(
                key.clone(),
                calls.values().filter(matters).cloned().collect(),
            );
        }
        all
    }
}

/// A call that may write, and has not returned.
struct PendingWrite {
    number: u64,
    invoked: Instant,
    /// The highest commit timestamp that was acknowledged before it.
    before: Option<Timestamp>,
}

#[derive(Clone)]
struct Registers {
    sim: Sim,
    /// The number of keys in use.
    keys: u64,
    log: Arc<Mutex<Log>>,
}

impl Registers {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn value(&self) -> Value {
        self.log().number().to_string().into()
    }

    async fn work(self, mut client: RecordedClient, calls: u64) -> CheckResult {
        for _ in 0..calls {
            // A call may fail; the next one tries something else.
            let call = async |client: &mut RecordedClient| {
                let _ = self.sim.maybe_cancel(self.call(client)).await;
            };
            client.run_or_crash(call).await;
            client.think().await;
        }
        let recovered = client.must_succeed_after_faults(|client| {
            let registers = self.clone();
            Box::pin(async move {
                registers.put(client, key(0)).await?;
                registers.get(client, key(0)).await
            })
        });
        recovered.await
    }

    async fn call(&self, client: &mut RecordedClient) -> Result<()> {
        let first = client.rng.below(self.keys);
        let several = (0..client.rng.range(1..=self.keys.min(3))).map(|n| (first + n) % self.keys);
        let pairs: Vec<_> = several.map(|n| (key(n), self.value())).collect();
        let (key, value) = pairs[0].clone();
        let (caller, direct) = client.with_own_timeout().await;
        let invoked = self.sim.now();
        match client.rng.below(19) {
            0 => {
                let writes = vec![(key.clone(), RegisterOp::Write(None))];
                self.write(writes, call!(caller, direct.delete(key))).await
            }
            1 => {
                let insert = RegisterOp::Swap {
                    from: None,
                    to: Some(value.clone()),
                    swapped: true,
                };
                let call = call!(caller, direct.insert(key.clone(), value));
                let inserted = self.write(vec![(key.clone(), insert)], call).await;
                if let Err(Error::KeyExists { .. }) = inserted {
                    self.saw(key, invoked, EXISTS);
                }
                inserted
            }
            2 => {
                let writes = puts(&pairs);
                self.write(writes, call!(caller, direct.batch_put(pairs)))
                    .await
            }
            3..5 => {
                let (registers, value) = (self.clone(), self.value());
                let put = async move {
                    let writes = puts(&[(key.clone(), value.clone())]);
                    let put = call!(caller, direct.put(key, value));
                    registers.write(writes, put).await
                };
                self.sim.maybe_keep(put).await.unwrap_or(Ok(()))
            }
            5 => {
                let found = match call!(caller, direct.key_exists(key.clone())).await? {
                    true => EXISTS,
                    false => RegisterOp::Read(None),
                };
                self.saw(key, invoked, found);
                Ok(())
            }
            6..10 => self.get(client, key).await,
            10..14 => {
                // Those of one client wait in its queue after a conflict.
                let updates = (0..client.rng.range(1..=3)).map(|_| {
                    let (registers, seed) = (self.clone(), client.rng.next_u64());
                    let (caller, direct, key) = (caller.clone(), direct.clone(), key.clone());
                    let update = async move { registers.update(&caller, &direct, key, seed).await };
                    self.sim.maybe_keep(update)
                });
                let ended = join_all(Vec::from_iter(updates)).await;
                ended.into_iter().flatten().collect()
            }
            14 => self.poll(client, key).await,
            _ => {
                let options = match client.rng.bool() {
                    true => TransactionOptions::optimistic(),
                    false => TransactionOptions::pessimistic().lock_timeout(Duration::from_secs(1)),
                };
                let options = options.async_commit(client.rng.bool());
                let options = options.one_pc(client.rng.bool());
                let txn = call!(caller, direct.begin_with(options)).await?;
                let found = call!(caller, txn.get(key.clone())).await?;
                self.saw(key, invoked, RegisterOp::Read(found.map(Value::from)));
                call!(caller, txn.batch_put(pairs.clone())).await?;
                self.write(puts(&pairs), call!(caller, txn.commit()))
                    .await?;
                // Right after the commit, its locks may remain, or it may not be applied yet.
                self.get(client, pairs[pairs.len() - 1].0.clone()).await
            }
        }
    }

    async fn get(&self, client: &mut RecordedClient, key: Key) -> Result<()> {
        let (caller, direct) = client.with_own_timeout().await;
        let invoked = self.sim.now();
        let found = call!(caller, direct.get(key.clone())).await?;
        self.saw(key, invoked, RegisterOp::Read(found.map(Value::from)));
        Ok(())
    }

    async fn put(&self, client: &mut RecordedClient, key: Key) -> Result<()> {
        let (caller, direct) = client.with_own_timeout().await;
        let value = self.value();
        let writes = puts(&[(key.clone(), value.clone())]);
        self.write(writes, call!(caller, direct.put(key, value)))
            .await
    }

    /// Updates a key. Each run of the closure draws its decision.
    async fn update(
        &self,
        caller: &Caller,
        client: &TransactionClient,
        key: Key,
        seed: u64,
    ) -> Result<()> {
        let (rng, pending) = (&mut SimRng::stream(seed, "update"), self.begin_write());
        // The values before and after the last run, and whether it has only read.
        let mut last = None;
        let (may_fail, fails) = (rng.bool(), rng.below(4) == 0);
        let mut decide = |old: Option<Bytes>, keeps: bool| {
            let (from, new) = (old.map(Value::from), self.value());
            let (decision, to) = match rng.below(6) {
                draw if draw == 0 || keeps => (Update::Keep, from.clone()),
                1 => (Update::Delete, None),
                _ => (Update::Put(new.clone()), Some(new)),
            };
            let (log, only_reads) = (&mut *self.log(), decision == Update::Keep);
            // An earlier run has lost for certain.
            log.calls
                .entry(key.clone())
                .or_default()
                .remove(&pending.number);
            last = Some((from.clone(), to.clone(), only_reads));
            if !only_reads {
                let swapped = true;
                log.begin(
                    &pending,
                    vec![(key.clone(), RegisterOp::Swap { from, to, swapped })],
                );
            }
            decision
        };
        let refusal = Error::KeyExists { key: key.clone() };
        let result = if may_fail {
            let change = |old| {
                Some(decide(old, fails))
                    .filter(|_| !fails)
                    .ok_or(refusal.clone())
            };
            call!(caller, client.try_update(&key, change)).await
        } else {
            call!(caller, client.update(&key, |old| decide(old, false))).await
        };
        if let Ok(updated) = &result {
            let values = [&updated.previous, &updated.value].map(|it| it.clone().map(Value::from));
            let [from, to] = values;
            if last != Some((from, to, updated.committed.commit_ts.is_none())) {
                let detail = format!("{updated:?} after the decision {last:?}");
                self.sim
                    .report(Violation::new("wrong result of an update", detail));
            }
        }
        match last {
            Some((found, _, true)) if result.is_ok() || result == Err(refusal) => {
                self.saw(key, pending.invoked, RegisterOp::Read(found));
                Ok(())
            }
            _ => self.end_write(&pending, &[key], result.map(|it| it.committed)),
        }
    }

    /// Reads a key again and again, with a backoff of the application in between.
    async fn poll(&self, client: &mut RecordedClient, key: Key) -> Result<()> {
        let (sim, (driver, direct)) = (&self.sim, client.connected().await);
        let budget = client.rng.duration(Duration::ZERO..=POLL_BUDGET_MAX);
        let (mut backoff, began) = (start!(sim, direct.backoff(budget)), sim.now());
        let (first, longest) = (budget / 8, budget / 2);
        loop {
            let kind = BackoffKind::ALL[client.rng.index(BackoffKind::COUNT)];
            let waited = match client.rng.bool() {
                true => start!(sim, backoff.wait(kind, ())).await,
                false => start!(sim, backoff.wait_between(first, longest, ())).await,
            };
            if waited.is_err() {
                break;
            }
            self.get(client, key.clone()).await?;
        }
        let (waited, took) = (backoff.waited(), sim.now().since(began));
        // A real driver has a clock of its own.
        let is_early = took < waited && !sim.has_real_drivers();
        if waited > budget || driver.is_open() && (waited < budget || is_early) {
            let detail = format!("{backoff:?} has ended after {took:?}");
            sim.report(Violation::new("backoff missed its budget", detail));
        }
        Ok(())
    }

    /// Records a read that ends now.
    fn saw(&self, key: Key, invoked: Instant, what: RegisterOp) {
        let call = Call {
            invoked,
            answered: Some(self.sim.now()),
            what,
        };
        let log = &mut *self.log();
        let number = log.number();
        log.calls.entry(key).or_default().insert(number, call);
    }

    /// Awaits and records a commit.
    async fn write(
        &self,
        writes: Vec<(Key, RegisterOp)>,
        commit: impl Future<Output = Result<Committed>>,
    ) -> Result<()> {
        let keys = Vec::from_iter(writes.iter().map(|(key, _)| key.clone()));
        let pending = self.begin_write();
        self.log().begin(&pending, writes);
        self.end_write(&pending, &keys, commit.await)
    }

    fn begin_write(&self) -> PendingWrite {
        let (invoked, mut log) = (self.sim.now(), self.log());
        PendingWrite {
            number: log.number(),
            invoked,
            before: log.acknowledged,
        }
    }

    /// Records the result of a commit, and checks that it is ordered after the acknowledged ones.
    fn end_write(
        &self,
        call: &PendingWrite,
        keys: &[Key],
        result: Result<Committed>,
    ) -> Result<()> {
        let (number, before) = (call.number, call.before);
        let (now, log) = (self.sim.now(), &mut *self.log());
        for key in keys {
            let calls = log.calls.entry(key.clone()).or_default();
            match &result {
                Ok(_) => drop(calls.entry(number).and_modify(|it| it.answered = Some(now))),
                Err(error) if error.is_undetermined() => {}
                Err(_) => drop(calls.remove(&number)),
            }
        }
        let committed = result?;
        check_order(&self.sim, committed, before);
        log.acknowledged = log.acknowledged.max(committed.commit_ts);
        Ok(())
    }
}

fn puts(pairs: &[(Key, Value)]) -> Vec<(Key, RegisterOp)> {
    let put = |(key, value): &(Key, Value)| (key.clone(), RegisterOp::Write(Some(value.clone())));
    pairs.iter().map(put).collect()
}
