//! The checks of a driver that the results of ordinary calls do not cover: cancellation, streams,
//! and calls from other threads.

use std::pin::pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use futures_util::future::{Either, abortable, poll_immediate, select, try_join_all};
use tikv_core::{Error, KeyRange, Result, TransactionClient};
use tikv_proto::meta_storagepb::PutRequest;

/// The watches that are open at once.
const WATCHES: usize = 40;
/// A bound on the calls that a client begins in the background during a check.
const BACKGROUND_CALLS: usize = 8;
/// The limit of each wait. A correct driver needs milliseconds.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The calls of each kind in [`wake_ups`]. If each waits for the loop's next timer, they take much
/// longer than [`WAIT_MAX`].
const CALLS: usize = 200;

/// Checks that dropped calls are closed, and do not disturb later ones.
///
/// `open_calls` returns the number of gRPC calls that the transport has begun and not closed.
pub async fn cancellation(
    client: &TransactionClient,
    open_calls: impl Fn() -> usize,
) -> Result<()> {
    // The responses to dropped requests must not reach the requests after them.
    client.put("cancel/dropped", "dropped").await?;
    client.put("cancel/kept", "kept").await?;
    for _ in 0..10 {
        let snapshot = client.snapshot().await?;
        poll_immediate(client.snapshot()).await;
        poll_immediate(snapshot.get("cancel/dropped")).await;
        assert_eq!(snapshot.get("cancel/kept").await?, Some("kept".into()));
    }

    // These watches have no deadline and get no response, so only their cancellation ends them.
    let limit = open_calls() + BACKGROUND_CALLS;
    let mut tasks = Vec::new();
    for _ in 0..WATCHES {
        let range = KeyRange::prefix("/cancel/");
        let mut watch = client.pd().watch_metadata(range, None).await?;
        let (task, handle) = abortable(async move { watch.try_next().await });
        drop(client.runtime().spawn(task));
        tasks.push(handle);
    }
    wait_until(
        client,
        || open_calls() >= WATCHES,
        "the watches were not opened",
    )
    .await;
    for task in tasks {
        task.abort();
    }
    wait_until(
        client,
        || open_calls() < limit,
        "cancelled watches stay open",
    )
    .await;
    Ok(())
}

/// Checks that watches and a change feed deliver changes, and that dropping a stream closes it. Also
/// checks the spacing of timestamps, if the driver claims it.
///
/// `open_calls` is that of [`cancellation`].
pub async fn streams(client: &TransactionClient, open_calls: impl Fn() -> usize) -> Result<()> {
    let pd = client.pd();
    let limit = open_calls() + BACKGROUND_CALLS;
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        watches.push(
            pd.watch_metadata(KeyRange::prefix("/streams/"), None)
                .await?,
        );
    }
    for value in ["first", "second"] {
        let put = PutRequest {
            key: "/streams/a".into(),
            value: value.into(),
            ..Default::default()
        };
        pd.send(put).await?;
        for watch in &mut watches {
            let changes = within(client, watch.try_next(), "a watch has missed a change").await?;
            assert_eq!(
                changes.expect("the watch continues")[0].value,
                Some(value.into())
            );
        }
    }
    drop(watches);
    wait_until(client, || open_calls() < limit, "dropped streams stay open").await;

    spacing(client).await?;
    feeds(client, open_calls).await
}

/// With a false claim of spacing, the client omits the requests that protect stores with feeds.
async fn spacing(client: &TransactionClient) -> Result<()> {
    if !client.driver().spaces_timestamps() {
        return Ok(());
    }
    let mut timestamps = try_join_all((0..100).map(|_| client.current_timestamp())).await?;
    timestamps.sort();
    let is_spaced = timestamps.windows(2).all(|pair| pair[0].next() < pair[1]);
    assert!(
        is_spaced,
        "the driver claims to space its timestamps, but does not"
    );
    Ok(())
}

async fn feeds(client: &TransactionClient, open_calls: impl Fn() -> usize) -> Result<()> {
    // The second feed subscribes on the stream of the first, with a later request.
    let mut feeds = Vec::new();
    for key in ["streams/a", "streams/b"] {
        let mut feed = client.watch(key..=key).await?;
        client.put(key, "1").await?;
        let first_change = async {
            loop {
                let mut batch = feed.try_next().await?.expect("the feed continues");
                if let Some(change) = batch.changes.pop() {
                    return Ok::<_, Error>(change);
                }
            }
        };
        let change = within(client, first_change, "a feed has missed a change").await?;
        assert_eq!((change.key, change.value), (key.into(), Some("1".into())));
        feeds.push(feed);
    }

    // The least of several samples has no short background request in it.
    let mut with_feeds = open_calls();
    for _ in 0..10 {
        client.runtime().sleep(Duration::from_millis(10)).await;
        with_feeds = with_feeds.min(open_calls());
    }
    drop(feeds);
    wait_until(
        client,
        || open_calls() < with_feeds,
        "the stream of dropped feeds stays open",
    )
    .await;
    Ok(())
}

/// Checks that a driver in real time serves another thread without waiting for a timer.
///
/// It blocks, so do not call it on a thread that the driver needs.
pub fn wake_ups(client: &TransactionClient) -> Result<()> {
    // A deadline that is computed from an outdated time may have passed when its request is sent.
    let runtime = client.runtime();
    let idle_time = Duration::from_millis(20);
    for _ in 0..5 {
        let before = runtime.now();
        thread::sleep(idle_time);
        let elapsed = runtime.now().since(before);
        assert!(
            elapsed >= idle_time / 2,
            "the clock stops while the driver is idle"
        );
    }

    repeat_on_thread(client, "requests", async |client| {
        client.snapshot().await?.get("wake/a").await.map(drop)
    })?;
    repeat_on_thread(client, "tasks", async |client| {
        client.runtime().spawn(async {}).await
    })?;
    repeat_on_thread(client, "sleeps", async |client| {
        client.runtime().sleep(Duration::from_millis(1)).await;
        Ok(())
    })
}

fn repeat_on_thread(
    client: &TransactionClient,
    kind: &str,
    call: impl AsyncFn(&TransactionClient) -> Result<()> + Send + 'static,
) -> Result<()> {
    let client = client.clone();
    let (sender, result) = mpsc::channel();
    let repeat = move || {
        for _ in 0..CALLS {
            // Lets the driver become idle.
            thread::sleep(Duration::from_millis(1));
            pollster::block_on(call(&client))?;
        }
        Ok(())
    };
    thread::spawn(move || sender.send(repeat()));
    match result.recv_timeout(WAIT_MAX) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => {
            panic!("{kind} from another thread do not wake the driver")
        }
        Err(RecvTimeoutError::Disconnected) => panic!("{kind} on another thread have panicked"),
    }
}

async fn wait_until(client: &TransactionClient, condition: impl Fn() -> bool, failure: &str) {
    let wait = async {
        while !condition() {
            client.runtime().sleep(Duration::from_millis(10)).await;
        }
    };
    within(client, wait, failure).await;
}

/// Panics with `failure` unless `work` ends within [`WAIT_MAX`].
async fn within<T>(client: &TransactionClient, work: impl Future<Output = T>, failure: &str) -> T {
    let runtime = client.runtime();
    // The timer is polled first, so that work whose wake-up was lost does not succeed with it.
    match select(pin!(runtime.sleep(WAIT_MAX)), pin!(work)).await {
        Either::Left(_) => panic!("{failure}"),
        Either::Right((output, _)) => output,
    }
}
