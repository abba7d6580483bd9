//! This client, client-go, `tikv-client` 0.4 and the compatibility layer against the same server in one run.
//!
//! ```text
//! just compare
//! just compare --only get,timestamp --rounds 7
//! just compare --stub --threads 1,2,4,8
//! ```
//!
//! This process is the server. Each measurement starts one client as a process of its own, so that its CPU time
//! is not mixed with that of others. The clients take turns, and the median of each figure is printed.

mod load;
#[path = "../../../../io-tokio/examples/support/numbers.rs"]
#[allow(dead_code, reason = "shared with the examples")]
mod numbers;
mod stub;

use std::path::PathBuf;
use std::process::{Command, Stdio};

use clap::Parser;

use load::{Client, Load, Operation};

/// The rows of the table: name, operation, callers.
const CASES: [(&str, Operation, usize); 11] = [
    ("point get", Operation::Get, 1),
    ("point get", Operation::Get, 256),
    ("batch get of 100 keys", Operation::BatchGet, 32),
    ("scan of 1,000 rows", Operation::Scan, 16),
    ("the same in one page", Operation::ScanPage, 16),
    ("ten writes, two phases", Operation::TwoPhase, 64),
    ("ten writes, one phase", Operation::OnePhase, 64),
    ("two timestamps and two gets", Operation::RoundTrips, 64),
    ("timestamp", Operation::Timestamp, 1),
    ("timestamp", Operation::Timestamp, 64),
    ("timestamp", Operation::Timestamp, 256),
];

#[derive(Parser)]
struct Args {
    /// The program built from `go/load`.
    #[arg(long)]
    go: PathBuf,
    /// PD of a real cluster, to which keys under `load/` and `write/` are written. Default: `tikv-mock`.
    #[arg(long)]
    pd: Option<String>,
    /// Replace the stores of `tikv-mock` with ones that store nothing, and leave the CPU to the clients.
    #[arg(long, conflicts_with = "pd")]
    stub: bool,
    /// The number of threads of each client; several numbers show how throughput grows. Default: one for each core.
    #[arg(long, value_delimiter = ',')]
    threads: Vec<usize>,
    /// Measure only these operations.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Operation>,
    /// How often each client is measured.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How long each measurement takes.
    #[arg(long, default_value_t = 1.5)]
    seconds: f64,
    /// Given by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Operations per second; then the median latency, the 99th percentile and the CPU time per operation, in µs.
type Figures = [f64; 4];

#[tokio::main]
async fn main() {
    if std::env::args().nth(1).as_deref() == Some("load") {
        return Load::parse_from(std::env::args().skip(1)).run().await;
    }
    let args = Args::parse();
    if args.threads.is_empty() {
        print_table(
            &args,
            std::thread::available_parallelism().map_or(1, usize::from),
        )
        .await;
    }
    for threads in &args.threads {
        print_table(&args, *threads).await;
    }
}

async fn print_table(args: &Args, threads: usize) {
    println!(
        "\nThreads: {threads}. Each cell: this client · client-go · tikv-client 0.4 · the layer"
    );
    println!("Ratios: this client to client-go · to tikv-client 0.4 · the layer to this client\n");
    println!("| operation | callers | per second | ratio | p50, µs | p99, µs | CPU, µs |");
    println!("|---|---|---|---|---|---|---|");
    for (name, operation, callers) in CASES {
        if !args.only.is_empty() && !args.only.contains(&operation) {
            continue;
        }
        let mut rounds = Vec::new();
        for _ in 0..args.rounds {
            let mut round = Vec::new();
            for mut program in [
                rust(Client::Tikv),
                Command::new(&args.go),
                rust(Client::TikvClient),
                rust(Client::Compat),
            ] {
                program.envs(
                    ["TOKIO_WORKER_THREADS", "GOMAXPROCS"].map(|name| (name, threads.to_string())),
                );
                round.push(measure(args, program, operation, callers).await);
            }
            rounds.push(round);
        }
        let median = |figure: usize| {
            [0, 1, 2, 3].map(|client| {
                let mut all: Vec<f64> = rounds.iter().map(|round| round[client][figure]).collect();
                all.sort_by(f64::total_cmp);
                all[all.len() / 2]
            })
        };
        let cell = |figure, digits| {
            median(figure)
                .map(|it| format!("{it:.digits$}"))
                .join(" · ")
        };
        let [own, go, other, layer] = median(0);
        let ratio = format!("{:.2} · {:.2} · {:.2}", own / go, own / other, layer / own);
        let cells = [cell(0, 0), ratio, cell(1, 0), cell(2, 0), cell(3, 1)];
        println!("| {name} | {callers} | {} |", cells.join(" | "));
    }
}

/// This program as a client.
fn rust(client: Client) -> Command {
    let mut program = Command::new(std::env::current_exe().unwrap());
    program.args(["load", &argument(client)]);
    program
}

fn argument(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().unwrap().get_name().to_owned()
}

async fn measure(
    args: &Args,
    mut program: Command,
    operation: Operation,
    callers: usize,
) -> Figures {
    // A new cluster each time: versions that one client has written would slow down the next.
    let cluster = tikv_peers::cluster(&[]).await;
    let pd = args.pd.clone().unwrap_or(cluster.pd_address().to_string());
    let _stores = match args.stub {
        true => Some(stub::replace_stores(&cluster).await),
        false => {
            load::fill(&pd).await;
            None
        }
    };
    program.args([
        pd,
        argument(operation),
        callers.to_string(),
        args.seconds.to_string(),
    ]);
    let output = program.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{program:?} failed");
    cluster.stop().await;
    let line = String::from_utf8(output.stdout).unwrap();
    let figures: Vec<f64> = line
        .split_whitespace()
        .map(|it| it.parse().unwrap())
        .collect();
    figures.try_into().unwrap()
}
