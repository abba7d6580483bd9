//! Clients that put items into queues, take them out and move them, in transactions of all kinds.
//! Each item is taken once, in its order.
//!
//! A queue has two counters, and an item for each number between them. Clients lock keys in any
//! order, so some deadlock.
//!
//! The workload also checks that deadlocks are detected, that the order holds with joined lock
//! calls, and that `skip_locked` returns only locked rows.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use tikv_core::{Error, Key, KeyRange, Result, Timestamp, Value, codec};

use super::calls::{Caller, call};
use super::recorded_client::RecordedClient;
use super::recorded_transaction::RecordedTransaction;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::queue::{QueueTxn, in_order};
use crate::check::{CheckResult, Violation, constant_total};
use crate::sim::Sim;

const QUEUES_MAX: u64 = 3;
/// Regions may start at so many items of each queue.
const ITEMS_SPLIT: u64 = 24;
/// With slower messages the wait for a lock may end before there is a deadlock.
const LATENCY_MAX: Duration = Duration::from_millis(20);

/// The keys of a queue.
fn head(queue: usize) -> Key {
    Key::from(format!("queue/{queue}/head"))
}

fn tail(queue: usize) -> Key {
    Key::from(format!("queue/{queue}/tail"))
}

fn item(queue: usize, number: u64) -> Key {
    Key::from(format!("queue/{queue}/item/{number:06}"))
}

fn everything() -> KeyRange {
    KeyRange::prefix("queue/")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..QUEUES_MAX as usize)
        .flat_map(|queue| {
            let items = (0..ITEMS_SPLIT).map(move |number| item(queue, number));
            items.chain([head(queue), tail(queue)])
        })
        .map(|key| codec::encode(&key))
        .collect()
}

/// All transactions, for the check at the end.
type QueueTxns = Arc<Mutex<Vec<QueueTxn>>>;

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("queues");
    let queues = rng.range(1..=QUEUES_MAX) as usize;
    let clients = sim.limit_clients(rng.range(2..=6) as u32);
    let calls = sim.limit_operations(rng.log_uniform(6..=30));
    let queue_txns = QueueTxns::default();
    let counters = (0..queues).flat_map(|queue| [head(queue), tail(queue)]);
    write_first(&sim, counters.map(|key| (key, "0".into()))).await?;

    under_faults(&sim, clients, |number| {
        let client = RecordedClient::new(&sim, number);
        worker(client, queues, calls, queue_txns.clone())
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &everything()).await?;
    deadlock(&sim, [head(0), tail(0)]).await?;
    let left = what_is_left(&sim, queues).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()?;
    let queue_txns = queue_txns.lock().unwrap_or_else(PoisonError::into_inner);
    in_order(&queue_txns, &left, check.ground_truth())
}

/// The contents of the queues at the end.
async fn what_is_left(sim: &Sim, queues: usize) -> Result<Vec<Vec<Value>>, Violation> {
    let mut client = RecordedClient::without_timeout(sim, 0);
    let mut left = Vec::new();
    for queue in 0..queues {
        let txn = client.begin().await?;
        let range = KeyRange::prefix(format!("queue/{queue}/item/"));
        let rows = txn.scan(&range, usize::MAX, false, 64).await?;
        txn.rollback().await?;
        left.push(rows.into_iter().map(|(_, value)| value).collect());
    }
    Ok(left)
}

fn note(queue_txns: &QueueTxns, queue_txn: QueueTxn) {
    queue_txns
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(queue_txn);
}

async fn worker(
    mut client: RecordedClient,
    queues: usize,
    calls: u64,
    queue_txns: QueueTxns,
) -> CheckResult {
    for n in 0..calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                let job = Job::draw(client, queues);
                // A call may fail; the next one tries something else.
                let _ = match client.rng.below(6) {
                    0 if n % 2 == 1 => claim(client).await,
                    0 => look(client).await,
                    _ => job.run(client, &n.to_string(), &queue_txns).await,
                };
            })
            .await;
        client.think().await;
    }
    for job in [Job::Put { into: 0 }, Job::Take { from: 0 }] {
        client
            .must_succeed_after_faults(|client| {
                let queue_txns = queue_txns.clone();
                Box::pin(async move { job.run(client, "last", &queue_txns).await })
            })
            .await?;
    }
    Ok(())
}

/// Reads everything.
async fn look(client: &mut RecordedClient) -> Result<()> {
    let sim = client.sim().clone();
    let txn = client.begin().await?;
    let range = everything();
    let scan = txn.scan(&range, usize::MAX, false, 16);
    sim.maybe_cancel(scan)
        .await
        .map_or(Ok(()), |rows| rows.map(drop))
}

/// Locks the first keys that nobody holds, and releases them.
async fn claim(client: &mut RecordedClient) -> Result<()> {
    let (sim, limit) = (client.sim().clone(), client.rng.range(1..=8) as usize);
    let txn = client.begin_pessimistic().await?;
    let scan = txn.inner().scan_for_update(everything()).skip_locked();
    let (scan, caller) = (scan.limit(limit), Caller::without_timeout(&sim));
    let rows = sim.maybe_cancel(call!(caller, scan.into_vec())).await;
    if let Some(rows) = rows.transpose()?.filter(|_| sim.is_fault_free()) {
        let (locks, start_ts) = (sim.held_locks(), txn.inner().start_timestamp());
        let is_locked = |key: &Key| locks.contains(&(key.clone(), start_ts));
        if rows.len() > limit || !rows.iter().all(|row| is_locked(row.key())) {
            let detail = format!("`skip_locked` of {start_ts} returned {rows:?}; locks: {locks:?}");
            sim.report(Violation::new("row returned without a lock", detail));
        }
    }
    txn.rollback().await
}

/// The operation of a transaction.
#[derive(Clone, Copy, Debug)]
enum Job {
    Put { into: usize },
    Take { from: usize },
    Move { from: usize, into: usize },
}

impl Job {
    fn draw(client: &mut RecordedClient, queues: usize) -> Self {
        let rng = &mut client.rng;
        let (from, into) = (rng.index(queues), rng.index(queues));
        match rng.below(5) {
            0 | 1 => Job::Put { into },
            2 | 3 => Job::Take { from },
            _ => Job::Move { from, into },
        }
    }

    /// Does it in a transaction of any kind.
    async fn run(
        self,
        client: &mut RecordedClient,
        name: &str,
        queue_txns: &QueueTxns,
    ) -> Result<()> {
        let value = Value::from(format!("{}.{name}", client.number()));
        let (from, into) = match self {
            Job::Put { into } => (None, Some(into)),
            Job::Take { from } => (Some(from), None),
            Job::Move { from, into } => (Some(from), Some(into)),
        };
        let txn = client.begin_any().await?;
        let mut counters: Vec<Key> = from.map(head).into_iter().chain(into.map(tail)).collect();
        if client.rng.bool() {
            counters.reverse();
        }
        let numbers = lock_counters(client, &txn, &counters).await?;
        let number = |key: Key| {
            let place = counters.iter().position(|counter| *counter == key);
            place.and_then(|place| numbers.get(place).copied())
        };
        let mut queue_txn = QueueTxn {
            start_ts: txn.inner().start_timestamp(),
            ..QueueTxn::default()
        };
        let mut value = Some(value);
        if let Some(from) = from
            && let Some(first) = number(head(from))
        {
            value = txn
                .batch_get_for_update(&[item(from, first)])
                .await?
                .pop()
                .flatten();
            let Some(value) = value.clone() else {
                return txn.rollback().await;
            };
            txn.delete(&item(from, first)).await?;
            txn.put(&head(from), (first + 1).to_string().into()).await?;
            queue_txn.taken.push((from, value));
        }
        if let Some(into) = into
            && let Some(value) = value
            && let Some(end) = number(tail(into))
        {
            match txn.insert(&item(into, end), value.clone()).await {
                Err(error @ Error::KeyExists { .. }) => {
                    let failed = after_lost_lock(client.sim(), txn, &tail(into), end).await;
                    return Err(failed.unwrap_or(error));
                }
                inserted => inserted?,
            }
            txn.put(&tail(into), (end + 1).to_string().into()).await?;
            queue_txn.put.push((into, value));
        }
        note(queue_txns, queue_txn);
        txn.commit().await
    }
}

/// Checks a transaction whose insert has found its key taken. That needs a fault which has cost it
/// the lock of the counter, and another transaction that has raised the counter from `read`.
/// Returns the error of the commit, which must fail.
async fn after_lost_lock(
    sim: &Sim,
    txn: RecordedTransaction,
    counter: &Key,
    read: u64,
) -> Option<Error> {
    let (truth, start_ts) = (sim.ground_truth(), txn.inner().start_timestamp());
    let newest = truth.value(counter, Timestamp::MAX);
    let mut locks = truth.locks.iter().filter(|lock| lock.key == *counter);
    let is_raised = newest.and_then(constant_total::number) > Some(read)
        || locks.any(|lock| lock.blocks_reads && lock.start_ts != start_ts);
    let wrong = if sim.is_fault_free() {
        "the run has no faults"
    } else if !is_raised {
        "nobody has raised the counter"
    } else {
        match txn.commit_or_drop().await? {
            Err(error) => return Some(error),
            Ok(()) => "its commit succeeded",
        }
    };
    let detail = format!("transaction {start_ts} found item {read} of {counter:?}, but {wrong}");
    sim.report(Violation::new("insert refused under a lock", detail));
    None
}

/// Locks and reads counters, in one call, in joined calls or one by one.
async fn lock_counters(
    client: &mut RecordedClient,
    txn: &RecordedTransaction,
    counters: &[Key],
) -> Result<Vec<u64>> {
    let values = match client.rng.bool() {
        true if client.rng.bool() => lock_joined(client.sim(), txn, counters).await?,
        true => txn.batch_get_for_update(counters).await?,
        false => {
            let mut values = Vec::new();
            for counter in counters {
                values.extend(
                    txn.batch_get_for_update(std::slice::from_ref(counter))
                        .await?,
                );
            }
            values
        }
    };
    let numbers = values.iter().flatten().filter_map(constant_total::number);
    Ok(numbers.collect())
}

/// Locks and reads each counter with a call of its own. Earlier calls on the same keys and on
/// another one run beside them, and may fail or be dropped.
async fn lock_joined(
    sim: &Sim,
    txn: &RecordedTransaction,
    counters: &[Key],
) -> Result<Vec<Option<Value>>> {
    // A key of its own, so that the other calls of different transactions meet.
    let other = Key::from(format!("queue/own/{}", txn.inner().start_timestamp()));
    let earlier = [&other].into_iter().chain(counters);
    let earlier = join_all(earlier.map(|key| sim.maybe_cancel(txn.lock(key))));
    let reads = join_all(counters.chunks(1).map(|key| txn.batch_get_for_update(key)));
    let (_, reads) = join(earlier, reads).await;
    Ok(reads.into_iter().collect::<Result<Vec<_>>>()?.concat())
}

/// Has two clients lock two keys in opposite order, without faults. One gets an error, and the
/// other its lock as soon as the first has released it.
async fn deadlock(sim: &Sim, keys: [Key; 2]) -> CheckResult {
    if sim.config().latency.max > LATENCY_MAX {
        return Ok(());
    }
    let client = sim.client_on(&sim.driver()).await?;
    let [one, other] = [
        client.begin_pessimistic().await?,
        client.begin_pessimistic().await?,
    ];
    one.lock_keys([&keys[0]]).await?;
    other.lock_keys([&keys[1]]).await?;
    let halves = [(one, keys[1].clone()), (other, keys[0].clone())].map(|(txn, key)| {
        let now = sim.clone();
        sim.spawn(async move {
            let began = now.now();
            let locked = txn.lock_keys([key]).await;
            txn.rollback().await?;
            match locked {
                Ok(_) => Ok(Some(now.now() - began)),
                Err(Error::Deadlock(_)) => Ok(None),
                Err(error) => Err(error),
            }
        })
    });
    let mut granted = Vec::new();
    for half in halves {
        granted.push(half.await?);
    }
    match granted[..] {
        // Longer than a few messages take, but shorter than a wait in TiKV.
        [Some(after), None] | [None, Some(after)] if after < Duration::from_millis(900) => Ok(()),
        _ => {
            let detail = format!("two deadlocked clients got their locks after {granted:?}");
            Err(Violation::new("deadlock not detected", detail))
        }
    }
}
