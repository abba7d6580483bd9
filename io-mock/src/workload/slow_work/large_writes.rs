//! A transaction of many short keys commits, although a store writes far more for them than the
//! client sends. The link is fast; the limit is the size of an entry of the Raft log.

use tikv_core::{ProtocolConfig, TransactionClient, TransactionOptions};

use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let mut config = ProtocolConfig::default();
    let primary_bytes = rng.range(1_500..=7_000) as usize;
    config.txn.commit_batch_bytes = rng.log_uniform(16 << 10..=1 << 20) as usize;
    // All locks together are too large for one entry.
    let rows = (10 << 20) / primary_bytes;
    let value_bytes = rng.range(1..=4) as usize;
    let options = match rng.below(3) {
        0 => TransactionOptions::optimistic(),
        1 => TransactionOptions::pessimistic(),
        _ => TransactionOptions::pipelined(),
    };
    sim.log(|| format!("{rows} rows after a key of {primary_bytes} bytes; {options:?}"));

    let driver = sim.cluster().driver();
    let client = TransactionClient::connect_on(driver, sim.pd_endpoints(), config).await?;
    let txn = client.begin_with(options).await?;
    let short_keys = (0..rows).map(|row| format!("k{row:04x}"));
    let keys = ["a".repeat(primary_bytes)].into_iter().chain(short_keys);
    txn.batch_put(keys.map(|key| (key, vec![7; value_bytes])))
        .await?;
    txn.commit().await?;

    let found = client.snapshot().await?.scan("k".."l").count().await?;
    if found == rows as u64 {
        return Ok(());
    }
    let detail = format!("{found} of {rows} rows are committed");
    Err(Violation::new("slow work has a wrong result", detail))
}
