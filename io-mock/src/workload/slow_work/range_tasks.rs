//! A range task reads each region, and is resumed from its checkpoint after each timeout.

use std::collections::BTreeSet;
use std::sync::Mutex;

use tikv_core::{Key, KeyRange};

use super::world::{Limit, World, expect_advice, expect_keys};
use crate::check::CheckResult;
use crate::sim::{Sim, SimRng};

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let mut world = World::draw(rng);
    // The smallest part of a range task is a region.
    world.first_large_row = 0;
    world.rows = world.rows.min(200);
    world.regions = world.rows;
    world.build(sim);
    world.fill(sim).await?;
    let client = world.client(sim).await?;
    let snapshot = client.snapshot().await?;

    let found = Mutex::new(BTreeSet::<Key>::new());
    let read_part = async |part: KeyRange| {
        let rows = snapshot.scan(part).into_vec().await?;
        let keys = rows.into_iter().map(|row| row.into_parts().0);
        found.lock().expect("no task panics").extend(keys);
        Ok(())
    };
    let work = async {
        let mut rest = world.range();
        let mut concurrency = 8;
        let mut regions_per_task = 128;
        loop {
            let before = rest.clone();
            let task = client.regions().for_each(before.clone(), read_part);
            let task = task
                .concurrency(concurrency)
                .regions_per_task(regions_per_task);
            let error = match task.on_progress(|it| rest = it.checkpoint()).await {
                Err(error) if world.limit == Limit::CallTimeout => error,
                ended => return Ok(ended.map(drop)?),
            };
            if rest == before {
                expect_advice(&error, "lower `regions_per_task` and `concurrency`")?;
                regions_per_task = (regions_per_task / 8).max(1);
                concurrency = (concurrency / 2).max(1);
            }
        }
    };
    world
        .judge(sim, "a range task", world.bytes(), work)
        .await?;
    let found = found.into_inner().expect("no task panics");
    expect_keys(&Vec::from_iter(found), &world.keys())
}
