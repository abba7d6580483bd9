//! One key under twice the load that it can take, on a healthy cluster.
//!
//! ```text
//! cargo bench -p tikv --bench busy_key
//! cargo bench -p tikv --bench busy_key -- --pd 127.0.0.1:2379
//! ```
//!
//! The peak is the best rate of commits of 1, 4 and 16 callers for each client. Calls then arrive at
//! twice that rate, each with a timeout of 500 ms. Their rate of commits counts until the last
//! arrival.

use std::time::Duration;

use clap::Parser;
use futures_util::future::try_join_all;
use tikv::{Transaction, TransactionClient, TransactionOptions, Update};
use tikv_mock::Failure;
use tokio::time::{Instant, sleep_until};

const KEY: &str = "bench/busy-key";
const TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Parser)]
struct Args {
    /// PD of a real cluster, on which the key `bench/busy-key` is written and deleted. Default: `tikv-mock`, with writes of 5 ms.
    #[arg(long)]
    pd: Option<String>,
    /// How long the overload lasts.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Given by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Put,
    Update,
    Optimistic,
    Pessimistic,
}

impl Call {
    async fn run(self, client: &TransactionClient) -> tikv::Result<()> {
        let options = match self {
            Call::Put => return client.put(KEY, "v").await.map(drop),
            Call::Update => return client.update(KEY, |_| Update::put("v")).await.map(drop),
            Call::Optimistic => TransactionOptions::optimistic(),
            Call::Pessimistic => TransactionOptions::pessimistic(),
        };
        let body = async |txn: Transaction| {
            txn.get_for_update(KEY).await?;
            txn.put(KEY, "v").await
        };
        client.transact_with(options, body).await
    }

    /// The most commits a second of callers that each make one call after the other.
    async fn peak(self, clients: &[TransactionClient]) -> tikv::Result<f64> {
        let mut peak: f64 = 0.0;
        for callers in [1, 4, 16] {
            let began = Instant::now();
            let repeat = async |client| {
                let mut commits = 0.0;
                while began.elapsed() < Duration::from_secs(1) {
                    self.run(client).await?;
                    commits += 1.0;
                }
                tikv::Result::<f64>::Ok(commits)
            };
            let callers = clients.iter().cycle().take(callers * clients.len());
            let commits: f64 = try_join_all(callers.map(repeat)).await?.iter().sum();
            peak = peak.max(commits / began.elapsed().as_secs_f64());
        }
        Ok(peak)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Args::parse();
    let (mock, slow) = (tikv_mock::Cluster::start(), Duration::from_millis(5));
    mock.on_request(move |it| (it.command == "Prewrite").then_some(Failure::Delay(slow)));
    let connect = async |_| match &args.pd {
        Some(pd) => tikv::connect(pd.as_str()).await,
        None => mock.client().await,
    };
    let all = try_join_all((0..4).map(connect)).await?;
    println!(
        "| call | clients | peak, commits/s | share of the peak | undetermined |\n|---|--:|--:|--:|--:|"
    );
    for call in [Call::Put, Call::Update, Call::Optimistic, Call::Pessimistic] {
        for clients in [&all[..1], &all] {
            let peak = call.peak(clients).await?;
            let (began, calls) = (Instant::now(), 2.0 * peak * args.seconds as f64);
            let mut tasks = Vec::new();
            for (index, client) in (0..calls as u32).zip(clients.iter().cycle()) {
                sleep_until(began + Duration::from_secs_f64(f64::from(index) / peak / 2.0)).await;
                let client = client.with_timeout(TIMEOUT);
                tasks.push(tokio::spawn(async move {
                    call.run(&client).await.map(|()| began.elapsed())
                }));
            }
            let (time, mut commits, mut undetermined) = (began.elapsed(), 0.0, 0.0);
            for task in tasks {
                match task.await? {
                    Ok(at) => commits += f64::from(at <= time),
                    Err(error) if error.is_undetermined() => undetermined += 100.0 / calls,
                    Err(error) if error.is_temporary() => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let (clients, share) = (clients.len(), commits / time.as_secs_f64() / peak);
            println!("| {call:?} | {clients} | {peak:.0} | {share:.2} | {undetermined:.2} % |");
        }
    }
    all[0].delete(KEY).await?;
    Ok(())
}
