//! The sources of the safe timestamp: PD's minimum of the cluster, PD's value of each store, and
//! the stores. (client-go: `tikv/kv_test.go`, `integration_tests/pd_api_test.go`)

use tikv_core::Oracle;
use tikv_core::wire::Response;
use tikv_mock::Failure;
use tikv_proto::kvrpcpb::StoreSafeTsResponse;

use super::*;
use crate::{Requests, add_rule, calm, clear_rules};

const TIKV: u64 = 1;
const TIFLASH: u64 = 2;

/// A store of TiKV in the zone `z1` that reports 100, and one of TiFlash in `z2` that reports 80.
struct Zones {
    sim: Sim,
    driver: Scripted,
    oracle: Oracle,
    requests: Requests,
}

fn in_zones(from_pd: bool, test: impl AsyncFn(&Zones)) {
    let run = calm(&[]).configure(|config| config.stores = 2);
    run.run(async |sim| {
        sim.with_cluster(|cluster, _| {
            assert!(cluster.label_store(TIKV, "zone", "z1"));
            assert!(cluster.label_store(TIFLASH, "zone", "z2"));
            assert!(cluster.label_store(TIFLASH, "engine", "tiflash"));
        });
        let mut config = ProtocolConfig::default();
        config.oracle.safe_timestamps_from_pd = from_pd;
        let (driver, client) = Scripted::connect(&sim, config).await?;
        let zones = Zones {
            sim: sim.clone(),
            driver,
            oracle: client.oracle(),
            requests: Requests::record(&sim),
        };
        zones.stores_report(100, 80);
        zones.pd_reports(0, 0, 0);
        test(&zones).await;
        Ok(())
    });
}

impl Zones {
    fn stores_report(&self, tikv: u64, tiflash: u64) {
        clear_rules(&self.sim);
        add_rule(&self.sim, move |request| {
            let is_tikv = request.store == Some(TIKV);
            let safe_ts = if is_tikv { tikv } else { tiflash };
            let response = Response::GetStoreSafeTs(StoreSafeTsResponse { safe_ts });
            let reply = Failure::Reply(Box::new(response));
            request.is("GetStoreSafeTs").then_some(reply)
        });
    }

    fn pd_reports(&self, cluster: u64, tikv: u64, tiflash: u64) {
        self.driver.script(move |request| {
            let stores = match request.path.strip_prefix("/pd/api/v1/min-resolved-ts") {
                Some("") => "null".into(),
                Some("?scope=1,2") => format!(r#"{{"1": {tikv}, "2": {tiflash}}}"#),
                _ => panic!("{request:?}"),
            };
            let head = format!(r#""is_real_time": true, "min_resolved_ts": {cluster}"#);
            Outcome::Response(
                200,
                format!(r#"{{{head}, "stores_min_resolved_ts": {stores}}}"#),
            )
        });
    }

    async fn safe(&self, zone: Option<&str>) -> u64 {
        self.oracle.safe_timestamp(zone).await.unwrap().as_u64()
    }

    /// The safe timestamps of the cluster, of `z1` and of `z2`.
    async fn all(&self) -> [u64; 3] {
        [
            self.safe(None).await,
            self.safe(Some("z1")).await,
            self.safe(Some("z2")).await,
        ]
    }

    /// Waits until the cached timestamps have expired.
    async fn expire(&self) {
        self.sim.sleep(2 * SECOND).await;
    }

    fn store_requests(&self) -> usize {
        self.requests.count("GetStoreSafeTs")
    }
}

/// (client-go: TestMinSafeTsFromStores)
#[test]
fn min_safe_ts_from_stores() {
    in_zones(true, async |zones| {
        assert_eq!(zones.all().await, [80, 100, 80]);
        assert_eq!(zones.store_requests(), 2);
    });
}

/// (client-go: TestMinSafeTsFromStoresWithAllZeros)
#[test]
fn min_safe_ts_from_stores_with_all_zeros() {
    in_zones(true, async |zones| {
        zones.stores_report(0, 0);
        for requests in [2, 4] {
            assert_eq!(
                (zones.safe(None).await, zones.store_requests()),
                (0, requests)
            );
            zones.expire().await;
        }
    });
}

/// (client-go: TestMinSafeTsFromStoresWithSomeZeros)
#[test]
fn min_safe_ts_from_stores_with_some_zeros() {
    in_zones(true, async |zones| {
        zones.stores_report(100, 0);
        for requests in [2, 4] {
            assert_eq!(
                (zones.safe(None).await, zones.store_requests()),
                (100, requests)
            );
            zones.expire().await;
        }
    });
}

/// (client-go: TestMinSafeTsFromPD)
#[test]
fn min_safe_ts_from_pd() {
    in_zones(true, async |zones| {
        zones.pd_reports(90, 0, 0);
        // Callers share one request, and its result is cached.
        assert_eq!(
            futures_util::join!(zones.safe(None), zones.safe(None)),
            (90, 90)
        );
        assert_eq!((zones.safe(None).await, zones.store_requests()), (90, 0));
        assert_eq!(zones.driver.take_attempts().len(), 1);
    });
}

/// (client-go: TestMinSafeTsFromPDByStores)
#[test]
fn min_safe_ts_from_pd_by_stores() {
    in_zones(true, async |zones| {
        zones.pd_reports(u64::MAX, 100 + TIKV, 100 + TIFLASH);
        assert_eq!(zones.all().await, [101, 101, 102]);
        assert_eq!(zones.store_requests(), 0);
    });
}

/// (client-go: TestMinSafeTsFromMixed1)
#[test]
fn min_safe_ts_from_mixed1() {
    in_zones(true, async |zones| {
        zones.pd_reports(u64::MAX, 10, 0);
        assert_eq!(zones.all().await, [10, 10, 80]);
        assert_eq!(zones.store_requests(), 1);
    });
}

/// (client-go: TestMinSafeTsFromMixed2)
#[test]
fn min_safe_ts_from_mixed2() {
    in_zones(true, async |zones| {
        zones.pd_reports(u64::MAX, u64::MAX, 10);
        assert_eq!(zones.all().await, [10, 100, 10]);
        assert_eq!(zones.store_requests(), 1);
    });
}

/// (client-go: TestGetStoresMinResolvedTS)
#[test]
fn get_stores_min_resolved_ts() {
    in_zones(true, async |zones| {
        zones.stores_report(150, 150);
        zones.pd_reports(100, 100, 100);
        assert_eq!(
            (zones.safe(Some("z1")).await, zones.store_requests()),
            (100, 0)
        );
    });
}

/// (client-go: TestDCLabelClusterMinResolvedTS)
#[test]
fn dc_label_cluster_min_resolved_ts() {
    in_zones(true, async |zones| {
        zones.stores_report(150, 150);
        zones.pd_reports(100, 100, 100);
        assert_eq!((zones.safe(None).await, zones.store_requests()), (100, 0));
        zones.pd_reports(0, 0, 0);
        assert_eq!(
            (zones.safe(Some("z1")).await, zones.store_requests()),
            (150, 2)
        );
    });
}

/// (client-go: TestInitClusterMinResolvedTSZero)
#[test]
fn init_cluster_min_resolved_ts_zero() {
    in_zones(true, async |zones| {
        // In the last step, PD is behind the stores, which must not lower the result.
        for (pd, stores, expected) in [(0, 0, 0), (100, 0, 100), (0, 150, 150), (120, 150, 150)] {
            zones.pd_reports(pd, pd, pd);
            zones.stores_report(stores, stores);
            assert_eq!(zones.safe(None).await, expected);
            zones.expire().await;
        }
    });
}

#[test]
fn the_stores_are_queried_if_the_http_api_fails() {
    let not_found = Outcome::Response(404, String::new());
    for outcome in [
        Outcome::Hangs,
        Outcome::Refused,
        Outcome::Unknown,
        not_found,
    ] {
        for (from_pd, attempts, limit) in [(true, 2, 3 * SECOND), (false, 0, SECOND / 5)] {
            in_zones(from_pd, async |zones| {
                let (outcome, began) = (outcome.clone(), zones.sim.now());
                zones.driver.script(move |_| outcome.clone());
                assert_eq!(zones.all().await, [80, 100, 80]);
                assert_eq!(zones.driver.take_attempts().len(), attempts);
                assert!(zones.sim.now().since(began) < limit);
            });
        }
    }
}

#[test]
fn a_short_timeout_gets_the_cached_timestamp_while_pd_hangs() {
    for (of_cluster, expected) in [(90, 90), (0, 80)] {
        let run = calm(&[]).configure(|config| config.stores = 1);
        run.run(async |sim| {
            let mut config = ProtocolConfig::default();
            config.oracle.safe_timestamps_from_pd = true;
            let (driver, client) = Scripted::connect(&sim, config).await?;
            let body = format!(
                r#"{{"is_real_time": true, "min_resolved_ts": {of_cluster},
                    "stores_min_resolved_ts": {{"1": 80}}}}"#
            );
            driver.script(move |_| Outcome::Response(200, body.clone()));
            let oracle = client.with_timeout(SECOND / 4).oracle();
            assert_eq!(oracle.safe_timestamp(None).await?.as_u64(), expected);
            driver.script(|_| Outcome::Hangs);
            let _outage = sim.cluster().stop_pd();
            for _ in 0..40 {
                assert_eq!(oracle.safe_timestamp(None).await?.as_u64(), expected);
                sim.sleep(SECOND / 5).await;
            }
            Ok(())
        });
    }
}
