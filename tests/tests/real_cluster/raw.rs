//! Raw key-value.

use std::time::Duration;

use tikv::raw::Ttl;
use tikv::{KeyRange, RawClient, Result};
use tikv_tests::{conformance, raw_api};

use crate::{Target, eventually};

/// A client, after it has deleted the keys that an earlier run has left under a prefix.
async fn cleared(target: &Target, prefix: &str) -> Result<RawClient> {
    let client = target.raw_client().await?;
    client.delete_range(KeyRange::prefix(prefix)).await?;
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_raw_conformance_suite_passes() -> Result<()> {
    let target = Target::new().await;
    let client = target.raw_client().await?;
    let all = KeyRange::prefix("raw/");
    client.delete_range(all.clone()).await?;
    target
        .raw_client()
        .await?
        .regions()
        .split_at(["raw/many/300"])
        .await?;
    conformance::raw(&client).await?;
    client.delete_range(all.clone()).await?;
    assert_eq!(client.scan(all).into_vec().await?, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_longest_key_is_stored() -> Result<()> {
    let target = Target::new().await;
    let client = target.raw_client().await?;
    let mut key = b"raw-long/".to_vec();
    key.resize(10_000, b'k');
    match client.put(key.clone(), "1").await {
        Err(tikv::Error::KeyTooLarge { limit, .. }) => key.truncate(limit),
        other => panic!("{other:?}"),
    }
    client.put(key.clone(), "1").await?;
    assert_eq!(client.get(key.clone()).await?, Some("1".into()));
    client.delete_range(key.clone()..=key.clone()).await?;
    assert_eq!(client.get(key).await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_put_read_and_deleted() -> Result<()> {
    let (target, prefix) = (Target::new().await, "raw-api/simple/");
    raw_api::simple(&cleared(&target, prefix).await?, prefix).await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_put_read_and_deleted_in_batches() -> Result<()> {
    let (target, prefix) = (Target::new().await, "raw-api/batch_op/");
    raw_api::batch_op(&cleared(&target, prefix).await?, prefix).await
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_compared_and_swapped() -> Result<()> {
    let (target, prefix) = (Target::new().await, "raw-api/cas/");
    raw_api::cas(&cleared(&target, prefix).await?, prefix).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_value_is_a_value() -> Result<()> {
    let (target, prefix) = (Target::new().await, "raw-api/empty_value/");
    raw_api::empty_value(&cleared(&target, prefix).await?, prefix).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverse_scan_has_its_limit() -> Result<()> {
    let (target, prefix) = (Target::new().await, "raw-api/reverse_scan/");
    raw_api::reverse_scan(&cleared(&target, prefix).await?, prefix).await
}

#[tokio::test(flavor = "multi_thread")]
async fn many_rows_are_scanned_summed_and_deleted() -> Result<()> {
    let (target, prefix) = (Target::new().await, "raw-api/many_rows/");
    let (client, other) = (cleared(&target, prefix).await?, target.raw_client().await?);
    raw_api::many_rows(&client, &other, prefix).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_expires() -> Result<()> {
    let (target, key) = (Target::new().await, "raw-api/ttl/key");
    let (client, ttl) = (cleared(&target, key).await?, Duration::from_secs(4));
    match client.put_with_ttl(key, "value", ttl).await {
        Err(error) if conformance::is_ttl_off(&error) => {
            println!("skipped: {error}");
            return Ok(());
        }
        put => put?,
    }
    // TiKV counts whole seconds.
    eventually("half of the TTL is left", async || {
        match client.ttl(key).await? {
            Some(Ttl::In(left)) if left <= ttl => Ok(left <= ttl / 2),
            other => panic!("{other:?}"),
        }
    })
    .await?;
    eventually("it has expired", async || {
        Ok(client.get(key).await?.is_none())
    })
    .await?;
    assert_eq!(client.ttl(key).await?, None);
    Ok(())
}
