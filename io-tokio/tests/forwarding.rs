//! Requests that one store forwards to another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_core::driver::{Endpoint, Io, Rpc, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_proto::kvrpcpb;
use tokio::task::JoinSet;

fn endpoint(cluster: &GrpcCluster, store: u64) -> Arc<Endpoint> {
    Endpoint::store(store, address(cluster, store))
}

/// Sends a request through the first store, and checks that `target` has served it.
async fn ask_through_first(cluster: &GrpcCluster, driver: &TokioDriver, target: u64) {
    let (on, first, to) = (
        shared(driver),
        endpoint(cluster, 1),
        endpoint(cluster, target),
    );
    let ask = Command::from(kvrpcpb::GetHealthFeedbackRequest::default());
    let mut rpc = Rpc::new(&to, &ask, within(driver, 10_000));
    rpc.via = (target != 1).then_some(&first);
    let answer = Io::new(&on, "forwarded").send(rpc).await;
    let Ok(Response::GetHealthFeedback(answer)) = answer else {
        panic!("{answer:?}");
    };
    assert_eq!(answer.health_feedback.map(|it| it.store_id), Some(target));
}

/// Checks that a store forwards a coprocessor stream to the leader only on request.
async fn check_streams(cluster: &GrpcCluster, driver: &TokioDriver) {
    let on = shared(driver);
    let io = Io::new(&on, "forwarded");
    let command = Command::CoprocessorStream(Default::default());
    let stream = to_leader(cluster, command, within(driver, 10_000));
    let leader = stream.rpc().to.store_id().unwrap();
    let other = endpoint(cluster, leader % 3 + 1);
    let mut astray = stream.rpc();
    astray.to = &other;
    for (rpc, is_served) in [
        (stream.rpc(), true),
        (astray, false),
        (stream.rpc().with_via(&other), true),
    ] {
        let responses: Vec<_> = io.open(rpc).await.unwrap().collect().await;
        let Some(Ok(Response::CoprocessorStream(first))) = responses.first() else {
            panic!("{responses:?}");
        };
        assert_eq!(first.region_error.is_none(), is_served, "{first:?}");
    }
}

/// The store id in a response shows that the target of the forwarding has served the request.
#[tokio::test]
async fn forward_metadata_by_batch_commands() {
    let cluster = serve().await;
    let driver = driver();
    for (streams, target) in [1, 2, 3].into_iter().enumerate() {
        for _ in 0..3 {
            ask_through_first(&cluster, &driver, target).await;
        }
        let stats = driver.stats();
        assert_eq!(stats.stores, streams + 1, "a stream for each target");
        assert_eq!(stats.answers, 3 * (streams as u64 + 1));
    }
    // Concurrent requests for different targets must not share a batch.
    let targets = [1, 2, 3, 2, 3, 3];
    join_all(targets.map(|target| ask_through_first(&cluster, &driver, target))).await;
    assert_eq!((driver.stats().stores, driver.stats().answers), (3, 9 + 6));
    check_streams(&cluster, &driver).await;
}

#[tokio::test]
async fn forward_metadata_by_unary_call() {
    let cluster = serve().await;
    let mut config = Config::default();
    (config.grpc.max_batch_size, config.grpc.connections) = (0, 1);
    let driver = TokioDriver::new(&config).unwrap();
    for target in [1, 1, 1, 2, 2, 2] {
        ask_through_first(&cluster, &driver, target).await;
    }
    let on = shared(&driver);
    let io = Io::new(&on, "forwarded");
    let deadline = within(&driver, 10_000);
    let swap = kvrpcpb::RawCasRequest {
        key: "k".into(),
        value: "v".into(),
        previous_not_exist: true,
        ..Default::default()
    };
    let swap = to_leader(&cluster, Command::from(swap), deadline);
    let leader = swap.rpc().to.store_id();
    let (other, _) = cluster
        .stores()
        .find(|(id, _)| Some(*id) != leader)
        .unwrap();
    let other = endpoint(&cluster, other);

    let mut astray = swap.rpc();
    astray.to = &other;
    let refused = io.send(astray).await;
    assert!(
        matches!(&refused, Ok(Response::RawCompareAndSwap(it)) if it.region_error.is_some()),
        "{refused:?}"
    );
    let forwarded = io.send(swap.rpc().with_via(&other)).await;
    assert!(
        matches!(&forwarded, Ok(Response::RawCompareAndSwap(it)) if it.succeed),
        "{forwarded:?}"
    );
    check_streams(&cluster, &driver).await;
    assert_eq!(driver.stats().frames, 0);
}

/// While stores restart at random, each request completes, and none is left in flight.
#[tokio::test(start_paused = true)]
async fn random_restart_store_and_forwarding() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let (first, second) = (endpoint(&cluster, 1), endpoint(&cluster, 2));
    let (stop, counts) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]),
    );
    let mut callers = JoinSet::new();
    for caller in 0..50 {
        let (driver, stop, counts) = (driver.clone(), stop.clone(), counts.clone());
        let (first, second) = (first.clone(), second.clone());
        callers.spawn(async move {
            let on = shared(&driver);
            let io = Io::new(&on, "caller");
            let ask = Command::from(kvrpcpb::GetHealthFeedbackRequest::default());
            while !stop.load(Ordering::Relaxed) {
                let deadline = within(&driver, 50);
                let rpc = match caller % 2 {
                    0 => Rpc::new(&first, &ask, deadline),
                    _ => Rpc::new(&second, &ask, deadline).with_via(&first),
                };
                let is_ok = match io.send(rpc).await {
                    Ok(_) => true,
                    Err(
                        TransportError::Connect { .. }
                        | TransportError::Broken { .. }
                        | TransportError::Deadline { .. },
                    ) => {
                        // Back off before the retry, as the core does.
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        false
                    }
                    Err(other) => panic!("{other:?}"),
                };
                counts[usize::from(is_ok)].fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let more = |is_ok: bool| {
        let counts = counts.clone();
        let goal = counts[usize::from(is_ok)].load(Ordering::Relaxed) + 100;
        move || counts[usize::from(is_ok)].load(Ordering::Relaxed) >= goal
    };
    for store in [1, 2, 1, 1, 2, 1] {
        eventually("requests are answered", more(true)).await;
        cluster.stop_store(store).await;
        eventually("requests fail", more(false)).await;
        cluster.start_store(store).await.unwrap();
    }
    eventually("requests are answered again", more(true)).await;
    stop.store(true, Ordering::Relaxed);
    callers.join_all().await;
    eventually("nothing is left", || {
        let stats = driver.stats();
        (stats.queued, stats.in_flight) == (0, 0)
    })
    .await;
}
