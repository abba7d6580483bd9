//! A cluster on tokio's paused clock, and its change to real time.

use std::thread;
use std::time::Duration;

use tikv_core::{Error, Result, TransactionClient, TransactionOptions};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

use super::clock::Clock;
use super::paused_clock::PausedClock;
use crate::{Cluster, Failure};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

fn paused_runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap()
}

/// Needs a timer and a background task of the client.
async fn write_with_delay(cluster: &Cluster, client: &TransactionClient) {
    let client = client.with_timeout(MINUTE);
    cluster.fail_next("k", Failure::Delay(Duration::from_millis(2)));
    let write = client.transact(async |txn| txn.put("k", "v").await);
    write.await.unwrap();
    let runtime = client.runtime();
    let nap = async move { runtime.sleep(Duration::from_millis(2)).await };
    client.runtime().spawn(nap).await.unwrap();
    assert_eq!(cluster.get("k"), Some("v".into()));
}

async fn connected() -> (Cluster, TransactionClient) {
    let cluster = Cluster::start();
    let client = cluster.client().await.unwrap();
    (cluster, client)
}

#[test]
fn virtual_time_is_used_only_on_a_paused_runtime_with_timers() {
    let is_followed = |builder: &mut Builder| {
        let runtime = builder.build().unwrap();
        let (cluster, client) = runtime.block_on(connected());
        runtime.block_on(write_with_delay(&cluster, &client));
        runtime.block_on(async { !Clock::of_caller().is_real() })
    };
    let one_thread = Builder::new_current_thread;
    assert!(Clock::of_caller().is_real());
    assert!(is_followed(one_thread().enable_time().start_paused(true)));
    assert!(!is_followed(one_thread().enable_time()));
    assert!(!is_followed(one_thread().start_paused(true)));
    assert!(!is_followed(&mut one_thread()));
    assert!(!is_followed(Builder::new_multi_thread().worker_threads(1)));
}

#[tokio::test(start_paused = true)]
async fn delays_backoff_and_timeouts_take_virtual_time() -> Result<()> {
    let (cluster, client) = connected().await;
    let put = async |txn: tikv_core::Transaction| txn.put("k", "v").await;
    timeout(MINUTE, client.transact(put)).await.unwrap()?;

    let began = Instant::now();
    cluster.fail_next("k", Failure::Delay(7 * SECOND));
    timeout(MINUTE, client.transact(put)).await.unwrap()?;
    assert_eq!(began.elapsed().as_secs(), 7);

    let (_outage, began) = (cluster.stop_pd(), Instant::now());
    let error = client.with_timeout(10 * SECOND).begin().await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
    assert_eq!(began.elapsed().as_secs(), 10);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn locks_expire_unless_heartbeats_extend_them() -> Result<()> {
    let (cluster, client) = connected().await;
    let began = Instant::now();
    cluster.leave_lock("left", MINUTE);
    let put = async |txn: tikv_core::Transaction| txn.put("left", "v").await;
    client.transact(put).await?;
    assert!((59..70).contains(&began.elapsed().as_secs()));

    let holder = client.begin_pessimistic().await?;
    holder.put("k", "held").await?;
    let options = TransactionOptions::pessimistic().lock_timeout(MINUTE);
    let (waiter, began) = (client.begin_with(options).await?, Instant::now());
    waiter.put("k", "late").await.unwrap_err();
    assert_eq!(began.elapsed().as_secs(), 60);
    holder.commit().await?;
    assert_eq!(cluster.get("k"), Some("held".into()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn background_commits_end_before_time_advances() -> Result<()> {
    let cluster = Cluster::builder().split_at(["m"]).start();
    let client = cluster.client().await?;
    let put = async |txn: tikv_core::Transaction| txn.batch_put([("a", "1"), ("z", "1")]).await;
    client.transact(put).await?;
    sleep(Duration::from_millis(1)).await;
    let all = bytes::Bytes::new();
    let locks = cluster.with(|cluster, _| cluster.engine().locks(&all, &all).count());
    assert_eq!(locks, 0);
    Ok(())
}

#[tokio::test]
async fn raw_values_expire_on_a_clock_that_was_paused_before_the_start() -> Result<()> {
    tokio::time::pause();
    let client = Cluster::builder().raw_ttl().start().raw_client().await?;
    client.put_with_ttl("k", "v", HOUR).await?;
    sleep(HOUR - MINUTE).await;
    assert_eq!(client.get("k").await?, Some("v".into()));
    sleep(2 * MINUTE).await;
    assert_eq!(client.get("k").await?, None);
    Ok(())
}

#[tokio::test]
async fn a_later_pause_leaves_the_cluster_in_real_time() {
    let (cluster, client) = connected().await;
    tokio::time::pause();
    let before = client.runtime().now();
    sleep(HOUR).await;
    assert!(client.runtime().now() - before < MINUTE);
    write_with_delay(&cluster, &client).await;
}

#[tokio::test(start_paused = true)]
async fn a_resumed_clock_is_still_followed() {
    let (cluster, client) = connected().await;
    tokio::time::resume();
    write_with_delay(&cluster, &client).await;
    tokio::time::pause();
    let nap = timeout(2 * MINUTE, async { client.runtime().sleep(MINUTE).await });
    nap.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn another_thread_reads_the_clock_without_changing_it() {
    let (cluster, client) = connected().await;
    let now_ms = || cluster.with(|_, now_ms| now_ms);
    let before = now_ms();
    client.runtime().sleep(MINUTE).await;
    let after = thread::scope(|scope| scope.spawn(now_ms).join().unwrap());
    assert_eq!(after - before, 60_000);
    let write = timeout(MINUTE, write_with_delay(&cluster, &client));
    write.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn blocking_threads_get_real_time() {
    let (cluster, client) = connected().await;
    let write = move || pollster::block_on(write_with_delay(&cluster, &client));
    tokio::task::spawn_blocking(write).await.unwrap();

    let (cluster, client) = connected().await;
    let write = move || pollster::block_on(write_with_delay(&cluster, &client));
    thread::spawn(write).join().unwrap();
}

#[test]
fn another_runtime_gets_real_time() {
    let first = paused_runtime();
    let (cluster, client) = first.block_on(connected());
    paused_runtime().block_on(write_with_delay(&cluster, &client));
}

#[test]
fn tasks_and_time_continue_after_the_runtime() {
    let runtime = paused_runtime();
    let (cluster, client) = runtime.block_on(connected());
    let timers = client.runtime();
    runtime.block_on(timers.sleep(MINUTE));
    let before = timers.now();
    let (done, is_done) = std::sync::mpsc::channel();
    let _task = {
        let _context = runtime.enter();
        client.runtime().spawn(async move {
            timers.sleep(Duration::from_millis(2)).await;
            done.send(timers.now()).unwrap();
        })
    };
    drop(runtime);
    assert!(is_done.recv_timeout(MINUTE).unwrap() > before);
    pollster::block_on(write_with_delay(&cluster, &client));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_blocks_the_runtime_gets_real_time() -> Result<()> {
    let mut clock = PausedClock::current().unwrap();
    clock.check_interval = Duration::from_millis(2);
    let cluster = Cluster::builder().start_on(Clock::Paused(clock));
    let client = cluster.client().await?;
    pollster::block_on(write_with_delay(&cluster, &client));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_blocking_task_that_stops_the_clock_gets_real_time() -> Result<()> {
    let mut clock = PausedClock::current().unwrap();
    clock.check_interval = Duration::from_millis(2);
    let cluster = Cluster::builder().start_on(Clock::Paused(clock));
    let client = cluster.client().await?;
    let (_done, waits) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || waits.recv());
    write_with_delay(&cluster, &client).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn background_work_ends_with_the_last_client() {
    let driver = Cluster::start().driver();
    let (held, dropped) = tokio::sync::oneshot::channel::<()>();
    tikv_core::driver::Io::new(&driver, "parent").spawn("forever", |_| async move {
        let _held = held;
        std::future::pending().await
    });
    sleep(SECOND).await;
    drop(driver);
    assert!(timeout(SECOND, dropped).await.unwrap().is_err());
}

#[cfg(feature = "serve")]
#[tokio::test(start_paused = true)]
async fn a_served_cluster_runs_in_real_time() {
    let cluster = Cluster::start();
    cluster.serve().await.unwrap();
    let before = cluster.with(|_, now_ms| now_ms);
    tokio::time::advance(HOUR).await;
    assert!(cluster.with(|_, now_ms| now_ms) - before < 60_000);
}
