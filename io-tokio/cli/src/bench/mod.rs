//! Measures reads and writes.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tikv::{KeyRange, RawClient, TransactionClient};

use crate::args::{Args, BenchArgs};
use crate::failure::{Failure, ignore_closed_pipe};
use crate::output::Output;

const PREFIX: &str = "tikv-bench/";

#[derive(Clone)]
enum Client {
    Raw(RawClient),
    Transactions(TransactionClient),
}

impl Client {
    async fn read(&self, key: String) -> tikv::Result<()> {
        match self {
            Client::Raw(client) => client.get(key).await.map(drop),
            Client::Transactions(client) => client.snapshot().await?.get(key).await.map(drop),
        }
    }

    async fn write(&self, key: String, value: Vec<u8>) -> tikv::Result<()> {
        match self {
            Client::Raw(client) => client.put(key, value).await,
            Client::Transactions(client) => {
                let write = async |txn: tikv::Transaction| txn.put(&key, value.clone()).await;
                client.transact(write).await
            }
        }
    }

    /// Writes all keys, so that reads find values.
    async fn fill(&self, bench: &BenchArgs) -> tikv::Result<()> {
        let step = ((1 << 20) / bench.value_bytes.max(1)).clamp(1, 1000);
        for first in (0..bench.keys).step_by(step) {
            let row = |number: u32| (key(number.into()), vec![b'v'; bench.value_bytes]);
            let rows = || (first..bench.keys).take(step).map(row);
            match self {
                Client::Raw(client) => client.batch_put(rows()).await?,
                Client::Transactions(client) => {
                    client
                        .transact(async |txn| txn.batch_put(rows()).await)
                        .await?
                }
            }
        }
        Ok(())
    }

    async fn delete_all(&self) -> tikv::Result<()> {
        let all = KeyRange::prefix(PREFIX);
        match self {
            Client::Raw(client) => client.delete_range(all).await,
            Client::Transactions(client) => loop {
                let rows = client
                    .snapshot()
                    .await?
                    .scan(all.clone())
                    .keys_only()
                    .limit(1000);
                let rows = rows.into_vec().await?;
                if rows.is_empty() {
                    return Ok(());
                }
                let delete = async |txn: tikv::Transaction| {
                    txn.batch_delete(rows.iter().map(|row| row.key())).await
                };
                client.transact(delete).await?;
            },
        }
    }
}

pub(crate) async fn run(args: &Args, out: Output, bench: &BenchArgs) -> Result<(), Failure> {
    let client = match args.raw {
        true => Client::Raw(args.raw_client().await?),
        false => Client::Transactions(args.client().await?),
    };
    let measured = measure(&client, out, bench).await;
    // Also after a failure.
    let deleted = client.delete_all().await;
    if let Client::Transactions(client) = client {
        client.close(args.timeout).await;
    }
    ignore_closed_pipe(measured).and(deleted.map_err(Into::into))
}

async fn measure(client: &Client, out: Output, bench: &BenchArgs) -> Result<(), Failure> {
    client.fill(bench).await?;
    let progress = ProgressBar::new(bench.time.as_secs().max(1));
    progress.set_style(ProgressStyle::with_template("{bar:40} {pos}/{len} s")?);
    let (began, until) = (Instant::now(), Instant::now() + bench.time);
    let callers = (0..bench.callers).map(|caller| {
        let (client, bench) = (client.clone(), bench.clone());
        async move { tokio::spawn(call(client, bench, caller, until)).await? }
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
    let mut all = [times(), times()];
    for caller in measured {
        let [reads, writes] = caller?;
        all[0].add(reads)?;
        all[1].add(writes)?;
    }
    for (name, times) in ["reads", "writes"].into_iter().zip(&all) {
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
    bench: BenchArgs,
    caller: u32,
    until: Instant,
) -> Result<[Histogram<u64>; 2], Failure> {
    let mut measured = [times(), times()];
    // A linear congruential generator, whose low bits are not used.
    let mut number = u64::from(caller) * 7919;
    while Instant::now() < until {
        number = number
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let key = key((number >> 32) % u64::from(bench.keys));
        let is_read = (number >> 8 & 0xFF_FFFF) % 100 < u64::from(bench.reads);
        let began = Instant::now();
        match is_read {
            true => client.read(key).await?,
            false => client.write(key, vec![b'v'; bench.value_bytes]).await?,
        }
        let time = u64::try_from(began.elapsed().as_micros())?;
        measured[usize::from(!is_read)].record(time)?;
    }
    Ok(measured)
}

#[cfg(test)]
mod tests {
    use tikv::request::Response;
    use tikv::request::proto::kvrpcpb;
    use tikv_mock::Cluster;

    use super::*;

    /// Only a test that fails waits so long.
    const TIMEOUT: Duration = Duration::from_secs(20);

    /// A client whose writes fail, so that each caller stops at its first write.
    async fn failing_writes(cluster: &Cluster) -> Client {
        cluster.on_request(|request| {
            let response = Response::RawPut(kvrpcpb::RawPutResponse {
                error: "no writes".into(),
                ..Default::default()
            });
            (request.command == "RawPut").then(|| tikv_mock::Failure::Reply(Box::new(response)))
        });
        Client::Raw(cluster.raw_client().await.unwrap())
    }

    fn half_reads(keys: u32) -> BenchArgs {
        BenchArgs {
            callers: 1,
            time: TIMEOUT * 2,
            reads: 50,
            keys,
            value_bytes: 1,
        }
    }

    #[tokio::test]
    async fn a_measurement_ends_with_its_last_caller() {
        let cluster = Cluster::start();
        let (client, bench) = (failing_writes(&cluster).await, half_reads(1));
        let measured = measure(&client, Output { json: true }, &bench);
        let ended = tokio::time::timeout(TIMEOUT, measured).await;
        let error = ended.expect("the progress bar is not awaited").unwrap_err();
        assert!(error.to_string().contains("no writes"), "{error}");
    }

    #[tokio::test]
    async fn writes_are_drawn_with_any_number_of_keys() {
        let cluster = Cluster::start();
        let client = failing_writes(&cluster).await;
        let ended = call(client, half_reads(u32::MAX), 0, Instant::now() + TIMEOUT).await;
        let error = ended.map(drop).expect_err("a write is drawn");
        assert!(error.to_string().contains("no writes"), "{error}");
    }
}
