//! Group commit with callers on several threads, on real sockets.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tikv::{Update, Updated};
use tikv_mock::Failure;
use tikv_mock::server::GrpcCluster;

use crate::common::descriptors::cluster_builder;

/// A timeout that only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(120);
const ROUNDS: usize = 10;

/// Two regions with slow commits, so that calls overlap on any number of cores.
async fn serve() -> GrpcCluster {
    let served = cluster_builder().regions(["c"]).start().await.unwrap();
    served.cluster().on_request(|request| {
        (request.command == "Prewrite").then_some(Failure::Delay(Duration::from_millis(5)))
    });
    served
}

fn number(value: Option<&Bytes>) -> usize {
    value.map_or(0, |it| str::from_utf8(it).unwrap().parse().unwrap())
}

fn increment(old: Option<Bytes>) -> Update {
    Update::put((number(old.as_ref()) + 1).to_string())
}

/// Asserts that the increments of a counter have returned each number once, in fewer commits.
#[track_caller]
fn assert_exact_and_shared(updates: &[Updated]) {
    let mut numbers = Vec::from_iter(updates.iter().map(|it| number(it.value.as_ref())));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=updates.len()));
    // On one key, only the calls of a group have the same commit timestamp.
    let commits = BTreeSet::from_iter(updates.iter().map(|it| it.committed.commit_ts.unwrap()));
    assert!(commits.len() < updates.len(), "no commit was shared");
}

#[cfg(feature = "blocking")]
#[test]
fn blocking_callers_share_commits() {
    use tikv::blocking::{Wait, connect};

    const THREADS: usize = 8;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let served = runtime.block_on(serve());
    let client = connect(served.pd_endpoints()).unwrap();
    let client = client.with_timeout(TIMEOUT).with_group_commit();
    let start = std::sync::Barrier::new(THREADS);
    let caller = || {
        start.wait();
        [(); ROUNDS].map(|()| client.update("a", increment).wait().unwrap())
    };
    let updates = std::thread::scope(|scope| {
        let threads = [(); THREADS].map(|()| scope.spawn(caller));
        threads.map(|thread| thread.join().unwrap())
    });
    assert_exact_and_shared(updates.as_flattened());
    let stored = client.get("a").wait().unwrap();
    assert_eq!(number(stored.as_ref()), THREADS * ROUNDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn tasks_on_many_threads_apply_each_write_once() {
    const COUNTERS: [&str; 4] = ["a", "b", "c", "d"];
    const TASKS_PER_COUNTER: usize = 32;
    let served = serve().await;
    let client = tikv::connect(served.pd_endpoints()).await.unwrap();
    let client = client.with_timeout(TIMEOUT).with_group_commit();
    let spawn = |counter: &'static str, task: usize| {
        let client = client.clone();
        tokio::spawn(async move {
            let mut updates = Vec::new();
            for row in (task * ROUNDS..).take(ROUNDS) {
                updates.push(client.update(counter, increment).await.unwrap());
                let key = format!("{counter}/{row:04}");
                client.put(key, row.to_string()).await.unwrap();
            }
            updates
        })
    };
    let tasks =
        COUNTERS.map(|it| Vec::from_iter((0..TASKS_PER_COUNTER).map(|task| spawn(it, task))));
    for (counter, tasks) in COUNTERS.into_iter().zip(tasks) {
        let mut updates = Vec::new();
        for task in tasks {
            updates.extend(task.await.unwrap());
        }
        assert_exact_and_shared(&updates);
        let (snapshot, count) = (client.snapshot().await.unwrap(), TASKS_PER_COUNTER * ROUNDS);
        assert_eq!(number(snapshot.get(counter).await.unwrap().as_ref()), count);
        let keys = (0..count).map(|row| format!("{counter}/{row:04}"));
        let rows = snapshot.batch_get(keys).await.unwrap();
        let expected = (0..count).map(|row| Some(Bytes::from(row.to_string())));
        assert_eq!(rows, Vec::from_iter(expected));
    }
}

#[test]
fn calls_fail_when_the_runtime_of_their_client_shuts_down() {
    let [first, second] = [(); 2].map(|()| tokio::runtime::Runtime::new().unwrap());
    let served = second.block_on(serve());
    let client = first
        .block_on(tikv::connect(served.pd_endpoints()))
        .unwrap()
        .with_group_commit();
    first.block_on(client.put("a", "0")).unwrap();
    let (arrived, prewrites) = std::sync::mpsc::channel();
    served.cluster().on_request(move |request| {
        (request.command == "Prewrite" && arrived.send(()).is_ok())
            .then_some(Failure::Delay(TIMEOUT))
    });
    let put =
        |client: tikv::TransactionClient| second.spawn(async move { client.put("a", "1").await });
    let calls = Vec::from_iter(std::iter::repeat_n(client, 2_000).map(put));
    // Wait for two prewrites: of the first call, which commits alone, and of the first group.
    for _ in 0..2 {
        prewrites.recv_timeout(TIMEOUT).unwrap();
    }
    drop(first);
    let mut undetermined = 0;
    for call in calls {
        let ended = second.block_on(async { tokio::time::timeout(TIMEOUT, call).await });
        match ended.unwrap().unwrap() {
            Err(tikv::Error::Undetermined(commit)) if commit.token().is_some() => undetermined += 1,
            other => assert_eq!(other, Err(tikv::Error::Closed)),
        }
    }
    assert!(undetermined >= 2, "{undetermined}");
}
