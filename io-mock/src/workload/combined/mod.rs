//! The calls of transactions in random combinations: several at once, dropped, with short timeouts,
//! between savepoints and in statements, inside and outside of `transact`. Each result is checked
//! against a model of its transaction, and each model against the ground truth.
//!
//! A run has two parts. In the first no request is lost, so it can also check how long calls wait,
//! and that no lock is left. The second has the faults of the seed.
//!
//! In the first part, `skip_locked` may wait for 300 ms, because the `commit` of an async commit
//! that it meets may have returned already. A read may wait for 10 s. The disturbances of that part
//! are not fault events, so a reduced run keeps them.
//!
//! Dropped calls of a scan may together wait a whole timeout for one row. The next call may then
//! time out early, because a loop around `select!` must notice an outage.
//!
//! | module | contents |
//! |---|---|
//! | `mix` | the keys, and how often a run makes each call |
//! | `transactions`, `steps`, `scans`, `statements` | the calls |
//! | `caller` | timeouts, drops and errors of a single call |
//! | `disturbances` | late requests and leader changes in the first part |
//! | `lock_options` | options that change how a transaction treats locks |
//! | `survivors` | scans and clones that are used after the end of their transaction |
//! | `late_rollbacks` | rollbacks that arrive after their keys were locked again, at the end |
//! | `overload` | commits against stores whose writes hang, at the end |
//! | `model`, `verify` | what a transaction has written and seen, and whether that can be true |

mod caller;
mod disturbances;
mod late_rollbacks;
mod lock_options;
mod mix;
mod model;
mod overload;
mod scans;
mod statements;
mod steps;
mod survivors;
mod transactions;
mod verify;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, KeyRange, KvPair, Timestamp, codec};

use self::disturbances::{DELAY_MAX, Disturbances};
use self::mix::{KEYS, Mix, key};
use self::model::Model;
use self::transactions::Worker;
use super::recorded_client::RecordedClient;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::{CheckResult, GroundTruth, Violation};

use crate::cluster::mvcc::write_record::WriteKind;
use crate::sim::Sim;

/// The longest time that a lock request waits in TiKV.
const WAIT_IN_TIKV: Duration = Duration::from_secs(1);
/// The time in which an ended transaction removes its locks, besides that of its messages. Its last
/// lock request may be late and wait in TiKV, and each rollback may be late, too.
const CLEANUP: Duration = Duration::from_secs(3);
/// A commit or a flush that waits for a lock goes on after its timeout, for up to so many times
/// [`CLEANUP`].
const CLEANUPS_MAX: u32 = 10;

/// The shared state of the clients of a run.
struct Run {
    sim: Sim,
    mix: Mix,
    disturbances: Arc<Disturbances>,
    models: Mutex<Vec<Arc<Mutex<Model>>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let mix = Mix::draw(&sim);
    sim.allow_competing_writes();
    let most = (0..KEYS).filter(|number| number % 4 != 2);
    write_first(&sim, most.map(|number| (key(number), "0".into()))).await?;
    let run = Arc::new(Run {
        disturbances: Disturbances::start(&sim, mix.hot),
        sim: sim.clone(),
        mix,
        models: Mutex::default(),
    });
    let clients = run.mix.clients;

    let before_faults = |number| sim.spawn(Worker::new(&run, number).work_before_faults());
    let working: Vec<_> = (1..=clients).map(before_faults).collect();
    let mut workers = Vec::new();
    for worker in working {
        workers.push(Some(worker.await));
    }
    if run.must_remove_locks() {
        run.all_locks_are_removed().await?;
    }
    run.disturbances.stop();
    sim.check().protocol_checks()?;

    let workers = Mutex::new(workers);
    under_faults(&sim, clients, |number| {
        let worker = lock(&workers)[number as usize - 1].take();
        let worker = worker.expect("each client is started once");
        worker.work_under_faults()
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    let applied: Vec<(Key, Timestamp)> = sim.with_cluster(|cluster, _| {
        let writes = cluster.applied_writes().iter();
        let writes = writes.filter(|write| write.record.kind != WriteKind::Rollback);
        writes
            .map(|write| (write.key.decode().into(), write.commit_ts.into()))
            .collect()
    });
    for model in lock(&run.models).iter() {
        verify::transaction(&lock(model), check.ground_truth(), &applied)?;
    }
    skip_locked_finds_free_rows(&sim, &mut auditor, check.ground_truth()).await?;
    Box::pin(late_rollbacks::run(&sim)).await?;
    overload::run(&sim).await
}

/// Checks that `skip_locked` skips nothing once no lock is left. Beside other clients it may skip
/// any row.
async fn skip_locked_finds_free_rows(
    sim: &Sim,
    auditor: &mut RecordedClient,
    truth: &GroundTruth,
) -> CheckResult {
    // Reads do not resolve the locks in the memory of leaders.
    if !sim.held_locks().is_empty() {
        return Ok(());
    }
    let (txn, all) = (
        auditor.client().await.begin_pessimistic().await?,
        KeyRange::all(),
    );
    let found = txn
        .scan_for_update(all.clone())
        .skip_locked()
        .into_vec()
        .await?;
    txn.rollback().await?;
    let stored = truth.rows(&all, Timestamp::MAX);
    let stored: Vec<_> = stored
        .map(|(key, value)| KvPair::new(key, value.clone()))
        .collect();
    if found != stored {
        let detail = format!("`skip_locked` found {found:?} without any lock, not {stored:?}");
        return Err(Violation::new("inconsistent snapshot", detail));
    }
    Ok(())
}

impl Run {
    /// The time that the messages of one call may take if none is lost or delayed by a fault.
    fn message_time(&self) -> Duration {
        self.mix.latency.typical * 60 + self.sim.latency_max() * 8
    }

    /// Whether clients have to remove all their locks now. They give up a late request after the
    /// lock TTL, since its lock is expired by then and blocks no request.
    fn must_remove_locks(&self) -> bool {
        let latest = DELAY_MAX + WAIT_IN_TIKV + self.mix.latency.max * 2;
        self.disturbances.is_calm() && self.mix.lock_ttl > latest
    }

    /// Checks in the background that a pessimistic transaction that was rolled back removes its
    /// locks. At the end of the first part would be too late: other transactions resolve a lock
    /// once it has expired.
    fn expect_no_lock_of(self: &Arc<Self>, start_ts: Timestamp) {
        if !self.must_remove_locks() {
            return;
        }
        let run = self.clone();
        self.sim.spawn(async move {
            let time = CLEANUP + run.message_time();
            run.sim.sleep(time).await;
            let left = run
                .sim
                .held_locks()
                .into_iter()
                .find(|lock| lock.1 == start_ts);
            if let Some((key, _)) = left.filter(|_| run.must_remove_locks()) {
                let detail = format!(
                    "transaction {start_ts} still locks {key:?} {time:?} after its rollback"
                );
                run.sim
                    .report(Violation::new("lock left after rollback", detail));
            }
        });
    }

    /// Checks that the clients remove all their locks by themselves, once their transactions have
    /// ended.
    async fn all_locks_are_removed(&self) -> CheckResult {
        let mut left = None;
        for _ in 0..CLEANUPS_MAX {
            self.sim.sleep(CLEANUP + self.message_time()).await;
            // The client that wrote the first values was dropped before it had removed its locks.
            let models = lock(&self.models);
            let is_own = |start_ts| models.iter().any(|model| lock(model).start_ts == start_ts);
            let mut locks = self.sim.held_locks().into_iter();
            left = locks.find(|(_, start_ts)| is_own(*start_ts));
            if left.is_none() {
                break;
            }
        }
        left.map_or(Ok(()), |(key, start_ts)| {
            let detail = format!(
                "transaction {start_ts} has ended and still locks {key:?}, although no request was lost"
            );
            Err(Violation::new("lock left after rollback", detail))
        })
    }
}
