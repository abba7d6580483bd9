//! This client, client-go, `tikv-client` 0.4 and the compatibility layer against the same server in
//! one run.
//!
//! ```text
//! just compare
//! just compare --only get,timestamp --rounds 7
//! just compare --only ycsb --delay 2ms --clients tikv,go,go-tuned
//! just compare --only busy --delay 2ms
//! just compare --stub --threads 1,2,4,8
//! just compare recovery FOLDER
//! ```
//!
//! The last one measures faults of real servers; [`recovery`] describes it. The rest of this text
//! is about the others.
//!
//! This process is the server. Each measurement starts one client as a process of its own, so that
//! its CPU time is not mixed with that of others. The clients take turns, and the median of each
//! figure is printed.
//!
//! `--only`, `--clients`, `--callers` and `--records` choose the rows, the clients and the sizes.
//!
//! Without `--pd`, each measurement has a new `tikv-mock`. With it, the records of YCSB are loaded
//! once, under a new prefix in `ycsb/`, and deleted after the last row. The order of the clients
//! rotates, and with `--pd` each is by default equally often in each position.
//!
//! # The delay
//!
//! `--delay` puts a TCP proxy before each store and each member of PD, which holds every response
//! for this time. All servers must be on loopback, without TLS. Every connection of a client is
//! delayed, and none between the servers. The proxies' own latency is measured first and
//! subtracted. The run prints the resulting round trip to an echo server, and fails if a client's
//! p50 is less than its round trips need.
//!
//! # A fixed rate
//!
//! By default each caller starts a call when its last one has ended, so a faster client puts more
//! load on the server. `--rate 500` offers all clients 500 calls a second at equal intervals, and
//! `--rate 80%` first measures each row without a rate, and offers that share of the lowest median.
//! A call is timed from its planned start, so its wait for a free caller counts. The CPU time
//! includes that of the thread that starts the calls.
//!
//! # The calls of YCSB
//!
//! The workloads are those of `tikv bench`. All clients draw the same sequence of operations, and
//! have one-phase and async commit on.
//!
//! | in `--clients` | read | update, insert |
//! |---|---|---|
//! | `tikv`, this client | `get` | `put`, `insert` |
//! | `go`, `tikv-client`, `compat` | a timestamp and a snapshot | begin, set, commit |
//! | `go-tuned` | a snapshot at `math.MaxUint64` | as `go` |
//! | `go-causal` | as `go-tuned` | as `go`, with `SetCausalConsistency` |
//!
//! The other clients repeat a transaction at once after a conflict. In all clients, a scan takes a
//! timestamp and requests as many rows as it needs. A read-modify-write is `update` in this client,
//! and an optimistic transaction in the others. `tikv-client` and the layer fetch no timestamp
//! before a one-phase commit, which saves a round trip and gives only causal consistency. The p50
//! of A and F lies between the times of reads and writes, so it is not stable.
//!
//! # Busy keys
//!
//! Four clients increment one counter, one of ten, or all ten, and the sum is checked afterwards.
//! All commit in one phase with causal consistency. This client calls `update`, or an optimistic
//! `transact` for ten keys. The others repeat an optimistic transaction at once after a conflict.
//! These lock the keys instead: `tikv-pessimistic`, which is this client with
//! `batch_get_for_update`, `go-pessimistic`, `go-fair` and `tikv-client-pessimistic`.
//!
//! # Group commit
//!
//! ```text
//! just compare --delay 2ms --only put,put-spread --clients tikv-group,tikv,go,go-basic,tikv-client
//! just compare --delay 2ms --only busy-one --clients tikv-group,tikv,go,go-pessimistic,go-fair
//! just compare --delay 2ms --only ycsb-a,ycsb-f --callers 256 --clients tikv-group,tikv,go-causal
//! ```
//!
//! `tikv-group` is this client after `with_group_commit`. Like each configuration of this client,
//! it gets its own table of ratios to the best peer, and does not count as a peer.
//!
//! `put` writes 100 bytes to different keys of one region, and `put-spread` at random to 100
//! regions. These are split before each measurement and are not merged afterwards. Each client
//! first writes to all of them, which loads their locations. The peers commit in one phase with
//! causal consistency. `tikv-group`, `put` and `put-spread` run only if they are named.
//!
//! # Metrics and other releases
//!
//! These clients are other builds of this program, and do not count as peers. In `tests/peers`,
//! `cargo bench --bench compare --no-run` builds one and prints its path.
//!
//! | in `--clients` | build | pass its path with |
//! |---|---|---|
//! | `tikv-metrics` | with `--features tikv/metrics` | `--metrics-program` |
//! | `tikv-release` | in a checkout of `e8eed29c` or later | `--release-program` |
//! | `tikv-release-group`, with group commit | in a checkout of 0.1.1 or later | `--release-program` |
//!
//! # Single operations
//!
//! The clients do not do exactly the same work; see [`Operation`]. In the first scan, client-go
//! reads pages of 256 rows. In the second, only `tikv-client` cannot borrow the rows. It also takes
//! each value as a vector, and starts a heartbeat task for each transaction. The rows of timestamps
//! are noisier than the others.
//!
//! `tikv-mock` takes most of the CPU time in batch gets, scans and writes, so the clients' CPU time
//! compares them best there.
//!
//! This client sends a batch as soon as all ready tasks have run. client-go may wait for more
//! requests, unless it is `go-basic`. To see what that wait saves, compare the store's CPU time in
//! `--pd ADDR --store-pid PID --clients tikv,go,go-basic --only get --callers 256`.
//!
//! `--stub --threads 1,2,4,8,16 --clients tikv` shows how the throughput of one client grows with
//! its threads. Compare it with four processes that have a quarter of the threads each. The
//! client's locks are the limit only if those are faster together. On any machine, callgrind's
//! `--collect-bus=yes` counts the atomic operations of a call.
//!
//! With `--instructions`, the profile of this client's one-phase commit is flat, except for the
//! allocator.

mod cost;
mod counters;
mod delay;
mod load;
#[path = "../../../../io-tokio/examples/support/numbers.rs"]
#[allow(dead_code, reason = "shared with the examples")]
mod numbers;
mod puts;
mod rate;
mod recorder;
mod records;
mod recovery;
mod stub;
mod summary;
#[path = "../../../../io-tokio/cli/src/ycsb.rs"]
mod ycsb;

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};

use counters::Counters;
use delay::Delay;
use load::{Client, Load, Operation, Work, argument};
use rate::Rate;
use records::Records;
use summary::{Figure, Figures, Measured, Ratio};
use ycsb::Workload;

/// The rows of the first table: name, operation, callers.
const CASES: [(&str, Operation, usize); 16] = [
    ("point get", Operation::Get, 1),
    ("point get", Operation::Get, 256),
    ("the same of the newest value", Operation::LatestGet, 256),
    ("batch get of 100 keys", Operation::BatchGet, 32),
    ("scan of 1,000 rows", Operation::Scan, 16),
    ("the same in one page", Operation::ScanPage, 16),
    ("ten writes, two phases", Operation::TwoPhase, 64),
    ("ten writes, one phase", Operation::OnePhase, 64),
    ("the same with one timestamp", Operation::BatchPut, 64),
    ("two timestamps and two gets", Operation::RoundTrips, 64),
    ("timestamp", Operation::Timestamp, 1),
    ("timestamp", Operation::Timestamp, 64),
    ("timestamp", Operation::Timestamp, 256),
    ("put to one region", Operation::Put, 1),
    ("put to one region", Operation::Put, 256),
    ("put to one of 100 regions", Operation::PutSpread, 16),
];
const YCSB_CALLERS: usize = 16;
/// The rows of busy keys.
const BUSY: [(&str, Counters); 3] = [
    ("one key", Counters::One),
    ("one of ten keys", Counters::OneOfTen),
    ("all of ten keys", Counters::AllTen),
];
const BUSY_CALLERS: usize = 16 * counters::CLIENTS;

#[derive(Parser)]
struct Args {
    /// The program built from `go/load`.
    #[arg(long)]
    go: PathBuf,
    /// This program, built with `--features tikv/metrics`.
    #[arg(long, required_if_eq("clients", "tikv-metrics"))]
    metrics_program: Option<PathBuf>,
    /// This program, built from another release.
    #[arg(long, required_if_eq_any([("clients", "tikv-release"), ("clients", "tikv-release-group")]))]
    release_program: Option<PathBuf>,
    /// PD of a real cluster, to which keys under `load/`, `write/` and `ycsb/` are written.
    /// Default: `tikv-mock`.
    #[arg(long)]
    pd: Option<String>,
    /// Replace the stores of `tikv-mock` with ones that store nothing, and leave the CPU to the
    /// clients. Not for YCSB or busy keys.
    #[arg(long, conflicts_with = "pd")]
    stub: bool,
    /// Add this time, such as 2ms, to each round trip to PD and the stores. They must be on
    /// loopback.
    #[arg(long, value_parser = parse_delay)]
    delay: Option<Duration>,
    /// The number of threads of each client; several numbers show how throughput grows. Default:
    /// one for each core.
    #[arg(long, value_delimiter = ',')]
    threads: Vec<usize>,
    /// Measure only these operations, such as get or ycsb-a; ycsb stands for all six workloads, and
    /// busy for all rows of busy keys. put and put-spread run only if named.
    #[arg(long, value_parser = parse_only, value_delimiter = ',')]
    only: Vec<String>,
    /// Measure these clients. The first is compared with the others.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "tikv,tikv-pessimistic,go,go-tuned,go-pessimistic,go-fair,tikv-client,tikv-client-pessimistic,compat"
    )]
    clients: Vec<Client>,
    /// The numbers of callers, in place of those that the rows have.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    callers: Vec<u16>,
    /// Offer all clients this rate: calls a second, or a share of the slowest client's throughput,
    /// such as 80%. Calls are timed from their planned start.
    #[arg(long, conflicts_with_all = ["instructions", "release_program"])]
    rate: Option<Rate>,
    /// The number of records that are loaded for YCSB.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1 << 32))]
    records: u64,
    /// How often each client is measured. Default: 3; with --pd, the next multiple of the number of
    /// clients.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: Option<u8>,
    /// How long each measurement takes.
    #[arg(long, default_value_t = 1.5)]
    seconds: f64,
    /// Count the clients' instructions with callgrind, instead of their CPU time. The other figures
    /// then mean little.
    #[arg(long)]
    instructions: bool,
    /// Also measure the CPU time of this process, which is the store. Linux only.
    #[arg(long, requires = "pd")]
    store_pid: Option<u32>,
    /// Write each measurement to this file, as tab-separated values. A relative path starts in
    /// tests/peers.
    #[arg(long)]
    raw: Option<PathBuf>,
    /// Given by `cargo bench`.
    #[arg(long, hide = true, global = true)]
    bench: bool,
    #[command(subcommand)]
    mode: Option<Mode>,
}

#[derive(Subcommand)]
enum Mode {
    /// Starts real servers on loopback, and measures the clients during restarts and crashes. Linux
    /// only.
    Recovery(recovery::Args),
}

fn parse_delay(text: &str) -> Result<Duration> {
    match humantime::parse_duration(text)? {
        delay if delay > Duration::from_millis(200) => Err("the maximum is 200ms".into()),
        delay => Ok(delay),
    }
}

fn parse_only(text: &str) -> Result<String> {
    let names: Vec<String> = Work::all()
        .map(Work::name)
        .chain(["ycsb".into(), "busy".into()])
        .collect();
    let name = names.iter().find(|name| name.eq_ignore_ascii_case(text));
    Ok(name
        .ok_or(format!("choose among {}", names.join(", ")))?
        .clone())
}

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone, PartialEq)]
struct Row {
    name: String,
    work: Work,
    callers: usize,
    /// The offered calls a second.
    rate: Option<f64>,
}

impl Args {
    /// The chosen rows with one operation, those of YCSB, and those of busy keys.
    fn rows(&self) -> Result<[Vec<Row>; 3]> {
        let cases = CASES.map(|(name, it, callers)| (name.into(), Work::Repeat(it), callers));
        let ycsb = |it: &Workload| (format!("YCSB {it:?}"), Work::Ycsb(*it), YCSB_CALLERS);
        let mut tables = [Vec::new(), Vec::new(), Vec::new()];
        for (name, work, callers) in cases
            .into_iter()
            .chain(Workload::value_variants().iter().map(ycsb))
            .chain(BUSY.map(|(name, it)| (name.into(), Work::Busy(it), BUSY_CALLERS)))
        {
            let (table, group) = match work {
                Work::Repeat(_) => (0, None),
                Work::Ycsb(_) => (1, Some("ycsb")),
                Work::Busy(_) => (2, Some("busy")),
            };
            let is_named = self
                .only
                .iter()
                .any(|it| *it == work.name() || group == Some(it));
            let lacks_storage = group.is_some() && self.stub;
            if is_named && lacks_storage {
                return Err(
                    format!("{} reads what it writes; leave out `--stub`", work.name()).into(),
                );
            }
            let needs_name = matches!(work, Work::Repeat(Operation::Put | Operation::PutSpread));
            if !is_named && (!self.only.is_empty() || lacks_storage || needs_name) {
                continue;
            }
            let chosen = self.callers.iter().map(|it| usize::from(*it));
            for callers in chosen.chain(self.callers.is_empty().then_some(callers)) {
                let row = Row {
                    name: name.clone(),
                    work,
                    callers,
                    rate: None,
                };
                let table: &mut Vec<Row> = &mut tables[table];
                if !table.contains(&row) {
                    table.push(row);
                }
            }
        }
        Ok(tables)
    }
}

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some("probe") {
        recovery::probe::main();
        return ExitCode::SUCCESS;
    }
    run()
}

#[tokio::main]
async fn run() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some("load") {
        Load::parse_from(std::env::args().skip(1)).run().await;
    } else if let Err(error) = compare(Args::parse()).await {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn compare(args: Args) -> Result {
    if let Some(Mode::Recovery(recovery)) = &args.mode {
        return recovery::run(recovery, &args.go).await;
    }
    let [operations, workloads, busy] = args.rows()?;
    for row in [&operations, &workloads, &busy].into_iter().flatten() {
        if !args.clients.iter().any(|it| it.runs(row.work)) {
            let work = row.work.name();
            return Err(
                format!("none of these clients runs {work}; choose rows with `--only`").into(),
            );
        }
    }
    let delay = args.delay.map(Delay::calibrate).transpose()?;
    if let Some(delay) = delay {
        let [direct, delayed] = delay.measured.map(|it| it.as_secs_f64() * 1e3);
        println!("Measured round trip: {delayed:.3} ms; without the delay, {direct:.3} ms");
    }
    let mut run = Run {
        args: &args,
        delay,
        records: Records::new(args.records),
        raw: match &args.raw {
            Some(path) => Box::new(File::create(path).map_err(|it| format!("{path:?}: {it}"))?),
            None => Box::new(io::sink()),
        },
    };
    let columns =
        "operation callers threads round client per_second p50_us p99_us cpu store_cpu_us";
    writeln!(run.raw, "{}", columns.replace(' ', "\t"))?;
    // Before the first write, since this refuses a cluster that is not on loopback.
    if let Some((delay, pd)) = delay.zip(args.pd.as_ref()) {
        delay.proxies(pd).await?;
    }
    if let Some(pd) = args.pd.as_ref().filter(|_| !operations.is_empty()) {
        load::fill(pd).await;
    }
    run.print_tables(&operations).await?;
    let pd = args.pd.as_ref().filter(|_| !workloads.is_empty());
    if let Some(pd) = pd {
        run.records.load(pd).await;
    }
    let printed = run.print_tables(&workloads).await;
    if let Some(pd) = pd {
        run.records.delete(pd).await;
    }
    printed?;
    run.print_tables(&busy).await
}

struct Run<'a> {
    args: &'a Args,
    delay: Option<Delay>,
    records: Records,
    /// Gets a line for each measurement.
    raw: Box<dyn Write>,
}

impl Run<'_> {
    /// Prints a table for each number of threads.
    async fn print_tables(&mut self, rows: &[Row]) -> Result {
        let Some(first) = rows.first() else {
            return Ok(());
        };
        let clients = self.args.clients.iter().copied();
        let clients = &Vec::from_iter(clients.filter(|it| it.runs(first.work)));
        let mut threads = self.args.threads.clone();
        if threads.is_empty() {
            threads.push(std::thread::available_parallelism().map_or(1, usize::from));
        }
        for threads in threads {
            let names: Vec<&str> = clients.iter().map(|it| name(*it)).collect();
            let ratios = ratios(clients).map(|[a, b]| format!("{} to {}", names[a], names[b]));
            println!("\nThreads: {threads}. Each cell: {}", names.join(" · "));
            println!("Ratios: {}\n", cell(ratios));
            let cpu = match self.args.instructions {
                true => "instructions, thousands",
                false => "CPU, µs",
            };
            let mut columns = vec!["per second", "ratio", "p50, µs", "p99, µs", cpu];
            columns.extend(self.args.store_pid.map(|_| "store's CPU, µs"));
            print_header(&columns);
            let mut measured = Vec::new();
            for row in rows {
                let mut row = row.clone();
                row.rate = self.offered_rate(&row, clients, threads).await?;
                measured.push(self.print_row(&row, clients, threads).await?);
            }
            for own in (0..clients.len()).filter(|index| clients[*index].is_own()) {
                let against_best = |(row, measured)| self.against_best(row, measured, own);
                let lines = Vec::from_iter(rows.iter().zip(&measured).filter_map(against_best));
                if !lines.is_empty() {
                    let subject = names[own].replacen("this", "This", 1);
                    println!("\n{subject} to the best peer: medians (lowest and highest round)\n");
                    print_header(&["throughput", "p99", cpu, "share of the limit"]);
                    println!("{}", lines.join("\n"));
                }
            }
        }
        Ok(())
    }

    /// The calls a second that `--rate` stands for in this row.
    async fn offered_rate(
        &mut self,
        row: &Row,
        clients: &[Client],
        threads: usize,
    ) -> Result<Option<f64>> {
        let share = match self.args.rate {
            None => return Ok(None),
            Some(Rate::PerSecond(rate)) => return Ok(Some(rate)),
            Some(Rate::OfSlowest(share)) => share,
        };
        let mut rounds = vec![Vec::new(); clients.len()];
        for index in (0..3).flat_map(|_| 0..clients.len()) {
            rounds[index].push(self.measure(row, clients[index], threads).await?);
        }
        let rates = Measured { clients, rounds }.medians(|it| it.rate);
        Ok(rates.into_iter().reduce(f64::min).map(|it| it * share))
    }

    /// Measures a row, and prints the medians.
    async fn print_row<'c>(
        &mut self,
        row: &Row,
        clients: &'c [Client],
        threads: usize,
    ) -> Result<Measured<'c>> {
        let default = match self.args.pd {
            Some(_) => 3_usize.next_multiple_of(clients.len()),
            None => 3,
        };
        let mut rounds = vec![Vec::new(); clients.len()];
        for round in 0..self.args.rounds.map_or(default, usize::from) {
            // A real cluster changes with each measurement, so no client is always the first.
            for index in (0..clients.len()).map(|turn| (round + turn) % clients.len()) {
                let it = self.measure(row, clients[index], threads).await?;
                rounds[index].push(it);
                let (work, client) = (row.work.name(), argument(clients[index]));
                let (rate, p50, p99, cpu, store) = (it.rate, it.p50, it.p99, it.cpu, it.store_cpu);
                writeln!(
                    self.raw,
                    "{work}\t{}\t{threads}\t{round}\t{client}\t\
                     {rate:.0}\t{p50:.0}\t{p99:.0}\t{cpu:.1}\t{store:.1}",
                    row.callers
                )?;
            }
        }
        let measured = Measured { clients, rounds };
        let column = |figure: Figure, digits: usize| {
            let medians = measured.medians(figure);
            cell(medians.iter().map(|it| format!("{it:.digits$}")))
        };
        let rates = measured.medians(|it| it.rate);
        let mut cells = vec![
            column(|it| it.rate, 0),
            cell(ratios(clients).map(|[a, b]| format!("{:.2}", rates[a] / rates[b]))),
            column(|it| it.p50, 0),
            column(|it| it.p99, 0),
            column(|it| it.cpu, 1),
        ];
        cells.extend(self.args.store_pid.map(|_| column(|it| it.store_cpu, 1)));
        println!("| {} | {} | {} |", row.name, row.callers, cells.join(" | "));
        Ok(measured)
    }

    /// The row of the table of ratios for client number `own`, if a peer was measured.
    fn against_best(&self, row: &Row, measured: &Measured<'_>, own: usize) -> Option<String> {
        let show = |Ratio {
                        peer,
                        median,
                        spread,
                    }| {
            let (peer, (low, high)) = (argument(peer), spread);
            format!("{median:.2} ({low:.2}–{high:.2}), `{peer}`")
        };
        let share = match (row.work, self.delay) {
            (Work::Ycsb(workload), Some(delay)) => {
                let limit = summary::limit(workload, row.callers, delay.measured[1]);
                let rate = measured.medians(|it| it.rate)[own];
                format!("{:.0} %", 100.0 * rate / limit)
            }
            _ => String::new(),
        };
        let cells = [
            show(measured.to_best(own, |it| it.rate, true)?),
            show(measured.to_best(own, |it| it.p99, false)?),
            show(measured.to_best(own, |it| it.cpu, false)?),
            share,
        ];
        let cells = cells.join(" | ");
        Some(format!("| {} | {} | {cells} |", row.name, row.callers))
    }

    async fn measure(&mut self, row: &Row, client: Client, threads: usize) -> Result<Figures> {
        let long = self
            .run_once(row, client, threads, self.args.seconds)
            .await?;
        if !self.args.instructions {
            return Ok(long.figures);
        }
        // The difference to a short run leaves out the start of the process.
        let short = self.run_once(row, client, threads, self.args.seconds / 4.0);
        let short = short.await?;
        let cpu = (long.instructions - short.instructions) / (long.operations - short.operations);
        Ok(Figures {
            cpu: cpu / 1e3,
            ..long.figures
        })
    }

    async fn run_once(
        &mut self,
        row: &Row,
        client: Client,
        threads: usize,
        seconds: f64,
    ) -> Result<Output> {
        let is_spread = row.work == Work::Repeat(Operation::PutSpread);
        if let Some(pd) = &self.args.pd {
            // Each time, because PD may merge small regions.
            if is_spread {
                puts::split(pd).await?;
            }
            let output = self.run_client(pd, row, client, threads, seconds).await?;
            self.records.inserted = output.inserted;
            return Ok(output);
        }
        // A new cluster each time: versions that one client has written would slow down the next.
        let cluster = tikv_peers::cluster(&[]).await;
        let pd = cluster.pd_address().to_string();
        if is_spread {
            puts::split(&pd).await?;
        }
        let mut _stores = None;
        match row.work {
            _ if self.args.stub => _stores = Some(stub::replace_stores(&cluster).await),
            Work::Repeat(_) => load::fill(&pd).await,
            Work::Ycsb(_) => self.records.load(&pd).await,
            Work::Busy(_) => {}
        }
        let output = self.run_client(&pd, row, client, threads, seconds).await?;
        cluster.stop().await;
        Ok(output)
    }

    async fn run_client(
        &self,
        pd: &str,
        row: &Row,
        client: Client,
        threads: usize,
        seconds: f64,
    ) -> Result<Output> {
        let proxies = match self.delay {
            Some(delay) => Some(delay.proxies(pd).await?),
            None => None,
        };
        let is_rust = matches!(
            client,
            Client::Tikv
                | Client::TikvGroup
                | Client::TikvOneConnection
                | Client::TikvPessimistic
                | Client::TikvMetrics
                | Client::TikvRelease
                | Client::TikvReleaseGroup
                | Client::TikvClient
                | Client::TikvClientPessimistic
                | Client::Compat
        );
        let (path, name_in_program) = match client {
            Client::TikvMetrics => (self.args.metrics_program.clone(), client),
            Client::TikvRelease => (self.args.release_program.clone(), Client::Tikv),
            Client::TikvReleaseGroup => (self.args.release_program.clone(), Client::TikvGroup),
            _ => ((!is_rust).then(|| self.args.go.clone()), client),
        };
        let path = path.map_or_else(std::env::current_exe, Ok)?;
        let mut program = match self.args.instructions {
            true => cost::under_callgrind(&path),
            false => Command::new(path),
        };
        program.args(is_rust.then_some("load"));
        program
            .envs(["TOKIO_WORKER_THREADS", "GOMAXPROCS"].map(|name| (name, threads.to_string())));
        program.args([
            argument(name_in_program),
            proxies.as_ref().map_or(pd, |it| &it.pd).to_owned(),
            row.work.name(),
            row.callers.to_string(),
            seconds.to_string(),
            self.records.prefix.clone(),
            self.records.loaded.to_string(),
            self.records.inserted.to_string(),
        ]);
        program.args(row.rate.map(|it| it.to_string()));
        let store_time = || self.args.store_pid.map_or(Ok(0.0), cost::processor_micros);
        let store_before = store_time()?;
        let output = program.output();
        let output = output.map_err(|error| format!("can't start {program:?}: {error}"))?;
        let store_time = store_time()? - store_before;
        let (line, errors) = (String::from_utf8(output.stdout)?, output.stderr);
        let errors = String::from_utf8_lossy(&errors);
        let numbers: Vec<f64> = line.split_whitespace().flat_map(str::parse).collect();
        let (true, &[rate, p50, p99, cpu, inserted, operations]) =
            (output.status.success(), &*numbers)
        else {
            return Err(format!("{program:?} failed\n{errors}").into());
        };
        let least = self.args.delay.unwrap_or_default() * round_trips_min(client, row.work);
        if p50 < least.as_secs_f64() * 1e6 {
            let (name, row) = (name(client), &row.name);
            return Err(format!(
                "{name} bypasses the delay in {row}: p50 is {p50:.0} µs, below {least:?}"
            )
            .into());
        }
        if let Work::Busy(counters) = row.work {
            counters
                .check(pd, &self.records.prefix, operations as u64)
                .await?;
        }
        let store_cpu = store_time / operations;
        Ok(Output {
            figures: Figures {
                rate,
                p50,
                p99,
                cpu,
                store_cpu,
            },
            inserted: inserted as u64,
            operations,
            instructions: match self.args.instructions {
                true => cost::instructions(&errors)?,
                false => 0.0,
            },
        })
    }
}

/// The result of one process of a client.
struct Output {
    figures: Figures,
    /// The number of records that have been inserted by now.
    inserted: u64,
    /// The operations of the whole process, with those of its warm-up.
    operations: f64,
    /// The instructions of the whole process, if they are counted.
    instructions: f64,
}

/// The sequential round trips of the fastest operation. Two include one to PD and one to a store.
fn round_trips_min(client: Client, work: Work) -> u32 {
    use Operation::{BatchPut, OnePhase, Put, PutSpread, RoundTrips, TwoPhase};
    match (client, work) {
        (_, Work::Repeat(TwoPhase | RoundTrips)) => 4,
        (_, Work::Busy(_)) => 3,
        (_, Work::Repeat(OnePhase | BatchPut | Put | PutSpread) | Work::Ycsb(Workload::E)) => 2,
        (Client::Go | Client::GoBasic | Client::TikvClient | Client::Compat, Work::Ycsb(_)) => 2,
        _ => 1,
    }
}

fn name(client: Client) -> &'static str {
    match client {
        Client::Tikv => "this client",
        Client::TikvGroup => "this client with group commit",
        Client::TikvOneConnection => "this client with one connection",
        Client::TikvPessimistic => "this client with pessimistic transactions",
        Client::TikvMetrics => "this client with metrics",
        Client::TikvRelease => "the other release",
        Client::TikvReleaseGroup => "the other release with group commit",
        Client::Go => "client-go",
        Client::GoBasic => "client-go without waits for a batch",
        Client::GoTuned => "tuned client-go",
        Client::GoCausal => "tuned and causal client-go",
        Client::TikvClient => "tikv-client 0.4",
        Client::GoPessimistic => "pessimistic client-go",
        Client::GoFair => "client-go with fair locking",
        Client::TikvClientPessimistic => "pessimistic tikv-client 0.4",
        Client::Compat => "the layer",
    }
}

/// The indexes of the clients whose throughput is divided: the first by each other, and the layer
/// by the first.
fn ratios(clients: &[Client]) -> impl Iterator<Item = [usize; 2]> {
    (1..clients.len()).map(|other| match clients[other] {
        Client::Compat => [other, 0],
        _ => [0, other],
    })
}

fn print_header(columns: &[&str]) {
    println!("| operation | callers | {} |", columns.join(" | "));
    println!("|{}", "---|".repeat(columns.len() + 2));
}

fn cell(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(" · ")
}
