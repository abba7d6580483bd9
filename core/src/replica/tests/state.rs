//! The state that a selector keeps between the attempts of a request.

use super::*;

/// Whether an error of a busy store is waited for at once, or only before the store is tried again.
#[test]
fn can_fast_retry() {
    let busy = error("B");
    let world = World::new(&["stale"]);
    let mut selector = Selector::new(&world.region, options(&["stale"]), &RANDOM);
    for _ in 0..3 {
        selector.next(world.now).unwrap();
        let then = selector.on_region_error(&busy, world.now).then;
        assert_eq!(then, RetryDecision::Postpone(BackoffKind::TikvServerBusy));
    }
    // The leader gets all of its ten attempts.
    let world = World::new(&["read"]);
    let busy = error("W");
    let mut selector = world.selector(&["read"]);
    for attempt in 1..=12 {
        selector.next(world.now).unwrap();
        let then = selector.on_region_error(&busy, world.now).then;
        let waits = then == RetryDecision::Backoff(BackoffKind::TikvServerBusy);
        assert_eq!(waits, attempt < 10, "{attempt}");
    }
}

#[test]
fn pending_backoff() {
    let world = World::new(&["stale"]);
    let mut selector = world.selector(&["stale"]);
    assert_eq!(selector.take_deferred(1), None);
    assert_eq!(selector.longest_deferred(), None);
    let mut postpone = |kind, text: &str| {
        let target = selector.next(world.now).unwrap();
        let cause = Error::protocol(text);
        selector.defer_backoff(DeferredBackoff { kind, cause });
        target.store.id()
    };
    assert_eq!(postpone(BackoffKind::RegionScheduling, "err-0"), 1);
    assert_eq!(postpone(BackoffKind::TikvDiskFull, "err-2"), 2);
    assert_eq!(postpone(BackoffKind::TikvRpc, "err-1"), 3);
    assert_eq!(selector.deferred.len(), 3);
    let backoff = |kind, text: &str| DeferredBackoff {
        kind,
        cause: Error::protocol(text),
    };
    let busy = backoff(BackoffKind::TikvServerBusy, "err-3");
    selector.defer_backoff(busy.clone());
    assert_eq!(selector.deferred.len(), 3, "a store has one, the last");
    let first = backoff(BackoffKind::RegionScheduling, "err-0");
    assert_eq!(selector.take_deferred(1), Some(first));
    assert_eq!(selector.take_deferred(10), None);
    assert_eq!(selector.deferred.len(), 2);
    assert_eq!(selector.longest_deferred(), Some(busy));
    assert_eq!(selector.take_deferred(1), None, "it is waited for once");
}

#[test]
fn replica_flag() {
    let world = World::new(&["read"]);
    let selector = Selector::new(&world.region, options(&["read"]), &RANDOM);
    let mut replica = selector.replicas.into_iter().next().unwrap();
    let all = [
        ReplicaFlag::DeadlineExceeded,
        ReplicaFlag::DataNotReady,
        ReplicaFlag::NotLeader,
        ReplicaFlag::ServerBusy,
    ];
    for (index, flag) in all.into_iter().enumerate() {
        replica.set(flag);
        let set: Vec<bool> = all.iter().map(|flag| replica.has(*flag)).collect();
        assert_eq!(set, [0, 1, 2, 3].map(|other| other <= index));
    }
    for (index, flag) in all.into_iter().enumerate() {
        replica.clear(flag);
        let set = all.map(|flag| replica.has(flag));
        assert_eq!(set, [0, 1, 2, 3].map(|other| other > index));
    }
}

/// The sender turns every stale read at the leader into a plain read, so its tables cannot tell.
#[test]
fn a_read_stays_stale_only_if_the_follower_could_not_serve_any_read() {
    for (name, stays_stale) in [("X", false), ("B", false), ("M", true), ("F", true)] {
        let world = World::new(&["stale"]);
        let mut selector = world.selector(&["stale", "@2"]);
        assert!(selector.next(world.now).unwrap().stale_read);
        selector.on_region_error(&error(name), world.now);
        let second = selector.next(world.now).unwrap();
        assert_eq!(
            (second.is_leader, second.stale_read),
            (true, stays_stale),
            "{name}"
        );
    }
}
