//! Loads of the whole region cache: when connecting, periodically, and on request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use tikv_core::wire::Command;
use tikv_core::{KeyRange, Regions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{Request, Requests, add_rule, calm, client_with, report, split_at};

const INTERVAL: Duration = Duration::from_secs(30);

fn cached(regions: &Regions, key: &str) -> Option<KeyRange> {
    regions.cached(key).map(|region| region.range)
}

/// Counts the scans of regions that reach PD, and delays each.
fn count_scans(sim: &Sim, delay: Option<Duration>) -> impl Fn() -> usize + use<> {
    // A lookup of single keys has no limit.
    let is_scan =
        |it: &Request| matches!(&it.message, Command::BatchScanRegions(it) if it.limit > 0);
    add_rule(sim, move |it| {
        delay.filter(|_| is_scan(it)).map(Failure::Delay)
    });
    let requests = Requests::record(sim);
    move || requests.count_if(is_scan)
}

#[test]
fn preload_caches_every_region_and_nothing_is_loaded_by_default() {
    calm(&[]).run(async |sim| {
        let keys: Vec<String> = (0..300).map(|n| format!("{n:03}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        report(&sim, &split_at(&sim, &keys));
        let scans = count_scans(&sim, None);
        let lazy = sim.client().await?.regions();
        sim.sleep(INTERVAL * 4).await;
        assert_eq!((cached(&lazy, "000"), scans()), (None, 0));

        let client = client_with(&sim, |config| config.regions.preload = true).await?;
        for key in keys.into_iter().chain([""]) {
            assert_eq!(
                cached(&client.regions(), key).expect(key).start(),
                &key.into()
            );
        }
        assert_eq!(scans(), 3);
        Ok(())
    });
}

#[test]
fn a_preload_that_takes_too_long_does_not_fail_the_connection() {
    calm(&[]).run(async |sim| {
        let (scans, began) = (count_scans(&sim, Some(INTERVAL)), sim.now());
        let client = client_with(&sim, |config| config.regions.preload = true).await?;
        assert!(scans() > 0 && sim.now() - began <= Duration::from_secs(10));
        assert_eq!(client.snapshot().await?.get("k").await?, None);
        Ok(())
    });
}

#[test]
fn the_periodic_refresh_follows_the_cluster_until_the_client_is_closed() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.regions.refresh_interval = Some(INTERVAL)).await?;
        let (regions, scans) = (client.regions(), count_scans(&sim, None));
        sim.sleep(INTERVAL + Duration::from_secs(1)).await;
        assert_eq!((cached(&regions, "a"), scans()), (Some(KeyRange::all()), 1));

        let outage = sim.cluster().stop_pd();
        sim.sleep(INTERVAL * 4).await;
        assert_eq!(cached(&regions, "a"), Some(KeyRange::all()));
        drop(outage);
        report(&sim, &split_at(&sim, &["m"]));
        sim.sleep(INTERVAL * 2).await;
        assert_eq!(cached(&regions, "a"), Some((.."m").into()));
        assert_eq!(cached(&regions, "m"), Some(("m"..).into()));

        client.close(Duration::ZERO).await;
        let before = scans();
        sim.sleep(INTERVAL * 3).await;
        assert_eq!(scans(), before);
        Ok(())
    });
}

/// client-go puts the changed regions into the cache by hand; here the cluster changes. Its cache
/// keeps an outdated region that overlaps a newer one, which this one never does.
/// (client-go: TestRefreshCache)
#[test]
fn refresh_cache() {
    calm(&[]).run(async |sim| {
        let regions = sim.client().await?.regions();
        assert_eq!(regions.reload(..).await?, 1);
        let whole = regions.cached("").expect("it is cached");
        assert_eq!(whole.range, KeyRange::all());
        assert_eq!(regions.locate_id(whole.id).await?, Some(whole));

        report(&sim, &split_at(&sim, &["2"]));
        assert_eq!(regions.reload("2"..).await?, 1);
        assert_eq!(cached(&regions, "2"), Some(("2"..).into()));
        assert_eq!(cached(&regions, ""), None);
        assert_eq!(regions.reload(.."2").await?, 1);
        assert_eq!(cached(&regions, ""), Some((.."2").into()));
        assert_eq!(cached(&regions, "2"), Some(("2"..).into()));

        // A hole between two cached regions.
        report(&sim, &split_at(&sim, &["1"]));
        assert_eq!(regions.reload(.."1").await?, 1);
        let found = ["", "1", "2"].map(|key| cached(&regions, key));
        assert_eq!(found, [Some((.."1").into()), None, Some(("2"..).into())]);

        assert!(sim.cluster().merge_at("1") && sim.cluster().merge_at("2"));
        assert_eq!(regions.reload(..).await?, 1);
        for key in ["", "1", "2"] {
            assert_eq!(cached(&regions, key), Some(KeyRange::all()));
        }
        Ok(())
    });
}

/// (client-go: TestRefreshCacheConcurrency)
#[test]
fn refresh_cache_concurrency() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| {
            config.regions.refresh_interval = Some(Duration::from_millis(7));
        });
        let regions = client.await?.with_retries(false).regions();
        let (id, is_done) = (regions.locate("k").await?.id, AtomicBool::new(false));
        let refresh = async {
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(regions.reload(..).await, Ok(1));
            }
        };
        let look_up = async {
            for round in 0..500 {
                let region = regions.locate_id(id).await.unwrap().expect("it exists");
                assert_eq!((region.id, &region.range), (id, &KeyRange::all()));
                if round % 10 == 0 {
                    regions.invalidate(&region);
                }
                sim.sleep(Duration::from_millis(8)).await;
            }
            is_done.store(true, Ordering::Relaxed);
        };
        join(refresh, look_up).await;
        Ok(())
    });
}
