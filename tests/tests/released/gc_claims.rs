//! The claim of a GC round in PD's metadata, since 0.1.4. Workers of all releases must find it.

use std::time::Duration;

use tikv::error::Feature;
use tikv::{Error, Result};
use tikv_mock::Cluster;
use tikv_proto::meta_storagepb::GetRequest;
use tikv_proto::pdpb::LoadGlobalConfigRequest;

#[tokio::test(start_paused = true)]
async fn a_worker_stores_its_claim_as_a_decimal_timestamp() -> Result<()> {
    let client = Cluster::start().client().await?;
    let before = client.current_timestamp().await?;
    let _worker = client.gc().worker(Duration::from_secs(3600));
    tokio::time::sleep(Duration::from_secs(1)).await;

    let request = GetRequest {
        key: "/tikv-rust/gc/round".into(),
        ..Default::default()
    };
    let stored = client.pd().send(request).await?.kvs.remove(0).value;
    let claim: u64 = str::from_utf8(&stored).unwrap().parse().unwrap();
    let after = client.current_timestamp().await?;
    assert!((before..after).contains(&claim.into()), "{claim}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_claim_is_in_the_global_configuration_if_pd_refuses_its_key() -> Result<()> {
    let cluster = Cluster::builder().server_version("master-2026-12").start();
    let client = cluster.client().await?;
    let before = client.current_timestamp().await?;
    let _worker = client.gc().worker(Duration::from_secs(3600));
    tokio::time::sleep(Duration::from_secs(1)).await;

    let request = GetRequest {
        key: "/tikv-rust/gc/round".into(),
        ..Default::default()
    };
    match client.pd().send(request).await {
        Err(Error::Unsupported(refusal)) => assert_eq!(refusal.feature, Feature::MetadataKeys),
        other => panic!("the key was not refused: {other:?}"),
    }
    let request = LoadGlobalConfigRequest::default();
    let item = client.pd().send(request).await?.items.remove(0);
    assert_eq!(item.name, "/global/config/tikv-rust/gc/round");
    let claim: u64 = str::from_utf8(&item.payload).unwrap().parse().unwrap();
    let after = client.current_timestamp().await?;
    assert!((before..after).contains(&claim.into()), "{claim}");
    Ok(())
}
