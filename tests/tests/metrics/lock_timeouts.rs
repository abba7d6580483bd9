//! A timeout behind a lock has the lock as its cause, in its error and in the metrics, even if a
//! request to a store is in flight at its deadline.

use std::time::Duration;

use tikv::{Error, Result, Transaction, TransactionClient, TransactionOptions, Update};
use tikv_mock::network::Link;

use super::scene::{Exporter, Scene, sleep_ms};

scenarios!(
    a_request_in_flight_at_the_deadline_does_not_hide_the_lock,
    a_store_that_stops_responding_after_a_lock_is_the_cause,
    a_distant_store_does_not_hide_the_lock,
);

const LATENCY: Duration = Duration::from_millis(2);
const LOCK_TTL: Duration = Duration::from_secs(100_000);

/// The calls that wait for the lock on `a`.
const CALLS: [&str; 9] = [
    "get",
    "batch_get",
    "scan",
    "put",
    "update",
    "commit",
    "lock",
    "optimistic",
    "pessimistic",
];

async fn run(call: &str, client: &TransactionClient) -> Result<()> {
    let write = async |txn: Transaction| txn.put("a", "1").await;
    match call {
        "get" => client.snapshot().await?.get("a").await.map(drop),
        "batch_get" => {
            let snapshot = client.snapshot().await?;
            snapshot.batch_get(["a", "b"]).await.map(drop)
        }
        "scan" => client.snapshot().await?.scan(..).into_vec().await.map(drop),
        "put" => client.put("a", "1").await.map(drop),
        "update" => client
            .update("a", |_| Update::Put("1".into()))
            .await
            .map(drop),
        "commit" => {
            let txn = client.begin().await?;
            txn.batch_put([("a", "1"), ("b", "1")]).await?;
            txn.commit().await.map(drop)
        }
        "lock" => write(client.begin_pessimistic().await?).await,
        "optimistic" => client.transact(write).await,
        _ => {
            let options = TransactionOptions::pessimistic();
            client.transact_with(options, write).await
        }
    }
}

async fn behind_a_lock() -> (Scene, TransactionClient) {
    let scene = Scene::small().await;
    let link = Link::default().latency(LATENCY);
    scene.network.set_default_link(link);
    let client = scene.client().await;
    client.put("a", "0").await.unwrap();
    client.put("b", "0").await.unwrap();
    sleep_ms(100).await;
    scene.cluster.leave_lock("a", LOCK_TTL);
    (scene, client)
}

/// The last cause of a timeout, or the error itself if it is no timeout.
fn cause(error: &Error) -> &Error {
    match error {
        Error::DeadlineExceeded(exceeded) => exceeded.last.as_ref().unwrap_or(error),
        _ => error,
    }
}

async fn a_request_in_flight_at_the_deadline_does_not_hide_the_lock(exporter: Exporter) {
    let (_scene, client) = behind_a_lock().await;
    for call in CALLS {
        // The deadline falls into each step of the retries. A lock call keeps a tenth of its
        // timeout to learn who holds the lock, which must be enough for a round trip.
        for timeout in (60..140).step_by(2) {
            let client = client.with_timeout(Duration::from_millis(timeout));
            let error = run(call, &client).await.unwrap_err();
            let is_locked = matches!(cause(&error), Error::Locked(_));
            assert!(is_locked, "{call}, {timeout} ms: {error}");
            // Lets the rollbacks end, so that the next call does not meet their locks.
            sleep_ms(2000).await;
        }
    }
    exporter.expect(&[(r#"calls_total{result="timeout"}"#, 0)]);
}

async fn a_store_that_stops_responding_after_a_lock_is_the_cause(exporter: Exporter) {
    let (scene, client) = behind_a_lock().await;
    let client = client.with_timeout(Duration::from_secs(1));
    let pause = async {
        sleep_ms(100).await;
        scene.served.pause_store(scene.store().0);
    };
    let (read, ()) = tokio::join!(run("get", &client), pause);
    let error = read.unwrap_err();
    assert!(matches!(cause(&error), Error::Transport(_)), "{error}");
    exporter.expect(&[(r#"calls_total{type="get",result="timeout"}"#, 1)]);
}

async fn a_distant_store_does_not_hide_the_lock(_: Exporter) {
    let (scene, _) = behind_a_lock().await;
    let link = Link::default().latency(Duration::from_millis(150));
    scene.network.set_default_link(link);
    let client = scene.client().await;
    client.get("b").await.unwrap();
    // A pessimistic `transact` begins a new lock call near its deadline, which gets no response.
    for call in CALLS.into_iter().filter(|call| *call != "pessimistic") {
        for timeout in (4_000..6_000).step_by(70) {
            let client = client.with_timeout(Duration::from_millis(timeout));
            let error = run(call, &client).await.unwrap_err();
            let blames_store = matches!(cause(&error), Error::Transport(it) if it.store.is_some());
            assert!(!blames_store, "{call}, {timeout} ms: {error}");
        }
    }
}
