//! Servers that refuse connections, do not respond, or stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use futures_util::FutureExt;
use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_core::driver::{Driver, TransportError};
use tikv_core::wire::Response;
use tikv_mock::network::Network;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Checks that a store, PD and the oracle at this address refuse connections. Each request has its own driver, because
/// a driver backs off after a failed attempt.
async fn assert_refused(config: &Config, nowhere: &str) {
    let [store, pd, oracle] = [(); 3].map(|()| TokioDriver::new(config).unwrap());
    let (store, pd, oracle) = tokio::join!(
        send(&store, to_address(nowhere, within(&store, 10_000))),
        send(&pd, to_pd(nowhere, get_members(), within(&pd, 10_000))),
        timestamp(&oracle, nowhere, within(&oracle, 10_000)),
    );
    for error in [store.unwrap_err(), pd.unwrap_err(), oracle.unwrap_err()] {
        assert!(matches!(error, TransportError::Connect { .. }), "{error:?}");
        assert!(!error.may_have_been_sent());
        assert!(error.to_string().contains(nowhere), "{error}");
        assert!(error.to_string().contains("refused"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_fails_the_request_after_one_round_trip() {
    let network = Network::new();
    let began = Instant::now();
    assert_refused(&config_on(&network), &nowhere_on(&network)).await;
    assert_eq!(began.elapsed(), ROUND_TRIP);
}

#[tokio::test]
async fn a_refused_socket_is_named_with_its_cause() {
    let (nowhere, _socket) = nowhere();
    assert_refused(&Config::default(), &nowhere).await;
}

#[tokio::test(start_paused = true)]
async fn an_invalid_address_fails_with_an_address_error() {
    let network = Network::new();
    let driver = driver_on(&network);
    for nonsense in ["", "a b", "http://"] {
        let rpc = to_pd(nonsense, get_members(), within(&driver, 10_000));
        let error = send(&driver, rpc).await.unwrap_err();
        assert!(matches!(error, TransportError::Address { .. }), "{error:?}");
    }
    let rpc = to_pd(
        &format!("https://{}", nowhere_on(&network)),
        get_members(),
        within(&driver, 10_000),
    );
    let error = send(&driver, rpc).await.unwrap_err();
    assert!(error.to_string().contains("TLS"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn requests_to_an_unresponsive_server_fail_at_their_deadline() {
    let network = Network::new();
    let driver = driver_on(&network);
    let unresponsive = unresponsive_server_on(&network);
    let began = Instant::now();
    let deadline = within(&driver, 100);
    let (store, pd, look_up, oracle) = tokio::join!(
        send(&driver, to_address(&unresponsive, deadline)),
        send(&driver, to_pd(&unresponsive, get_members(), deadline)),
        send(&driver, to_pd(&unresponsive, get_region("k"), deadline)),
        timestamp(&driver, &unresponsive, deadline),
    );
    let oracle = oracle.map(|_| Response::GetMembers(Default::default()));
    for answer in [store, pd, look_up, oracle] {
        let error = answer.unwrap_err();
        assert!(
            matches!(error, TransportError::Deadline { sent: true, .. }),
            "{error:?}"
        );
        assert!(error.to_string().contains(&unresponsive), "{error}");
    }
    assert_eq!(began.elapsed(), Duration::from_millis(100));
    assert_eq!(driver.stats().queued, 0);
}

/// A tunnel accepts a connection before it has reached the server.
#[tokio::test(start_paused = true)]
async fn nothing_is_sent_to_a_server_that_accepts_and_stays_silent() {
    let network = Network::new();
    let connect_timeout = config_on(&network).grpc.connect_timeout;
    // The deadline passes before the attempt to connect ends, or after it.
    for timeout in [connect_timeout / 2, connect_timeout * 2] {
        let (driver, silent) = (driver_on(&network), greet_on(&network, b""));
        let (began, deadline) = (Instant::now(), driver.now() + timeout);
        let (store, pd, look_up, oracle) = tokio::join!(
            send(&driver, to_address(&silent, deadline)),
            send(&driver, to_pd(&silent, get_members(), deadline)),
            send(&driver, to_pd(&silent, get_region("k"), deadline)),
            timestamp(&driver, &silent, deadline),
        );
        assert_eq!(began.elapsed(), timeout.min(connect_timeout));
        for error in [store.err(), pd.err(), look_up.err(), oracle.err()] {
            let error = error.unwrap();
            assert!(!error.may_have_been_sent(), "{error:?}");
            let text = error.to_string();
            assert!(text.contains(&silent), "{text}");
            match error {
                TransportError::Deadline { .. } => assert!(timeout < connect_timeout, "{text}"),
                TransportError::Connect { .. } => assert!(text.contains("sent nothing"), "{text}"),
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn a_deadline_that_has_passed_sends_nothing() {
    let cluster = serve().await;
    let driver = driver();
    let rpc = to_leader(&cluster, raw_put("k", "v"), driver.now());
    let error = send(&driver, rpc).await.unwrap_err();
    assert!(
        matches!(error, TransportError::Deadline { sent: false, .. }),
        "{error:?}"
    );
    assert_eq!(driver.stats().requests, 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_times_out_on_time_behind_one_with_a_later_deadline() {
    let network = Network::new();
    let driver = driver_on(&network);
    let unresponsive = unresponsive_server_on(&network);
    let get = async |millis| {
        let began = Instant::now();
        let outcome = send(&driver, to_address(&unresponsive, within(&driver, millis))).await;
        assert_eq!(began.elapsed(), Duration::from_millis(millis));
        outcome
    };
    let earlier = async {
        eventually("the first is sent", || driver.stats().in_flight == 1).await;
        let (second, third) = tokio::join!(get(100), get(50));
        for error in [second.unwrap_err(), third.unwrap_err()] {
            assert!(
                matches!(error, TransportError::Deadline { .. }),
                "{error:?}"
            );
        }
    };
    tokio::select! {
        answer = get(60_000) => panic!("the first has time left: {answer:?}"),
        () = earlier => {}
    }
}

#[tokio::test(start_paused = true)]
async fn requests_succeed_again_after_their_store_restarts() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let (stop, succeeded, failed) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicUsize::new(0)),
        Arc::new(AtomicUsize::new(0)),
    );
    let mut callers = JoinSet::new();
    for _ in 0..64 {
        let (cluster, driver) = (cluster.clone(), driver.clone());
        let (stop, succeeded, failed) = (stop.clone(), succeeded.clone(), failed.clone());
        callers.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let rpc = to_leader(&cluster, raw_get("k"), within(&driver, 5_000));
                match send(&driver, rpc).await {
                    Ok(Response::RawGet(_)) => succeeded.fetch_add(1, Ordering::Relaxed),
                    Ok(other) => panic!("{other:?}"),
                    Err(TransportError::Deadline { .. }) => panic!("a broken stream fails at once"),
                    Err(_) => {
                        // Back off before the retry, as the core does.
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        failed.fetch_add(1, Ordering::Relaxed)
                    }
                };
            }
        });
    }
    let progress = |counter: &Arc<AtomicUsize>| {
        let (counter, goal) = (counter.clone(), counter.load(Ordering::Relaxed) + 200);
        move || counter.load(Ordering::Relaxed) >= goal
    };
    for _ in 0..3 {
        eventually("requests are answered", progress(&succeeded)).await;
        cluster.stop_store(1).await;
        eventually("requests fail", progress(&failed)).await;
        cluster.start_store(1).await.unwrap();
        eventually("requests are answered again", progress(&succeeded)).await;
    }
    stop.store(true, Ordering::Relaxed);
    callers.join_all().await;
    let stats = driver.stats();
    assert_eq!((stats.queued, stats.in_flight), (0, 0), "{stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_all_workers_fail_when_their_store_is_killed() {
    for _ in 0..3 {
        let (cluster, driver) = (serve().await, driver());
        let mut callers = JoinSet::new();
        for _ in 0..64 {
            let get = to_leader(&cluster, raw_get("k"), driver.now() + PATIENCE);
            let driver = driver.clone();
            callers.spawn(async move {
                loop {
                    if let Err(error) = send(&driver, get.clone()).await {
                        return error;
                    }
                }
            });
        }
        eventually("requests are answered", || driver.stats().answers > 200).await;
        cluster.stop_store(1).await;
        for error in callers.join_all().await {
            assert!(
                !matches!(error, TransportError::Deadline { .. }),
                "{error:?}"
            );
        }
        let stats = driver.stats();
        assert_eq!((stats.queued, stats.in_flight), (0, 0), "{stats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn timestamp_requests_succeed_again_after_pd_restarts() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let url = cluster.pd_address().to_string();
    let first = timestamp(&driver, &url, within(&driver, 5_000))
        .await
        .unwrap();
    cluster.stop_pd().await;
    let error = timestamp(&driver, &url, within(&driver, 5_000))
        .await
        .unwrap_err();
    assert!(
        !matches!(error, TransportError::Deadline { .. }),
        "{error:?}"
    );
    cluster.start_pd().await.unwrap();
    let second = timestamp(&driver, &url, within(&driver, 5_000))
        .await
        .unwrap();
    assert!(second > first);
}

#[tokio::test(start_paused = true)]
async fn a_look_up_ends_at_its_deadline_if_pd_hangs() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let driver = driver_on(&network);
    let url = cluster.pd_address().to_string();
    let look_up = |ms| send(&driver, to_pd(&url, get_region("k"), within(&driver, ms)));
    look_up(5_000).await.unwrap();
    cluster.pause_pd(0, true);
    let began = Instant::now();
    let error = look_up(100).await.unwrap_err();
    assert_eq!(began.elapsed(), Duration::from_millis(100));
    assert!(
        matches!(error, TransportError::Deadline { sent: true, .. }),
        "{error:?}"
    );
    cluster.pause_pd(0, false);
    look_up(5_000).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn idle_connections_close_and_open_again() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let (driver, idle_timeout) = (driver_on(&network), config_on(&network).grpc.idle_timeout);
    let url = cluster.pd_address().to_string();
    for _ in 0..3 {
        let deadline = within(&driver, 5_000);
        let get = to_leader(&cluster, raw_get("k"), deadline);
        let mut get = Box::pin(send(&driver, get));
        assert!(get.as_mut().now_or_never().is_none());
        assert_eq!(driver.stats().stores, 1);
        assert_eq!(value(get.await), None);
        timestamp(&driver, &url, deadline).await.unwrap();
        let look_up = to_pd(&url, get_region("k"), deadline);
        send(&driver, look_up).await.unwrap();
        tokio::time::sleep(idle_timeout - 10 * ROUND_TRIP).await;
        assert_eq!(driver.stats().stores, 1);
        tokio::time::sleep(11 * ROUND_TRIP).await;
        let stats = driver.stats();
        assert_eq!((stats.stores, stats.tasks), (0, 0), "{stats:?}");
        assert_eq!(network.connections_open(), 0);
    }
}
