//! Raw key-value.

mod batch_scans;
mod batches;
mod compare_and_swap;
mod ranges;
mod replaced_stores;
mod single_calls;
mod times_to_live;

use bytes::Bytes;
use tikv_core::{KeyRange, KvPair, RawClient, Result};
use tikv_mock::sim::{SeededRun, Sim};

use crate::calm;

/// A calm cluster whose regions begin at these raw keys.
pub(crate) fn calm_raw(regions: &[&'static str]) -> SeededRun {
    let borders = regions.iter().map(|key| Bytes::from_static(key.as_bytes()));
    let count = regions.len() as u64 + 1;
    calm(&[])
        .split_keys(borders)
        .configure(|config| config.regions = count)
}

/// Splits the region of each key there. The client is not told.
pub(crate) fn split_raw_at(sim: &Sim, keys: &[&'static str]) {
    for key in keys.iter().map(|key| Bytes::from_static(key.as_bytes())) {
        sim.with_cluster(|cluster, now_ms| {
            let region = cluster.regions().find(&key);
            let region = region.expect("regions leave no gap").meta.id;
            for part in cluster.split(now_ms, region, &[key]) {
                assert!(cluster.send_region_heartbeat(part));
            }
        });
    }
}

fn pairs<const N: usize>(rows: [(&'static str, &'static str); N]) -> Vec<KvPair> {
    rows.map(|(key, value)| KvPair::new(key, value)).to_vec()
}

/// All rows.
async fn rows(raw: &RawClient) -> Result<Vec<KvPair>> {
    raw.scan(KeyRange::all()).into_vec().await
}
