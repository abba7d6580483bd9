//! A feed begins before all rows were written. Its smallest part is the scan of one region,
//! together with the wait for the next resolved timestamp.

use std::time::Duration;

use super::world::{Limit, World, expect_keys, unless_temporary};
use crate::check::CheckResult;
use crate::sim::{Sim, SimRng};

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let mut world = World::draw(rng);
    world.limit = [Limit::StreamAge, Limit::StreamAge, Limit::CallTimeout][rng.index(3)];
    world.time = Duration::from_millis(rng.range(6_000..=20_000));
    world.first_large_row = 0;
    world.key_bytes = 10;
    if rng.bool() {
        // The registrations take several times the age of a stream.
        world.time = Duration::from_millis(rng.range(6_000..=8_000));
        world.distance = Duration::from_millis(rng.range(200..=400));
        world.regions = rng.range(150..=250) as usize;
        world.rows = world.regions;
        world.value_bytes = 1;
        // Each registration takes four requests, and is repeated after a reset.
        sim.shared.lock().protocol_checks.further_requests = 20 * world.regions as u32;
    } else {
        // The stores share the link, and each has a scan in flight.
        let region_bytes = world.capacity / rng.log_uniform(6..=30) as usize;
        let rows_per_region = rng.log_uniform(1..=8) as usize;
        world.regions = rng.log_uniform(6..=90) as usize;
        world.rows = world.regions * rows_per_region;
        world.value_bytes = region_bytes / rows_per_region;
    }
    sim.shared.lock().feed_calls.are_expected = true;
    let service = sim.cluster().change_data();
    service.set_resolved_ts_interval(Duration::from_secs(1));
    service.set_scan_pace(8, Duration::from_millis(1));
    world.build(sim);
    let client = world.client(sim).await?;
    let start = client.current_timestamp().await?;
    world.fill(sim).await?;

    // The store sends the prewrite and the commit of a row in one message, with both timestamps.
    let bytes = world.bytes() + world.rows * 40;
    let work = async {
        let mut feed = loop {
            let opened = client.watch(world.range()).after(start).await;
            if let Some(feed) = unless_temporary(sim, opened)? {
                break feed;
            }
        };
        let mut found = Vec::new();
        while found.len() < world.rows {
            if let Some(batch) = unless_temporary(sim, feed.try_next().await)?.flatten() {
                found.extend(batch.changes.into_iter().map(|change| change.key));
            }
        }
        Ok(found)
    };
    let found = world.judge(sim, "a feed", bytes, work).await?;
    expect_keys(&found, &world.keys())
}
