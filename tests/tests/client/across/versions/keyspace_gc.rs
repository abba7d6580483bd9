//! A keyspace with its own safe point, on stores that apply the cluster's to all keys.

use tikv_core::error::Feature;
use tikv_core::{Error, Result, Timestamp, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::keyspacepb::KeyspaceState;
use tikv_proto::meta_storagepb::PutRequest;

use super::gc::{SAVED, safe_points};
use super::{LATER_MASTER, MINUTE, SECOND, put, refusal};
use crate::{Requests, calm, client_with};

/// Creates the keyspace `own`. Returns its id and a client in it.
async fn own_keyspace(sim: &Sim) -> Result<(u32, TransactionClient)> {
    let config = [("gc_management_type".to_owned(), "keyspace_level".to_owned())];
    let id =
        sim.with_cluster(|cluster, now_ms| cluster.create_keyspace(now_ms, "own", config.into()));
    let client = sim.cluster().in_keyspace("own").client().await?;
    Ok((id.expect("the name is valid"), client))
}

#[test]
fn no_round_runs_until_the_keyspace_is_archived() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let (id, own) = own_keyspace(&sim).await?;
        let cluster = client_with(&sim, |_| ()).await?;
        let _worker = cluster.gc().worker(MINUTE);
        sim.sleep(15 * MINUTE).await;
        let lack = refusal(cluster.gc().run(MINUTE).await, Feature::KeyspaceGc);
        assert!(lack.to_string().contains("keyspace own"), "{lack}");
        refusal(own.gc().run(MINUTE).await, Feature::KeyspaceGc);
        assert_eq!(safe_points(&sim), Default::default());
        assert!(own.gc().safe_point().await?.is_zero());

        for state in [KeyspaceState::Disabled, KeyspaceState::Archived] {
            sim.with_cluster(|cluster, now_ms| {
                cluster.pd_mut().set_keyspace_state(now_ms, id, state)
            })
            .expect("the change is allowed");
        }
        sim.sleep(3 * MINUTE).await;
        assert!(!safe_points(&sim).1.is_zero());
        Ok(())
    });
}

#[test]
fn reads_and_barriers_of_the_keyspace_also_use_the_safe_point_of_the_cluster() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let (_, own) = own_keyspace(&sim).await?;
        let old = put(&own, "old").await?;
        let kept = put(&own, "kept").await?;
        let barrier = own.gc().barrier("b", kept, MINUTE).await?;
        put(&own, "new").await?;
        let another_collector = async || {
            sim.sleep(2 * SECOND).await;
            let now = own.current_timestamp().await?.as_u64();
            let reached = sim
                .with_cluster(|cluster, now_ms| cluster.pd_mut().advance_safe_points(now_ms, now));
            Ok::<_, Error>(reached.expect("the target is higher"))
        };
        assert_eq!(another_collector().await?, kept.previous().as_u64());
        let read = own.snapshot_at(old).get("k").await;
        assert!(
            matches!(read, Err(Error::SnapshotTooOld { .. })),
            "{read:?}"
        );
        assert_eq!(own.snapshot_at(kept).get("k").await?, Some("kept".into()));
        drop(barrier);
        assert!(another_collector().await? > kept.as_u64());
        Ok(())
    });
}

/// Only the later `master` gives such a keyspace a state of its own.
#[test]
fn a_keyspace_with_the_older_setting_follows_the_rounds_of_the_cluster() {
    for (version, states) in [(LATER_MASTER, 2), ("master", 1), ("8.5.7", 1)] {
        let run = calm(&[]).server_version(version).keyspace("shop");
        run.run(async |sim| {
            let config = [("safe_point_version".to_owned(), "v2".to_owned())];
            sim.with_cluster(|cluster, now| cluster.create_keyspace(now, "own", config.into()))
                .expect("the name is valid");
            let own = sim.cluster().in_keyspace("own").client().await?;
            let (old, kept) = (put(&own, "old").await?, put(&own, "kept").await?);
            let _barrier = own.gc().barrier("b", kept, 10 * MINUTE).await?;
            put(&own, "new").await?;

            sim.sleep(2 * MINUTE).await;
            client_with(&sim, |_| ()).await?.gc().run(MINUTE).await?;
            assert_eq!(own.gc().safe_point().await?, kept.previous(), "{version}");
            assert_eq!(own.snapshot_at(kept).get("k").await?, Some("kept".into()));
            let read = own.snapshot_at(old).get("k").await;
            assert!(
                matches!(read, Err(Error::SnapshotTooOld { .. })),
                "{read:?}"
            );
            assert_eq!(own.gc().status().await?.barriers.len(), states, "{version}");
            // The stores would ignore the keyspace's own safe point.
            refusal(own.gc().run(MINUTE).await, Feature::KeyspaceGc);
            Ok(())
        });
    }
}

#[test]
fn a_next_gen_round_includes_a_keyspace_with_the_older_setting_only_if_pd_does() {
    for (version, is_included) in [(LATER_MASTER, false), ("master", true)] {
        let run = calm(&[]).server_version(version).keyspace("shop");
        run.next_gen().run(async |sim| {
            let config = [("safe_point_version".to_owned(), "v2".to_owned())];
            sim.with_cluster(|cluster, now| cluster.create_keyspace(now, "own", config.into()))
                .expect("the name is valid");
            let own = client_with(&sim, |config| {
                config.keyspace = Some("own".into());
                config.next_gen = true;
            });
            let own = own.await?;
            let open = own.begin_pessimistic().await?;
            open.put("a", "1").await?;
            sim.sleep(2 * MINUTE).await;

            let cluster = client_with(&sim, |config| config.next_gen = true).await?;
            let report = cluster.gc().run(MINUTE).await?;
            assert_eq!(report.resolved_locks == 1, is_included, "{version}");
            let applies = own.gc().safe_point().await? == report.safe_point;
            assert_eq!(applies, is_included, "{version}");
            Ok(())
        });
    }
}

#[test]
fn a_next_gen_round_does_not_ask_pd_about_each_keyspace_with_the_older_setting() {
    const KEYSPACES: usize = 100;
    for version in [LATER_MASTER, "master"] {
        let run = calm(&[]).server_version(version).keyspace("shop");
        run.next_gen().run(async |sim| {
            for index in 0..KEYSPACES {
                let name = format!("own{index}");
                let config = [("safe_point_version".to_owned(), "v2".to_owned())];
                sim.with_cluster(|cluster, now| cluster.create_keyspace(now, &name, config.into()))
                    .expect("the name is valid");
            }
            sim.sleep(2 * MINUTE).await;

            let cluster = client_with(&sim, |config| config.next_gen = true).await?;
            let requests = Requests::record(&sim);
            cluster.gc().run(MINUTE).await?;
            // The client also polls the safe point while the round waits.
            let asked = requests.count("GetGcState");
            assert!((1..KEYSPACES / 2).contains(&asked), "{version}: {asked}");
            Ok(())
        });
    }
}

#[test]
fn on_pd_8_5_a_round_includes_a_keyspace_that_is_configured_for_its_own_gc() {
    let run = calm(&[]).server_version("8.5.7").keyspace("shop");
    run.run(async |sim| {
        let (_, own) = own_keyspace(&sim).await?;
        let open = own.begin_pessimistic().await?;
        open.put("a", "1").await?;
        sim.sleep(2 * MINUTE).await;
        let cluster = client_with(&sim, |_| ()).await?;
        assert_eq!(cluster.gc().run(MINUTE).await?.resolved_locks, 1);
        Ok(())
    });
}

#[test]
fn on_a_released_pd_reads_follow_the_safe_point_that_a_collector_of_the_keyspace_has_saved() {
    let (kind, version) = ("gc_management_type", "safe_point_version");
    for (settings, applies) in [
        (&[(version, "v2")][..], true),
        (&[(kind, "keyspace_level")], true),
        (&[(kind, "unified"), (version, "v2")], false),
        (&[(version, "v1")], false),
    ] {
        let run = calm(&[]).server_version("8.5.7").keyspace("shop");
        run.run(async |sim| {
            let config = settings
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()));
            let id = sim
                .with_cluster(|cluster, now| cluster.create_keyspace(now, "own", config.collect()));
            let own = sim.cluster().in_keyspace("own").client().await?;
            let (old, middle, new) = (
                put(&own, "1").await?,
                put(&own, "2").await?,
                put(&own, "3").await?,
            );
            let save = async |key: String, at: Timestamp| {
                let (key, value) = (key.into(), at.as_u64().to_string().into());
                let request = PutRequest {
                    key,
                    value,
                    ..Default::default()
                };
                own.pd().send(request).await?;
                sim.sleep(2 * SECOND).await;
                own.gc().safe_point().await
            };
            let key = format!("/keyspaces/tidb/{}{SAVED}", id.expect("the name is valid"));
            assert_eq!(save(key, middle).await? == middle, applies, "{settings:?}");
            let read = own.snapshot_at(old).get("k").await;
            assert_eq!(matches!(read, Err(Error::SnapshotTooOld { .. })), applies);
            // The greater one counts, and no other keyspace is affected.
            assert!(sim.client().await?.gc().safe_point().await?.is_zero());
            assert_eq!(save(SAVED.into(), new).await?, new);
            Ok(())
        });
    }
}
