//! Dropping a future, and closing or dropping a driver, leaks no request, task or connection.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use futures_util::future::join_all;
use tikv::driver::TokioDriver;
use tikv_core::driver::{Io, TransportError, TsoRequest, Why};
use tikv_mock::network::Network;

/// Polls a future up to `times` times, then drops it.
async fn poll_and_drop<F: Future>(times: usize, future: F) {
    let mut future = Box::pin(future);
    for _ in 0..times {
        let is_ready = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_ready())).await;
        if is_ready {
            return;
        }
        tokio::task::yield_now().await;
    }
}

fn is_idle(driver: &TokioDriver) -> bool {
    let stats = driver.stats();
    stats.queued == 0
        && stats.in_flight == 0
        && stats.timestamps_pending == 0
        && stats.background == 0
}

fn alive_tasks() -> usize {
    tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks()
}

/// Many callers cancel requests on one stream. (client-go: TestBatchClientSendLoopPanic)
#[tokio::test(start_paused = true)]
async fn batch_client_send_loop_panic() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let get = || to_leader(&cluster, raw_get("k"), within(&driver, 10_000));
    let completed = AtomicUsize::new(0);
    let dropped = AtomicUsize::new(0);
    let run_caller = async |caller: u32| {
        for round in 0..20 {
            let timeout = ROUND_TRIP * ((caller + round) % 5 + 1) / 2;
            let count = match tokio::time::timeout(timeout, send(&driver, get())).await {
                Ok(response) => {
                    assert_eq!(value(response), None);
                    &completed
                }
                Err(_) => &dropped,
            };
            count.fetch_add(1, Ordering::Relaxed);
        }
    };

    join_all((0..100).map(&run_caller)).await;
    assert!(completed.into_inner() > 0 && dropped.into_inner() > 0);
    eventually("nothing is queued or in flight", || is_idle(&driver)).await;
    assert_eq!(value(send(&driver, get()).await), None);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_future_at_any_point_leaks_no_request() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let url = cluster.pd_address().to_string();
    for point in 0..200 {
        let deadline = within(&driver, 10_000);
        let gets: Vec<_> = (0..3)
            .map(|_| to_leader(&cluster, raw_get("k"), deadline))
            .collect();
        let members = to_pd(&url, get_members(), deadline);
        let request = TsoRequest {
            url: url.as_str().into(),
            cluster_id: 1,
            group: None,
            deadline,
        };
        let until = within(&driver, 1);
        let shared_driver = shared(&driver);
        let io = Io::new(&shared_driver, "all");
        let all = async {
            join_all(gets.iter().map(|get| io.send(get.rpc()))).await;
            io.timestamp(&request).await.unwrap();
            io.sleep_until(until, Why::CallerDeadline).await;
            io.send(members.rpc()).await.unwrap();
        };

        // Virtual time does not advance during polls, so vary both the time and the number of polls
        // before the drop.
        let mut all = Box::pin(all);
        if tokio::time::timeout(Duration::from_millis(point / 10), &mut all)
            .await
            .is_err()
        {
            poll_and_drop(point as usize % 10, all).await;
        }
    }
    eventually("nothing is queued or in flight", || is_idle(&driver)).await;
    let get = to_leader(&cluster, raw_get("k"), within(&driver, 10_000));
    assert_eq!(value(send(&driver, get).await), None);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_request_removes_it_from_the_queue() {
    let network = Network::new();
    let driver = driver_on(&network);
    let unresponsive = unresponsive_server_on(&network);
    for polls in 0..4 {
        let rpc = to_address(&unresponsive, within(&driver, 60_000));
        poll_and_drop(polls, send(&driver, rpc)).await;
    }
    let stats = driver.stats();
    assert_eq!(stats.queued, 0, "{stats:?}");
}

#[tokio::test]
async fn closing_the_driver_stops_all_tasks_and_fails_later_requests() {
    let cluster = serve().await;
    let driver = driver();
    let shared_driver = shared(&driver);
    let ended = Arc::new(AtomicUsize::new(0));
    for millis in [60_000, 120_000] {
        let ended = ended.clone();
        let until = within(&driver, millis);
        Io::new(&shared_driver, "parent").spawn("sleeper", move |io| async move {
            io.sleep_until(until, Why::Heartbeat).await;
            ended.fetch_add(1, Ordering::Relaxed);
        });
    }
    let get = to_leader(&cluster, raw_get("k"), within(&driver, 10_000));
    assert_eq!(value(send(&driver, get).await), None);

    driver.close().await;
    assert_eq!(ended.load(Ordering::Relaxed), 0, "no sleep ends early");
    let stats = driver.stats();
    assert_eq!(
        (stats.stores, stats.tasks, stats.background),
        (0, 0, 0),
        "{stats:?}"
    );

    let deadline = within(&driver, 10_000);
    let url = cluster.pd_address().to_string();
    let unsent = TransportError::Closed { sent: false };
    let get = to_leader(&cluster, raw_get("k"), deadline);
    assert_eq!(send(&driver, get).await.unwrap_err(), unsent);
    let members = to_pd(&url, get_members(), deadline);
    assert_eq!(send(&driver, members).await.unwrap_err(), unsent);
    assert_eq!(
        timestamp(&driver, &url, deadline).await.unwrap_err(),
        unsent
    );
    driver.close().await;
}

#[tokio::test(start_paused = true)]
async fn closing_the_driver_fails_requests_in_flight() {
    let network = Network::new();
    let driver = driver_on(&network);
    let unresponsive = unresponsive_server_on(&network);
    let waiting: Vec<_> = (0..3)
        .map(|n| {
            let driver = driver.clone();
            let unresponsive = unresponsive.clone();
            tokio::spawn(async move {
                let deadline = within(&driver, 60_000);
                match n {
                    0 => send(&driver, to_address(&unresponsive, deadline))
                        .await
                        .map(drop),
                    1 => timestamp(&driver, &unresponsive, deadline).await.map(drop),
                    _ => send(&driver, to_pd(&unresponsive, get_members(), deadline))
                        .await
                        .map(drop),
                }
            })
        })
        .collect();
    eventually("a request and a timestamp are pending", || {
        let stats = driver.stats();
        stats.in_flight == 1 && stats.timestamps_pending == 1
    })
    .await;
    // A timestamp also counts as pending while it waits for its connection.
    tokio::time::sleep(2 * ROUND_TRIP).await;
    driver.close().await;
    for request in waiting {
        let error = request.await.unwrap().unwrap_err();
        assert_eq!(error, TransportError::Closed { sent: true });
    }
}

#[tokio::test(start_paused = true)]
async fn error_halfway_in_new_kv_store() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let before = alive_tasks();
    let mut config = config_on(&network);

    // The first endpoint is a store instead of PD. The second refuses connections.
    for endpoint in [address(&cluster, 1).to_string(), nowhere_on(&network)] {
        config.clone().connect(endpoint).await.unwrap_err();
        eventually("no task of the client is left", || alive_tasks() == before).await;
    }

    // As in client-go's test, this fails after PD has responded.
    config.keyspace = Some("missing".into());
    config.connect(cluster.pd_endpoints()).await.unwrap_err();
    eventually("no task of the client is left", || alive_tasks() == before).await;
}

#[tokio::test]
async fn when_the_last_clone_is_dropped_every_task_stops() {
    let cluster = serve().await;
    let get = |driver: &TokioDriver| to_leader(&cluster, raw_get("k"), within(driver, 10_000));
    let before = alive_tasks();
    let driver = driver();
    send(&driver, get(&driver)).await.unwrap();
    timestamp(
        &driver,
        &cluster.pd_address().to_string(),
        within(&driver, 10_000),
    )
    .await
    .unwrap();
    let until = within(&driver, 60_000);
    let shared_driver = shared(&driver);
    Io::new(&shared_driver, "parent").spawn("sleeper", move |io| async move {
        io.sleep_until(until, Why::Heartbeat).await;
    });

    let clone = driver.clone();
    drop(driver);
    send(&clone, get(&clone)).await.unwrap();
    assert!(alive_tasks() > before);
    drop((clone, shared_driver));
    eventually("no task of the driver is left", || alive_tasks() == before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_all_threads_are_counted_and_fail_when_the_driver_closes() {
    const THREADS: usize = 16;
    let driver = driver();
    let (unresponsive, _task) = unresponsive_server().await;
    let start = |_| {
        let driver = driver.clone();
        let request = to_address(&unresponsive, within(&driver, 60_000));
        tokio::task::spawn_blocking(move || futures_executor::block_on(send(&driver, request)))
    };
    let waiting: Vec<_> = (0..THREADS).map(start).collect();
    eventually("all are sent", || driver.stats().in_flight == THREADS).await;
    assert_eq!(driver.stats().stores, 1);
    driver.close().await;
    for result in join_all(waiting).await {
        assert_eq!(
            result.unwrap().unwrap_err(),
            TransportError::Closed { sent: true }
        );
    }
}

/// Background work, such as the load of a region, stops before the connections to PD are closed.
/// (client-go: TestKVStoreCloseCheckRegionCacheClosedBeforePDClose)
#[tokio::test(start_paused = true)]
async fn region_cache_is_closed_before_pd() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let config = tikv_core::ProtocolConfig::default();
    let shared_driver = shared(&driver);
    let client =
        tikv::TransactionClient::connect_on(shared_driver.clone(), cluster.pd_endpoints(), config);
    let client = client.await.unwrap();
    let regions = client.regions();
    client.snapshot().await.unwrap().get("k").await.unwrap();
    regions.invalidate(&regions.locate("k").await.unwrap());

    cluster.pause_pd(0, true);
    let load = tokio::spawn(async move { regions.locate("k").await });
    tokio::time::sleep(ROUND_TRIP * 2).await;
    assert!(!load.is_finished() && driver.stats().background > 0);

    // This task waits for PD as the load does, and would see its connection close.
    let url = cluster.pd_address().to_string();
    let members = to_pd(&url, get_members(), within(&driver, 60_000));
    let outcomes = Arc::new(AtomicUsize::new(0));
    let seen = outcomes.clone();
    Io::new(&shared_driver, "parent").spawn("witness", move |io| async move {
        let _ = io.send(members.rpc()).await;
        seen.fetch_add(1, Ordering::Relaxed);
    });
    tokio::time::sleep(ROUND_TRIP * 2).await;

    let connections = network.connections_made(cluster.pd_address());
    client.close(Duration::ZERO).await;
    driver.close().await;
    assert_eq!(load.await.unwrap().unwrap_err(), tikv::Error::Closed);

    cluster.pause_pd(0, false);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(outcomes.load(Ordering::Relaxed), 0);
    let stats = driver.stats();
    assert_eq!((stats.tasks, stats.background), (0, 0), "{stats:?}");
    assert_eq!(network.connections_made(cluster.pd_address()), connections);
    assert_eq!(network.connections_open(), 0);
}
