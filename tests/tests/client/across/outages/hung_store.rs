//! A hung store delays only the work that needs it. Here it leads the keys from `m` on.

use futures_util::join;
use tikv_core::{Error, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;

use super::{Fault, Network, SECOND, connect, connect_with, long_run, timed};
use crate::{leader_of, lock_on};

/// The ways in which a transaction is left with unfinished work for `k` and `z`.
const LEFTOVERS: [&str; 5] = [
    "failed call",
    "dropped call",
    "dropped statement",
    "dropped statement and call",
    "retried statement",
];

/// Returns the leader of `z`, after making sure that it does not lead `k`.
async fn separate_leaders(sim: &Sim) -> Option<u64> {
    let leader = |key| sim.with_cluster(|cluster, _| leader_of(cluster, key).0);
    if leader("k") == leader("z") {
        assert!(sim.cluster().move_leader_of("z"));
        sim.sleep(SECOND).await;
    }
    Some(leader("z"))
}

async fn set_up(sim: &Sim) -> Result<(TransactionClient, Network, Option<u64>)> {
    let store = separate_leaders(sim).await;
    let (client, network) = connect(sim).await?;
    Ok((client, network, store))
}

/// A transaction with a timeout of 2 s. If it `has_primary`, that is `a`.
async fn with_leftover(sim: &Sim, leftover: &str, has_primary: bool) -> Result<Transaction> {
    let (client, network, store) = set_up(sim).await?;
    let txn = client
        .begin_with(TransactionOptions::pessimistic().keep_driver(true))
        .await?;
    if has_primary {
        txn.put("a", "1").await?;
    }
    let statement = leftover
        .contains("statement")
        .then(|| txn.fair_locking())
        .transpose()?;
    let lock = || txn.lock_keys(["k", "z"]).into_future();
    if !leftover.ends_with("call") {
        // Only a call on one key belongs to a statement.
        txn.lock_keys(["k"]).await?;
        txn.lock_keys(["z"]).await?;
    }
    network.fail(store, Fault::Hang);
    match (leftover, statement) {
        ("failed call", _) => {
            txn.set_timeout(SECOND);
            lock().await.unwrap_err();
        }
        ("retried statement", Some(statement)) => {
            statement.retry().await?;
            statement.finish().await?;
        }
        ("dropped statement", _) => {}
        _ => assert!(sim.within(SECOND / 2, lock()).await.is_none()),
    }
    txn.set_timeout(2 * SECOND);
    Ok(txn)
}

#[test]
fn a_transaction_commits_with_the_keys_of_other_stores() {
    for leftover in LEFTOVERS {
        for (has_primary, next) in [
            (true, None),
            (true, Some("k")),
            (false, Some("b")),
            (false, Some("k")),
        ] {
            long_run(&["m"]).run(async |sim| {
                let txn = with_leftover(&sim, leftover, has_primary).await?;
                let rest = async {
                    if let Some(key) = next {
                        txn.put(key, "1").await?;
                        txn.fair_locking()?.finish().await?;
                    }
                    txn.commit().await.map(drop)
                };
                assert_eq!(rest.await, Ok(()), "{leftover}, {has_primary}, {next:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn the_end_of_a_transaction_frees_the_keys_of_other_stores() {
    for leftover in LEFTOVERS {
        for is_dropped in [false, true] {
            long_run(&["m"]).run(async |sim| {
                let txn = with_leftover(&sim, leftover, true).await?;
                let end = async move {
                    match is_dropped {
                        true => Ok(()),
                        false => txn.rollback().await,
                    }
                };
                let held = async {
                    sim.sleep(SECOND / 2).await;
                    ["a", "k"].map(|key| lock_on(&sim, key).is_some())
                };
                let ((ended, took), held) = join!(timed(&sim, end), held);
                assert_eq!((ended, held), (Ok(()), [false; 2]), "{leftover}");
                assert!(took <= 2 * SECOND);
                Ok(())
            });
        }
    }
}

#[test]
fn a_call_that_waits_for_a_hung_request_names_the_store() {
    for leftover in LEFTOVERS {
        long_run(&["m"]).run(async |sim| {
            let txn = with_leftover(&sim, leftover, true).await?;
            let store = format!("store {}", separate_leaders(&sim).await.unwrap());
            let locked = txn.lock_keys(["k", "z"]).await.unwrap_err();
            for error in [locked, txn.rollback_checked().await.unwrap_err()] {
                assert!(error.to_string().contains(&store), "{leftover}: {error}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_retried_lock_removal_skips_a_key_that_was_locked_again() {
    long_run(&["m"]).run(async |sim| {
        let (client, network, store) = set_up(&sim).await?;
        let txn = client
            .with_retry_timeout(2 * SECOND)
            .begin_pessimistic()
            .await?;
        txn.put("a", "1").await?;
        network.fail(store, Fault::Hang);
        txn.set_timeout(SECOND);
        let refuse = async {
            sim.sleep(SECOND / 2).await;
            network.fail(store, Fault::Refuse);
        };
        join!(txn.lock_keys(["k", "z"]).into_future(), refuse)
            .0
            .unwrap_err();
        txn.put("k", "1").await?;
        sim.sleep(30 * SECOND).await;
        network.heal();
        txn.set_timeout(30 * SECOND);
        txn.wait_for_release(30 * SECOND).await?;
        assert!(lock_on(&sim, "k").is_some());
        Ok(())
    });
}

#[test]
fn a_refused_lock_call_does_not_wait_for_its_other_batches() {
    long_run(&["m"]).run(async |sim| {
        let (client, network, store) = set_up(&sim).await?;
        let (holder, txn) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder.put("k", "held").await?;
        txn.put("a", "1").await?;
        network.fail(store, Fault::Hang);
        let (result, took) = timed(&sim, txn.lock_keys(["k", "z"]).no_wait()).await;
        assert!(
            matches!(result, Err(Error::Locked(_))) && took < 2 * SECOND,
            "{took:?}"
        );
        Ok(())
    });
}

#[test]
fn a_failed_commit_unlocks_its_secondaries_while_the_store_of_its_primary_hangs() {
    long_run(&["m"]).run(async |sim| {
        let (client, network, store) = set_up(&sim).await?;
        let options = TransactionOptions::pessimistic().async_commit(false);
        let txn = client.with_timeout(SECOND).begin_with(options).await?;
        txn.put("z", "1").await?;
        txn.put("k", "1").await?;
        network.fail(store, Fault::Hang);
        assert!(!txn.commit().await.unwrap_err().is_undetermined());
        sim.sleep(2 * SECOND).await;
        assert!(lock_on(&sim, "k").is_none());
        Ok(())
    });
}

#[test]
fn an_undetermined_commit_names_the_store_that_hangs() {
    for key in ["k", "z"] {
        long_run(&["m"]).run(async |sim| {
            let (client, network, _) = set_up(&sim).await?;
            let store = sim.with_cluster(|cluster, _| leader_of(cluster, key).0);
            network.fail(Some(store), Fault::Hang);
            let client = client.with_timeout(SECOND);
            let error = client
                .batch_put([("k", "1"), ("z", "1")])
                .await
                .unwrap_err();
            assert!(
                error.to_string().contains(&format!("store {store}")),
                "{error}"
            );
            Ok(())
        });
    }
}

#[test]
fn a_rollback_with_low_concurrency_unlocks_other_stores_while_one_hangs() {
    long_run(&["m"]).run(async |sim| {
        separate_leaders(&sim).await;
        let (client, network) = connect_with(&sim, |config| {
            (config.txn.commit_batch_bytes, config.txn.commit_concurrency) = (1, 2);
        })
        .await?;
        let txn = client.with_timeout(SECOND).begin_pessimistic().await?;
        txn.lock_keys(["a", "b", "c", "x", "y", "z"]).await?;
        network.fail(
            Some(sim.with_cluster(|cluster, _| leader_of(cluster, "a").0)),
            Fault::Hang,
        );
        txn.rollback().await?;
        assert!(
            ["x", "y", "z"]
                .iter()
                .all(|key| lock_on(&sim, key).is_none())
        );
        Ok(())
    });
}

#[test]
fn a_hung_flush_does_not_keep_other_keys_locked_after_the_rollback() {
    long_run(&["m"]).run(async |sim| {
        let (client, network, store) = set_up(&sim).await?;
        let txn = client
            .with_timeout(SECOND)
            .begin_with(TransactionOptions::pipelined())
            .await?;
        txn.put("k", "1").await?;
        txn.flush().await?;
        network.fail(store, Fault::Hang);
        txn.put("z", "1").await?;
        txn.flush().await.unwrap_err();
        txn.rollback().await?;
        assert!(lock_on(&sim, "k").is_none());
        Ok(())
    });
}
