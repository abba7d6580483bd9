//! Requests to stores while batching is off.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use tikv::driver::{Driver, Endpoint, Io, Rpc, TokioDriver};
use tikv::error::BackoffKind;
use tikv::request::Command;
use tikv::{Error, Priority};
use tokio::time::timeout;

use super::*;
use crate::wrapper::Wrapper;

fn unbatched(setup: &Setup) -> Config {
    let mut config = setup.config();
    config.grpc.max_batch_size = 0;
    config
}

/// Options with one slot for requests in flight.
fn with_one_slot(setup: &Setup) -> Config {
    let mut config = unbatched(setup);
    (config.grpc.connections, config.grpc.max_in_flight) = (1, Some(1));
    config
}

#[tokio::test(start_paused = true)]
async fn without_batching_each_request_is_a_unary_call() {
    let setup = Setup::new().await;
    let (mut config, methods) = (unbatched(&setup), Arc::new(Mutex::new(BTreeSet::new())));
    let seen = methods.clone();
    config.connector = config.connector.with_headers(move |headers| {
        let method = headers.method().strip_prefix("/tikvpb.Tikv/");
        seen.lock().unwrap().extend(method.map(str::to_owned));
        Ok(())
    });
    let client = config.connect(&setup.pd).await.unwrap();
    client.ready(secs(5)).await.unwrap();
    client
        .transact(async |txn| txn.put("k", "v").await)
        .await
        .unwrap();
    for _ in 0..8 {
        let snapshot = client.snapshot().await.unwrap();
        assert_eq!(snapshot.get("k").await.unwrap().unwrap(), "v");
    }
    let mut rows = client.snapshot().await.unwrap().scan(..);
    assert!(rows.try_next().await.unwrap().is_some());
    let methods = methods.lock().unwrap();
    assert!(
        ["KvPrewrite", "KvGet", "KvScan"]
            .iter()
            .all(|it| methods.contains(*it))
    );
    assert!(!methods.contains("BatchCommands"), "{methods:?}");
    // `ready` checks the health of the store on a connection of its own.
    assert_eq!(setup.store_connections().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn without_batching_the_limit_of_requests_in_flight_holds() {
    let setup = Setup::new().await;
    let mut config = unbatched(&setup);
    (config.grpc.connections, config.grpc.max_in_flight) = (2, Some(2));
    let raw = setup.raw(config).await;
    setup.cluster.set_store_latency(1, secs(1));
    for (raw, rounds) in [(raw.clone(), 3), (raw.with_priority(Priority::High), 1)] {
        let began = Instant::now();
        let gets = join_all((0..12).map(|_| raw.get("k"))).await;
        assert!(gets.iter().all(Result::is_ok));
        assert_eq!(began.elapsed().as_secs(), rounds);
    }
}

#[tokio::test(start_paused = true)]
async fn without_batching_only_a_write_that_was_sent_is_undetermined() {
    let setup = Setup::new().await;
    let raw = setup.raw(with_one_slot(&setup)).await.with_atomic();
    setup.cluster.pause_store(1);
    let (slow, quick) = (raw.with_timeout(secs(2)), raw.with_timeout(secs(1)));
    let (sent, queued) = tokio::join!(slow.put("a", "1"), quick.put("b", "1"));
    assert!(matches!(sent, Err(Error::Undetermined(_))), "{sent:?}");
    assert!(
        matches!(queued, Err(Error::DeadlineExceeded(_))),
        "{queued:?}"
    );
    setup.cluster.resume_store(1);
    assert_eq!(raw.get("b").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn without_batching_a_queued_request_can_be_withdrawn() {
    let setup = Setup::new().await;
    let tickets = Arc::new(Mutex::new(Vec::new()));
    let started = tickets.clone();
    let driver = Wrapper::new(Arc::new(TokioDriver::new(&with_one_slot(&setup)).unwrap()));
    let driver: Arc<dyn Driver> = Arc::new(driver.on_start(move |inner, action, reply| {
        let ticket = inner.start(action, reply);
        started.lock().unwrap().push(ticket);
        ticket
    }));
    let (io, store) = (Io::new(&driver, "test"), Endpoint::store(1, &*setup.store));
    let get = Command::RawGet(Default::default());
    let rpc = Rpc::new(&store, &get, io.now() + secs(60));
    setup.cluster.set_store_latency(1, secs(2));
    let mut both = Box::pin(join_all([io.send(rpc), io.send(rpc)]));
    assert!(timeout(secs(1), &mut both).await.is_err());
    let tickets = tickets.lock().unwrap().clone();
    assert_eq!(
        [0, 1].map(|index| driver.withdraw(tickets[index])),
        [false, true]
    );
    assert!(both.await[0].is_ok());
    sleep(secs(5)).await;
    assert_eq!(setup.cluster.cluster().requests(), 1);
}

/// (client-go: TestKVReadTimeoutWithDisableBatchClient)
#[tokio::test(start_paused = true)]
async fn a_read_that_times_out_does_not_fail_its_store() {
    let setup = Setup::new().await;
    let client = unbatched(&setup).connect(&setup.pd).await.unwrap();
    client.ready(secs(5)).await.unwrap();
    let (snapshot, stats) = (client.snapshot().await.unwrap(), tikv::stats::Stats::new());
    snapshot.get("probe").await.unwrap();
    setup
        .cluster
        .set_store_latency(1, Duration::from_millis(100));
    let hasty = snapshot.with_attempt_timeout(Duration::from_millis(10));
    assert_eq!(hasty.with_stats(&stats).get("a").await.unwrap(), None);
    // The second attempt has the client's timeout. The store does not count as failed.
    let report = stats.report();
    assert_eq!(report.commands["Get"].count, 2, "{report}");
    assert_eq!(report.errors.values().sum::<u64>(), 1, "{report}");
    assert!(!report.backoffs.contains_key(&BackoffKind::TikvRpc));
}

/// h2 tracks few cancelled calls, and by default closes the connection after 1,024 frames for the
/// others.
#[tokio::test(start_paused = true)]
async fn late_responses_to_cancelled_calls_do_not_close_the_connection() {
    let setup = Setup::new().await;
    let link = tikv_mock::network::Link::default().latency(Duration::from_millis(20));
    setup.network.set_default_link(link);
    let raw = setup.raw(setup.config()).await.with_atomic();
    raw.compare_and_swap("k", None::<&str>, "1").await.unwrap();
    let hurried = raw.with_timeout(Duration::from_millis(30));
    for round in 0..16 {
        let late = join_all((0..150).map(|_| hurried.compare_and_swap("k", Some("0"), "1")));
        let swap = async {
            sleep(Duration::from_millis(10)).await;
            let key = round.to_string();
            raw.compare_and_swap(key, None::<&str>, "1").await
        };
        let (late, swap) = tokio::join!(late, swap);
        assert!(late.iter().all(Result::is_err));
        assert!(swap.unwrap().swapped);
        sleep(secs(1)).await;
    }
}
