//! Calls that return all their results at once. They can't continue, so the caller follows the
//! advice of their error. Without a timeout, a call finishes by itself if it has one region, and if
//! its first response does not fill the link for longer than its retries last.

use std::time::Duration;

use tikv_core::{Key, KeyRange, KvPair, RawClient, Result, TransactionClient, TransactionOptions};

use super::world::{Limit, World, expect_advice, expect_keys, reset_streams};
use crate::check::CheckResult;
use crate::sim::{Sim, SimRng};

/// The retries of a call without a timeout last for about 30 requests. That is enough for a first
/// response of this many capacities, and for the smaller ones behind it.
const CAPACITIES_MAX: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    BatchGet,
    /// Reads values that a pipelined transaction has flushed.
    BatchGetFlushed,
    IntoVec,
    RawBatchGet,
    RawBatchScan,
}

enum Reader {
    Snapshots(TransactionClient),
    Flushed(tikv_core::Transaction),
    Raw(RawClient),
}

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    use Call::{BatchGet, BatchGetFlushed, IntoVec, RawBatchGet, RawBatchScan};
    let mut call = [
        BatchGet,
        BatchGetFlushed,
        IntoVec,
        RawBatchGet,
        RawBatchScan,
    ][rng.index(5)];
    let mut world = World::draw(rng);
    if call == BatchGetFlushed && world.limit == Limit::CallTimeout {
        call = BatchGet;
    }
    if rng.bool() {
        world.regions = 1;
    }
    world.is_raw = matches!(call, RawBatchGet | RawBatchScan);
    world.build(sim);
    world.fill(sim).await?;
    let reader = match call {
        BatchGet | IntoVec => Reader::Snapshots(world.client(sim).await?),
        RawBatchGet | RawBatchScan => Reader::Raw(world.raw_client(sim).await?),
        BatchGetFlushed => {
            let client = world.client(sim).await?;
            let txn = client.begin_with(TransactionOptions::pipelined()).await?;
            txn.batch_put((0..world.rows).map(|row| (world.key(row), world.value(row))))
                .await?;
            txn.flush().await?;
            Reader::Flushed(txn)
        }
    };

    let keys = world.keys();
    // A batch get also sends the keys.
    let bytes = world.bytes() + world.rows * world.key_bytes;
    let name = format!("{call:?}");
    // A batch scan reads its two ranges at once, so its smallest part has two rows.
    let part_rows = if call == RawBatchScan { 2 } else { 1 };
    let is_part_small = part_rows * (world.key_bytes + world.value_bytes) <= world.capacity / 2;
    let found = if world.limit == Limit::CallTimeout {
        let with_longer_timeouts = async {
            let mut timeout = world.time;
            loop {
                match read(&reader, call, &keys, Some(timeout)).await {
                    Ok(found) => return Ok(found),
                    Err(error) => expect_advice(&error, "raise the timeout")?,
                }
                timeout *= 4;
            }
        };
        world.judge(sim, &name, bytes, with_longer_timeouts).await?
    } else if world.regions == 1 && is_part_small && bytes < CAPACITIES_MAX * world.capacity {
        let once = async { Ok(read(&reader, call, &keys, None).await?) };
        world.judge(sim, &name, bytes, once).await?
    } else {
        let with_smaller_calls = async {
            match read(&reader, call, &keys, None).await {
                Ok(found) => return Ok(found),
                Err(error) => expect_advice(&error, "split it into smaller calls")?,
            }
            reset_streams(sim);
            let mut found = Vec::new();
            for key in keys.chunks(1) {
                found.extend(read(&reader, call, key, None).await?);
            }
            Ok(found)
        };
        let bytes = bytes + CAPACITIES_MAX * world.capacity;
        world.judge(sim, &name, bytes, with_smaller_calls).await?
    };
    if let Reader::Flushed(txn) = reader {
        txn.rollback().await?;
    }
    expect_keys(&found, &keys)
}

/// Returns those of `keys` that have a value.
async fn read(
    reader: &Reader,
    call: Call,
    keys: &[Key],
    timeout: Option<Duration>,
) -> Result<Vec<Key>> {
    let keys_of = |rows: Vec<KvPair>| Vec::from_iter(rows.into_iter().map(|it| it.into_parts().0));
    let first = &keys[0];
    let end = Some(keys[keys.len() - 1].next());
    let values = match reader {
        Reader::Flushed(txn) => txn.batch_get(keys).await?,
        Reader::Snapshots(client) => {
            let client = timeout.map_or(client.clone(), |it| client.with_timeout(it));
            let snapshot = client.snapshot().await?;
            if call == Call::IntoVec {
                return snapshot
                    .scan(KeyRange::new(first, end))
                    .into_vec()
                    .await
                    .map(keys_of);
            }
            snapshot.batch_get(keys).await?
        }
        Reader::Raw(client) => {
            let client = timeout.map_or(client.clone(), |it| client.with_timeout(it));
            if call == Call::RawBatchScan {
                let middle = &keys[keys.len() / 2];
                let halves = [
                    KeyRange::new(first, Some(middle.clone())),
                    KeyRange::new(middle, end),
                ];
                return Ok(keys_of(
                    client.batch_scan(halves, keys.len()).await?.concat(),
                ));
            }
            client.batch_get(keys).await?
        }
    };
    let found = keys.iter().zip(values).filter(|(_, value)| value.is_some());
    Ok(found.map(|(key, _)| key.clone()).collect())
}
