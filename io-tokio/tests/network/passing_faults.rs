//! Temporary faults of PD while a client is connected.

use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message;
use tikv::request::proto::keyspacepb::KeyspaceState;
use tikv::request::proto::{meta_storagepb, pdpb};
use tikv::{TransactionClient, TransactionOptions};
use tikv_mock::{Cluster, Failure, RequestInfo};

use super::*;

impl Setup {
    async fn client(&self) -> TransactionClient {
        let client = self.config().connect(&self.pd).await.unwrap();
        client.with_timeout(secs(3))
    }

    fn set_shop(&self, to: KeyspaceState) {
        self.cluster.with(|state, now| {
            let shop = state.pd().keyspaces().find(|(_, it)| it.name == "shop");
            let id = shop.unwrap().0;
            assert!(state.pd_mut().set_keyspace_state(now, id, to).is_ok());
        });
    }
}

/// A response of PD that has only an error. All its services encode that in the same way.
fn refusal(request: &RequestInfo<'_>, kind: pdpb::ErrorType, message: &str) -> Option<Failure> {
    let (r#type, message) = (kind.into(), message.into());
    let header = Some(pdpb::ResponseHeader {
        cluster_id: 1,
        error: Some(pdpb::Error { r#type, message }),
    });
    let response = pdpb::GetRegionResponse {
        header,
        ..Default::default()
    };
    let response = request
        .message
        .decode_response(response.encode_to_vec().into());
    Some(Failure::Reply(Box::new(response.unwrap())))
}

#[tokio::test(start_paused = true)]
async fn timestamps_resume_once_pd_passes_the_highest_one_received() {
    for (ahead_ms, changes_leader) in [(14, false), (14, true), (8_000, false), (8_000, true)] {
        let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
        let client = setup.client().await;
        let before = setup.cluster.with(|state, now| {
            let before = state.pd().clone();
            state.pd_mut().jump_tso(now + ahead_ms);
            before
        });
        let highest = client.current_timestamp().await.unwrap();
        setup.cluster.with(|state, _| *state.pd_mut() = before);
        if changes_leader {
            setup.cluster.set_pd_leader(Some(1));
        }
        if ahead_ms > 3_000 {
            let error = client.current_timestamp().await.unwrap_err();
            let text = error.to_string();
            assert!(
                error.is_temporary() && text.contains("PD granted") && text.contains("ms behind"),
                "{text}"
            );
            assert!(!text.contains("decode"), "{text}");
        }
        let next = client.with_timeout(secs(20)).current_timestamp().await;
        assert!(next.unwrap() > highest);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_fail_while_the_keyspace_is_disabled() {
    let setup = Setup::with(with_shop()).await;
    let address = format!("{}?keyspace=shop", setup.pd);
    let client = setup.config().connect(&address).await.unwrap();
    let raw = setup.config().connect_raw(&address).await.unwrap();
    let holder = client.begin_with(TransactionOptions::pessimistic());
    let holder = holder.await.unwrap();
    holder.put("held", "1").await.unwrap();
    sleep(secs(5)).await;
    setup.set_shop(KeyspaceState::Disabled);
    sleep(secs(61)).await;

    let refused = setup.config().connect(&address).await.unwrap_err();
    assert!(refused.is_keyspace_disabled(), "{refused}");
    for result in [
        raw.put("k", "v").await,
        raw.get("k").await.map(drop),
        client.put("k", "v").await.map(drop),
        client.get("k").await.map(drop),
        client.ready(secs(5)).await,
        holder.put("another", "1").await,
    ] {
        assert_eq!(result, Err(refused.clone()));
    }
    holder.rollback().await.unwrap();
    setup.cluster.cluster().assert_no_locks();

    setup.set_shop(KeyspaceState::Enabled);
    sleep(secs(1)).await;
    raw.put("k", "v").await.unwrap();
    client.put("held", "2").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_shared_load_reaches_a_waiting_caller() {
    let no_store = (
        pdpb::ErrorType::NotBootstrapped,
        "cluster is not bootstrapped",
    );
    let broken = (pdpb::ErrorType::Unknown, "the cache is broken");
    for (commands, group, (kind, message), expected) in [
        (
            ["Region", "Store"],
            "",
            no_store,
            "no TiKV store has joined",
        ),
        (["Region", "Region"], "", broken, broken.1),
        (["GetStore", "GetAllStores"], "", broken, broken.1),
        (["GetMetadata", "GetMetadata"], "a", broken, broken.1),
    ] {
        let cluster = Cluster::start();
        cluster.on_request(move |request| {
            let is_meant = commands.iter().any(|it| request.command.contains(it));
            is_meant.then(|| refusal(request, kind, message))?
        });
        let client = cluster.client().await.unwrap().with_timeout(secs(3));
        let client = client.with_resource_group(group);
        let text = client.get("k").await.unwrap_err().to_string();
        assert!(text.contains(expected), "{commands:?}: {text}");
        assert!(!text.contains("no response"), "{commands:?}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_brief_failure_of_etcd_is_retried_and_a_long_one_is_temporary() {
    let put = meta_storagepb::PutRequest {
        key: "/shop/a".into(),
        ..Default::default()
    };
    for command in [
        "PutMetadata",
        "SetExternalTimestamp",
        "AllocId",
        "GetGcState",
    ] {
        for (message, failures, is_temporary) in [
            ("etcdserver: request timed out", 2, None),
            ("[PD:etcd:ErrEtcdKVGet]context deadline exceeded", 2, None),
            (
                "[PD:tso:ErrGenerateTimestamp]generate timestamp failed",
                2,
                None,
            ),
            ("etcdserver: leader changed", usize::MAX, Some(true)),
            ("etcdserver: request is too large", usize::MAX, Some(false)),
        ] {
            let (setup, seen) = (Setup::new().await, AtomicUsize::new(0));
            let client = setup.client().await;
            let now = client.current_timestamp().await.unwrap();
            setup.cluster.cluster().on_request(move |request| {
                let fails =
                    request.command == command && seen.fetch_add(1, Ordering::Relaxed) < failures;
                fails.then(|| refusal(request, pdpb::ErrorType::Unknown, message))?
            });
            let result = match command {
                "PutMetadata" => client.pd().send(put.clone()).await.map(drop),
                "SetExternalTimestamp" => client.oracle().set_external(now).await,
                "AllocId" => client
                    .pd()
                    .send(pdpb::AllocIdRequest::default())
                    .await
                    .map(drop),
                _ => client.gc().safe_point().await.map(drop),
            };
            let found = result.as_ref().err().map(|error| error.is_temporary());
            assert_eq!(found, is_temporary, "{command}, {message}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_safe_point_in_the_future_is_forgotten_once_it_is_corrected() {
    let setup = Setup::with(GrpcCluster::builder().server_version("8.5.7")).await;
    let client = setup.client().await;
    let snapshot = client.snapshot().await.unwrap();
    for (safe_point, is_readable) in [(1_u64 << 62, false), (1, true)] {
        let put = meta_storagepb::PutRequest {
            key: "/tidb/store/gcworker/saved_safe_point".into(),
            value: safe_point.to_string().into(),
            ..Default::default()
        };
        client.pd().send(put).await.unwrap();
        sleep(secs(2)).await;
        assert_eq!(snapshot.get("k").await.is_ok(), is_readable);
    }
}
