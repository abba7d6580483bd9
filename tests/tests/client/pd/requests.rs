//! Requests that a builder of a database sends to PD by itself.

use std::collections::BTreeSet;

use tikv_core::wire::{Command, PdRequest};
use tikv_core::{Error, KeyspaceInfo, Pd, Result};
use tikv_mock::cluster::{ClusterState, Config};
use tikv_mock::sim::{Sim, SimConfig};
use tikv_proto::keyspacepb::{KeyspaceState, LoadKeyspaceRequest};
use tikv_proto::meta_storagepb::{DeleteRequest, GetRequest, PutRequest};
use tikv_proto::pdpb::{
    AllocIdRequest, GlobalConfigItem, LoadGlobalConfigRequest, StoreGlobalConfigRequest,
};

use crate::{Requests, calm, client_with};

/// PD, through both kinds of clients.
async fn both(sim: &Sim) -> Result<[Pd; 2]> {
    Ok([sim.client().await?.pd(), sim.raw_client().await?.pd()])
}

/// PD's words for what it refuses.
async fn refusal<M: PdRequest<Response: std::fmt::Debug>>(pd: &Pd, message: M) -> String {
    match pd.send(message).await {
        Err(Error::Pd { message, .. }) => message.to_string(),
        other => panic!("{other:?}"),
    }
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

#[test]
fn metadata_is_kept_by_pd() {
    let three_members = |config: &mut SimConfig| config.pd_members = 3;
    calm(&[]).configure(three_members).run(async |sim| {
        for pd in both(&sim).await? {
            pd.send(put("/nodes/a", "1")).await?;
            // The next leader has it, too.
            sim.with_cluster(|cluster, now_ms| {
                let next = cluster.pd().leader().map(|leader| (leader + 1) % 3);
                cluster.pd_mut().set_leader(now_ms, next);
            });
            pd.send(put("/nodes/b", "2")).await?;
            let all = GetRequest {
                key: "/nodes/".into(),
                range_end: "/nodes0".into(),
                ..Default::default()
            };
            let found = pd.send(all.clone()).await?.kvs;
            let values: Vec<_> = found.iter().map(|entry| &entry.value[..]).collect();
            assert_eq!(values, [b"1", b"2"]);
            let delete = DeleteRequest {
                key: "/nodes/a".into(),
                ..Default::default()
            };
            pd.send(delete).await?;
            assert_eq!(pd.send(all.clone()).await?.kvs.len(), 1);

            let future = GetRequest {
                revision: 1_000,
                ..all
            };
            let message = refusal(&pd, future).await;
            assert!(message.contains("future revision"), "{message}");
        }
        Ok(())
    });
}

#[test]
fn the_global_configuration_is_kept_by_pd() {
    calm(&[]).run(async |sim| {
        let [pd, other] = both(&sim).await?;
        let item = GlobalConfigItem {
            name: "limit".into(),
            payload: "7".into(),
            ..Default::default()
        };
        pd.send(StoreGlobalConfigRequest {
            changes: vec![item],
            config_path: "/global/config/shop/".into(),
        })
        .await?;
        let load = LoadGlobalConfigRequest {
            names: vec!["limit".into()],
            config_path: "/global/config/shop/".into(),
        };
        let found = other.send(load).await?.items;
        assert_eq!(found[0].payload, "7");
        Ok(())
    });
}

#[test]
fn ids_from_pd_increase_across_clients() {
    calm(&[]).run(async |sim| {
        let [pd, other] = both(&sim).await?;
        let one = AllocIdRequest {
            count: 1,
            ..Default::default()
        };
        assert!(pd.send(one.clone()).await?.id < other.send(one).await?.id);
        Ok(())
    });
}

#[test]
fn more_keyspaces_than_one_page_are_listed_in_order() {
    calm(&[]).keyspace("shop").run(async |sim| {
        // More than PD lists at a time.
        sim.with_cluster(|cluster, now_ms| {
            for number in 0..1_500 {
                let begun = cluster.begin_keyspace(now_ms, &format!("new{number}"));
                begun.expect("there is none of that name");
            }
        });
        let [pd, other] = both(&sim).await?;
        let all = pd.keyspaces().await?;
        assert_eq!(all, other.keyspaces().await?);
        assert!(all.is_sorted_by_key(|keyspace| keyspace.id));
        let enabled = all.iter().filter(|keyspace| keyspace.is_enabled);
        let names: Vec<&str> = enabled.map(|KeyspaceInfo { name, .. }| &**name).collect();
        assert_eq!(names, ["DEFAULT", "shop"]);
        assert_eq!(all.len(), 1_502);

        let named = |name: &str| LoadKeyspaceRequest {
            name: name.into(),
            ..Default::default()
        };
        let shop = pd.send(named("shop")).await?.keyspace;
        let shop = shop.expect("it exists");
        assert_eq!(shop.state(), KeyspaceState::Enabled);
        let message = refusal(&pd, named("none")).await;
        assert!(message.contains("does not exist"), "{message}");
        Ok(())
    });
}

#[test]
fn service_safe_points_and_global_barriers_limit_the_gc_safe_point() {
    use std::time::Duration;
    use tikv_proto::pdpb::{SetGlobalGcBarrierRequest, UpdateServiceGcSafePointRequest};

    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (older, newer) = (
            client.current_timestamp().await?,
            client.current_timestamp().await?,
        );
        let service = UpdateServiceGcSafePointRequest {
            service_id: "backup".into(),
            ttl: 90,
            safe_point: older.into(),
            header: None,
        };
        client.pd().send(service).await?;
        let barrier = SetGlobalGcBarrierRequest {
            barrier_id: "export".into(),
            barrier_ts: newer.into(),
            ttl_seconds: 3_600,
            header: None,
        };
        client.pd().send(barrier).await?;
        for held_at in [older, newer] {
            sim.sleep(Duration::from_secs(60)).await;
            client.gc().run(Duration::from_secs(1)).await?;
            assert_eq!(client.gc().safe_point().await?, held_at);
        }
        Ok(())
    });
}

#[test]
fn another_cluster_at_the_same_addresses_is_a_cluster_id_mismatch() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let pd_members = sim.pd_endpoints().len() as u64;
        sim.with_cluster(|cluster, now_ms| {
            *cluster = ClusterState::new(
                Config {
                    cluster_id: 2,
                    pd_members,
                    ..Config::default()
                },
                now_ms,
            )
        });
        let error = client.regions().stores().await.unwrap_err();
        assert!(
            matches!(
                error,
                Error::ClusterIdMismatch {
                    expected: 1,
                    got: 2,
                    ..
                }
            ),
            "{error}"
        );
        Ok(())
    });
}

#[test]
fn pd_sees_the_caller_component() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let client = client_with(&sim, |it| it.pd.caller_component = Some("br".into())).await?;
        client.regions().stores().await?;
        let names = requests.select(|request| match &request.message {
            Command::GetAllStores(it) => Some(
                it.header
                    .as_ref()
                    .expect("a header")
                    .caller_component
                    .to_string(),
            ),
            _ => None,
        });
        assert_eq!(BTreeSet::from_iter(names), ["br".to_owned()].into());
        Ok(())
    });
}
