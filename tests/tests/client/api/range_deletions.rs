//! `Transaction::delete_range` and `delete_range_in_batches`.

use std::time::Duration;

use futures_util::future::try_join;
use tikv_core::wire::Command;
use tikv_core::{Error, KeyRange, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::txn::gc::safe_point::collect_garbage;
use crate::{Requests, add_rule, calm, client_with, fail, leader_of};

const SECOND: Duration = Duration::from_secs(1);

fn rows() -> KeyRange {
    KeyRange::prefix("k/")
}

/// Writes rows in the range, and one on each side of it. Later requests must not read values.
async fn load(sim: &Sim, count: usize) -> Result<TransactionClient> {
    let client = sim.client().await?;
    let keys = (0..count)
        .map(|key| format!("k/{key:04}"))
        .chain(["k".into(), "k0".into()]);
    client.batch_put(keys.map(|key| (key, "v"))).await?;
    sim.sleep(SECOND).await;
    add_rule(sim, |request| match &request.message {
        Command::Scan(scan) if !scan.key_only => panic!("{scan:?}"),
        Command::PessimisticLock(lock) if lock.return_values => panic!("{lock:?}"),
        _ => None,
    });
    Ok(client)
}

async fn count(client: &TransactionClient) -> Result<u64> {
    client.snapshot().await?.scan(..).count().await
}

#[test]
fn each_mode_treats_concurrent_writes_as_documented() {
    // The rows that stay after an insertion and after a change; `None` for a conflict.
    for (options, expected) in [
        (TransactionOptions::optimistic(), [Some(3), None]),
        (TransactionOptions::serializable(), [None, None]),
        (TransactionOptions::pessimistic(), [Some(3), Some(2)]),
    ] {
        for (key, expected) in ["k/new", "k/0001"].into_iter().zip(expected) {
            calm(&["k/0002"]).run(async |sim| {
                let client = load(&sim, 4).await?;
                let (txn, before) = (
                    client.begin_with(options.clone()).await?,
                    client.snapshot().await?,
                );
                client.put(key, "other").await?;
                txn.put("k/own", "v").await?;
                assert_eq!(
                    (
                        txn.delete_range(rows()).await?,
                        txn.delete_range(rows()).await?
                    ),
                    (5, 0)
                );
                match txn.commit().await {
                    Err(Error::WriteConflict(it)) => {
                        assert_eq!((it.key, expected), (key.into(), None))
                    }
                    ended => assert_eq!(Some(ended.and(count(&client).await)?), expected),
                }
                assert_eq!(before.scan(..).count().await?, 6);
                Ok(())
            });
        }
    }
}

#[test]
fn a_range_above_the_limit_is_deleted_only_in_batches() {
    calm(&["k/1500"]).run(async |sim| {
        load(&sim, 3_000).await?;
        let client = client_with(&sim, |it| it.txn.max_bytes = 3_000).await?;
        for txn in [client.begin().await?, client.begin_pessimistic().await?] {
            let error = txn.delete_range(rows()).await.unwrap_err();
            assert!(
                matches!(error, Error::TransactionTooLarge { size: ..12_000, .. }),
                "{error}"
            );
            assert_eq!(txn.commit().await?.commit_ts, None);
        }
        // The whole deletion takes longer than this timeout.
        let (client, mut last) = (client.with_timeout(SECOND / 5), 0);
        let on_progress = |deleted: u64, rest: &KeyRange| {
            assert!((1..=500).contains(&(deleted - last)));
            let is_left = |row: u64| rest.contains(format!("k/{row:04}").as_bytes());
            assert!(is_left(deleted) && !is_left(deleted - 1));
            last = deleted;
        };
        assert_eq!(
            client.delete_range_in_batches(rows(), on_progress).await?,
            3_000
        );
        assert_eq!(
            (last, count(&client.with_timeout(SECOND)).await?),
            (3_000, 2)
        );
        Ok(())
    });
}

#[test]
fn the_timeout_covers_all_pages_and_leaves_nothing_deleted() {
    calm(&["k/0001", "k/0002", "k/0003"]).run(async |sim| {
        let txn = load(&sim, 4).await?.with_timeout(SECOND).begin().await?;
        fail(&sim, "Scan", Failure::Delay(SECOND * 3 / 5));
        let ended = txn.delete_range(rows()).await;
        assert!(
            matches!(ended, Err(Error::DeadlineExceeded(_))),
            "{ended:?}"
        );
        assert_eq!(txn.key_count(), 0);
        Ok(())
    });
}

#[test]
fn batches_end_although_rows_are_appended() {
    calm(&["k/0001", "k/0002"]).run(async |sim| {
        let client = load(&sim, 3).await?;
        let append = |deleted, _: &KeyRange| sim.cluster().put(format!("k/new/{deleted}"), "v");
        assert_eq!(client.delete_range_in_batches(rows(), append).await?, 3);
        assert_eq!(count(&client).await?, 5);
        Ok(())
    });
}

#[test]
fn batches_continue_when_gc_passes_their_snapshot() {
    calm(&[]).run(async |sim| {
        let client = load(&sim, 3_500).await?;
        fail(&sim, "Prewrite", Failure::Delay(SECOND * 3));
        let collect = |_, _: &KeyRange| {
            collect_garbage(
                &sim,
                sim.with_cluster(|it, now| it.pd_mut().next_tso(now)).into(),
            );
        };
        assert_eq!(
            client.delete_range_in_batches(rows(), collect).await?,
            3_500
        );
        assert_eq!(count(&client).await?, 2);
        Ok(())
    });
}

#[test]
fn a_pessimistic_deletion_counts_the_rows_that_its_locks_find() {
    for in_statement in [false, true] {
        calm(&[]).run(async |sim| {
            let client = load(&sim, 3).await?;
            let txn = client.begin_pessimistic().await?;
            client.delete("k/0000").await?;
            client.put("k/new", "v").await?;
            let statement = in_statement.then(|| txn.fair_locking()).transpose()?;
            txn.lock_keys(["k/new"]).await?;
            assert_eq!(txn.delete_range(rows()).await?, 3);
            assert_eq!(txn.scan(rows()).count().await?, 0);
            drop(statement);
            txn.commit().await?;
            assert_eq!(count(&client).await?, 2);
            Ok(())
        });
    }
}

#[test]
fn a_deletion_under_a_common_lock_finds_the_rows_of_its_last_holder() {
    for has_async_commit in [true, false] {
        calm(&["k/"]).run(async |sim| {
            let client = load(&sim, 3).await?;
            let replace = async |item: &str| {
                let options = TransactionOptions::pessimistic().async_commit(has_async_commit);
                let txn = client.begin_with(options).await?;
                txn.lock_keys(["k"]).await?;
                let deleted = txn.delete_range(rows()).await?;
                // Its snapshot still has the rows that the other transaction has deleted.
                assert_eq!(txn.scan(rows()).count().await?, 0);
                txn.put(item, "v").await?;
                txn.commit().await.map(|_| deleted)
            };
            let (one, other) = try_join(replace("k/lamp"), replace("k/desk")).await?;
            assert_eq!((one + other, count(&client).await?), (4, 3));
            Ok(())
        });
    }
}

#[test]
fn a_deletion_after_a_scan_for_update_scans_an_unchanged_range_once() {
    calm(&[]).run(async |sim| {
        let txn = load(&sim, 3).await?.begin_pessimistic().await?;
        txn.scan_for_update("a".."b").into_vec().await?;
        let requests = Requests::record(&sim);
        assert_eq!(txn.delete_range(rows()).await?, 3);
        assert_eq!(requests.count("Scan"), 1);
        Ok(())
    });
}

#[test]
fn a_failed_pessimistic_closure_is_not_retried_because_its_range_changed() {
    calm(&[]).run(async |sim| {
        let (client, runs) = (load(&sim, 3).await?, std::cell::Cell::new(0));
        let body = async |txn: Transaction| {
            assert_eq!(runs.replace(1), 0);
            client.batch_put([("k", "v"), ("k/new", "v")]).await?;
            txn.lock_keys(["k"]).await?;
            assert_eq!(txn.delete_range(rows()).await?, 4);
            Err::<(), _>(Error::invalid_argument("of the closure"))
        };
        let ended = client
            .transact_with(TransactionOptions::pessimistic(), body)
            .await;
        assert_eq!(ended, Err(Error::invalid_argument("of the closure")));
        Ok(())
    });
}

/// Commits keys of one region at a timestamp that PD reaches only after several requests.
fn commit_ahead_of_pd(sim: &Sim, keys: [&'static str; 2]) {
    sim.with_cluster(|cluster, now_ms| {
        cluster.pd_mut().jump_tso(now_ms + 60_000);
        let start_version = cluster.pd_mut().next_tso(now_ms);
        let (store, context) = leader_of(cluster, keys[0]);
        let put = |key: &'static str| kvrpcpb::Mutation {
            key: key.into(),
            value: "ahead".into(),
            ..Default::default()
        };
        let request = kvrpcpb::PrewriteRequest {
            context: Some(Box::new(context)),
            mutations: keys.map(put).into(),
            primary_lock: keys[0].into(),
            start_version,
            min_commit_ts: start_version + 4,
            try_one_pc: true,
            ..Default::default()
        };
        let response = cluster.kv_prewrite(now_ms, store, request);
        assert_eq!(response.one_pc_commit_ts, start_version + 4);
    });
}

#[test]
fn calls_under_a_common_lock_see_a_commit_that_is_ahead_of_pd() {
    let found = ["delete_range", "scan_for_update", "get_for_update"].map(|call| {
        let found = std::cell::Cell::new(None);
        calm(&[]).run(async |sim| {
            let txn = sim.client().await?.begin_pessimistic().await?;
            commit_ahead_of_pd(&sim, ["k", "k/new"]);
            txn.lock_keys(["k"]).await?;
            found.set(Some(match call {
                "delete_range" => txn.delete_range(rows()).await.map(|rows| rows == 1),
                "scan_for_update" => txn
                    .scan_for_update(rows())
                    .try_next()
                    .await
                    .map(|it| it.is_some()),
                _ => txn.get_for_update("k").await.map(|it| it.is_some()),
            }));
            Ok(())
        });
        found.take().unwrap()
    });
    assert_eq!(found, [Ok(true), Ok(true), Ok(true)]);
}

/// A client with a timeout of one second. Empty regions that take longer precede its only row.
async fn behind_empty_regions(sim: &Sim) -> Result<TransactionClient> {
    (0..100).for_each(|region| sim.cluster().split_at(format!("k/{region:03}")));
    sim.cluster().put("k/999", "v");
    Ok(sim.client().await?.with_timeout(SECOND))
}

#[test]
fn the_timeout_of_batches_applies_to_each_empty_region() {
    calm(&[]).run(async |sim| {
        let client = behind_empty_regions(&sim).await?;
        fail(&sim, "Scan", Failure::Delay(SECOND * 3 / 5));
        assert_eq!(client.delete_range_in_batches(rows(), |_, _| ()).await?, 1);
        Ok(())
    });
}

#[test]
fn batches_report_the_empty_regions_before_a_failure() {
    for command in ["Scan", "Prewrite"] {
        calm(&[]).run(async |sim| {
            let (client, mut rest) = (behind_empty_regions(&sim).await?, rows());
            add_rule(&sim, move |request| match (&request.message, command) {
                (Command::Scan(scan), "Scan") if scan.start_key == "k/099" => {
                    Some(Failure::LoseReply)
                }
                (Command::Prewrite(_), _) => Some(Failure::DiskFull),
                _ => None,
            });
            let deletion = client.delete_range_in_batches(rows(), |_, left| rest = left.clone());
            deletion.await.unwrap_err();
            assert!(
                rest.contains(b"k/999") && !rest.contains(b"k/098"),
                "{command}: {rest:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn batches_continue_when_gc_passes_their_snapshot_in_empty_regions() {
    calm(&[]).run(async |sim| {
        let client = behind_empty_regions(&sim).await?.with_timeout(SECOND * 600);
        fail(&sim, "Scan", Failure::Delay(SECOND * 5));
        let collect = async {
            sim.sleep(SECOND * 20).await;
            collect_garbage(&sim, client.current_timestamp().await?);
            Ok(())
        };
        let deletion = client.delete_range_in_batches(rows(), |_, _| ());
        assert_eq!(try_join(deletion, collect).await?.0, 1);
        Ok(())
    });
}
