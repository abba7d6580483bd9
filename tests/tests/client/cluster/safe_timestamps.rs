//! Up to which time every replica can be read.

use std::time::Duration;

use tikv_core::wire::Response;
use tikv_core::{ErrorKind, Timestamp};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::{Requests, add_rule, calm, region_of, writing};

/// Has the replicas of the only region learn how far their data is complete.
fn complete(sim: &Sim) -> Timestamp {
    let advance = |cluster: &mut tikv_mock::cluster::ClusterState, now_ms| {
        cluster.advance_safe_ts(now_ms, region_of(cluster, "a"))
    };
    sim.with_cluster(advance).into()
}

#[test]
fn every_replica_has_the_data_of_the_safe_timestamp() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let oracle = client.oracle();
        assert_eq!(oracle.safe_timestamp(None).await?, Timestamp::ZERO);
        writing(&client, &["a"]).await?.commit().await?;
        sim.sleep(Duration::from_secs(2)).await;
        let complete_at = complete(&sim);

        // Callers share the questions to the stores, and the answers are kept for a while.
        let asked = seen.count("GetStoreSafeTs");
        let (first, second) =
            futures_util::join!(oracle.safe_timestamp(None), oracle.safe_timestamp(None));
        assert_eq!((first?, second?), (complete_at, complete_at));
        assert_eq!(oracle.safe_timestamp(None).await?, complete_at);
        assert_eq!(seen.count("GetStoreSafeTs"), asked + 3);

        sim.with_cluster(|cluster, _| {
            for store in [1, 2, 3] {
                assert!(cluster.label_store(store, "zone", &store.to_string()));
            }
        });
        let snapshot = client.snapshot_at(complete_at).with_stale_read(true);
        for zone in ["1", "2", "3"] {
            let near = snapshot.with_labels([("zone", zone)]);
            assert!(near.get("a").await?.is_some());
        }
        assert_eq!(seen.count("Get"), 3, "no replica has refused its read");

        // A store that has stopped holds the result back, and harms nobody else.
        sim.sleep(Duration::from_secs(2)).await;
        let _ = oracle.safe_timestamp(None).await?;
        sim.with_cluster(|cluster, _| cluster.stop_store(3));
        sim.sleep(Duration::from_secs(2)).await;
        let newer = complete(&sim);
        assert_eq!(oracle.safe_timestamp(Some("1")).await?, newer);
        assert_eq!(oracle.safe_timestamp(None).await?, complete_at);
        let error = oracle.safe_timestamp(Some("elsewhere")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        Ok(())
    });
}

/// Such a store may answer with the greatest number there is.
#[test]
fn stores_without_replicas_do_not_raise_the_safe_timestamp() {
    for (empty, has_others) in [(&[3][..], true), (&[1, 2, 3], false)] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            writing(&client, &["a"]).await?.commit().await?;
            sim.sleep(Duration::from_secs(2)).await;
            let complete_at = complete(&sim);
            add_rule(&sim, move |request| {
                let is_empty = request.store.is_some_and(|store| empty.contains(&store));
                let reply = kvrpcpb::StoreSafeTsResponse { safe_ts: u64::MAX };
                let reply = Failure::Reply(Box::new(Response::GetStoreSafeTs(reply)));
                (is_empty && request.is("GetStoreSafeTs")).then_some(reply)
            });
            let expected = match has_others {
                true => complete_at,
                false => Timestamp::ZERO,
            };
            assert_eq!(client.oracle().safe_timestamp(None).await?, expected);
            Ok(())
        });
    }
}

#[test]
fn a_recent_timestamp_needs_no_request() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let now = client.current_timestamp().await?;
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(client.oracle().low_resolution().await?, now);
        sim.sleep(Duration::from_secs(1)).await;
        assert!(client.oracle().low_resolution().await? > now);
        Ok(())
    });
}

#[test]
fn the_safe_timestamp_advances_while_pd_is_down() {
    calm(&[]).run(async |sim| {
        let oracle = sim.client().await?.oracle();
        oracle.safe_timestamp(None).await?;
        sim.sleep(Duration::from_secs(3)).await;
        let newer = complete(&sim);
        let _outage = sim.cluster().stop_pd();
        assert_eq!(oracle.safe_timestamp(None).await?, newer);
        Ok(())
    });
}
