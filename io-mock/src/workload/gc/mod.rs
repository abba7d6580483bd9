//! GC workers that run concurrently with writers, readers of old snapshots, and transactions that
//! stay open for minutes.
//!
//! As in a real cluster, TiKV does not refuse a read below the safe point: the result silently
//! lacks the removed versions. So the transaction checks fail if a client reads below the safe
//! point, or commits after GC has removed a conflicting version.
//!
//! Unless the run is pinned to `master`, the seed also draws late barriers, a TiDB that runs its
//! own GC, and keyspaces. Recorded seeds are pinned, so these draws do not change their runs.

mod keyspaces;
mod late_barriers;
mod tidb;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_core::{Barrier, Error, Key, KeyRange, Progress, Result, codec};

use super::calls::{Caller, call, set, start};
use super::errors::Given;
use super::recorded_client::RecordedClient;
use super::recorded_transaction::RecordedTransaction;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::{CheckResult, Violation};
use crate::sim::{CoveragePoint, Fault, Sim, SimConfig, SpawnedTask};

const KEYS: u64 = 20;
/// The factor by which faults are longer and rarer than in other workloads, because a GC round
/// takes minutes.
const FAULT_SLOWDOWN: u32 = 100;
/// The time for which workers keep old versions.
const KEEP_SECS: RangeInclusive<u64> = 1..=200;
/// The time for which a worker runs before it is replaced.
const WORKER_LIFETIME: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(900);
/// The pause between two steps of a transaction that stays open.
const STEP_PAUSE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(90);
/// The pause between two transactions.
const TRANSACTION_PAUSE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(20);
/// The time for which a barrier remains after its client has crashed.
const BARRIER_TTL: Duration = Duration::from_secs(120);
/// The shortest time to live of locks that heartbeats keep alive.
const LOCK_TTL_MIN: Duration = Duration::from_secs(5);
/// The interval at which TiKV loads the safe point from PD.
const TIKV_INTERVAL: Duration = Duration::from_secs(10);

fn key(number: u64) -> Key {
    Key::from(format!("doc/{number:02}"))
}

/// Keys that only this client writes, more than a pipelined transaction keeps in memory.
fn own_keys(client: u32) -> impl Iterator<Item = Key> {
    (0..50).map(move |number| Key::from(format!("own/{client:02}/{number:02}")))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// Slows the faults down, so that they span several GC rounds.
pub(super) fn configure(config: &mut SimConfig) {
    config.slow_faults_down(FAULT_SLOWDOWN);
    // Transactions last minutes: with the shortest locks, heartbeats alone would be most requests.
    config.managed_lock_ttl = config.managed_lock_ttl.max(LOCK_TTL_MIN);
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("gc");
    let workers = rng.range(1..=3) as u32;
    let clients = sim.limit_clients(workers + rng.range(2..=5) as u32);
    let calls = sim.limit_operations(rng.log_uniform(10..=100));
    let keep = Duration::from_secs(rng.log_uniform(KEEP_SECS));

    let every_other = (0..KEYS).step_by(2);
    write_first(&sim, every_other.map(|number| (key(number), "0".into()))).await?;
    sim.spawn(remove_old_versions(sim.clone()));

    let neighbours = if sim.is_pinned_to_master() {
        Vec::new()
    } else {
        start_neighbours(&sim, clients + 2, keep)?
    };
    under_faults(&sim, clients, |number| {
        let client = RecordedClient::new(&sim, number);
        async move {
            if number <= workers {
                worker(client, keep).await
            } else {
                user(client, keep, calls).await
            }
        }
    })
    .await?;
    for neighbour in neighbours {
        neighbour.await?;
    }

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    check_final_round(&mut auditor).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()
}

/// Starts the faults, and the other users of the cluster that the seed draws. Their clients have
/// numbers from `first` on.
fn start_neighbours(
    sim: &Sim,
    first: u32,
    keep: Duration,
) -> Result<Vec<SpawnedTask<CheckResult>>, Violation> {
    let rng = &mut sim.rng("neighbours of gc");
    let has_late_barriers = rng.below(4) > 0;
    let has_tidb = rng.below(3) == 0;
    let mut tasks = Vec::new();
    if rng.below(6) == 0 {
        keyspaces::create_many(sim, rng.range(128..=300))?;
    }
    if rng.below(8) == 0 {
        let id = keyspaces::create_with_own_gc(sim)?;
        let time = rng.duration(Duration::ZERO..=sim.config().fault_duration);
        tasks.push(sim.spawn(keyspaces::archive_after(sim.clone(), id, time, has_tidb)));
    }

    sim.start_faults();
    if has_late_barriers {
        tasks.push(sim.spawn(late_barriers::run(
            RecordedClient::new(sim, first),
            BARRIER_TTL,
        )));
    }
    if has_tidb {
        let keep = keep * rng.range(1..=3) as u32;
        tasks.push(sim.spawn(tidb::run(RecordedClient::new(sim, first + 1), keep)));
    }
    Ok(tasks)
}

/// Simulates the GC of TiKV: periodically removes old versions up to the safe point in PD.
async fn remove_old_versions(sim: Sim) {
    let mut last = 0;
    loop {
        let safe_point = sim.with_cluster(|cluster, _| cluster.run_gc());
        if safe_point > last {
            last = safe_point;
            sim.log(|| format!("GC up to {safe_point}"));
            sim.hit(CoveragePoint::GcRan);
        }
        sim.sleep(TIKV_INTERVAL).await;
    }
}

/// Runs single GC rounds and GC workers while faults are active. The client may crash and restart.
async fn worker(mut client: RecordedClient, keep: Duration) -> CheckResult {
    let sim = client.sim().clone();
    while sim.faults_active() {
        let work = async |client: &mut RecordedClient| {
            let gc = client.client().await.gc();
            match client.rng.below(4) {
                // A round may fail. The next round completes its work.
                0 => {
                    let caller = caller_of_rounds(&sim);
                    let _ = sim.maybe_cancel(call!(caller, gc.run(keep))).await;
                }
                _ => {
                    let _worker = start!(sim, gc.worker(keep));
                    sim.sleep(client.rng.duration(WORKER_LIFETIME)).await;
                }
            }
        };
        client.run_or_crash(work).await;
        client.think().await;
    }
    Ok(())
}

fn caller_of_rounds(sim: &Sim) -> Caller {
    Caller::without_timeout(sim).given(if keyspaces::has_own_gc(sim) {
        Given::KeyspaceGc
    } else {
        Given::Nothing
    })
}

/// Checks that a GC round completes once barriers and faults are gone, and keeps the newest
/// versions.
async fn check_final_round(client: &mut RecordedClient) -> CheckResult {
    let sim = client.sim().clone();
    // PD keeps a barrier for up to a third longer.
    sim.sleep(BARRIER_TTL * 4 / 3).await;
    let gc = client.client().await.gc();
    let caller = Caller::without_timeout(&sim);
    let report = call!(caller, gc.run(Duration::ZERO)).await?;
    if let Some(blocker) = report.blocker {
        return Err(Violation::new("garbage is kept for ever", blocker));
    }

    let collected = call!(caller, gc.collected_safe_point()).await?;
    if collected < report.safe_point {
        let detail = format!(
            "TiKV may collect up to {collected}, not {}",
            report.safe_point
        );
        return Err(Violation::new("garbage is kept for ever", detail));
    }

    let status = call!(caller, gc.status()).await?;
    if status.collected < collected || status.safe_point < status.collected {
        let detail = format!("{status:?} after a round up to {collected}");
        return Err(Violation::new("a safe point went back", detail));
    }

    sim.sleep(TIKV_INTERVAL).await;
    let txn = client.begin().await?;
    txn.scan(&KeyRange::all(), usize::MAX, false, 256).await?;
    txn.commit().await?;

    // A round up to the present safe point changes nothing.
    let at = call!(caller, gc.safe_point()).await?;
    let is_done = Arc::new(AtomicBool::new(false));
    let reported = is_done.clone();
    let on_progress =
        move |progress: &Progress| reported.store(progress.remaining.is_none(), Ordering::Relaxed);
    let round = start!(sim, gc.run_to(at));
    let concurrency = client.rng.range(1..=8) as usize;
    let round = set!(
        sim,
        round
            .all_keyspaces()
            .concurrency(concurrency)
            .on_progress(on_progress)
    );
    let again = call!(caller, round.into_future()).await?;
    if again.safe_point != at || !is_done.load(Ordering::Relaxed) {
        let detail = format!("{again:?} from a round up to {at}; progress at its end: {is_done:?}");
        return Err(Violation::new("a round missed its safe point", detail));
    }
    Ok(())
}

/// Writes, reads old snapshots, and keeps transactions open.
async fn user(mut client: RecordedClient, keep: Duration, calls: u64) -> CheckResult {
    let sim = client.sim().clone();
    for _ in 0..calls {
        if !sim.faults_active() {
            break;
        }
        let mut verdict = Ok(());
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                verdict = match client.rng.below(4) {
                    0 => run_long_transaction(client).await,
                    _ => {
                        // A call may fail; the next one tries something else.
                        let _ = write(client).await;
                        Ok(())
                    }
                };
            })
            .await;
        verdict?;
        sim.sleep(client.rng.duration(TRANSACTION_PAUSE)).await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(commit_after_round(client, keep)))
        .await
}

async fn write(client: &mut RecordedClient) -> Result<()> {
    let txn = client.begin_any().await?;
    for _ in 0..client.rng.range(1..=4) {
        write_shared_key(client, &txn).await?;
    }
    txn.commit().await
}

/// Writes or deletes a key that others write, too.
async fn write_shared_key(client: &mut RecordedClient, txn: &RecordedTransaction) -> Result<()> {
    let key = key(client.rng.below(KEYS));
    match client.rng.below(3) {
        0 => txn.delete(&key).await,
        _ => {
            txn.put(&key, client.rng.next_u64().to_string().into())
                .await
        }
    }
}

/// Returns the name that a client reuses for all its barriers. Returns `None` if requests can
/// arrive late, because a request for an earlier barrier could then change a later one.
fn reused_barrier_name(client: &RecordedClient) -> Option<String> {
    let faults = client.sim().config().faults.faults();
    let may_be_late = faults.contains(Fault::Delay) || faults.contains(Fault::Duplicate);
    (!may_be_late).then(|| format!("client {}", client.number()))
}

/// Sometimes tries to move the client's barrier to the current timestamp, and may cancel the call
/// or leave it in `kept`. Returns whether the call succeeded. Otherwise the barrier must still
/// protect its old timestamp.
async fn maybe_move_barrier(
    client: &mut RecordedClient,
    kept: &mut Option<BoxFuture<'static, Result<Barrier>>>,
) -> bool {
    let sim = client.sim().clone();
    let Some(name) = reused_barrier_name(client) else {
        return false;
    };
    if sim.is_pinned_to_master() || !client.rng.bool() {
        return false;
    }

    let polls = client.rng.range(1..=12);
    let client = client.client().await;
    let gc = client.gc();
    let caller = Caller::without_timeout(&sim);
    let mut move_barrier = Box::pin(async move {
        let now = call!(caller, client.current_timestamp()).await?;
        call!(caller, gc.barrier(&name, now, BARRIER_TTL)).await
    });
    let ended = sim.cancel_after(polls, &mut move_barrier).await;
    if ended.is_none() && sim.has_unpolled_futures() {
        *kept = Some(move_barrier);
    }
    matches!(ended, Some(Ok(_)))
}

async fn set_barrier(client: &mut RecordedClient, txn: &RecordedTransaction) -> Result<Barrier> {
    let at = txn.inner().start_timestamp();
    let name = reused_barrier_name(client).unwrap_or(format!("client {} at {at}", client.number()));
    let gc = client.client().await.gc();
    let caller = Caller::without_timeout(client.sim());
    call!(caller, gc.barrier(&name, at, BARRIER_TTL)).await
}

/// Reads and writes for minutes in one transaction, in most cases with a barrier.
///
/// # Errors
///
/// The barrier did not hold.
async fn run_long_transaction(client: &mut RecordedClient) -> CheckResult {
    let Ok(txn) = client.begin_any().await else {
        return Ok(());
    };
    let mut barrier = match client.rng.below(3) {
        0 => None,
        _ => set_barrier(client, &txn).await.ok(),
    };
    let mut kept = None;
    if barrier.is_some() && maybe_move_barrier(client, &mut kept).await {
        barrier = None;
    }

    match run_slow_steps(client, txn).await {
        Err(error @ Error::SnapshotTooOld { .. }) if barrier.is_some() => {
            let detail = format!("client {}: {error}", client.number());
            Err(Violation::new("a barrier did not hold", detail))
        }
        // Other calls may fail.
        Ok(()) | Err(_) => Ok(()),
    }
}

async fn run_slow_steps(client: &mut RecordedClient, txn: RecordedTransaction) -> Result<()> {
    let sim = client.sim().clone();
    for _ in 0..client.rng.range(1..=8) {
        match client.rng.below(4) {
            0 => write_shared_key(client, &txn).await?,
            1 => {
                txn.scan(&KeyRange::all(), usize::MAX, client.rng.bool(), 7)
                    .await?;
            }
            _ => {
                txn.get(&key(client.rng.below(KEYS))).await?;
            }
        }
        sim.sleep(client.rng.duration(STEP_PAUSE)).await;
    }
    txn.commit().await
}

/// Commits a transaction with a barrier after a GC round, which must leave its locks in place.
async fn commit_after_round(client: &mut RecordedClient, keep: Duration) -> Result<()> {
    let txn = if client.number().is_multiple_of(2) {
        client.begin_pessimistic().await?
    } else {
        client.begin_pipelined().await?
    };
    let barrier = set_barrier(client, &txn).await?;
    for key in own_keys(client.number()) {
        txn.put(&key, "locked".into()).await?;
    }

    client.sim().sleep(keep).await;
    client.client().await.gc().run(keep / 2).await?;
    txn.commit().await?;
    drop(barrier);
    Ok(())
}
