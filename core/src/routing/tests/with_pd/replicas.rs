//! The stores that reads go to, after new leaders, failed requests and changes of the peers.
//!
//! client-go's tests report a failure to the cache, which moves on to the next peer. Here a request
//! fails, and moves on if the health check fails, too. Equal replicas are drawn at random.

use super::*;
use crate::ReplicaRead::{Follower, Leader, Mixed};

/// Reads `a` from the leader while the first attempts fail. Returns the store of each attempt.
fn read_with(world: &World, faults: impl IntoIterator<Item = Fault>) -> Vec<u64> {
    world.servers().faults.extend(faults);
    world.read("a", Leader)
}

/// Three stores, of which the first leads.
fn three_replicas() -> World {
    let world = World::new(3);
    assert_eq!(stores_of(&world.locate("a")), [1, 2, 3]);
    world.assert_roles("a", 1, &[2, 3]);
    world
}

/// Starts the stopped stores, sets the leader in PD, and waits for their health checks to pass.
fn recover(world: &World, leader: u64) {
    world.servers().stopped.clear();
    world.servers().region(1).leader = Some(leader);
    for ms in [2_000, 20_000, 1] {
        world.sleep(ms);
        world.read("a", Follower);
    }
}

/// The other one of stores 2 and 3.
fn other(store: u64) -> u64 {
    5 - store
}

/// (client-go: `TestUpdateLeader`)
#[test]
fn update_leader() {
    let world = World::new(2);
    assert_eq!(read_with(&world, [Fault::not_leader(Some(2))]), [1, 2]);
    assert_eq!([world.locate("a").id(), world.locate_end("z").id()], [1, 1]);
    world.assert_roles("a", 2, &[1]);
    world.assert_roles("z", 2, &[1]);
    assert_eq!(world.lookups(), 1);

    let world = three_replicas();
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        assert_eq!(read_with(&world, [Fault::not_leader(Some(to))]), [from, to]);
        assert_eq!(leader(&world.locate("a")), Some(peer(1, to)));
    }
}

/// The new leader is a peer that the cached region lacks. (client-go: `TestUpdateLeader2`)
#[test]
fn update_leader2() {
    let world = World::new(2);
    world.locate("a");
    world.servers().add_store(3);
    // The region is loaded again, and PD still names the old leader.
    assert_eq!(read_with(&world, [Fault::not_leader(Some(3))]), [1, 1]);
    assert_eq!((world.locate("a").id(), world.lookups()), (1, 2));
    world.assert_roles("a", 1, &[2, 3]);
    world.servers().region(1).leader = Some(3);
    assert_eq!(read_with(&world, [Fault::not_leader(Some(3))]), [1, 3]);
    assert_eq!((world.locate("a").id(), world.lookups()), (1, 2));
    world.assert_roles("a", 3, &[1, 2]);
}

/// The leader that a store names has been removed since. (client-go: `TestUpdateLeader3`)
#[test]
fn update_leader3() {
    let world = World::new(2);
    world.locate("a");
    world.servers().stores.remove(&2);
    world.servers().add_store(3);
    world.servers().region(1).leader = Some(3);
    assert_eq!(read_with(&world, [Fault::not_leader(Some(2))]), [1, 2, 3]);
    world.sleep(200);
    assert_eq!(world.store(2).resolve_state(), ResolveState::Tombstone);
    assert_eq!(world.store(2).address(), None);
    // Another hint at it is not followed. When no peer is left, the region is loaded without it.
    world.servers().hibernating.insert(1);
    assert_eq!(read_with(&world, [Fault::not_leader(Some(2))]), [3, 1, 3]);
    assert_eq!(stores_of(&world.locate("a")), [1, 3]);
    world.servers().hibernating.clear();
    world.assert_roles("a", 3, &[1]);
}

/// (client-go: `TestSendFailedButLeaderNotChange`)
#[test]
fn send_failed_but_leader_not_change() {
    let world = three_replicas();
    assert_eq!(read_with(&world, [Fault::Transport]), [1, 1]);
    world.assert_roles("a", 1, &[2, 3]);
    world.servers().stopped.insert(1);
    let attempts = world.read("a", Leader);
    let next = attempts[1];
    assert_eq!(attempts, [1, next]);
    world.assert_roles("a", next, &[other(next)]);
    recover(&world, next);
    world.assert_roles("a", next, &[1, other(next)]);
    // A hint at the cached leader changes nothing.
    let attempts = read_with(&world, [Fault::not_leader(Some(next))]);
    assert_eq!(attempts, [next, next]);
    world.assert_roles("a", next, &[1, other(next)]);
}

/// (client-go: `TestSendFailedInHibernateRegion`)
#[test]
fn send_failed_in_hibernate_region() {
    let world = three_replicas();
    world.servers().stopped.insert(1);
    let attempts = read_with(&world, [Fault::not_leader(None)]);
    let asleep = attempts[1];
    let awake = other(attempts[1]);
    assert_eq!(attempts, [1, asleep, awake]);
    world.assert_roles("a", awake, &[asleep]);
    recover(&world, awake);
    world.assert_roles("a", awake, &[1, asleep]);
    // Neither knows a leader, so the first store has its turn again.
    world.servers().hibernating = [2, 3].into();
    let attempts = world.read("a", Leader);
    assert!(attempts == [awake, 1] || attempts == [awake, asleep, 1]);
    world.servers().hibernating.clear();
    world.assert_roles("a", 1, &[2, 3]);
}

/// (client-go: `TestSendFailedInMultipleNode`)
#[test]
fn send_failed_in_multiple_node() {
    let world = three_replicas();
    world.servers().stopped.insert(1);
    let attempts = world.read("a", Leader);
    let second = attempts[1];
    let third = other(attempts[1]);
    assert_eq!(attempts, [1, second]);
    world.assert_roles("a", second, &[third]);
    world.servers().stopped.insert(second);
    assert_eq!(world.read("a", Leader), [second, third]);
    world.assert_roles("a", third, &[third]);
    recover(&world, third);
    world.assert_roles("a", third, &[1, second]);
    assert_eq!(read_with(&world, [Fault::not_leader(Some(1))]), [third, 1]);
    world.assert_roles("a", 1, &[2, 3]);
}

/// client-go loads the other region before its next request. This client avoids the store, and
/// loads the region in the background. (client-go: `TestSendFailInvalidateRegionsInSameStore`)
#[test]
fn send_fail_invalidate_regions_in_same_store() {
    let world = World::split_at("m");
    assert_eq!([world.locate("a").id(), world.locate("x").id()], [1, 2]);
    assert_eq!(world.cached(), [1, 2]);
    world.servers().stopped.insert(1);
    assert_eq!(world.read("a", Leader), [1, 2]);
    assert!(world.locate("x").peers()[0].has_failed_store());
    assert_eq!((world.read("x", Leader), world.lookups()), (vec![2], 2));
    world.sleep(10_001);
    world.locate("x");
    world.sleep(1);
    assert_eq!(world.lookups(), 3);
}

/// (client-go: `TestSwitchPeerWhenNoLeader`)
#[test]
fn switch_peer_when_no_leader() {
    let world = World::new(2);
    let region = world.locate("a");
    let attempts = read_with(&world, [None; 3].map(Fault::not_leader));
    assert_eq!(attempts, [1, 2, 1, 2]);
    // When no peer is left, the region is loaded again.
    assert!(region.invalid_reason().is_some());
    assert_eq!(world.lookups(), 2);
}

/// Stops a store, and returns the attempts of the first read that goes there.
fn read_from_stopped(world: &World, store: u64, replicas: ReplicaRead) -> Vec<u64> {
    world.servers().stopped.insert(store);
    let mut reads = (0..50).map(|_| world.read("a", replicas));
    reads.find(|attempts| attempts[0] == store).unwrap()
}

/// (client-go: `TestFollowerReadFallback`)
#[test]
fn follower_read_fallback() {
    let world = three_replicas();
    assert_eq!(read_from_stopped(&world, 2, Follower), [2, 3]);
    world.assert_roles("a", 1, &[3]);
}

/// (client-go: `TestMixedReadFallback`)
#[test]
fn mixed_read_fallback() {
    let world = three_replicas();
    let mixed = || world.get("a").replica_read(Mixed);
    assert_eq!(world.targets(mixed), [1, 2, 3]);
    assert!(matches!(
        read_from_stopped(&world, 1, Mixed)[..],
        [1, 2 | 3]
    ));
    assert_eq!(world.targets(mixed), [2, 3]);
}

/// A request to the second of two peers fails after the region was loaded without the first.
fn fail_after_first_peer_is_gone(remove: fn(&mut Servers)) {
    let world = World::new(2);
    assert_eq!(read_with(&world, [Fault::not_leader(Some(2))]), [1, 2]);
    world.servers().attempts.clear();
    world.servers().faults.push_back(Fault::Transport);
    world.servers().delay = Duration::from_millis(100);
    let read = world.start(world.get("a").into_future());
    world.sleep(10);
    assert_eq!(world.servers().attempts, [2]);
    world.servers().delay = Duration::ZERO;
    world.servers().region(1).leader = None;
    remove(&mut world.servers());
    world.invalidate(&world.locate("a"));
    assert_eq!(stores_of(&world.locate("a")), [2]);
    assert_eq!(read().unwrap().store, 2);
    assert_eq!(world.servers().attempts, [2, 2]);
}

/// (client-go: `TestPeersLenChange`)
#[test]
fn peers_len_change() {
    fail_after_first_peer_is_gone(|servers| servers.region(1).down = vec![1]);
}

/// (client-go: `TestPeersLenChangedByWitness`)
#[test]
fn peers_len_changed_by_witness() {
    fail_after_first_peer_is_gone(|servers| servers.region(1).meta.peers[0].is_witness = true);
}

/// (client-go: `TestFilterDownPeersOrPeersOnTombstoneOrDroppedStores`)
#[test]
fn filter_down_peers_or_peers_on_tombstone_or_dropped_stores() {
    let after = |change: fn(&mut Servers)| {
        let mut servers = Servers::new(2);
        change(&mut servers);
        World::connect(TimedDriver::new(servers), |_| {})
    };
    fn make_tombstone(servers: &mut Servers, store: u64) {
        servers
            .store(store)
            .set_state(metapb::StoreState::Tombstone);
    }
    for (world, stores) in [
        (after(|_| {}), &[1, 2][..]),
        (after(|it| it.region(1).down = vec![1]), &[2]),
        (after(|it| make_tombstone(it, 1)), &[2]),
        (after(|it| drop(it.stores.remove(&1))), &[2]),
    ] {
        assert_eq!(stores_of(&world.locate("a")), stores);
        world.assert_roles("a", stores[0], &[2]);
        assert_eq!(world.cached(), [1]);
    }
    let world = after(|it| (1..=2).for_each(|store| make_tombstone(it, store)));
    let error = world.try_locate("a").unwrap_err();
    assert!(error.to_string().contains("no available peers"), "{error}");
}

/// (client-go: `TestRegionEpochAheadOfTiKV`)
#[test]
fn region_epoch_ahead_of_tikv() {
    let world = World::new(2);
    let epoch = |version, conf_ver| metapb::RegionEpoch { conf_ver, version };
    *world.servers().region(1).epoch() = epoch(10, 10);
    let region = world.locate("a");
    let behind = |epoch| {
        let mut meta = world.servers().region(1).meta.clone();
        meta.region_epoch = Some(epoch);
        Fault::region(|it| it.epoch_not_match.get_or_insert_default().current_regions = vec![meta])
    };
    let attempts = read_with(&world, [epoch(9, 10), epoch(10, 9)].map(behind));
    assert_eq!((attempts, world.backoffs()), (vec![1, 1, 1], 2));
    assert!(Arc::ptr_eq(&world.locate("a"), &region));
}

/// The TiFlash store that reports an epoch is not taken for the leader. (client-go:
/// `TestRegionEpochOnTiFlash`)
#[test]
fn region_epoch_on_tiflash() {
    let world = World::new(3);
    world.servers().label(1, "engine", "tiflash");
    world.servers().region(1).leader = Some(3);
    let world = world.fresh();
    for newer in [0, 1] {
        let region = world.locate("a");
        assert_eq!(region.other_peers()[0].store_id, 1);
        assert_eq!(world.tiflash_stores("a"), [1]);
        assert_eq!(world.read("a", Leader), [3]);
        world.servers().region(1).epoch().version += newer;
        let mut current = [world.servers().region(1).meta.clone()];
        current[0].peers[0].set_role(metapb::PeerRole::Learner);
        let is_cached = world.call(async |regions, call| {
            regions.on_epoch_not_match(call.io(), &region, &current, 1)
        });
        assert!(is_cached);
        world.assert_roles("a", 3, &[2]);
    }
}
