//! Simulation tests: one body over many seeds, each checked, the first failure made small.

mod progress;
mod stopped_runs;
mod warnings;

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::Write;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, io, thread};

use futures_util::future::LocalBoxFuture;
use tikv_core::{KeyRange, Result};

use self::progress::Progress;
use self::stopped_runs::is_stopped_by_undetermined_commit;
use self::warnings::Observations;
use crate::check::{CheckResult, Violation};
use crate::sim::runtime::panics::{install_hook, quietly};
use crate::sim::state::faults::state::CommitEffect;
use crate::sim::{
    APPLICATION_FAILED, Failure, FailureKind, FaultEvent, RunLimits, SeededRun, Sim, Simulation,
    shrink_fault_events,
};

/// Runs `body` with 200 seeds on all cores, under random faults in virtual time.
///
/// ```
/// tikv_mock::simulate("a_value_is_written_at_most_once", async |sim| {
///     let client = sim.client().await?;
///     let write = async |txn: tikv_mock::Transaction| txn.insert("k", "v").await;
///     let written = sim.race(5, async |_| client.transact(write).await.is_ok()).await;
///     sim.stop_faults().await;
///     assert!(written.into_iter().filter(|written| *written).count() <= 1);
///     Ok(())
/// });
/// ```
///
/// `name` must be the name of the test function: a failure prints the command that repeats it.
/// `TIKV_SIM_SEED` repeats one run, and `TIKV_SIM_HTML=run.html` draws it; `TIKV_SIM_RUNS=5000`
/// searches longer. More options: [`Simulation`]. For a body with another error type, use
/// [`simulate_with_error`].
///
/// A seed alone, as in `TIKV_SIM_SEED=31`, repeats the run with all its faults. A long search
/// prints its running or failed seeds every 30 s.
///
/// # Checks
///
/// Besides your assertions, each run is checked for these violations. Write skew is not one:
/// snapshot isolation allows it. The calls of clients on a [`Sim::driver`] are not checked.
///
/// | violation | what must hold |
/// |---|---|
/// | not atomic | all writes of a transaction are committed at one timestamp, or none |
/// | lost commit | an acknowledged commit exists, at the timestamp that was returned |
/// | committed but reported failed | a transaction that was reported as failed is not committed |
/// | inconsistent snapshot | a read returns exactly the commits at or below its timestamp |
/// | lost update | two transactions that write one key do not overlap; a lock counts as the start |
/// | leftover lock | once faults have ended, every lock can be resolved |
/// | lost raw write, stale raw read, not linearizable | raw calls on one key are linearizable |
/// | nothing to check | the run has a client of the simulation, and faults were started |
///
/// # Warnings
///
/// A test that passes prints a warning to stderr in each of these cases, with what to change:
///
/// - No commit has ended as undetermined.
/// - A kind of call that commits, such as `transact`, has never succeeded.
/// - A run has failed only because of [`Fault::UndeterminedCommit`](crate::Fault::UndeterminedCommit),
///   and would fail whether or not that commit was applied. The test then expects each call to
///   succeed. To find that out, the seed runs up to three more times. A replay of the seed fails, and
///   shows the report.
/// - A [process](Sim::process) has used tokio tasks, which can't be paused.
/// - A pessimistic transaction has read a key without a lock, and has overwritten a newer value.
///   Only you know whether that has lost an update.
///
/// # tokio
///
/// With the feature `tokio`, the body runs on a current-thread runtime of its own, and
/// `tokio::time` shows the virtual time in whole milliseconds. `std::time` does not: for times that
/// you store, use PD's clock, as in `txn.start_timestamp().physical_ms()`. That clock can jump
/// ahead of tokio's, with [`Fault::Gc`](crate::Fault::Gc) by ten minutes, so do not compare the
/// two. Code that must not depend on tokio takes its sleeps and tasks from `client.runtime()`,
/// which needs no feature.
///
/// - A panic in a task fails the run, even if the task is not awaited or catches it. A panic hook
///   notices it, so a hook that you set later must call the previous one.
/// - If tokio tasks are left when the body returns, all tasks are dropped, as at the end of
///   `#[tokio::main]`. Panics in their destructors are ignored, and the checks resolve their locks.
/// - The body is inside a runtime, where `block_on` and `blocking_lock` panic.
/// - No virtual time passes while a task of `spawn_blocking` runs, so it can't wait for a client or
///   a timer. Its thread can also keep a run from repeating.
///
/// tokio picks among the ready branches of `select!` and the receivers of a `watch` at random. The
/// seed only decides that in a build with `RUSTFLAGS="--cfg tokio_unstable"`, or with that flag in
/// `build.rustflags` of `.cargo/config.toml`; changing it rebuilds all crates. Without it, a replay
/// tries up to ten times to fail. A failure that does not repeat says so.
///
/// # Limits
///
/// - All tasks share one thread, and virtual time passes only when all of them wait. tokio's tasks
///   run in the order in which they are woken. If they keep virtual time from passing for 20 s of
///   real time, the run fails. A task that never yields can't be stopped, and is only reported on
///   stderr.
/// - Idle virtual time is free, but each poll costs real time. A body that polls for something that
///   never happens fails only after 24 virtual hours, and may never fail if faults have not
///   started. Put a timeout around it.
/// - Only traffic to TiKV and PD is simulated: there are no sockets and no signals. Pass the
///   clients of [`Sim`] to your code. With its feature `sim`, `tikv-client-compat` connects to the
///   simulation by itself.
/// - The simulator replaces the tokio driver. The module `network`, with the feature `serve`, runs
///   real gRPC in virtual time.
///
/// # Panics
///
/// If a run fails. The message holds the smallest run that fails in the same way: the line of the
/// failed assertion, the faults, the application's calls with their results, and the regions.
pub fn simulate<F>(name: &str, body: F)
where
    F: AsyncFn(Sim) -> Result<()> + Sync,
{
    Simulation::new(name).run(body);
}

/// As [`simulate`], for a body that returns the application's own error. An error fails the run.
///
/// ```
/// # fn example() {
/// tikv_mock::simulate_with_error::<Box<dyn std::error::Error>>("name", async |sim| {
///     let client = sim.client().await?;
///     client.transact(async |txn| txn.put("stock", "7").await).await?;
///     sim.start_faults();
///     let stock = client.snapshot().await?.get("stock").await?.ok_or("no stock")?;
///     assert_eq!(std::str::from_utf8(&stock)?.parse::<u32>()?, 7);
///     Ok(())
/// });
/// # }
/// ```
///
/// # Panics
///
/// If a run fails.
pub fn simulate_with_error<E: fmt::Display>(
    name: &str,
    body: impl AsyncFn(Sim) -> Result<(), E> + Sync,
) {
    Simulation::new(name).run_with_error(body);
}

/// The body of a test, without its type: the search is compiled once, not for each test.
type Body<'a> = &'a (dyn Fn(Sim) -> LocalBoxFuture<'a, CheckResult> + Sync);

/// The warnings of a test that has passed, or the report of its failure.
type Verdict = Result<Vec<String>, String>;

/// The number of times that a failed run is repeated. A failure that depends on one random choice
/// between two passes as repeatable once in 2 to this power.
const REPETITIONS: u32 = 10;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

const TOKIO_IS_UNSEEDED: bool = cfg!(all(feature = "tokio", not(tokio_unstable)));

/// Printed with a failure that does not repeat.
const NOT_REPEATABLE: &str = "\n  This run does not repeat: something outside the seed decides it, \
    such as the order of a `HashMap`, a system clock, a random number, a `static`, a thread or \
    `spawn_blocking`.";

/// Printed after that if tokio is not seeded.
const SEED_TOKIO: &str = "\n  If the program uses tokio's `select!` or `watch`, that is \
    another possible cause: they pick at random among branches and receivers. To let the seed \
    decide, set RUSTFLAGS=\"--cfg tokio_unstable\" and run the test again.";

impl Simulation {
    /// Runs `body` with every seed.
    ///
    /// # Panics
    ///
    /// If a run fails, or an environment variable can't be read.
    pub fn run<F>(self, body: F)
    where
        F: AsyncFn(Sim) -> Result<()> + Sync,
    {
        self.run_with_error(body);
    }

    /// As [`run`](Self::run), for a body that returns the application's own error; see
    /// [`simulate_with_error`].
    ///
    /// # Panics
    ///
    /// If a run fails, or an environment variable can't be read.
    pub fn run_with_error<E: fmt::Display>(self, body: impl AsyncFn(Sim) -> Result<(), E> + Sync) {
        install_hook();
        let body = &body;
        let body: Body<'_> = &|sim| {
            // The alternate form includes the causes of an `anyhow::Error`.
            let failed = |error| Violation::new(APPLICATION_FAILED, format!("{error:#}"));
            Box::pin(async move { body(sim).await.map_err(failed) })
        };
        let ended = match variable("TIKV_SIM_SEED") {
            Some(repeat) => outside_of_runtimes(|| self.replay(repeat, body)),
            None => self.search(body),
        };
        for warning in ended.unwrap_or_else(|report| panic!("{report}")) {
            // Tests do not capture this `stderr`, so the line is shown although the test passes.
            let line = format!("simulation {}: warning: {warning}\n", self.name);
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }

    /// Repeats one run. Returns its warnings, or the report of its failure.
    fn replay(&self, Repeat { seed, events }: Repeat, body: Body<'_>) -> Verdict {
        let limits = self.limits(events);
        // With tokio's own random choices, it may pass by chance.
        let runs = if TOKIO_IS_UNSEEDED { REPETITIONS } else { 1 };
        let mut observed = Observations::default();
        for _ in 0..runs {
            let page = variable::<String>("TIKV_SIM_HTML").map(|path| {
                File::create(&path).unwrap_or_else(|error| panic!("TIKV_SIM_HTML={path}: {error}"))
            });
            // Prints the panic of the run as well, with its source location.
            let ended = self.run_once(seed, &limits, RunMode::Notes { page }, body);
            observed = ended.map_err(|failure| failure.to_string())?;
        }
        Ok(observed.warnings_of_one_run(self))
    }

    /// Runs every seed. Returns the warnings, or the report of the smallest failure of the first
    /// seed that fails.
    fn search(&self, body: Body<'_>) -> Verdict {
        let runs = variable("TIKV_SIM_RUNS").unwrap_or(self.runs);
        assert!(runs > 0, "a simulation needs at least one run");
        let limits = self.limits(None);
        // Tests do not capture this `stderr`.
        Progress::report(&self.name, PROGRESS_INTERVAL, io::stderr(), |progress| {
            let run = |seed, limits: &RunLimits, mode| self.run_once(seed, limits, mode, body);
            let observed = Mutex::new(Observations::default());
            let lock = || observed.lock().unwrap_or_else(PoisonError::into_inner);
            let observe = |seed| self.judge(seed, &limits, body).map(|it| lock().add(it));
            let tracked = |seed| progress.track(seed, || observe(seed));
            let Some((seed, failure)) = first_failure(runs, tracked) else {
                return Ok(lock().warnings(self, runs));
            };
            let again = |limits: &RunLimits, mode| quietly(|| run(seed, limits, mode).err());
            Err(outside_of_runtimes(|| report(limits, failure, again)))
        })
    }

    /// Runs a seed of a search.
    fn judge(
        &self,
        seed: u64,
        limits: &RunLimits,
        body: Body<'_>,
    ) -> Result<Observations, Box<Failure>> {
        let run = |mode| self.run_once(seed, limits, mode, body);
        let fails_with = |outcome| run(RunMode::Forced(outcome)).is_err();
        match run(RunMode::Calls) {
            Err(failure) if is_stopped_by_undetermined_commit(&failure, fails_with) => {
                Ok(Observations::of_stopped(&failure))
            }
            ended => ended,
        }
    }

    fn limits(&self, fault_events: Option<BTreeSet<FaultEvent>>) -> RunLimits {
        RunLimits {
            fault_events,
            ..RunLimits::faults(self.faults)
        }
    }

    fn run_once(
        &self,
        seed: u64,
        limits: &RunLimits,
        mode: RunMode,
        body: Body<'_>,
    ) -> Result<Observations, Box<Failure>> {
        let events = limits.fault_events.clone();
        let repeat = Repeat { seed, events };
        let mut run = self
            .keyspaces
            .iter()
            .fold(Simulation::seed(seed), SeededRun::keyspace);
        let logs_notes = matches!(mode, RunMode::Notes { .. });
        let mut forced = None;
        match mode {
            RunMode::Notes { page: Some(page) } => run = run.html_timeline(page),
            RunMode::Forced(outcome) => forced = Some(outcome),
            RunMode::Calls | RunMode::Notes { page: None } => {}
        }
        let run = run
            .versions(self.versions.clone())
            .limits(limits)
            .for_application(self.fault_duration)
            .start_without_faults()
            .replay_command(format!("TIKV_SIM_SEED={repeat} cargo test {}", self.name));
        let mut observed = Observations::default();
        let result = run.try_execute(|runner, sim| {
            sim.shared.lock().logs_notes = logs_notes;
            sim.shared.lock().faults.forced_commit_effect = forced;
            sim.shared.lock().faults.full_recovery = Some(self.keyspaces.clone());
            if let Err(violation) = runner.run(body(sim.clone()))? {
                return Ok(Err(violation));
            }
            runner.end_application();
            let checked = runner.run(check(&sim, &self.keyspaces));
            observed = Observations::of(&sim.shared.lock());
            checked
        });
        result.map(|_| observed)
    }
}

/// Makes a failed run as small as possible, or says that it does not repeat. `run` makes a run of
/// the same seed.
fn report(
    limits: RunLimits,
    failure: Box<Failure>,
    run: impl Fn(&RunLimits, RunMode) -> Option<Box<Failure>>,
) -> String {
    let repeat = |limits: &RunLimits, failure: &Failure, mode| {
        run(limits, mode).filter(|again| {
            again.report.digest == failure.report.digest && again.kind.rule() == failure.kind.rule()
        })
    };
    let repeats = |limits: &RunLimits, failure: &Failure| {
        (0..REPETITIONS).all(|_| repeat(limits, failure, RunMode::Calls).is_some())
    };
    // A closure of `Sim::log` may change the run, which is then reported without its lines.
    let with_notes = |limits: &RunLimits, failure: Box<Failure>| {
        let again = repeat(limits, &failure, RunMode::Notes { page: None });
        again.unwrap_or(failure).to_string()
    };
    // Each further run would take as long in real time.
    if failure.kind == FailureKind::BusyTask {
        return failure.to_string();
    }
    if !repeats(&limits, &failure) {
        let advice = if TOKIO_IS_UNSEEDED { SEED_TOKIO } else { "" };
        return format!("{failure}{NOT_REPEATABLE}{advice}");
    }
    let at_same_line = |limits: &RunLimits| {
        run(limits, RunMode::Calls).filter(|it| it.location == failure.location)
    };
    let smallest = shrink_fault_events(limits.clone(), failure.clone(), at_same_line);
    if repeats(&smallest.limits, &smallest.failure) {
        with_notes(&smallest.limits, smallest.failure)
    } else {
        with_notes(&limits, failure)
    }
}

/// The way in which a seed is run.
enum RunMode {
    /// Its report has the calls of the application.
    Calls,
    /// Its report also has the lines of [`Sim::log`], and a timeline in `page`.
    Notes { page: Option<File> },
    /// `Fault::UndeterminedCommit` has this effect on each commit that it hits.
    Forced(CommitEffect),
}

/// Runs `act`, on a new thread if the caller is an async test, in which tokio can't block. Other
/// callers keep their thread-local state, such as a `tracing` subscriber.
fn outside_of_runtimes<T: Send>(act: impl FnOnce() -> T + Send) -> T {
    #[cfg(feature = "tokio")]
    if tokio::runtime::Handle::try_current().is_ok() {
        let result = thread::scope(|scope| scope.spawn(act).join());
        return result.unwrap_or_else(|payload| std::panic::resume_unwind(payload));
    }
    act()
}

/// Ends all faults and checks what the clients of the simulation saw.
async fn check(sim: &Sim, keyspaces: &[String]) -> CheckResult {
    if !sim.met_faults() {
        let detail = "no fault happened; call `Sim::race` or `Sim::start_faults`";
        return Err(Violation::new("nothing to check", detail));
    }
    // The checks have no timeouts, so they need no full recovery.
    sim.shared.lock().stop_faults();
    sim.cluster_repaired().await;
    // Messages that are still in flight may leave another lock.
    sim.late_messages_arrived().await;
    resolve_all_locks(sim, keyspaces).await?;
    sim.check().clients_of_one_run()
}

/// The number and interval of the scans for locks that may still expire.
const LOCK_SCANS_MAX: u32 = 64;
const LOCK_SCAN_PAUSE: Duration = Duration::from_secs(5);

/// Resolves every lock in a range once faults have ended.
///
/// # Errors
///
/// A lock is left.
async fn resolve_all_locks(sim: &Sim, keyspaces: &[String]) -> CheckResult {
    let clients = sim.clients_of(keyspaces).await?;
    let mut tries = 0;
    loop {
        for client in &clients {
            client.locks().resolve(..).await?;
        }
        let verdict = sim.check().no_leftover_locks(&KeyRange::all());
        tries += 1;
        if verdict.is_ok() || tries > LOCK_SCANS_MAX {
            return verdict;
        }
        sim.sleep(LOCK_SCAN_PAUSE).await;
    }
}

/// Runs seeds from 0 on all cores until one fails; the lowest seed that did.
fn first_failure(
    runs: u64,
    run: impl Fn(u64) -> Result<(), Box<Failure>> + Sync,
) -> Option<(u64, Box<Failure>)> {
    let (next, failed) = (AtomicU64::new(0), AtomicBool::new(false));
    let worker = || {
        while !failed.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= runs {
                break;
            }
            if let Err(failure) = quietly(|| run(seed)) {
                failed.store(true, Ordering::Relaxed);
                return Some((seed, failure));
            }
        }
        None
    };
    thread::scope(|scope| {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let failures = workers
            .into_iter()
            .filter_map(|worker| worker.join().expect("a run catches its own panics"));
        failures.min_by_key(|(seed, _)| *seed)
    })
}

/// A run to repeat: its seed and, after a slash, the only fault events that may happen in it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Repeat {
    seed: u64,
    events: Option<BTreeSet<FaultEvent>>,
}

impl fmt::Display for Repeat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.seed)?;
        match &self.events {
            None => Ok(()),
            Some(events) => write!(f, "/{}", FaultEvent::format_list(events)),
        }
    }
}

impl FromStr for Repeat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (seed, events) = match text.split_once('/') {
            None => (text, None),
            Some((seed, events)) => (seed, Some(FaultEvent::parse_list(events)?)),
        };
        let seed = seed.parse().map_err(|error| format!("{seed:?}: {error}"))?;
        Ok(Repeat { seed, events })
    }
}

fn variable<T: FromStr<Err: fmt::Display>>(name: &str) -> Option<T> {
    let text = env::var(name).ok()?;
    match text.parse() {
        Ok(value) => Some(value),
        Err(error) => panic!("{name}={text}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{Fault, Faults};
    use std::panic;
    use tikv_core::TransactionClient;

    #[test]
    fn a_run_to_repeat_is_written_and_read() {
        for text in ["7", "7/none", "7/drop-response:4,link-partition:17"] {
            let repeat: Repeat = text.parse().unwrap();
            assert_eq!((repeat.seed, repeat.to_string().as_str()), (7, text));
        }
        for wrong in ["", "x", "7/", "7/splat:1", "7 8"] {
            assert!(wrong.parse::<Repeat>().is_err(), "{wrong:?}");
        }
    }

    /// The message of a test that has to fail.
    fn failure<F>(body: F) -> String
    where
        F: AsyncFn(Sim) -> Result<()> + Sync,
    {
        let test = || Simulation::new("name").runs(30).run(body);
        let panic = quietly(|| panic::catch_unwind(panic::AssertUnwindSafe(test)));
        *panic.unwrap_err().downcast().unwrap()
    }

    async fn write(client: &TransactionClient) -> Result<()> {
        client.transact(async |txn| txn.put("k", "v").await).await
    }

    #[test]
    fn a_failure_prints_the_command_that_repeats_it() {
        let body = async |sim: Sim| {
            let client = sim.client().await?.with_timeout(Duration::from_millis(100));
            let written = sim.race(8, async |_| write(&client).await.is_ok()).await;
            assert!(written.into_iter().all(|written| written), "a write failed");
            Ok(())
        };
        let text = failure(body);
        assert!(text.contains("a write failed"), "{text}");
        let (_, command) = text.split_once("TIKV_SIM_SEED=").unwrap();
        let (repeat, name) = command.split_once(" cargo test ").unwrap();
        assert_eq!(name, "name");
        let Repeat { seed, events } = repeat.parse().unwrap();
        let test = Simulation::new("name");
        let body: Body<'_> = &|sim| Box::pin(async move { Ok(body(sim).await?) });
        let again = quietly(|| test.replay(Repeat { seed, events }, body));
        assert_eq!(again, Err(text));
    }

    #[test]
    fn a_replay_runs_on_the_thread_of_the_test() {
        let (test, repeat) = (thread::current().id(), "0".parse().unwrap());
        let body: Body<'_> =
            &|_| Box::pin(async move { panic!("{}", thread::current().id() == test) });
        let replay = || quietly(|| Simulation::new("name").replay(repeat, body));
        let report = outside_of_runtimes(replay).unwrap_err();
        assert!(report.contains("panic: true"));
    }

    /// The warnings of a test that has to pass.
    fn warnings(test: Simulation, body: impl AsyncFn(Sim) -> Result<()> + Sync) -> String {
        let body = &body;
        let body: Body<'_> = &|sim| {
            let failed =
                |error: tikv_core::Error| Violation::new(APPLICATION_FAILED, error.to_string());
            Box::pin(async move { body(sim).await.map_err(failed) })
        };
        test.search(body).unwrap().join("\n")
    }

    fn with_only(fault: Fault) -> Simulation {
        let faults = Faults::none().with(fault);
        Simulation::new("name").runs(12).faults(faults)
    }

    #[test]
    fn a_test_without_undetermined_commits_is_told_what_to_change() {
        let body = async |sim: Sim| {
            let client = sim.client().await?;
            sim.race(8, async |n| client.put(n.to_string(), "v").await)
                .await;
            Ok(())
        };
        let with_fault = with_only(Fault::UndeterminedCommit);
        assert_eq!(warnings(with_fault.clone(), body), "");
        for (test, advice) in [
            (with_only(Fault::Split), "Allow `Fault::UndeterminedCommit`"),
            (with_fault.fault_duration(Duration::ZERO), "more seeds"),
        ] {
            let warnings = warnings(test, body);
            assert!(warnings.contains(advice), "{warnings}");
        }
    }

    #[test]
    fn a_call_that_never_succeeds_is_a_warning() {
        let test = Simulation::new("name").runs(2).faults(Faults::none());
        let warnings = warnings(test, async |sim| {
            let client = sim.client().await?;
            client.put("k", "v").await?;
            _ = client.insert("k", "v").await;
            _ = client.transact(async |txn| txn.commit().await).await;
            Ok(())
        });
        assert!(warnings.contains("no call of `transact`"), "{warnings}");
        assert!(warnings.contains("commits or rolls back"), "{warnings}");
        assert_eq!(warnings.lines().count(), 1, "{warnings}");
    }

    #[test]
    fn a_run_that_returns_the_error_of_an_undetermined_commit_is_a_warning() {
        let warnings = warnings(with_only(Fault::UndeterminedCommit), async |sim| {
            let client = sim.client().await?;
            let puts = sim.race(8, async |n| client.put(n.to_string(), "v").await.map(drop));
            puts.await.into_iter().collect()
        });
        assert!(warnings.contains("runs have failed only"), "{warnings}");
    }

    #[test]
    fn an_overwrite_after_a_plain_read_is_a_warning_unless_the_key_was_read_with_its_lock() {
        for reads_again in [false, true] {
            let test = Simulation::new("name").runs(2).faults(Faults::none());
            let warnings = warnings(test, async |sim| {
                let client = sim.client().await?;
                let txn = client.begin_pessimistic().await?;
                txn.get("count").await?;
                client.put("count", "1").await?;
                if reads_again {
                    txn.get_for_update("count").await?;
                }
                txn.put("count", "2").await?;
                txn.commit().await.map(drop)
            });
            let expected =
                "possible lost update in seed 0: a pessimistic transaction has read \"count\"";
            assert_eq!(warnings.contains(expected), !reads_again, "{warnings}");
        }
    }

    #[test]
    #[cfg(feature = "tokio")]
    fn a_process_that_spawns_tokio_tasks_is_a_warning() {
        for is_tokio in [false, true] {
            let warnings = warnings(with_only(Fault::ClientPause).runs(2), async |sim| {
                sim.start_faults();
                let main = async |client: TransactionClient| {
                    if is_tokio {
                        tokio::spawn(async {}).await.unwrap();
                    }
                    client.runtime().spawn(async {}).await
                };
                sim.process("worker", main).await
            });
            let expected = "the process \"worker\" uses tokio tasks";
            assert_eq!(warnings.contains(expected), is_tokio, "{warnings}");
        }
    }

    #[test]
    fn a_run_without_clients_or_faults_fails() {
        let no_client = failure(async |sim| {
            sim.start_faults();
            Ok(())
        });
        assert!(no_client.contains("no client of"), "{no_client}");
        let no_faults = failure(async |sim| write(&sim.client().await?).await);
        assert!(no_faults.contains("no fault happened"), "{no_faults}");
        let only_stopped = failure(async |sim| {
            write(&sim.client().await?).await?;
            sim.stop_faults().await;
            Ok(())
        });
        assert!(only_stopped.contains("no fault happened"), "{only_stopped}");
    }

    #[test]
    fn keyspaces_and_expired_or_refused_raw_writes_pass_the_checks() {
        let plain = Simulation::new("name").runs(20);
        for (test, has_keyspaces) in [
            (plain.clone(), false),
            (plain.keyspace("a").keyspace("b"), true),
        ] {
            test.run(async |sim| {
                let raw = sim.raw_client().await?;
                let written = raw.put_with_ttl("k", "v", Duration::from_secs(5)).await;
                assert_eq!(written.is_ok(), has_keyspaces);
                sim.sleep(Duration::from_secs(10)).await;
                assert_eq!(raw.get("k").await?, None);
                let mut cluster = sim.cluster().clone();
                if has_keyspaces {
                    cluster = cluster.in_keyspace("b");
                }
                cluster.leave_lock("abandoned", Duration::from_secs(1));
                let clients = [sim.client().await?, cluster.client().await?];
                sim.race(4, async |n| write(&clients[n % 2]).await).await;
                Ok(())
            });
        }
    }
}
