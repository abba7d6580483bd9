//! Clients with group commit beside ordinary ones, each with concurrent callers on a few registers
//! and counters. `check::shared_commits` has the rules for their results.
//!
//! | module | contents |
//! |---|---|
//! | `bystanders` | before the faults: groups form, and a stuck call does not delay the others |
//! | `caller_thread` | the cost of closures in virtual time |
//! | `callers` | the calls, with their timeouts, pauses and cancellations |
//! | `comparison` | before the faults: each call is compared with the same load without the option |
//! | `consumer` | a change feed |
//! | `late_member` | before the faults: a call arrives after a group has requested its timestamp |
//! | `slow_store` | before the faults: calls on different keys do not queue behind slow commits |

mod bystanders;
mod caller_thread;
mod callers;
mod comparison;
mod consumer;
mod late_member;
mod slow_store;

use std::num::NonZeroU32;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{maybe_done, try_join};
use futures_util::stream::FuturesUnordered;
use tikv_core::{DiskFullPolicy, Key, KeyRange, ProtocolConfig, codec};

use self::callers::{Callers, ENTRY_BYTES_MAX};
use super::calls::set;
use super::recorded_client::RecordedClient;
use super::txn_register::are_linearizable;
use super::{resolve_all_locks, tuning, under_faults};
use crate::check::CheckResult;
use crate::check::feed::exact_batches;
use crate::check::shared_commits::CallLog;
use crate::cluster::request_hook::Failure;
use crate::sim::{Faults, Sim, SimConfig};

const KEYS: u64 = 8;
/// The most concurrent callers of a client, and that number on a real cluster. There, each search
/// for a valid order has to reach its end.
const CALLERS_MAX: (u64, u64) = (12, 8);
/// About the time of a write on a real cluster.
const REAL_WRITE_TIME: Duration = Duration::from_millis(30);
/// The time for which one round gets no responses to its prewrites.
const OUTAGE: Duration = Duration::from_secs(120);

fn key(number: u64) -> Key {
    Key::from(format!("group/{number}"))
}

/// Whether the only writes of a key are increments.
fn is_counter(number: u64) -> bool {
    number % 3 == 1
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS).map(|it| codec::encode(&key(it))).collect()
}

/// Leaves several keys in most regions.
pub(super) fn configure(config: &mut SimConfig) {
    config.regions = config.regions.div_ceil(3);
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let (rng, real) = (&mut sim.rng("group commit"), sim.on_real_cluster());
    let clients = sim.limit_clients(rng.range(1..=3) as u32);
    let mut run = Run {
        sim: sim.clone(),
        keys: rng.log_uniform(1..=KEYS),
        callers: rng.range(3..=CALLERS_MAX.0),
        rounds: sim.limit_operations(rng.range(3..=10)).div_ceil(2),
        write_time: sim.config().latency.typical * 2 + sim.timing().write,
        has_large_values: rng.below(4) == 0,
        mixes_deletes: rng.bool() && real.is_none(),
        log: Arc::default(),
    };
    if real.is_some() {
        (run.keys, run.callers, run.write_time) = (KEYS, CALLERS_MAX.1, REAL_WRITE_TIME);
        // Each round waits for its slowest call.
        run.rounds = run.rounds.div_ceil(3);
    }
    // A round on a real cluster has a feed of its own.
    let has_feed = real.is_none() && rng.below(4) == 0 && consumer::prepare(&sim);
    if !sim.has_real_drivers() {
        let has_faults = sim.config().faults.faults() != Faults::none();
        match rng.below(8) {
            0 => late_member::run(&sim, clients + 4).await?,
            1 if has_faults => run.round_without_responses().await,
            // A simulated stream may allow only one request in flight.
            2 if !sim.config().batch_commands => slow_store::run(&sim, clients + 2).await?,
            3..6 if comparison::is_possible(&sim) => comparison::run(&sim, clients + 4).await?,
            _ => bystanders::run(&sim, clients + 2).await?,
        }
    }
    let feed = match has_feed {
        true => Some(consumer::start(&sim, clients + 3).await?),
        false => None,
    };
    let ended = OnceLock::new();
    let writes = async {
        under_faults(&sim, clients, |number| run.clone().work(number)).await?;
        ended.get_or_init(|| sim.now());
        Ok(())
    };
    let ((), feed) = try_join(writes, consumer::follow(&sim, feed, &ended)).await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let (driver, client) = auditor.connected().await;
    Callers::new(&run, driver, client).read_all().await?;
    let (check, mut log) = (sim.check(), run.log());
    let truth = check.ground_truth();
    check.protocol_checks()?;
    log.compare_with(truth)?;
    for number in (0..run.keys).filter(|number| is_counter(*number)) {
        log.counter_is_exact(&key(number), truth)?;
    }
    feed.map_or(Ok(()), |feed| exact_batches(&feed, truth))?;
    let registers = log.registers(truth, run.mixes_deletes);
    if let Some(real) = real {
        real.registers.get_or_init(|| registers.clone());
    }
    are_linearizable(&sim, registers)
}

/// The choices and the state that the clients of a run share.
#[derive(Clone)]
struct Run {
    sim: Sim,
    /// The number of keys in use.
    keys: u64,
    /// The most concurrent callers of a client.
    callers: u64,
    rounds: u64,
    /// The usual time of a request that writes. Timeouts and pauses are multiples of it.
    write_time: Duration,
    has_large_values: bool,
    /// Whether `delete` may share a commit with other writes.
    mixes_deletes: bool,
    log: Arc<Mutex<CallLog>>,
}

impl Run {
    fn client(&self, number: u32, mut config: ProtocolConfig) -> RecordedClient {
        let sim = &self.sim;
        let mut client = RecordedClient::without_timeout(sim, number);
        config.txn.max_entry_bytes = ENTRY_BYTES_MAX;
        if tuning::is_tuned(sim.config().seed) {
            tuning::transactions(&mut config, &mut client.rng);
        }
        client.tune(config);
        client
    }

    async fn work(self, number: u32) -> CheckResult {
        let (sim, began) = (&self.sim, self.sim.now());
        let mut client = self.client(number, sim.client_config());
        for round in 0..self.rounds as u32 {
            // The rounds of all clients begin together, and are spread over the time of the faults.
            let at = began + sim.config().fault_duration * round / self.rounds as u32;
            sim.sleep(at.since(sim.now())).await;
            client.run_or_crash(|client| self.round(client)).await;
        }
        let last = client.must_succeed_after_faults(|client| {
            let run = self.clone();
            Box::pin(async move { run.callers_of(client).await.write_together().await })
        });
        last.await
    }

    async fn round(&self, client: &mut RecordedClient) {
        let callers = self.callers_of(client).await;
        let (count, busy) = (
            client.rng.range(2..=self.callers),
            client.rng.below(self.keys),
        );
        let all = (0..count).map(|_| callers.make_calls(busy, client.rng.next_u64()));
        // Unlike `join_all`, this polls only the callers that were woken.
        FuturesUnordered::from_iter(all).count().await;
    }

    /// Makes commits of whole groups undetermined. Random faults end before a group gives up.
    async fn round_without_responses(&self) {
        let (cluster, mut config) = (self.sim.cluster(), self.sim.client_config());
        // With the defaults, a commit would try for half an hour.
        (config.backoff_weight, config.requests.timeout) =
            (NonZeroU32::MIN, Duration::from_secs(2));
        config.requests.write_execution_limit = Duration::from_secs(1);
        let mut client = self.client(0, config);
        let mut round = pin!(maybe_done(self.round(&mut client)));
        cluster.on_request(|it| (it.command == "Prewrite").then_some(Failure::LoseReply));
        self.sim.within(OUTAGE, &mut round).await;
        cluster.on_request(|_| None);
        round.await;
    }

    /// Every third client is an ordinary one, beginning with the second.
    async fn callers_of(&self, recorded: &mut RecordedClient) -> Callers<'_> {
        let (driver, mut client) = recorded.connected().await;
        if recorded.number() % 3 != 2 {
            client = set!(self.sim, client.with_group_commit());
        }
        if self.mixes_deletes {
            client = client.with_disk_full(DiskFullPolicy::default());
        }
        Callers::new(self, driver, client)
    }

    fn log(&self) -> MutexGuard<'_, CallLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
