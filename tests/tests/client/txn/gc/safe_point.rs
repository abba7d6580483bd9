//! Snapshots that are older than what garbage collection has left.

use std::time::Duration;

use tikv_core::wire::Response;
use tikv_core::{Error, KeyRange, Timestamp};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::pdpb;

use crate::{add_rule, calm, fail_once, keep_busy, two_phase, writing};

/// Collects everything that is not needed to read at `safe_point` or later.
pub(crate) fn collect_garbage(sim: &Sim, safe_point: Timestamp) {
    sim.with_cluster(|cluster, now_ms| {
        let pd = cluster.pd_mut();
        pd.advance_safe_points(now_ms, safe_point.as_u64())
            .expect("it moves forward");
        cluster.run_gc();
    });
}

#[test]
fn snapshots_below_the_safe_point_cannot_read() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let write = async |value: &'static str| {
            let txn = client.begin().await?;
            txn.put("k", value).await?;
            txn.commit().await
        };
        write("old").await?;
        let [get, batch_get, scan] = [(); 3].map(|()| client.current_timestamp());
        let (get, batch_get, scan) = (get.await?, batch_get.await?, scan.await?);
        let [get, batch_get, scan] = [get, batch_get, scan].map(|at| client.snapshot_at(at));
        assert_eq!(get.get("k").await?.as_deref(), Some(&b"old"[..]));
        write("new").await?;
        sim.sleep(Duration::from_secs(5)).await;
        collect_garbage(&sim, client.current_timestamp().await?);

        let is_refused = |error: &Error| matches!(error, Error::SnapshotTooOld { .. });
        let error = get.get("l").await.unwrap_err();
        assert!(is_refused(&error), "{error}");
        let error = batch_get.batch_get(["k", "l"]).await.unwrap_err();
        assert!(is_refused(&error), "{error}");
        let error = scan.scan(KeyRange::all()).into_vec().await.unwrap_err();
        assert!(is_refused(&error), "{error}");

        let now = client.snapshot().await?;
        assert_eq!(now.get("k").await?.as_deref(), Some(&b"new"[..]));
        Ok(())
    });
}

#[test]
fn old_snapshots_are_read_while_pd_has_no_leader() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let snapshot = client.snapshot().await?;
        snapshot.get("a").await?;
        sim.sleep(Duration::from_secs(5)).await;
        snapshot.get("b").await?;
        sim.sleep(Duration::from_secs(2)).await;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, None));
        // The first one finds out that PD is away.
        snapshot.get("c").await?;
        for key in ["d", "e", "f"] {
            let began = sim.now();
            snapshot.get(key).await?;
            let took = sim.now() - began;
            assert!(took < Duration::from_millis(50), "{took:?}");
        }
        Ok(())
    });
}

#[test]
fn if_no_safe_point_can_be_loaded_only_snapshots_under_a_minute_old_are_read() {
    for (seconds, hangs) in [(2, false), (59, true), (61, false), (61, true)] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?.with_timeout(Duration::from_secs(5));
            let snapshot = client.snapshot().await?;
            snapshot.get("a").await?;
            let _outage = (!hangs).then(|| sim.cluster().stop_pd());
            for member in (0..sim.pd_endpoints().len()).filter(|_| hangs) {
                sim.partition_pd_from_clients(member, Duration::from_secs(90));
            }
            sim.sleep(Duration::from_secs(seconds)).await;
            let (began, read) = (sim.now(), snapshot.get("b").await);
            let took = sim.now() - began;
            match seconds {
                ..60 => assert!(
                    read.is_ok() && took < Duration::from_millis(300),
                    "{took:?}"
                ),
                _ => assert!(read.unwrap_err().is_temporary()),
            }
            Ok(())
        });
    }
}

#[test]
fn a_recent_snapshot_is_checked_again_after_an_outage_of_pd() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let before = client.snapshot().await?;
        before.get("a").await?;
        let outage = sim.cluster().stop_pd();
        sim.sleep(Duration::from_secs(2)).await;
        before.get("b").await?;
        sim.sleep(Duration::from_secs(2)).await;
        drop(outage);
        sim.sleep(Duration::from_secs(200)).await;
        let snapshot = client.snapshot().await?;
        sim.sleep(Duration::from_secs(30)).await;
        collect_garbage(&sim, client.current_timestamp().await?);
        let read = snapshot.get("a").await;
        assert!(
            matches!(read, Err(Error::SnapshotTooOld { .. })),
            "{read:?}"
        );
        Ok(())
    });
}

#[test]
fn the_first_load_of_the_safe_point_waits_for_an_election_of_pd() {
    for commits in [false, true] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = writing(&client, &["k"]).await?;
            txn.get("a").await?;
            sim.sleep(Duration::from_secs(2)).await;
            let leader = sim.with_cluster(|cluster, now_ms| {
                let leader = cluster.pd().leader();
                cluster.pd_mut().set_leader(now_ms, None);
                leader
            });
            let call = sim.spawn(async move {
                match commits {
                    true => txn.commit().await.map(drop),
                    false => txn.get("b").await.map(drop),
                }
            });
            sim.sleep(Duration::from_secs(3)).await;
            sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, leader));
            call.await?;
            Ok(())
        });
    }
}

/// PD reports a failure of etcd in the same way as a lasting refusal.
#[test]
fn a_refused_load_of_the_safe_point_is_retried_only_briefly() {
    for refusals in [3, u32::MAX] {
        calm(&[]).run(async |sim| {
            let txn = writing(&sim.client().await?, &["k"]).await?;
            sim.sleep(Duration::from_secs(2)).await;

            let header = pdpb::ResponseHeader {
                error: Some(pdpb::Error {
                    r#type: pdpb::ErrorType::Unknown.into(),
                    message: "refused".into(),
                }),
                ..Default::default()
            };
            let refusal = Response::GetGcState(pdpb::GetGcStateResponse {
                header: Some(header),
                ..Default::default()
            });
            let (refusal, mut asked) = (Failure::Reply(Box::new(refusal)), 0);
            add_rule(&sim, move |request| {
                asked += u32::from(request.is("GetGcState"));
                (request.is("GetGcState") && asked <= refusals).then(|| refusal.clone())
            });
            let began = sim.now();
            let ended = txn.commit().await;
            match refusals {
                u32::MAX => assert!(matches!(ended, Err(Error::Pd { .. })), "{ended:?}"),
                _ => _ = ended?,
            }
            assert!(sim.now() - began < Duration::from_secs(5));
            Ok(())
        });
    }
}

/// Without the record of the deletion, no store can tell that there is a conflict.
#[test]
fn a_transaction_from_before_the_safe_point_does_not_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["k"]).await?;
        txn.commit().await?;
        let old = client.begin().await?;
        assert!(old.get("k").await?.is_some());
        let txn = client.begin().await?;
        txn.delete("k").await?;
        txn.commit().await?;
        sim.sleep(Duration::from_secs(5)).await;
        collect_garbage(&sim, client.current_timestamp().await?);
        old.put("k", "2").await?;
        let error = old.commit().await.unwrap_err();
        assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}");
        assert_eq!(client.snapshot().await?.get("k").await?, None);
        Ok(())
    });
}

#[test]
fn the_safe_point_is_checked_again_after_a_slow_prewrite() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["k"]).await?.commit().await?;
        let old = client.begin_with(two_phase()).await?;
        let txn = client.begin().await?;
        txn.delete("k").await?;
        txn.commit().await?;
        sim.sleep(Duration::from_secs(5)).await;
        old.put("k", "2").await?;
        // The safe point is known to be older just before the commit begins.
        old.get("l").await?;
        keep_busy(&sim, "k", "Prewrite", 1);
        let commit = sim.spawn(old.commit());
        sim.sleep(Duration::from_millis(100)).await;
        collect_garbage(&sim, client.current_timestamp().await?);
        let error = commit.await.unwrap_err();
        assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}");
        Ok(())
    });
}

#[test]
fn a_repeated_prewrite_does_not_restore_a_collected_key() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let txn = client.begin_pessimistic().await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        // The first attempt commits in one phase. The third follows after more than a second.
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        fail_once(&sim, "Prewrite", Failure::ServerIsBusy);
        let commit = sim.spawn(txn.commit());
        sim.sleep(Duration::from_millis(600)).await;
        other.transact(async |txn| txn.delete("z").await).await?;
        crate::report(&sim, &crate::split_at(&sim, &["m"]));
        collect_garbage(&sim, other.current_timestamp().await?);

        let outcome = commit.await;
        assert_eq!(
            other.snapshot().await?.batch_get(["a", "z"]).await?,
            [Some("1".into()), None]
        );
        assert!(outcome.unwrap_err().is_undetermined());
        Ok(())
    });
}

/// (client-go: TestSafePoint) It puts the safe point into the client's cache; here the client reads
/// it from PD, which it does for transactions that are older than a second.
#[test]
fn transactions_below_the_safe_point_cannot_read() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let keys: Vec<String> = (0..10).map(|n| format!("seek/{n:08}")).collect();
        let txn = client.begin().await?;
        txn.batch_put(keys.iter().map(|key| (key, "1"))).await?;
        txn.commit().await?;
        for read in ["get", "scan", "batch_get"] {
            let txn = client.begin().await?;
            assert_eq!(txn.get(&keys[0]).await?, Some("1".into()));
            txn.snapshot().evict([&keys[0]]);
            sim.sleep(Duration::from_secs(5)).await;
            let start_ts = txn.start_timestamp();
            let safe_point = Timestamp::from(start_ts.as_u64() + 10);
            collect_garbage(&sim, safe_point);
            let error = match read {
                "get" => txn.get(&keys[0]).await.unwrap_err(),
                "scan" => txn.scan("seek/"..).try_next().await.unwrap_err(),
                _ => txn.batch_get(&keys).await.unwrap_err(),
            };
            assert_eq!(
                error,
                Error::SnapshotTooOld {
                    start_ts,
                    safe_point
                },
                "{read}"
            );
        }
        Ok(())
    });
}
