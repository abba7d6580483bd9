//! The options and properties of a whole client: its cluster, its write policies, and retries.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{DiskFullPolicy, Error, KeyMode, Keyspace, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::cluster::store::DiskUsage;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::DiskFullOpt;
use tikv_proto::pdpb;

use crate::raw::calm_raw;
use crate::{
    Request, Requests, WAY, add_rule, calm, fail_once, keep_busy, leader_of, lock_on, put,
    split_at, two_phase, until_locked, writing,
};

#[test]
fn both_clients_know_their_cluster_and_their_codec() {
    calm(&[]).run(async |sim| {
        let (client, raw) = (sim.client().await?, sim.raw_client().await?);
        let members = client.pd().send(pdpb::GetMembersRequest::default()).await?;
        let id = members.header.expect("it has a header").cluster_id;
        assert_ne!(id, 0);
        assert_eq!((client.cluster_id(), raw.cluster_id()), (id, id));
        assert_eq!(client.codec().mode(), KeyMode::Txn);
        assert_eq!(raw.codec().mode(), KeyMode::Raw);
        assert_eq!(client.codec().keyspace_id(), None);
        Ok(())
    });
}

#[test]
fn the_codec_of_a_client_gives_the_keys_that_the_cluster_has() {
    let cluster = tikv_mock::Cluster::builder().keyspace("shop").start();
    pollster::block_on(async {
        let client = cluster.client().await.unwrap();
        client.regions().split_at(["m"]).await.unwrap();
        let codec = client.codec();
        let id = codec.keyspace_id().expect("it has a keyspace");
        let owner = Keyspace::of_key(&codec.encode_key(b"m"));
        assert_eq!(owner, Some((Keyspace::Id(id), KeyMode::Txn)));
        let bound = codec.encode_region_key(b"m");
        let region = cluster.with(|it, _| it.regions().find(&bound).unwrap().meta.clone());
        assert_eq!(region.start_key, bound.into_bytes());
        let range = codec.decode_region_range(&region.start_key, &region.end_key);
        assert_eq!(range, Ok(("m"..).into()));
    });
}

fn almost_fill_disks(sim: &Sim) {
    sim.with_cluster(|cluster, _| {
        for id in cluster.store_ids().collect::<Vec<_>>() {
            cluster.store_mut(id).expect("it exists").disk = DiskUsage::AlmostFull;
        }
    });
}

#[test]
fn the_deletions_of_a_client_work_on_almost_full_disks_unless_it_forbids_that() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(5));
        client.batch_put([("a", "1"), ("b", "1")]).await?;
        almost_fill_disks(&sim);
        let strict = client.with_disk_full(DiskFullPolicy::NotAllowedOnFull);
        assert!(strict.delete("a").await.is_err());
        assert!(strict.delete_range_in_batches(.., |_, _| ()).await.is_err());
        client.delete("a").await?;
        assert_eq!(client.delete_range_in_batches(.., |_, _| ()).await?, 1);
        assert!(client.put("c", "1").await.is_err());
        Ok(())
    });
}

/// TiKV allows raw writes on an almost full disk with either policy.
#[test]
fn the_requests_of_a_raw_client_carry_its_write_options() {
    calm_raw(&["m"]).run(async |sim| {
        let raw = sim.raw_client().await?;
        almost_fill_disks(&sim);
        let requests = Requests::record(&sim);
        let changed = raw
            .with_disk_full(DiskFullPolicy::AllowedOnAlmostFull)
            .with_txn_source(7);
        changed.put("a", "1").await?;
        changed.batch_put([("b", "2"), ("x", "3")]).await?;
        raw.put("c", "4").await?;
        let (set, default) = ((DiskFullOpt::AllowedOnAlmostFull, 7), Default::default());
        let sent = requests.select(|request| {
            let context = match &request.message {
                Command::RawPut(put) => put.context.as_ref()?,
                Command::RawBatchPut(put) => put.context.as_ref()?,
                _ => return None,
            };
            Some((context.disk_full_opt(), context.txn_source))
        });
        assert_eq!(sent, [set, set, set, default]);
        Ok(())
    });
}

#[test]
fn transactions_have_the_write_options_of_their_client_unless_they_set_their_own() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_retries(false).with_txn_source(7);
        let client = client.with_disk_full(DiskFullPolicy::AllowedOnAlmostFull);
        almost_fill_disks(&sim);
        let allowed = two_phase().disk_full(DiskFullPolicy::AllowedOnAlmostFull);
        for (key, options, source) in [
            ("a", two_phase(), 7),
            ("b", allowed, 7),
            ("c", two_phase().txn_source(9), 9),
            ("d", two_phase().txn_source(0), 0),
        ] {
            let txn = client.begin_with(options).await?;
            txn.put(key, "1").await?;
            let commit = sim.spawn(txn.commit());
            assert_eq!(until_locked(&sim, key).await.txn_source, source, "{key}");
            commit.await?;
        }
        let options = TransactionOptions::optimistic().disk_full(DiskFullPolicy::NotAllowedOnFull);
        let txn = client.begin_with(options).await?;
        txn.put("e", "1").await?;
        let refused = txn.commit().await.unwrap_err();
        assert!(refused.to_string().contains("disk"), "{refused}");
        Ok(())
    });
}

#[test]
fn without_retries_a_call_fails_where_it_would_back_off() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let patient = client.snapshot().await?;
        let hasty = patient.with_retries(false);
        hasty.get("a").await?;

        keep_busy(&sim, "a", "Get", 2);
        let began = sim.now();
        let error = hasty.get("b").await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
        assert!(error.to_string().contains("busy"), "{error}");
        assert!(sim.now() - began <= WAY * 6);
        assert_eq!(patient.get("b").await?, None);

        // The store names the new regions, so this needs no backoff.
        split_at(&sim, &["c"]);
        assert_eq!(hasty.get("d").await?, None);

        let _outage = sim.cluster().stop_pd();
        let began = sim.now();
        let error = hasty.get("x").await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
        let error = client.with_retries(false).begin().await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
        assert!(sim.now() - began < Duration::from_secs(7));
        Ok(())
    });
}

#[test]
fn without_retries_a_commit_does_not_wait_for_a_lock_or_repeat_a_lost_request() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().leave_lock("k", Duration::from_secs(60));
        let txn = writing(&client, &["k"]).await?;
        txn.set_retries(false);
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        assert!(
            matches!(&error, Error::Locked(lock) if lock.key == "k".into()),
            "{error:?}"
        );
        assert!(sim.now() - began < Duration::from_secs(1));

        let txn = writing(&client.with_retries(false), &["a"]).await?;
        fail_once(&sim, "Commit", Failure::LoseReply);
        let error = txn.commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(sim.cluster().get("a"), Some("1".into()));
        Ok(())
    });
}

#[test]
fn background_work_retries_although_calls_do_not() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?.with_retries(false);
        let is_secondary = |it: &Request| it.is("Commit") && it.keys == ["x".into()];
        let (requests, mut failures) = (Requests::record(&sim), vec![Failure::ServerIsBusy; 2]);
        add_rule(&sim, move |it| failures.pop_if(|_| is_secondary(it)));
        writing(&client, &["a", "x"]).await?.commit().await?;
        sim.sleep(Duration::from_secs(15)).await;
        assert!(lock_on(&sim, "x").is_none());
        assert!(requests.count_if(is_secondary) > 2);
        Ok(())
    });
}

#[test]
fn calls_without_retries_leave_a_former_leader_that_names_no_successor() {
    for failure in [
        Failure::NotLeader,
        Failure::ServerIsBusy,
        Failure::StaleCommand,
    ] {
        for command in ["Get", "BatchGet", "Scan", "Prewrite"] {
            let failure = failure.clone();
            calm(&["m"]).run(async move |sim| {
                let client = sim.client().await?;
                put(&client, "1").await?;
                let (former, _) = sim.with_cluster(|cluster, _| leader_of(cluster, "k"));
                sim.cluster().move_leader_of("k");
                let refusal = failure.clone();
                add_rule(&sim, move |request| {
                    let is_refused = request.store == Some(former) && request.is(command);
                    is_refused.then(|| refusal.clone())
                });
                let hasty = client.with_retries(false);
                let mut results = Vec::new();
                for _ in 0..3 {
                    let snapshot = hasty.snapshot().await?;
                    results.push(match command {
                        "Get" => snapshot.get("k").await.map(drop),
                        "BatchGet" => snapshot.batch_get(["j", "k"]).await.map(drop),
                        "Scan" => snapshot.scan("a".."l").into_vec().await.map(drop),
                        _ => put(&hasty, "2").await.map(drop),
                    });
                    sim.sleep(Duration::from_secs(1)).await;
                }
                // The second call starts the reload.
                let ends = (results[0].is_ok(), results[2].is_ok());
                assert_eq!(ends, (false, true), "{failure:?} {command}: {results:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn without_retries_transact_starts_again_after_a_conflict_and_ends_at_a_live_lock() {
    calm(&[]).run(async |sim| {
        let (client, attempts) = (sim.client().await?, AtomicU32::new(0));
        let hasty = client.with_retries(false);
        let body = async |txn: Transaction| {
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                put(&client, "other").await?;
            }
            txn.put("k", "1").await
        };
        hasty.transact(body).await?;
        assert_eq!(attempts.load(Ordering::Relaxed), 2);

        let holder = client.begin_pessimistic().await?;
        holder.put("k", "0").await?;
        let error = hasty.transact(body).await.unwrap_err();
        assert!(matches!(error, Error::Locked(_)), "{error:?}");
        assert_eq!(attempts.load(Ordering::Relaxed), 3);
        holder.rollback().await?;
        Ok(())
    });
}
