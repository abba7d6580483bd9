//! A caller's timeout bounds the caller's wait, also in the middle of a commit.

use std::num::NonZeroU32;
use std::time::Duration;

use tikv_core::{Error, ErrorKind, Timestamp};
use tikv_mock::cluster::inject::InjectedError;
use tikv_proto::{errorpb, kvrpcpb};

use crate::{
    Requests, SECOND, calm, client_with, delay_only, keep_busy, leader_of, lock_on,
    raw_client_with, two_phase, until_locked, writing,
};

const TIMEOUT: Duration = Duration::from_millis(500);

#[test]
fn a_commit_past_its_commit_point_continues_after_its_callers_timeout() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?.with_timeout(TIMEOUT);
        let txn = writing(&client, &["a", "b"]).await?;
        // The leader has changed, maybe after it proposed the commit. The next one has too much to do.
        sim.with_cluster(|cluster, _| {
            cluster.inject_region_error(InjectedError {
                command: Some("Commit"),
                ..InjectedError::once(errorpb::Error {
                    stale_command: Some(Default::default()),
                    ..Default::default()
                })
            });
        });
        keep_busy(&sim, "a", "Commit", 1);
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(sim.now() - began, TIMEOUT);

        sim.sleep(Duration::from_secs(4)).await;
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
        let found = client.snapshot().await?.batch_get(["a", "b"]).await?;
        assert!(found.iter().all(Option::is_some), "{found:?}");
        Ok(())
    });
}

#[test]
fn a_timeout_before_the_commit_point_is_a_definite_failure() {
    for command in ["Prewrite", "Commit"] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?.with_timeout(TIMEOUT);
            let txn = writing(&client, &["a", "b"]).await?;
            keep_busy(&sim, "a", command, 1);
            let began = sim.now();
            let error = txn.commit().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
            assert!(error.to_string().contains("busy"), "{error}");
            assert_eq!(sim.now() - began, TIMEOUT);
            sim.sleep(Duration::from_secs(4)).await;
            assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
            assert_eq!(client.snapshot().await?.get("a").await?, None);
            Ok(())
        });
    }
}

/// TiDB has read at a version that PD has not reached, so the commit must be above that.
#[test]
fn a_commit_that_waits_for_pds_clock_sends_few_commit_requests() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = writing(&client, &["a"]).await?;
        let commit = sim.spawn(txn.commit());
        let lock = until_locked(&sim, "a").await;
        let now = client.current_timestamp().await?;
        let ahead = Timestamp::new(now.physical_ms() + 400, 0);
        sim.with_cluster(|cluster, now_ms| {
            let (store, mut context) = leader_of(cluster, "a");
            context.request_origin = kvrpcpb::RequestOrigin::TiDb.into();
            let request = kvrpcpb::CheckTxnStatusRequest {
                context: Some(Box::new(context)),
                primary_key: "a".into(),
                lock_ts: lock.start_ts,
                caller_start_ts: ahead.as_u64(),
                current_ts: now.as_u64(),
                ..Default::default()
            };
            let reply = cluster.kv_check_txn_status(now_ms, store, request);
            assert!(reply.region_error.is_none() && reply.lock_ttl > 0);
        });
        let committed = commit.await?;
        assert!(committed.commit_ts > Some(ahead), "{committed:?}");
        assert!(seen.count("Commit") <= 3);
        Ok(())
    });
}

/// Locks live for three seconds unless they are extended. Here the second region takes no write for
/// ten, or everything is locked at once and the commit takes as long.
#[test]
fn locks_live_until_their_transaction_is_committed() {
    for (key, command) in [("b", "Prewrite"), ("a", "Commit")] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            let txn = writing(&client, &["a", "b"]).await?;
            keep_busy(&sim, key, command, u32::MAX);
            let commit = sim.spawn(txn.commit());
            let other = sim.client().await?;
            let other = other.with_timeout(Duration::from_millis(100));
            while sim.now().as_millis() < 10_000 {
                // A reader that finds the lock expired rolls the transaction back.
                let _ = other.snapshot().await?.get("a").await;
            }
            sim.with_cluster(|cluster, _| cluster.clear_injected_errors());
            commit.await?;
            Ok(())
        });
    }
}

/// The region of the primary is lost between the prewrite and the commit, and PD has no leader.
#[test]
fn a_commit_that_cannot_locate_its_primary_fails_definitely_within_its_timeout() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let snapshot = client.snapshot().await?;
        snapshot.get("a").await?;
        let client = client.with_timeout(TIMEOUT);
        let txn = client.begin_with(two_phase()).await?;
        txn.put("a", "1").await?;
        let began = sim.now();
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        sim.with_cluster(|cluster, _| {
            cluster.inject_region_error(InjectedError {
                command: Some("Get"),
                ..InjectedError::once(errorpb::Error {
                    epoch_not_match: Some(Default::default()),
                    ..Default::default()
                })
            });
        });
        let _read = sim.spawn(async move { snapshot.get("b").await.map(drop) });
        sim.sleep(Duration::from_millis(25)).await;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, None));
        let error = commit.await.unwrap_err();
        assert!(!error.is_undetermined(), "{error}");
        let took = sim.now() - began;
        assert!(took < TIMEOUT + Duration::from_millis(100), "{took:?}");
        Ok(())
    });
}

#[test]
fn a_scan_into_a_vector_is_one_call() {
    calm(&["b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m"]).run(async |sim| {
        let timeout = Duration::from_millis(100);
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        let snapshot = client.snapshot().await?.with_timeout(timeout);
        let began = sim.now();
        let error = snapshot.scan(..).into_vec().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        assert_eq!(sim.now() - began, timeout);
        Ok(())
    });
}

#[test]
fn a_call_can_have_more_time_for_retries_than_others() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.with_cluster(|cluster, _| {
            cluster.inject_region_error(InjectedError {
                command: Some("Get"),
                times: u32::MAX,
                ..InjectedError::once(errorpb::Error {
                    max_timestamp_not_synced: Some(Default::default()),
                    ..Default::default()
                })
            });
        });
        for weight in [1, 3] {
            let weight = NonZeroU32::new(weight).expect("it is not zero");
            let snapshot = client.with_backoff_weight(weight).snapshot().await?;
            match snapshot.get("a").await {
                Err(Error::Unavailable(failed)) => {
                    let budget = Duration::from_secs(20) * weight.get();
                    assert!(failed.waited.abs_diff(budget) < Duration::from_secs(1));
                }
                other => panic!("{other:?}"),
            }
        }
        Ok(())
    });
}

#[test]
fn the_timeout_applies_to_calls_until_another_is_set() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.timeout = Some(SECOND / 2)).await?;
        let raw = raw_client_with(&sim, |it| it.timeout = Some(SECOND / 2)).await?;
        delay_only(&sim, "Get");
        let (txn, began) = (client.begin().await?, sim.now());
        let error = txn.get("k").await.unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        assert_eq!(sim.now() - began, SECOND / 2);
        let patient = client.with_timeout(2 * SECOND).snapshot().await?;
        assert_eq!(patient.get("k").await?, None);

        delay_only(&sim, "RawGet");
        let error = raw.get("k").await.unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        let zero = client_with(&sim, |it| it.timeout = Some(Duration::ZERO)).await;
        assert!(zero.unwrap_err().to_string().contains("timeout is 0"));
        Ok(())
    });
}
