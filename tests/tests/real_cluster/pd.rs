//! Timestamps, keyspaces, resource groups and metadata.

use futures_util::future::try_join_all;
use tikv::error::Feature;
use tikv::stats::Stats;
use tikv::{Burstable, Error, ResourceGroup, Result};
use tikv_proto::meta_storagepb::{DeleteRequest, GetRequest, PutRequest};
use tikv_proto::pdpb::{EventType, GlobalConfigItem, StoreGlobalConfigRequest};

use crate::{Prefix, Target, write};

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_are_unique() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let mut all = try_join_all((0..10_000).map(|_| client.current_timestamp())).await?;
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 10_000);
    assert!(client.oracle().min_of_keyspace_groups().await? > all[9_999]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_external_timestamp_only_advances() -> Result<()> {
    let target = Target::disposable().await;
    let client = target.client().await?;
    let now = client.current_timestamp().await?;
    client.oracle().set_external(now).await?;
    let error = client
        .oracle()
        .set_external(now.previous())
        .await
        .unwrap_err();
    assert!(!error.is_temporary(), "{error:?}");
    assert_eq!(client.oracle().external().await?, now);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_keyspace_is_an_error() -> Result<()> {
    let mut target = Target::new().await;
    let known = target.client().await?.pd().keyspaces().await?;
    assert!(
        known.iter().any(|keyspace| keyspace.name == "DEFAULT"),
        "{known:?}"
    );
    for keyspace in ["no_such_keyspace".into(), tikv::Keyspace::Id(0xff_0000)] {
        target.config.keyspace = Some(keyspace);
        let error = target.client().await.unwrap_err();
        assert!(matches!(error, Error::KeyspaceNotFound { .. }), "{error:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_resource_group_cannot_erase_another() -> Result<()> {
    let target = Target::new().await;
    let pd = target.outside_keyspace().await?.pd();
    pd.put_resource_group(ResourceGroup::new("kept", 100))
        .await?;
    // PD shows the loss of stored settings only after an election.
    let stored = GetRequest {
        key: "resource_group/".into(),
        range_end: "resource_group0".into(),
        ..Default::default()
    };
    let before = pd.send(stored.clone()).await?.kvs.len();
    let deleted = pd.delete_resource_group("a/../kept").await;
    assert!(
        matches!(deleted, Ok(()) | Err(Error::InvalidArgument { .. })),
        "{deleted:?}"
    );
    assert_eq!(pd.send(stored).await?.kvs.len(), before);
    pd.delete_resource_group("kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resource_group_is_stored_and_charged() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    let mut group = ResourceGroup::new("real", 1_000);
    let pd = match client.pd().put_resource_group(group.clone()).await {
        // All keyspaces share the groups of the cluster.
        Err(Error::Unsupported(_)) => target.outside_keyspace().await?.pd(),
        put => put.map(|()| client.pd())?,
    };
    for burstable in [Burstable::Unlimited, Burstable::Moderated, group.burstable] {
        group.burstable = burstable;
        pd.put_resource_group(group.clone()).await?;
        let groups = client.pd().resource_groups().await?;
        assert!(groups.contains(&group), "{groups:?}");
    }
    let stats = Stats::new();
    let member = client.with_resource_group("real").with_stats(&stats);
    write(&member, &keys, "1").await?;
    member.snapshot().await?.batch_get(&keys).await?;
    let units = stats.take().request_units;
    assert!(units.read > 0.0 && units.write > 0.0, "{units:?}");

    pd.delete_resource_group("real").await?;
    let late = target.client().await?.with_resource_group("real");
    let error = write(&late, &keys, "2").await.unwrap_err();
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_is_stored() -> Result<()> {
    let target = Target::new().await;
    let pd = target.client().await?.pd();
    // `master` checks the prefix of a key first.
    match pd.send(PutRequest::default()).await.unwrap_err() {
        Error::Unsupported(error) => assert_eq!(error.feature, Feature::MetadataKeys),
        error => assert!(error.to_string().contains("key is not provided"), "{error}"),
    }
    // `master` allows writes only under this prefix. Log backups use the folder of that name.
    let key = "/tidb/br-stream-real/metadata";
    pd.send(PutRequest {
        key: key.into(),
        value: "1".into(),
        ..Default::default()
    })
    .await?;
    let get = GetRequest {
        key: key.into(),
        ..Default::default()
    };
    assert_eq!(pd.send(get.clone()).await?.kvs[0].value, "1");
    pd.send(DeleteRequest {
        key: key.into(),
        ..Default::default()
    })
    .await?;
    assert_eq!(pd.send(get).await?.kvs, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_are_looked_up_at_followers() -> Result<()> {
    let mut target = Target::new().await;
    target.config.pd.follower_reads = true;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    write(&client, &keys, "1").await?;
    for _ in 0..5 {
        let cold = target.client().await?.snapshot().await?;
        assert_eq!(cold.scan(prefix.range()).reverse().count().await?, 3);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_http_api_responds() -> Result<()> {
    let target = Target::new().await;
    let pd = target.client().await?.pd();
    let get = |path: &str| pd.http(tikv::HttpRequest::get(path));
    let stores = get("/pd/api/v1/stores").await?.error_for_status()?;
    assert!(stores.header("content-type").unwrap().contains("json"));
    assert!(String::from_utf8_lossy(&stores.body).contains("state_name"));
    assert_eq!(get("/pd/api/v1/no-such-path").await?.status, 404);
    let malformed = tikv::HttpRequest::new("POST", "/pd/api/v2/keyspaces").with_body("{");
    assert_eq!(pd.http(malformed).await?.status, 400);
    let of_unknown_store = pd.min_resolved_timestamp(&[u64::MAX]).await?;
    assert_eq!(
        (of_unknown_store.timestamp, of_unknown_store.stores.len()),
        (None, 0)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_global_configuration_is_watched() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let (pd, now) = (client.pd(), client.current_timestamp().await?);
    let name = format!("real/{}", now.as_u64());
    let key = format!("/global/config/{name}");
    let store = |kind: EventType| {
        let item = GlobalConfigItem {
            name: name.clone(),
            payload: "1".into(),
            kind: kind.into(),
            ..Default::default()
        };
        pd.send(StoreGlobalConfigRequest {
            changes: vec![item],
            ..Default::default()
        })
    };
    let mut watch = pd.watch_global_config(&key, None).await?;
    store(EventType::Put).await?;
    let created = watch.try_next().await?.unwrap().remove(0);
    assert_eq!(created.key, key);
    assert_eq!(created.value, Some("1".into()));

    store(EventType::Delete).await?;
    let resumed = pd.watch_global_config(&key, Some(created.revision + 1));
    for mut watch in [watch, resumed.await?] {
        let deleted = watch.try_next().await?.unwrap().remove(0);
        assert_eq!((deleted.previous, deleted.value), (Some("1".into()), None));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_and_keyspaces_are_watched() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let (pd, now) = (client.pd(), client.current_timestamp().await?);
    // `master` allows writes only under this prefix.
    let key = format!("/tidb/br-stream-real/{}", now.as_u64());
    let range = tikv::KeyRange::prefix(key.clone());
    let mut watch = pd.watch_metadata(range.clone(), None).await?;
    let put = PutRequest {
        key: key.clone().into(),
        value: "1".into(),
        ..Default::default()
    };
    pd.send(put).await?;
    let created = watch.try_next().await?.unwrap().remove(0);
    assert_eq!(created.key, key);
    assert_eq!(created.value, Some("1".into()));

    let delete = DeleteRequest {
        key: key.clone().into(),
        ..Default::default()
    };
    pd.send(delete).await?;
    let resumed = pd.watch_metadata(range, Some(created.revision + 1));
    for mut watch in [watch, resumed.await?] {
        let deleted = watch.try_next().await?.unwrap().remove(0);
        assert_eq!((deleted.previous, deleted.value), (Some("1".into()), None));
    }
    let keyspaces = pd.watch_keyspaces().try_next().await?.unwrap();
    assert!(keyspaces.iter().any(|keyspace| keyspace.name == "DEFAULT"));
    Ok(())
}
