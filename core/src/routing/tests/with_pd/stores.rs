//! The addresses, labels, liveness and health of stores.

use super::*;
use crate::base::Random;
use crate::replica::{Selector, SelectorOptions};
use crate::routing::ResolveState::{Resolved, Tombstone, Unresolved};

/// A client that has not heard of stores 1 and 2, the stores of its cluster.
fn with_unknown_stores() -> World {
    let world = World::new(0);
    (1..=2).for_each(|id| world.servers().add_store(id));
    world
}

fn resolve(world: &World, id: u64) -> Option<String> {
    let stores = &world.cluster.stores;
    let endpoint = world.call(async |_, call| stores.endpoint(call, id).await);
    Some(endpoint.ok()?.address().to_string())
}

fn recheck(world: &World, store: &StoreEntry) {
    assert!(store.mark_need_check());
    world.call(async |_, call| world.cluster.stores.recheck_later(call.io()));
    world.sleep(1);
}

/// Stops store 1, and lets a health check find that out.
fn lose_first_store(world: &World) -> Arc<StoreEntry> {
    let stores = &world.cluster.stores;
    let store = world.store(1);
    assert_eq!(store.resolve_state(), Resolved);
    assert_eq!(store.liveness(), Liveness::Reachable);
    world.servers().stopped.insert(1);
    world.call(async |_, call| stores.probe(call.io(), &store).await);
    assert_eq!(store.liveness(), Liveness::Unreachable);
    store
}

/// Starts store 1 again. It is found before PD lists all stores.
fn assert_recovers(world: &World, store: &Arc<StoreEntry>) {
    world.servers().stopped.clear();
    world.sleep(4_000);
    assert!(Arc::ptr_eq(store, &world.store(1)));
    assert_eq!(store.resolve_state(), Resolved);
    assert_eq!(store.liveness(), Liveness::Reachable);
}

/// (client-go: `TestStoreLabels`)
#[test]
fn store_labels() {
    let world = with_unknown_stores();
    for id in [1, 2] {
        world.servers().label(id, "id", &id.to_string());
        assert!(resolve(&world, id).is_some());
        let wanted = [label("id", &id.to_string())];
        let mut stores = world.cluster.stores.table.tikv_stores();
        stores.retain(|store| store.has_labels(&wanted));
        assert_eq!((stores.len(), stores[0].id()), (1, id));
        assert_eq!(stores[0].meta().labels, wanted);
    }
}

/// (client-go: `TestLabelSelectorTiKVPeer`)
#[test]
fn label_selector_tikv_peer() {
    let world = World::new(3);
    for (store, zone) in [(1, "dc-1"), (2, "dc-2"), (3, "dc-1")] {
        world.servers().label(store, "zone", zone);
    }
    let world = world.fresh();
    for (replicas, zone, store) in [
        (ReplicaRead::Mixed, "dc-1", 1),
        (ReplicaRead::Mixed, "dc-2", 2),
        (ReplicaRead::Follower, "dc-1", 3),
        (ReplicaRead::Mixed, "dc-3", 1),
    ] {
        let read = || {
            world
                .get("a")
                .replica_read(replicas)
                .labels([("zone", zone)])
        };
        assert_eq!(world.targets(read), [store], "{replicas:?} {zone}");
    }
    // The API refuses labels for a leader read, and the selector ignores them.
    let region = world.locate("a");
    let random = Random::new(7);
    let options = SelectorOptions {
        labels: &[label("zone", "dc-2")],
        ..Default::default()
    };
    let target = Selector::new(&region, options, &random).next(world.now());
    assert_eq!(target.unwrap().store.id(), 1);
}

/// (client-go: `TestResolveStateTransition`)
#[test]
fn resolve_state_transition() {
    let world = with_unknown_stores();
    for id in [1, 2] {
        assert_eq!(world.store(id).resolve_state(), Unresolved);
        assert_eq!(resolve(&world, id), Some(format!("store:{id}")));
        assert_eq!(world.store(id).resolve_state(), Resolved);
    }
    let store = world.store(1);
    recheck(&world, &store);
    assert_eq!(store.resolve_state(), Resolved);

    world.servers().store(1).address = "moved:1".into();
    world.servers().label(1, "k", "v");
    recheck(&world, &store);
    assert!(Arc::ptr_eq(&store, &world.store(1)));
    assert_eq!(store.resolve_state(), Resolved);
    assert_eq!(store.address(), Some("moved:1".into()));
    assert!(store.has_labels(&[label("k", "v")]));

    let removals: [fn(&mut Servers); 2] = [
        |servers| servers.store(1).set_state(metapb::StoreState::Tombstone),
        |servers| drop(servers.stores.remove(&1)),
    ];
    for remove in removals {
        let known = World::new(2);
        remove(&mut known.servers());
        recheck(&known, &known.store(1));
        assert_eq!(known.store(1).resolve_state(), Tombstone);
        let unknown = known.fresh();
        assert_eq!(unknown.store(1).resolve_state(), Unresolved);
        for _ in 0..2 {
            assert_eq!(resolve(&unknown, 1), None);
            assert_eq!(unknown.store(1).resolve_state(), Tombstone);
        }
    }
}

/// (client-go: `TestHealthCheckWithAddressChange`)
#[test]
fn health_check_with_address_change() {
    let world = World::new(2);
    world.locate("a");
    let store = lose_first_store(&world);
    world.servers().store(1).address = "moved:1".into();
    assert_recovers(&world, &store);
    assert_eq!(store.address(), Some("moved:1".into()));
    assert_eq!(world.read("a", ReplicaRead::Leader), [1]);
}

/// A store whose labels change while it is unreachable is still probed. (client-go:
/// `TestIssue1401`)
#[test]
fn issue_1401() {
    let world = World::new(2);
    world.locate("a");
    world.servers().label(1, "host", "h1");
    let store = lose_first_store(&world);
    recheck(&world, &store);
    assert!(store.has_labels(&[label("host", "h1")]));
    assert_recovers(&world, &store);
}

/// A request that began before the restart sees it. (client-go: `TestStoreRestartWithNewLabels`)
#[test]
fn store_restart_with_new_labels() {
    let world = World::new(2);
    let region = world.locate("a");
    let random = Random::new(7);
    let store = lose_first_store(&world);
    let mut selector = Selector::new(&region, SelectorOptions::default(), &random);
    assert!(Arc::ptr_eq(&selector.region().peers()[0].store, &store));
    world.servers().label(1, "zone", "zone1");
    recheck(&world, &store);
    assert_recovers(&world, &store);
    let target = selector.next(world.now()).unwrap();
    assert!(Arc::ptr_eq(target.store, &store));
    assert!(target.store.has_labels(&[label("zone", "zone1")]));
}

/// A score shows in how long the store counts as slow: 100 for a minute, 90 for half of it.
/// (client-go: `TestRegionCacheHandleHealthStatus`)
#[test]
fn region_cache_handle_health_status() {
    let world = World::new(2);
    world.locate("k");
    let slow_for = |id| {
        let store = world.store(id);
        let is_over = |secs: &u64| {
            let then = world.now() + Duration::from_secs(*secs);
            !store.health().is_slow(then)
        };
        (0..100).find(is_over).unwrap()
    };
    assert_eq!(slow_for(1), 0);
    let endpoint = world.store(1).endpoint().unwrap();
    // The second report comes too soon.
    for (after_ms, score, secs) in [(0, 100, 60), (0, 90, 60), (1_000, 90, 30), (1_000, 50, 0)] {
        world.sleep(after_ms);
        endpoint
            .health()
            .on(crate::health::Signal::Score(score), world.now());
        assert_eq!([slow_for(1), slow_for(2)], [secs, 0], "{score}");
    }
}
