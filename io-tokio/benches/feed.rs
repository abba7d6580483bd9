//! The change feed over gRPC: its delay, the time and memory for backlogs, and its requests while
//! it is idle. Linux only.
//!
//! ```text
//! cargo bench -p tikv --bench feed               # needs 2 GiB
//! cargo bench -p tikv --bench feed -- backlog    # or `delay`, `idle`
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
//!   10⁶ changes count as 481 MiB against `max_bytes`.
//! - For an idle feed, both ordinary requests and those on the feed's calls are counted.

#[path = "../examples/support/numbers.rs"]
#[allow(dead_code, reason = "shared with the examples")]
mod numbers;

use std::error::Error;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use clap::{Parser, Subcommand};
use numbers::{Latencies, processor_time};
use tikv::feed::{ChangeBatch, ChangeFeed};
use tikv::{KeyRange, Timestamp, TransactionClient};
use tikv_mock::Cluster;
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
    #[command(hide = true)]
    ReadLive { pd: String, seconds: u64 },
    #[command(hide = true)]
    ReadBacklog {
        pd: String,
        after: u64,
        changes: u64,
        max_bytes: usize,
    },
}

#[tokio::main]
async fn main() -> Result {
    match Args::parse().part {
        None => {
            delay().await?;
            backlog().await?;
            idle().await
        }
        Some(Part::Delay) => delay().await,
        Some(Part::Backlog) => backlog().await,
        Some(Part::Idle) => idle().await,
        Some(Part::ReadLive { pd, seconds }) => read_live(&pd, seconds).await,
        Some(Part::ReadBacklog {
            pd,
            after,
            changes,
            max_bytes,
        }) => read_backlog(&pd, after.into(), changes, max_bytes).await,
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
        "\n| changes | counted, MiB | `max_bytes`, MiB | resolved every | passes | time, s | client's CPU, s | peak memory, MiB |"
    );
    println!("|--:|--:|--:|---|--:|--:|--:|--:|");
    let (short, fifth) = (SECOND / 100, 1_000_000 * CHANGE_BYTES / 5);
    let small = [(512 * MIB, short)];
    let large = [
        (512 * MIB, short),
        (256 * MIB, short),
        (fifth, short),
        (fifth, SECOND),
    ];
    for (changes, cases) in [(100_000, &small[..]), (1_000_000, &large)] {
        let (served, client) = serve(3, REGIONS).await?;
        let (cluster, after) = (served.cluster(), client.current_timestamp().await?);
        (0..changes).for_each(|number| cluster.put(key(number), value(number)));
        let (service, pd) = (cluster.change_data(), served.pd_address());
        for &(max_bytes, interval) in cases {
            service.set_resolved_ts_interval(interval);
            let scans = service.stats().scans;
            let figures = child(format!("read-backlog {pd} {after} {changes} {max_bytes}")).await?;
            println!(
                "| {changes} | {} | {} | {interval:?} | {} | {figures} |",
                changes as usize * CHANGE_BYTES / MIB,
                max_bytes / MIB,
                (service.stats().scans - scans) / REGIONS,
            );
        }
    }
    Ok(())
}

/// Checks each change. The time includes the wait for a resolved timestamp in each pass, and the
/// memory is that of the whole process.
async fn read_backlog(pd: &str, after: Timestamp, changes: u64, max_bytes: usize) -> Result {
    let client = tikv::connect(pd).await?;
    let (began, end) = (Instant::now(), client.current_timestamp().await?);
    let watch = client.watch(KeyRange::prefix(PREFIX)).after(after);
    let mut feed = watch.max_bytes(max_bytes).await?;
    let mut number = 0;
    while feed.checkpoint() < end {
        for change in next(&mut feed).await?.changes {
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

/// A cluster in which the keys of `PREFIX` are spread evenly over regions, and its client.
async fn serve(stores: u64, regions: u64) -> Result<(GrpcCluster, TransactionClient)> {
    let starts = (1..regions).map(|n| format!("{PREFIX}{:016x}", u64::MAX / regions * n));
    let served = GrpcCluster::builder().stores(stores).regions(starts);
    let served = served.start().await?;
    let client = tikv::connect(served.pd_endpoints()).await?;
    Ok((served, client))
}

/// Runs this program with arguments, and returns its output.
async fn child(line: String) -> Result<String> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(line.split(' '));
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
