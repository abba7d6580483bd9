//! Each kind of driver action, against a mock cluster over gRPC.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_core::driver::{Driver, Endpoint, Io, Rpc, TransportError, Why};
use tikv_core::wire::{Command, Response};
use tikv_mock::network::Network;
use tikv_proto::kvrpcpb;
use tikv_proto::resource_manager::{TokenBucketRequest, TokenBucketsRequest};
use tokio::time::Instant;

#[tokio::test]
async fn a_batched_get_returns_the_value_of_a_batched_put() {
    let cluster = serve().await;
    let driver = driver();
    let deadline = within(&driver, 10_000);
    let put = to_leader(&cluster, raw_put("k", "v"), deadline);
    assert!(matches!(send(&driver, put).await, Ok(Response::RawPut(_))));
    let get = |key| send(&driver, to_leader(&cluster, raw_get(key), deadline));
    assert_eq!(value(get("k").await).as_deref(), Some("v"));
    assert_eq!(value(get("other").await), None);
    let stats = driver.stats();
    assert_eq!(
        (stats.requests, stats.answers, stats.in_flight, stats.queued),
        (3, 3, 0, 0)
    );
}

#[tokio::test]
async fn a_request_that_cannot_be_batched_is_sent_as_a_unary_call() {
    let cluster = serve().await;
    let driver = driver();
    let deadline = within(&driver, 10_000);
    let swap = kvrpcpb::RawCasRequest {
        key: "k".into(),
        value: "v".into(),
        previous_not_exist: true,
        ..Default::default()
    };
    let answer = send(&driver, to_leader(&cluster, Command::from(swap), deadline)).await;
    let Ok(Response::RawCompareAndSwap(answer)) = answer else {
        panic!("{answer:?}")
    };
    assert!(answer.succeed);
    let get = to_leader(&cluster, raw_get("k"), deadline);
    assert_eq!(value(send(&driver, get).await).as_deref(), Some("v"));

    for url in [
        cluster.pd_address().to_string(),
        format!("http://{}", cluster.pd_address()),
    ] {
        let answer = send(&driver, to_pd(&url, get_members(), deadline)).await;
        let Ok(Response::GetMembers(answer)) = answer else {
            panic!("{answer:?}")
        };
        let urls = &answer.leader.unwrap().client_urls;
        assert_eq!(*urls, [format!("http://{}", cluster.pd_address())]);
    }
}

#[tokio::test]
async fn send_supports_a_streaming_method_with_one_request_and_one_response() {
    let cluster = serve().await;
    let driver = driver();
    let request = TokenBucketsRequest {
        requests: vec![TokenBucketRequest {
            resource_group_name: "default".into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let command = Command::AcquireTokenBuckets(request);
    let pd = cluster.pd_address().to_string();
    let answer = send(&driver, to_pd(&pd, command, within(&driver, 10_000))).await;
    let Ok(Response::AcquireTokenBuckets(answer)) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!(answer.responses[0].resource_group_name, "default");
}

#[tokio::test(start_paused = true)]
async fn a_request_with_a_proxy_is_forwarded_to_its_target() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let deadline = within(&driver, 10_000);
    let put = to_leader(&cluster, raw_put("k", "v"), deadline);
    let io = shared(&driver);
    let io = Io::new(&io, "forwarded");
    let leader = put.rpc().to.store_id();
    let (other, _) = cluster
        .stores()
        .find(|(id, _)| Some(*id) != leader)
        .unwrap();
    let other = Endpoint::store(other, address(&cluster, other));
    let answer = io.send(put.rpc().with_via(&other)).await;
    assert!(matches!(answer, Ok(Response::RawPut(put)) if put.region_error.is_none()));
    // A member of PD forwards requests to PD.
    let url = format!("http://{}", cluster.pd_address());
    let (pd, members) = (Endpoint::pd(url.as_str()), get_members());
    let answer = io
        .send(Rpc::new(&pd, &members, deadline).with_via(&pd))
        .await;
    assert!(matches!(answer, Ok(Response::GetMembers(_))), "{answer:?}");

    let gone = to_address(&nowhere_on(&network), deadline);
    let refused = io.send(gone.rpc().with_via(&other)).await.unwrap_err();
    assert!(
        refused.to_string().contains("can't be reached"),
        "{refused}"
    );
}

#[tokio::test(start_paused = true)]
async fn opening_a_stream_returns_its_responses_or_a_connect_error() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let deadline = within(&driver, 10_000);
    let io = shared(&driver);
    let io = Io::new(&io, "stream");
    let command = Command::CoprocessorStream(Default::default());
    let request = to_leader(&cluster, command.clone(), deadline);
    let responses: Vec<_> = io.open(request.rpc()).await.unwrap().collect().await;
    assert!(!responses.is_empty());
    for response in responses {
        assert!(
            matches!(response, Ok(Response::CoprocessorStream(_))),
            "{response:?}"
        );
    }

    let gone = Endpoint::store(1, nowhere_on(&network));
    let refused = io.open(Rpc::new(&gone, &command, deadline)).await;
    assert!(
        matches!(refused, Err(TransportError::Connect { .. })),
        "{refused:?}"
    );
}

#[tokio::test]
async fn stream_first_recv_error_closes_lease() {
    let cluster = serve().await;
    let driver = driver();
    let deadline = within(&driver, 60_000);
    let io = shared(&driver);
    let io = Io::new(&io, "stream");
    // PD implements none of these methods.
    let pd = cluster.pd_address().to_string();
    send(&driver, to_pd(&pd, get_members(), deadline))
        .await
        .unwrap();
    let tasks = driver.stats().tasks;
    for command in [
        Command::CoprocessorStream(Default::default()),
        Command::BatchCoprocessor(Default::default()),
        Command::EstablishMppConnection(Default::default()),
    ] {
        let opened = io.open(to_pd(&pd, command, deadline).rpc()).await;
        let error = opened.unwrap_err();
        assert!(
            matches!(error, TransportError::Status { code: 12, .. }),
            "{error}"
        );
        let is_released = || driver.stats().tasks == tasks;
        eventually("the call holds nothing", is_released).await;
    }
}

#[tokio::test]
async fn one_operation_may_have_many_requests_in_flight() {
    let cluster = serve().await;
    let driver = driver();
    let deadline = within(&driver, 10_000);
    let puts: Vec<_> = (0..1000)
        .map(|n| {
            to_leader(
                &cluster,
                raw_put(&format!("k{n}"), &format!("v{n}")),
                deadline,
            )
        })
        .collect();
    let gets: Vec<_> = (0..1000)
        .map(|n| to_leader(&cluster, raw_get(&format!("k{n}")), deadline))
        .collect();
    let on = shared(&driver);
    let io = Io::new(&on, "all");
    for answer in join_all(puts.iter().map(|put| io.send(put.rpc()))).await {
        assert!(matches!(answer, Ok(Response::RawPut(_))), "{answer:?}");
    }
    let answers = join_all(gets.iter().map(|get| io.send(get.rpc()))).await;
    for (n, answer) in answers.into_iter().enumerate() {
        assert_eq!(value(answer), Some(format!("v{n}")));
    }
    let stats = driver.stats();
    assert!(
        stats.frames < stats.requests / 4,
        "frames grow under load: {stats:?}"
    );
}

#[tokio::test]
async fn concurrent_timestamps_are_unique_and_increase() {
    let cluster = serve().await;
    let driver = driver();
    let url = cluster.pd_address().to_string();
    let deadline = within(&driver, 10_000);
    let many = || join_all((0..200).map(|_| timestamp(&driver, &url, deadline)));
    let first: BTreeSet<_> = many().await.into_iter().map(Result::unwrap).collect();
    let second: BTreeSet<_> = many().await.into_iter().map(Result::unwrap).collect();
    assert_eq!((first.len(), second.len()), (200, 200));
    assert!(first.last() < second.first());
    assert_eq!(driver.stats().timestamps_pending, 0);
}

#[tokio::test(start_paused = true)]
async fn a_spawned_task_sleeps_until_its_deadline_and_then_completes() {
    let network = Network::new();
    let driver = driver_on(&network);
    let done = Arc::new(AtomicBool::new(false));
    let until = within(&driver, 20);
    let seen = done.clone();
    let on = shared(&driver);
    Io::new(&on, "parent").spawn("child", move |io| async move {
        io.sleep_until(until, Why::CallerDeadline).await;
        seen.store(true, Ordering::Release);
    });
    assert!(!done.load(Ordering::Acquire));
    assert_eq!(driver.stats().background, 1);
    eventually("the spawned operation ends", || {
        done.load(Ordering::Acquire)
    })
    .await;
    assert!((until..=until + Duration::from_millis(1)).contains(&driver.now()));
    eventually("and is forgotten", || driver.stats().background == 0).await;
}

#[tokio::test]
async fn a_pd_request_to_a_store_fails_with_unimplemented() {
    let cluster = serve().await;
    let driver = driver();
    // Send a PD request to a store.
    let rpc = to_pd(
        &address(&cluster, 1),
        get_members(),
        within(&driver, 10_000),
    );
    let error = send(&driver, rpc).await.unwrap_err();
    assert!(
        matches!(error, TransportError::Status { code: 12, .. }),
        "{error}"
    );
}

#[test]
fn actions_complete_when_polled_outside_of_tokio() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let (cluster, driver) = runtime.block_on(async { (serve().await, driver()) });
    let deadline = driver.now() + Duration::from_secs(10);
    let url = cluster.pd_address().to_string();
    let get = to_leader(&cluster, raw_get("k"), deadline);
    let until = driver.now() + Duration::from_millis(2);
    let all = async {
        let on = shared(&driver);
        let io = Io::new(&on, "all");
        io.sleep_until(until, Why::CallerDeadline).await;
        io.send(to_pd(&url, get_members(), deadline).rpc()).await?;
        io.send(get.rpc()).await
    };
    assert_eq!(value(futures_executor::block_on(all)), None);
}

#[tokio::test(start_paused = true)]
async fn keepalive_pings_end_a_stream_whose_packets_are_lost() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let mut config = config_on(&network);
    config.grpc.connections = 1;
    // Without a user timeout, as on other systems than Linux, only pings show the loss.
    let sockets = network.clone();
    config.connector = tikv::Connector::new(move |to| sockets.connect(to.address(), None));
    let driver = TokioDriver::new(&config).unwrap();
    let put = |value: &str| {
        let request = to_leader(&cluster, raw_put("k", value), within(&driver, 30_000));
        send(&driver, request)
    };
    put("short").await.unwrap();
    network.partition(address(&cluster, 1));
    let began = Instant::now();
    let error = put(&"v".repeat(1 << 16)).await.unwrap_err();
    assert!(
        matches!(error, TransportError::Broken { sent: true, .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("ping"), "{error}");
    let limit = config.grpc.keepalive_interval + config.grpc.keepalive_timeout;
    assert_eq!(began.elapsed(), limit);
}

#[tokio::test]
async fn no_more_requests_are_in_flight_than_allowed() {
    let cluster = serve().await;
    let mut config = Config::default();
    (config.grpc.connections, config.grpc.max_in_flight) = (1, Some(2));
    let driver = TokioDriver::new(&config).unwrap();
    cluster.pause_store(1);
    let deadline = within(&driver, 10_000);
    let gets = (0..10).map(|_| send(&driver, to_leader(&cluster, raw_get("k"), deadline)));
    let held = async {
        let is_full = || {
            let stats = driver.stats();
            (stats.in_flight, stats.queued) == (2, 8)
        };
        eventually("the others wait", is_full).await;
        cluster.resume_store(1);
    };
    let (answers, ()) = tokio::join!(join_all(gets), held);
    assert!(answers.into_iter().all(|answer| value(answer).is_none()));
}

#[tokio::test(start_paused = true)]
async fn closing_idle_connections_keeps_the_totals() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let (driver, idle_timeout) = (driver_on(&network), config_on(&network).grpc.idle_timeout);
    for sent in 1..=3 {
        let get = to_leader(&cluster, raw_get("k"), within(&driver, 10_000));
        send(&driver, get).await.unwrap();
        tokio::time::sleep(idle_timeout + ROUND_TRIP).await;
        let stats = driver.stats();
        assert_eq!(stats.stores, 0);
        let totals = (stats.frames, stats.requests, stats.answers);
        assert_eq!(totals, (sent, sent, sent));
    }
}

#[tokio::test]
async fn dropping_a_request_in_flight_lets_a_queued_one_be_sent() {
    let cluster = serve().await;
    let mut config = Config::default();
    (config.grpc.connections, config.grpc.max_in_flight) = (1, Some(1));
    let driver = TokioDriver::new(&config).unwrap();
    cluster.pause_store(1);
    let deadline = within(&driver, 10_000);
    let get = || send(&driver, to_leader(&cluster, raw_get("k"), deadline));
    let count = || (driver.stats().in_flight, driver.stats().queued);

    let (mut first, mut second) = (Box::pin(get()), Box::pin(get()));
    tokio::select! {
        // Poll in order, so that `first` is the request in flight.
        biased;
        answer = &mut first => panic!("the store is paused: {answer:?}"),
        answer = &mut second => panic!("the store is paused: {answer:?}"),
        () = eventually("one is sent", || count() == (1, 1)) => {}
    }
    drop(first);
    // No response or new request wakes the writer here, so the drop must do it.
    tokio::select! {
        answer = &mut second => panic!("the store is paused: {answer:?}"),
        () = eventually("the other is sent", || count() == (2, 0)) => {}
    }
    cluster.resume_store(1);
    assert_eq!(value(second.await), None);
}
