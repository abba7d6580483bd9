//! Timestamps over gRPC, from PD and from the microservice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::common::serve;
use crate::common::simulated::*;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::task::JoinSet;

#[tokio::test(start_paused = true)]
async fn timestamps_increase_across_switches_between_pd_and_the_microservice() {
    let network = Network::new();
    let cluster = GrpcCluster::builder()
        .network(&network)
        .stores(1)
        .pd_members(3);
    let cluster = cluster.start().await.unwrap();
    let allocate_at = |server: Option<usize>| {
        let service = server.map(|server| TsoService {
            primary: Some(server),
        });
        cluster.with(|cluster, now_ms| cluster.pd_mut().set_tso_service(now_ms, service));
    };
    allocate_at(Some(1));
    let client = config_on(&network)
        .connect(cluster.pd_endpoints())
        .await
        .unwrap();
    let (newest, is_over) = (
        Arc::new(AtomicU64::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let mut callers = JoinSet::new();
    for _ in 0..8 {
        let (client, newest, is_over) = (client.clone(), newest.clone(), is_over.clone());
        callers.spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                let before = newest.load(Ordering::SeqCst);
                let ts = client.current_timestamp().await.unwrap().as_u64();
                assert!(ts > before, "{ts} after {before}");
                newest.fetch_max(ts, Ordering::SeqCst);
            }
        });
    }
    client.current_timestamp().await.unwrap();
    // PD's leader is paused, so the requests must go directly to the primary TSO server.
    cluster.pause_pd(0, true);
    for _ in 0..3 {
        client.current_timestamp().await.unwrap();
    }
    cluster.pause_pd(0, false);
    for server in [Some(2), None, Some(0)] {
        allocate_at(server);
        client.current_timestamp().await.unwrap();
    }
    is_over.store(true, Ordering::Relaxed);
    while let Some(ended) = callers.join_next().await {
        ended.unwrap();
    }
}

/// The cached timestamp is never below one that a caller has received. (client-go:
/// `TestSetLastTSAlwaysPushTS`)
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn set_last_ts_always_push_ts() {
    let cluster = serve().await;
    let client = tikv::Config::default()
        .connect(cluster.pd_address().to_string())
        .await
        .unwrap();
    let mut callers = JoinSet::new();
    for client in std::iter::repeat_n(client, 100) {
        callers.spawn(async move {
            for _ in 0..20 {
                let granted = client.current_timestamp().await.unwrap();
                assert!(client.oracle().low_resolution().await.unwrap() >= granted);
            }
        });
    }
    callers.join_all().await;
}
