//! Requests to a PD that lacks methods, ignores fields, or reports its rate limit in another way.

use std::pin::pin;

use futures_util::future::try_join_all;
use tikv_core::error::Feature;
use tikv_core::{CircuitBreaker, KeyRange, Keyspace, ResourceGroup};
use tikv_mock::Failure;
use tikv_proto::pdpb;
use tikv_proto::resource_manager::{
    DeleteResourceGroupRequest, KeyspaceIdValue, keyspace_id_value,
};
use tikv_tests::conformance;

use super::{MINUTE, SECOND, VERSIONS, put, refusal};
use crate::{Requests, WAY, calm, client_with, fail};

#[test]
fn the_conformance_suite_passes_on_every_version() {
    for version in VERSIONS {
        let run = || calm(&["g", "p"]).server_version(version);
        for run in [run(), run().keyspace("shop")] {
            run.run(async |sim| Ok(conformance::transactions(&sim.client().await?).await?));
        }
        let run = run().keyspace("shop");
        run.run(async |sim| Ok(conformance::raw(&sim.raw_client().await?).await?));
    }
}

#[test]
fn regions_are_found_on_the_first_release() {
    let run = calm(&["g", "p"]).configure(|config| config.pd_members = 3);
    run.server_version("8.5.0").run(async |sim| {
        for key in ["a", "h", "z"] {
            sim.cluster().put(key, "1");
        }
        let arrivals = Requests::record(&sim);
        let client = client_with(&sim, |config| config.pd.follower_reads = true).await?;
        let snapshot = client.snapshot().await?;
        assert_eq!(snapshot.scan("a".."p").reverse().count().await?, 2);
        assert_eq!(snapshot.scan(KeyRange::all()).reverse().count().await?, 3);
        assert!(arrivals.count("BatchScanRegions") > 0);

        let id = client.regions().locate("h").await?.id;
        let cold = sim.client().await?.regions();
        assert_eq!(cold.locate_id(id).await?.map(|region| region.id), Some(id));
        assert_eq!(cold.locate_id(9_999).await?, None);
        Ok(())
    });
}

#[test]
fn at_most_32_single_lookups_are_in_flight() {
    // With the short timeout, most give up their place in the queue and try again.
    for (timeout, round_trips) in [(3 * SECOND, 10..13), (3 * WAY, 10..1_000)] {
        calm(&[]).server_version("8.5.0").run(async |sim| {
            let client = client_with(&sim, |config| config.pd.timeout = timeout).await?;
            let regions = client.regions();
            regions.locate("").await?;
            let began = sim.now();
            try_join_all((1_000..1_320).map(|id| regions.locate_id(id))).await?;
            let taken = sim.now().since(began).as_millis() / (2 * WAY).as_millis();
            assert!(round_trips.contains(&taken), "{taken}");
            Ok(())
        });
    }
}

#[test]
fn a_lookup_that_is_not_polled_does_not_block_other_lookups() {
    calm(&[]).server_version("8.5.0").run(async |sim| {
        let regions = sim.client().await?.regions();
        regions.locate("a").await?;
        let mut paused = pin!(regions.locate_id(9_999));
        assert!(sim.within(WAY, &mut paused).await.is_none());
        for _ in 0..32 {
            assert!(
                sim.within(5 * WAY, regions.locate_id(9_999))
                    .await
                    .is_some()
            );
        }
        Ok(())
    });
}

#[test]
fn waiting_lookups_share_the_response_for_their_region() {
    calm(&["5"]).server_version("8.5.0").run(async |sim| {
        let regions = sim.client().await?.regions();
        let arrivals = Requests::record(&sim);
        let keys = || (0..1_000).map(|number| format!("{number:03}"));
        let found = try_join_all(keys().map(|key| regions.locate(key))).await?;
        assert!(
            keys()
                .zip(found)
                .all(|(key, region)| region.range.contains(key.as_bytes()))
        );
        let requests = arrivals.count("BatchScanRegions");
        assert!((1..=2).contains(&requests), "{requests}");
        Ok(())
    });
}

#[test]
fn cancelled_lookups_are_not_sent() {
    calm(&[]).server_version("8.5.0").run(async |sim| {
        let regions = sim.client().await?.regions();
        regions.locate("a").await?;
        let arrivals = Requests::record(&sim);
        let all = try_join_all((1_000..2_000).map(|id| regions.locate_id(id)));
        assert!(sim.within(WAY, all).await.is_none());
        sim.sleep(MINUTE).await;
        assert_eq!(arrivals.count("GetRegionById"), 32);
        Ok(())
    });
}

#[test]
fn failed_single_lookups_open_the_circuit_breaker() {
    calm(&[]).server_version("8.5.0").run(async |sim| {
        let mut breaker = CircuitBreaker::default();
        (breaker.error_percent, breaker.min_requests_per_second) = (60, 0);
        (breaker.window, breaker.cool_down) = (5 * SECOND, 10 * MINUTE);
        let client = client_with(&sim, |config| config.pd.circuit_breaker = Some(breaker)).await?;
        fail(&sim, "GetRegionById", Failure::ServerIsBusy);
        let error = client.regions().locate_id(9).await.unwrap_err();
        assert!(error.to_string().contains("circuit breaker"), "{error}");
        Ok(())
    });
}

#[test]
fn the_default_keyspace_is_listed_and_writable_on_every_version() {
    for version in VERSIONS {
        let run = calm(&[]).server_version(version).keyspace("shop");
        run.run(async |sim| {
            let listed = sim.client().await?.pd().keyspaces().await?;
            let listed: Vec<_> = listed.iter().map(|it| (it.id, &*it.name)).collect();
            assert_eq!(listed, [(0, "DEFAULT"), (1, "shop")]);
            sim.with_cluster(|cluster, now_ms| cluster.split_keyspace(now_ms, 0));
            for keyspace in [Keyspace::Id(0), "DEFAULT".into()] {
                let client = client_with(&sim, |config| config.keyspace = Some(keyspace)).await?;
                put(&client, "1").await?;
            }
            Ok(())
        });
    }
}

#[test]
fn newer_methods_are_used_again_after_an_upgrade() {
    calm(&["g"]).server_version("8.5.0").run(async |sim| {
        let client = sim.client().await?;
        client.regions().locate("a").await?;
        client.gc().safe_point().await?;
        sim.cluster().upgrade("master");
        sim.sleep(2 * MINUTE).await;
        let arrivals = Requests::record(&sim);
        client.gc().safe_point().await?;
        let counts = ["GetGcState", "GetGcSafePoint"];
        assert_eq!(counts.map(|name| arrivals.count(name)), [1, 0]);
        Ok(())
    });
}

#[test]
fn a_missing_method_or_an_ignored_count_is_unsupported() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let pd = sim.client().await?.pd();
        let sent = pd.send(pdpb::SetGlobalGcBarrierRequest::default()).await;
        let lack = refusal(sent, Feature::PdRequest("SetGlobalGCBarrier"));
        assert!(lack.server.starts_with("PD at "), "{lack}");

        let ids = |count| pdpb::AllocIdRequest {
            count,
            ..Default::default()
        };
        assert!(pd.send(ids(1)).await?.id > 0);
        refusal(pd.send(ids(2)).await, Feature::IdRanges);
        sim.cluster().upgrade("master");
        assert_eq!(pd.send(ids(2)).await?.count, 2);
        Ok(())
    });
}

#[test]
fn a_client_in_a_keyspace_does_not_change_the_groups_of_the_cluster() {
    let run = calm(&[]).server_version("8.5.7").keyspace("shop");
    run.run(async |sim| {
        let cluster = client_with(&sim, |_| ()).await?.pd();
        let group = ResourceGroup::new("batch", 100);
        cluster.put_resource_group(group.clone()).await?;

        let shop = sim.client().await?.pd();
        let feature = Feature::KeyspaceResourceGroups;
        let other = ResourceGroup::new("batch", 1);
        refusal(shop.put_resource_group(other).await, feature);
        refusal(shop.delete_resource_group("batch").await, feature);
        let delete = DeleteResourceGroupRequest {
            resource_group_name: "batch".into(),
            keyspace_id: Some(KeyspaceIdValue {
                keyspace: Some(keyspace_id_value::Keyspace::Value(1)),
            }),
        };
        refusal(shop.send(delete).await, feature);
        assert!(shop.resource_groups().await?.contains(&group));
        Ok(())
    });
}

#[test]
fn a_rate_limited_request_is_retried_on_every_version() {
    for version in VERSIONS {
        calm(&[]).server_version(version).run(async |sim| {
            let client = sim.client().await?;
            let at = put(&client, "1").await?;
            sim.sleep(2 * SECOND).await;
            let limit = || sim.with_cluster(|cluster, _| cluster.pd_mut().rate_limit_next(3));
            limit();
            client.gc().barrier("b", at, MINUTE).await?.leave();
            limit();
            client.gc().safe_point().await?;
            limit();
            client.pd().send(pdpb::AllocIdRequest::default()).await?;
            limit();
            let store = pdpb::StoreGlobalConfigRequest::default();
            assert_eq!(client.pd().send(store).await?.error, None);
            let cold = sim.client().await?.regions();
            limit();
            cold.locate("k").await?;
            Ok(())
        });
    }
}
