//! One server has a fault that ends. Soon afterwards, each call of the old client succeeds, takes
//! as long as that of a new client, and goes to the same store.
//!
//! During the fault, a call that needs nothing from that server keeps its route, and waits for at
//! most one check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{join, join_all};

use super::world::{
    CallRecord, Caller, Client, NEAR_STORE, Operation, World, advance_safe_timestamps, key, millis,
};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::cluster::types::StoreId;
use crate::sim::state::faults::state::Sickness;
use crate::sim::{Sim, SimRng};

/// The time within which calls are as before, after a pause of at most a second.
const AFTER_SHORT_PAUSE: Duration = Duration::from_secs(3);
/// The same after any other fault. A store that was slow is avoided for a minute from the end of
/// the round of 10 s that has found it so.
const AFTER_LONG_FAULT: Duration = Duration::from_secs(75);
/// The time for which the calls are judged. It includes the end of such a round.
const JUDGED_FOR: Duration = Duration::from_secs(15);
/// The longest wait of a request for the check of a suspected store.
const CHECK_WAIT_MAX: Duration = Duration::from_millis(250);
/// The difference of two calls that take the same route.
const MARGIN: Duration = Duration::from_millis(8);

#[derive(Clone, Copy, Debug)]
struct PassingFault {
    server: Node,
    /// `None` for a process that stands still.
    sickness: Option<Sickness>,
    lasts: Duration,
}

impl PassingFault {
    fn draw(rng: &mut SimRng) -> Self {
        let store = Node::Store([NEAR_STORE, NEAR_STORE, 2, 3][rng.index(4)]);
        let sicknesses = [
            Sickness::ReadsHang,
            Sickness::Busy,
            Sickness::OnlyPings,
            Sickness::CutOff,
            Sickness::AppliesNothing,
        ];
        let long = millis(rng.log_uniform(1_000..=20_000));
        let short = millis([200, 500, 1_000, 1_000][rng.index(4)]);
        let (server, sickness, lasts) = match rng.below(10) {
            0..=4 => (store, None, short),
            5 => (Node::Pd(0), None, short),
            6 => (store, None, long),
            7 => (Node::Store(2), Some(Sickness::NoReadIndex), long),
            _ => (store, rng.choose(&sicknesses).copied(), long),
        };
        PassingFault {
            server,
            sickness,
            lasts,
        }
    }

    fn bound(self) -> Duration {
        if self.sickness.is_none() && self.lasts <= Duration::from_secs(1) {
            return AFTER_SHORT_PAUSE;
        }
        AFTER_LONG_FAULT
    }

    /// Whether the calls of a caller need nothing from the server.
    fn spares(self, caller: Caller, world: World) -> bool {
        let Node::Store(store) = self.server else {
            return false;
        };
        let is_leader = store == world.leader_of(caller.region);
        match caller.operation {
            Operation::StaleGet if self.sickness != Some(Sickness::NoReadIndex) => {
                store != NEAR_STORE
            }
            Operation::StaleGet | Operation::ReplicaGet(_) => store != NEAR_STORE && !is_leader,
            Operation::Get | Operation::Scan | Operation::Put | Operation::PreferLeaderGet => {
                !is_leader
            }
        }
    }

    async fn happen(self, sim: &Sim) {
        sim.log(|| format!("{self:?}"));
        let end = sim.now() + self.lasts;
        match self.sickness {
            None => sim.shared.lock().network.pause(self.server, end),
            Some(it) => drop(
                sim.shared
                    .lock()
                    .faults
                    .sick_servers
                    .insert(self.server, it),
            ),
        }
        sim.sleep(self.lasts).await;
        sim.shared.lock().faults.sick_servers.clear();
    }
}

/// The stores that have received the keys of calls.
type Destinations = Arc<Mutex<BTreeMap<Vec<u8>, BTreeSet<StoreId>>>>;

/// What the calls of a new client are like.
#[derive(Debug)]
struct Usual {
    took: Duration,
    stores: BTreeSet<StoreId>,
}

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    // A call at a distant PD may wait for the timestamps of other calls, so its time would vary.
    let world = World {
        pd_zone: 0,
        ..World::draw(rng)
    };
    let fault = PassingFault::draw(rng);
    world.build(sim).await?;
    let destinations = record_destinations(sim);
    let stores_of = |client: &Client, call: &CallRecord| {
        let suffix = format!("{}/{}", client.id, call.began.as_nanos());
        let key = key(call.caller.region, suffix).into_bytes();
        let all = destinations.lock().expect("no thread panics");
        all.get(&key).cloned().unwrap_or_default()
    };
    let ends_by = sim.now() + Duration::from_secs(60) + fault.lasts + fault.bound() + JUDGED_FOR;
    drop(sim.spawn(advance_safe_timestamps(sim.clone(), ends_by)));
    sim.sleep(Duration::from_secs(7)).await;

    // Each region has one caller. Its limit may be barely above what its calls need.
    let new_client = Client::warm(sim, world).await?;
    let mut callers = Vec::new();
    for region in rng.index(world.regions)..world.regions {
        let mut caller = Caller::patient(Operation::draw(rng, world, region), region);
        new_client.call(caller).await;
        let call = new_client.call(caller).await;
        call.result.clone().transpose()?;
        let usual = Usual {
            took: call.took,
            stores: stores_of(&new_client, &call),
        };
        caller.limit = usual.took + MARGIN + millis(rng.log_uniform(5..=5_000));
        caller.drops = rng.below(3) == 0;
        callers.push((caller, usual));
    }
    drop(new_client);

    let client = Client::warm(sim, world).await?;
    for (caller, _) in &callers {
        let first = Caller::patient(caller.operation, caller.region);
        client.call(first).await.result.transpose()?;
    }
    let begins_at = sim.now() + millis(rng.range(0..=12_000));
    let ends_at = begins_at + fault.lasts;
    let judged_from = ends_at + fault.bound();
    let tasks = callers.iter().map(|(caller, _)| {
        let delay = millis(rng.log_uniform(20..=400));
        let calls = client.clone();
        sim.spawn(calls.repeat(*caller, delay, judged_from + JUDGED_FOR))
    });
    let tasks: Vec<_> = tasks.collect();
    sim.sleep(begins_at.since(sim.now())).await;
    join(fault.happen(sim), hasty_calls(sim, &client, world, rng)).await;

    for ((caller, usual), calls) in callers.iter().zip(join_all(tasks).await) {
        let is_spared = fault.spares(*caller, world);
        let is_judged = |call: &&CallRecord| {
            call.began >= judged_from || (is_spared && (begins_at..ends_at).contains(&call.began))
        };
        for call in calls.iter().filter(is_judged) {
            let stores = stores_of(&client, call);
            // A call that fails at a healthy store, for lack of time, makes it suspected too.
            let may_wait = call.began < judged_from && caller.operation.needs_leader();
            let allowed = usual.took + MARGIN + CHECK_WAIT_MAX * u32::from(may_wait);
            let is_in_time = (call.is_ok() || caller.limit <= allowed) && call.took <= allowed;
            if is_in_time && (stores == usual.stores || !call.is_ok()) {
                continue;
            }
            let rule = if call.began < judged_from {
                "a fault harms a call that does not need its server"
            } else {
                "a fault does lasting harm"
            };
            let detail = format!(
                "{fault:?} has ended at {ends_at:?}; a new client has {usual:?}; \
                 the old one has used the stores {stores:?} for {call:?}"
            );
            return Err(Violation::new(rule, detail));
        }
    }
    Ok(())
}

/// In some runs, makes a few calls whose limits may be too short for any route.
async fn hasty_calls(sim: &Sim, client: &Client, world: World, rng: &mut SimRng) {
    for _ in 0..rng.below(4).saturating_sub(1) {
        let region = rng.index(world.regions);
        let caller = Caller {
            operation: Operation::draw(rng, world, region),
            region,
            limit: millis(rng.log_uniform(10..=100)),
            drops: rng.bool(),
        };
        sim.log(|| format!("{caller:?}"));
        client.call(caller).await;
    }
}

fn record_destinations(sim: &Sim) -> Destinations {
    let destinations = Destinations::default();
    let recorded = destinations.clone();
    sim.cluster().on_request(move |request| {
        let mut all = recorded.lock().expect("no thread panics");
        for key in request.keys() {
            all.entry(key.to_vec()).or_default().extend(request.store);
        }
        None
    });
    destinations
}
