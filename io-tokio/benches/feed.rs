//! The change feed over gRPC: its delay, the time and memory for backlogs, and the cost of
//! many feeds and regions. Linux only.
//!
//! ```text
//! cargo bench -p tikv --bench feed               # needs 4 GiB
//! cargo bench -p tikv --bench feed -- backlog    # or `delay`, `bulk`, `idle`, `many`
//! ```
//!
//! This process is the cluster and the writer. Delays and backlogs are read by a new child process
//! each, so that the memory is that of the client.
//!
//! - The delay of each change counts from the moment at which the store sends the resolved
//!   timestamp that covers it, and from its commit. With API v2, the resolved timestamps of a real
//!   TiKV are 3 s old, which comes on top.
//! - Each change of a backlog is checked. The time includes the server's scans, and in each pass
//!   the wait for a resolved timestamp. Memory is the peak resident size of the client's process.
//!   10⁶ changes count as 481 MiB against `max_bytes`. All rows have the same size, so the rows
//!   that the stores send, divided by the changes, are also the ratio of the bytes.
//! - For an idle feed, both ordinary requests and those on the feed's calls are counted.

#[path = "../examples/support/numbers.rs"]
#[allow(dead_code, reason = "shared with the examples")]
mod numbers;

use std::error::Error;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::{Parser, Subcommand};
use futures_util::future::try_join_all;
use numbers::{Latencies, processor_time};
use tikv::feed::{ChangeBatch, ChangeFeed};
use tikv::{Config, Connector, KeyRange, Timestamp, TransactionClient, TransactionOptions};
use tikv_mock::Cluster;
use tikv_mock::network::{Link, Network};
use tikv_mock::server::GrpcCluster;
use tokio::task::spawn_blocking;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const MIB: usize = 1 << 20;
const PREFIX: &str = "feed/";
const REGIONS: u64 = 16;
const VALUE_BYTES: usize = 100;
/// The memory that a feed counts for a change: its key, its value, and the fixed overhead.
const CHANGE_BYTES: usize = PREFIX.len() + 16 + VALUE_BYTES + 384;
/// The steady load is so many commits in each `WRITE_INTERVAL`.
const WRITES: u64 = 10;
const WRITE_INTERVAL: Duration = Duration::from_millis(2);
/// TiKV's interval between resolved timestamps.
const SECOND: Duration = Duration::from_secs(1);

#[derive(Parser)]
struct Args {
    /// Runs all measurements if none is named.
    #[command(subcommand)]
    part: Option<Part>,
    /// Given by `cargo bench`.
    #[arg(long, hide = true, global = true)]
    bench: bool,
}

#[derive(Subcommand)]
enum Part {
    /// The delay of changes under a steady load.
    Delay,
    /// The time and the memory for backlogs.
    Backlog,
    /// The requests of an idle feed.
    Idle,
    /// One transaction of a million rows, with the default limits.
    Bulk,
    /// The memory of 10,000 feeds, the start over 10,000 regions, and the requests for barriers.
    Many,
    #[command(hide = true)]
    ReadMany { pd: String },
    #[command(hide = true)]
    ReadLive { pd: String, seconds: u64 },
    #[command(hide = true)]
    ReadBacklog {
        pd: String,
        after: u64,
        changes: u64,
        max_bytes: Option<usize>,
        #[arg(long)]
        disk: bool,
    },
}

#[tokio::main]
async fn main() -> Result {
    match Args::parse().part {
        None => {
            delay().await?;
            backlog().await?;
            bulk().await?;
            many().await?;
            idle().await
        }
        Some(Part::Delay) => delay().await,
        Some(Part::Backlog) => backlog().await,
        Some(Part::Idle) => idle().await,
        Some(Part::Bulk) => bulk().await,
        Some(Part::Many) => many().await,
        Some(Part::ReadMany { pd }) => read_many(&pd).await,
        Some(Part::ReadLive { pd, seconds }) => read_live(&pd, seconds).await,
        Some(Part::ReadBacklog {
            pd,
            after,
            changes,
            max_bytes,
            disk,
        }) => read_backlog(&pd, after.into(), changes, max_bytes, disk).await,
    }
}

/// One store, so that each checkpoint is the resolved timestamp whose arrival completes its batch.
async fn delay() -> Result {
    println!(
        "| resolved every | changes/s | batches | after the resolved timestamp, ms: p50 | p99 | max | after the commit, ms: p50 | p99 |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|");
    for (interval, seconds) in [(SECOND, 30), (SECOND / 10, 20)] {
        let (served, _) = serve(1, REGIONS).await?;
        let service = served.cluster().change_data();
        service.set_resolved_ts_interval(interval);
        let writer = tokio::spawn(write(served.cluster()));
        let figures = child(format!("read-live {} {seconds}", served.pd_address())).await?;
        assert!(!writer.is_finished(), "the writer has failed");
        writer.abort();
        // A clock that is behind only makes the figures worse.
        let cluster_time = Timestamp::new(served.with(|_, now_ms| now_ms), 0);
        age(cluster_time).expect("the cluster's clock is not ahead");
        println!("| {interval:?} | {figures} |");
    }
    Ok(())
}

/// Prewrites and commits each key in one step, so that no lock holds back a resolved timestamp.
async fn write(cluster: Cluster) {
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    for first in (0..).step_by(WRITES as usize) {
        ticks.tick().await;
        (first..first + WRITES).for_each(|number| cluster.put(key(number), value(number)));
    }
}

/// A resolved timestamp is the time at which the store has sent it, rounded down to milliseconds.
/// So the age of a checkpoint is the delay.
async fn read_live(pd: &str, seconds: u64) -> Result {
    let client = tikv::connect(pd).await?;
    let mut feed = client.watch(KeyRange::prefix(PREFIX)).await?;
    next(&mut feed).await?;
    let (mut resolved, mut committed) = (Latencies::new(), Latencies::new());
    let (began, mut batches) = (Instant::now(), 0);
    while began.elapsed().as_secs() < seconds {
        let batch = next(&mut feed).await?;
        let delay = age(batch.checkpoint)?;
        batches += 1;
        for change in batch.changes {
            let waited_ms = batch.checkpoint.physical_ms() - change.commit_ts.physical_ms();
            resolved.record(delay);
            committed.record(delay + Duration::from_millis(waited_ms));
        }
    }
    let ms = |times: &Latencies, percent| times.percentile(percent).as_secs_f64() * 1e3;
    println!(
        "{:.0} | {batches} | {:.1} | {:.1} | {:.1} | {:.0} | {:.0}",
        resolved.count() as f64 / began.elapsed().as_secs_f64(),
        ms(&resolved, 50.0),
        ms(&resolved, 99.0),
        ms(&resolved, 100.0),
        ms(&committed, 50.0),
        ms(&committed, 99.0),
    );
    Ok(())
}

async fn backlog() -> Result {
    println!(
        "\n| changes | `max_bytes`, MiB | times that | disk | times sent | time, s | client's CPU, s | peak memory, MiB |"
    );
    println!("|--:|--:|--:|---|--:|--:|--:|--:|");
    let small = [(8, ""), (8, "--disk")];
    let large = [(8, "--disk"), (80, "--disk"), (256, "--disk"), (256, "")];
    for (mib, cases) in [(80, &small[..]), (800, &large)] {
        let changes = (mib * MIB / CHANGE_BYTES) as u64;
        let (served, client) = serve(3, REGIONS).await?;
        let (cluster, after) = (served.cluster(), client.current_timestamp().await?);
        (0..changes).for_each(|number| cluster.put(key(number), value(number)));
        let (service, pd) = (cluster.change_data(), served.pd_address());
        service.set_resolved_ts_interval(SECOND / 100);
        for &(limit, disk) in cases {
            let (rows, max_bytes) = (service.stats().rows, limit * MIB);
            let line = format!("read-backlog {pd} {after} {changes} {max_bytes} {disk}");
            let (figures, has_disk) = (child(line).await?, !disk.is_empty());
            let sent = (service.stats().rows - rows) as f64 / changes as f64;
            println!(
                "| {changes} | {limit} | {} | {has_disk} | {sent:.2} | {figures} |",
                mib / limit
            );
        }
    }
    Ok(())
}

async fn bulk() -> Result {
    let (served, client) = serve(3, REGIONS).await?;
    let txn = client.begin_with(TransactionOptions::pipelined()).await?;
    let (after, pd, changes) = (txn.start_timestamp(), served.pd_address(), 1_000_000);
    for number in 0..changes {
        txn.put(key(number), value(number)).await?;
    }
    txn.commit().await?;
    for disk in ["", "--disk"] {
        let figures = child(format!("read-backlog {pd} {after} {changes} {disk}")).await?;
        println!("one commit of {changes} rows {disk}: s, CPU s, MiB: {figures}");
    }
    Ok(())
}

/// Checks each change. The time includes the wait for a resolved timestamp in each pass, and the
/// memory is that of the whole process.
async fn read_backlog(
    pd: &str,
    after: Timestamp,
    changes: u64,
    max_bytes: Option<usize>,
    disk: bool,
) -> Result {
    let client = tikv::connect(pd).await?;
    let (began, end) = (Instant::now(), client.current_timestamp().await?);
    let mut watch = client.watch(KeyRange::prefix(PREFIX)).after(after);
    if let Some(bytes) = max_bytes {
        watch = watch.max_bytes(bytes);
    }
    if disk {
        watch = watch.spill_to(env!("CARGO_TARGET_TMPDIR"), 4 << 30);
    }
    let (mut feed, mut number) = (watch.await?, 0);
    while feed.checkpoint() < end {
        let mut changes = next(&mut feed).await?.changes;
        // The changes of one commit come in the order of their keys.
        for commit in changes.chunk_by_mut(|a, b| a.commit_ts == b.commit_ts) {
            commit.sort_unstable_by(|a, b| a.value.as_deref().cmp(&b.value.as_deref()));
        }
        for change in changes {
            assert_eq!(change.key, key(number).into());
            assert_eq!(change.value, Some(value(number).into()));
            number += 1;
        }
    }
    assert_eq!(number, changes);
    println!(
        "{:.2} | {:.2} | {}",
        began.elapsed().as_secs_f64(),
        processor_time().unwrap_or_default().as_secs_f64(),
        peak_memory()? / MIB,
    );
    Ok(())
}

async fn idle() -> Result {
    let (served, client) = serve(3, 1000).await?;
    let (cluster, began) = (served.cluster(), Instant::now());
    let mut feed = client.watch(KeyRange::prefix(PREFIX)).await?;
    next(&mut feed).await?;
    let started = began.elapsed();
    let (ordinary, before) = (cluster.requests(), cluster.change_data().stats());
    let (began, mut batches) = (Instant::now(), 0);
    while began.elapsed() < 15 * SECOND {
        next(&mut feed).await?;
        batches += 1;
    }
    let after = cluster.change_data().stats();
    println!(
        "\nidle over {} regions, first batch after {started:.1?}; in 15 s: {batches} batches, {} \
         ordinary requests to stores, {} on the calls, {} new calls",
        after.registrations,
        cluster.requests() - ordinary,
        after.requests - before.requests,
        after.calls - before.calls,
    );
    Ok(())
}

async fn many() -> Result {
    let (served, _) = serve(1, REGIONS).await?;
    let figures = child(format!("read-many {}", served.pd_address())).await?;
    let calls = served.cluster().change_data().stats().calls;
    println!("\n10,000 feeds of one key on {calls} calls: {figures}");
    many_regions().await?;
    many_barriers().await
}

async fn read_many(pd: &str) -> Result {
    let (client, began) = (tikv::connect(pd).await?, Instant::now());
    let watch = |number| client.watch(key(number)..=key(number)).into_future();
    let mut feeds = try_join_all((0..10_000).map(watch)).await?;
    client
        .batch_put((0..10_000).map(|number| (key(number), value(number))))
        .await?;
    for feed in &mut feeds {
        while next(feed).await?.changes.is_empty() {}
    }
    let (delivered, cpu) = (began.elapsed(), processor_time().unwrap_or_default());
    tokio::time::sleep(10 * SECOND).await;
    let cores = (processor_time().unwrap_or_default() - cpu).as_secs_f64() / 10.0;
    let memory = peak_memory()? / MIB;
    println!(
        "all have delivered after {delivered:.1?}; peak {memory} MiB; {cores:.2} cores when idle"
    );
    Ok(())
}

async fn many_regions() -> Result {
    let network = Network::new();
    network.set_default_link(Link::default().latency(SECOND / 500));
    let served = GrpcCluster::builder().network(&network).stores(3);
    let served = served.regions(region_starts(10_000)).start().await?;
    let connector = Connector::new(move |to| network.connect(to.address(), None));
    let client = Config::default()
        .with_connector(connector)
        .connect(served.pd_endpoints())
        .await?;
    let began = Instant::now();
    let mut feed = client
        .with_timeout(5 * SECOND)
        .watch(KeyRange::prefix(PREFIX))
        .await?;
    let started = began.elapsed();
    next(&mut feed).await?;
    let first = began.elapsed();
    println!("10,000 regions, round trips of 4 ms: start {started:.1?}, first batch {first:.1?}");
    Ok(())
}

async fn many_barriers() -> Result {
    let served = GrpcCluster::builder()
        .server_version("8.5.7")
        .start()
        .await?;
    let client = tikv::connect(served.pd_endpoints()).await?;
    for key in (0..300).map(key) {
        let mut feed = client
            .watch(KeyRange::prefix(&key))
            .barrier(&key, 3_600 * SECOND)
            .await?;
        tokio::spawn(async move { while next(&mut feed).await.is_ok() {} });
    }
    // In the first minute, few barriers are due.
    tokio::time::sleep(45 * SECOND).await;
    let requests = Arc::new(AtomicU64::new(0));
    let counted = requests.clone();
    served.cluster().on_request(move |request| {
        counted.fetch_add(request.store.is_none().into(), Ordering::Relaxed);
        None
    });
    tokio::time::sleep(60 * SECOND).await;
    println!("300 idle feeds with barriers: {requests:?} requests to PD in a minute");
    Ok(())
}

fn region_starts(regions: u64) -> impl Iterator<Item = String> {
    (1..regions).map(move |n| format!("{PREFIX}{:016x}", u64::MAX / regions * n))
}

/// A cluster in which the keys of `PREFIX` are spread evenly over regions, and its client.
async fn serve(stores: u64, regions: u64) -> Result<(GrpcCluster, TransactionClient)> {
    let served = GrpcCluster::builder()
        .stores(stores)
        .regions(region_starts(regions));
    let served = served.start().await?;
    let client = tikv::connect(served.pd_endpoints()).await?;
    Ok((served, client))
}

/// Runs this program with arguments, and returns its output.
async fn child(line: String) -> Result<String> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(line.split_whitespace());
    let ended = spawn_blocking(move || command.output()).await??;
    match ended.status.success() {
        true => Ok(String::from_utf8(ended.stdout)?.trim().to_owned()),
        false => Err(String::from_utf8(ended.stderr)?.into()),
    }
}

async fn next(feed: &mut ChangeFeed) -> Result<ChangeBatch> {
    Ok(feed.try_next().await?.ok_or("the feed has ended")?)
}

/// The keys are distinct, and not in the order of their numbers.
fn key(number: u64) -> String {
    let scattered = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("{PREFIX}{scattered:016x}")
}

fn value(number: u64) -> Vec<u8> {
    let mut value = vec![b'v'; VALUE_BYTES];
    value[..8].copy_from_slice(&number.to_be_bytes());
    value
}

fn age(timestamp: Timestamp) -> Result<Duration> {
    Ok(SystemTime::now().duration_since(timestamp.to_time())?)
}

/// The most resident memory that this process has had, in bytes.
fn peak_memory() -> Result<usize> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
    Ok(words.nth(1).ok_or("no VmHWM")?.parse::<usize>()? << 10)
}
