//! Clients that read and write a few keys in one call each, beside transactions of all commit
//! protocols on the same keys. Values are unique, so that each identifies its write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::Instant;
use tikv_core::{
    CommitMode, Committed, Error, Key, KeyRange, Result, Timestamp, TransactionOptions, Value,
    codec,
};

use super::calls::call;
use super::recorded_client::RecordedClient;
use super::{resolve_all_locks, under_faults};
use crate::check::linearizable::{self, Call, RegisterOp, SearchResult};
use crate::check::{CheckResult, GroundTruth, VersionKind, Violation};
use crate::sim::Sim;

const KEYS: u64 = 8;
/// The limit of a search for a valid order. A longer one passes.
const SEARCH_STEPS: usize = 50_000;
/// A call that has found some value in the key.
const EXISTS: RegisterOp = RegisterOp::Swap {
    from: None,
    to: None,
    swapped: false,
};

fn key(number: u64) -> Key {
    Key::from(format!("register/{number}"))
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
    check.protocol_checks()?;
    registers.log().check(check.ground_truth())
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

    fn check(&self, truth: &GroundTruth) -> CheckResult {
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
            let calls: Vec<Call> = calls.values().filter(matters).cloned().collect();
            if linearizable::search(&calls, SEARCH_STEPS) == SearchResult::NotLinearizable {
                let detail = format!("{} calls on {key:?} have no order", calls.len());
                return Err(Violation::new("not linearizable", detail));
            }
        }
        Ok(())
    }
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
        match client.rng.below(14) {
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
            3..5 => self.put(client, key).await,
            5 => {
                let found = match call!(caller, direct.key_exists(key.clone())).await? {
                    true => EXISTS,
                    false => RegisterOp::Read(None),
                };
                self.saw(key, invoked, found);
                Ok(())
            }
            6..10 => self.get(client, key).await,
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

    /// Awaits and records a commit, and checks that it is ordered after the acknowledged ones.
    async fn write(
        &self,
        writes: Vec<(Key, RegisterOp)>,
        commit: impl Future<Output = Result<Committed>>,
    ) -> Result<()> {
        let (invoked, number) = (self.sim.now(), self.log().number());
        let before = self.log().acknowledged;
        for (key, what) in writes.clone() {
            let call = Call {
                invoked,
                answered: None,
                what,
            };
            let mut log = self.log();
            log.calls.entry(key).or_default().insert(number, call);
        }
        let result = commit.await;
        let (now, log) = (self.sim.now(), &mut *self.log());
        for (key, _) in writes {
            let calls = log.calls.entry(key).or_default();
            match &result {
                Ok(_) => drop(calls.entry(number).and_modify(|it| it.answered = Some(now))),
                Err(error) if error.is_undetermined() => {}
                Err(_) => drop(calls.remove(&number)),
            }
        }
        let Committed {
            commit_ts, mode, ..
        } = result?;
        // PD may give a two-phase commit the timestamp that a store has chosen for an earlier one.
        if commit_ts < before || (commit_ts == before && mode != CommitMode::TwoPhase) {
            let detail = format!("a commit at {commit_ts:?} began after one at {before:?} ended");
            self.sim
                .report(Violation::new("commits out of order", detail));
        }
        log.acknowledged = log.acknowledged.max(commit_ts);
        Ok(())
    }
}

fn puts(pairs: &[(Key, Value)]) -> Vec<(Key, RegisterOp)> {
    let put = |(key, value): &(Key, Value)| (key.clone(), RegisterOp::Write(Some(value.clone())));
    pairs.iter().map(put).collect()
}
