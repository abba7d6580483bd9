//! Serializable transactions on few keys, beside writers of every other mode. Some commits are
//! settled while they run. `check::serial` and `check::settled` have the rules.

mod old_transactions;
mod steps;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, try_join};
use tikv_core::error::ConflictReason;
use tikv_core::{
    CommitToken, Error, KeyRange, Mode, ReplicaRead, Result, Timestamp, Transaction,
    TransactionClient, TransactionOptions, codec,
};

use self::steps::{Steps, index_of, key, some_range, unique_value};
use super::calls::{Caller, call};
use super::errors::Given;
use super::recorded_client::RecordedClient;
use super::settling::settle;
use super::{resolve_all_locks, tuning, under_faults, write_first};
use crate::check::serial::{Execution, Operation, strictly_serializable};
use crate::check::{CheckResult, GroundTruth, Violation};
use crate::sim::{Sim, SimRng};

const KEYS_MAX: u64 = 24;

/// A client, and the caller that checks its calls.
type Connection = (Caller, TransactionClient);

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    let rows = || (0..KEYS_MAX).map(key);
    let keys = rows().map(|row| index_of(&row)).chain(rows());
    keys.map(|key| codec::encode(&key)).collect()
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    run_with(sim, TransactionOptions::serializable()).await
}

/// Runs the workload, and checks transactions with these options as serializable ones.
async fn run_with(sim: Sim, serializable: TransactionOptions) -> CheckResult {
    let rng = &mut sim.rng("serializable");
    let clients = sim.limit_clients(rng.range(2..=6) as u32);
    let rounds = sim.limit_operations(rng.log_uniform(6..=24));
    let run = Run {
        sim: sim.clone(),
        keys: rng.range(3..=KEYS_MAX),
        serializable,
        has_fallbacks: sim.on_real_cluster().is_none() && sim.rng("fallbacks").below(8) == 0,
        log: Arc::default(),
    };
    sim.allow_competing_writes();
    write_first(
        &sim,
        (0..run.keys).step_by(2).map(|it| (key(it), "1".into())),
    )
    .await?;
    let work = under_faults(&sim, clients, |number| run.clone().work(number, rounds));
    match sim.on_real_cluster() {
        Some(_) => {
            try_join(work, old_transactions::run(&run, clients + 2))
                .await?
                .0
        }
        None => work.await?,
    }

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let (check, log) = (sim.check(), run.log());
    check.protocol_checks()?;
    strictly_serializable(&log.executions, check.ground_truth())?;
    log.deletions
        .iter()
        .try_for_each(|it| it.check(check.ground_truth()))
}

/// The state that the clients of a run share.
#[derive(Clone)]
struct Run {
    sim: Sim,
    keys: u64,
    serializable: TransactionOptions,
    /// Whether all commits are async, with a token and a safe window so short that some of their
    /// prewrites fall back to two phases. Other runs hardly ever settle such a commit.
    has_fallbacks: bool,
    log: Arc<Mutex<Log>>,
}

#[derive(Default)]
struct Log {
    executions: Vec<Execution>,
    deletions: Vec<Deletion>,
}

/// A successful `delete_range_in_batches`, between two timestamps.
#[derive(Debug)]
struct Deletion {
    range: KeyRange,
    before: Timestamp,
    after: Timestamp,
}

impl Deletion {
    /// Checks that no row has existed during the whole call.
    fn check(&self, truth: &GroundTruth) -> CheckResult {
        for (key, _) in truth.rows(&self.range, self.before) {
            let times = truth.versions(key).iter().map(|it| it.commit_ts);
            let mut during = times.filter(|at| (self.before..=self.after).contains(at));
            if during.all(|at| truth.value(key, at).is_some()) {
                return Err(Violation::new(
                    "row not deleted",
                    format!("{key:?} by {self:?}"),
                ));
            }
        }
        Ok(())
    }
}

impl Run {
    async fn work(self, number: u32, rounds: u64) -> CheckResult {
        let mut client = RecordedClient::new(&self.sim, number);
        if self.has_fallbacks {
            let mut config = self.sim.client_config();
            config.txn.safe_window = Duration::from_millis(client.rng.log_uniform(1..=10));
            client.tune(config);
        } else if tuning::is_tuned(self.sim.config().seed) {
            let mut config = self.sim.client_config();
            tuning::transactions(&mut config, &mut client.rng);
            // Just enough for all keys, each in a range of its own.
            config.txn.read_set_max_bytes = 256 * KEYS_MAX as usize;
            client.tune(config);
        }
        // On a real cluster, the load must last for a round of GC, or for an upgrade.
        let needs_load = || self.sim.on_real_cluster().is_some() && self.sim.faults_active();
        for _ in (0..).take_while(|round| *round < rounds || needs_load()) {
            let round = async |client: &mut RecordedClient| {
                let to = client.with_own_timeout().await;
                // A call may fail; the next one tries something else.
                self.sim
                    .maybe_cancel(Box::pin(self.round(&to, &mut client.rng)))
                    .await;
            };
            client.run_or_crash(round).await;
            client.think().await;
        }
        let last = client.must_succeed_after_faults(|client| {
            let run = self.clone();
            Box::pin(async move {
                let to = client.with_own_timeout().await;
                loop {
                    // A random insertion may find a row. The simulator's time limit ends the loop.
                    match run.transact(&to).await {
                        Err(Error::KeyExists { .. }) => {}
                        ended => return ended,
                    }
                }
            })
        });
        last.await
    }

    async fn round(&self, to: &Connection, rng: &mut SimRng) -> Result<()> {
        const PIPELINED: u64 = 17;
        let lock_timeout = Duration::from_millis(rng.log_uniform(1..=2_000));
        let kind = rng.below(32);
        let (options, is_serializable) = match kind {
            0..6 => return self.transact(to).await,
            6..9 => return self.put(to, rng).await,
            9 => return self.delete_in_batches(to, rng).await,
            10..14 => (TransactionOptions::optimistic(), false),
            14..17 => (
                TransactionOptions::pessimistic().lock_timeout(lock_timeout),
                false,
            ),
            PIPELINED => (TransactionOptions::pipelined(), false),
            _ => (self.serializable.clone(), true),
        };
        let ((caller, client), invoked) = (to, self.sim.now());
        let beginner = caller.given(if kind == PIPELINED {
            Given::Pipelined
        } else {
            Given::Nothing
        });
        let txn = call!(beginner, client.begin_with(self.with_commit_modes(options))).await?;
        if is_serializable && rng.below(8) == 0 {
            txn.set_replica_read(ReplicaRead::Follower);
        }
        let operations = Steps::new(&self.sim, caller, &txn, self.keys)
            .run(rng.below(4) > 0)
            .await?;
        let start_ts = txn.start_timestamp();
        let index = self.add(Execution {
            is_serializable,
            invoked,
            read_ts: start_ts,
            start_ts: Some(start_ts),
            operations,
            ..Execution::default()
        });
        let has_token = txn.mode() != Mode::Pipelined && (self.has_fallbacks || rng.below(3) == 0);
        let token = has_token.then(|| txn.commit_token().expect("the transaction is open"));
        let interrupt = async {
            if let Some(token) = token.flatten() {
                self.settle_soon(to, start_ts, token, rng).await;
            }
        };
        let commit = async {
            self.end(to, index, call!(caller, txn.commit()).await.map(drop))
                .await
        };
        join(interrupt, commit).await.1
    }

    /// Settles a commit at about the time at which it runs, and again at the end of the run.
    async fn settle_soon(
        &self,
        to: &Connection,
        start_ts: Timestamp,
        token: CommitToken,
        rng: &mut SimRng,
    ) {
        self.sim
            .settlements()
            .tokens
            .push((start_ts, token.clone()));
        for _ in 0..rng.below(3) {
            self.sim
                .sleep(rng.duration(Duration::ZERO..=self.sim.message_time_max() * 4))
                .await;
            // The end of the run repeats a call that fails.
            let _ = settle(&self.sim, to, start_ts, &token).await;
        }
    }

    async fn transact(&self, to: &Connection) -> Result<()> {
        let ((caller, client), invoked) = (to, self.sim.now());
        let last = &Mutex::new(None::<usize>);
        let replace_last = move |index| std::mem::replace(&mut *lock(last), index);
        let body = |txn: Transaction| async move {
            if let Some(index) = replace_last(None) {
                self.log().executions[index].has_failed = true;
            }
            let operations = Steps::new(&self.sim, caller, &txn, self.keys)
                .run(true)
                .await?;
            replace_last(Some(self.add(Execution {
                is_serializable: true,
                invoked,
                read_ts: txn.read_timestamp(),
                operations,
                ..Execution::default()
            })));
            Ok(())
        };
        let options = self.with_commit_modes(self.serializable.clone());
        let ended = call!(caller, client.transact_with(options, body)).await;
        match replace_last(None) {
            Some(index) => self.end(to, index, ended).await,
            None => ended,
        }
    }

    /// A write that depends on no read, and so is part of the promise.
    async fn put(&self, to: &Connection, rng: &mut SimRng) -> Result<()> {
        let ((caller, client), key, value) = (to, key(rng.below(self.keys)), unique_value(rng));
        let index = self.add(Execution {
            is_serializable: true,
            invoked: self.sim.now(),
            operations: vec![Operation::Write(key.clone(), Some(value.clone()))],
            ..Execution::default()
        });
        self.end(
            to,
            index,
            call!(caller, client.put(key, value)).await.map(drop),
        )
        .await
    }

    async fn delete_in_batches(
        &self,
        (caller, client): &Connection,
        rng: &mut SimRng,
    ) -> Result<()> {
        let range = some_range(rng, self.keys);
        let before = call!(caller, client.current_timestamp()).await?;
        // The client's timeout is for each batch.
        let unlimited = Caller::without_timeout(&self.sim);
        call!(
            unlimited,
            client.delete_range_in_batches(range.clone(), |_, _| ())
        )
        .await?;
        let after = call!(caller, client.current_timestamp()).await?;
        self.log().deletions.push(Deletion {
            range,
            before,
            after,
        });
        Ok(())
    }

    /// Records the result of a commit. Settles half of the undetermined ones at once.
    async fn end(&self, to: &Connection, index: usize, ended: Result<()>) -> Result<()> {
        match &ended {
            Ok(()) => {
                self.sim.count("commits (workload `serializable`)");
                self.log().executions[index].acknowledged = Some(self.sim.now());
            }
            Err(Error::Undetermined(commit)) => {
                if let Some(token) = commit.token().filter(|_| self.sim.draw(SimRng::bool)) {
                    let _ = settle(&self.sim, to, commit.start_ts, token).await;
                }
            }
            Err(error) => {
                let execution = &mut self.log().executions[index];
                execution.has_failed = true;
                if let Error::WriteConflict(it) = error
                    && it.reason == ConflictReason::ReadChanged
                {
                    execution.conflict = Some((**it).clone());
                }
            }
        }
        ended
    }

    fn with_commit_modes(&self, options: TransactionOptions) -> TransactionOptions {
        self.sim.draw(|rng| {
            let is_async = self.has_fallbacks || rng.bool();
            let options = options.async_commit(is_async).one_pc(rng.bool());
            options.causal_consistency(rng.bool())
        })
    }

    /// Records a transaction that is about to commit, and returns its index.
    fn add(&self, execution: Execution) -> usize {
        let executions = &mut self.log().executions;
        executions.push(execution);
        executions.len() - 1
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        lock(&self.log)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{Faults, RunLimits};
    use crate::workload::Workload;

    #[test]
    fn the_checker_rejects_snapshot_isolation() {
        let rule = |options: TransactionOptions, seed| {
            let run = Workload::Serializable.simulation(seed, &RunLimits::faults(Faults::none()));
            let ended = run.try_run(async |sim| {
                sim.watch_lock_expiry();
                run_with(sim, options).await
            });
            ended.err().map(|failure| failure.kind.rule().to_owned())
        };
        // Not every run of snapshot isolation has an anomaly.
        let mut rejected = 0;
        for seed in 0..6 {
            if let Some(found) = rule(TransactionOptions::optimistic(), seed) {
                assert_eq!(found, "not serializable", "seed {seed}");
                rejected += 1;
            }
            assert_eq!(rule(TransactionOptions::serializable(), seed), None);
        }
        assert!(rejected >= 3, "{rejected}");
    }
}
