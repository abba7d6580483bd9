//! A PD that allows only a few prefixes in its metadata storage.

use bytes::Bytes;
use tikv_core::error::Feature;
use tikv_core::{Error, KeyRange, MetadataChange, Pd, Result, Watch};
use tikv_mock::sim::Sim;
use tikv_proto::meta_storagepb::PutRequest;
use tikv_proto::pdpb::{EventType, GlobalConfigItem, StoreGlobalConfigRequest};

use super::{LATER_MASTER, MINUTE, SECOND, put, refusal};
use crate::calm;

/// Stores an item of the global configuration, or deletes it for `None`.
async fn store(pd: &Pd, name: &str, value: Option<&'static str>) -> Result<()> {
    let kind = value.map_or(EventType::Delete, |_| EventType::Put);
    let item = GlobalConfigItem {
        name: name.into(),
        payload: value.unwrap_or_default().into(),
        kind: kind.into(),
        ..Default::default()
    };
    let request = StoreGlobalConfigRequest {
        changes: vec![item],
        ..Default::default()
    };
    pd.send(request).await.map(drop)
}

/// The values of the next batch.
async fn values(watch: &mut Watch<MetadataChange>) -> Result<Vec<Bytes>> {
    let changes = watch.try_next().await?.expect("the watch goes on");
    Ok(changes.into_iter().filter_map(|it| it.value).collect())
}

/// Polls a watch that has no changes, so that its stream is open.
async fn open_stream(sim: &Sim, watch: &mut Watch<MetadataChange>) {
    assert_eq!(sim.within(SECOND, watch.try_next()).await, None);
}

#[test]
fn other_keys_are_refused_at_once() {
    calm(&[]).run(async |sim| {
        let pd = sim.client().await?.pd();
        let mut open = pd.watch_metadata(KeyRange::prefix("/a/"), None).await?;
        open_stream(&sim, &mut open).await;
        sim.cluster().upgrade(LATER_MASTER);

        let began = sim.now();
        refusal(open.try_next().await, Feature::MetadataKeys);
        assert_eq!(open.try_next().await, Ok(None));
        let write = PutRequest {
            key: "/a/1".into(),
            ..Default::default()
        };
        refusal(pd.send(write).await, Feature::MetadataKeys);
        refusal(
            pd.watch_metadata("a".."b", None).await,
            Feature::MetadataKeys,
        );
        let safe_points = pd.watch_gc_safe_points(None).await;
        refusal(safe_points, Feature::PdRequest("WatchGCSafePointV2"));
        assert!(sim.now().since(began) < 2 * SECOND);
        Ok(())
    });
}

#[test]
fn a_watch_of_the_configuration_has_revisions_and_previous_values() {
    calm(&[]).server_version(LATER_MASTER).run(async |sim| {
        let pd = sim.client().await?.pd();
        store(&pd, "a/1", Some("old")).await?;
        let first = sim.with_cluster(|cluster, _| cluster.pd().meta_revision());
        let mut from_now = pd.watch_global_config("/global/config/a/", None).await?;
        store(&pd, "b", Some("other")).await?;
        store(&pd, "a/1", Some("new")).await?;
        store(&pd, "a/1", None).await?;

        let changes = from_now.try_next().await?.unwrap();
        assert!(changes.iter().all(|it| it.key == "/global/config/a/1"));
        let changes = changes
            .into_iter()
            .map(|it| (it.revision - first, it.previous, it.value));
        let (old, new) = (Some(Bytes::from("old")), Some(Bytes::from("new")));
        assert_eq!(
            Vec::from_iter(changes),
            [(2, old, new.clone()), (3, new, None)]
        );
        let mut all = pd.watch_global_config("", Some(first)).await?;
        assert_eq!(values(&mut all).await?, ["old", "other", "new"]);
        Ok(())
    });
}

#[test]
fn a_watch_of_the_configuration_continues_through_an_upgrade() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let pd = sim.client().await?.pd();
        let mut watch = pd.watch_global_config("", None).await?;
        for (version, value) in [("8.5.7", "1"), (LATER_MASTER, "2"), ("master", "3")] {
            open_stream(&sim, &mut watch).await;
            sim.cluster().upgrade(version);
            store(&pd, "a", Some(value)).await?;
            assert_eq!(values(&mut watch).await?, [value]);
        }
        Ok(())
    });
}

#[test]
fn a_watch_of_the_configuration_resumes_after_compaction_only_if_it_is_unchanged() {
    for missed in ["nothing", "update", "deletion", "replacement"] {
        calm(&[]).server_version(LATER_MASTER).run(async |sim| {
            let pd = sim.client().await?.pd();
            store(&pd, "a/1", Some("1")).await?;
            let mut watch = pd.watch_global_config("/global/config/a/", None).await?;
            store(&pd, "a/2", Some("2")).await?;
            let revision = watch.try_next().await?.unwrap()[0].revision + 1;

            // The watch falls behind, because it is not polled.
            match missed {
                "update" => store(&pd, "a/1", Some("1")).await?,
                "deletion" | "replacement" => store(&pd, "a/1", None).await?,
                _ => {}
            }
            if missed == "replacement" {
                store(&pd, "a/3", Some("3")).await?;
            }
            store(&pd, "b", Some("other")).await?;
            sim.with_cluster(|cluster, _| cluster.pd_mut().compact_meta(i64::MAX));

            let next = sim.within(5 * SECOND, watch.try_next()).await;
            if missed == "nothing" {
                assert_eq!(next, None);
                store(&pd, "a/1", Some("last")).await?;
                assert_eq!(values(&mut watch).await?, ["last"]);
            } else {
                assert_eq!(next, Some(Err(Error::Compacted { revision })), "{missed}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_watch_of_the_configuration_does_not_skip_a_deletion_before_its_call() {
    calm(&[]).server_version(LATER_MASTER).run(async |sim| {
        let pd = sim.client().await?.pd();
        store(&pd, "a", Some("1")).await?;
        store(&pd, "a", None).await?;
        let revision = sim.with_cluster(|cluster, _| cluster.pd().meta_revision());
        store(&pd, "b", Some("1")).await?;
        sim.with_cluster(|cluster, _| cluster.pd_mut().compact_meta(i64::MAX));
        let mut watch = pd
            .watch_global_config("/global/config/a", Some(revision))
            .await?;
        assert_eq!(watch.try_next().await, Err(Error::Compacted { revision }));
        Ok(())
    });
}

/// The client knows the leader as one of 8.5, whose safe point is in the metadata storage.
#[test]
fn gc_continues_right_after_an_upgrade_of_the_leader() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let client = sim.client().await?;
        put(&client, "1").await?;
        sim.sleep(2 * MINUTE).await;
        client.gc().run(MINUTE).await?;
        let before = client.gc().safe_point().await?;
        // A fast restart, which the client does not notice.
        let later = LATER_MASTER.parse().unwrap();
        sim.with_cluster(|cluster, _| {
            let leader = cluster.pd().leader().unwrap();
            cluster.pd_mut().set_member_version(leader, later)
        });
        assert_eq!(client.gc().safe_point().await?, before);
        client.gc().run(MINUTE).await?;
        assert!(client.gc().safe_point().await? > before);
        Ok(())
    });
}
