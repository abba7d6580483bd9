//! Compares `tikv export` with a bare scan, and `tikv import` with concurrent `batch_put`. It also
//! measures the memory for large rows after small ones, and the lag of a mirror to a distant
//! target.
//!
//! `cargo bench -p tikv-cli --bench copy -- [ROWS]...` uses a simulated cluster in this process, or
//! the cluster at `TEST_PD_ADDRS`, in which it destroys the keys that begin with
//! `tikv-bench/copy/`. The last two always use simulated clusters. Memory is measured only on
//! Linux.

#[path = "../../../tests/tests/process/guard.rs"]
mod guard;

use std::error::Error;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use tikv::{KeyRange, TransactionClient, Value};
use tikv_mock::server::GrpcCluster;

use crate::guard::ChildGuard;

const PREFIX: &str = "tikv-bench/copy/";
const VALUE_BYTES: usize = 1000;
/// As `import` has: batches of about 1 MiB, eight at once.
const BATCH_ROWS: usize = 1000;
const CONCURRENT_BATCHES: usize = 8;
const ROUNDS: usize = 3;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let sizes = std::env::args().skip(1).filter(|it| it != "--bench");
    let mut sizes: Vec<usize> = sizes.map(|it| it.parse()).collect::<Result<_, _>>()?;
    if sizes.is_empty() {
        sizes = vec![100_000, 1_000_000];
    }
    println!("medians of {ROUNDS} rounds, in seconds; the highest memory, in MiB");
    println!(
        "| rows | values | scan | export | ratio | memory | `batch_put` | import | ratio | memory |"
    );
    let cases = sizes.iter().map(|rows| (*rows, false, None));
    for (rows, is_binary, flag) in
        cases.chain([(sizes[0], true, None), (sizes[0], true, Some("--base64"))])
    {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            rounds.push(round(rows, is_binary, flag).await?);
        }
        let sorted = |index: usize| {
            let mut all: Vec<f64> = rounds.iter().map(|round| round[index]).collect();
            all.sort_by(f64::total_cmp);
            all
        };
        print!(
            "| {rows} | {} |",
            flag.unwrap_or(if is_binary { "binary" } else { "text" })
        );
        for first in [0, 3] {
            let (bare, command) = (sorted(first)[ROUNDS / 2], sorted(first + 1)[ROUNDS / 2]);
            let (ratio, memory) = (bare / command, sorted(first + 2)[ROUNDS - 1]);
            print!(" {bare:.2} | {command:.2} | {ratio:.2} | {memory:.0} |");
        }
        println!();
    }
    large_after_small().await?;
    distant_mirror(None).await?;
    distant_mirror(Some("--rate=2MB")).await
}

async fn large_after_small() -> Result<(), Box<dyn Error>> {
    let (source, target) = (
        GrpcCluster::builder().start().await?,
        GrpcCluster::builder().start().await?,
    );
    let [pd, to] = [&source, &target].map(|it| it.pd_address().to_string());
    for (name, rows, bytes) in [("account", 5000, 20), ("photo", 900, 1_000_000)] {
        let value = Value::from(vec![b'v'; bytes]);
        (0..rows).for_each(|index| {
            source
                .cluster()
                .put(format!("{PREFIX}{name}/{index:04}"), &value)
        });
    }
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("export.jsonl").display().to_string();
    println!("5,000 small rows before 900 of 1 MB");
    for args in [
        &["export", "--output", &file][..],
        &["import", "--verify", &file],
        &["mirror", "--once", "--target", &to],
        &["mirror", "--verify", "--target", &to],
    ] {
        let (time, memory) = command(&[args, &["--pd", &pd, "--prefix", PREFIX]].concat()).await?;
        println!("  {}: {memory:.0} MiB, {time:.1} s", args[..2].join(" "));
    }
    Ok(())
}

/// Writes 3,100 rows a second for a minute, while each request to the target's store takes 150 ms.
async fn distant_mirror(flag: Option<&str>) -> Result<(), Box<dyn Error>> {
    let start = || GrpcCluster::builder().stores(1).start();
    let (source, target) = (start().await?, start().await?);
    target.set_store_latency(1, Duration::from_millis(150));
    let [pd, to] = [&source, &target].map(|it| it.pd_address().to_string());
    let (client, value) = (
        tikv::connect(&*pd).await?,
        Value::from(vec![b'v'; VALUE_BYTES]),
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_tikv"));
    command
        .args(["mirror", "--pd", &pd, "--prefix", PREFIX, "--target", &to])
        .args(flag);
    let mut mirror = ChildGuard::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
    let written = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        for tick in 0..6000 {
            ticks.tick().await;
            client
                .batch_put((0..31).map(|index| (format!("{PREFIX}{index}/{tick}"), &value)))
                .await?;
        }
        Ok::<_, tikv::Error>(())
    };
    let (written, memory) = (written.await, peak_mib(mirror.id()).unwrap_or(f64::NAN));
    mirror.kill()?;
    let ended = mirror.wait_with_output()?;
    let warnings = String::from_utf8(ended.stderr)?
        .matches("falling behind")
        .count();
    println!(
        "a mirror with 150 ms to its target, every ten seconds {}",
        flag.unwrap_or_default()
    );
    String::from_utf8(ended.stdout)?
        .lines()
        .skip(7)
        .step_by(10)
        .for_each(|line| println!("  {line}"));
    println!("  {warnings} warnings that it falls behind, {memory:.0} MiB");
    Ok(written?)
}

/// The time of the library, and the time and memory of the command: for reading, then for writing.
async fn round(
    rows: usize,
    is_binary: bool,
    flag: Option<&str>,
) -> Result<[f64; 6], Box<dyn Error>> {
    let served = GrpcCluster::builder().start().await?;
    let pd = std::env::var("TEST_PD_ADDRS").unwrap_or_else(|_| served.pd_address().to_string());
    let (client, folder) = (tikv::connect(&*pd).await?, tempfile::tempdir()?);
    let file = folder.path().join("export.jsonl").display().to_string();
    let destroy = async || {
        client
            .gc()
            .unsafe_destroy_range(KeyRange::prefix(PREFIX))
            .await
    };
    destroy().await?;
    let put = put(&client, rows, is_binary).await?;
    let scan = scan(&client, rows).await?;
    let export = ["export", "--pd", &pd, "--prefix", PREFIX, "--output", &file];
    let export = command(&[&export, flag.as_slice()].concat()).await?;
    destroy().await?;
    let import = command(&["import", "--pd", &pd, &file]).await?;
    let imported = client.snapshot().await?.scan(KeyRange::prefix(PREFIX));
    assert_eq!(imported.count().await?, rows as u64);
    destroy().await?;
    served.stop().await;
    Ok([scan, export.0, export.1, put, import.0, import.1])
}

async fn put(client: &TransactionClient, rows: usize, is_binary: bool) -> tikv::Result<f64> {
    let mut random = oorandom::Rand32::new(1);
    let mut byte = || match is_binary {
        true => random.rand_range(0..256) as u8,
        false => b'a' + random.rand_range(0..26) as u8,
    };
    let mut value = || Value::from((0..VALUE_BYTES).map(|_| byte()).collect::<Vec<u8>>());
    let values: Vec<Value> = (0..BATCH_ROWS).map(|_| value()).collect();
    let start = Instant::now();
    let batches = stream::iter((0..rows).step_by(BATCH_ROWS)).map(|first| {
        let keys = (first..rows).map(|index| format!("{PREFIX}{index:08}"));
        client.batch_put(keys.zip(&values))
    });
    let batches = batches.buffer_unordered(CONCURRENT_BATCHES);
    batches.try_for_each(async |_| Ok(())).await?;
    Ok(start.elapsed().as_secs_f64())
}

/// The faster of two scans, since the first one may resolve locks or fill caches.
async fn scan(client: &TransactionClient, rows: usize) -> tikv::Result<f64> {
    let mut best = f64::MAX;
    for _ in 0..2 {
        let (start, mut count) = (Instant::now(), 0);
        let mut scan = client.snapshot().await?.scan(KeyRange::prefix(PREFIX));
        while scan.try_next().await?.is_some() {
            count += 1;
        }
        assert_eq!(count, rows);
        best = best.min(start.elapsed().as_secs_f64());
    }
    Ok(best)
}

/// The time and the peak memory of a process.
async fn command(args: &[&str]) -> Result<(f64, f64), Box<dyn Error>> {
    let (start, mut peak) = (Instant::now(), f64::NAN);
    let mut command = Command::new(env!("CARGO_BIN_EXE_tikv"));
    command.args(args);
    let mut child = ChildGuard::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))?;
    while child.try_wait()?.is_none() {
        peak = peak_mib(child.id()).unwrap_or(peak);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (time, ended) = (start.elapsed(), child.wait_with_output()?);
    match ended.status.success() {
        true => Ok((time.as_secs_f64(), peak)),
        false => Err(String::from_utf8_lossy(&ended.stderr).into()),
    }
}

fn peak_mib(process: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let kib = status.split_once("VmHWM:")?.1.split_whitespace().next()?;
    Some(kib.parse::<f64>().ok()? / 1024.0)
}
