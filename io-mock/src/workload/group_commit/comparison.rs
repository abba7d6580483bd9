//! Runs the same calls without group commit and with it, and compares each call. With the option,
//! the trouble of one call must not make another fail, run alone or wait longer.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, join3};
use tikv_core::{Committed, Key, ProtocolConfig, Result, Transaction, TransactionClient, Update};

use super::caller_thread::CallerThread;
use crate::check::{CheckResult, Violation};
use crate::cluster::request_hook::Failure;
use crate::sim::Sim;
use crate::workload::recorded_client::RecordedClient;

/// With slower messages, the waits of the loads would exceed the limits of calls.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(250);
/// A group that fails, a key group that yields its turn, and one that commits in two phases.
const EXTRA_ROUND_TRIPS: u32 = 12;
/// The documented waits for other groups and for closures.
const EXTRA_TIME: Duration = Duration::from_millis(60);
/// The longest backoff at a busy store or a lock. Calls that meet one end at random times within
/// it.
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The attempts that `transact` may lose to groups that began before it had the turn.
const EXTRA_RUNS: u32 = 3;
/// The key of most calls, and the one in the other half after a split.
const BUSY_KEY: &str = "k";
const LAST_KEY: &str = "z";

/// The trouble that some calls of a load have or cause.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    /// Each closure takes this time.
    SlowClosures(Duration),
    /// The store is busy, and some calls time out.
    ShortTimeouts,
    /// Reads take so long that an update has time for only one, and writes are quick.
    SlowReads,
    /// Another transaction has locked the busy key.
    Lock { has_latches: bool },
    /// The region has split, and the half with the last key is silent.
    Split,
    /// `transact` competes with two callers that update its key without a break.
    Turns,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Put,
    Update,
    /// An update that writes nothing.
    Keep,
    /// So many updates in sequence.
    Updates(u32),
    Transact,
}

#[derive(Clone, Debug)]
struct PlannedCall {
    /// Whether it begins a few round trips after the others. Such calls are last in the plan.
    is_later: bool,
    key: String,
    action: Action,
    timeout: Option<Duration>,
}

#[derive(Debug)]
struct EndedCall {
    took: Duration,
    result: Result<Committed>,
    /// The number of times that its closure has run.
    runs: u32,
}

/// Whether the network of the run is fast enough for a comparison.
pub(super) fn is_possible(sim: &Sim) -> bool {
    // A simulated stream may allow only one request in flight, which a delayed one would block.
    !sim.config().batch_commands && round_trip(sim) <= ROUND_TRIP_MAX
}

pub(super) async fn run(sim: &Sim, number: u32) -> CheckResult {
    let rng = &mut sim.rng("comparison");
    let trouble = match rng.below(6) {
        // Its backoffs outlast the locks of commits, which is a violation in a run without faults.
        0 if !sim.is_fault_free() => Trouble::ShortTimeouts,
        1 => Trouble::SlowReads,
        2 => Trouble::Lock {
            has_latches: rng.bool(),
        },
        3 => Trouble::Split,
        4 => Trouble::Turns,
        _ => Trouble::SlowClosures(Duration::from_millis(rng.range(1..=3))),
    };
    let mut config = sim.client_config();
    if rng.below(3) == 0 {
        config.txn.one_pc = false;
        config.txn.async_commit = false;
    }
    if trouble == (Trouble::Lock { has_latches: true }) {
        config.txn.local_latches = 1_000.try_into().ok();
    }
    sim.log(|| format!("the calls are compared with {trouble:?}"));
    let calls = plan(trouble, round_trip(sim));
    let without = Load::new(sim, number, trouble, config.clone()).await?;
    let without = without.make_calls(&calls).await?;
    let mut with = Load::new(sim, number + 1, trouble, config).await?;
    with.client = with.client.with_group_commit();
    let with = with.make_calls(&calls).await?;
    for (call, ended) in calls.iter().zip(&with) {
        // Calls with the same key, action and timeout can end in any order.
        let is_alike = |other: &PlannedCall| {
            (&other.key, other.action, other.timeout) == (&call.key, call.action, call.timeout)
        };
        let alike = calls
            .iter()
            .zip(&without)
            .filter(|(other, _)| is_alike(other));
        let alike = Vec::from_iter(alike.map(|(_, ended)| ended));
        compare(
            call,
            ended,
            &alike,
            extra_time(call, trouble, round_trip(sim)),
        )?;
    }
    check_sharing(trouble, &calls, &with)
}

/// The longest time of a request that writes.
fn round_trip(sim: &Sim) -> Duration {
    sim.latency_max() + sim.message_time_max()
}

/// The time for which a lock is held, or a store is busy or silent.
fn trouble_time(round_trip: Duration) -> Duration {
    round_trip * EXTRA_ROUND_TRIPS * 3 + Duration::from_secs(1)
}

fn plan(trouble: Trouble, round_trip: Duration) -> Vec<PlannedCall> {
    let call = |key: &str, action| PlannedCall {
        is_later: false,
        key: key.into(),
        action,
        timeout: None,
    };
    let others = (0..8).map(|index| call(&format!("b{index}"), Action::Put));
    // The first two calls run alone, and make the others join groups.
    let mut calls = vec![call("a", Action::Put), call("aa", Action::Put)];
    match trouble {
        Trouble::SlowClosures(_) => calls.extend(vec![call(BUSY_KEY, Action::Update); 60]),
        Trouble::ShortTimeouts => {
            calls.extend(vec![call(BUSY_KEY, Action::Update); 24]);
            let hurried = others.chain(vec![call(BUSY_KEY, Action::Update); 8]);
            calls.extend(hurried.zip(0..).map(|(call, index)| PlannedCall {
                timeout: Some(round_trip * 8 + Duration::from_millis(40) * index),
                ..call
            }));
        }
        Trouble::Lock { .. } => {
            calls.extend(vec![call(BUSY_KEY, Action::Update); 2]);
            calls.extend(vec![call(BUSY_KEY, Action::Keep); 4]);
            calls.extend(others);
            // The first call waits for the lock by then, and has the latch.
            calls[0].key = BUSY_KEY.into();
            for call in &mut calls[1..] {
                call.is_later = true;
            }
        }
        Trouble::SlowReads => {
            calls.extend(others);
            calls.extend((0..8).map(|index| PlannedCall {
                timeout: Some(trouble_time(round_trip) * 3 / 2),
                ..call(&format!("c{index}"), Action::Update)
            }));
        }
        Trouble::Split => {
            calls.extend(others.map(|call| PlannedCall {
                timeout: Some(trouble_time(round_trip) * 4),
                ..call
            }));
            calls.push(call(LAST_KEY, Action::Put));
        }
        Trouble::Turns => {
            calls.extend(vec![call(BUSY_KEY, Action::Updates(40)); 2]);
            calls.push(call(BUSY_KEY, Action::Transact));
        }
    }
    calls
}

/// The time that a call may take longer with the option.
fn extra_time(call: &PlannedCall, trouble: Trouble, round_trip: Duration) -> Duration {
    let backs_off = match trouble {
        Trouble::ShortTimeouts => true,
        Trouble::Lock { .. } => call.key == BUSY_KEY && call.action != Action::Keep,
        Trouble::SlowClosures(_) | Trouble::SlowReads | Trouble::Split | Trouble::Turns => false,
    };
    let commits = match call.action {
        Action::Updates(count) => count,
        _ => 1,
    };
    (round_trip * EXTRA_ROUND_TRIPS + EXTRA_TIME) * commits + BACKOFF_MAX * u32::from(backs_off)
}

/// Compares a call with those that are `alike` without the option.
fn compare(
    call: &PlannedCall,
    ended: &EndedCall,
    alike: &[&EndedCall],
    extra_time: Duration,
) -> CheckResult {
    let slowest = alike
        .iter()
        .map(|other| other.took)
        .max()
        .unwrap_or_default();
    let most_runs = alike
        .iter()
        .map(|other| other.runs)
        .max()
        .unwrap_or_default();
    let rule = match &ended.result {
        Err(_) if alike.iter().all(|other| other.result.is_ok()) => "failed because of its group",
        Err(error) if !error.to_string().contains("server_is_busy") => "wrong cause of a timeout",
        Ok(_) if ended.took > slowest + extra_time => "delayed by its group",
        Ok(_) if call.action == Action::Transact && ended.runs > most_runs + EXTRA_RUNS => {
            "no turn beside groups"
        }
        _ => return Ok(()),
    };
    let without = format!("without the option at most {slowest:?} and {most_runs} runs");
    Err(Violation::new(
        rule,
        format!("{call:?}: {ended:?}; {without}"),
    ))
}

/// Checks that a crowd of updates has shared its commits.
fn check_sharing(trouble: Trouble, calls: &[PlannedCall], ended: &[EndedCall]) -> CheckResult {
    if !matches!(trouble, Trouble::SlowClosures(_) | Trouble::ShortTimeouts) {
        return Ok(());
    }
    let updates = calls
        .iter()
        .zip(ended)
        .filter(|(call, _)| call.action == Action::Update);
    let committed = Vec::from_iter(updates.filter_map(|(_, ended)| ended.result.as_ref().ok()));
    let commits = BTreeSet::from_iter(committed.iter().map(|committed| committed.commit_ts));
    if commits.len() > committed.len() / 2 {
        let detail = format!("{} updates have {} commits", committed.len(), commits.len());
        return Err(Violation::new("calls run alone because of others", detail));
    }
    Ok(())
}

/// One run of the calls, with a client and keys of its own.
struct Load<'a> {
    sim: &'a Sim,
    client: TransactionClient,
    prefix: String,
    trouble: Trouble,
    thread: CallerThread,
}

impl<'a> Load<'a> {
    async fn new(
        sim: &'a Sim,
        number: u32,
        trouble: Trouble,
        config: ProtocolConfig,
    ) -> Result<Self> {
        let mut recorded = RecordedClient::without_timeout(sim, number);
        recorded.tune(config);
        let client = recorded.client().await;
        let load = Load {
            sim,
            client,
            prefix: format!("compared/{number}/"),
            trouble,
            thread: CallerThread::new(sim),
        };
        // This loads the region and opens the connections.
        load.client.put(load.key("a"), "0").await?;
        Ok(load)
    }

    fn key(&self, name: &str) -> Key {
        Key::from(format!("{}{name}", self.prefix))
    }

    async fn make_calls(&self, calls: &[PlannedCall]) -> Result<Vec<EndedCall>> {
        let cluster = self.sim.cluster();
        let time = trouble_time(round_trip(self.sim));
        let mut holder = None;
        match self.trouble {
            Trouble::SlowClosures(_) | Trouble::Turns => {}
            Trouble::ShortTimeouts => cluster.on_request(|request| {
                (request.command == "Prewrite").then_some(Failure::ServerIsBusy)
            }),
            Trouble::SlowReads => cluster.on_request(move |request| {
                matches!(request.command, "Get" | "BatchGet").then_some(Failure::Delay(time))
            }),
            Trouble::Lock { .. } => {
                let txn = holder.insert(self.client.begin_pessimistic().await?);
                txn.lock_keys([self.key(BUSY_KEY)]).await?;
            }
            Trouble::Split => {
                cluster.split_at(self.key("m"));
                let silent = [self.key(LAST_KEY)];
                cluster.on_request(move |request| {
                    let is_silent = request.command == "Prewrite" && request.keys() == silent;
                    is_silent.then_some(Failure::Delay(time))
                });
            }
        }
        let end_trouble = async {
            self.sim.sleep(time).await;
            cluster.on_request(|_| None);
            match holder {
                Some(holder) => holder.rollback().await,
                None => Ok(()),
            }
        };
        let (first, later) = calls.split_at(calls.partition_point(|call| !call.is_later));
        let first = join_all(first.iter().map(|call| self.make_call(call)));
        // After one timer for all, they begin in one poll and join the same group.
        let later = async {
            self.sim.sleep(round_trip(self.sim) * 4).await;
            join_all(later.iter().map(|call| self.make_call(call))).await
        };
        let (mut ended, later, trouble_ended) = join3(first, later, end_trouble).await;
        ended.extend(later);
        trouble_ended.map(|()| ended)
    }

    async fn make_call(&self, call: &PlannedCall) -> EndedCall {
        let client = match call.timeout {
            Some(timeout) => self.client.with_timeout(timeout),
            None => self.client.clone(),
        };
        let began = self.sim.now();
        let runs = AtomicU32::new(0);
        let result = self.act(&client, call, &runs);
        EndedCall {
            result: self.thread.run(result).await,
            took: self.sim.now().since(began),
            runs: runs.load(Ordering::Relaxed),
        }
    }

    async fn act(
        &self,
        client: &TransactionClient,
        call: &PlannedCall,
        runs: &AtomicU32,
    ) -> Result<Committed> {
        let key = &self.key(&call.key);
        let change = |_| {
            runs.fetch_add(1, Ordering::Relaxed);
            if let Trouble::SlowClosures(time) = self.trouble {
                self.thread.compute(time);
            }
            match call.action {
                Action::Keep => Update::Keep,
                _ => Update::put("1"),
            }
        };
        match call.action {
            Action::Put => client.put(key, "2").await,
            Action::Update | Action::Keep => Ok(client.update(key, change).await?.committed),
            Action::Updates(count) => {
                for _ in 0..count {
                    client.update(key, change).await?;
                }
                Ok(Committed::default())
            }
            Action::Transact => {
                // With two reads it is slower than each group, and only wins in its turn.
                let body = |txn: Transaction| async move {
                    runs.fetch_add(1, Ordering::Relaxed);
                    txn.get(self.key("a")).await?;
                    txn.get(key).await?;
                    txn.put(key, "3").await
                };
                client.transact(body).await?;
                Ok(Committed::default())
            }
        }
    }
}
