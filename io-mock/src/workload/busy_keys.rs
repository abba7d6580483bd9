//! Concurrent calls of `transact` on few keys, under faults. They lose often, and so take turns and
//! lock their keys. `check::attempts` has the rules.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures_util::future::join_all;
use tikv_core::{
    Key, KeyRange, Result, Transaction, TransactionClient, TransactionOptions, Value, codec,
};

use super::calls::{Caller, call};
use super::recorded_client::RecordedClient;
use super::tuning::work_without_latency;
use super::{resolve_all_locks, under_faults};
use crate::check::CheckResult;
use crate::check::attempts::{Attempt, snapshot_isolation};
use crate::sim::{Latency, Sim};

const KEYS_MAX: u64 = 4;

fn key(number: u64) -> Key {
    Key::from(format!("busy/{number}"))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS_MAX).map(|it| codec::encode(&key(it))).collect()
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("busy keys");
    let clients = sim.limit_clients(rng.range(2..=4) as u32);
    let rounds = sim.limit_operations(rng.range(2..=6));
    let run = Run {
        sim: sim.clone(),
        keys: rng.range(2..=KEYS_MAX),
        log: Arc::default(),
    };
    under_faults(&sim, clients, |number| {
        run.clone().work(RecordedClient::new(&sim, number), rounds)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    snapshot_isolation(&run.log().attempts, check.ground_truth())
}

/// The state that the clients of a run share.
#[derive(Clone)]
struct Run {
    sim: Sim,
    keys: u64,
    log: Arc<Mutex<Log>>,
}

#[derive(Default)]
struct Log {
    attempts: Vec<Attempt>,
    /// For each call, the index of its last attempt.
    calls: Vec<Option<usize>>,
    last_acknowledged: Option<usize>,
}

impl Log {
    fn end_last_attempt(&mut self, call: usize, has_committed: bool) {
        if let Some(index) = self.calls[call] {
            self.attempts[index].has_committed = Some(has_committed);
            if has_committed {
                self.last_acknowledged = Some(index);
            }
        }
    }
}

impl Run {
    async fn work(self, mut client: RecordedClient, rounds: u64) -> CheckResult {
        // Without latency, calls are so short that it takes more of them to keep a key busy.
        let has_latency = self.sim.config().latency != Latency::NONE;
        let (rounds, calls_max) = if has_latency {
            (rounds, 4)
        } else {
            (rounds * 4, 12)
        };
        for _ in 0..rounds {
            let round = async |client: &mut RecordedClient| {
                let (caller, direct) = client.with_own_timeout().await;
                let call = async || {
                    work_without_latency(&self.sim).await;
                    let (run, caller, direct) = (self.clone(), caller.clone(), direct.clone());
                    let call = async move { run.transact(&caller, &direct).await };
                    self.sim.maybe_keep(call).await
                };
                let count = client.rng.range(1..=calls_max);
                let calls = (0..count).map(|_| self.sim.maybe_cancel(call()));
                join_all(Vec::from_iter(calls)).await;
            };
            client.run_or_crash(round).await;
            client.think().await;
        }
        let last = client.must_succeed_after_faults(|client| {
            let run = self.clone();
            Box::pin(async move {
                let (caller, direct) = client.with_own_timeout().await;
                run.transact(&caller, &direct).await
            })
        });
        last.await
    }

    async fn transact(&self, caller: &Caller, client: &TransactionClient) -> Result<()> {
        let (call, after) = {
            let mut log = self.log();
            log.calls.push(None);
            (log.calls.len() - 1, log.last_acknowledged)
        };
        let options = self.sim.draw(|rng| {
            let options = TransactionOptions::optimistic().async_commit(rng.bool());
            options.one_pc(rng.bool()).causal_consistency(rng.bool())
        });
        let usual = &self.draw_keys();
        let body = |txn| self.attempt(txn, usual, call, after);
        let ended = call!(caller, client.transact_with(options, body)).await;
        if !matches!(&ended, Err(error) if error.is_undetermined()) {
            self.log().end_last_attempt(call, ended.is_ok());
        }
        ended
    }

    /// Reads all keys and writes some: mostly the `usual` ones, which the call may have locked.
    async fn attempt(
        &self,
        txn: Transaction,
        usual: &[Key],
        call: usize,
        after: Option<usize>,
    ) -> Result<()> {
        self.log().end_last_attempt(call, false);
        let all = Vec::from_iter((0..self.keys).map(key));
        let values = txn.batch_get(all.clone()).await?;
        work_without_latency(&self.sim).await;
        let writes = match self.sim.draw(|rng| rng.below(3)) {
            0 => self.draw_keys(),
            _ => usual.to_vec(),
        };
        let value = {
            let mut log = self.log();
            let index = log.attempts.len();
            let value = Value::from(format!("attempt {index}"));
            log.calls[call] = Some(index);
            log.attempts.push(Attempt {
                read_ts: txn.read_timestamp(),
                reads: all
                    .into_iter()
                    .zip(values)
                    .map(|(key, it)| (key, it.map(Value::from)))
                    .collect(),
                writes: writes.clone(),
                value: value.clone(),
                has_committed: None,
                after,
            });
            value
        };
        txn.batch_put(Vec::from_iter(
            writes.into_iter().map(|key| (key, value.clone())),
        ))
        .await
    }

    fn draw_keys(&self) -> Vec<Key> {
        self.sim.draw(|rng| {
            (0..rng.range(1..=2))
                .map(|_| key(rng.below(self.keys)))
                .collect()
        })
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
