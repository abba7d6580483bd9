//! Change feeds beside writers of every commit mode, under all faults and those of the change data
//! service.
//!
//! Each batch must have exactly the committed changes of its range and its time, and a feed may
//! fail only for a documented cause. After the faults, each feed must pass the last commit. No
//! other client removes the abandoned locks for it, and nothing repairs the stores.
//!
//! A feed must also keep the order and the old values of its changes, and stay within `max_bytes`.
//! GC must not pass a feed that has a barrier, and a dropped feed must leave no call open.
//!
//! | module | contents |
//! |---|---|
//! | `keys` | the keys and the ranges |
//! | `writers` | the transactions |
//! | `watcher` | the applications with feeds, and the checks of errors |
//! | `service_faults` | the faults of the change data service |
//! | `downtime` | a consumer with a large backlog, after the faults |
//! | `collector` | GC |

mod collector;
mod downtime;
mod keys;
mod service_faults;
mod watcher;
mod writers;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select, try_join, try_join_all};
use tikv_core::driver::Instant;
use tikv_core::{Key, Timestamp, codec};

use self::keys::Keys;
use self::watcher::Watcher;
use super::recorded_client::RecordedClient;
use super::{owners_remove_all_locks, resolve_twice, write_first};
use crate::ServerVersion;
use crate::check::{self, CheckResult, GroundTruth, Violation};
use crate::sim::state::faults::keyspace::ENABLING_NOTICED;
use crate::sim::{Fault, Faults, SeededRun, Sim, SimConfig, SimRng};

const KEYSPACE: &str = "tenant";
/// The oldest stores on which a client starts a feed.
pub(super) const FIRST_WITH_FEEDS: ServerVersion = ServerVersion::release(8, 5, 4);
/// A temporary error of a feed "means that a region or PD was unavailable for 40 s or more".
pub(super) const UNAVAILABLE_MIN: Duration = Duration::from_secs(40);
/// The duration of the faults in runs with GC, which removes versions only after 100 s.
const GC_RUN: Duration = Duration::from_secs(300);
/// Longer than any fault keeps a client from PD, and short enough for old barriers to expire.
const BARRIER_TTL: Duration = Duration::from_secs(240);
/// The same beside [`Fault::Gc`], which moves the cluster's clock by ten minutes each time.
const LONG_BARRIER_TTL: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The most attempts to resolve the last locks, and the pause between them.
const RESOLVE_ATTEMPTS: (u32, Duration) = (30, Duration::from_secs(5));

/// The choices of a run that all its tasks share.
#[derive(Clone)]
struct Plan {
    keys: Keys,
    /// The number of transactions of each writer.
    transactions: u64,
    keys_per_txn: u64,
    pipelined_percent: u64,
    has_barriers: bool,
    /// Whether all feeds may split regions.
    may_all_split: bool,
    barrier_ttl: Duration,
    /// Timestamps before and after the first write.
    starts: [Timestamp; 2],
    faults_end: Instant,
    /// A timestamp above all commits, and its time, once the writers and the faults have ended.
    last_write: Arc<OnceLock<(Timestamp, Instant)>>,
}

impl Plan {
    /// Whether a checkpoint has passed the last commit of the run.
    fn is_reached(&self, checkpoint: Timestamp) -> bool {
        let last_write = self.last_write.get();
        last_write.is_some_and(|(last, _)| checkpoint >= *last)
    }
}

/// Keys at which regions may start. Those of a keyspace are split by the workload.
pub(super) fn split_keys() -> Vec<Bytes> {
    keys::watchable().map(|key| codec::encode(&key)).collect()
}

/// Whether the workload collects garbage by itself.
fn has_collector(seed: u64) -> bool {
    SimRng::stream(seed, "GC of feed").below(4) == 0
}

/// Leaves out a part of the faults, and creates the keyspace, as the seed draws. With most faults
/// on, few registrations live until their first resolved timestamp.
pub(super) fn draw_cluster(run: SeededRun) -> SeededRun {
    let seed = run.config().seed;
    let rng = &mut SimRng::stream(seed, "layout of feed");
    let one_in = [1, 2, 4, 12][rng.index(4)];
    let mut faults = Faults::none().with(Fault::ClientCrash);
    // A draw for a fault that the workload does not have would change the runs of recorded seeds.
    let candidates = Faults::all().without(Fault::UndeterminedCommit);
    for fault in candidates.iter().filter(|_| rng.below(one_in) == 0) {
        faults = faults.with(fault);
    }
    let run = match has_collector(seed) {
        true => run.faults(faults.without(Fault::Gc)),
        false => run.faults(faults),
    };
    match rng.below(3) {
        0 => run.keyspace(KEYSPACE),
        _ => run,
    }
}

/// Makes time for GC, and in some other runs for the timeouts of a feed.
pub(super) fn configure(config: &mut SimConfig) {
    let slower = match has_collector(config.seed) {
        true => GC_RUN.div_duration_f32(config.fault_duration) as u32,
        false => [1, 1, 2, 6][SimRng::stream(config.seed, "pace of feed").index(4)],
    };
    config.slow_faults_down(slower.max(1));
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    // Otherwise writers can crash a store. `service_faults` has the rollbacks of other clients.
    sim.shared.lock().tso_streams.is_spaced = true;
    sim.shared.lock().feed_calls.are_expected = true;
    let rng = &mut sim.rng("feed");
    let (watchers, writers) = (rng.range(1..=3) as u32, rng.range(1..=3) as u32);
    let clients = sim.limit_clients(watchers + writers);
    let watchers = watchers.min(clients.saturating_sub(1)).max(1);
    let plan = prepare(&sim, rng).await?;
    let mut watchers = Vec::from_iter((1..=watchers).map(|it| Watcher::new(&sim, it, &plan)));
    for end in watchers.iter().filter_map(|watcher| watcher.range.end()) {
        if rng.below(3) == 0 {
            sim.cluster().split_at(end.clone());
        }
    }

    sim.start_faults();
    let writers = watchers.len() as u32 + 1..=clients;
    let keep = Duration::from_secs(rng.log_uniform(1..=60));
    {
        let feeds = try_join_all(watchers.iter_mut().map(Watcher::run));
        let work = pin!(try_join(write(&sim, &plan, writers), feeds));
        let Either::Left((ended, _)) = select(work, pin!(collect(&sim, keep))).await;
        ended?;
    }

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_twice(&sim, async || resolve_locks(&mut auditor).await).await?;
    // The clients of the watchers are still open.
    let stats = sim.cluster().change_data().stats();
    if stats.open_calls > 0 {
        let detail = format!("all feeds are dropped, and the stores have {stats:?}");
        return Err(Violation::new("feed left a call open", detail));
    }
    sim.check().protocol_checks()?;
    let truth = own_truth(&sim);
    for feed in watchers.iter().flat_map(|watcher| &watcher.feeds) {
        check::feed::exact_batches(feed, &truth)?;
    }
    check::transactions(&sim.history().lock(), &truth)?;
    match rng.below(4) {
        0 => downtime::run(&sim, clients + 2, rng).await,
        _ => Ok(()),
    }
}

/// Sets the cluster up and writes the first values.
async fn prepare(sim: &Sim, rng: &mut SimRng) -> Result<Plan, Violation> {
    let (config, cluster) = (sim.config(), sim.cluster());
    if sim.has_drawn_versions() && sim.rng("versions of feed").below(4) > 0 {
        upgrade_stores_without_feeds(sim);
    }
    let keys = Keys::draw(rng, sim.client_config().keyspace.is_some());
    let service = cluster.change_data();
    // In long runs, frequent resolved timestamps would be most of the work.
    let least = config.fault_duration / 100;
    let interval = Duration::from_millis(rng.log_uniform(50..=1_000));
    service.set_resolved_ts_interval(interval.max(least).min(Duration::from_secs(1)));
    service.set_api_v2_lag(Duration::from_millis(rng.log_uniform(100..=3_000)));
    service.set_raw_scans_see_transactions(rng.bool());
    if keys.has_keyspace {
        for _ in 1..config.regions {
            let key = keys.pick(rng);
            cluster.split_at(key.clone());
            cluster.move_leader_of(key);
        }
        // Nothing has been read yet, so `max_ts` has nothing to catch up with.
        cluster.with(|cluster, now_ms| {
            for region in Vec::from_iter(cluster.regions().ids()) {
                cluster.sync_max_ts(now_ms, region);
            }
        });
        sim.allow_disabled_keyspace();
    }
    let before = new_timestamp(sim);
    let every_other = keys.written().iter().step_by(2);
    write_first(sim, every_other.map(|key| (key.clone(), "0".into()))).await?;
    Ok(Plan {
        keys,
        transactions: sim.limit_operations(rng.range(5..=40)),
        keys_per_txn: rng.range(1..=8),
        pipelined_percent: [0, 20, 60][rng.index(3)],
        has_barriers: rng.bool(),
        may_all_split: rng.bool(),
        barrier_ttl: match config.faults.faults().contains(Fault::Gc) {
            true => LONG_BARRIER_TTL,
            false => BARRIER_TTL,
        },
        starts: [before, new_timestamp(sim)],
        faults_end: sim.now() + config.fault_duration,
        last_write: Arc::default(),
    })
}

/// Otherwise a third of the runs would only see that feeds are refused.
pub(super) fn upgrade_stores_without_feeds(sim: &Sim) {
    sim.log(|| format!("older stores start as {FIRST_WITH_FEEDS}"));
    sim.with_cluster(|cluster, _| {
        for store in Vec::from_iter(cluster.store_ids()) {
            let version = cluster.store_version(store).max(FIRST_WITH_FEEDS);
            cluster.set_store_version(store, version);
        }
    });
}

pub(super) fn new_timestamp(sim: &Sim) -> Timestamp {
    sim.with_cluster(|cluster, now_ms| cluster.pd_mut().next_tso(now_ms).into())
}

/// Runs the writers and the faults to their end, and then sets the checkpoint that feeds must pass.
async fn write(sim: &Sim, plan: &Plan, writers: impl Iterator<Item = u32>) -> CheckResult {
    let writer = |number| writers::run(RecordedClient::new(sim, number), plan.clone());
    let mut tasks = Vec::from_iter(writers.map(|number| sim.spawn(writer(number))));
    tasks.extend(service_faults::start(sim, plan));
    for task in tasks {
        task.await;
    }
    sim.faults_ended().await;
    if sim.is_fault_free() {
        owners_remove_all_locks(sim).await?;
    }
    // An async commit can be one above the last timestamp.
    new_timestamp(sim);
    let last = new_timestamp(sim);
    sim.log(|| format!("feeds have to pass {last}"));
    plan.last_write.get_or_init(|| (last, sim.now()));
    Ok(())
}

async fn collect(sim: &Sim, keep: Duration) -> Infallible {
    match has_collector(sim.config().seed) {
        true => collector::run(sim, keep).await,
        false => std::future::pending().await,
    }
}

/// Sleeps for `time`, but not beyond the end of the faults. Returns whether they last.
async fn sleep_under_faults(sim: &Sim, faults_end: Instant, time: Duration) -> bool {
    sim.sleep(time.min(faults_end.since(sim.now()))).await;
    sim.now() < faults_end
}

/// Resolves the locks of puts and deletions, so that the ground truth has all commits.
async fn resolve_locks(auditor: &mut RecordedClient) -> CheckResult {
    let sim = auditor.sim().clone();
    sim.sleep(ENABLING_NOTICED).await;
    let (attempts, pause) = RESOLVE_ATTEMPTS;
    for _ in 0..attempts {
        if sim.held_locks().is_empty() {
            return Ok(());
        }
        auditor.client().await.locks().resolve(..).await?;
        sim.sleep(pause).await;
    }
    sim.check().no_leftover_locks(&(..).into())
}

/// The committed versions of the clients' keyspace, with the keys that the clients use.
fn own_truth(sim: &Sim) -> GroundTruth {
    let (prefix, mut own) = (sim.cluster().stored(Key::EMPTY), GroundTruth::default());
    for (key, versions) in sim.ground_truth().keys() {
        let Some(key) = key.strip_prefix(&*prefix).map(Key::from) else {
            continue;
        };
        for version in versions {
            own.insert(key.clone(), version.clone());
        }
    }
    own
}
