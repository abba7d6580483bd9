//! The calls that the other workloads do not make: raw calls with TTLs, range deletions, splits,
//! lock inspection, requests by `send`, and the calls to PD. Each result is compared with what the
//! cluster holds.
//!
//! Each client changes only its own keys, one call at a time. Most runs have two keyspaces with the
//! same keys, of which one must stay untouched. Most clients have a small `stores.max_in_flight`,
//! which no call may exceed.
//!
//! In half of the runs, the clients have other options than the defaults, and metrics. Half of
//! their tasks are then about options.
//!
//! The checks have these exceptions:
//!
//! - A repeated request to PD or a merge can undo the effect of a call. So the removal of a barrier
//!   or a resource group, the renewal of a left barrier and the scattering of a region are checked
//!   only without faults, and the bounds of a split only without merges.
//! - The prewrites of a failed or dropped commit may go on in the background, so later calls of
//!   that client may fail with `TooManyRequests`.
//! - After the faults, a task may still fail three times. A call may take `DESTROY_TIMEOUT` longer
//!   than in other workloads, since a request of `unsafe_destroy_range` may be lost.
//!
//! | module | contents |
//! |---|---|
//! | `data` | the keys, and the check that nothing else was deleted |
//! | `client` | a client's connections, and the errors that its calls may return |
//! | `raw`, `snapshots`, `deletions`, `locks`, `regions`, `pd` | the calls |
//! | `options`, `coprocessor`, `backoff`, `limits` | the calls with options, or small limits |

mod backoff;
mod client;
mod coprocessor;
mod data;
mod deletions;
mod limits;
mod locks;
mod options;
mod pd;
mod raw;
mod regions;
mod snapshots;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::Result;

use self::client::Admin;
use self::data::{CLIENTS_MAX, Data, Layout};
use super::under_faults;
use crate::check::{CheckResult, Violation};
use crate::sim::{SeededRun, Sim};

/// How many tasks each client does once faults have ended.
const TASKS_AFTER_FAULTS: u32 = 4;
/// How often such a task may fail: some calls send their request once, to an address that may be
/// outdated.
const ATTEMPTS_MAX: u32 = 4;
const RETRY: Duration = Duration::from_secs(10);
/// How long the client waits for a store to destroy a range.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(300);

/// The clients split the regions themselves.
pub(super) fn split_keys() -> Vec<Bytes> {
    Vec::new()
}

/// Creates the keyspaces that the seed draws, and makes time for a lost request of
/// `unsafe_destroy_range`.
pub(super) fn configure(run: SeededRun) -> SeededRun {
    let run = run.configure(|config| config.call_deadline_after_faults += DESTROY_TIMEOUT);
    let run = run.coprocessor_plugin(coprocessor::Plugin);
    match Layout::of(run.config().seed) {
        Layout::Keyspaces => run.keyspace(data::OWN).keyspace(data::OTHER),
        Layout::OnlyRaw | Layout::OnlyTransactions => run,
    }
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("admin");
    let clients = sim.limit_clients(rng.range(1..=CLIENTS_MAX.into()) as u32);
    let tasks = sim.limit_operations(rng.log_uniform(10..=60));
    let data = Arc::new(Data::write(&sim).await?);
    under_faults(&sim, clients, |number| {
        work(Admin::new(&data, number), tasks)
    })
    .await?;

    if data.layout.has_transactions() {
        // The last task erases the records of all commits.
        super::settling::settle_all(&sim).await?;
        let mut admin = Admin::new(&data, 0);
        must_succeed(&mut admin, Task::DestroyKeyspace).await?;
    }
    sim.check().protocol_checks()?;
    data.check_kept()?;
    data.check_raw_writes()
}

async fn work(mut admin: Admin, tasks: u64) -> CheckResult {
    let sim = admin.sim.clone();
    for _ in 0..tasks {
        let task = Task::draw(&mut admin);
        // A task may fail; the next one tries something else.
        if let Some(Err(error)) = sim.maybe_cancel(task.run(&mut admin)).await {
            admin.check_error(task, &error);
        }
        let pause = Duration::ZERO..=Duration::from_millis(300);
        sim.sleep(admin.rng.duration(pause)).await;
    }
    sim.faults_ended().await;
    for _ in 0..TASKS_AFTER_FAULTS {
        let task = Task::draw(&mut admin);
        must_succeed(&mut admin, task).await?;
    }
    match admin.data.layout.has_transactions() {
        true => must_succeed(&mut admin, Task::RemoveLocks).await,
        false => Ok(()),
    }
}

/// Does a task without a timeout, after faults have ended.
async fn must_succeed(admin: &mut Admin, task: Task) -> CheckResult {
    admin.timeout = None;
    let mut attempts = match admin.sim.is_fault_free() {
        true => 1,
        false => ATTEMPTS_MAX,
    };
    while let Err(error) = task.run(admin).await {
        admin.check_error(task, &error);
        attempts -= 1;
        if attempts == 0 {
            let detail = format!("{task:?} of client {} fails: {error}", admin.number);
            return Err(Violation::new("not live after faults ended", detail));
        }
        admin.sim.sleep(RETRY).await;
    }
    Ok(())
}

/// A few calls with their checks.
#[derive(Clone, Copy, Debug)]
enum Task {
    RawWrite,
    RawRead,
    Read,
    Send,
    Commit,
    DeleteRange,
    DestroyWithoutKeyspace,
    DestroyKeyspace,
    InspectLocks,
    RemoveLocks,
    Locate,
    Split,
    Pd,
    Timestamps,
    Barrier,
    Reconnect,
    RawOptions,
    ReadOptions,
    CommitOptions,
    RawCoprocessor,
    Coprocessor,
    CoprocessorStream,
    Tiflash,
    ExceedSizes,
    ExceedQueues,
    NextGeneration,
    BackOff,
}

impl Task {
    fn draw(admin: &mut Admin) -> Self {
        let layout = admin.data.layout;
        loop {
            let (task, is_possible) = match admin.rng.below(if admin.is_tuned { 48 } else { 24 }) {
                0..6 => (Task::RawWrite, layout.has_raw()),
                6..11 => (Task::RawRead, layout.has_raw()),
                11 | 12 => (Task::Read, layout.has_transactions()),
                13 => (Task::Send, layout.has_transactions()),
                14 => (Task::Commit, layout.has_transactions()),
                15 => (Task::DeleteRange, layout.has_transactions()),
                16 => (Task::DestroyWithoutKeyspace, layout == Layout::Keyspaces),
                17 => (Task::InspectLocks, layout.has_transactions()),
                18 => (Task::Timestamps, layout.has_transactions()),
                19 => (Task::Barrier, layout.has_transactions()),
                20 => (Task::Locate, true),
                21 => (Task::Split, true),
                22 => (Task::Pd, true),
                23 => (Task::Reconnect, true),
                24 | 25 => (Task::RawOptions, layout.has_raw()),
                26..29 => (Task::RawCoprocessor, layout.has_raw()),
                29..33 => (Task::ReadOptions, layout.has_transactions()),
                33..36 => (Task::CommitOptions, layout.has_transactions()),
                36..39 => (Task::Coprocessor, layout.has_transactions()),
                39 => (Task::Tiflash, layout.has_transactions()),
                40 => (Task::ExceedSizes, layout.has_transactions()),
                41..44 => (Task::ExceedQueues, layout.has_transactions()),
                44 => (Task::NextGeneration, layout.has_transactions()),
                45 => (Task::CoprocessorStream, layout.has_transactions()),
                46 => (Task::BackOff, layout.has_transactions()),
                _ => (Task::InspectLocks, layout.has_transactions()),
            };
            if is_possible {
                return task;
            }
        }
    }

    async fn run(self, admin: &mut Admin) -> Result<()> {
        admin.round += 1;
        let number = admin.number;
        admin.sim.log(|| format!("client {number} begins {self:?}"));
        match self {
            Task::RawWrite => raw::write(admin).await,
            Task::RawRead => raw::read(admin).await,
            Task::Read => snapshots::read(admin).await,
            Task::Send => snapshots::send(admin).await,
            Task::Commit => snapshots::commit_and_read(admin).await,
            Task::DeleteRange => deletions::delete_range(admin).await,
            Task::DestroyWithoutKeyspace => deletions::destroy_without_keyspace(admin).await,
            Task::DestroyKeyspace => deletions::destroy_keyspace(admin).await,
            Task::InspectLocks => locks::inspect(admin).await,
            Task::RemoveLocks => locks::remove_all(admin).await,
            Task::Locate => regions::locate(admin).await,
            Task::Split => regions::split(admin).await,
            Task::Pd => pd::manage(admin).await,
            Task::Timestamps => pd::timestamps(admin).await,
            Task::Barrier => pd::barrier(admin).await,
            Task::Reconnect => admin.reconnect().await,
            Task::RawOptions => Box::pin(options::read_raw(admin)).await,
            Task::ReadOptions => Box::pin(options::read(admin)).await,
            Task::CommitOptions => Box::pin(options::commit(admin)).await,
            Task::RawCoprocessor => Box::pin(coprocessor::raw(admin)).await,
            Task::Coprocessor => Box::pin(coprocessor::list(admin)).await,
            Task::CoprocessorStream => Box::pin(coprocessor::stream(admin)).await,
            Task::BackOff => Box::pin(backoff::wait(admin)).await,
            Task::Tiflash => Box::pin(coprocessor::to_tiflash(admin)).await,
            Task::ExceedSizes => Box::pin(limits::exceed_sizes(admin)).await,
            Task::ExceedQueues => Box::pin(limits::exceed_queues(admin)).await,
            Task::NextGeneration => Box::pin(limits::next_generation(admin)).await,
        }
    }
}
