//! PD's watches: their start, their course across failures, and their end.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::Event;
use tikv_core::wire::Command;
use tikv_core::{Error, ErrorKind, HttpRequest, KeyRange, MetadataChange, Pd, Result, Watch};
use tikv_mock::sim::{SeededRun, Sim};
use tikv_proto::meta_storagepb::{DeleteRequest, PutRequest};
use tikv_proto::pdpb::{GlobalConfigItem, StoreGlobalConfigRequest};

use crate::{ClientRecord, calm};

const SECOND: Duration = Duration::from_secs(1);

fn three_members() -> SeededRun {
    calm(&[]).configure(|config| {
        config.pd_members = 3;
        // Partitions end with the faults.
        config.fault_duration = 600 * SECOND;
    })
}

/// The number of retries that a client has reported for its watches.
fn watch_retries(record: &ClientRecord) -> usize {
    let is_retry = |event: &Event| matches!(event, Event::Retry { call: "watch", .. });
    record.events.count_if(is_retry)
}

fn set_leader(sim: &Sim, member: Option<usize>) {
    sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, member));
}

/// Returns the revision.
async fn put(pd: &Pd, key: &'static str, value: impl ToString) -> Result<i64> {
    let request = PutRequest {
        key: key.into(),
        value: value.to_string().into(),
        ..Default::default()
    };
    Ok(pd.send(request).await?.header.unwrap().revision)
}

async fn watch(pd: &Pd, from: Option<i64>) -> Result<Watch<MetadataChange>> {
    pd.watch_metadata(KeyRange::prefix("/a/"), from).await
}

/// The values of the next batch.
async fn values(watch: &mut Watch<MetadataChange>) -> Result<Vec<Bytes>> {
    let changes = watch.try_next().await?.expect("the watch goes on");
    Ok(changes.into_iter().map(|it| it.value.unwrap()).collect())
}

#[test]
fn a_watch_returns_the_changes_of_its_range_from_its_start() {
    calm(&[]).run(async |sim| {
        let pd = sim.client().await?.pd();
        let first = put(&pd, "/a/1", "old").await?;
        let mut from_now = watch(&pd, None).await?;
        put(&pd, "/b/1", "other").await?;
        let second = put(&pd, "/a/1", "new").await?;
        let key = "/a/1".into();
        pd.send(DeleteRequest {
            key,
            ..Default::default()
        })
        .await?;

        let changes = from_now.try_next().await?.unwrap();
        assert!(changes.iter().all(|it| it.key == "/a/1"));
        let changes = changes
            .into_iter()
            .map(|it| (it.revision, it.previous, it.value));
        let (old, new) = (Some(Bytes::from("old")), Some(Bytes::from("new")));
        let expected = [(second, old, new.clone()), (second + 1, new, None)];
        assert_eq!(changes.collect::<Vec<_>>(), expected);
        let all = watch(&pd, Some(first)).await?.try_next().await?.unwrap();
        assert_eq!((all.len(), all[0].revision), (3, first));
        Ok(())
    });
}

#[test]
fn no_change_is_lost_or_repeated_while_the_leader_changes() {
    three_members().run(async |sim| {
        // The timeout is shorter than the waits of the watch.
        let watcher = sim.client().await?.with_timeout(SECOND / 4).pd();
        let (pd, mut watch) = (sim.client().await?.pd(), watch(&watcher, None).await?);
        let write = async {
            for number in 0..30 {
                if number % 4 == 0 {
                    set_leader(&sim, Some((number + 1) % 3));
                }
                if number % 8 == 4 {
                    // An election alone ends no stream.
                    let _outage = sim.cluster().stop_pd();
                    sim.sleep(SECOND / 10).await;
                }
                put(&pd, "/a/1", number).await.unwrap();
                sim.sleep(SECOND / 3).await;
            }
        };
        let mut found = Vec::new();
        let read = async {
            while found.len() < 30 {
                found.extend(values(&mut watch).await.unwrap());
            }
        };
        futures_util::join!(write, read);
        assert_eq!(found, (0..30).map(|it| it.to_string()).collect::<Vec<_>>());
        assert_eq!(sim.within(25 * SECOND, watch.try_next()).await, None);
        put(&pd, "/a/1", "last").await?;
        assert_eq!(values(&mut watch).await?, ["last"]);
        Ok(())
    });
}

#[test]
fn a_watch_moves_to_the_new_leader_if_the_former_is_unreachable() {
    three_members().run(async |sim| {
        let pd = sim.client().await?.pd();
        let mut watch = watch(&pd, None).await?;
        assert_eq!(sim.within(SECOND, watch.try_next()).await, None);
        sim.partition_pd_from_clients(0, 300 * SECOND);
        set_leader(&sim, Some(1));
        put(&pd, "/a/1", "1").await?;
        let found = sim.within(12 * SECOND, values(&mut watch)).await;
        assert_eq!(found, Some(Ok(vec!["1".into()])));
        Ok(())
    });
}

#[test]
fn a_watch_backs_off_reports_a_long_outage_and_continues() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let pd = client.pd();
        let mut watch = watch(&pd, None).await?;
        let (outage, began) = (sim.cluster().stop_pd(), sim.now());
        let error = watch.try_next().await.unwrap_err();
        assert!(error.is_temporary(), "{error}");
        let seconds = sim.now().since(began).as_secs() as usize;
        let attempts = watch_retries(&record);
        assert!(
            (5..seconds).contains(&attempts),
            "{attempts} in {seconds} s"
        );
        drop(outage);
        put(&pd, "/a/1", "1").await?;
        assert_eq!(values(&mut watch).await?, ["1"]);
        Ok(())
    });
}

#[test]
fn compaction_ends_a_watch() {
    calm(&[]).run(async |sim| {
        let pd = sim.client().await?.pd();
        let revision = put(&pd, "/a/1", "1").await?;
        let last = put(&pd, "/a/1", "2").await?;
        sim.with_cluster(|cluster, _| cluster.pd_mut().compact_meta(last));
        let mut watch = watch(&pd, Some(revision)).await?;
        assert_eq!(watch.try_next().await, Err(Error::Compacted { revision }));
        for _ in 0..2 {
            assert_eq!(watch.try_next().await, Ok(None));
        }
        Ok(())
    });
}

/// Changes other keys, and compacts all history.
async fn compact(sim: &Sim, pd: &Pd) -> Result<()> {
    put(pd, "/other", 1).await?;
    let last = put(pd, "/other", 2).await?;
    sim.with_cluster(|cluster, _| cluster.pd_mut().compact_meta(last));
    Ok(())
}

async fn delete(pd: &Pd, key: &'static str) -> Result<()> {
    let request = DeleteRequest {
        key: key.into(),
        ..Default::default()
    };
    pd.send(request).await.map(drop)
}

#[test]
fn a_quiet_watch_keeps_its_stream_through_an_election() {
    for has_gap in [false, true] {
        three_members().run(async |sim| {
            let (record, client) = ClientRecord::connect(&sim).await?;
            let pd = client.pd();
            let mut watch = watch(&pd, None).await?;
            let revision = put(&pd, "/other", 0).await?;
            assert_eq!(sim.within(SECOND, watch.try_next()).await, None);
            sim.with_cluster(|cluster, _| cluster.pd_mut().compact_meta(revision));
            if has_gap {
                set_leader(&sim, None);
                assert_eq!(sim.within(11 * SECOND, watch.try_next()).await, None);
            }
            set_leader(&sim, Some(1));
            assert_eq!(sim.within(25 * SECOND, watch.try_next()).await, None);
            put(&pd, "/a/1", "1").await?;
            assert_eq!(values(&mut watch).await?, ["1"]);
            // A new stream would have been refused as compacted, and retried.
            assert_eq!(watch_retries(&record), 0);
            Ok(())
        });
    }
}

#[test]
fn a_watch_resumes_after_compaction_only_if_its_range_is_unchanged() {
    for missed in ["nothing", "update", "deletion", "creation", "replacement"] {
        calm(&[]).run(async |sim| {
            let pd = sim.client().await?.pd();
            put(&pd, "/a/0", "0").await?;
            let from = put(&pd, "/a/1", "1").await? + 1;
            let mut watch = watch(&pd, Some(from)).await?;
            for key in ["/a/1", "/a/2", "/a/3"] {
                put(&pd, key, "2").await?;
            }
            delete(&pd, "/a/0").await?;
            assert_eq!(watch.try_next().await?.unwrap().len(), 4);

            let outage = sim.cluster().stop_pd();
            assert_eq!(sim.within(SECOND / 10, watch.try_next()).await, None);
            drop(outage);
            if let "deletion" | "replacement" = missed {
                delete(&pd, "/a/1").await?;
            }
            match missed {
                "update" => _ = put(&pd, "/a/1", "2").await?,
                "creation" | "replacement" => _ = put(&pd, "/a/4", "2").await?,
                _ => {}
            }
            compact(&sim, &pd).await?;
            let next = sim.within(5 * SECOND, watch.try_next()).await;
            if missed == "nothing" {
                assert_eq!(next, None);
                put(&pd, "/a/1", "last").await?;
                assert_eq!(values(&mut watch).await?, ["last"]);
            } else {
                let revision = from + 4;
                assert_eq!(next, Some(Err(Error::Compacted { revision })), "{missed}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_watch_backs_off_without_retries() {
    calm(&[]).run(async |sim| {
        let pd = sim.client().await?.with_retries(false).pd();
        let mut watch = watch(&pd, None).await?;
        set_leader(&sim, None);
        assert_eq!(sim.within(5 * SECOND, watch.try_next()).await, None);
        set_leader(&sim, Some(0));
        put(&sim.client().await?.pd(), "/a/1", "1").await?;
        assert_eq!(values(&mut watch).await?, ["1"]);
        Ok(())
    });
}

#[test]
fn closing_the_client_ends_its_watches_at_once() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let pd = client.pd();
        let (mut waiting, mut idle) = (watch(&pd, None).await?, pd.watch_keyspaces());
        let began = sim.now();
        let close = async {
            sim.sleep(SECOND).await;
            client.close(SECOND).await;
        };
        assert_eq!(futures_util::join!(waiting.try_next(), close).0, Ok(None));
        assert_eq!(sim.now().since(began), SECOND);
        assert_eq!(idle.try_next().await, Ok(None));
        assert_eq!(watch(&pd, Some(1)).await.err(), Some(Error::Closed));
        Ok(())
    });
}

#[test]
fn keyspaces_are_not_repeated_after_a_change_of_leader() {
    three_members().run(async |sim| {
        let pd = sim.client().await?.pd();
        let mut watch = pd.watch_keyspaces();
        assert_eq!(watch.try_next().await?, Some(pd.keyspaces().await?));
        for (leader, name) in [(0, "shop"), (1, "cache")] {
            let outage = sim.cluster().stop_pd();
            assert_eq!(sim.within(SECOND / 10, watch.try_next()).await, None);
            drop(outage);
            set_leader(&sim, Some(leader));
            let create = HttpRequest::new("POST", "/pd/api/v2/keyspaces");
            pd.http(create.with_body(format!(r#"{{"name": "{name}"}}"#)))
                .await?;
            let changed = watch.try_next().await?.unwrap();
            let changed: Vec<_> = changed
                .iter()
                .map(|it| (&*it.name, it.is_enabled))
                .collect();
            assert_eq!(changed, [(name, true)]);
        }
        Ok(())
    });
}

#[test]
fn invalid_watches_are_refused() {
    calm(&[]).run(async |sim| {
        let pd = sim.client().await?.pd();
        let stream = Command::WatchKeyspaces(Default::default());
        for error in [
            watch(&pd, Some(0)).await.unwrap_err(),
            pd.watch_metadata("b".."a", None).await.unwrap_err(),
            pd.watch_metadata(.."\0", None).await.unwrap_err(),
            pd.send(stream).await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        }
        let error = pd.watch_global_config("/other", None).await.unwrap_err();
        assert!(matches!(error, Error::Pd { .. }), "{error}");
        let error = pd
            .watch_gc_safe_points(None)
            .await?
            .try_next()
            .await
            .unwrap_err();
        assert!(error.to_string().contains("required: PD 8.5;"), "{error}");
        Ok(())
    });
}

#[tokio::test]
async fn the_cluster_in_process_serves_a_watch_of_the_global_configuration() -> Result<()> {
    let pd = tikv_mock::Cluster::start().client().await?.pd();
    let mut watch = pd.watch_global_config("", None).await?;
    let item = GlobalConfigItem {
        name: "mode".into(),
        payload: "fast".into(),
        ..Default::default()
    };
    let request = StoreGlobalConfigRequest {
        changes: vec![item],
        ..Default::default()
    };
    let (changes, stored) = futures_util::join!(watch.try_next(), pd.send(request));
    let change = stored.and(changes)?.unwrap().remove(0);
    assert_eq!(change.key, "/global/config/mode");
    assert_eq!(change.value.unwrap(), "fast");
    Ok(())
}

/// Writes the entry in which PD 8.5 keeps the safe point of keyspace 3.
async fn put_safe_point(sim: &Sim, pd: &Pd, safe_point: u64) -> Result<()> {
    let cluster = sim.with_cluster(|cluster, _| cluster.config().cluster_id);
    let request = PutRequest {
        key: format!("/pd/{cluster}/keyspaces/gc_safe_point/00000003").into(),
        value: format!(r#"{{"keyspace_id":3,"safe_point":{safe_point}}}"#).into(),
        ..Default::default()
    };
    pd.send(request).await.map(drop)
}

/// `WatchGCSafePointV2` crashes a member of PD that is starting.
#[test]
fn safe_points_are_watched_in_the_metadata_of_pd() {
    crate::calm(&[]).server_version("8.5.7").run(async |sim| {
        let pd = sim.client().await?.pd();
        let mut watch = pd.watch_gc_safe_points(None).await?;
        for safe_point in [7, 7, 9] {
            put_safe_point(&sim, &pd, safe_point).await?;
        }
        let mut changes = Vec::new();
        while changes.len() < 2 {
            let batch = watch.try_next().await?.unwrap();
            changes.extend(batch.iter().map(|it| (it.keyspace, it.safe_point.as_u64())));
        }
        assert_eq!(changes, [(3, 7), (3, 9)]);
        Ok(())
    });
}

#[test]
fn a_watch_of_safe_points_resumes_after_compaction_only_if_none_has_changed() {
    for has_changed in [false, true] {
        calm(&[]).server_version("8.5.7").run(async |sim| {
            let pd = sim.client().await?.pd();
            put_safe_point(&sim, &pd, 7).await?;
            let mut watch = pd.watch_gc_safe_points(None).await?;
            assert_eq!(sim.within(SECOND, watch.try_next()).await, None);

            let outage = sim.cluster().stop_pd();
            assert_eq!(sim.within(SECOND / 10, watch.try_next()).await, None);
            drop(outage);
            if has_changed {
                put_safe_point(&sim, &pd, 8).await?;
            }
            compact(&sim, &pd).await?;

            let next = sim.within(5 * SECOND, watch.try_next()).await;
            if has_changed {
                let is_compacted = matches!(next, Some(Err(Error::Compacted { .. })));
                assert!(is_compacted, "{next:?}");
            } else {
                assert_eq!(next, None);
                put_safe_point(&sim, &pd, 9).await?;
                let changes = watch.try_next().await?.unwrap();
                assert_eq!(changes[0].safe_point.as_u64(), 9);
            }
            Ok(())
        });
    }
}
