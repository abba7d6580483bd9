//! A crashed transaction has left many locks with long keys. A caller lists them, or resolves them.

use tikv_core::Result;
use tikv_proto::kvrpcpb;

use super::world::{Limit, World, expect_keys, unless_temporary};
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let mut world = World::draw(rng);
    world.key_bytes = rng.log_uniform(300..=3_000) as usize;
    // A lock has its key, and the primary key.
    let lock_bytes = 2 * world.key_bytes;
    if world.limit == Limit::RequestTimeout {
        // The smallest part is a lock from each of the 16 regions that are read at once, since
        // their requests are retried together.
        world.capacity = world.capacity.max(32 * lock_bytes);
    }
    world.rows = world.capacity * rng.log_uniform(3..=24) as usize / lock_bytes;
    world.regions = world.regions.min(world.rows);
    world.build(sim);
    leave_locks(sim, &world).await?;

    let locks = world.client(sim).await?.locks();
    let bytes = world.rows * lock_bytes;
    if rng.bool() {
        let listing = async {
            let mut scan = locks.scan(world.range());
            let mut found = Vec::new();
            loop {
                match unless_temporary(sim, scan.try_next().await)? {
                    Some(Some(lock)) => found.push(lock.key().clone()),
                    Some(None) => return Ok(found),
                    None => {}
                }
            }
        };
        let found = world.judge(sim, "a lock scan", bytes, listing).await?;
        expect_keys(&found, &world.keys())?;
    }

    let resolution = async {
        while unless_temporary(sim, locks.resolve(world.range()).await)?.is_none() {}
        Ok(())
    };
    world
        .judge(sim, "the resolution of locks", bytes, resolution)
        .await?;
    match sim.held_locks().len() {
        0 => Ok(()),
        left => Err(Violation::new(
            "slow work has a wrong result",
            format!("{left} locks are left"),
        )),
    }
}

/// Locks all keys in one transaction, whose locks have expired when this returns.
async fn leave_locks(sim: &Sim, world: &World) -> Result<()> {
    let client = world.client(sim).await?;
    let start_version = client.current_timestamp().await?.as_u64();
    for key in world.keys() {
        let put = kvrpcpb::Mutation {
            key: key.clone().into(),
            value: "v".into(),
            ..Default::default()
        };
        let prewrite = kvrpcpb::PrewriteRequest {
            mutations: vec![put],
            primary_lock: world.key(0).into(),
            start_version,
            lock_ttl: 1,
            txn_size: world.rows as u64,
            ..Default::default()
        };
        client.send(prewrite).to_key(key).await?;
    }
    sim.sleep(world.time).await;
    Ok(())
}
