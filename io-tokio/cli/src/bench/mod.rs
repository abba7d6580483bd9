//! Measures reads and writes: loads keys, runs the callers, prints their times, and deletes the keys.

mod client;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tikv::Value;

use self::client::Client;
use crate::args::{Args, BenchArgs};
use crate::failure::{
    Failure, INTERRUPTED, Interrupted, ignore_closed_pipe, is_undetermined, note,
};
use crate::output::Output;
use crate::ycsb::{self, Generator, Workload};

const PREFIX: &str = "tikv-bench/";

/// The state that the callers of one run share.
struct Load {
    bench: BenchArgs,
    /// The start of all keys.
    prefix: String,
    /// `None` without `--workload`.
    generator: Option<Generator>,
    /// Ends the run early. Calls are not dropped, since a write could then arrive after the deletion.
    is_stopped: AtomicBool,
}

impl Load {
    fn new(bench: &BenchArgs) -> Self {
        let generator = bench.workload.map(|workload| {
            let distribution = bench.distribution.unwrap_or(workload.distribution());
            Generator::new(
                workload,
                distribution,
                bench.keys.into(),
                0,
                bench.value_bytes,
            )
        });
        let prefix = match generator {
            // An insert fails on a record of another run.
            Some(_) => format!("{PREFIX}{:08x}/", RandomState::new().hash_one(()) as u32),
            None => PREFIX.into(),
        };
        Load {
            bench: bench.clone(),
            prefix,
            generator,
            is_stopped: AtomicBool::new(false),
        }
    }

    fn row(&self, number: u64) -> (String, Value) {
        match &self.generator {
            Some(generator) => (
                ycsb::key(&self.prefix, number),
                Value::from(generator.value(number)),
            ),
            None => (key(number), vec![b'v'; self.bench.value_bytes].into()),
        }
    }

    fn note_left_keys(&self) {
        let prefix = &self.prefix;
        note(format_args!("keys that begin with `{prefix}` may be left"));
    }

    fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

pub(crate) async fn run(args: &Args, out: Output, bench: &BenchArgs) -> Result<(), Failure> {
    let limit = args.value_limit(&key(0).into());
    limit.check(bench.value_bytes as u64)?;
    let client = match args.raw {
        true => Client::Raw(args.raw_client().await?),
        false if bench.group_commit => {
            Client::Transactions(args.client().await?.with_group_commit())
        }
        false => Client::Transactions(args.client().await?),
    };
    let load = Arc::new(Load::new(bench));
    let measure_and_delete = async {
        let measured = measure(&client, out, &load).await;
        // Also after a failure.
        let deleted = client.delete_all(&load.prefix).await;
        let deleted = deleted.inspect_err(|_| load.note_left_keys());
        if let Client::Transactions(client) = client {
            client.close(args.timeout).await;
        }
        all_or_worst([ignore_closed_pipe(measured), deleted]).map(drop)
    };
    tokio::select! {
        // The signal is handled before the first write.
        biased;
        Ok(()) = stop_at_ctrl_c(&load) => {
            load.note_left_keys();
            std::process::exit(INTERRUPTED.into())
        }
        ended = measure_and_delete => ended?,
    }
    match load.is_stopped() {
        true => Err(Interrupted.into()),
        false => Ok(()),
    }
}

/// All values, or the first failure. An undetermined write comes first: it decides the exit status.
fn all_or_worst<T>(results: impl Into<Vec<Result<T, Failure>>>) -> Result<Vec<T>, Failure> {
    let mut results = results.into();
    results.sort_by_key(|result| !result.as_ref().is_err_and(is_undetermined));
    results.into_iter().collect()
}

/// Stops the callers at the first Ctrl-C, and returns at the second.
async fn stop_at_ctrl_c(load: &Load) -> std::io::Result<()> {
    tokio::signal::ctrl_c().await?;
    load.stop();
    note("deleting the keys; press Ctrl-C again to leave them");
    tokio::signal::ctrl_c().await
}

/// Writes all keys, so that reads find values.
async fn fill(client: &Client, load: &Load) -> Result<(), Failure> {
    let keys = u64::from(load.bench.keys);
    let step = ((1 << 20) / load.bench.value_bytes.max(1)).clamp(1, 1000);
    for first in (0..keys).step_by(step).take_while(|_| !load.is_stopped()) {
        let rows = (first..keys).take(step).map(|number| load.row(number));
        client.put_all(rows.collect()).await?;
    }
    Ok(())
}

async fn measure(client: &Client, out: Output, load: &Arc<Load>) -> Result<(), Failure> {
    fill(client, load).await?;
    if load.is_stopped() {
        return Ok(());
    }
    let bench = &load.bench;
    let progress = ProgressBar::new(bench.time.as_secs().max(1));
    progress.set_style(ProgressStyle::with_template("{bar:40} {pos}/{len} s")?);
    let (began, until) = (Instant::now(), Instant::now() + bench.time);
    let callers = (0..bench.callers).map(|caller| async move {
        let called = tokio::spawn(call(client.clone(), load.clone(), caller, until)).await?;
        called.inspect_err(|_| load.stop())
    });
    let tick = async {
        loop {
            tokio::time::sleep(Duration::from_millis(200)).await;
            progress.set_position(began.elapsed().as_secs());
        }
    };
    let measured = tokio::select! {
        measured = join_all(callers) => measured,
        never = tick => never,
    };
    progress.finish_and_clear();
    let elapsed = began.elapsed();
    let [mut reads, mut writes] = [times(), times()];
    for [its_reads, its_writes] in all_or_worst(measured)? {
        reads.add(its_reads)?;
        writes.add(its_writes)?;
    }
    let mut all = reads.clone();
    all.add(&writes)?;
    let lines: &[_] = match bench.workload {
        None => &[("reads", reads), ("writes", writes)],
        Some(Workload::A | Workload::B) => &[("reads", reads), ("updates", writes), ("all", all)],
        Some(Workload::C) => &[("reads", reads), ("all", all)],
        Some(Workload::D) => &[("reads", reads), ("inserts", writes), ("all", all)],
        Some(Workload::E) => &[("scans", reads), ("inserts", writes), ("all", all)],
        Some(Workload::F) => &[
            ("reads", reads),
            ("read-modify-writes", writes),
            ("all", all),
        ],
    };
    for (name, times) in lines {
        let per_second = times.len() as f64 / elapsed.as_secs_f64();
        let at = |part: f64| times.value_at_quantile(part) as f64 / 1000.0;
        let (p50, p99, p999) = (at(0.5), at(0.99), at(0.999));
        let text =
            format!("{per_second:.0} per second; p50 {p50} ms, p99 {p99} ms, p99.9 {p999} ms");
        let json = json!({ "calls": name, "per_second": per_second, "p50_ms": p50, "p99_ms": p99, "p999_ms": p999 });
        out.line(name, text, &json)?;
    }
    Ok(())
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:010}")
}

/// Times in microseconds.
fn times() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are allowed")
}

/// One caller, until the end. The times of its reads and writes.
async fn call(
    client: Client,
    load: Arc<Load>,
    caller: u32,
    until: Instant,
) -> Result<[Histogram<u64>; 2], Failure> {
    let mut measured = [times(), times()];
    let mut number = u64::from(caller) * 7919;
    while Instant::now() < until && !load.is_stopped() {
        // A linear congruential generator, whose low bits are not used.
        number = number
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let began = Instant::now();
        let is_read = match &load.generator {
            Some(generator) => client.operate(generator, &load.prefix, number).await?,
            None => read_or_write(&client, &load.bench, number).await?,
        };
        let time = u64::try_from(began.elapsed().as_micros())?;
        measured[usize::from(!is_read)].record(time)?;
    }
    Ok(measured)
}

/// Makes the call that a random number selects. Returns whether it was a read.
async fn read_or_write(client: &Client, bench: &BenchArgs, number: u64) -> Result<bool, Failure> {
    let key = key((number >> 32) % u64::from(bench.keys));
    let is_read = (number >> 8 & 0xFF_FFFF) % 100 < u64::from(bench.reads);
    let value = || vec![b'v'; bench.value_bytes];
    match is_read {
        true => client.read(key).await?,
        // A transaction never shares its commit.
        false if bench.group_commit => client.put(key, value().into()).await?,
        false => client.write(key, value()).await?,
    }
    Ok(is_read)
}
