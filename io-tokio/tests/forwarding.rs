//! Requests that reach their store through another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use futures_util::StreamExt;
use tikv_core::driver::{Endpoint, Io, Rpc, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_proto::kvrpcpb;
use tokio::task::JoinSet;

fn endpoint(cluster: &GrpcCluster, store: u64) -> Arc<Endpoint> {
    Endpoint::store(store, address(cluster, store))
}

/// Only the store to which a request is forwarded answers with its own id.
#[tokio::test]
async fn forward_metadata_by_batch_commands() {
    let cluster = serve().await;
    let driver = driver();
    let on = shared(&driver);
    let io = Io::new(&on, "forwarded");
    let ask = Command::from(kvrpcpb::GetHealthFeedbackRequest::default());
    let first = endpoint(&cluster, 1);
    for (streams, target) in [1, 2, 3].into_iter().enumerate() {
        let to = endpoint(&cluster, target);
        for _ in 0..3 {
            let mut rpc = Rpc::new(&to, &ask, within(&driver, 10_000));
            rpc.via = (target != 1).then_some(&first);
            let answer = io.send(rpc).await;
            let Ok(Response::GetHealthFeedback(answer)) = answer else {
                panic!("{answer:?}");
            };
            assert_eq!(answer.health_feedback.map(|it| it.store_id), Some(target));
        }
        let stats = driver.stats();
        assert_eq!(stats.stores, streams + 1, "a stream for each target");
        assert_eq!(stats.answers, 3 * (streams as u64 + 1));
    }
}

#[tokio::test]
async fn forward_metadata_by_unary_call() {
    let cluster = serve().await;
    let driver = driver();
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
    let stream = to_leader(
        &cluster,
        Command::CoprocessorStream(Default::default()),
        deadline,
    );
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
    let responses = io.open(stream.rpc().with_via(&other)).await.unwrap();
    assert!(responses.count().await > 0);
    assert_eq!(driver.stats().frames, 0);
}

/// Whatever happens to the stores, each request ends, and nothing is left in flight.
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
                        // What the core does, too: it waits before it tries again.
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
