//! The workloads that test the client in the simulator, and a client that records its history.
//!
//! - `admin`: all other calls: TTLs, range deletions, splits, lock inspection, calls to PD. Checks:
//!   results agree with the cluster; other data is untouched.
//! - `append`: append to lists and read them. Checks: no forbidden cycle of dependencies.
//! - `bank`: move money and count it. Checks: the total; all rules for transactions.
//! - `busy_keys`: concurrent calls of `transact` on few keys. Checks: snapshot isolation, also of
//!   the attempts that run under locks.
//! - `combined`: combine all calls of transactions, also at once, dropped and with short timeouts.
//!   Checks: each result agrees with a model; calls end in time.
//! - `exactly_once`: increments and puts on clients that settle their commits. Checks: a call that
//!   succeeds has taken effect once, and one that fails has not, unless it could not settle.
//! - `feed`: change feeds beside writers of every commit mode. Checks: each batch equals the
//!   committed history; errors have a cause; after the faults each feed passes the last commit.
//! - `gc`: collect garbage beside writers, old snapshots and long transactions. Checks: a barrier
//!   holds; all rules for transactions.
//! - `group_commit`: registers and counters, on clients with and without group commit. Checks: each
//!   key is linearizable; a call takes effect at most once; groups form; bystanders do not wait.
//! - `healing`: calls of every kind on one client. Checks: its errors are temporary; after the
//!   faults it does all that a new client does.
//! - `mixed`: all kinds of reads and writes on few keys. Checks: all rules for transactions.
//! - `pipelined_load`: large pipelined transactions beside small ones. Checks: all rules for
//!   transactions.
//! - `progress`: callers that compete for a key, beside a server in trouble. Checks: none starves
//!   or waits for a server that it does not need; timeouts hold; overload gives definite errors;
//!   calls end soon after a recovery; a call that is not polled blocks no other; each wait and each
//!   error of `transact` and of a feed has a reason; barriers are renewed.
//! - `queues`: put items in and take them out under pessimistic locks. Checks: each item is taken
//!   once, in its order; all rules for transactions.
//! - `raw_register`: raw reads, writes and deletions. Checks: all rules for raw calls.
//! - `replica_reads`: reads of all replicas, now and in the past, beside writers. Checks: all rules
//!   for transactions; reads end in time; stale reads do not need PD.
//! - `scans`: scans of all kinds beside writers. Checks: all rules for transactions.
//! - `serializable`: serializable transactions beside writers of all other modes; range deletions;
//!   `settle` during commits. Checks: a serial replay, in the order of real time.
//! - `sick_server`: calls of every kind, while one server stays sick for minutes. Checks: soon after
//!   its leaders have moved, the client does as well as a new one; no outcome becomes worse.
//! - `side_effects`: calls across zones during and after a fault, and on 100 overloaded stores.
//!   Checks: the client's checks of health do no lasting harm, and their cost is bounded.
//! - `slow_work`: scans, batch reads, lock scans, range tasks and feeds on a link that stays slow,
//!   or whose streams have a limited age. Checks: a caller that continues finishes in a multiple of
//!   the least time; a call that can't continue says what to change.
//! - `txn_register`: reads, writes and updates in one call, beside transactions. Checks: each key
//!   is linearizable; commits are ordered by real time.
//! - `write_skew`: switch one of two lamps. Checks: never both off if the other one is locked.
//!
//! Each client is a task that makes one call after the other. As the seed draws, calls are dropped
//! and clients crash. At the end, each undetermined commit is settled, and the result is checked.
//!
//! The seed also draws the versions of the servers, and rolling upgrades. A client may refuse
//! only a call that uses a feature, and only while a server lacks that. It
//! draws the timing and the limits of real servers, too (`sim::timing`).
//!
//! # Runs with futures that are not polled
//!
//! In seeds that leave 5 or 6 when divided by 7, callers stop polling some futures while the faults
//! last (`sim::unpolled`). Any call may be paused at one of its awaits. Commits, whole
//! transactions, starts of feeds and moves of barriers may never be polled again, and a transaction
//! may make its calls beside such lock calls, reads and flushes. All checks stay in force, but a
//! paused call may end at the end of its pause if its timeout has passed. Runs with
//! `--server-timing false` or with real drivers do not have this fault.
//!
//! `progress` checks in every seed for how long such a future blocks other calls.
//!
//! # Runs without latency
//!
//! In seeds whose last digit is 6, messages take no time, and most clients have a timeout near the
//! time of a commit. A loop of retries without a wait then stops the clock, which is the violation
//! "retry without a wait". `progress`, `sick_server`, `side_effects`, `slow_work` and runs
//! with `--server-timing false` keep their latency.
//!
//! # Runs without faults
//!
//! Seeds whose last digit is 2 run without faults and upgrades; so does every seed with `--faults
//! none` and `--server-version`. Calls can still time out. These runs have more violations:
//!
//! - "lock left after a rollback": `rollback` has returned before its timeout, and the transaction
//!   still has a lock.
//! - "lock left without faults": all transactions have ended, and their clients do not remove all
//!   locks.
//! - "waited for a lock to expire": a transaction finds another's lock expired. Locks live for at
//!   least 5 s in these runs, or 3 s without heartbeats. `sim::lock_expiry` has the exceptions.

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod admin;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod append;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod bank;
mod busy_keys;
mod calls;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod combined;
mod errors;
mod exactly_once;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod feed;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod gc;
mod group_commit;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod healing;
mod input;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod mixed;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod pipelined_load;
mod progress;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod queues;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod raw_register;
mod reasons;
mod recorded_client;
mod recorded_transaction;
mod refusals;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod replica_reads;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod scans;
mod serializable;
mod settling;
mod sick_server;
mod side_effects;
mod slow_work;
mod tuning;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod txn_register;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod write_skew;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, KeyRange, Value};

pub use self::recorded_client::{BoxedWork, RecordedClient};
pub use self::recorded_transaction::RecordedTransaction;

use crate::check::{CheckResult, Violation};
use crate::cluster::version::ServerVersion;
use crate::sim::timing::Timing;
use crate::sim::{
    Failure, Fault, Faults, Latency, Report, RunLimits, SeededRun, Sim, SimConfig, SimRng,
    Simulation,
};

macro_rules! workloads {
    ($( $workload:ident = $module:ident, $name:literal; )*) => {
        /// A workload by name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
        pub enum Workload {
            $(
                #[doc = concat!("The workload `", $name, "`.")]
                $workload,
            )*
        }

        impl Workload {
            /// All workloads.
            pub const ALL: &[Workload] = &[$( Workload::$workload, )*];

            /// The name on a command line.
            pub const fn name(self) -> &'static str {
                match self {
                    $( Workload::$workload => $name, )*
                }
            }

            pub(crate) fn split_keys(self) -> Vec<Bytes> {
                match self {
                    $( Workload::$workload => $module::split_keys(), )*
                }
            }

            pub(crate) async fn work(self, sim: Sim) -> CheckResult {
                match self {
                    $( Workload::$workload => $module::run(sim.clone()).await?, )*
                }
                settling::settle_all(&sim).await
            }
        }
    };
}

workloads! {
    Bank = bank, "bank";
    Mixed = mixed, "mixed";
    RawRegister = raw_register, "raw-register";
    Append = append, "append";
    WriteSkew = write_skew, "write-skew";
    Scans = scans, "scans";
    Queues = queues, "queues";
    PipelinedLoad = pipelined_load, "pipelined-load";
    ReplicaReads = replica_reads, "replica-reads";
    Gc = gc, "gc";
    Combined = combined, "combined";
    Admin = admin, "admin";
    TxnRegister = txn_register, "txn-register";
    Healing = healing, "healing";
    Feed = feed, "feed";
    Progress = progress, "progress";
    BusyKeys = busy_keys, "busy-keys";
    Serializable = serializable, "serializable";
    GroupCommit = group_commit, "group-commit";
    SickServer = sick_server, "sick-server";
    SideEffects = side_effects, "side-effects";
    SlowWork = slow_work, "slow-work";
    ExactlyOnce = exactly_once, "exactly-once";
}

/// The shortest time to live of locks in runs without faults, as a time and as a number of the
/// slowest messages. A lock that expires there was not merely removed or renewed a little late.
const FAULT_FREE_LOCK_TTL: (Duration, u32) = (Duration::from_secs(5), 20);
/// Longer than a commit goes on in the background without faults.
const CLEANUP_SECS_MAX: u32 = 120;

/// Writes keys in one transaction, before faults begin.
async fn write_first(sim: &Sim, pairs: impl IntoIterator<Item = (Key, Value)>) -> CheckResult {
    let mut client = RecordedClient::without_timeout(sim, 0);
    let txn = client.begin().await?;
    for (key, value) in pairs {
        txn.put(&key, value).await?;
    }
    txn.commit().await?;
    Ok(())
}

/// Resolves all locks once faults have ended, and again when every late message has arrived, which
/// may leave another one.
async fn resolve_twice(sim: &Sim, mut resolve: impl AsyncFnMut() -> CheckResult) -> CheckResult {
    resolve().await?;
    sim.late_messages_arrived().await;
    resolve().await
}

/// Resolves all locks in a range, as [`resolve_twice`] does.
async fn resolve_all_locks(
    sim: &Sim,
    auditor: &mut RecordedClient,
    range: &KeyRange,
) -> CheckResult {
    resolve_twice(sim, async || auditor.resolve_all_locks(range).await).await
}

/// Runs clients at the same time, under faults. They are numbered from 1.
async fn under_faults<F>(sim: &Sim, clients: u32, client: impl Fn(u32) -> F) -> CheckResult
where
    F: Future<Output = CheckResult> + Send + 'static,
{
    sim.start_faults();
    let clients: Vec<_> = (1..=clients)
        .map(|number| sim.spawn(client(number)))
        .collect();
    for client in clients {
        client.await?;
    }
    sim.stop_faults().await;
    match sim.is_fault_free() {
        true => owners_remove_all_locks(sim).await,
        false => Ok(()),
    }
}

/// Waits until the clients have removed the locks of their transactions, all of which have ended.
async fn owners_remove_all_locks(sim: &Sim) -> CheckResult {
    // A request that was given up may still take a lock.
    sim.sleep(sim.message_time_max() * 4).await;
    for _ in 0..CLEANUP_SECS_MAX {
        if sim.held_locks().is_empty() {
            break;
        }
        sim.sleep(Duration::from_secs(1)).await;
    }
    sim.held_locks().pop().map_or(Ok(()), |(key, start_ts)| {
        let detail = format!("transaction {start_ts} has ended and still locks {key:?}");
        Err(Violation::new("lock left without faults", detail))
    })
}

impl Workload {
    /// The run of a seed within limits, for [`try_run`](Workload::try_run). The seed draws the
    /// versions of the servers.
    pub fn simulation(self, seed: u64, limits: &RunLimits) -> SeededRun {
        self.simulation_on(None, seed, limits)
    }

    /// As [`simulation`](Workload::simulation). With a version, all servers have it and none is
    /// upgraded.
    pub fn simulation_on(
        self,
        version: Option<ServerVersion>,
        seed: u64,
        limits: &RunLimits,
    ) -> SeededRun {
        self.simulation_with(None, version, seed, limits)
    }

    /// As [`simulation_on`](Workload::simulation_on). `server_timing` says whether the seed draws
    /// the timing and the limits of real servers; `None` leaves that to the workload.
    pub fn simulation_with(
        self,
        server_timing: Option<bool>,
        version: Option<ServerVersion>,
        seed: u64,
        limits: &RunLimits,
    ) -> SeededRun {
        let timed = server_timing.map_or(String::new(), |it| format!(" --server-timing {it}"));
        let (run, pinned) = match version {
            Some(version) => (
                Simulation::seed(seed).server_version(version),
                format!(" --server-version {version}"),
            ),
            None => (Simulation::seed(seed).draw_all_versions(), String::new()),
        };
        let replay = format!(
            "cargo run --release -p tikv-tests --bin sim -- --seed {seed} --workload {self}{pinned}{timed}{limits}"
        );
        let limits = RunLimits {
            faults: self.survives(limits.faults),
            ..limits.clone()
        };
        let run = match seed % 10 == 2 {
            true => run.fault_free(),
            false => run,
        };
        let run = match self {
            Workload::Admin => admin::configure(run),
            Workload::Feed => feed::draw_cluster(run),
            Workload::Progress => run.fault_free().configure(progress::configure),
            Workload::SickServer => run.fault_free().configure(sick_server::configure),
            Workload::SideEffects => run.fault_free().configure(side_effects::configure),
            Workload::SlowWork => run.fault_free().configure(slow_work::configure),
            _ => run,
        };
        let (timing, run) = match (self, server_timing) {
            // These workloads judge calls by the time that the network needs for them.
            (_, Some(false)) | (Workload::SideEffects | Workload::SlowWork, _) => {
                (Timing::default(), run)
            }
            // The bounds of these workloads are multiples of the latency.
            (Workload::Progress | Workload::SickServer, _) => (Timing::full(run.config()), run),
            _ if seed % 10 == 6 => (
                Timing::draw(run.config()).with_fast_disks(),
                run.configure(|config| config.latency = Latency::NONE),
            ),
            _ => (Timing::draw(run.config()), run),
        };
        let run = run
            .timing(timing)
            .unpolled_futures(seed % 7 >= 5 && server_timing != Some(false))
            .limits(&limits)
            .without_tokio()
            .with_abrupt_gc()
            .rewriting_values(self != Workload::ExactlyOnce)
            .start_without_faults()
            .split_keys(self.split_keys())
            .configure(|config| self.configure(config, timing))
            .replay_command(replay);
        match self {
            Workload::Healing => healing::configure(run),
            _ => run,
        }
    }

    /// The faults that the workload can survive.
    fn survives(self, allowed: Faults) -> Faults {
        // The other workloads get their undetermined commits from short timeouts.
        let faults = allowed.without(Fault::UndeterminedCommit);
        match self {
            Workload::ExactlyOnce => allowed,
            // Competing transactions do not take the lock that guards a queue's items.
            Workload::Queues => faults.without(Fault::CompetingTxns),
            // The workload collects garbage by itself.
            Workload::Gc => faults.without(Fault::Gc),
            // The checks know every write and both safe points.
            Workload::Admin => faults.without(Fault::CompetingTxns).without(Fault::Gc),
            // Its transactions would be too old, which is no passing fault.
            Workload::Healing => faults.without(Fault::Gc),
            _ => faults,
        }
    }

    /// Changes what the seed drew, where a workload needs it.
    fn configure(self, config: &mut SimConfig, timing: Timing) {
        // No client can keep a lock alive that expires before a heartbeat is written.
        let heartbeat = config.latency.max + timing.write_max();
        config.managed_lock_ttl = config.managed_lock_ttl.max(heartbeat * 8);
        let rng = &mut SimRng::stream(config.seed, "client options");
        (config.indirect_routes, config.latches) = (rng.below(4) == 0, rng.below(8) == 0);
        if config.faults.faults() == Faults::none() {
            let (time, messages) = FAULT_FREE_LOCK_TTL;
            let shortest = time.max(config.latency.max * messages);
            config.managed_lock_ttl = config.managed_lock_ttl.max(shortest);
        }
        match self {
            Workload::Gc => gc::configure(config),
            Workload::Feed => feed::configure(config),
            Workload::GroupCommit => group_commit::configure(config),
            _ => {}
        }
    }

    /// Makes a run and all checks.
    ///
    /// # Errors
    ///
    /// The failure of the run.
    pub fn try_run(self, simulation: SeededRun) -> Result<Report, Box<Failure>> {
        simulation.try_run(async |sim| self.check(sim).await)
    }

    /// Runs the workload and all checks.
    pub(crate) async fn check(self, sim: Sim) -> CheckResult {
        // These workloads have outages of their own, in which locks expire.
        if !matches!(
            self,
            Workload::Progress | Workload::SickServer | Workload::SideEffects | Workload::SlowWork
        ) {
            sim.watch_lock_expiry();
        }
        sim.watch_reasons();
        healing::keep_survivors(&sim);
        self.work(sim.clone()).await?;
        sim.check_lock_expiry()?;
        healing::check_survivors(&sim).await
    }

    /// Makes the run of a seed within limits.
    ///
    /// # Errors
    ///
    /// The failure of the run.
    pub fn run(self, seed: u64, limits: &RunLimits) -> Result<Report, Box<Failure>> {
        self.try_run(self.simulation(seed, limits))
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Workload::ALL
            .iter()
            .copied()
            .find(|workload| workload.name() == name)
            .ok_or_else(|| format!("no workload is called {name:?}"))
    }
}
