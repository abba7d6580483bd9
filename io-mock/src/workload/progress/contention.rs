//! Callers that make one call after the other: on a healthy cluster, and then beside a server in
//! trouble. A phase lasts until the slowest caller has made its calls, while the others go on.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{Error, Result, TransactionClient};

use super::operation::{BUSY_KEY, Handles, OTHER_KEY, Operation};
use super::situation::{Disturbance, Group, Situation};
use super::{leader_of, transaction_time};
use crate::address_book::Node;
use crate::check::progress::{Outcome, Trouble};
use crate::check::{CheckResult, Violation};
use crate::sim::state::transport::network::Outage;
use crate::sim::{Sim, SimRng};

/// The calls of each caller in a phase. The first one may have begun before it.
const CALLS_MIN: u32 = 2;
/// The interval at which pending calls are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The default of `lock_timeout`, which may end a call before its timeout.
const LOCK_TIMEOUT: Duration = Duration::from_secs(50);

/// The state that the tasks of a run share.
struct Run {
    situation: Situation,
    callers: Vec<Caller>,
    trouble: Option<Trouble>,
    is_ending: bool,
    violation: Option<Violation>,
}

struct Caller {
    group: Group,
    /// The start of its pending call.
    began: Option<Instant>,
    /// The number of its calls that have ended in this phase.
    calls: u32,
}

impl Run {
    /// Checks the call of a caller, which is pending if it has no result.
    fn check(&mut self, number: usize, now: Instant, result: Option<Result<()>>) {
        let Caller {
            group,
            began: Some(began),
            ..
        } = self.callers[number]
        else {
            return;
        };
        let (mut call, took) = (self.situation.call(&group, began), now.since(began));
        if matches!(group.operation, Operation::Pessimistic { .. })
            && matches!(result, Some(Err(Error::Locked(_))))
            && took >= LOCK_TIMEOUT
        {
            call.timeout = None;
        }
        let outcome = match result {
            None => Outcome::Pending,
            Some(Ok(())) => Outcome::Succeeded,
            Some(Err(_)) => Outcome::Failed,
        };
        if let Some(rule) = call.violated_rule(outcome, now, self.trouble) {
            let error = result.and_then(Result::err).map(|it| format!(" ({it})"));
            let detail = format!(
                "{:?} of client {} from {} ms: {outcome:?} after {took:?}{}\n  {:?}",
                group.operation,
                group.client,
                began.as_millis(),
                error.unwrap_or_default(),
                self.situation,
            );
            self.violation.get_or_insert(Violation::new(rule, detail));
        }
    }
}

pub(super) async fn run(sim: &Sim, clients: &[TransactionClient], rng: &mut SimRng) -> CheckResult {
    let situation = Situation::draw(rng, clients.len(), transaction_time(sim));
    sim.log(|| format!("{situation:?}"));
    let version = clients[0].current_timestamp().await?;
    // The age of the snapshots.
    sim.sleep(Duration::from_secs(rng.range(0..=120))).await;
    let (groups, disturbance) = (situation.groups.clone(), situation.disturbance);
    let run = Arc::new(Mutex::new(Run {
        situation,
        callers: Vec::new(),
        trouble: None,
        is_ending: false,
        violation: None,
    }));
    let groups = groups
        .into_iter()
        .flat_map(|it| vec![it; it.callers as usize]);
    for (number, group) in groups.enumerate() {
        let client = &clients[group.client];
        let handles = Handles {
            sim: sim.clone(),
            client: group
                .timeout
                .map_or(client.clone(), |it| client.with_timeout(it)),
            snapshot: client.snapshot_at(version),
            number,
        };
        lock(&run).callers.push(Caller {
            group,
            began: None,
            calls: 0,
        });
        sim.spawn(keep_calling(run.clone(), group, handles));
    }

    check_until(sim, &run, |_, caller| caller.calls >= CALLS_MIN).await?;
    if let Some(disturbance) = disturbance {
        let began = sim.now();
        lock(&run).callers.iter_mut().for_each(|it| it.calls = 0);
        lock(&run).trouble = Some(Trouble { began, ended: None });
        set_disturbance(sim, disturbance, true);
        let is_done = |situation: &Situation, caller: &Caller| match disturbance.outage() {
            Some(outage) => sim.now() >= began + outage,
            None => caller.calls >= CALLS_MIN || situation.is_blocked(&caller.group),
        };
        check_until(sim, &run, is_done).await?;
        set_disturbance(sim, disturbance, false);
        let ended = Some(sim.now());
        lock(&run).trouble = Some(Trouble { began, ended });
    }
    lock(&run).is_ending = true;
    check_until(sim, &run, |_, caller| caller.began.is_none()).await
}

async fn keep_calling(run: Arc<Mutex<Run>>, group: Group, handles: Handles) {
    let (sim, number) = (&handles.sim, handles.number);
    let mut rng = sim.rng(&format!("caller {number}"));
    sim.sleep(rng.duration(Duration::ZERO..=CHECK_INTERVAL))
        .await;
    while !lock(&run).is_ending {
        lock(&run).callers[number].began = Some(sim.now());
        let result = group.operation.run(&handles).await;
        let pause = match result {
            Ok(()) => rng.duration_with_mean(group.pause),
            // A call that fails at once would keep time from passing.
            Err(_) => CHECK_INTERVAL,
        };
        {
            let mut run = lock(&run);
            run.check(number, sim.now(), Some(result));
            let caller = &mut run.callers[number];
            (caller.began, caller.calls) = (None, caller.calls + 1);
        }
        sim.sleep(pause).await;
    }
}

/// Checks the pending calls until all callers are done.
async fn check_until(
    sim: &Sim,
    run: &Mutex<Run>,
    is_done: impl Fn(&Situation, &Caller) -> bool,
) -> CheckResult {
    loop {
        sim.sleep(CHECK_INTERVAL).await;
        let (now, mut run) = (sim.now(), lock(run));
        for number in 0..run.callers.len() {
            run.check(number, now, None);
        }
        if let Some(violation) = run.violation.take() {
            return Err(violation);
        }
        if run.callers.iter().all(|it| is_done(&run.situation, it)) {
            return Ok(());
        }
    }
}

fn set_disturbance(sim: &Sim, disturbance: Disturbance, is_on: bool) {
    sim.log(|| format!("{disturbance:?}: {is_on}"));
    let [busy, other] = [BUSY_KEY, OTHER_KEY].map(|key| leader_of(sim, key));
    let mut state = sim.shared.lock();
    match (disturbance, is_on) {
        (Disturbance::OtherStoreStalls, true) => state.stall(other),
        (Disturbance::OtherStoreStalls, false) => state.end_stall(other),
        (Disturbance::OtherStoreHangs, true) => {
            state.take_down(Node::Store(other), Outage::Blackhole)
        }
        (Disturbance::OtherStoreHangs, false) => state.bring_up(Node::Store(other)),
        (Disturbance::SlowEtcd(time), _) => {
            state.faults.pd.slow_etcd = is_on.then_some((Instant::FAR_FUTURE, time));
        }
        (Disturbance::StoreStalls(_), true) => state.stall(busy),
        (Disturbance::StoreStalls(_), false) => state.end_stall(busy),
        (Disturbance::PdRestarts(_), true) => {
            for member in 0..state.cluster.pd().members().len() {
                state.take_down(Node::Pd(member), Outage::ConnectionRefused);
            }
        }
        (Disturbance::PdRestarts(_), false) => state.start_pd(),
    }
}

fn lock(run: &Mutex<Run>) -> MutexGuard<'_, Run> {
    run.lock().unwrap_or_else(PoisonError::into_inner)
}
