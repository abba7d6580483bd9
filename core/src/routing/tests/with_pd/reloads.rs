//! Regions that expire or are loaded again, responses of PD that come late, and buckets.

use super::servers::{FOLLOWER, encoded};
use super::*;

fn with_ttl(world: &World, ms: u64) -> World {
    world.fresh_with(|config| {
        config.regions.ttl = Duration::from_millis(ms);
        config.regions.ttl_jitter = Duration::ZERO;
        config.stores.refresh_interval = Duration::from_secs(1);
    })
}

/// Use renews a region only if all its peers are well. (client-go: `TestNeedExpireRegionAfterTTL`)
#[test]
fn need_expire_region_after_ttl() {
    let loads = |trouble: fn(&World)| {
        let world = with_ttl(&World::new(2), 2_500);
        for _ in 0..50 {
            trouble(&world);
            world.sleep(100);
            world.locate("a");
        }
        world.lookups()
    };
    let down_peer = |it: &World| it.servers().region(1).down = vec![2];
    let failing_store = |it: &World| assert!(it.store(2).fail(it.store(2).fail_epoch(), it.now()));
    let lost_store = |it: &World| drop(it.store(2).on_probed(Liveness::Unreachable, it.now()));
    assert_eq!(loads(|_| {}), 1);
    assert_eq!(loads(down_peer), 2);
    assert_eq!(loads(failing_store), 2);
    assert_eq!(loads(lost_store), 2);
}

/// (client-go: `TestTiFlashRecoveredFromDown`)
#[test]
fn tiflash_recovered_from_down() {
    let world = World::new(4);
    world.servers().label(3, "engine", "tiflash");
    world.servers().label(4, "engine", "tiflash");
    let both = [peer(1, 3), peer(1, 4)];
    let world = with_ttl(&world, 3_000);
    let region = world.locate("a");
    assert_eq!(world.tiflash_stores("a"), [3, 4]);
    assert_eq!((region.id(), region.other_peers()), (1, &both[..]));
    assert!(!region.has_flag(Flag::ExpireAfterTtl));

    let world = with_ttl(&world, 3_000);
    world.servers().region(1).down = vec![3];
    let region = world.locate("a");
    assert!(region.has_flag(Flag::ExpireAfterTtl));
    let a_second_later = || {
        world.sleep(1_000);
        world.locate("a");
        world.tiflash_stores("a")
    };
    (0..4).for_each(|_| assert_eq!(a_second_later(), [4]));
    assert!(!Arc::ptr_eq(&world.locate("a"), &region));
    world.servers().region(1).down.clear();
    assert!((0..4).any(|_| a_second_later() == [3, 4]));
}

/// (client-go: `TestBackgroundCacheGC`)
#[test]
fn background_cache_gc() {
    let keys: Vec<String> = (1..100).map(|n| format!("t{n:08}")).collect();
    let world = with_ttl(&World::split_at(&keys.join(" ")), 5_000);
    let regions = world.cover("-");
    assert_eq!(world.cached().len(), 100);
    // Each round reaches every region: it makes a pending reload due.
    for _ in 0..2 {
        regions
            .iter()
            .for_each(|it| it.set_flag(Flag::DelayedPending));
        assert!(regions.iter().all(|it| !it.has_flag(Flag::DelayedReady)));
        world.sleep(1_001);
        assert!(regions.iter().all(|it| it.has_flag(Flag::DelayedReady)));
        world.scan("-", 100);
    }
    // A third is left unused, and then another. No load sweeps the cache meanwhile.
    let lookups = world.lookups();
    for unused in [0, 1] {
        let used: Vec<u64> = (1..=100).filter(|id| id % 3 > unused).collect();
        for _ in 0..3 {
            used.iter().for_each(|id| drop(world.locate_id(*id)));
            world.sleep(2_500);
        }
        assert_eq!(world.cache().len(), used.len());
        assert_eq!(world.cached(), used);
    }
    assert_eq!(world.lookups(), lookups);
}

/// Caches a region, splits it at `k` and marks it. No lookup takes it as it is.
fn split_and_mark(mark: impl FnOnce(&World, &CachedRegion)) -> World {
    let world = World::new(2);
    let whole = world.locate_id(1);
    assert!(world.cache().peek(b"k", world.now()).is_some());
    world.servers().split("k");
    mark(&world, &whole);
    assert!(world.cache().peek(b"", world.now()).is_none());
    assert!(world.cache().peek(b"k", world.now()).is_none());
    world
}

fn assert_split_is_known(world: &World) {
    assert_eq!(world.locate("").range(), &range("-k"));
    assert_eq!(world.locate("k").range(), &range("k-"));
}

/// client-go waits for the reload. This client uses the region until the reload has ended.
fn assert_is_reloaded_in_the_background(world: &World) {
    assert_eq!(world.cached(), [1]);
    assert_eq!(world.locate("").range(), &range("-"));
    world.sleep(1);
    assert_eq!(world.lookups(), 2);
    assert_split_is_known(world);
}

/// (client-go: `TestSplitThenLocateInvalidRegion`)
#[test]
fn split_then_locate_invalid_region() {
    let world = split_and_mark(World::invalidate);
    assert!(world.cached().is_empty());
    assert_split_is_known(&world);
}

/// (client-go: `TestSplitThenLocateRegionNeedReloadOnAccess`)
#[test]
fn split_then_locate_region_need_reload_on_access() {
    let world = split_and_mark(|_, region| region.set_flag(Flag::DelayedReady));
    assert_is_reloaded_in_the_background(&world);
}

/// (client-go: `TestSplitThenLocateRegionNeedDelayedReload`)
#[test]
fn split_then_locate_region_need_delayed_reload() {
    let world = split_and_mark(|world, region| {
        region.set_flag(Flag::DelayedPending);
        world.sleep(10_001);
    });
    assert_is_reloaded_in_the_background(&world);
}

/// (client-go: `TestInsertStaleRegion`)
#[test]
fn insert_stale_region() {
    let world = World::new(1);
    let whole = world.locate("a");
    let before = RegionData {
        meta: world.servers().region(1).meta.clone(),
        range: KeyRange::all(),
        ..Default::default()
    };
    world.servers().split("b c");
    world.invalidate(&whole);
    for (key, expected) in [("c", "c-"), ("b", "b-c"), ("a", "-b")] {
        assert_eq!(world.locate(key).range(), &range(expected));
    }
    let stores = &world.cluster.stores.table;
    let inserted = world.cache().load(before, stores, REPLACE, world.now());
    assert!(inserted.unwrap().is_stale());
    assert_eq!(world.cached(), [1, 2, 3]);
    assert_eq!(world.locate("a").range(), &range("-b"));
}

/// Starts a read whose lookup PD serves at once, but the response takes half a second. The result
/// waits for the region that serves the read.
fn read_with_late_lookup(world: &World, key: &'static str) -> impl FnOnce() -> Option<u64> {
    let lookups = world.lookups();
    world.servers().delay = Duration::from_millis(500);
    let read = world.start(world.get(key).into_future());
    world.sleep(30);
    assert_eq!(world.lookups(), lookups + 1);
    world.servers().delay = Duration::ZERO;
    || read().unwrap().region
}

/// A response from before a split arrives after one from after it. (client-go:
/// `TestStaleGetRegion`)
#[test]
fn stale_get_region() {
    let world = World::new(1);
    let delayed = world.fresh();
    let whole = world.locate("a");
    let same = delayed.locate("a");
    assert_eq!(whole.ver_id(), same.ver_id());
    delayed.invalidate(&same);
    let late = read_with_late_lookup(&delayed, "b");
    world.servers().split("b");
    world.invalidate(&whole);
    assert_eq!(world.locate("b").range(), &range("b-"));
    assert_eq!(world.locate("c").range(), &range("b-"));
    // A lookup of the key would share the late load. That of a range overtakes it.
    assert_eq!(delayed.cover("b-c")[0].range(), &range("b-"));
    assert!(world.now() < at(500));
    assert_eq!(late(), Some(2));
    assert_eq!(delayed.cached(), [2]);
    assert_eq!(delayed.locate("b").range(), &range("b-"));
    assert_eq!(delayed.locate("a").range(), &range("-b"));
}

/// A follower's late response is older than what is cached by then. The leader is queried without a
/// backoff. (client-go: `TestFollowerGetStaleRegion`)
#[test]
fn follower_get_stale_region() {
    let world = World::new(1).fresh_with(|config| config.pd.follower_reads = true);
    let late = read_with_late_lookup(&world, "z");
    assert!(world.servers().lookups[0].ends_with(FOLLOWER));
    let whole = world.locate("y");
    world.servers().split("z");
    world.invalidate(&whole);
    assert_eq!(world.locate("y").range(), &range("-z"));
    assert!(world.now() < at(500));
    assert_eq!((late(), world.backoffs()), (Some(2), 0));
    assert_eq!(world.locate("z").range(), &range("z-"));
}

/// The buckets of the region of `a`, and their version, as an application gets them.
fn buckets_of(world: &World) -> (u64, Vec<KeyRange>) {
    let regions = world.client.regions();
    let region = world.driver.block_on(regions.locate("a")).unwrap();
    (region.buckets_version, region.buckets)
}

/// A store's response has this version of the buckets.
fn hear_of_buckets(world: &World, version: u64) {
    let region = world.locate("a");
    world.call(async |regions, call| regions.refresh_buckets(call.io(), &region, version));
    world.sleep(1);
}

/// (client-go: `TestBuckets`)
#[test]
fn buckets() {
    let world = World::new(2);
    world.servers().set_buckets(5, &["", "a", "b", ""]);
    let first = (5, ranges("-a a-b b-"));
    assert_eq!(buckets_of(&world), first);
    let cached = |world: &World| {
        let region = world.locate("a");
        let buckets = region.buckets()?;
        Some((buckets.version(), buckets.cut(region.range())))
    };

    // A load without buckets, or with older ones, keeps them. Newer ones replace them.
    world.invalidate(&world.locate("a"));
    assert_eq!(cached(&world), Some(first.clone()));
    world.servers().set_buckets(4, &[]);
    hear_of_buckets(&world, 6);
    assert_eq!((cached(&world), world.lookups()), (Some(first), 3));
    world.servers().set_buckets(6, &["", "a", ""]);
    hear_of_buckets(&world, 6);
    let second = Some((6, ranges("-a a-")));
    assert_eq!(cached(&world), second);

    // A new epoch from a store keeps them.
    world.servers().region(1).epoch().version += 1;
    world.servers().region(1).epoch().conf_ver += 1;
    let newer = world.servers().region(1).meta.clone();
    world.servers().faults.push_back(Fault::region(|error| {
        let refusal = error.epoch_not_match.get_or_insert_default();
        refusal.current_regions = vec![newer.clone()];
    }));
    assert_eq!(world.read("a", ReplicaRead::Leader), [1, 1]);
    assert_eq!(world.locate("a").ver_id(), RegionVerId::of(&newer));
    assert_eq!(cached(&world), second);

    // News of an older version loads nothing. A region without buckets gets them.
    hear_of_buckets(&world, 5);
    assert_eq!((cached(&world), world.lookups()), (second.clone(), 4));
    let world = world.fresh();
    assert_eq!(cached(&world), None);
    hear_of_buckets(&world, 6);
    assert_eq!(cached(&world), second);
}

/// Every key of a region is in a bucket, even if PD's buckets do not reach its bounds. (client-go:
/// `TestLocateBucket`)
#[test]
fn locate_bucket() {
    let world = World::new(2);
    world.servers().set_buckets(1, &["", "a", "b", ""]);
    assert_eq!(buckets_of(&world), (1, ranges("-a a-b b-")));
    for (version, keys, expected) in [
        (2, &["a", "b"][..], "-a a-b b-"),
        (3, &["b", "c", "d"], "-b b-c c-d d-"),
    ] {
        world.servers().set_buckets(version, keys);
        hear_of_buckets(&world, version);
        assert_eq!(buckets_of(&world), (version, ranges(expected)));
    }
}

/// (client-go: `TestUpdateBucketsConcurrently`)
#[test]
fn update_buckets_concurrently() {
    let world = World::new(2);
    world.locate("a");
    world.servers().delay = Duration::from_millis(500);
    hear_of_buckets(&world, 0);
    assert_eq!(world.lookups(), 1);
    // PD does not know them yet, so the first news after a load starts another.
    for lookups in [2, 3] {
        let began = world.now();
        (0..4).for_each(|_| hear_of_buckets(&world, 1));
        assert!(world.now() - began < Duration::from_millis(500));
        world.sleep(600);
        assert_eq!(world.lookups(), lookups);
    }
}

/// (client-go: `TestShouldNotRetryFlashback`)
#[test]
fn should_not_retry_flashback() {
    let world = World::new(2);
    let regions = world.client.regions();
    let region = world.driver.block_on(regions.locate("a")).unwrap();
    let old_buckets = Fault::region(|error| {
        let newer = error.bucket_version_not_match.get_or_insert_default();
        newer.version = 1;
        newer.keys = vec![encoded("a")];
    });
    let in_progress = Fault::region(|it| it.flashback_in_progress = Some(Default::default()));
    let not_prepared = Fault::region(|it| it.flashback_not_prepared = Some(Default::default()));
    for (fault, request) in [
        (in_progress, world.get("a")),
        (not_prepared, world.get("a")),
        (old_buckets, world.get("a").to_region(&region)),
    ] {
        world.servers().faults.push_back(fault);
        let refused = world.attempts(request);
        assert!(matches!(refused, Err(Error::Region(_))), "{refused:?}");
        assert_eq!(world.servers().attempts, [1]);
    }
    assert_eq!(buckets_of(&world), (1, ranges("-a a-")));
}
