//! New connections fail for ten minutes, as when DNS is down. Now and then a server stands still,
//! so that calls time out. The open connections keep working, and so must all other calls.

use std::time::Duration;

use futures_util::future::join_all;

use super::world::{Caller, Client, Operation, World, millis};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::sim::state::transport::network::Outage;
use crate::sim::{Sim, SimRng};

const LASTS: Duration = Duration::from_secs(600);
/// The time after a pause within which calls may still fail.
const RECOVERY: Duration = Duration::from_secs(3);

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let mut world = World::draw(rng);
    world.regions = 3;
    world.build(sim).await?;
    let client = Client::warm(sim, world).await?;
    // The driver does not replace a young connection.
    sim.sleep(Duration::from_secs(6)).await;
    let outage = [Outage::ConnectionRefused, Outage::Blackhole][rng.index(2)];
    sim.shared.lock().network.failing_connects = Some(outage);

    let end = sim.now() + LASTS;
    let tasks = (0..world.regions).map(|region| {
        let mut caller = Caller::patient(Operation::of_leader(rng), region);
        // A put takes three round trips, and each timestamp may wait for those of another call.
        caller.limit = world.distance * 10 + millis(rng.log_uniform(100..=5_000));
        sim.spawn(client.clone().repeat(caller, Duration::from_secs(2), end))
    });
    let tasks: Vec<_> = tasks.collect();
    let mut pauses = Vec::new();
    while sim.now() < end {
        let server = [Node::Pd(0), Node::Store(rng.range(1..=3))][rng.index(2)];
        let pause = sim.now()..sim.now() + millis(rng.log_uniform(300..=8_000));
        sim.log(|| format!("{server} stands still until {:?}", pause.end));
        sim.shared.lock().network.pause(server, pause.end);
        pauses.push(pause);
        sim.sleep(millis(rng.range(15_000..=90_000))).await;
    }
    let calls = join_all(tasks).await.concat();
    sim.shared.lock().network.failing_connects = None;

    for call in calls.iter().filter(|call| !call.is_ok()) {
        let ended = call.began + call.took;
        let mut pauses = pauses.iter();
        if !pauses.any(|pause| pause.start <= ended && call.began < pause.end + RECOVERY) {
            let detail = format!("new connections get {outage:?}; {call:?}");
            return Err(Violation::new("a call on an open connection fails", detail));
        }
    }
    Ok(())
}
