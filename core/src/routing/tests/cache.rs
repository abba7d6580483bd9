//! The cache and its regions, case by case.

use super::*;
use crate::health::Liveness;
use crate::routing::cache::GC_REGIONS;

struct Fixture {
    stores: StoreTable,
    cache: RegionCache,
}

impl Fixture {
    fn new() -> Self {
        Fixture {
            stores: stores(),
            cache: RegionCache::new(TTL),
        }
    }

    /// Regions 1, 2, 3, … cut at these keys, from the first key to the last.
    fn cut(cuts: &[&str]) -> Self {
        let fixture = Fixture::new();
        for (index, pair) in cuts.windows(2).enumerate() {
            fixture.load(data(index as u64 + 1, pair[0], pair[1], 1, 1), REPLACE, 0);
        }
        fixture
    }

    fn load(&self, data: RegionData, mode: InsertMode, ms: u64) -> Inserted {
        self.cache.load(data, &self.stores, mode, at(ms)).unwrap()
    }

    /// The id of the region that a lookup hits.
    fn hit(&self, key: &str, ms: u64) -> Option<u64> {
        match self.cache.lookup(key.as_bytes(), at(ms)) {
            Lookup::Hit(region) => Some(region.id()),
            Lookup::Reload { .. } | Lookup::Miss(_) => None,
        }
    }

    fn region(&self, id: u64) -> Arc<CachedRegion> {
        match self.cache.lookup_id(id, at(0)) {
            Lookup::Hit(region) | Lookup::Reload(region) => region,
            Lookup::Miss(why) => panic!("region {id}: {why:?}"),
        }
    }

    fn missing(&self, key: &str, ms: u64) -> MissReason {
        match self.cache.lookup(key.as_bytes(), at(ms)) {
            Lookup::Miss(reason) => reason,
            hit => panic!("{hit:?}"),
        }
    }
}

fn key(key: &str) -> &[u8] {
    key.as_bytes()
}

/// (client-go: `TestContains`)
#[test]
fn contains() {
    let stores = stores();
    for (start, end, inside) in [
        ("", "", [true; 6]),
        ("b", "", [false, false, true, true, true, true]),
        ("", "b", [true, true, false, false, false, false]),
        ("b", "d", [false, false, true, true, false, false]),
    ] {
        let region = build(data(1, start, end, 1, 1), &stores);
        let found = ["", "a", "b", "c", "d", "e"].map(|k| region.contains(key(k)));
        assert_eq!(found, inside, "{start}-{end}");
    }
}

/// (client-go: `TestContainsByEnd`)
#[test]
fn contains_by_end() {
    let stores = stores();
    let ends = [Some("a"), Some("b"), Some("c"), Some("d"), Some("e"), None];
    for (start, end, inside) in [
        ("", "", [true; 6]),
        ("b", "", [false, false, true, true, true, true]),
        ("", "b", [true, true, false, false, false, false]),
        ("b", "d", [false, false, true, true, false, false]),
    ] {
        let region = build(data(1, start, end, 1, 1), &stores);
        let found = ends.map(|end| region.contains_by_end(end.map(key)));
        assert_eq!(found, inside, "{start}-{end}");
    }
}

#[test]
fn an_end_key_longer_than_its_inline_prefix_is_compared_in_full() {
    let stores = stores();
    let end = "0123456789012345678901234567890123456789";
    let region = build(data(1, "0", end, 1, 1), &stores);
    assert!(region.contains(&key(end)[..39]));
    assert!(!region.contains(key(end)));
    assert!(region.contains(key("01234567890123456789012345678901234567880")));
    assert!(!region.contains(key("1")));
}

#[test]
fn a_region_is_found_by_key_by_end_and_by_id() {
    let f = Fixture::cut(&["", "g", "n", ""]);
    for (k, id) in [("", 1), ("a", 1), ("g", 2), ("m\0", 2), ("n", 3), ("z", 3)] {
        assert_eq!(f.hit(k, 0), Some(id), "{k}");
    }
    for (end, id) in [(Some("a"), 1), (Some("g"), 1), (Some("h"), 2), (None, 3)] {
        let found = f.cache.lookup_end(end.map(key), at(0));
        assert!(
            matches!(found, Lookup::Hit(region) if region.id() == id),
            "{end:?}"
        );
    }
    assert!(matches!(f.cache.lookup_id(2, at(0)), Lookup::Hit(_)));
    assert!(matches!(
        f.cache.lookup_id(7, at(0)),
        Lookup::Miss(MissReason::Missing)
    ));
    assert_eq!(f.cache.len(), 3);
}

#[test]
fn keys_in_a_hole_are_missing() {
    let f = Fixture::new();
    f.load(data(1, "b", "d", 1, 1), REPLACE, 0);
    for k in ["", "a", "d", "e"] {
        assert_eq!(f.missing(k, 0), MissReason::Missing, "{k}");
    }
    assert!(matches!(
        f.cache.lookup_end(Some(key("b")), at(0)),
        Lookup::Miss(_)
    ));
    assert!(matches!(f.cache.lookup_end(None, at(0)), Lookup::Miss(_)));
}

#[test]
fn a_lookup_renews_the_ttl() {
    let f = Fixture::cut(&["", ""]);
    for ms in [9_000, 18_000, 27_000] {
        assert_eq!(f.hit("a", ms), Some(1));
    }
    assert_eq!(f.missing("a", 37_001), MissReason::Expired);
}

#[test]
fn regions_loaded_together_expire_at_different_times() {
    let ttl = RegionTtl {
        jitter_ms: 5_000,
        ..TTL
    };
    let ends: std::collections::BTreeSet<Instant> =
        (0..100).map(|region| ttl.fresh(region, at(0))).collect();
    assert!(ends.len() > 90);
    assert!(
        ends.iter()
            .all(|end| (at(10_000)..at(15_000)).contains(end))
    );
    assert_eq!(RegionTtl { base_ms: 5, ..TTL }.fresh(1, at(0)), at(5));
}

#[test]
fn a_region_with_a_down_peer_expires_although_it_is_used() {
    let f = Fixture::new();
    let mut with_down_peer = data(1, "", "", 1, 1);
    with_down_peer.down = vec![peer(1, 3)];
    f.load(with_down_peer, REPLACE, 0);
    assert_eq!(f.region(1).peers().len(), 2);
    assert_eq!(f.hit("a", 9_000), Some(1));
    assert_eq!(f.missing("a", 10_001), MissReason::Frozen);
}

#[test]
fn an_invalid_region_stays_out_of_use_until_it_is_replaced() {
    let f = Fixture::cut(&["", "g", ""]);
    let region = f.region(1);
    region.invalidate(InvalidReason::EpochNotMatch, at(5));
    region.invalidate(InvalidReason::Other, at(6));
    assert_eq!(
        f.missing("a", 6),
        MissReason::Invalid(InvalidReason::EpochNotMatch)
    );
    assert!(!region.is_valid(at(6)));
    assert!(matches!(
        f.load(data(1, "", "g", 1, 1), REPLACE, 7),
        Inserted::Added(_)
    ));
    assert_eq!(f.hit("a", 7), Some(1));
}

#[test]
fn only_the_first_lookup_starts_a_due_reload() {
    let f = Fixture::cut(&["", ""]);
    let region = f.region(1);
    region.set_flag(Flag::DelayedReady);
    assert!(f.cache.peek(b"a", at(0)).is_none());
    let first = f.cache.lookup(b"a", at(0));
    assert!(matches!(first, Lookup::Reload(_)));
    assert_eq!(f.hit("a", 0), Some(1));
}

#[test]
fn an_older_epoch_does_not_replace_the_cached_one() {
    let f = Fixture::new();
    f.load(data(1, "", "", 2, 2), REPLACE, 0);
    for (conf_ver, version) in [(1, 2), (2, 1), (3, 1), (1, 3)] {
        let inserted = f.load(data(1, "", "", conf_ver, version), REPLACE, 0);
        assert!(inserted.is_stale(), "{conf_ver} {version}");
        // Unknown to the cache, yet good for the request that loaded it.
        assert!(inserted.region().is_valid(at(0)));
    }
    assert_eq!(f.region(1).ver_id().ver, 2);
    assert!(!f.load(data(1, "", "", 2, 3), REPLACE, 0).is_stale());
    assert!(!f.load(data(1, "", "", 3, 3), REPLACE, 0).is_stale());
}

#[test]
fn a_region_that_overlaps_a_newer_one_is_stale() {
    let f = Fixture::new();
    f.load(data(1, "", "g", 1, 3), REPLACE, 0);
    f.load(data(2, "g", "", 1, 3), REPLACE, 0);
    // Before the split the region reached from end to end.
    assert!(f.load(data(1, "", "", 1, 2), REPLACE, 0).is_stale());
    // One that begins before, one that begins within.
    assert!(f.load(data(8, "a", "b", 1, 2), REPLACE, 0).is_stale());
    assert!(f.load(data(9, "c", "h", 1, 2), REPLACE, 0).is_stale());
    assert_eq!((f.cache.len(), f.hit("a", 0)), (2, Some(1)));
}

#[test]
fn a_loaded_region_removes_those_that_it_overlaps_in_part() {
    let f = Fixture::cut(&["", "b", "c", "d", ""]);
    let left = f.region(1);
    // Merged from all but the last; of the first it takes the right half.
    f.load(data(9, "a", "d", 1, 2), REPLACE, 0);
    assert_eq!(f.cache.len(), 2);
    assert_eq!(f.missing("", 0), MissReason::Missing);
    assert_eq!(
        (f.hit("a", 0), f.hit("c", 0), f.hit("d", 0)),
        (Some(9), Some(9), Some(4))
    );
    assert!(!left.is_valid(at(0)));
    f.load(data(10, "0", "", 1, 3), REPLACE, 0);
    assert_eq!((f.cache.len(), f.hit("z", 0)), (1, Some(10)));
}

#[test]
fn a_batch_load_does_not_invalidate_the_region_that_it_replaces() {
    let f = Fixture::cut(&["", ""]);
    let old = f.region(1);
    f.load(data(1, "", "", 1, 2), KEEP, 0);
    assert!(old.is_valid(at(0)));
    f.load(data(1, "", "", 1, 3), REPLACE, 0);
    assert!(old.is_valid(at(0)));
    assert_eq!(f.region(1).ver_id().ver, 3);
}

#[test]
fn a_region_with_a_new_range_is_removed_from_its_old_range() {
    let f = Fixture::cut(&["", "g", ""]);
    f.load(data(1, "g", "", 1, 5), REPLACE, 0);
    assert_eq!(f.cache.len(), 1);
    assert_eq!(f.missing("a", 0), MissReason::Missing);
}

#[test]
fn reloading_the_same_epoch_updates_the_cached_entry() {
    let f = Fixture::cut(&["", ""]);
    let old = f.region(1);
    old.set_flag(Flag::DelayedPending);
    f.stores.get(2).unwrap().fail(0, at(0));
    assert!(old.peers()[1].has_failed_store());
    let mut again = data(1, "", "", 1, 1);
    again.leader = Some(peer(1, 3));
    again.buckets = Some(Arc::new(Buckets::new(4, vec!["g".into()])));
    let Inserted::Kept(kept) = f.load(again, REPLACE, 8_000) else {
        panic!("not kept")
    };
    assert!(Arc::ptr_eq(&kept, &old));
    assert_eq!(old.leader_index(), 2);
    assert_eq!(old.buckets().map(|buckets| buckets.version()), Some(4));
    assert!(!old.has_flag(Flag::DelayedPending) && !old.peers()[1].has_failed_store());
    assert_eq!(f.hit("a", 17_000), Some(1));
}

#[test]
fn reloading_a_region_with_other_peers_replaces_the_cached_entry() {
    let f = Fixture::cut(&["", ""]);
    let old = f.region(1);
    let mut without_third = data(1, "", "", 1, 1);
    without_third.down = vec![peer(1, 3)];
    assert!(matches!(
        f.load(without_third, REPLACE, 0),
        Inserted::Added(_)
    ));
    assert!(!old.is_valid(at(0)));
}

#[test]
fn an_older_epoch_from_the_pd_leader_replaces_a_region_invalid_for_two_seconds() {
    let f = Fixture::cut(&["", "g", ""]);
    f.load(data(1, "", "g", 1, 5), REPLACE, 0);
    f.region(1).invalidate(InvalidReason::Other, at(100));
    assert!(f.load(data(1, "", "g", 1, 4), REPLACE, 2_099).is_stale());
    assert!(f.load(data(1, "", "g", 1, 4), KEEP, 2_100).is_stale());
    assert!(!f.load(data(1, "", "g", 1, 4), REPLACE, 2_100).is_stale());
}

#[test]
fn an_epoch_mismatch_caches_the_current_regions() {
    let f = Fixture::cut(&["", ""]);
    let old = f.region(1);
    old.switch_leader(1);
    old.update_buckets(Arc::new(Buckets::new(3, vec!["c".into(), "k".into()])));
    let mut left = data(1, "", "g", 1, 2);
    let mut right = data(2, "g", "", 1, 2);
    left.leader = None;
    right.leader = None;
    // A child that has no peer on the old leader's store.
    let mut elsewhere = data(3, "p", "", 1, 3);
    elsewhere.leader = None;
    elsewhere.meta.peers.remove(1);
    let parts = vec![left, right, elsewhere];
    let relocated = f.cache.on_epoch_not_match(&old, parts, 3, &f.stores, at(0));
    assert_eq!(relocated.len(), 3);
    assert_eq!(old.invalid_reason(), Some(InvalidReason::EpochNotMatch));
    // The old leader's store is kept as the leader of each part that has a peer there.
    assert_eq!(f.region(1).leader_index(), 1);
    assert_eq!(
        f.region(3).peers()[f.region(3).leader_index()]
            .peer
            .store_id,
        3
    );
    let cuts = f.region(1).buckets().unwrap().cut(f.region(1).range());
    assert_eq!(cuts, ["".."c", "c".."g"].map(KeyRange::from));
}

#[test]
fn a_new_tiflash_peer_that_reports_an_epoch_does_not_lead() {
    let f = Fixture::cut(&["", ""]);
    let mut next = data(1, "", "", 2, 1);
    next.meta.peers.insert(
        0,
        metapb::Peer {
            role: metapb::PeerRole::Learner.into(),
            ..peer(1, 4)
        },
    );
    f.cache
        .on_epoch_not_match(&f.region(1), vec![next], 4, &f.stores, at(0));
    let region = f.region(1);
    assert_eq!((region.peers().len(), region.other_peers().len()), (3, 1));
    assert_eq!(region.peers()[region.leader_index()].peer, peer(1, 1));
}

#[test]
fn regions_that_no_request_can_use_are_refused() {
    let stores = stores();
    let build = |data| CachedRegion::build(data, &stores, TTL, at(0)).map(|region| region.id());
    let mut without_peers = data(1, "", "", 1, 1);
    without_peers.meta.peers.clear();
    assert_eq!(build(without_peers), Err(BuildError::NoPeers(1)));
    let mut all_down = data(1, "", "", 1, 1);
    all_down.down.clone_from(&all_down.meta.peers);
    let said = build(all_down).unwrap_err().to_string();
    assert!(said.contains("store 1 is down"), "{said}");
    let mut only_tiflash = data(1, "", "", 1, 1);
    only_tiflash.meta.peers = vec![peer(1, 4)];
    let said = build(only_tiflash).unwrap_err().to_string();
    assert!(said.contains("is not TiKV"), "{said}");
    let mut unknown = data(1, "", "", 1, 1);
    unknown.meta.peers = vec![peer(1, 7), peer(1, 8)];
    assert_eq!(unknown.unresolved_stores(&stores), [7, 8]);
    let unresolved = BuildError::Unresolved {
        region: 1,
        stores: vec![7, 8],
    };
    assert_eq!(build(unknown), Err(unresolved));
}

#[test]
fn a_witness_is_left_out_unless_it_leads() {
    let stores = stores();
    stores.resolve(1, None);
    let mut witnessed = data(1, "", "", 1, 1);
    witnessed.meta.peers[1].is_witness = true;
    witnessed.leader = Some(peer(1, 3));
    let region = build(witnessed.clone(), &stores);
    assert_eq!(region.peers().len(), 1);
    assert_eq!(region.peers()[0].peer, peer(1, 3));
    // A witness that leads gets the request, and reports that it is one.
    witnessed.leader = Some(witnessed.meta.peers[1]);
    assert_eq!(build(witnessed, &stores).peers().len(), 2);
}

#[test]
fn a_region_without_a_leader_is_marked_leaderless_and_uses_its_first_peer() {
    let stores = stores();
    for leader in [None, Some(metapb::Peer::default())] {
        let mut data = data(1, "", "", 1, 1);
        data.leader = leader;
        let region = build(data, &stores);
        assert!(!region.has_leader());
        assert_eq!(region.leader_index(), 0);
        region.switch_leader(0);
        assert!(region.has_leader());
    }
}

#[test]
fn a_peer_on_an_unresolved_store_is_omitted_until_the_ttl_expires() {
    let f = Fixture::new();
    let mut data = data(1, "", "", 1, 1);
    data.meta.peers.push(peer(1, 7));
    f.load(data, REPLACE, 0);
    assert_eq!(f.region(1).peers().len(), 3);
    assert_eq!(f.hit("a", 9_000), Some(1));
    assert_eq!(f.missing("a", 10_001), MissReason::Frozen);
}

#[test]
fn send_failed_invalidates_regions_in_the_same_store() {
    let f = Fixture::cut(&["", "g", ""]);
    f.stores.get(2).unwrap().fail(0, at(0));
    assert!(f.region(1).peers()[1].has_failed_store() && f.region(2).peers()[1].has_failed_store());
    assert!(!f.region(1).peers()[0].has_failed_store());
    // A peer that becomes the leader is no longer stale.
    f.region(1).switch_leader(1);
    assert!(!f.region(1).peers()[1].has_failed_store());
}

#[test]
fn each_sweep_visits_the_next_part_of_the_cache() {
    let cuts: Vec<String> = (0..100).map(|n| format!("{n:03}")).collect();
    let cuts: Vec<&str> = [""]
        .into_iter()
        .chain(cuts.iter().map(String::as_str))
        .collect();
    let f = Fixture::cut(&cuts);
    for id in [1, 40, 100] {
        f.region(id).invalidate(InvalidReason::Other, at(0));
    }
    let due = f.region(50);
    let expiring = f.region(51);
    due.set_flag(Flag::DelayedPending);
    expiring.set_flag(Flag::DelayedPending);
    expiring.set_flag(Flag::ExpireAfterTtl);
    let mut cursor = Key::EMPTY;
    for left in [98, 97] {
        cursor = f.cache.collect(&cursor, GC_REGIONS, at(0));
        assert_eq!(f.cache.len(), left);
    }
    assert!(due.has_flag(Flag::DelayedReady));
    // `ExpireAfterTtl` does not delay a pending reload.
    assert!(expiring.has_flag(Flag::DelayedReady));
    // After the last region, the cursor wraps around.
    assert_eq!(f.cache.collect(&cursor, GC_REGIONS, at(0)), Key::EMPTY);
    let store = f.stores.get(3).unwrap();
    store.on_probed(Liveness::Unreachable, at(0));
    f.cache.collect(&Key::EMPTY, GC_REGIONS, at(0));
    assert!(f.region(2).has_flag(Flag::ExpireAfterTtl));
    assert!(!f.region(90).has_flag(Flag::ExpireAfterTtl));
}

#[test]
fn keys_are_grouped_up_to_the_first_that_is_missing() {
    let f = Fixture::cut(&["", "g", "n"]);
    let keys = ["a", "b", "g", "m", "x"];
    let grouped = f.cache.group(&keys, at(0));
    let groups: Vec<_> = grouped
        .groups
        .iter()
        .map(|(region, keys)| (region.id(), keys.clone()))
        .collect();
    assert_eq!(groups, [(1, 0..2), (2, 2..4)]);
    assert_eq!(grouped.missing, Some(4));
    assert_eq!(f.cache.group(&keys[..4], at(0)).missing, None);
}

#[test]
fn a_cover_finds_every_hole() {
    let f = Fixture::cut(&["b", "d", "f", "h"]);
    f.region(2).invalidate(InvalidReason::Other, at(0));
    f.region(1).set_flag(Flag::DelayedReady);
    let cover = |ranges: &[(&str, &str)]| {
        let bound = |end: &str| Some(Key::from(end)).filter(|end| !end.is_empty());
        let range = |(start, end): &(&str, &str)| KeyRange::new(*start, bound(end));
        let ranges: Vec<KeyRange> = ranges.iter().map(range).collect();
        let cover = f.cache.cover(&ranges, at(0));
        let regions: Vec<u64> = cover.regions.iter().map(|region| region.id()).collect();
        (regions, format!("{:?}", cover.holes))
    };
    for (ranges, regions, holes) in [
        (vec![("b", "d")], vec![1], r#"[]"#),
        (vec![("b", "h")], vec![1, 3], r#"[["d", "f")]"#),
        (
            vec![("", "")],
            vec![1, 3],
            r#"[["", "b"), ["d", "f"), ["h", +inf)]"#,
        ),
        (vec![("c", "e")], vec![1], r#"[["d", "e")]"#),
        (vec![("c", "c1"), ("c2", "c3")], vec![1], r#"[]"#),
        (
            vec![("c", "c1"), ("c2", "g")],
            vec![1, 3],
            r#"[["d", "f")]"#,
        ),
        (vec![("x", "y")], vec![], r#"[["x", "y")]"#),
        (
            vec![("a", "a1"), ("h", "")],
            vec![],
            r#"[["a", "a1"), ["h", +inf)]"#,
        ),
        (vec![("c", "c")], vec![], r#"[]"#),
    ] {
        assert_eq!(cover(&ranges), (regions, holes.to_owned()), "{ranges:?}");
    }
}

#[test]
fn a_cover_is_read_page_by_page() {
    let cuts: Vec<String> = (0..300).map(|n| format!("{n:03}")).collect();
    let cuts: Vec<&str> = cuts.iter().map(String::as_str).collect();
    let f = Fixture::cut(&cuts);
    let cover = f.cache.cover(&[KeyRange::all()], at(0));
    assert_eq!(cover.regions.len(), 299);
    assert_eq!(cover.holes, [("".."000").into(), ("299"..).into()]);
}

#[test]
fn only_newer_buckets_replace_others() {
    let region = build(data(1, "b", "y", 1, 1), &stores());
    assert_eq!(region.buckets(), None);
    for (version, kept) in [(2, 2), (1, 2), (2, 2), (3, 3)] {
        region.update_buckets(Arc::new(Buckets::new(version, vec![])));
        let known = region.buckets().map(|buckets| buckets.version());
        assert_eq!(known, Some(kept));
    }
}

#[test]
fn batch_scan_regions_merger() {
    let stores = stores();
    let regions = |text: &str| -> Vec<Arc<CachedRegion>> {
        let bounds = text
            .split_whitespace()
            .map(|word| word.split_once('-').unwrap());
        bounds
            .map(|(start, end)| build(data(1, start, end, 1, 1), &stores))
            .collect()
    };
    for (cached, loaded, merged) in [
        ("", "", ""),
        ("a-b c-d", "", "a-b c-d"),
        ("", "a-b b-c", "a-b b-c"),
        ("a-b", "b-c c-d", "a-b b-c c-d"),
        ("c-d", "a-b b-c", "a-b b-c c-d"),
        ("a-b c-d e-f", "b-c d-e", "a-b b-c c-d d-e e-f"),
        ("a-b c-d", "a-b b-c c-d", "a-b b-c c-d"),
        ("a-b b-c", "-", "-"),
        ("b-c d-e", "a-f", "a-f"),
        ("a-c", "b-d", "a-c b-d"),
        ("b-d", "a-c c-f", "a-c c-f"),
        ("c-", "a-b b-c", "a-b b-c c-"),
        ("c-e e-", "a-b b-c", "a-b b-c c-e e-"),
        ("c-d", "a-b b-", "a-b b-"),
        ("b-c", "a-b c-d", "a-b b-c c-d"),
        ("a-b b-c", "-b", "-b b-c"),
        ("a-b b-c", "b-", "a-b b-"),
        ("a-b c-d", "b-", "a-b b-"),
        ("a-b c-d", "b-e", "a-b b-e"),
        ("a-b c-d e-f g-h i-j", "b-i", "a-b b-i i-j"),
        ("a-b c-e", "b-d", "a-b b-d c-e"),
        ("a-b c-e", "b-d d-f", "a-b b-d d-f"),
        ("a-b c-f", "b-d d-e e-g", "a-b b-d d-e e-g"),
        ("a-b c-g", "b-d d-e f-h", "a-b b-d d-e c-g f-h"),
    ] {
        let got = merge(regions(cached), regions(loaded));
        let got: Vec<_> = got.iter().map(|region| region.range().clone()).collect();
        let expected: Vec<_> = regions(merged).iter().map(|r| r.range().clone()).collect();
        assert_eq!(got, expected, "{cached} with {loaded}");
    }
}

/// Each region counts the versions of its buckets by itself.
#[test]
fn a_new_region_does_not_get_the_buckets_of_the_one_it_was_split_from() {
    let f = Fixture::cut(&["", ""]);
    let old = f.region(1);
    old.update_buckets(Arc::new(Buckets::new(9 << 32, vec!["k".into()])));
    let mut right = data(2, "g", "", 1, 2);
    let parts = vec![data(1, "", "g", 1, 2), right.clone()];
    f.cache.on_epoch_not_match(&old, parts, 1, &f.stores, at(0));
    right.buckets = Some(Arc::new(Buckets::new(6 << 32, vec!["p".into()])));
    f.load(right, REPLACE, 0);
    let version = |id| f.region(id).buckets().unwrap().version();
    assert_eq!([version(1), version(2)], [9 << 32, 6 << 32]);
}

/// Otherwise the request would be repeated without a backoff.
#[test]
fn an_outdated_region_from_a_store_is_not_reported_as_cached() {
    let f = Fixture::new();
    f.load(data(1, "a", "c", 1, 5), REPLACE, 0);
    f.load(data(2, "x", "z", 1, 8), REPLACE, 0);
    let merged = vec![data(1, "a", "z", 1, 7)];
    let old = f.region(1);
    let cached = f
        .cache
        .on_epoch_not_match(&old, merged, 1, &f.stores, at(0));
    assert!(cached.is_empty(), "{cached:?}");
}

#[test]
fn a_region_whose_leader_is_on_an_unresolved_store_is_leaderless() {
    let mut data = data(1, "", "", 1, 1);
    data.meta.peers.push(peer(1, 7));
    data.leader = Some(peer(1, 7));
    assert!(!build(data, &stores()).has_leader());
}
