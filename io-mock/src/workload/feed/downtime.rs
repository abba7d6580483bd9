//! A consumer that returns after a long downtime, once the faults have ended.
//!
//! Its backlog is many times its memory, its link and its disk are slow, and the writes go on. Its
//! lag must shrink, and the stores must send the backlog about once. All rows have the same size,
//! so their number stands for the bytes.

use std::time::Duration;

use tikv_core::{Error, Key, KeyRange};

use crate::check::feed::CHANGE_OVERHEAD;
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};
use crate::workload::recorded_client::RecordedClient;

const VALUE_BYTES: usize = 200;
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// The lag of a feed that has caught up. With API v2, 3 s of it are the store's.
const CURRENT_MS: u64 = 8_000;

pub(super) async fn run(sim: &Sim, number: u32, rng: &mut SimRng) -> CheckResult {
    let client = RecordedClient::without_timeout(sim, number).client().await;
    let (cluster, service) = (sim.cluster(), sim.cluster().change_data());
    let (saved, backlog) = (client.current_timestamp().await?, rng.range(150..=400));
    let max_bytes = backlog as usize * (CHANGE_OVERHEAD + VALUE_BYTES) / rng.range(8..=30) as usize;
    let (mut written, mut found) = (Vec::new(), Vec::new());
    let mut write = |rng: &mut SimRng| {
        let key = Key::from(format!("m/{:09}", rng.below(1_000_000_000)));
        cluster.put(key.clone(), vec![b'v'; VALUE_BYTES]);
        written.push(key);
    };
    for _ in 0..backlog {
        write(rng);
        sim.sleep(WRITE_INTERVAL).await;
    }
    // At least five times the rate of the writes.
    service.set_link_speed(Some(rng.log_uniform(6_000..=100_000)));
    service.set_disk(u64::MAX, Duration::from_millis(rng.log_uniform(1..=20)));
    let (before, mut live) = (service.stats(), 0);
    let watch = client
        .watch(KeyRange::prefix("m/"))
        .after(saved)
        .max_bytes(max_bytes);
    let mut feed = match watch.spill_to("backlogs", u64::MAX).await {
        // The watchers have checked that a store is too old.
        Err(Error::Unsupported(_)) => return Ok(()),
        started => started?,
    };
    let now_ms = || sim.with_cluster(|cluster, now_ms| cluster.pd().tso_upper_bound(now_ms) >> 18);
    while found.len() < backlog as usize || now_ms() > feed.checkpoint().physical_ms() + CURRENT_MS
    {
        if live > backlog {
            let detail = format!(
                "it has {} changes after as long as it was down",
                found.len()
            );
            return Err(Violation::new("feed does not catch up", detail));
        }
        write(rng);
        live += 1;
        let next_write = sim.now() + WRITE_INTERVAL;
        while let Some(batch) = sim
            .within(next_write.since(sim.now()), feed.try_next())
            .await
        {
            let batch =
                batch?.ok_or(Violation::new("feed ended without cause", "in its backlog"))?;
            found.extend(batch.changes.into_iter().map(|change| change.key));
        }
    }
    service.set_link_speed(None);
    // A new write is a prewrite and a commit, and can be left to the next scan. Each ends with a
    // row.
    let after = service.stats();
    let (sent, needed) = (
        after.rows - before.rows,
        backlog + 3 * live + after.scans - before.scans,
    );
    if !written.starts_with(&found) {
        Err(Violation::new(
            "feed's backlog is wrong",
            format!("{found:?} instead of {written:?}"),
        ))
    } else if sent * 10 > needed * 13 {
        Err(Violation::new(
            "feed has read its backlog again",
            format!("{sent} rows instead of {needed}"),
        ))
    } else {
        Ok(())
    }
}
