//! Finding regions by key, by id and by range, also after splits and merges.

use super::servers::FOLLOWER;
use super::*;

/// (client-go: `TestSimple`)
#[test]
fn simple() {
    let world = World::new(2);
    let region = world.locate("a");
    assert_eq!((region.id(), leader(&region)), (1, Some(peer(1, 1))));
    let meta = world.servers().region(1).meta.clone();
    assert_eq!(region.ver_id(), RegionVerId::of(&meta));
    assert_eq!(stores_of(&region), [1, 2]);
    world.assert_roles("a", 1, &[2]);
    assert_eq!(world.cached(), [1]);
    let later = world.now() + Duration::from_secs(700);
    let found = world.cache().lookup_end(Some(b"a"), later);
    assert!(matches!(found, Lookup::Miss(MissReason::Expired)));
    assert!(world.cache().covering(b"a").is_some());
}

/// (client-go: `TestSplit`)
#[test]
fn split() {
    let world = World::new(2);
    let whole = world.locate("x");
    assert_eq!(whole.id(), 1);
    world.assert_roles("x", 1, &[2]);
    world.servers().split("m");
    assert!(Arc::ptr_eq(&world.locate("x"), &whole));
    world.invalidate(&whole);
    assert!(world.cached().is_empty());
    assert_eq!(world.locate("x").id(), 2);
    world.assert_roles("x", 1, &[2]);
    assert_eq!(world.cached(), [2]);
    assert_eq!(world.locate_end("m").id(), 1);
    assert_eq!(world.cached(), [1, 2]);
    assert_eq!(world.locate("x").range(), &range("m-"));
    assert_eq!(world.locate("a").range(), &range("-m"));
}

/// (client-go: `TestMerge`)
#[test]
fn merge() {
    let world = World::split_at("m");
    let right = world.locate("x");
    assert_eq!(right.id(), 2);
    world.servers().merge_next(1);
    world.invalidate(&right);
    assert!(world.cached().is_empty());
    assert_eq!(world.locate("x").id(), 1);
    assert_eq!(world.locate("x").range(), &KeyRange::all());
    assert_eq!(world.cached(), [1]);
}

/// (client-go: `TestReconnect`)
#[test]
fn reconnect() {
    let world = World::new(2);
    world.invalidate(&world.locate("a"));
    assert_eq!((world.locate("a").id(), world.lookups()), (1, 2));
    world.assert_roles("x", 1, &[2]);
    assert_eq!(world.cached(), [1]);
}

/// (client-go: `TestScanRegions`)
#[test]
fn scan_regions() {
    let world = World::split_at("a b c d");
    for (range, limit, expected) in [
        ("-", 100, &[1, 2, 3, 4, 5][..]),
        ("a-", 3, &[2, 3, 4]),
        ("a1-", 1, &[2]),
    ] {
        let found = world.scan(range, limit);
        assert_eq!(ids(&found), expected);
        assert!(found.iter().all(|it| leader(it) == Some(peer(it.id(), 1))));
    }
    // client-go leaves out the regions without a leader.
    world.servers().region(2).leader = None;
    world.servers().region(4).leader = None;
    let found = world.fresh().scan("-", 5);
    let leaders: Vec<_> = found.iter().map(|region| leader(region)).collect();
    let led = |id| Some(peer(id, 1));
    assert_eq!(leaders, [led(1), None, led(3), None, led(5)]);
}

/// client-go scans again until there is a leader. This client returns the region at once, and the
/// first request finds the leader. (client-go: `TestReturnRegionWithNoLeader`)
#[test]
fn return_region_with_no_leader() {
    let world = World::new(2);
    world.servers().region(1).leader = None;
    let other = world.fresh();
    for found in [world.scan("-", 100), other.cover("-")] {
        assert_eq!((ids(&found), leader(&found[0])), (vec![1], None));
    }
    assert_eq!((world.lookups(), world.backoffs()), (2, 0));
    world.servers().region(1).leader = Some(2);
    let found = world.scan("-", 100);
    assert_eq!(
        (ids(&found), leader(&found[0])),
        (vec![1], Some(peer(1, 2)))
    );
    other.servers().faults.push_back(Fault::not_leader(Some(2)));
    assert_eq!(other.read("x", ReplicaRead::Leader), [1, 2]);
    assert_eq!(leader(&other.locate("x")), Some(peer(1, 2)));
}

/// (client-go: `TestBatchLoadRegions`)
#[test]
fn batch_load_regions() {
    let world = World::split_at("a b c d");
    for (start, end, limit, reached, expected) in [
        ("", "a", 1, Some("a"), &[1][..]),
        ("a", "b1", 2, Some("c"), &[2, 3]),
        ("a1", "d", 2, Some("c"), &[2, 3]),
        ("c", "c1", 2, None, &[4]),
        ("d", "", 2, None, &[5]),
    ] {
        let (_, rest) = world.call(async |regions, call| {
            let part = regions.first_part(call, (start..).into(), limit);
            part.await.unwrap()
        });
        assert_eq!(rest, reached.map(|key| KeyRange::from(key..)));
        assert_eq!(ids(&world.scan(&format!("{start}-{end}"), limit)), expected);
    }
    assert_eq!(world.cached(), [1, 2, 3, 4, 5]);
}

/// (client-go: `TestBatchScanRegions`)
#[test]
fn batch_scan_regions() {
    let first = World::split_at("a b c d e f g");
    let check = |ranges: &str, cached: &str, change: fn(&mut Servers), expected: &[u64]| {
        let world = first.fresh();
        world.cover(cached);
        change(&mut world.servers());
        assert_eq!(ids(&world.cover(ranges)), expected, "{ranges}, {cached}");
    };
    check("A-B C-D E-F", "-a", |_| {}, &[1]);
    check("A-B C-D E-F G-c", "-c", |_| {}, &[1, 2, 3]);
    for cached in ["", "a-b", "a-d", "b-c e-f", "a-g"] {
        check("a-g", cached, |_| {}, &[2, 3, 4, 5, 6, 7]);
    }
    check("a-d e-g", "a-d", |_| {}, &[2, 3, 4, 6, 7]);
    check("a-d e-g", "a-b e-f", |_| {}, &[2, 3, 4, 6, 7]);
    // A loaded region replaces the cached one that it covers.
    check("a-d e-g", "a-b e-f", |it| it.merge_next(2), &[2, 4, 6, 7]);
    // Region 9 overlaps only a part of the cached region 6, so both are needed.
    let move_bounds = |servers: &mut Servers| {
        servers.merge_next(5);
        servers.split("d2 e1");
    };
    check("a-d3 e-g", "a-c e-f", move_bounds, &[2, 4, 5, 9, 6, 7]);

    // A loaded region that begins before the gap replaces the cached one there.
    let world = World::split_at("a b c d e f g");
    world.cover("a-c e-f");
    world.servers().merge_next(3);
    let regions = world.client.regions();
    let found = world.driver.block_on(regions.locate_range("a".."g"));
    let found = Vec::from_iter(found.unwrap().into_iter().map(|region| region.range));
    assert_eq!(found, ranges("a-b b-d d-e e-f f-g"));
}

/// Every supported PD has `BatchScanRegions`, so there is no fallback to `ScanRegions`. (client-go:
/// `TestBatchScanRegionsFallback`)
#[test]
fn batch_scan_regions_fallback() {
    let world = World::split_at("a b c d e f g");
    world.servers().unimplemented.push("BatchScanRegions");
    let regions = world.client.regions();
    let found = world.driver.block_on(regions.locate_range("a".."g"));
    assert!(matches!(found, Err(Error::Unsupported(_))), "{found:?}");
    assert_eq!((world.lookups(), world.backoffs()), (1, 0));
}

/// A follower that refuses a lookup does not fail it. (client-go: `TestLoadRegionsWithLeader`)
#[test]
fn load_regions_with_leader() {
    let world = World::split_at("b c d e").fresh_with(|config| config.pd.follower_reads = true);
    world.servers().follower_refuses = true;
    assert_eq!(world.locate("a").id(), 1);
    let asked = world.servers().lookups.clone();
    let to_follower: Vec<bool> = asked.iter().map(|to| to.ends_with(FOLLOWER)).collect();
    assert_eq!((to_follower, world.backoffs()), (vec![true, false], 0));
}

/// The bound is rounded up to a key, whereas client-go fails. Neither backs off. (client-go:
/// `TestNoBackoffWhenFailToDecodeRegion`)
#[test]
fn no_backoff_when_fail_to_decode_region() {
    let world = World::new(2);
    world.servers().split_at_bound("k".into());
    assert_eq!(world.fresh().locate("k").id(), 2);
    assert_eq!(world.fresh().locate_id(2).range(), &range("k-"));
    assert_eq!(ids(&world.fresh().scan("-", 10)), [1, 2]);
    assert_eq!((world.lookups(), world.backoffs()), (3, 0));
}

/// (client-go: `TestLocateRegionByIDFromPD`)
#[test]
fn locate_region_by_id_from_pd() {
    let world = World::split_at("b");
    assert_eq!(world.cache().len(), 0);
    let pd = &world.cluster.pd;
    let found = world.call(async |_, call| pd.region_by_id(call, 2).await);
    assert_eq!(found.unwrap().unwrap().region.id, 2);
    assert_eq!(world.cache().len(), 0);
    assert_eq!(world.locate_id(2).id(), 2);
    assert_eq!(world.cached(), [2]);
}

/// (client-go: `TestRemoveIntersectingRegions`)
#[test]
fn remove_intersecting_regions() {
    let world = World::split_at("b c d e");
    let found = ["a", "b", "c", "d", "e"].map(|key| world.locate(key));
    assert_eq!(ids(&found), [1, 2, 3, 4, 5]);
    (0..3).for_each(|_| world.servers().merge_next(1));
    assert_eq!([world.locate("c").id(), world.locate("e").id()], [3, 5]);
    assert_eq!(ids(&world.scan("c-", 1)), [1]);
    assert_eq!(world.locate("c").id(), 1);
    assert_eq!((world.cached(), world.cache().len()), (vec![1, 5], 2));
    // A region without an end is replaced, too.
    world.servers().merge_next(1);
    assert_eq!(ids(&world.scan("e-", 1)), [1]);
    assert_eq!(world.locate("e").id(), 1);
    assert_eq!((world.cached(), world.cache().len()), (vec![1], 1));
}

/// A cached region is not taken for the start of a range that begins before it. (client-go:
/// `TestRegionCacheStartNonEmpty`)
#[test]
fn region_cache_start_non_empty() {
    let world = World::new(1);
    assert_eq!(ids(&world.cover("-")), [1]);
    world.servers().split("\x01");
    let world = world.fresh();
    assert_eq!(world.locate("a").range(), &range("\x01-"));
    assert!(world.cache().peek(b"", world.now()).is_none());
    let cover = world.cache().cover(&[KeyRange::all()], world.now());
    assert_eq!(cover.holes, [range("-\x01")]);
    assert_eq!(ids(&world.cover("-")), [1, 2]);
}

/// No lookup invalidates a region that is valid, and each replaces one that is not. (client-go:
/// `TestRegionCacheValidAfterLoading`)
#[test]
fn region_cache_valid_after_loading() {
    let world = World::split_at("a b c d e f g h i j");
    fn succeed<T>(world: &World, lookup: impl Future<Output = Result<T>>) {
        world.driver.block_on(lookup).unwrap();
    }
    let ways: [fn(&World); 11] = [
        |it| succeed(it, it.client.regions().locate_range("a".."e")),
        |it| succeed(it, it.client.regions().locate_range("a"..="e")),
        |it| succeed(it, it.client.regions().warm_up("a".."e")),
        |it| succeed(it, it.client.regions().reload("a".."e")),
        |it| drop(it.cover("a-e")),
        |it| drop(it.locate("b")),
        |it| drop(it.locate_end("c")),
        |it| (1..=11).for_each(|id| drop(it.locate_id(id))),
        |it| it.call(async |all, call| drop(all.group(call, &["a", "b", "c"]).await.unwrap())),
        |it| drop(it.scan("a-e", 10)),
        |it| drop(it.scan("a-", 10)),
    ];
    for (way, look_up) in ways.iter().enumerate() {
        let region = world.locate("b");
        look_up(&world);
        assert!(region.is_valid(world.now()), "{way}");
        assert!(Arc::ptr_eq(&world.locate("b"), &region), "{way}");
        world.invalidate(&region);
        look_up(&world);
        assert!(!region.is_valid(world.now()), "{way}");
        assert!(world.cache().peek(b"b", world.now()).is_some(), "{way}");
    }
}

/// (client-go: `TestGetKeyspaceIDRejectsV3Identity`)
#[test]
fn get_keyspace_id_rejects_v3_identity() {
    use tikv_proto::apipb::KeyspaceIdentity;
    use tikv_proto::keyspacepb::{KeyspaceMeta, LoadKeyspaceResponse, keyspace_meta};

    use crate::driver::test_driver::{TestDriver, one_region};
    use crate::wire::{Command, Response};

    let identity = keyspace_meta::Keyspace::KeyspaceIdentity(KeyspaceIdentity {
        namespace_id: 1,
        keyspace_id: 2,
    });
    let meta = KeyspaceMeta {
        keyspace: Some(identity),
        ..Default::default()
    };
    let driver = TestDriver::new(move |command| match command {
        Command::LoadKeyspace(_) => Response::LoadKeyspace(LoadKeyspaceResponse {
            keyspace: Some(meta.clone()),
            ..Default::default()
        }),
        other => one_region(other),
    });
    let config = ProtocolConfig {
        keyspace: Some(crate::base::Keyspace::Name("foo".into())),
        ..Default::default()
    };
    let client = TransactionClient::connect_on(driver.clone(), "pd:1", config);
    let error = driver.block_on(client).unwrap_err();
    assert!(error.to_string().contains("API v3"), "{error}");
}
