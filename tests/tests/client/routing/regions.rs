//! What a client finds out about regions, and how it keeps up with changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{KeyRange, Region};
use tikv_proto::metapb;

use crate::{Requests, calm, cut_into_buckets, leader_of, region_of, report, split_at, writing};

fn ranges(regions: &[Region]) -> Vec<KeyRange> {
    regions.iter().map(|region| region.range.clone()).collect()
}

fn ids(regions: &[Region]) -> Vec<u64> {
    regions.iter().map(|region| region.id).collect()
}

#[test]
fn regions_are_found_by_key_and_by_range() {
    calm(&["g", "p"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let found = regions.locate("h").await?;
        assert_eq!(found.range, KeyRange::from("g".."p"));
        assert_eq!(
            found.id,
            sim.with_cluster(|cluster, _| region_of(cluster, "h"))
        );
        assert_eq!(found.peers.len(), 3);
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "h").0);
        assert_eq!(found.leader.map(|peer| peer.store), Some(leader));
        assert_eq!(
            (&found.buckets[..], found.buckets_version),
            (&[found.range.clone()][..], 0)
        );
        let all: [KeyRange; 3] = [(.."g").into(), ("g".."p").into(), ("p"..).into()];
        for (range, expected) in [
            (KeyRange::all(), &all[..]),
            (("a".."h").into(), &all[..2]),
            (("g".."p").into(), &all[1..2]),
            (("z"..).into(), &all[2..]),
            (("h".."h").into(), &[]),
        ] {
            let found = regions.locate_range(range.clone()).await?;
            assert_eq!(ranges(&found), expected, "{range:?}");
        }
        assert_eq!(regions.warm_up("a".."h").await?, 2);
        Ok(())
    });
}

#[test]
fn list_region_ids_in_cache() {
    calm(&["m"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let [left, right] =
            sim.with_cluster(|cluster, _| ["a", "m"].map(|key| region_of(cluster, key)));
        assert_eq!(ids(&regions.locate_range("a".."z").await?), [left, right]);
        assert_eq!(ids(&regions.locate_range("m".."z").await?), [right]);
        assert_eq!(ids(&regions.locate_range("a"..="m").await?), [left, right]);
        assert_eq!(ids(&regions.locate_range("a".."m").await?), [left]);
        Ok(())
    });
}

/// A new region has sent PD no heartbeat yet, so PD returns no region for its keys.
#[test]
fn scan_regions_with_gaps() {
    for is_batch in [false, true] {
        calm(&[]).run(async move |sim| {
            let regions = sim.client().await?.regions();
            let parts = split_at(&sim, &["a", "c", "e"]);
            report(&sim, &[parts[0], parts[1], parts[3]]);
            let found = sim.spawn(async move {
                match is_batch {
                    true => regions.locate_ranges([KeyRange::all()]).await,
                    false => regions.locate_range(..).await,
                }
            });
            sim.sleep(Duration::from_secs(1)).await;
            report(&sim, &[parts[2]]);
            assert_eq!(ids(&found.await?), parts);
            Ok(())
        });
    }
}

#[test]
fn only_the_given_version_of_a_region_is_invalidated() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let regions = sim.client().await?.regions();
        let found = regions.locate("a").await?;
        assert_eq!(regions.locate("b").await?, found);
        let asked = seen.count("BatchScanRegions");
        regions.invalidate(&found);
        assert_eq!(regions.locate("a").await?, found);
        assert_eq!(seen.count("BatchScanRegions"), asked + 1);
        // Another version is cached by now: that one stays.
        let mut old = found;
        old.epoch.version -= 1;
        regions.invalidate(&old);
        regions.locate("a").await?;
        assert_eq!(seen.count("BatchScanRegions"), asked + 1);
        Ok(())
    });
}

#[test]
fn a_leader_on_a_new_store_is_found() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().locate("a").await?;
        let new = sim.with_cluster(|cluster, now_ms| {
            let (region, new) = (region_of(cluster, "a"), cluster.add_store(now_ms));
            cluster.add_peer(now_ms, region, new, metapb::PeerRole::Voter);
            assert!(cluster.transfer_leader(now_ms, region, new));
            cluster.send_region_heartbeat(region);
            new
        });
        client.snapshot().await?.get("a").await?;
        let found = client.regions().locate("a").await?;
        assert_eq!(found.leader.map(|peer| peer.store), Some(new));
        assert_eq!(found.peers.len(), 4);
        Ok(())
    });
}

#[test]
fn a_leader_is_found_after_the_cached_one_was_removed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.with_cluster(|cluster, now_ms| {
            cluster.transfer_leader(now_ms, region_of(cluster, "a"), 2)
        });
        client.snapshot().await?.get("a").await?;
        sim.with_cluster(|cluster, now_ms| {
            let region = region_of(cluster, "a");
            assert!(cluster.transfer_leader(now_ms, region, 3));
            assert!(cluster.remove_peer(now_ms, region, 2));
            cluster.set_store_offline(2);
            cluster.stop_store(2);
            assert!(cluster.remove_store(now_ms, 2));
            cluster.send_region_heartbeat(region);
        });
        client.snapshot().await?.get("a").await?;
        let found = client.regions().locate("a").await?;
        assert_eq!(found.leader.map(|peer| peer.store), Some(3));
        client.regions().invalidate(&found);
        assert_eq!(client.regions().locate("a").await?.peers.len(), 2);
        Ok(())
    });
}

/// PD does not know of a split yet. The store that refuses a request names the regions that are
/// there.
#[test]
fn stale_epoch() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        writing(&client, &["a", "c"]).await?.commit().await?;
        split_at(&sim, &["b"]);
        let asked = seen.count("BatchScanRegions");
        let snapshot = client.snapshot().await?;
        for key in ["a", "c"] {
            assert!(snapshot.get(key).await?.is_some());
        }
        assert_eq!(seen.count("BatchScanRegions"), asked);
        assert_eq!(
            client.regions().locate("c").await?.range,
            KeyRange::from("b"..)
        );
        Ok(())
    });
}

#[test]
fn buckets_from_pd_are_kept_when_their_region_is_reloaded() {
    calm(&["m"]).run(async |sim| {
        let region = cut_into_buckets(&sim, &["c", "f"]);
        report(&sim, &[region]);
        let regions = sim.client().await?.regions();
        let found = regions.locate("a").await?;
        let expected: [KeyRange; 3] = [(.."c").into(), ("c".."f").into(), ("f".."m").into()];
        assert_eq!(found.buckets, expected);
        assert!(found.buckets_version > 0);
        // They are kept when the region is loaded again without them.
        regions.invalidate(&found);
        assert_eq!(regions.warm_up("a".."b").await?, 1);
        assert_eq!(regions.locate("a").await?.buckets, expected);
        Ok(())
    });
}

#[test]
fn regions_are_found_by_id() {
    calm(&["m"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let id = sim.with_cluster(|cluster, _| region_of(cluster, "x"));
        let found = regions.locate_id(id).await?.expect("it exists");
        assert_eq!((found.id, &found.range), (id, &("m"..).into()));
        let began = sim.now();
        assert_eq!(
            (regions.locate_id(id).await?, sim.now()),
            (Some(found), began)
        );
        assert_eq!(regions.locate_id(12_345).await?, None);
        Ok(())
    });
}

#[test]
fn a_reload_by_id_passes_the_cache_and_updates_it() {
    calm(&["m"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let cached = regions.locate("x").await?;
        report(&sim, &split_at(&sim, &["p"]));
        assert_eq!(regions.locate_id(cached.id).await?, Some(cached.clone()));

        let requests = Requests::record(&sim);
        let current = regions.reload_id(cached.id).await?.expect("it exists");
        assert_eq!((current.id, &current.range), (cached.id, &("p"..).into()));
        assert_eq!(regions.locate_id(cached.id).await?.as_ref(), Some(&current));
        assert_eq!(regions.reload_id(cached.id).await?, Some(current));
        assert_eq!(requests.count("GetRegionById"), 2);
        assert_eq!(regions.reload_id(12_345).await?, None);
        Ok(())
    });
}

#[test]
fn a_reload_by_id_removes_a_merged_region_from_the_cache() {
    calm(&["m"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let ids = [regions.locate("a").await?.id, regions.locate("x").await?.id];
        assert!(sim.cluster().merge_at("x"));
        let merged = sim.with_cluster(|cluster, _| cluster.regions().ids().collect::<Vec<_>>());
        report(&sim, &merged);
        let gone = ids.into_iter().find(|id| !merged.contains(id)).unwrap();
        assert_eq!(regions.reload_id(gone).await?, None);
        assert_eq!(regions.locate_id(gone).await?, None);
        Ok(())
    });
}

#[test]
fn many_ranges_are_looked_up_by_one_request() {
    calm(&["c", "f", "m"]).run(async |sim| {
        let requests = Requests::record(&sim);
        let regions = sim.client().await?.regions();
        let found = regions
            .locate_ranges(["g".."n", "a".."aa", "b".."c"])
            .await?;
        assert_eq!(
            ranges(&found),
            [(.."c").into(), ("f".."m").into(), ("m"..).into()]
        );
        assert_eq!(requests.count("BatchScanRegions"), 1);
        Ok(())
    });
}

#[test]
fn range_lookups_load_buckets_on_request() {
    calm(&["m"]).run(async |sim| {
        report(
            &sim,
            &[
                cut_into_buckets(&sim, &["c"]),
                cut_into_buckets(&sim, &["p", "t"]),
            ],
        );
        let regions = sim.client().await?.regions();
        for (on, expected) in [(false, [1, 1]), (true, [2, 3])] {
            let found = regions.with_buckets(on).locate_range(..).await?;
            assert_eq!(
                Vec::from_iter(found.iter().map(|it| it.buckets.len())),
                expected
            );
        }
        Ok(())
    });
}

#[test]
fn the_error_for_a_region_without_replicas_names_its_store_and_not_pd() {
    calm(&["m"]).run(async |sim| {
        sim.with_cluster(|cluster, now_ms| {
            let (lost, kept) = (region_of(cluster, "x"), region_of(cluster, "a"));
            cluster.transfer_leader(now_ms, kept, 2);
            cluster.transfer_leader(now_ms, lost, 1);
            assert!(cluster.remove_peer(now_ms, lost, 2) && cluster.remove_peer(now_ms, lost, 3));
            assert!(cluster.send_region_heartbeat(kept) && cluster.send_region_heartbeat(lost));
            cluster.stop_store(1);
            let store = cluster.store_mut(1).unwrap();
            store.meta.set_state(metapb::StoreState::Tombstone);
        });
        let patient = sim.client().await?;
        for client in [patient.with_timeout(Duration::from_secs(2)), patient] {
            let snapshot = client.snapshot().await?;
            for error in [
                client.put("x", "1").await.map(drop),
                snapshot.batch_get(["a", "x"]).await.map(drop),
                snapshot.scan(..).into_vec().await.map(drop),
                client.locks().scan(..).into_vec().await.map(drop),
                client.regions().locate_range(..).await.map(drop),
                client.gc().delete_range("a".."z").await.map(drop),
            ] {
                let error = error.unwrap_err();
                let said = error.to_string();
                assert!(error.is_temporary(), "{said}");
                assert!(said.contains("store 1 has been removed"), "{said}");
                assert!(
                    !said.contains("PD could not") && !said.contains("PD request"),
                    "{said}"
                );
            }
        }
        Ok(())
    });
}

#[test]
fn the_error_for_a_region_without_a_majority_names_a_lost_store() {
    let mut wrong = Vec::new();
    for (lost, is_removed) in [
        ([1, 2], false),
        ([1, 3], false),
        ([1, 2], true),
        ([1, 3], true),
    ] {
        calm(&[]).run(async |sim| {
            let warm = sim.client().await?;
            warm.put("k", "1").await?;
            sim.with_cluster(|cluster, _| {
                let region = region_of(cluster, "k");
                assert_eq!(cluster.region(region).unwrap().leader, Some(2));
                cluster.clear_leader(region);
                for store in lost {
                    cluster.stop_store(store);
                    if is_removed {
                        let store = cluster.store_mut(store).unwrap();
                        store.meta.set_state(metapb::StoreState::Tombstone);
                    }
                }
            });
            sim.sleep(Duration::from_secs(30)).await;
            for client in [warm, sim.client().await?] {
                for timeout_ms in (1_000..3_000).step_by(170) {
                    let client = client.with_timeout(Duration::from_millis(timeout_ms));
                    let said = client.get("k").await.unwrap_err().to_string();
                    let state = if is_removed { " has been removed" } else { "" };
                    let names = |store| said.contains(&format!("store {store}{state}"));
                    if !lost.iter().any(names) {
                        wrong.push(format!("{lost:?} {is_removed}: {said}"));
                    }
                }
            }
            Ok(())
        });
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_lookup_of_many_long_keys_has_small_requests() {
    calm(&["k0100", "k0500"]).run(async |sim| {
        let snapshot = sim.client().await?.snapshot().await?;
        let largest = Arc::new(AtomicUsize::new(0));
        let noted = largest.clone();
        sim.cluster().on_request(move |it| {
            if let Command::BatchScanRegions(scan) = it.message {
                let bounds = scan
                    .ranges
                    .iter()
                    .flat_map(|it| [&it.start_key, &it.end_key]);
                noted.fetch_max(bounds.map(|bound| bound.len()).sum(), Ordering::Relaxed);
            }
            None
        });
        let keys = (0..1000).map(|row| format!("k{row:04}{}", "_".repeat(4000)));
        assert_eq!(snapshot.batch_get(keys).await?.len(), 1000);
        let largest = largest.load(Ordering::Relaxed);
        assert!((40_000..70_000).contains(&largest), "{largest}");
        Ok(())
    });
}

#[test]
fn one_long_key_does_not_shrink_the_lookups_of_short_ones() {
    let bounds = Vec::from_iter((1..100).map(|row| &*format!("k{row:02}").leak()));
    calm(&bounds).run(async |sim| {
        let mut lookups = Vec::new();
        for last_key_bytes in [1, 4000] {
            let snapshot = sim.client().await?.snapshot().await?;
            let requests = Requests::record(&sim);
            let short_keys = (0..100).map(|row| format!("k{row:02}_"));
            let keys = short_keys.chain(["z".repeat(last_key_bytes)]);
            assert_eq!(snapshot.batch_get(keys).await?.len(), 101);
            lookups.push(requests.count("BatchScanRegions"));
        }
        assert!(lookups[0] > 0 && lookups[1] == lookups[0], "{lookups:?}");
        Ok(())
    });
}
