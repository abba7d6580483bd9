//! Raw key-value, and tasks over ranges.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use tikv_core::{ProtocolConfig, RawClient, Result, TransactionClient};
use tikv_mock::Failure;

use super::recording::take_requests;
use super::{BORDERS, LEADERS, lead};
use crate::raw::{calm_raw, split_raw_at};
use crate::{ClientRecord, region_of, report};

pub(super) async fn play(name: &str, client: &TransactionClient) -> Result<()> {
    let gc = client.gc();
    match name {
        "delete_range" => gc.delete_range("b".."p").concurrency(1).await.map(drop),
        "unsafe_destroy_range" => gc.unsafe_destroy_range("b".."p").await,
        "split_regions" => client.regions().split_at(["c", "q"]).await.map(drop),
        _ => {
            assert!(
                gc.run(Duration::from_millis(1)).await.is_err(),
                "the keyspace has no GC of its own"
            );
            gc.unsafe_destroy_range("b".."c").await?;
            gc.delete_range("d".."e").await.map(drop)
        }
    }
}

/// What a raw client sends in a scenario.
pub(super) fn raw_requests(name: &str, is_split: bool) -> Vec<Value> {
    let mut requests = Vec::new();
    calm_raw(if is_split { BORDERS } else { &[] }).run(async |sim| {
        for (key, store) in LEADERS {
            lead(&sim, key, if is_split { store } else { 1 });
            report(
                &sim,
                &[sim.with_cluster(|cluster, _| region_of(cluster, key))],
            );
        }
        let recorder = ClientRecord::new(sim.cluster().driver());
        let raw = RawClient::connect_on(
            recorder.driver.clone(),
            sim.pd_endpoints(),
            ProtocolConfig::default(),
        )
        .await?;
        raw.batch_put([("a1", "v1"), ("a2", "v2"), ("h1", "v3")])
            .await?;
        take_requests(&recorder);
        match name.strip_prefix("raw_").expect("a prefix") {
            "get" => drop((raw.get("a1").await?, raw.get("a9").await?)),
            "batch_put_ttl" => {
                let rows = [
                    ("a1", "1", Duration::from_secs(100)),
                    ("a9", "2", Duration::from_secs(200)),
                ];
                assert!(
                    raw.batch_put_with_ttl(rows).await.is_err(),
                    "this cluster keeps no TTL"
                );
            }
            "batch_put_large" => {
                raw.batch_put((1..=5).map(|n| (format!("a{n}"), Bytes::from(vec![0; 5_120]))))
                    .await?
            }
            "reverse_scan" => drop(raw.scan("a".."z").reverse().limit(10).into_vec().await?),
            "delete_range" => raw.delete_range("a".."p").await?,
            "checksum" => _ = raw.checksum("a".."p").await?,
            "atomic" => {
                let raw = raw.with_atomic();
                raw.put("a1", "new").await?;
                raw.delete("a2").await?;
                raw.batch_put([("a3", "1"), ("a4", "2")]).await?;
                raw.batch_delete(["a3", "a4"]).await?;
            }
            "region_miss" => {
                split_raw_at(&sim, BORDERS);
                raw.batch_get(["a1", "h1"]).await?;
                raw.get("h1").await?;
            }
            _ => {
                sim.cluster().fail_next("a1", Failure::ServerIsBusy);
                raw.put("a1", "new").await?;
                sim.cluster().fail_next("a1", Failure::ServerIsBusy);
                raw.get("a1").await?;
            }
        }
        requests = take_requests(&recorder);
        Ok(())
    });
    requests
}
