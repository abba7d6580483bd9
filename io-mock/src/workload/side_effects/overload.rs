//! Conditions that last, and in which the client's checks find nothing: no leader or replica moves.

use std::time::Duration;

use futures_util::future::join_all;
use tikv_core::ProtocolConfig;

use super::cost;
use super::world::{Caller, Client, Operation, World, millis};
use crate::address_book::Node;
use crate::check::CheckResult;
use crate::sim::state::faults::state::Sickness;
use crate::sim::{Sim, SimRng};

/// All of 100 stores are slow or busy, and each has a caller.
pub(super) async fn of_stores(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let world = World {
        stores: 100,
        regions: 100 * rng.range(1..=3) as usize,
        distance: millis(rng.range(0..=2)),
        ..World::draw(rng)
    };
    world.build(sim).await?;
    let client = Client::warm(sim, world).await?;
    let sicknesses = [Sickness::Busy, Sickness::ReadsHang, Sickness::WritesHang];
    let sickness = sicknesses.get(rng.index(5)).copied();
    let delay = millis(rng.log_uniform(100..=5_000));
    sim.log(|| format!("all stores have {sickness:?}, or else a delay of {delay:?}"));
    let stores = sim.with_cluster(|cluster, _| Vec::from_iter(cluster.store_ids()));
    for store in stores.into_iter().map(Node::Store) {
        let mut state = sim.shared.lock();
        match sickness {
            Some(sickness) => drop(state.faults.sick_servers.insert(store, sickness)),
            None => state.network.delay_replies(store, delay),
        }
    }

    let mut time = sim.now()..sim.now() + Duration::from_secs(50);
    let mut caller = Caller {
        operation: Operation::of_leader(rng),
        region: 0,
        limit: millis(rng.log_uniform(60..=10_000)),
        drops: rng.bool(),
    };
    sim.log(|| format!("{caller:?}"));
    let tasks = (0..world.stores as usize).map(|region| {
        caller.region = region;
        let delay = millis(rng.range(1_000..=3_000));
        sim.spawn(client.clone().repeat(caller, delay, time.end))
    });
    join_all(Vec::from_iter(tasks)).await;
    sim.shared.lock().faults.sick_servers.clear();
    // The longest interval allows 13 lookups. A search also begins again after 4 s without a check.
    cost::check_trend(sim, client.id, time.clone(), 20)?;
    // A store that is slower than the timeout of a health check is lost from its first timeout
    // until a longer check passes. Meanwhile the calls themselves reload their regions.
    let liveness_timeout = ProtocolConfig::default().stores.liveness_timeout;
    if sickness.is_none() && delay + world.distance * 4 + millis(5) > liveness_timeout {
        time.start = time.start + liveness_timeout * 2 + delay * 3;
    }
    cost::check_pd(sim, client.id, time)
}

/// Reads of many regions prefer a zone that has no replicas.
pub(super) async fn without_preferred_replica(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let world = World {
        regions: rng.log_uniform(20..=300) as usize,
        distance: Duration::ZERO,
        is_raw: false,
        ..World::draw(rng)
    };
    world.build(sim).await?;
    let client = Client::warm(sim, world).await?;
    let time = sim.now()..sim.now() + Duration::from_secs(600);
    while sim.now() < time.end {
        for region in 0..world.regions {
            let caller = Caller::patient(Operation::ReplicaGet("elsewhere"), region);
            client.call(caller).await.result.transpose()?;
        }
        sim.sleep(Duration::from_secs(25)).await;
    }
    cost::check_trend(sim, client.id, time.clone(), 3)?;
    cost::check_pd(sim, client.id, time)
}
