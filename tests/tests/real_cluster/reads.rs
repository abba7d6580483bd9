//! Read options, regions and typed requests.

use std::time::Duration;

use tikv::config::Compression;
use tikv::stats::Stats;
use tikv::{Error, Isolation, Priority, ReplicaRead, Result, Timestamp};
use tikv_proto::kvrpcpb;

use crate::{MINUTE, Prefix, Target, eventually, has_no_locks, if_supported, write};

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_returns_the_latest_commit() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    for replicas in [
        ReplicaRead::Follower,
        ReplicaRead::Mixed,
        ReplicaRead::Learner,
        ReplicaRead::PreferLeader,
    ] {
        let value = format!("{replicas:?}");
        write(&client, &keys, &value).await?;
        let stats = Stats::new();
        let snapshot = client
            .snapshot()
            .await?
            .with_replica_read(replicas)
            .with_stats(&stats);
        let expected = vec![Some(value.into()); 3];
        assert_eq!(snapshot.get(&keys[2]).await?, expected[2]);
        assert_eq!(snapshot.batch_get(&keys).await?, expected);
        assert_eq!(snapshot.scan(prefix.range()).reverse().count().await?, 3);
        assert!(replicas != ReplicaRead::Follower || stats.take().reads.replica > 0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_return_the_version_that_was_asked_for() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    let at = write(&client, &keys, "old").await?;
    write(&client, &keys, "new").await?;
    let snapshot = client.snapshot_at(at).with_stale_read(true);
    assert_eq!(
        snapshot.batch_get(&keys).await?,
        vec![Some("old".into()); 3]
    );
    assert_eq!(snapshot.scan(prefix.range()).count().await?, 3);
    let safe = client.oracle().safe_timestamp(None).await?;
    assert!(safe <= client.current_timestamp().await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn read_options_are_accepted() -> Result<()> {
    let mut target = Target::new().await;
    target.config.grpc.compression = Compression::Gzip;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    let before = client.snapshot().await?;
    let at = write(&client, &keys, "1").await?;
    let snapshot = client
        .snapshot()
        .await?
        .with_priority(Priority::Low)
        .with_request_source("test")
        .with_fill_cache(false)
        .with_busy_threshold(Duration::from_millis(1))
        .with_attempt_timeout(Duration::from_millis(1));
    let expected = Some(("1".into(), at));
    assert_eq!(snapshot.get(&keys[0]).await?, Some("1".into()));
    if let Some(found) = if_supported(snapshot.get_with_commit_ts(&keys[2]).await)? {
        assert_eq!(found, expected);
        assert_eq!(
            snapshot.batch_get_with_commit_ts(&keys).await?,
            vec![expected; 3]
        );
    }

    eventually("all keys are committed", async || {
        has_no_locks(&client, &prefix).await
    })
    .await?;
    let checked = before.with_isolation(Isolation::ReadCommittedCheck);
    for error in [
        checked.get(&keys[0]).await.unwrap_err(),
        checked.batch_get(&keys).await.unwrap_err(),
        checked.scan(prefix.range()).count().await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::WriteConflict(_)), "{error:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sampled_scans_skip_rows() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys: Vec<_> = (0..100).map(|n| prefix.key(&format!("a{n:02}"))).collect();
    write(&client, &keys, "1").await?;
    let rows = client
        .snapshot()
        .await?
        .scan(prefix.range())
        .sample(10)
        .into_vec()
        .await?;
    let found: Vec<_> = rows.iter().map(|row| row.key().to_string()).collect();
    assert!(found.iter().eq(keys.iter().step_by(10)), "{found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_without_an_end_cross_regions() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    write(&client, &keys, "1").await?;
    let snapshot = client.snapshot().await?;
    let up = snapshot.scan(&*keys[0]..).keys_only().into_vec().await?;
    let down = snapshot
        .scan(&*keys[0]..)
        .keys_only()
        .reverse()
        .into_vec()
        .await?;
    assert!(up.len() >= 3 && up.iter().eq(down.iter().rev()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_cache_follows_splits_and_scattering() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys: Vec<_> = (0..8).map(|n| prefix.key(&format!("b{n}"))).collect();
    write(&client, &keys, "1").await?;
    let regions = target.client().await?.regions();
    let created = regions.split_at(&keys).scatter().wait(MINUTE).await?;
    assert_eq!(created.len(), 8);
    assert_eq!(
        regions.split_at(&keys).await?,
        [0; 0],
        "they are boundaries already"
    );

    write(&client, &keys, "2").await?;
    assert_eq!(
        client
            .snapshot()
            .await?
            .scan(prefix.range())
            .count()
            .await?,
        8
    );
    let region = client.regions().locate(&keys[3]).await?;
    assert_eq!(region.range, (&*keys[3]..&*keys[4]).into());
    let cold = target.client().await?.regions();
    eventually("PD knows the region", async || {
        Ok(cold.locate_id(region.id).await?.is_some())
    })
    .await?;
    assert!(cold.locate_id(u64::MAX).await?.is_none());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_requests_reach_keys_and_stores() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let key = prefix.key("a");
    let at = write(&client, std::slice::from_ref(&key), "1").await?;
    let request = kvrpcpb::MvccGetByKeyRequest {
        key: key.clone().into(),
        ..Default::default()
    };
    let info = client
        .send(request)
        .to_key(&key)
        .await?
        .message
        .info
        .expect("the key exists");
    assert_eq!(Timestamp::from(info.writes[0].commit_ts), at);
    for store in client.regions().stores().await? {
        let request = kvrpcpb::GetHealthFeedbackRequest::default();
        let feedback = client
            .send(request)
            .to_store(store.id)
            .await?
            .message
            .health_feedback;
        assert_eq!(feedback.map(|it| it.store_id), Some(store.id));
    }
    Ok(())
}
