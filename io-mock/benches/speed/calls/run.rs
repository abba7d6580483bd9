//! Repeats one call on a new cluster.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::{Key, Result, codec};

use super::cases::{Call, Case, Keys, Running, pairs};
use crate::callgrind;
use crate::model::{Requests, Timing, World};

/// Makes [`CALLS`] calls in one section of callgrind, and returns their requests.
pub(super) fn run(case: &Case) -> Result<Requests> {
    let splits = [key(1, 0, 0), key(2, 0, 0)].map(|key| match case.call {
        Call::Txn(_) => codec::encode(&key),
        Call::Raw(_) => key.as_bytes().clone(),
    });
    let world = World::new(&splits, TIMING, 1);
    let mut stored = Vec::new();
    if !matches!(case.keys, Keys::Absent) {
        stored.extend((0..WARM_UP_CALLS + CALLS).flat_map(|call| pairs(&keys(case.keys, call))));
    }
    // Another client stores the values, so that the measured one has not seen their keys.
    let requests = match case.call {
        Call::Txn(call) => {
            let connect = || world.block_on(world.clone().client());
            let loader = connect()?;
            world.block_on(async move { loader.batch_put(stored).await })?;
            repeat(call, case.keys, connect()?, &world)
        }
        Call::Raw(call) => {
            let connect = || world.block_on(world.clone().raw_client());
            let loader = connect()?;
            world.block_on(async move { loader.batch_put(stored).await })?;
            repeat(call, case.keys, connect()?, &world)
        }
    };
    world.close();
    requests
}

fn repeat<C: Send + Sync + 'static>(
    call: for<'a> fn(&'a C, &'a [Key]) -> Running<'a>,
    spread: Keys,
    client: C,
    world: &World,
) -> Result<Requests> {
    let client = Arc::new(client);
    let once = |index| {
        let (client, keys) = (client.clone(), keys(spread, index));
        // The task returns the keys, so that freeing them is not counted.
        let (result, _keys) = world.block_on(async move { (call(&client, &keys).await, keys) });
        world.run_for(BACKGROUND_TIME);
        result
    };
    (0..WARM_UP_CALLS).try_for_each(once)?;
    world.take_requests();
    callgrind::section(|| (WARM_UP_CALLS..WARM_UP_CALLS + CALLS).try_for_each(once))?;
    Ok(world.take_requests())
}

fn keys(spread: Keys, call: u64) -> Vec<Key> {
    match spread {
        Keys::Absent => vec![key(0, call, 0)],
        Keys::Same => vec![key(0, 0, 0)],
        Keys::OneRegion(count) => (0..count).map(|it| key(0, call, it)).collect(),
        Keys::ThreeRegions(count) => (0..count).map(|it| key(it * 3 / count, call, it)).collect(),
    }
}

/// A key of 16 bytes.
fn key(region: u64, call: u64, index: u64) -> Key {
    format!("table{region}/{call:04}/{index:04}").into()
}

pub(super) const CALLS: u64 = 100;
/// These fill the client's caches.
const WARM_UP_CALLS: u64 = 10;
/// The time after each call for the work that it leaves, such as the commit of secondary keys.
const BACKGROUND_TIME: Duration = Duration::from_millis(2);
/// A fast cluster, so that all calls end before the client's periodic requests are due.
const TIMING: Timing = Timing {
    round_trip: Duration::from_micros(200),
    write: Duration::from_micros(400),
};
