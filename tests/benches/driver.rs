//! The instructions of everyday calls through the tokio driver, over gRPC to `tikv-mock`.
//!
//! ```text
//! .ci/measure . driver
//! ```
//!
//! That script builds this source with and without the feature `metrics` of `tikv`, and also with
//! earlier releases. Under `cargo bench`, the feature is always on.
//!
//! This process is the server. It runs itself again as the client, under valgrind's callgrind: 64
//! callers share one thread, and no two use the same key at a time. A run gives the mean of 3,200
//! calls after a warm-up, and a figure is the least of one or more runs. The profile of the last
//! run stays beside the program, for `callgrind_annotate`.

#![allow(unexpected_cfgs, reason = "only `.ci/measure` sets them")]

use std::any::type_name_of_val;
use std::error::Error;
use std::hint::black_box;
use std::ops::Range;
use std::process::{Command, ExitCode};
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use tikv::{Config, Key, TransactionClient, Update};
use tikv_mock::server::GrpcCluster;
use tokio::runtime::Builder;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const CASES: [&str; 5] = ["get", "put", "update", "transact", "scan"];
const REUSE_HANDLES: &str = "reuse_handles";
const CALLERS: u64 = 64;
const KEYS: u64 = 150 * CALLERS;
const VALUE: &[u8] = &[7; 100];
const SCAN_ROWS: u64 = 50;
const WARM_UP_CALLS: u64 = 10 * CALLERS;
const CALLS: u64 = 50 * CALLERS;
/// A case is run again until its means add up to this many instructions.
///
/// The state of glibc's heap differs between processes, and can add about 200 instructions to each
/// call of a run. That is 2 % of a `get`, so the cheapest calls need the most runs.
const INSTRUCTION_BUDGET: u64 = 100_000;

fn main() -> ExitCode {
    let args = Vec::from_iter(std::env::args().skip(1));
    let args = Vec::from_iter(args.iter().map(String::as_str));
    let result = match args[..] {
        ["client", pd, case, option] => run_client(pd, case, option),
        // `cargo test --all-targets` runs this program too, but without `--bench`.
        _ if args.contains(&"--bench") => report(&args),
        _ => Ok(()),
    };
    if let Err(error) = result {
        eprintln!("driver: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Prints a line of `.ci/measure` for each case that a filter selects, or for all without one.
fn report(args: &[&str]) -> Result {
    let filters = Vec::from_iter(args.iter().filter(|it| !it.starts_with('-')));
    let is_selected = |case: &&str| {
        let path = format!("driver/{case}");
        filters.is_empty() || filters.iter().any(|filter| path.contains(*filter))
    };
    let cases = Vec::from_iter(CASES.into_iter().filter(is_selected));
    if cases.is_empty() {
        return Err(format!("no call matches the filters; the calls are {CASES:?}").into());
    }
    let runtime = Builder::new_multi_thread().enable_all().build()?;
    for case in cases {
        // A new cluster each time, so that old versions do not slow the server.
        let cluster = runtime.block_on(GrpcCluster::builder().start())?;
        let pd = cluster.pd_address().to_string();
        runtime.block_on(load(&pd))?;
        if report_case(&pd, case, "")? && cfg!(not(without_reuse_handles)) {
            report_case(&pd, case, REUSE_HANDLES)?;
        }
        runtime.block_on(cluster.stop());
    }
    Ok(())
}

async fn load(pd: &str) -> Result {
    let client = tikv::connect(pd).await?;
    for first in (0..KEYS).step_by(1000) {
        let numbers = (first..KEYS).take(1000);
        client.batch_put(numbers.map(|n| (key(n), VALUE))).await?;
    }
    client.close(Duration::from_secs(30)).await;
    Ok(())
}

/// Prints the instructions of a call. Returns whether the client has metrics.
fn report_case(pd: &str, case: &str, option: &str) -> Result<bool> {
    let (mut least, has_metrics) = count_instructions(pd, case, option)?;
    let mut spent = least;
    while spent < INSTRUCTION_BUDGET {
        let (mean, _) = count_instructions(pd, case, option)?;
        least = least.min(mean);
        spent += mean;
    }
    let configuration = match option {
        REUSE_HANDLES => " with metrics and reuse_handles",
        _ if has_metrics => " with metrics",
        _ => "",
    };
    println!("driver\t{case}{configuration}\t{least}");
    Ok(has_metrics)
}

/// Runs the client once. Returns the mean instructions of a call, and whether it has metrics.
fn count_instructions(pd: &str, case: &str, option: &str) -> Result<(u64, bool)> {
    let program = std::env::current_exe()?;
    let profile = program.with_extension(format!("{case}{option}.callgrind"));
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--collect-atstart=no"])
        .arg(format!("--toggle-collect={}", type_name_of_val(&counted)))
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(&program)
        .args(["client", pd, case, option])
        .output()
        .map_err(|error| format!("can't start valgrind: {error}"))?;
    if !output.status.success() {
        return Err(format!("{case}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let profile = std::fs::read_to_string(profile)?;
    let total = profile.lines().find_map(|it| it.strip_prefix("totals: "));
    let total: u64 = total.ok_or("the profile has no total")?.parse()?;
    if total < CALLS {
        return Err(format!("{case}: callgrind has not counted the calls").into());
    }
    let has_metrics = String::from_utf8(output.stdout)?.contains("calls_total");
    Ok((total / CALLS, has_metrics))
}

/// Callgrind counts the instructions inside this function, which it finds by its name.
#[inline(never)]
fn counted(work: &dyn Fn() -> Result) -> Result {
    black_box(work())
}

/// Makes the calls with the recorder that the book advises, and prints its series.
fn run_client(pd: &str, case: &str, option: &str) -> Result {
    let case = CASES
        .into_iter()
        .find(|it| *it == case)
        .ok_or("unknown case")?;
    let buckets = Vec::from_iter((0..20).map(|n| 0.0005 * 2_f64.powi(n)));
    let recorder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &buckets)?
        .install_recorder()?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let client = runtime.block_on(config(option).connect(pd))?;
    let client = client.with_timeout(Duration::from_secs(60));
    let run = |calls| -> Result {
        runtime.block_on(repeat(&client, case, calls))?;
        // The exporter sorts the samples into their buckets only here.
        recorder.run_upkeep();
        Ok(())
    };
    run(0..WARM_UP_CALLS)?;
    counted(&|| run(WARM_UP_CALLS..WARM_UP_CALLS + CALLS))?;
    runtime.block_on(client.close(Duration::from_secs(30)));
    print!("{}", recorder.render());
    Ok(())
}

#[cfg_attr(without_reuse_handles, allow(unused))]
fn config(option: &str) -> Config {
    let mut config = Config::default();
    #[cfg(not(without_reuse_handles))]
    if option == REUSE_HANDLES {
        config.metrics.reuse_handles = true;
    }
    config
}

async fn repeat(client: &TransactionClient, case: &'static str, calls: Range<u64>) -> Result {
    let start_caller = |caller| {
        let (client, calls) = (client.clone(), calls.start + caller..calls.end);
        tokio::spawn(async move {
            for n in calls.step_by(CALLERS as usize) {
                call(&client, case, n).await?;
            }
            Ok::<_, tikv::Error>(())
        })
    };
    for caller in Vec::from_iter((0..CALLERS).map(start_caller)) {
        caller.await??;
    }
    Ok(())
}

/// Makes call number `n`.
async fn call(client: &TransactionClient, case: &str, n: u64) -> tikv::Result<()> {
    let own = |step: u64| key((n + step * CALLERS) % KEYS);
    match case {
        "get" => assert!(client.get(own(0)).await?.is_some()),
        "put" => drop(client.put(own(0), VALUE).await?),
        "update" => drop(client.update(own(0), |_| Update::put(VALUE)).await?),
        "transact" => {
            let body = async |txn: tikv::Transaction| {
                txn.put(own(0), VALUE).await?;
                txn.put(own(1), VALUE).await?;
                txn.put(own(2), VALUE).await
            };
            client.transact(body).await?;
        }
        _ => {
            let range = key(n % (KEYS - SCAN_ROWS))..key(KEYS);
            let scan = client.snapshot().await?.scan(range);
            let rows = scan.limit(SCAN_ROWS as usize).into_vec().await?;
            assert_eq!(rows.len() as u64, SCAN_ROWS);
        }
    }
    Ok(())
}

/// A key of 16 bytes.
fn key(number: u64) -> Key {
    let mut key = [b'k'; 16];
    key[8..].copy_from_slice(&number.to_be_bytes());
    key.to_vec().into()
}
