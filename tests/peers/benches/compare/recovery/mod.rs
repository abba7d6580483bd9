//! This client, client-go and `tikv-client` 0.4 at the same time, during faults of real servers.
//!
//! ```text
//! just compare recovery FOLDER
//! just compare recovery FOLDER --events pd-leader,pd-restart --timeouts 5s
//! just compare recovery FOLDER --rounds 3 --timeouts 1s,5s --raw recovery.tsv
//! just compare recovery FOLDER --events rolling --timeouts 30s,30s,30s --log-slow-calls
//! COMPARE_PROFILE=dev just compare recovery FOLDER      without optimization, which builds faster
//! ```
//!
//! It starts the servers of `just chaos`: three members of PD and three stores, whose elections
//! take 2 to 4 s instead of 10 to 20. A server that ends by itself fails the run.
//!
//! # The load
//!
//! Each event has new processes of the clients, which first read from all 120 regions. Then each
//! client starts transactions at a fixed rate, with one read or one write in turn. Four of five go
//! to 30 regions. The others go to 90 regions, each of which gets a call every 22 s at the default
//! rate, so its cached leader is often stale. No two writes conflict. A killed or frozen store stays
//! so until all calls have ended.
//!
//! A stall stops some threads of one store, which needs Linux. PD moves its leaders 3 s later. Each
//! region is then only read or only written, so that the calls that do not hang repair no route.
//!
//! Each round has a new cluster, on which each fault runs once for each timeout. Only the restart
//! to new addresses runs just with the last one. The locks are measured once, in the last round.
//! All clients have one-phase and async commit on, and otherwise their defaults. Only the retries
//! of `tikv-client` are raised, so that they last as long as the timeout.
//!
//! # The columns
//!
//! This process starts all calls, and times them with one clock.
//!
//! | column | meaning |
//! |---|---|
//! | failed calls | transactions that return an error, or take longer than the timeout |
//! | late failures | the failed calls that began 2 s or more after PD has reported the last move from a stalled store |
//! | slowest call | the highest latency, also of a failed call |
//! | waiting | the sum over all calls of the latency above 0.25 s |
//! | requests | the gRPC messages from a client's first call to the end of its last one |
//! | first to last delayed call | between the ends of the successful calls that overlap the slowest one for more than 0.25 s |
//! | total time | of a pessimistic transaction that writes 100 locked keys of 10 regions one by one |
//!
//! Each client has its own proxy for each server, on a host such as 127.0.1.2. The proxies of PD
//! write that host into PD's responses. All proxies count requests in the same way: each command of
//! a batch is one, and so is each other message, also a health check or a batch of timestamps.
//! Attempts to connect and HTTP/2 pings are not counted.
//!
//! The machine should be idle. After an outage the servers get all delayed calls at once, which
//! takes slow servers some time; a lower `--rate` shortens it.
//!
//! # Another release
//!
//! `--release-probe` adds a fourth client. To build its program, copy `probe.rs` of this folder to
//! `tests/peers/examples/` in a checkout of 0.1.1 or later. There, run
//! `cargo build --release --manifest-path tests/peers/Cargo.toml --example probe`. Leave out
//! `--release` for a run with `COMPARE_PROFILE=dev`.

mod clients;
mod cluster;
mod faults;
#[path = "../../../../examples/chaos/health.rs"]
mod health;
#[path = "../../../../examples/chaos/links.rs"]
#[allow(dead_code, reason = "shared with `just chaos`")]
mod links;
mod locks;
pub mod probe;
mod proxy;
mod raw;
#[path = "../../../../examples/chaos/servers.rs"]
#[allow(dead_code, reason = "shared with `just chaos`")]
mod servers;
mod stall;
mod statistics;
mod tables;
mod traffic;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, process};

use clap::builder::PossibleValuesParser;
use tokio::signal::unix::{SignalKind, signal};

use crate::Result;
use clients::{Program, Settings};
use cluster::Cluster;
use faults::Fault;
use locks::Writer;
use raw::RawFile;

/// The rows of the first table: name, title, fault.
const FAULTS: [(&str, &str, Fault); 12] = [
    ("none", "no fault", Fault::None),
    ("splits", "30 splits", Fault::Splits),
    ("rolling", "a rolling restart", Fault::RollingRestart),
    ("moving", "the same to new addresses", Fault::NewAddresses),
    ("kill", "a killed store", Fault::KilledStore),
    ("freeze", "a frozen store", Fault::FrozenStore),
    (
        "read-pool",
        "a stalled read pool",
        Fault::Stall("unified-read"),
    ),
    (
        "scheduler",
        "a stalled scheduler",
        Fault::Stall("sched-worker"),
    ),
    ("apply", "stalled apply threads", Fault::Stall("apply")),
    (
        "raft-disk",
        "a stalled Raft log",
        Fault::Stall("store-writer"),
    ),
    ("pd-leader", "a new leader of PD", Fault::PdLeader),
    ("pd-restart", "a restart of PD", Fault::PdRestart),
];
/// The rows of the second table: name, title, whether the writer has committed, and whether it has
/// many transactions.
const LOCKS: [(&str, &str, bool, bool); 4] = [
    ("exit-one", "one committed transaction", true, false),
    ("exit-many", "100 committed transactions", true, true),
    ("crash-one", "one expired transaction", false, false),
    ("crash-many", "100 expired transactions", false, true),
];

#[derive(clap::Args)]
pub struct Args {
    /// The folder with the programs `pd-server` and `tikv-server`. A relative path starts in tests/peers.
    programs: PathBuf,
    /// Measure only these events; separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = event_names())]
    events: Vec<String>,
    /// Add a client: benches/compare/recovery/probe.rs, built as an example of tests/peers in another checkout.
    #[arg(long, value_name = "PROGRAM")]
    release_probe: Option<PathBuf>,
    /// The timeouts of the calls; separated by commas. Repeat one to repeat its runs.
    #[arg(long, value_delimiter = ',', default_value = "1s,5s,30s", value_parser = humantime::parse_duration)]
    timeouts: Vec<Duration>,
    /// How often the faults are measured, each time on a new cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Write each measurement of a fault to this file, as tab-separated values. A relative path
    /// starts in tests/peers.
    #[arg(long)]
    raw: Option<PathBuf>,
    /// Print each delayed call of all clients, and the attempts of those of this client.
    #[arg(long)]
    log_slow_calls: bool,
    /// The calls that each client starts in a second.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// The first of the 18 ports that the servers use.
    #[arg(long, default_value_t = 23_890, value_parser = clap::value_parser!(u16).range(1024..=65_000))]
    port: u16,
    /// A new folder in this one gets the data and the logs. It is kept only after a failure.
    #[arg(long, default_value = "target/recovery")]
    dir: PathBuf,
}

impl Args {
    fn has_event(&self, name: &str) -> bool {
        self.events.is_empty() || self.events.iter().any(|it| it == name)
    }
}

fn event_names() -> PossibleValuesParser {
    let names = FAULTS.map(|it| it.0).into_iter();
    PossibleValuesParser::new(names.chain(LOCKS.map(|it| it.0)))
}

/// Runs the benchmark. `go` is the program built from `go/load`.
pub async fn run(args: &Args, go: &Path) -> Result {
    let program = |title, name, path: &Path| Program {
        title,
        name,
        path: path.to_owned(),
    };
    let mut programs = vec![
        program("this client", "tikv", &env::current_exe()?),
        program("client-go", "go", go),
        program("tikv-client 0.4", "tikv-client", &env::current_exe()?),
    ];
    if let Some(path) = &args.release_probe {
        fs::metadata(path).map_err(|error| format!("{}: {error}", path.display()))?;
        programs.push(program("the other release", "tikv", path));
    }
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    let dir = std::path::absolute(args.dir.join(format!("{now}-{}", process::id())))?;
    let mut terminate = signal(SignalKind::terminate())?;
    // Dropping the measurement kills the servers.
    let ended = tokio::select! {
        ended = measure(args, &programs, &dir) => ended,
        _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        _ = terminate.recv() => Err("interrupted".into()),
    };
    if ended.is_ok() {
        fs::remove_dir_all(&dir)?;
    } else if dir.exists() {
        eprintln!("The logs of the servers are in {}", dir.display());
    }
    ended
}

async fn measure(args: &Args, programs: &[Program], dir: &Path) -> Result {
    let mut raw = RawFile::create(args.raw.as_deref())?;
    for round in 0..args.rounds {
        let dir = dir.join(format!("round-{round}"));
        let mut cluster = Cluster::start(&args.programs, &dir, args.port).await?;
        let version = cluster.servers.stores[0].program_version()?;
        let titles = crate::cell(programs.iter().map(|it| it.title.to_owned()));
        if round > 0 {
            println!();
        }
        println!(
            "TiKV {version}, {} calls a second. Each cell: {titles}",
            args.rate
        );
        measure_faults(args, programs, &mut cluster, round, &mut raw).await?;
        if round + 1 == args.rounds {
            measure_locks(args, programs, &mut cluster).await?;
        }
        cluster.stop().await?;
    }
    Ok(())
}

async fn measure_faults(
    args: &Args,
    programs: &[Program],
    cluster: &mut Cluster,
    round: u8,
    raw: &mut RawFile,
) -> Result {
    let faults = Vec::from_iter(FAULTS.into_iter().filter(|it| args.has_event(it.0)));
    if !faults.is_empty() {
        tables::print_fault_header();
    }
    for (name, title, fault) in faults {
        // Each store has only one other address.
        let skipped = if fault == Fault::NewAddresses {
            args.timeouts.len() - 1
        } else {
            0
        };
        for &timeout in &args.timeouts[skipped..] {
            let settings = Settings {
                timeout,
                logs_slow_calls: args.log_slow_calls,
            };
            let run = faults::measure(fault, cluster, programs, settings, args.rate).await?;
            let is_of_pd = matches!(fault, Fault::PdLeader | Fault::PdRestart);
            tables::print_fault(title, timeout, &run, is_of_pd);
            raw.write(name, timeout, round, programs, &run)?;
            if args.log_slow_calls {
                tables::print_slow_calls(&run.measured);
            }
        }
    }
    Ok(())
}

async fn measure_locks(args: &Args, programs: &[Program], cluster: &mut Cluster) -> Result {
    let locks = Vec::from_iter(LOCKS.into_iter().filter(|it| args.has_event(it.0)));
    if locks.is_empty() {
        return Ok(());
    }
    let writers = locks.iter().map(|it| Writer {
        has_committed: it.2,
        has_many_transactions: it.3,
    });
    let measured = locks::measure(&Vec::from_iter(writers), cluster, programs).await?;
    tables::print_lock_header();
    for ((_, title, ..), measured) in locks.iter().zip(measured) {
        tables::print_locks(title, &measured);
    }
    Ok(())
}
