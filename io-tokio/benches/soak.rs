//! A steady load while stores and PD members restart all the time. Memory, tasks, connections and latency must be at
//! the end as they were at the start. Linux only.
//!
//! ```text
//! cargo bench -p tikv --bench soak -- --minutes 60
//! ```
//!
//! The cluster is a child process, so that the figures are those of the client.

#[path = "../examples/support/numbers.rs"]
#[allow(dead_code, reason = "shared with the examples")]
mod numbers;

use std::error::Error;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use numbers::Latencies;
use oorandom::Rand32;
use tikv::driver::TokioDriver;
use tikv::{Config, KeyRange, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::server::GrpcCluster;
use tokio::task::JoinSet;
use tokio::time::sleep;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const ACCOUNTS: u32 = 200;
const CALLERS: u64 = 16;
/// How many lines are printed.
const PERIODS: u32 = 12;
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Parser)]
struct Args {
    /// How long the load runs.
    #[arg(long, default_value_t = 1)]
    minutes: u32,
    #[arg(long, hide = true)]
    serve: bool,
    /// Given by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse();
    if args.serve {
        return serve().await;
    }
    let mut server = Command::new(std::env::current_exe()?)
        .arg("--serve")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut pd = String::new();
    BufReader::new(server.stdout.take().ok_or("no pipe")?).read_line(&mut pd)?;
    let pd: Vec<String> = pd.split_whitespace().map(Into::into).collect();
    let driver = Arc::new(TokioDriver::new(&Config::default())?);
    let client = TransactionClient::connect_on(driver, pd, Default::default()).await?;
    let _gc = client.gc().worker(Duration::from_secs(120));

    println!("| period | calls | failed | p50, µs | p99, ms | memory, KiB | tasks | open files |");
    println!("|---|---|---|---|---|---|---|---|");
    let mut held = Vec::new();
    for period in 1..=PERIODS {
        let until = Instant::now() + Duration::from_secs(60) * args.minutes / PERIODS;
        let caller = |number| {
            call(
                client.clone(),
                Rand32::new(u64::from(period) * CALLERS + number),
                until,
            )
        };
        let (mut times, mut failed) = (Latencies::new(), 0);
        for (own, errors) in (0..CALLERS)
            .map(caller)
            .collect::<JoinSet<_>>()
            .join_all()
            .await
        {
            own.into_iter().for_each(|time| times.record(time));
            failed += errors;
        }
        let (p50, p99) = (
            times.percentile(50.0).as_micros(),
            times.percentile(99.0).as_millis(),
        );
        let [memory, tasks, files] = resources()?;
        println!(
            "| {period} | {} | {failed} | {p50} | {p99} | {memory} | {tasks} | {files} |",
            times.count()
        );
        held.push([memory, tasks, files]);
    }
    // The figures vary with the servers that are down at the moment.
    let (first, last) = (&held[..3], &held[held.len() - 3..]);
    for (figure, name) in ["memory", "tasks", "open files"].into_iter().enumerate() {
        let before = first.iter().map(|it| it[figure] * 5 / 4).max();
        assert!(
            last.iter().map(|it| it[figure]).min() <= before,
            "{name}: more than at the start"
        );
    }
    Ok(())
}

/// Resident memory in KiB, tasks and open files of this process.
fn resources() -> Result<[usize; 3]> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmRSS:");
    let memory = words.nth(1).ok_or("no VmRSS")?.parse()?;
    let tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    Ok([memory, tasks, std::fs::read_dir("/proc/self/fd")?.count()])
}

/// One caller. Returns its latencies, and how many calls failed.
async fn call(
    client: TransactionClient,
    mut random: Rand32,
    until: Instant,
) -> (Vec<Duration>, u64) {
    let (mut times, mut failed) = (Vec::new(), 0);
    while Instant::now() < until {
        let began = Instant::now();
        let result = match random.rand_range(0..16) {
            0 => audit(&client).await,
            kind => {
                let options = match kind % 3 {
                    0 => TransactionOptions::pessimistic(),
                    _ => TransactionOptions::optimistic().async_commit(kind % 2 == 0),
                };
                let [from, to] = [(); 2].map(|()| account(random.rand_range(0..ACCOUNTS)));
                let transfer = move |txn| transfer(txn, from.clone(), to.clone());
                client.transact_with(options, transfer).await.map(drop)
            }
        };
        times.push(began.elapsed());
        if let Err(error) = result {
            eprintln!("{error}");
            failed += 1;
        }
        sleep(PAUSE).await;
    }
    (times, failed)
}

async fn transfer(txn: Transaction, from: String, to: String) -> tikv::Result<()> {
    for (key, change) in [(from, -1), (to, 1)] {
        let old = txn
            .get_for_update(key.clone())
            .await?
            .map_or(0, |value| balance(&value));
        txn.put(key, (old + change).to_string()).await?;
    }
    Ok(())
}

async fn audit(client: &TransactionClient) -> tikv::Result<()> {
    let rows = client
        .snapshot()
        .await?
        .scan(KeyRange::all())
        .into_vec()
        .await?;
    assert_eq!(rows.iter().map(|row| balance(row.value())).sum::<i64>(), 0);
    Ok(())
}

fn account(number: u32) -> String {
    format!("account/{number:03}")
}

fn balance(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().expect("a number")
}

/// Restarts a store and a PD member every two seconds, and splits and merges regions.
async fn serve() -> Result {
    std::thread::spawn(|| {
        // The pipe closes however the parent ends.
        let _ = std::io::stdin().read(&mut [0]);
        std::process::exit(0);
    });
    let cluster = GrpcCluster::builder()
        .stores(3)
        .pd_members(3)
        .start()
        .await?;
    println!("{}", cluster.pd_endpoints().join(" "));
    let mut random = Rand32::new(0);
    loop {
        sleep(14 * PAUSE).await;
        let key = account(20 * random.rand_range(1..ACCOUNTS / 20));
        if !cluster.cluster().merge_at(key.clone()) {
            cluster.cluster().split_at(key.clone());
        }
        cluster.cluster().move_leader_of(key);
        cluster.with(|cluster, _| cluster.run_gc());
        let (store, member) = (
            random.rand_range(1..4).into(),
            random.rand_range(0..3) as usize,
        );
        cluster.stop_store(store).await;
        sleep(2 * PAUSE).await;
        cluster.fail_over(store);
        cluster.stop_pd_member(member).await;
        sleep(2 * PAUSE).await;
        cluster.start_store(store).await?;
        sleep(2 * PAUSE).await;
        cluster.start_pd_member(member).await?;
    }
}
