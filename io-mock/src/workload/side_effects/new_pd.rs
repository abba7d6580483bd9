//! All members of PD are replaced, with the overlap that the book asks for. Meanwhile a caller drops
//! calls that wait for PD's distant leader.

use std::time::Duration;

use futures_util::future::join;

use super::world::{Caller, Client, Operation, World, millis};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::sim::state::transport::network::Outage;
use crate::sim::{Sim, SimRng};

/// The time within which a client in use learns of new members.
const OVERLAP: Duration = Duration::from_secs(30);

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let world = World {
        distance: millis(rng.range(30..=100)),
        pd_zone: 1,
        is_raw: false,
        ..World::draw(rng)
    };
    world.build(sim).await?;
    let client = Client::warm(sim, world).await?;
    let patient = Caller::patient(Operation::Put, 0);
    let hasty = Caller {
        limit: millis(rng.range(20..=120)),
        drops: true,
        ..patient
    };

    // The followers move first. The leader is then the only member that the client can reach.
    for member in [1, 2] {
        let mut state = sim.shared.lock();
        let url = format!("http://new-pd{member}:2379");
        state.cluster.pd_mut().set_client_urls(member, vec![url]);
        state.refresh_addresses();
        state.reset_node(Node::Pd(member));
    }
    let end = sim.now() + OVERLAP + millis(rng.range(0..=60_000));
    let delay = millis(rng.log_uniform(200..=20_000));
    let dropped = client.clone().repeat(hasty, delay, end);
    join(dropped, client.clone().repeat(patient, millis(1_000), end)).await;
    sim.shared
        .lock()
        .take_down(Node::Pd(0), Outage::ConnectionRefused);
    sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(1)));

    let call = client.call(patient).await;
    sim.shared.lock().bring_up(Node::Pd(0));
    if call.is_ok() {
        return Ok(());
    }
    let detail = format!("{hasty:?} has called every {delay:?}; {call:?}");
    Err(Violation::new("the client has lost PD", detail))
}
