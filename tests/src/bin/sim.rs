//! Runs workloads in the deterministic simulator, one run per seed.
//!
//! ```text
//! sim --seed 7                      one run, its configuration first
//! sim --seeds 0..200                many runs, one line each
//! sim                               the seeds that failed once, from tests/seeds.txt
//! sim --seeds 0..200 --workload all the same seeds of each workload
//! sim --seeds 0..200 --server-version 8.5.7
//!                                   on one version, in place of drawn versions and upgrades
//! sim --seed 7 --event-log out.txt  one run with all that happens, line by line
//! sim --seed 7 --html out.html      one run as a drawing
//! sim --input FILE --html out.html  the run of an input of the fuzz target `simulation`
//! sim --seeds 0..200 --mutate NAME  the same with a mistake built in, which must be found
//! sim --mutate list                 which mistakes there are
//! sim --mutate all                  which run finds each of them, and by which rule
//! sim --search all                  the checks that need many runs; or one of them, by name
//! ```
//!
//! `--mutate` and `--search` need the planted bugs, which a release build has only with the feature
//! `mutations`. Under `cargo run`, the program builds and runs itself again with that feature.
//! Started without Cargo, it fails with an error that names the feature.
//!
//! The first run that fails is made smaller: fewer clients, operations and fault events. The
//! command that repeats the smaller run is printed.
//!
//! Ends with 0 if every run was well, with 1 if one was not, with 2 if the call makes no sense.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs::{self, File};
use std::io::BufWriter;
use std::ops::Range;
use std::panic;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use clap::{ArgGroup, Parser};
use tikv_core::planted_bug::COMPILED_IN;
use tikv_mock::ServerVersion;
use tikv_mock::sim::{self, Coverage, Failure, FaultEvent, Faults, Report, RunLimits, SeededRun};
use tikv_mock::workload::Workload;
use tikv_tests::planted_bugs::{Mistake, NOT_COMPILED_IN, Row, SEEDS};
use tikv_tests::{searches, seeds};

/// Runs workloads in the deterministic simulator.
#[derive(Clone, Debug, Parser)]
#[command(group = ArgGroup::new("single").args(["seed", "input"]))]
struct Options {
    /// One seed; prints what it draws before it runs.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Many seeds, `A..B` without B.
    #[arg(long, value_parser = range)]
    seeds: Option<Range<u64>>,
    /// Inputs of the fuzz target `simulation`, in place of seeds. Each describes a whole run.
    #[arg(long, num_args = 1.., value_name = "FILE", conflicts_with_all = DRAWN_BY_SEEDS)]
    input: Vec<PathBuf>,
    /// admin, append, bank, busy-keys, combined, exactly-once, feed, gc, group-commit, healing,
    /// mixed, pipelined-load, progress, queues, raw-register, replica-reads, scans, serializable,
    /// sick-server, side-effects, slow-work, txn-register or write-skew; or `all`, for each seed of
    /// each workload.
    #[arg(long, default_value = "bank", value_parser = workloads)]
    workload: WorkloadList,
    /// Allow only these faults, by name, separated by commas.
    #[arg(long)]
    faults: Option<Faults>,
    /// The version of all servers: a release such as 8.5.7, or master. By default the seed draws
    /// versions and upgrades; with --mutate, the default is the version that shows the mistake.
    #[arg(long, value_name = "VERSION")]
    server_version: Option<ServerVersion>,
    /// Whether the seed draws the timing and the limits of real servers. By default it does, except
    /// with --mutate.
    #[arg(long, value_name = "BOOL")]
    server_timing: Option<bool>,
    /// Build in a mistake; `list` names them, `all` finds each.
    #[arg(long)]
    mutate: Option<String>,
    /// Run a check that needs many runs, by name, or `all` of them.
    #[arg(long, exclusive = true, value_name = "NAME")]
    search: Option<String>,
    /// No more clients than this.
    #[arg(long)]
    max_clients: Option<u32>,
    /// No more operations of each client than this.
    #[arg(long)]
    max_operations: Option<u64>,
    /// Allow only these fault events, as FAULT:NUMBER, separated by commas, or `none`.
    #[arg(long, value_parser = fault_events)]
    fault_events: Option<FaultEventList>,
    /// Write everything that happens here, line by line. For one seed or input.
    #[arg(long, requires = "single")]
    event_log: Option<PathBuf>,
    /// Draw the run here, as an HTML page. For one seed or input.
    #[arg(long, requires = "single")]
    html: Option<PathBuf>,
    /// Leave a failing run as large as it is.
    #[arg(long)]
    no_shrink: bool,
    /// Go on after a failure.
    #[arg(long)]
    keep_going: bool,
    /// How many runs at a time; each is one thread.
    #[arg(long)]
    jobs: Option<usize>,
}

/// The options that change the run of a seed. An input has its own values for them.
const DRAWN_BY_SEEDS: [&str; 8] = [
    "seeds",
    "workload",
    "faults",
    "server_version",
    "server_timing",
    "max_clients",
    "max_operations",
    "fault_events",
];

fn main() -> ExitCode {
    let options = Options::parse();
    if options.mutate.as_deref() == Some("list") {
        Mistake::all().for_each(|mistake| println!("{mistake:<28} {}", mistake.what()));
        return ExitCode::SUCCESS;
    }
    if !COMPILED_IN && (options.mutate.is_some() || options.search.is_some()) {
        return run_with_planted_bugs();
    }
    // A run that panics is reported with its seed; the panic itself need not shout.
    panic::set_hook(Box::new(|_| {}));
    if let Some(name) = &options.search {
        return search(name);
    }
    if options.mutate.as_deref() == Some("all") {
        return all_mistakes(&options);
    }
    let mistake = match options
        .mutate
        .as_deref()
        .map(str::parse::<Mistake>)
        .transpose()
    {
        Ok(mistake) => mistake,
        Err(error) => return usage(&error),
    };
    if !options.input.is_empty() {
        return inputs(&options, mistake);
    }
    let WorkloadList(workloads) = &options.workload;
    match (options.seed, &options.seeds) {
        (Some(seed), _) => match workloads[..] {
            [workload] => one(&options, mistake, workload, seed),
            _ => usage("`--workload all` needs `--seeds A..B`"),
        },
        (None, Some(seeds)) => {
            let mut runs = Vec::new();
            for &workload in workloads {
                runs.extend(seeds.clone().map(|seed| Run {
                    seed,
                    workload,
                    version: options.version(mistake),
                    server_timing: options.server_timing(mistake),
                    limits: options.limits(mistake),
                }));
            }
            many(&options, mistake, runs)
        }
        (None, None) => match seeds::known() {
            Ok(known) => {
                let runs = known.iter().map(|known| Run {
                    seed: known.seed,
                    workload: known.workload,
                    version: options.server_version.or(known.version),
                    server_timing: options.server_timing.or(known.server_timing),
                    limits: RunLimits::faults(options.faults.unwrap_or(known.faults)),
                });
                many(&options, mistake, runs.collect())
            }
            Err(error) => usage(&error),
        },
    }
}

/// Runs the same command line in a build with the feature `mutations`, if Cargo started this one.
fn run_with_planted_bugs() -> ExitCode {
    let is_ours = env::var("CARGO_PKG_NAME").is_ok_and(|name| name == env!("CARGO_PKG_NAME"));
    let Some(cargo) = env::var_os("CARGO").filter(|_| is_ours) else {
        return usage(NOT_COMPILED_IN);
    };
    eprintln!("this build has no planted bugs; running again with `--features mutations`");
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let status = Command::new(cargo)
        .args(["run", "--release", "--manifest-path", manifest])
        .args(["--bin", "sim", "--features", "mutations", "--"])
        .args(env::args_os().skip(1))
        .status();
    match status {
        Ok(status) => {
            let code = status.code().and_then(|code| u8::try_from(code).ok());
            code.map_or(ExitCode::FAILURE, ExitCode::from)
        }
        Err(error) => usage(&format!("cargo: {error}; {NOT_COMPILED_IN}")),
    }
}

/// Runs the search of this name, or all, and prints a line for each.
fn search(name: &str) -> ExitCode {
    let all = searches::ALL.iter();
    let selected: Vec<_> = all.filter(|it| name == "all" || name == it.name).collect();
    if selected.is_empty() {
        let names: Vec<&str> = searches::ALL.iter().map(|search| search.name).collect();
        let names = names.join(", ");
        return usage(&format!("no search is called {name:?}; there are {names}"));
    }
    let mut failed = 0;
    for search in &selected {
        let started = Instant::now();
        match panic::catch_unwind(search.run) {
            Ok(()) => println!("{} ok, {:.1?}", search.name, started.elapsed()),
            Err(panic) => {
                failed += 1;
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message.or(panic.downcast_ref::<&str>().copied());
                println!("{} FAILED: {}", search.name, message.unwrap_or_default());
            }
        }
    }
    let count = selected.len();
    println!("{} of {count} searches ok, {failed} failed", count - failed);
    ExitCode::from(u8::from(failed > 0))
}

/// Finds every mistake, and tells which run did and by which rule, as rows of a table.
fn all_mistakes(options: &Options) -> ExitCode {
    let seeds = options.seeds.clone().unwrap_or(SEEDS);
    let mistakes: Vec<Mistake> = Mistake::all().collect();
    let server_timing = options.server_timing.unwrap_or(false);
    let mut missed = 0;
    for some in mistakes.chunks(options.jobs()) {
        thread::scope(|scope| {
            let search = |&mistake: &Mistake| {
                let seeds = seeds.clone();
                (
                    mistake,
                    scope.spawn(move || mistake.search(seeds, server_timing)),
                )
            };
            let searches: Vec<_> = some.iter().map(search).collect();
            for (mistake, search) in searches {
                match search.join().expect("failed runs are caught") {
                    Some(found) => println!("{}", Row::of(mistake, &found)),
                    None => {
                        missed += 1;
                        println!("| `{mistake}` | {} | not found | | |", mistake.what());
                    }
                }
            }
        });
    }
    if missed > 0 {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn usage(error: &str) -> ExitCode {
    eprintln!("{error}");
    ExitCode::from(2)
}

impl Options {
    /// How many runs there are at a time.
    fn jobs(&self) -> usize {
        let cores = || thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
        self.jobs.unwrap_or_else(cores)
    }

    fn version(&self, mistake: Option<Mistake>) -> Option<ServerVersion> {
        self.server_version
            .or(mistake.and_then(Mistake::server_version))
    }

    fn server_timing(&self, mistake: Option<Mistake>) -> Option<bool> {
        self.server_timing.or(mistake.map(|_| false))
    }

    fn limits(&self, mistake: Option<Mistake>) -> RunLimits {
        let faults = self.faults.or(mistake.map(Mistake::faults));
        RunLimits {
            faults: faults.unwrap_or_else(Faults::all),
            clients: self.max_clients,
            operations: self.max_operations,
            fault_events: self
                .fault_events
                .clone()
                .map(|FaultEventList(fault_events)| fault_events),
        }
    }
}

/// One run to be made.
#[derive(Clone, Debug)]
struct Run {
    seed: u64,
    workload: Workload,
    version: Option<ServerVersion>,
    server_timing: Option<bool>,
    limits: RunLimits,
}

impl Run {
    /// Makes it in these bounds, on this thread.
    fn within(&self, mistake: Option<Mistake>, limits: &RunLimits) -> Result<Report, Box<Failure>> {
        let run =
            self.workload
                .simulation_with(self.server_timing, self.version, self.seed, limits);
        Mistake::with(mistake, || self.workload.try_run(run))
    }
}

fn one(options: &Options, mistake: Option<Mistake>, workload: Workload, seed: u64) -> ExitCode {
    let limits = options.limits(mistake);
    let version = options.version(mistake);
    let server_timing = options.server_timing(mistake);
    let simulation = workload.simulation_with(server_timing, version, seed, &limits);
    print_configuration(workload, &simulation);
    let simulation = match Records::create(options) {
        Ok(records) => records.attach(simulation),
        Err(error) => return usage(&error),
    };
    match Mistake::with(mistake, || workload.try_run(simulation)) {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{failure}{}", extra(options));
            let run = Run {
                seed,
                workload,
                version,
                server_timing,
                limits,
            };
            make_smaller(options, mistake, &run, failure);
            ExitCode::FAILURE
        }
    }
}

fn print_configuration(workload: Workload, simulation: &SeededRun) {
    let config = simulation.config();
    println!("seed {} {workload}\n{config}", config.seed);
    if let Some(versions) = simulation.drawn_versions() {
        println!("{versions}");
    }
}

/// The files that a single run is written to.
struct Records {
    event_log: Option<BufWriter<File>>,
    html: Option<BufWriter<File>>,
}

impl Records {
    fn create(options: &Options) -> Result<Self, String> {
        let create = |path: &PathBuf| match File::create(path) {
            Ok(file) => Ok(BufWriter::new(file)),
            Err(error) => Err(format!("{}: {error}", path.display())),
        };
        Ok(Records {
            event_log: options.event_log.as_ref().map(create).transpose()?,
            html: options.html.as_ref().map(create).transpose()?,
        })
    }

    fn attach(self, mut simulation: SeededRun) -> SeededRun {
        if let Some(file) = self.event_log {
            simulation = simulation.event_log(file);
        }
        if let Some(file) = self.html {
            simulation = simulation.html_timeline(file);
        }
        simulation
    }
}

/// Makes the runs of the fuzzer's inputs, one after the other.
fn inputs(options: &Options, mistake: Option<Mistake>) -> ExitCode {
    let is_single = options.input.len() == 1;
    if !is_single && (options.event_log.is_some() || options.html.is_some()) {
        return usage("--event-log and --html are for one input");
    }
    let (started, mut sum) = (Instant::now(), Sum::default());
    for (index, path) in options.input.iter().enumerate() {
        let input = match fs::read(path) {
            Ok(input) => input,
            Err(error) => return usage(&format!("{}: {error}", path.display())),
        };
        let records = match Records::create(options) {
            Ok(records) => records,
            Err(error) => return usage(&error),
        };
        let prepare = |workload, simulation: SeededRun| {
            if is_single {
                print_configuration(workload, &simulation);
            }
            let replay = format!("just replay-input {}", path.display());
            records.attach(simulation.replay_command(replay))
        };
        let result = Mistake::with(mistake, || Workload::run_input(&input, prepare));
        print!("{}: ", path.display());
        sum.tell(index, result, &extra(options));
        if sum.failed > 0 && !options.keep_going {
            break;
        }
    }
    sum.conclude(started, options.input.len());
    ExitCode::from(u8::from(sum.failed > 0))
}

/// What else the command to replay a failure needs.
fn extra(options: &Options) -> String {
    let mutate = options.mutate.as_ref();
    mutate.map_or(String::new(), |name| format!(" --mutate {name}"))
}

/// Makes a failing run smaller and prints it, unless it is not to be.
fn make_smaller(options: &Options, mistake: Option<Mistake>, run: &Run, failure: Box<Failure>) {
    if options.no_shrink || run.limits.fault_events.is_some() {
        return;
    }
    let shrunk = sim::shrink(run.limits.clone(), failure, |limits| {
        run.within(mistake, limits).err()
    });
    println!(
        "shrunk in {} runs to {} fault events:\n{}{}",
        shrunk.runs,
        shrunk.failure.fault_events.len(),
        shrunk.failure,
        extra(options)
    );
}

/// Makes many runs, several at a time, and prints them in the order of their seeds.
fn many(options: &Options, mistake: Option<Mistake>, runs: Vec<Run>) -> ExitCode {
    let started = Instant::now();
    let mut sum = Sum::default();
    let (next, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        for _ in 0..options.jobs() {
            let (sender, runs, next, stop) = (sender.clone(), &runs, &next, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(run) = runs.get(index) else { return };
                    let result = run.within(mistake, &run.limits);
                    if sender.send((index, result)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let (mut early, mut told) = (BTreeMap::new(), 0);
        for (index, result) in receiver {
            early.insert(index, result);
            while let Some(result) = early.remove(&told) {
                sum.tell(told, result, &extra(options));
                told += 1;
            }
            if sum.failed > 0 && !options.keep_going {
                stop.store(true, Ordering::Relaxed);
            }
        }
    });
    if let Some((index, failure)) = sum.first_failed.take() {
        make_smaller(options, mistake, &runs[index], failure);
    }
    sum.conclude(started, runs.len());
    if sum.failed > 0 {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

#[derive(Default)]
struct Sum {
    ok: usize,
    failed: usize,
    rpcs: u64,
    coverage: Coverage,
    first_failed: Option<(usize, Box<Failure>)>,
}

impl Sum {
    fn tell(&mut self, index: usize, result: Result<Report, Box<Failure>>, extra: &str) {
        let (rpcs, coverage) = match result {
            Ok(report) => {
                self.ok += 1;
                println!("{report}");
                (report.stats.rpcs, report.coverage)
            }
            Err(failure) => {
                self.failed += 1;
                println!("{failure}{extra}");
                let told = (failure.report.stats.rpcs, failure.report.coverage);
                self.first_failed.get_or_insert((index, failure));
                told
            }
        };
        self.rpcs += rpcs;
        self.coverage = self.coverage.union(coverage);
    }

    fn conclude(&self, started: Instant, runs: usize) {
        let seconds = started.elapsed().as_secs_f64();
        println!(
            "{} of {runs} ok, {} failed, {:.1} s, {:.0} requests/s",
            self.ok,
            self.failed,
            seconds,
            self.rpcs as f64 / seconds
        );
        let missing: Vec<&str> = self.coverage.unhit().map(|point| point.name()).collect();
        if !missing.is_empty() {
            println!("never reached: {}", missing.join(", "));
        }
    }
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (first, last) = text.split_once("..").ok_or("a range is written A..B")?;
    let number = |text: &str| {
        text.parse::<u64>()
            .map_err(|error| format!("{text}: {error}"))
    };
    Ok(number(first)?..number(last)?)
}

/// One workload, or all.
#[derive(Clone, Debug)]
struct WorkloadList(Vec<Workload>);

fn workloads(text: &str) -> Result<WorkloadList, String> {
    Ok(WorkloadList(match text {
        "all" => Workload::ALL.to_vec(),
        name => vec![name.parse()?],
    }))
}

/// A set in one argument.
#[derive(Clone, Debug)]
struct FaultEventList(BTreeSet<FaultEvent>);

fn fault_events(text: &str) -> Result<FaultEventList, String> {
    FaultEvent::parse_list(text).map(FaultEventList)
}
