//! Rollbacks that write no record, after which a store tracks a lock that is gone.

use tikv_core::{Error, KeyRange, Result, Timestamp, TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::{BatchRollbackRequest, Mutation, Op, PrewriteRequest};

use super::{MINUTE, Observer, SECOND, time_to_present, write};
use crate::{calm, lock_on};

/// Locks a secondary key as another client does, whose primary is never written.
async fn prewrite(
    client: &TransactionClient,
    (key, op): (&str, Op),
    start_ts: Timestamp,
    txn_size: u64,
) -> Result<()> {
    let request = PrewriteRequest {
        mutations: vec![Mutation {
            key: key.to_owned().into(),
            op: op.into(),
            ..Default::default()
        }],
        primary_lock: "primary".into(),
        start_version: start_ts.as_u64(),
        lock_ttl: 1,
        txn_size,
        ..Default::default()
    };
    client
        .send(request)
        .to_key(key)
        .await?
        .refusal
        .map_or(Ok(()), Err)
}

/// Commits a key, and rolls back a transaction that began at that commit.
async fn leave_missing_lock(client: &TransactionClient, key: &str) -> Result<Timestamp> {
    let commit_ts = write(client, &[(key, "1")]).await?;
    prewrite(client, (key, Op::Del), commit_ts, 1).await?;
    let (start_version, keys) = (commit_ts.as_u64(), vec![key.to_owned().into()]);
    let request = BatchRollbackRequest {
        start_version,
        keys,
        ..Default::default()
    };
    client
        .send(request)
        .to_key(key)
        .await?
        .refusal
        .map_or(Ok(commit_ts), Err)
}

fn regions(sim: &Sim) -> usize {
    sim.with_cluster(|cluster, _| cluster.regions().iter().count())
}

#[test]
fn a_failed_transaction_of_this_client_does_not_delay_a_feed() {
    for options in [TransactionOptions::optimistic(), crate::two_phase()] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            let mut feed = client.watch("b".."e").await?;
            feed.try_next().await?;
            let commit_ts = write(&client, &[("a", "1"), ("b", "1"), ("c", "1")]).await?;
            sim.sleep(SECOND).await;
            let txn = client
                .begin_with(options.clone().start_ts(commit_ts))
                .await?;
            txn.insert("a", "2").await?;
            txn.batch_put([("b", "2"), ("c", "2")]).await?;
            assert!(matches!(txn.commit().await, Err(Error::KeyExists { .. })));
            assert!(time_to_present(&sim, &client, &mut feed).await? < 2 * SECOND);
            Ok(())
        });
    }
}

#[test]
fn a_prewrite_that_arrives_after_its_rollback_leaves_no_lock() {
    for ways in 1..10 {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            let commit_ts = write(&client, &[("a", "1"), ("b", "1")]).await?;
            sim.sleep(SECOND).await;
            let txn = client
                .begin_with(TransactionOptions::optimistic().start_ts(commit_ts))
                .await?;
            txn.put("a", "2").await?;
            txn.insert("b", "2").await?;
            sim.cluster()
                .fail_next("a", tikv_mock::Failure::Delay(crate::WAY * ways));
            assert!(matches!(txn.commit().await, Err(Error::KeyExists { .. })));
            sim.sleep(SECOND).await;
            assert_eq!(lock_on(&sim, "a"), None, "{ways}");
            Ok(())
        });
    }
}

#[test]
fn a_lock_that_this_client_resolves_does_not_delay_a_feed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("b".."e").await?;
        feed.try_next().await?;
        // By its key, and in its whole region.
        for txn_size in [1, 10_000] {
            let commit_ts = write(&client, &[("b", "1")]).await?;
            prewrite(&client, ("b", Op::Del), commit_ts, txn_size).await?;
            write(&client, &[("b", "2")]).await?;
            assert_eq!(lock_on(&sim, "b"), None);
            assert!(time_to_present(&sim, &client, &mut feed).await? < 2 * SECOND);
        }
        Ok(())
    });
}

#[test]
fn one_round_frees_a_feed_from_the_rollbacks_of_another_client() {
    calm(&[]).run(async |sim| {
        let ((observer, client), other) =
            (Observer::connect(&sim, None).await?, sim.client().await?);
        let (mut feed, _other) = (client.watch("b".."e").await?, other.watch("e".."g").await?);
        feed.try_next().await?;
        for index in 0..20 {
            leave_missing_lock(&other, &format!("b{index}")).await?;
        }
        assert!(time_to_present(&sim, &client, &mut feed).await? < 9 * SECOND);
        assert_eq!(observer.causes(), ["start"]);
        Ok(())
    });
}

#[test]
fn a_lock_without_data_does_not_hide_a_rollback_of_its_transaction() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (mut feed, _other) = (client.watch("b".."e").await?, client.watch("e".."g").await?);
        feed.try_next().await?;
        let start_ts = leave_missing_lock(&client, "b").await?;
        prewrite(&client, ("c", Op::Lock), start_ts, 1).await?;
        assert!(time_to_present(&sim, &client, &mut feed).await? < 9 * SECOND);
        Ok(())
    });
}

#[test]
fn a_feed_finds_the_keys_of_rollbacks_from_before_its_start() {
    // A store ignores the bounds of the last range.
    for range in [KeyRange::prefix("t"), ("t1"..="t1").into(), ("u"..).into()] {
        calm(&["s"]).run(async |sim| {
            let client = sim.client().await?;
            let mut other = client.watch("s".."t").await?;
            other.try_next().await?;
            for key in ["t1", "t2", "t3"] {
                leave_missing_lock(&client, key).await?;
            }
            sim.sleep(MINUTE).await;
            let mut feed = client.watch(range.clone()).without_splits().await?;
            let time = time_to_present(&sim, &client, &mut feed).await?;
            assert!(
                (5 * SECOND..2 * MINUTE).contains(&time),
                "{range:?}: {time:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn only_the_region_of_a_missing_lock_with_an_unknown_key_is_split() {
    calm(&["c", "d", "e", "f", "g", "h"]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let (mut feed, _other) = (client.watch("b".."k").await?, client.watch("a".."b").await?);
        feed.try_next().await?;
        assert!(sim.cluster().change_data().remember_missing_lock("b"));
        assert!(time_to_present(&sim, &client, &mut feed).await? < MINUTE);
        assert_eq!(regions(&sim), 8);
        assert!(observer.reported_causes().contains(&"lock"));
        Ok(())
    });
}

#[test]
fn a_feed_that_may_not_split_backs_off_at_a_missing_lock() {
    calm(&[]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let _other = sim.client().await?.watch("a".."b").await?;
        let mut feed = client.watch("b".."k").without_splits().await?;
        feed.try_next().await?;
        assert!(sim.cluster().change_data().remember_missing_lock("b"));
        sim.sleep(10 * MINUTE).await;
        assert!(observer.causes().len() <= 12, "{:?}", observer.causes());
        assert_eq!(regions(&sim), 1);
        Ok(())
    });
}

#[test]
fn a_lock_that_a_range_deletion_has_removed_does_not_stop_a_feed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (mut feed, _other) = (client.watch("b".."e").await?, client.watch("e".."g").await?);
        feed.try_next().await?;
        sim.cluster().leave_lock("b", 60 * MINUTE);
        client.gc().delete_range("b".."c").await?;
        assert!(time_to_present(&sim, &client, &mut feed).await? < 9 * SECOND);
        Ok(())
    });
}

/// As a real store of 8.5.7 does.
#[tokio::test(start_paused = true)]
async fn the_mock_panics_if_the_key_is_locked_again_while_it_reads_the_locks() -> Result<()> {
    for is_reading in [false, true] {
        let cluster = tikv_mock::Cluster::start();
        let (client, service) = (cluster.client().await?, cluster.change_data());
        service.hold_scans(is_reading);
        let _feed = client.watch("b".."e").await?;
        tokio::time::sleep(SECOND).await;
        leave_missing_lock(&client, "b").await?;
        cluster.put("b", "2");
        assert_eq!(service.stats().store_panics, u64::from(is_reading));
    }
    Ok(())
}
