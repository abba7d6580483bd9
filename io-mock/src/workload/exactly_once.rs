//! Increments and puts on clients with `with_auto_settle`, in all commit modes and in groups.
//! `check::exactly_once` has the rules, and `calls` the reasons for which a commit may stay
//! undetermined.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tikv_core::{
    Key, KeyRange, Mode, Result, Transaction, TransactionClient, TransactionOptions, Update, codec,
};

use super::calls::{Caller, call, set};
use super::recorded_client::RecordedClient;
use super::tuning::{draw_timeout, work_without_latency};
use super::{resolve_all_locks, under_faults};
use crate::check::CheckResult;
use crate::check::exactly_once::{OnceCall, OnceResult, OnceWork, effects_match_results, ids_of};
use crate::cluster::version::Feature;
use crate::sim::{Sim, SimRng};

const COUNTERS: u64 = 4;
/// The most concurrent calls of a client.
const CALLS_MAX: u64 = 4;
/// The limits for settling. The short ones leave some commits undetermined.
const SETTLE_LIMIT_MS: RangeInclusive<u64> = 5..=100_000;

fn counter(number: u64) -> Key {
    Key::from(format!("once/{number}"))
}

/// The key of the puts.
fn register() -> Key {
    Key::from("once/register")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    let keys = (0..COUNTERS).map(counter).chain([register()]);
    keys.map(|key| codec::encode(&key)).collect()
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("exactly once");
    let clients = sim.limit_clients(rng.range(1..=3) as u32);
    let rounds = sim.limit_operations(rng.range(6..=18)).div_ceil(3) as u32;
    let run = Run {
        sim: sim.clone(),
        calls: Arc::default(),
    };
    under_faults(&sim, clients, |number| run.clone().work(number, rounds)).await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let snapshot = auditor.client().await.snapshot().await?;
    let mut counters = BTreeMap::new();
    for key in (0..COUNTERS).map(counter) {
        let value = snapshot.get(&key).await?.unwrap_or_default();
        counters.insert(key, ids_of(&value));
    }
    run.count_increments(&counters);
    let check = sim.check();
    check.protocol_checks()?;
    effects_match_results(&run.calls(), &counters, check.ground_truth())
}

/// The state that the clients of a run share.
#[derive(Clone)]
struct Run {
    sim: Sim,
    calls: Arc<Mutex<Vec<OnceCall>>>,
}

/// A client with the options of one round.
#[derive(Clone)]
struct Settler {
    caller: Caller,
    client: TransactionClient,
    has_group_commit: bool,
}

impl Run {
    async fn work(self, number: u32, rounds: u32) -> CheckResult {
        let (sim, began) = (&self.sim, self.sim.now());
        let mut client = RecordedClient::without_timeout(sim, number);
        for round in 0..rounds {
            // The rounds are spread over the time of the faults.
            let at = began + sim.config().fault_duration * round / rounds;
            sim.sleep(at.since(sim.now())).await;
            client.run_or_crash(|client| self.round(client)).await;
        }
        let last = client.must_succeed_after_faults(|client| {
            let run = self.clone();
            Box::pin(async move {
                let settler = run.settler(client, None, true).await;
                run.update(&settler, counter(0)).await
            })
        });
        last.await
    }

    async fn round(&self, client: &mut RecordedClient) {
        let timeout = draw_timeout(&self.sim, &mut client.rng);
        // Without retries, a commit is undetermined before its timeout, so its call can run again.
        let has_retries = client.rng.below(3) > 0;
        let settler = self.settler(client, timeout, has_retries).await;
        let one_call = |_| {
            let mut rng = SimRng::stream(client.rng.next_u64(), "call");
            let (options, keeps_locks) = self.options(&mut rng);
            let (run, settler) = (self.clone(), settler.clone());
            let call = async move { run.call(&settler, options, rng).await };
            self.sim.maybe_cancel(async move {
                // Such a transaction would keep its locks for ever if it were never polled again.
                if keeps_locks {
                    return call.await;
                }
                self.sim.maybe_keep(call).await;
            })
        };
        let count = self.sim.draw(|rng| rng.range(1..=CALLS_MAX));
        join_all(Vec::from_iter((0..count).map(one_call))).await;
    }

    async fn settler(
        &self,
        recorded: &mut RecordedClient,
        timeout: Option<Duration>,
        has_retries: bool,
    ) -> Settler {
        let (driver, client) = recorded.connected().await;
        let limit = Duration::from_millis(recorded.rng.log_uniform(SETTLE_LIMIT_MS));
        let mut client = set!(self.sim, client.with_auto_settle(limit));
        if let Some(timeout) = timeout {
            client = client.with_timeout(timeout);
        }
        let has_group_commit = recorded.rng.bool();
        if has_group_commit {
            client = client.with_group_commit();
        }
        let caller = Caller::new(&self.sim, &driver, timeout).with_auto_settle(limit);
        Settler {
            caller: caller.with_retries(has_retries),
            client: client.with_retries(has_retries),
            has_group_commit,
        }
    }

    /// Makes one call. The caller has checked its error.
    async fn call(&self, settler: &Settler, options: TransactionOptions, mut rng: SimRng) {
        work_without_latency(&self.sim).await;
        let first = rng.below(COUNTERS);
        let last = rng.range(first..=COUNTERS - 1).min(first + 1);
        let keys = Vec::from_iter((first..=last).map(counter));
        // Groups form only if calls meet on a key.
        let kinds = if settler.has_group_commit { 8 } else { 5 };
        _ = match rng.below(kinds) {
            0 => self.commit(settler, keys, options).await,
            1 | 2 => self.transact(settler, keys, options).await,
            3 | 5 => self.put(settler).await,
            _ => self.update(settler, counter(first / 3)).await,
        };
    }

    /// Draws the options of a transaction. Also returns whether it has locks before its commit.
    fn options(&self, rng: &mut SimRng) -> (TransactionOptions, bool) {
        let can_pipeline = self.sim.oldest_store_version().has(Feature::SafePipelining);
        let (options, keeps_locks) = match rng.below(6) {
            0 if can_pipeline => return (TransactionOptions::pipelined(), true),
            1 => return (TransactionOptions::serializable(), false),
            2 | 3 => (TransactionOptions::pessimistic(), true),
            _ => (TransactionOptions::optimistic(), false),
        };
        let options = options.async_commit(rng.bool()).one_pc(rng.bool());
        (options, keeps_locks)
    }

    async fn transact(
        &self,
        Settler { caller, client, .. }: &Settler,
        keys: Vec<Key>,
        options: TransactionOptions,
    ) -> Result<()> {
        let id = self.begin(OnceWork::Increment(keys.clone()));
        let body = |txn| increment(txn, &keys, id);
        let counts = call!(caller, client.transact_with(options, body)).await;
        self.end(id, counts.map(OnceResult::Counted))
    }

    async fn commit(
        &self,
        Settler { caller, client, .. }: &Settler,
        keys: Vec<Key>,
        options: TransactionOptions,
    ) -> Result<()> {
        let id = self.begin(OnceWork::Increment(keys.clone()));
        let result = async {
            let txn = call!(caller, client.begin_with(options)).await?;
            let counts = increment(txn.clone(), &keys, id).await?;
            let caller = caller.given(txn.mode());
            call!(caller, txn.commit()).await?;
            Ok(OnceResult::Counted(counts))
        };
        self.end(id, result.await)
    }

    async fn update(&self, Settler { caller, client, .. }: &Settler, key: Key) -> Result<()> {
        let id = self.begin(OnceWork::Increment(vec![key.clone()]));
        let change = |old| Update::put(with_id(old, id));
        let updated = call!(caller, client.update(key, change)).await;
        let count = updated.map(|it| ids_of(&it.value.unwrap_or_default()).len());
        self.end(id, count.map(|count| OnceResult::Counted(vec![count])))
    }

    async fn put(&self, settler: &Settler) -> Result<()> {
        let Settler { caller, client, .. } = settler;
        let id = self.begin(OnceWork::Put {
            key: register(),
            may_be_hidden: settler.has_group_commit,
        });
        let committed = call!(caller, client.put(register(), id.to_string())).await;
        self.end(id, committed.map(|it| OnceResult::Written(it.commit_ts)))
    }

    /// Records a call that begins, and returns its id.
    fn begin(&self, work: OnceWork) -> usize {
        let mut calls = self.calls();
        let result = OnceResult::Unknown;
        calls.push(OnceCall { work, result });
        calls.len() - 1
    }

    fn end(&self, id: usize, ended: Result<OnceResult>) -> Result<()> {
        let (result, kind) = match &ended {
            Ok(result) => (result.clone(), "confirmed calls"),
            Err(error) if error.is_undetermined() => (OnceResult::Unknown, "unsettled calls"),
            Err(error) => (OnceResult::Failed(error.to_string()), "failed calls"),
        };
        self.sim.log(|| format!("call {id} ends: {result:?}"));
        self.sim.count(kind);
        self.calls()[id].result = result;
        ended.map(drop)
    }

    /// Counts the increments for the summary of a run on a real cluster.
    fn count_increments(&self, counters: &BTreeMap<Key, Vec<usize>>) {
        let calls = self.calls();
        for call in calls.iter() {
            if let OnceResult::Counted(counts) = &call.result {
                for _ in counts {
                    self.sim.count("confirmed increments");
                }
            }
        }
        for id in counters.values().flatten() {
            self.sim.count("stored increments");
            if calls[*id].result == OnceResult::Unknown {
                self.sim
                    .count("stored increments of unsettled or dropped calls");
            }
        }
    }

    fn calls(&self) -> MutexGuard<'_, Vec<OnceCall>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds the id of a call to counters, and returns their new counts.
async fn increment(txn: Transaction, keys: &[Key], id: usize) -> Result<Vec<usize>> {
    let mut counts = Vec::new();
    for key in keys {
        let old = match txn.mode() {
            Mode::Pessimistic => txn.get_for_update(key).await?,
            _ => txn.get(key).await?,
        };
        let value = with_id(old, id);
        counts.push(ids_of(&value).len());
        txn.put(key, value).await?;
    }
    Ok(counts)
}

fn with_id(counter: Option<Bytes>, id: usize) -> Vec<u8> {
    [&counter.unwrap_or_default(), format!("{id} ").as_bytes()].concat()
}
