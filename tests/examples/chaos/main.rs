//! Runs the simulator's workloads on a real cluster under faults, and checks their histories.
//!
//! ```text
//! just chaos FOLDER                                 30 minutes with API v1
//! just chaos FOLDER --minutes 10 --keyspace         with API v2
//! just chaos FOLDER --workload serializable         only this workload
//! just chaos FOLDER --operations 100                shorter rounds, for slow servers
//! just chaos FOLDER --forwarding                    with `forwarding` in all rounds
//! just chaos FOLDER --upgrade-to NEWER              with a rolling upgrade
//! just chaos FOLDER --feeds                         one round of change feeds
//! just chaos FOLDER --feeds --go-writer             with a writer of client-go
//! just chaos FOLDER --mutate ignore-write-conflict  must fail
//! ```
//!
//! It starts its own servers on loopback, and touches no other process. Each round runs one
//! workload on the emptied cluster. It ends with 0 if all rounds have passed, and otherwise with 1.
//!
//! The workload is `txn-register`, `mixed`, `bank`, `append`, `serializable`, `group-commit` or
//! `exactly-once`, with a change feed. Six tasks share three clients, on four threads. Meanwhile a
//! store and a member of PD are killed or paused for up to 12 s at a time, and a link to a server
//! fails for up to 20 s. GC runs beside `serializable`. Depending on the seed, clients crash and
//! drop calls.
//!
//! The clients connect through TCP proxies. Their link to one server at a time is cut, silenced, or
//! blocked in one direction, while the servers still reach each other. In `group-commit`, two of
//! the three clients have group commit.
//!
//! The safe point of GC passes open transactions. If it passes the change feed too, that starts
//! again at the safe point, and the changes between the two are not checked. GC bypasses the
//! proxies, and also resolves locks; in the other workloads, only the clients do.
//!
//! `--upgrade-to` restarts the members of PD and then the stores with the programs in `NEWER`, one
//! by one under load. It verifies their versions, that the same clients continue, and that they
//! commit with each mix of versions.
//!
//! A run of ten minutes or more fails if a kind of fault never occurred, if GC ran without effect,
//! or if `--forwarding` forwarded nothing. A round fails if a server's error is reported as
//! permanent, or if nothing was committed under its faults.
//!
//! The simulator's checkers compare the history and the feed with the versions that the stores
//! list, and so the results of `settle` for all undetermined commits. Calls may be 2 s late, and
//! single requests are not checked. A panic, or a server that ends by itself, fails the run. A
//! failed run keeps its folder in `target/chaos`: the faults, the transactions, the versions, and
//! the logs of clients and servers.
//!
//! | module | contents |
//! |---|---|
//! | `servers` | the processes of PD and TiKV |
//! | `health` | the wait for a healthy cluster |
//! | `links` | the proxies between clients and servers |
//! | `faults` | kills, pauses, faults of links, splits, merges and leader transfers |
//! | `gc` | rounds of GC, and the versions that they remove |
//! | `upgrade` | the rolling upgrade |
//! | `driver` | the counts of forwarded and parallel requests |
//! | `truth` | the versions and locks that the stores have |
//! | `registers` | the checks of single keys, by the simulator's checker and by Porcupine |
//! | `groups` | the number of calls that have shared a commit |
//! | `round` | one round, and its files |
//! | `feeds` | the round of `--feeds` |
//! | `tally` | the counts of calls and faults |

mod driver;
mod faults;
mod feeds;
mod gc;
mod groups;
mod health;
mod links;
mod registers;
mod round;
mod servers;
mod tally;
mod truth;
mod upgrade;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, panic};

use clap::Parser;
use tikv_core::planted_bug::{Bug, COMPILED_IN};
use tikv_mock::real_driver::real_cluster::{Round, WORKLOADS};
use tikv_mock::sim::{Fault, Faults, RunLimits};
use tikv_mock::workload::Workload;
use tokio::sync::mpsc;

use self::round::Target;
use self::servers::{Programs, Servers};
use self::tally::Tally;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A run of this length fails unless it has had every kind of fault.
const ALL_FAULTS_MINUTES: u32 = 10;
/// The shortest duration of the faults of a round.
const FAULT_TIME: Duration = Duration::from_secs(30);
/// That duration beside GC. Stores remove the first versions after about two minutes.
const GC_TIME: Duration = Duration::from_secs(180);
/// That duration in the round of the upgrade, which must end in this time.
const UPGRADE_TIME: Duration = Duration::from_secs(300);

/// Starts three stores and three members of PD on loopback, and tests the client under their faults.
#[derive(Parser)]
struct Args {
    /// The folder with the programs `pd-server` and `tikv-server`, of 8.5.4 or later.
    programs: PathBuf,
    /// No round begins after this time.
    #[arg(long, default_value_t = 30)]
    minutes: u32,
    /// The number of operations of each task in a round. Lower it for slow servers.
    #[arg(long, default_value_t = 300, conflicts_with = "feeds")]
    operations: u64,
    /// Use API v2, and a keyspace.
    #[arg(long)]
    keyspace: bool,
    /// Turn on `forwarding` in all rounds, by skipping the seeds that leave it off.
    #[arg(long, conflicts_with = "feeds")]
    forwarding: bool,
    /// Begin with a round of `serializable` that upgrades the servers to this folder's programs.
    #[arg(long, conflicts_with = "feeds", value_name = "FOLDER")]
    upgrade_to: Option<PathBuf>,
    /// Instead of the workloads, run three change feeds beside writers whose transactions often fail.
    #[arg(long, conflicts_with = "mutate")]
    feeds: bool,
    /// Add the program built from `tests/peers/go/failing` to these writers. `just chaos` builds it.
    #[arg(long, requires = "feeds", conflicts_with = "keyspace", num_args = 0..=1)]
    #[arg(default_missing_value = "tests/peers/target/failing")]
    go_writer: Option<PathBuf>,
    /// Run only these workloads, in turn; separated by commas.
    #[arg(long, conflicts_with = "feeds", value_delimiter = ',', value_parser = parse_workload)]
    workload: Vec<Workload>,
    /// The seed of the first round. It repeats the choices, but not the timing. Default: the time.
    #[arg(long)]
    seed: Option<u32>,
    /// Plant this bug in the client; tests/src/planted_bugs.md has the names.
    #[arg(long, value_parser = parse_bug)]
    mutate: Option<Bug>,
    /// The first of the twelve ports that the servers use.
    #[arg(long, default_value_t = 23_790, value_parser = clap::value_parser!(u16).range(1024..=65_000))]
    port: u16,
    /// A new folder in this one gets the data and the logs. It is kept only after a failure.
    #[arg(long, default_value = "target/chaos")]
    dir: PathBuf,
    /// The program built from `tests/peers/go/linearizable`. `just chaos` builds and passes it.
    #[arg(long)]
    porcupine: PathBuf,
}

fn workloads() -> impl Iterator<Item = Workload> {
    WORKLOADS.into_iter().chain([
        Workload::Serializable,
        Workload::GroupCommit,
        Workload::ExactlyOnce,
    ])
}

fn parse_workload(name: &str) -> Result<Workload> {
    let names = || Vec::from_iter(workloads().map(|it| it.to_string())).join(", ");
    let found = workloads().find(|it| it.to_string() == name.trim());
    Ok(found.ok_or_else(|| format!("these run on a real cluster: {}", names()))?)
}

fn parse_bug(name: &str) -> Result<Bug> {
    if !COMPILED_IN {
        return Err(tikv_tests::planted_bugs::NOT_COMPILED_IN.into());
    }
    let found = Bug::ALL.iter().find(|bug| bug.name() == name);
    Ok(*found.ok_or("no bug of the client has this name; see tests/src/planted_bugs.md")?)
}

#[tokio::main(worker_threads = 1)]
async fn main() -> ExitCode {
    let args = Args::parse();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let dir = env::current_dir().unwrap_or_default().join(&args.dir);
    let dir = dir.join(format!("{}-{}", now.as_secs(), std::process::id()));
    let seed = args.seed.map_or(now.as_secs(), u64::from);
    let mut panics = watch_panics();
    // Dropping the run kills the servers.
    let ended = tokio::select! {
        ended = run(&args, &dir, seed) => ended,
        Some(panic) = panics.recv() => Err(panic.into()),
        signal = stop_signal() => signal.and(Err("interrupted".into())),
    };
    let Err(error) = ended else {
        _ = fs::remove_dir_all(&dir);
        return ExitCode::SUCCESS;
    };
    eprintln!("FAILED: {error}");
    if dir.exists() {
        eprintln!(
            "The logs, and the history if a round has run, are in {}",
            dir.display()
        );
    }
    ExitCode::FAILURE
}

async fn run(args: &Args, dir: &std::path::Path, first_seed: u64) -> Result {
    registers::check_program(&args.porcupine)?;
    let mut upgrade_to = args.upgrade_to.as_deref().map(Programs::find).transpose()?;
    let keyspace = args.keyspace.then(|| "chaos".to_owned());
    let mut servers = Servers::start(&args.programs, dir, args.port, keyspace.as_deref())?;
    let target = Target::connect(&mut servers, keyspace.clone()).await?;
    println!(
        "TiKV {} is up, in {}",
        target.version().await?,
        dir.display()
    );
    let (began, mut total) = (Instant::now(), Tally::default());
    let all = Vec::from_iter(workloads());
    let mut workloads = if args.workload.is_empty() {
        &all[..]
    } else {
        &args.workload
    };
    if args.feeds {
        let mut config = tikv::Config::default();
        config.keyspace = keyspace.clone().map(Into::into);
        total = feeds::run(&mut servers, &config, args, (dir, first_seed)).await?;
        workloads = &[];
    }
    let mut required = Vec::from_iter(faults::kinds());
    if args.forwarding {
        required.extend(driver::FORWARDED);
    }
    let (first, mut seeds) = (
        upgrade_to.as_ref().map(|_| &Workload::Serializable),
        first_seed..,
    );
    for &workload in first.into_iter().chain(workloads.iter().cycle()) {
        let upgrade_to = upgrade_to.take();
        let seed =
            seeds.find(|seed| is_suitable(workload, *seed, args.forwarding, upgrade_to.is_some()));
        let seed = seed.ok_or("no seed is left")?;
        required.push(driver::PARALLEL);
        if workload == Workload::Serializable {
            required.extend(gc::EFFECTS);
        }
        let round = Round {
            workload,
            seed,
            clients: 6,
            // `serializable` continues for the duration of the faults.
            operations: if workload == Workload::Serializable {
                1
            } else {
                args.operations
            },
            fault_duration: match workload {
                _ if upgrade_to.is_some() => UPGRADE_TIME,
                Workload::Serializable => GC_TIME,
                _ => FAULT_TIME,
            },
            version: target.version().await?,
            keyspace: keyspace.clone(),
        };
        let tally = target
            .run(&round, upgrade_to.as_ref(), &mut servers, args, dir)
            .await;
        let tally = tally.map_err(|error| format!("{workload}, seed {seed}: {error}"))?;
        println!(
            "{:4} s, {workload}, seed {seed}: {tally}",
            began.elapsed().as_secs()
        );
        total.add_all(&tally);
        if began.elapsed().as_secs() >= u64::from(args.minutes) * 60 {
            break;
        }
    }
    match required.into_iter().find(|kind| !total.has(kind)) {
        Some(kind) if args.minutes >= ALL_FAULTS_MINUTES => return Err(format!("no {kind}").into()),
        Some(kind) => println!("This short run had no {kind}"),
        None => {}
    }
    println!("PASSED after {} s: {total}", began.elapsed().as_secs());
    Ok(())
}

/// Whether a seed draws the wanted options. Clients that live across an upgrade must not crash.
fn is_suitable(workload: Workload, seed: u64, needs_forwarding: bool, upgrades: bool) -> bool {
    let crashes = RunLimits::faults(Faults::none().with(Fault::ClientCrash));
    let run = workload.simulation(seed, &crashes);
    let has_crashes = run.config().faults.faults().contains(Fault::ClientCrash);
    (run.config().indirect_routes || !needs_forwarding) && !(upgrades && has_crashes)
}

/// Reports the first panic of any thread. Tokio would only end the task.
fn watch_panics() -> mpsc::Receiver<String> {
    let ((sender, panics), print) = (mpsc::channel(1), panic::take_hook());
    panic::set_hook(Box::new(move |panic| {
        print(panic);
        _ = sender.try_send(panic.to_string());
    }));
    panics
}

/// Waits for Ctrl-C, or for the signals of `kill` and of a closed terminal.
async fn stop_signal() -> Result {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::select! {
            pressed = tokio::signal::ctrl_c() => Ok(pressed?),
            _ = terminate.recv() => Ok(()),
            _ = hangup.recv() => Ok(()),
        }
    }
    #[cfg(not(unix))]
    Err("pausing a process needs Unix".into())
}
