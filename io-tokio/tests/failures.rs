//! Servers that are not there, do not answer, or go away.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::common::*;
use futures_util::FutureExt;
use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_core::driver::{Driver, TransportError};
use tikv_core::wire::Response;
use tokio::task::JoinSet;

#[tokio::test]
async fn an_address_where_nobody_listens_is_an_error_at_once() {
    let driver = driver();
    let nowhere = nowhere();
    let began = Instant::now();
    let deadline = within(&driver, 10_000);
    for operation in [
        to_address(&nowhere, deadline),
        to_pd(&nowhere, get_members(), deadline),
    ] {
        let error = send(&driver, operation).await.unwrap_err();
        assert!(matches!(error, TransportError::Connect { .. }), "{error:?}");
        assert!(!error.may_have_been_sent());
        assert!(error.to_string().contains(&nowhere), "{error}");
        assert!(error.to_string().contains("refused"), "{error}");
    }
    let error = timestamp(&driver, &nowhere, deadline).await.unwrap_err();
    assert!(matches!(error, TransportError::Connect { .. }), "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(2));
}

#[tokio::test]
async fn what_is_no_address_is_an_error_that_says_so() {
    let driver = driver();
    for nonsense in ["", "a b", "http://"] {
        let rpc = to_pd(nonsense, get_members(), within(&driver, 10_000));
        let error = send(&driver, rpc).await.unwrap_err();
        assert!(matches!(error, TransportError::Address { .. }), "{error:?}");
    }
    let rpc = to_pd(
        "https://127.0.0.1:1",
        get_members(),
        within(&driver, 10_000),
    );
    let error = send(&driver, rpc).await.unwrap_err();
    assert!(error.to_string().contains("TLS"), "{error}");
}

#[tokio::test]
async fn a_server_that_never_answers_costs_no_more_than_the_deadline() {
    let driver = driver();
    let (mute, _task) = mute().await;
    let began = Instant::now();
    let deadline = within(&driver, 100);
    let (store, pd, look_up, oracle) = tokio::join!(
        send(&driver, to_address(&mute, deadline)),
        send(&driver, to_pd(&mute, get_members(), deadline)),
        send(&driver, to_pd(&mute, query_region("k"), deadline)),
        timestamp(&driver, &mute, deadline),
    );
    let oracle = oracle.map(|_| Response::GetMembers(Default::default()));
    for answer in [store, pd, look_up, oracle] {
        let error = answer.unwrap_err();
        assert!(
            matches!(error, TransportError::Deadline { sent: true, .. }),
            "{error:?}"
        );
        assert!(error.to_string().contains(&mute), "{error}");
    }
    let took = began.elapsed();
    assert!(
        (Duration::from_millis(100)..Duration::from_secs(2)).contains(&took),
        "{took:?}"
    );
    assert_eq!(driver.stats().queued, 0);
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

#[tokio::test]
async fn later_deadlines_do_not_hide_earlier_ones() {
    let driver = driver();
    let (mute, _task) = mute().await;
    let get = |millis| send(&driver, to_address(&mute, within(&driver, millis)));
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
        ended = tokio::time::timeout(PATIENCE / 4, earlier) => ended.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_killed_and_comes_back_is_found_again() {
    let cluster = serve().await;
    let driver = driver();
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
                        // What the core does, too: it waits before it tries again.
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

#[tokio::test]
async fn an_oracle_that_is_killed_and_comes_back_is_found_again() {
    let cluster = serve().await;
    let driver = driver();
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

/// The stream of look-ups has ended by then. That is no error of the next look-up.
#[tokio::test]
async fn regions_are_looked_up_on_a_new_stream_after_pd_has_restarted() {
    let cluster = serve().await;
    let driver = driver();
    let url = cluster.pd_address().to_string();
    let look_up = || {
        send(
            &driver,
            to_pd(&url, query_region("k"), within(&driver, 5_000)),
        )
    };
    let found = |answer| matches!(answer, Ok(Response::QueryRegion(found)) if found.regions_by_id.len() == 1);
    for _ in 0..3 {
        assert!(found(look_up().await));
        let (first, second) = tokio::join!(look_up(), look_up());
        assert!(found(first) && found(second));
        cluster.stop_pd().await;
        cluster.start_pd().await.unwrap();
    }
    cluster.stop_pd().await;
    let error = look_up().await.unwrap_err();
    assert!(
        !matches!(error, TransportError::Deadline { .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_look_up_ends_at_its_deadline_if_its_stream_hangs() {
    let cluster = serve().await;
    let driver = driver();
    let url = cluster.pd_address().to_string();
    let look_up = |ms| send(&driver, to_pd(&url, query_region("k"), within(&driver, ms)));
    look_up(5_000).await.unwrap();
    cluster.pause_pd(0, true);
    let error = look_up(100).await.unwrap_err();
    assert!(
        matches!(error, TransportError::Deadline { sent: true, .. }),
        "{error:?}"
    );
    cluster.pause_pd(0, false);
    look_up(5_000).await.unwrap();
}

#[tokio::test]
async fn idle_connections_close_and_open_again() {
    let cluster = serve().await;
    let mut config = Config::default();
    config.grpc.idle_timeout = Duration::from_millis(20);
    let driver = TokioDriver::new(&config).unwrap();
    let url = cluster.pd_address().to_string();
    for _ in 0..3 {
        let deadline = within(&driver, 5_000);
        let get = to_leader(&cluster, raw_get("k"), deadline);
        // Checked while the request is pending: later, the connection may be idle already.
        let mut get = Box::pin(send(&driver, get));
        assert!(get.as_mut().now_or_never().is_none());
        assert_eq!(driver.stats().stores, 1);
        assert_eq!(value(get.await), None);
        timestamp(&driver, &url, deadline).await.unwrap();
        let look_up = to_pd(&url, query_region("k"), deadline);
        send(&driver, look_up).await.unwrap();
        eventually("nothing is left open", || {
            let stats = driver.stats();
            stats.stores == 0 && stats.tasks == 0
        })
        .await;
    }
}
