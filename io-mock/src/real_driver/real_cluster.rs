//! Runs a workload in real time on a real cluster, with a change feed beside it.
//!
//! The workload still drops calls, crashes clients and records their history, but its tasks run on
//! the threads of the real drivers. Two tasks share each client. The simulated cluster stays idle:
//! the faults of servers and the ground truth come from a [`RealCluster`]. The seed fixes the
//! choices of the workload, but not the run.
//!
//! Absent: the protocol checks of single requests, which the simulated servers make.

use std::collections::BTreeMap;
use std::io::Write;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::try_join;
use tikv_core::driver::Instant;
use tikv_core::{ChangeFeed, Error, Key, KeyRange, Timestamp, TransactionClient, codec};
use tokio::runtime::Runtime;

use super::TIME_LIMIT;
use crate::ServerVersion;
use crate::check::feed::{FeedRecord, exact_batches};
use crate::check::linearizable::Call;
use crate::check::{CheckResult, Violation};
use crate::history::History;
use crate::sim::real_driver::{OnRealCluster, RealCluster};
use crate::sim::runtime::executor::HaltReason;
use crate::sim::{Failure, Fault, Faults, RunLimits, Sim};
use crate::workload::{RecordedClient, Workload};

/// Workloads that need nothing of the simulated cluster. [`Workload::Serializable`],
/// [`Workload::GroupCommit`] and [`Workload::ExactlyOnce`] are others.
pub const WORKLOADS: [Workload; 4] = [
    Workload::TxnRegister,
    Workload::Mixed,
    Workload::Bank,
    Workload::Append,
];

/// The number of the client that has the feed.
const WATCHER: u32 = 1_000;
/// The feed is dropped and resumed after about so many batches.
const BATCHES_PER_FEED: u64 = 20;
/// The pause before another attempt to start it.
const RESTART: Duration = Duration::from_millis(200);
/// The time in which it passes the last commit, once the workload has ended.
const CATCH_UP_MAX: Duration = Duration::from_secs(180);
/// The interval at which the simulator's events are handled.
const TICK: Duration = Duration::from_millis(50);

/// One run of a workload. The cluster must have no data, and no other client that writes.
#[derive(Clone, Debug)]
pub struct Round {
    /// One of [`WORKLOADS`], or of the others that its documentation names.
    pub workload: Workload,
    /// Draws the options of the clients, and their calls.
    pub seed: u64,
    /// The number of tasks that make calls. Two of them share a client.
    pub clients: u32,
    /// The number of operations of each task.
    pub operations: u64,
    /// The shortest duration of the faults. They last until one task has made all its calls.
    pub fault_duration: Duration,
    /// The version of the servers, which decides the features that may be refused.
    pub version: ServerVersion,
    /// The keyspace of the clients, with API v2.
    pub keyspace: Option<String>,
}

/// All that the clients of a round have seen.
#[derive(Debug, Default)]
pub struct Recording {
    /// The transactions.
    pub history: History,
    /// The calls on each key, of the workloads `txn-register` and `group-commit`.
    pub registers: BTreeMap<Key, Vec<Call>>,
    /// The number of changes that the feed has returned.
    pub changes: usize,
    /// The reason why the round has failed.
    pub failure: Option<Box<Failure>>,
}

impl Round {
    /// The keys that the workload may write, in order.
    pub fn keys(&self) -> Vec<Key> {
        let encoded = self.workload.split_keys().into_iter();
        encoded
            .flat_map(|key| codec::decode(&key))
            .map(Key::from)
            .collect()
    }

    /// Runs the workload and all checks. `runtime` must be a new runtime with I/O and time.
    pub fn run(
        &self,
        cluster: Arc<dyn RealCluster>,
        runtime: Runtime,
        event_log: impl Write + Send + 'static,
    ) -> Recording {
        let _entered = runtime.enter();
        let of_clients = Faults::none().with(Fault::ClientCrash);
        let limits = RunLimits::faults(of_clients.with(Fault::DropFuture));
        let run =
            self.workload
                .simulation_with(Some(false), Some(self.version), self.seed, &limits);
        let run = run.event_log(event_log).configure(|config| {
            (config.fault_duration, config.time_limit) = (self.fault_duration, TIME_LIMIT);
        });
        let run = match &self.keyspace {
            Some(name) => run.keyspace(name),
            None => run,
        };
        let began = std::time::Instant::now();
        let real = Arc::new(OnRealCluster {
            cluster: cluster.clone(),
            application: Arc::new(cluster.new_driver()),
            clock: Box::new(move || Instant::ZERO + began.elapsed()),
            clients: self.clients,
            operations: self.operations,
            registers: OnceLock::new(),
            reported_safe_point: AtomicU64::new(0),
        });
        let (mut recording, mut changes) = (Recording::default(), 0);
        let mut recorder = None;
        let ended = run.try_execute(|_, sim| {
            {
                let network = &mut sim.shared.lock().network;
                network.real_drivers = Some(Arc::new(move |_| Arc::new(cluster.new_driver())));
                network.real_cluster = Some(real.clone());
            }
            recorder = Some(sim.history().clone());
            runtime.block_on(async {
                tokio::select! {
                    checked = work(self.workload, sim.clone(), &real, &mut changes) => Ok(checked),
                    halt = handle_events(&sim) => Err(halt),
                }
            })
        });
        // After a failure, tasks of the workload still run.
        real.application.close();
        recording.history = recorder.map(|it| it.lock().clone()).unwrap_or_default();
        recording.registers = real.registers.get().cloned().unwrap_or_default();
        (recording.changes, recording.failure) = (changes, ended.err());
        recording
    }
}

/// Handles the simulator's events, such as the end of the faults, until the time limit.
async fn handle_events(sim: &Sim) -> HaltReason {
    loop {
        tokio::time::sleep(TICK).await;
        let mut state = sim.shared.lock();
        if state.liveness_deadline_passed() {
            return HaltReason::Timeout;
        }
        let now = state.now;
        while state.queue.next_time().is_some_and(|at| at <= now) && state.step() {}
    }
}

async fn work(
    workload: Workload,
    sim: Sim,
    real: &OnRealCluster,
    changes: &mut usize,
) -> CheckResult {
    let client = RecordedClient::without_timeout(&sim, WATCHER)
        .client()
        .await;
    let mut records = vec![new_record(client.current_timestamp().await?)];
    let last = OnceLock::new();
    let writes = async {
        workload.work(sim.clone()).await?;
        // An async commit can be one above the last timestamp.
        let end = client.current_timestamp().await?.next();
        last.get_or_init(|| (end, sim.now()));
        CheckResult::Ok(())
    };
    let is_done = |checkpoint: Timestamp| match last.get() {
        Some((end, _)) if checkpoint >= *end => Ok(true),
        Some((end, since)) if sim.now().since(*since) > CATCH_UP_MAX => {
            let detail = format!("the feed is at {checkpoint}, and has to pass {end}");
            Err(Violation::new("not live after faults ended", detail))
        }
        _ => Ok(false),
    };
    let feed = async {
        // The feed has no barrier, which would keep the safe point below all locks.
        while let Some(record) = records.last_mut()
            && let Some(safe_point) = follow(&sim, &client, record, changes, &is_done).await?
        {
            sim.count("feeds below the safe point");
            real.on_too_old(safe_point);
            records.push(new_record(safe_point));
        }
        Ok(())
    };
    pin!(try_join(writes, feed)).await?;
    let (truth, safe_point) = (sim.ground_truth(), client.gc().safe_point().await?);
    let reported = Timestamp::from(real.reported_safe_point.load(Ordering::Relaxed));
    if reported > safe_point {
        let detail = format!("an error has reported {reported}, and PD has {safe_point}");
        return Err(Violation::new("wrong safe point", detail));
    }
    records.iter().try_for_each(|it| exact_batches(it, &truth))
}

fn new_record(start: Timestamp) -> FeedRecord {
    FeedRecord {
        name: "the feed".into(),
        // Without a keyspace, keys that begin with `r` can't be watched.
        range: KeyRange::from("a".."r"),
        start,
        old_values: true,
        max_bytes: usize::MAX,
        batches: Vec::new(),
        too_large: None,
    }
}

/// Records the batches of one feed after the other, each from the checkpoint of the last. Returns
/// the safe point if that has passed the checkpoint.
async fn follow(
    sim: &Sim,
    client: &TransactionClient,
    record: &mut FeedRecord,
    changes: &mut usize,
    is_done: impl Fn(Timestamp) -> Result<bool, Violation>,
) -> Result<Option<Timestamp>, Violation> {
    let (mut rng, mut checkpoint) = (sim.rng("feed"), record.start);
    let mut feed: Option<ChangeFeed> = None;
    while !is_done(checkpoint)? {
        let Some(open) = &mut feed else {
            let watch = client.watch(record.range.clone()).after(checkpoint);
            match watch.old_values().await {
                Err(Error::SnapshotTooOld { safe_point, .. }) if safe_point > checkpoint => {
                    return Ok(Some(safe_point));
                }
                Err(error) if error.is_temporary() => sim.sleep(RESTART).await,
                started => feed = Some(started?),
            }
            continue;
        };
        let batch = match sim.within(CATCH_UP_MAX, open.try_next()).await {
            None => continue,
            Some(Err(Error::SnapshotTooOld { safe_point, .. })) if safe_point > checkpoint => {
                return Ok(Some(safe_point));
            }
            Some(Err(error)) if error.is_temporary() => continue,
            Some(next) => next?.ok_or(Violation::new("feed ended", "its client is open"))?,
        };
        (checkpoint, *changes) = (batch.checkpoint, *changes + batch.changes.len());
        record.batches.push(batch.into());
        feed.take_if(|_| rng.below(BATCHES_PER_FEED) == 0);
    }
    Ok(None)
}
