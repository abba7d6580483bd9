//! Many kinds of calls on few keys: gets, batch gets, limited scans in both directions, puts,
//! inserts and deletions, savepoints, and statements with fair locking, in transactions of all
//! kinds and sizes. Values are empty, short and long, since TiKV stores them in different places.

use bytes::Bytes;
use tikv_core::{Key, KeyRange, Mode, Result, Value, codec};

use super::recorded_client::RecordedClient;
use super::recorded_transaction::RecordedTransaction;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::CheckResult;
use crate::sim::{Sim, SimRng};

const KEYS: u64 = 40;

fn key(number: u64) -> Key {
    Key::from(format!("mixed/{number:02}"))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// The size of the workload.
#[derive(Clone, Copy, Debug)]
struct Size {
    clients: u32,
    calls: u64,
    /// Most calls use only so many keys.
    hot: u64,
    /// The largest number of calls in a transaction.
    steps: u64,
    /// Whether some transactions share locks.
    shares: bool,
}

/// Transactions share locks of so many keys, at least.
const SHARED_AMONG: u64 = 6;

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("mixed");
    let size = Size {
        clients: sim.limit_clients(rng.range(1..=6) as u32),
        calls: sim.limit_operations(rng.log_uniform(5..=30)),
        hot: rng.log_uniform(1..=KEYS),
        steps: rng.log_uniform(1..=16),
        shares: sim.rng("shared locks").below(4) == 0,
    };
    sim.allow_competing_writes();
    let every_other = (0..KEYS).step_by(2);
    write_first(&sim, every_other.map(|number| (key(number), "0".into()))).await?;
    under_faults(&sim, size.clients, |number| {
        client(RecordedClient::new(&sim, number), size)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, size.clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()
}

async fn client(mut client: RecordedClient, size: Size) -> CheckResult {
    for _ in 0..size.calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = transaction(client, size).await;
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(write_some(client)))
        .await
}

/// Reads everything and writes some keys.
async fn write_some(client: &mut RecordedClient) -> Result<()> {
    let txn = client.begin().await?;
    txn.scan(&KeyRange::all(), usize::MAX, client.rng.bool(), 16)
        .await?;
    for _ in 0..5 {
        let key = key(client.rng.below(KEYS));
        txn.put(&key, some_value(&txn, &mut client.rng)).await?;
    }
    txn.commit().await
}

/// Writes a key while it holds locks on some others.
async fn write_beside_shared(client: &mut RecordedClient, size: Size) -> Result<()> {
    let among = size.hot.max(SHARED_AMONG);
    let (own, others) = (client.rng.below(among), client.rng.range(1..=4));
    let others: Vec<Key> = (1..=others).map(|n| key((own + n) % among)).collect();
    let txn = client.begin_pessimistic().await?;
    txn.put(&key(own), some_value(&txn, &mut client.rng))
        .await?;
    txn.batch_get_shared(&others).await?;
    client.think().await;
    txn.commit().await
}

async fn transaction(client: &mut RecordedClient, size: Size) -> Result<()> {
    if size.shares && client.rng.below(3) == 0 {
        return write_beside_shared(client, size).await;
    }
    match client.rng.below(16) {
        0 => client.ready().await,
        1..7 => {
            // Reads the same few keys many times while others commit to them.
            let among = client.rng.range(1..=size.hot.min(4));
            let reads = client.rng.log_uniform(1..=40);
            // The highest ones: the smallest key of a transaction is its primary, and the others
            // stay locked a little longer.
            let keys = (0..reads).map(|_| key(size.hot - 1 - client.rng.below(among)));
            let keys: Vec<Key> = keys.collect();
            return client.read_latest(&keys).await;
        }
        _ => {}
    }
    let steps = client.rng.range(1..=size.steps);
    let sim = client.sim().clone();
    let txn = match client.rng.below(8) {
        0 => client.begin_pipelined().await?,
        _ => client.begin_any().await?,
    };
    for _ in 0..steps {
        let step = step(&txn, &mut client.rng, size);
        match sim.maybe_cancel(step).await {
            Some(result) => result?,
            // A dropped call has no effect on the transaction.
            None => continue,
        }
        if client.rng.below(4) == 0 {
            client.think().await;
        }
    }
    match client.rng.below(8) {
        0 => txn.rollback().await,
        _ => txn.commit().await,
    }
}

async fn step(txn: &RecordedTransaction, rng: &mut SimRng, size: Size) -> Result<()> {
    let some_key = |rng: &mut SimRng| {
        let among = if rng.below(8) == 0 { KEYS } else { size.hot };
        key(rng.below(among))
    };
    if txn.inner().mode() == Mode::Pessimistic && rng.below(3) == 0 {
        let keys: Vec<Key> = (0..rng.range(1..=3)).map(|_| some_key(rng)).collect();
        return txn.update(&keys, &some_value(txn, rng)).await;
    }
    let is_pipelined = txn.inner().mode() == Mode::Pipelined;
    match rng.below(11) {
        // It can neither lock, nor scan, nor undo what it has flushed.
        1 | 3 | 6 if is_pipelined => txn.put(&some_key(rng), some_value(txn, rng)).await,
        6 => txn.put_and_undo(&some_key(rng), some_value(txn, rng)).await,
        0 => txn.get(&some_key(rng)).await.map(|_| ()),
        1 => {
            let keys = [some_key(rng), some_key(rng)];
            txn.batch_get_for_update(&keys).await.map(|_| ())
        }
        2 => {
            let keys: Vec<Key> = (0..rng.log_uniform(1..=16))
                .map(|_| some_key(rng))
                .collect();
            txn.batch_get(&keys).await.map(|_| ())
        }
        3 => {
            let (first, second) = (some_key(rng), some_key(rng));
            let range = KeyRange::from(first.clone().min(second.clone())..=first.max(second));
            let limit = match rng.below(3) {
                0 => usize::MAX,
                _ => rng.log_uniform(1..=20) as usize,
            };
            let page = rng.log_uniform(1..=16) as u32;
            txn.scan(&range, limit, rng.bool(), page).await.map(|_| ())
        }
        4 => txn.delete(&some_key(rng)).await,
        5 => txn.insert(&some_key(rng), some_value(txn, rng)).await,
        _ => txn.put(&some_key(rng), some_value(txn, rng)).await,
    }
}

fn some_value(txn: &RecordedTransaction, rng: &mut SimRng) -> Value {
    let number = rng.next_u64();
    let is_empty = number.is_multiple_of(8) && txn.inner().mode() != Mode::Pipelined;
    let mut value = match is_empty {
        true => String::new(),
        false => number.to_string(),
    };
    if rng.below(6) == 0 {
        // Too long for a write record.
        value = value.repeat(rng.range(10..=40) as usize);
    }
    value.into()
}
