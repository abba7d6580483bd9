//! `Transaction::delete_range` and `delete_range_in_batches`.

use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{Error, KeyRange, Result, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::commits::safe_point::collect_garbage;
use crate::{add_rule, calm, client_with, fail};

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
