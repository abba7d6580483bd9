//! Look-ups of regions at PD. Those that come while one is under way share the next request.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::wire::{Command, Response};
use tikv_core::{CircuitBreaker, Error, ErrorKind, ProtocolConfig, TransactionClient};
use tikv_mock::Failure;
use tikv_proto::pdpb;

use crate::{
    Requests, WAY, add_rule, calm, clear_rules, fail, fail_once, forbid, region_of, report,
    split_at, writing,
};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[test]
fn a_single_lookup_takes_one_round_trip() {
    calm(&["b"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        // Stores are known after the first one.
        regions.locate("a").await?;
        let began = sim.now();
        regions.locate("b").await?;
        assert_eq!(sim.now() - began, WAY * 2);
        Ok(())
    });
}

#[test]
fn lookups_that_wait_share_the_next_request() {
    calm(&KEYS[1..]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().locate("z").await?;
        let (requests, began) = (Requests::record(&sim), sim.now());
        let mut look_ups = Vec::new();
        for key in &KEYS[..5] {
            let regions = client.regions();
            look_ups.push(sim.spawn(async move { regions.locate(*key).await }));
            sim.sleep(Duration::from_millis(1)).await;
        }
        for look_up in look_ups {
            look_up.await?;
        }
        let sizes = requests.select(|request| match &request.message {
            Command::BatchScanRegions(query) => Some(query.ranges.len()),
            _ => None,
        });
        assert_eq!(sizes, [1, 4]);
        assert_eq!(sim.now() - began, WAY * 4);
        Ok(())
    });
}

#[test]
fn a_lookup_that_times_out_or_is_dropped_does_not_delay_other_lookups() {
    calm(&KEYS[1..]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().locate("z").await?;
        let began = sim.now();
        let locate = |key| {
            let regions = client.regions();
            sim.spawn(async move { regions.locate(key).await.map(drop) })
        };
        let first = locate("a");
        let hasty = client.with_timeout(WAY).regions();
        let late = sim.spawn(async move { hasty.locate("b").await });
        let others = [locate("c"), locate("d")];
        let regions = client.regions();
        assert!(sim.within(WAY, regions.locate("e")).await.is_none());
        let error = late.await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded);
        assert_eq!(sim.now() - began, WAY);
        first.await?;
        for other in others {
            other.await?;
        }
        assert_eq!(sim.now() - began, WAY * 4);
        Ok(())
    });
}

/// What can go wrong with a request: it is repeated.
#[test]
fn lookups_are_retried_when_their_shared_request_fails() {
    let error = |kind: pdpb::ErrorType| {
        let error = pdpb::Error {
            r#type: kind.into(),
            message: "not now".into(),
        };
        let header = pdpb::ResponseHeader {
            cluster_id: 1,
            error: Some(error),
        };
        Failure::Reply(Box::new(Response::BatchScanRegions(
            pdpb::BatchScanRegionsResponse {
                header: Some(header),
                ..Default::default()
            },
        )))
    };
    for failure in [
        // The connection breaks.
        Failure::LoseReply,
        error(pdpb::ErrorType::NotBootstrapped),
        error(pdpb::ErrorType::RegionNotFound),
        error(pdpb::ErrorType::Unknown),
    ] {
        calm(&KEYS[1..]).run(async move |sim| {
            let client = sim.client().await?;
            fail_once(&sim, "BatchScanRegions", failure.clone());
            fail_once(&sim, "BatchScanRegions", failure.clone());
            let look_ups = KEYS.map(|key| {
                let regions = client.regions();
                sim.spawn(async move { regions.locate(key).await })
            });
            for (look_up, key) in look_ups.into_iter().zip(KEYS) {
                let found = look_up.await?;
                assert!(found.range.contains(key.as_bytes()), "{failure:?}");
            }
            assert!(sim.now().as_millis() < 3_000, "{failure:?}");
            Ok(())
        });
    }
}

/// The member that led before refuses look-ups, whether it has regions or not.
#[test]
fn lookups_follow_the_leader_of_pd() {
    for followers_answer in [false, true] {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?;
            writing(&client, &["a"]).await?.commit().await?;
            sim.with_cluster(|cluster, now_ms| {
                cluster.pd_mut().set_leader(now_ms, Some(1));
                cluster.pd_mut().set_follower_handles(followers_answer);
                cluster.pd_mut().freeze_followers(true);
            });
            let new = split_at(&sim, &["c"]);
            report(&sim, &new);
            client
                .regions()
                .invalidate(&client.regions().locate("a").await?);
            let snapshot = client.snapshot().await?;
            let client = client.with_timeout(Duration::from_secs(3));
            for key in ["a", "d", "z"] {
                snapshot.get(key).await?;
            }
            let found = client.regions().locate("d").await?;
            let expected = sim.with_cluster(|cluster, _| region_of(cluster, "d"));
            assert_eq!(found.id, expected);
            Ok(())
        });
    }
}

#[test]
fn the_leader_of_pd_is_found_by_a_client_that_only_looks_up_regions() {
    calm(&["m"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        regions.locate("a").await?;
        sim.with_cluster(|cluster, now_ms| {
            cluster.pd_mut().set_leader(now_ms, Some(1));
            cluster.pd_mut().freeze_followers(true);
        });
        let new = split_at(&sim, &["c"]);
        report(&sim, &new);
        regions.invalidate(&regions.locate("d").await?);
        let expected = sim.with_cluster(|cluster, _| region_of(cluster, "d"));
        assert_eq!(regions.locate("d").await?.id, expected);
        Ok(())
    });
}

#[test]
fn lookups_end_when_their_client_is_closed() {
    for millis in [0, 5, 15, 25] {
        calm(&KEYS[1..]).run(async |sim| {
            let driver = sim.driver();
            let client = sim.client_on(&driver).await?;
            client.regions().locate("z").await?;
            let look_ups = ["a", "b", "c"].map(|key| {
                let regions = client.regions();
                sim.spawn(async move { regions.locate(key).await })
            });
            sim.sleep(Duration::from_millis(millis)).await;
            driver.close();
            let closed_at = sim.now();
            for look_up in look_ups {
                match look_up.await {
                    Ok(_) => assert!(millis > 20),
                    Err(error) => assert_eq!(error, Error::Closed),
                }
            }
            assert_eq!(sim.now(), closed_at);
            Ok(())
        });
    }
}

#[test]
fn the_circuit_breaker_suspends_lookups_while_pd_fails() {
    calm(&[]).run(async |sim| {
        let mut config = ProtocolConfig::default();
        let breaker = config.pd.circuit_breaker.insert(CircuitBreaker::default());
        breaker.window = Duration::from_secs(1);
        breaker.min_requests_per_second = 1;
        let driver = Arc::new(sim.driver());
        let client = TransactionClient::connect_on(driver, sim.pd_endpoints(), config).await?;

        let requests = Requests::record(&sim);
        let count = || requests.count("BatchScanRegions");
        fail(&sim, "BatchScanRegions", Failure::LoseReply);
        let regions = client.regions();
        let look_up = sim.spawn(async move { regions.locate("a").await });
        sim.sleep(Duration::from_secs(5)).await;
        let before = count();
        assert!(before > 1);
        sim.sleep(Duration::from_secs(5)).await;
        assert_eq!(count(), before);
        clear_rules(&sim);
        look_up.await?;
        Ok(())
    });
}

#[test]
fn a_deadline_during_the_second_lookup_names_the_failure_of_the_first() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let nothing = Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
            header: Some(Default::default()),
            ..Default::default()
        });
        fail(&sim, "BatchScanRegions", Failure::Reply(Box::new(nothing)));
        let regions = client.regions();
        let first = sim.spawn(async move { regions.locate("a").await });
        sim.sleep(Duration::from_secs(39)).await;
        let late = client.with_timeout(Duration::from_secs(20)).regions();
        let error = late.locate("a").await.unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        assert!(error.to_string().contains("no matching region"), "{error}");
        assert!(first.await.is_err());
        Ok(())
    });
}

#[test]
fn a_call_that_joins_a_lookup_late_has_its_own_budget() {
    calm(&[]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let locate = || {
            let regions = regions.clone();
            sim.spawn(async move { regions.locate("a").await })
        };
        let outage = sim.cluster().stop_pd();
        let first = locate();
        sim.sleep(Duration::from_secs(39)).await;
        let second = locate();
        sim.sleep(Duration::from_secs(20)).await;
        drop(outage);
        let error = first.await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
        second.await?;
        Ok(())
    });
}

/// `QueryRegion` crashes a member of PD that is starting.
#[test]
fn query_region_passed_to_send_is_served_by_other_requests() {
    calm(&["g", "p"]).run(async |sim| {
        forbid(&sim, &["QueryRegion"]);
        let client = sim.client().await?;
        let id = client.regions().locate("h").await?.id;
        let encoded = |key: &str| tikv_core::codec::encode(key.as_bytes());
        let cluster_id = sim.with_cluster(|cluster, _| cluster.config().cluster_id);
        let query = pdpb::QueryRegionRequest {
            header: Some(pdpb::RequestHeader {
                cluster_id,
                ..Default::default()
            }),
            keys: ["z", "a", "z"].map(encoded).into(),
            prev_keys: ["a", "h"].map(encoded).into(),
            ids: vec![id, 9_999],
            need_buckets: true,
        };
        let expected = sim.with_cluster(|cluster, _| cluster.pd().query_region(0, query.clone()));
        assert_eq!(client.pd().send(query).await?, expected.unwrap());
        Ok(())
    });
}

#[test]
fn a_follower_serves_lookups_on_every_version() {
    for version in ["8.5.0", "master"] {
        let run = calm(&[]).configure(|config| config.pd_members = 3);
        run.server_version(version).run(async |sim| {
            let client = crate::client_with(&sim, |config| config.pd.follower_reads = true).await?;
            add_rule(&sim, |request| {
                let is_for_leader = request.message.metadata().is_empty();
                assert!(!(request.is("BatchScanRegions") && is_for_leader));
                None
            });
            client.get("a").await?;
            Ok(())
        });
    }
}
