//! The rate of short serializable transactions without conflicts, as a share of the rate of
//! snapshot isolation.
//!
//! ```text
//! cargo bench -p tikv --bench serializable
//! cargo bench -p tikv --bench serializable -- --pd 127.0.0.1:2379
//! ```
//!
//! Each caller has its own keys, with values of 100 bytes. A round runs both modes for one second
//! each, in alternating order. The table has the median of the rounds, and their range.

use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::future::try_join_all;
use tikv::{KeyRange, Result, Transaction, TransactionClient, TransactionOptions};

const PREFIX: &str = "bench/serializable/";
const ROWS: u32 = 10;
const VALUE: &[u8] = &[b'v'; 100];

#[derive(Parser)]
struct Args {
    /// PD of a real cluster, on which keys under `bench/serializable/` are written and deleted.
    /// Default: `tikv-mock` on loopback.
    #[arg(long)]
    pd: Option<String>,
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    callers: u32,
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Given by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// The calls of a transaction.
#[derive(Clone, Copy)]
struct Shape {
    scans: bool,
    reads: &'static [u32],
    writes: &'static [u32],
}

const SHAPES: [(&str, bool, &[u32], &[u32]); 5] = [
    ("reads two keys", false, &[0, 1], &[]),
    ("reads two keys, writes both", false, &[0, 1], &[0, 1]),
    ("reads two keys, writes one", false, &[0, 1], &[0]),
    ("reads one key, writes another", false, &[1], &[0]),
    ("scans ten rows, writes one", true, &[], &[0]),
];

fn key(caller: u32, row: u32) -> String {
    format!("{PREFIX}{caller}/{row}")
}

impl Shape {
    async fn run(self, txn: Transaction, caller: u32) -> Result<()> {
        if self.scans {
            txn.scan(KeyRange::prefix(format!("{PREFIX}{caller}/")))
                .into_vec()
                .await?;
        }
        for row in self.reads {
            txn.get(key(caller, *row)).await?;
        }
        txn.batch_put(self.writes.iter().map(|row| (key(caller, *row), VALUE)))
            .await
    }

    /// Transactions a second.
    async fn rate(
        self,
        client: &TransactionClient,
        options: &TransactionOptions,
        callers: u32,
    ) -> Result<f64> {
        let began = Instant::now();
        let repeat = async |caller| {
            let mut commits = 0.0;
            while began.elapsed() < Duration::from_secs(1) {
                client
                    .transact_with(options.clone(), |txn| self.run(txn, caller))
                    .await?;
                commits += 1.0;
            }
            Result::<f64>::Ok(commits)
        };
        let commits: f64 = try_join_all((0..callers).map(repeat)).await?.iter().sum();
        Ok(commits / began.elapsed().as_secs_f64())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (args, mock) = (Args::parse(), tikv_mock::Cluster::start());
    let client = match &args.pd {
        Some(pd) => tikv::connect(pd.as_str()).await?,
        None => tikv::connect(mock.serve().await?).await?,
    };
    for caller in 0..args.callers {
        client
            .batch_put((0..ROWS).map(|row| (key(caller, row), VALUE)))
            .await?;
    }
    let modes = [
        TransactionOptions::optimistic(),
        TransactionOptions::serializable(),
    ];
    println!("| transaction | snapshot isolation, 1/s | share | range |\n|---|--:|--:|--:|");
    for (name, scans, reads, writes) in SHAPES {
        let (shape, mut rounds) = (
            Shape {
                scans,
                reads,
                writes,
            },
            Vec::new(),
        );
        for round in 0..args.rounds as usize {
            let mut rates = [0.0; 2];
            for mode in [round % 2, 1 - round % 2] {
                rates[mode] = shape.rate(&client, &modes[mode], args.callers).await?;
            }
            rounds.push((rates[1] / rates[0], rates[0]));
        }
        rounds.sort_by(|one, other| one.0.total_cmp(&other.0));
        let [(lowest, _), (share, rate), (highest, _)] =
            [0, rounds.len() / 2, rounds.len() - 1].map(|at| rounds[at]);
        println!("| {name} | {rate:.0} | {share:.2} | {lowest:.2} to {highest:.2} |");
    }
    client
        .delete_range_in_batches(KeyRange::prefix(PREFIX), |_, _| ())
        .await?;
    Ok(())
}
