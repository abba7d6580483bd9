//! Raw key-value.

use tikv::{KeyRange, Result};
use tikv_tests::conformance;

use crate::Target;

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
