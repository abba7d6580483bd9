//! Commit tokens that are taken while the primary lock may be about to be released.

use std::future::IntoFuture;

use tikv_core::{Outcome, Result, Transaction, TransactionClient};
use tikv_mock::sim::Sim;

use crate::{SECOND, WAY, calm, lock_on};

/// Commits with a token, and checks that the token finds the commit of the key `z`.
async fn commit_and_settle(sim: &Sim, client: &TransactionClient, txn: Transaction) -> Result<()> {
    let token = txn.commit_token()?.expect("it has written");
    txn.commit().await?;
    assert_ne!(client.settle(&token).await?, Outcome::NotCommitted);
    assert_eq!(client.get("z").await?, Some("1".into()));
    sim.sleep(SECOND).await;
    assert!(lock_on(sim, "a").is_none());
    Ok(())
}

#[test]
fn a_token_right_after_a_dropped_statement_finds_the_commit() {
    for case in ["released", "retried", "kept", "dropped write"] {
        calm(&["m"]).run(async move |sim| {
            let client = sim.client().await?;
            let txn = client.begin_pessimistic().await?;
            txn.buffer().put(b"z", b"1")?;
            let statement = txn.fair_locking()?;
            txn.lock_keys(["a"]).await?;
            match case {
                "retried" => statement.retry().await?,
                "kept" => txn.put("b", "1").await?,
                "dropped write" => assert!(sim.within(WAY, txn.put("b", "1")).await.is_none()),
                _ => {}
            }
            drop(statement);
            commit_and_settle(&sim, &client, txn).await?;
            sim.cluster().assert_no_locks();
            Ok(())
        });
    }
}

#[test]
fn a_token_right_after_a_dropped_or_failed_first_lock_call_finds_the_commit() {
    for keys in [&["a"][..], &["a", "y"], &["a", "z"], &["y"]] {
        for ways in [1, 3, 5, 50, 500] {
            calm(&["m"]).run(async move |sim| {
                let client = sim.client().await?;
                let holder = client.begin_pessimistic().await?;
                holder.lock_keys(["y"]).await?;
                let txn = client.begin_pessimistic().await?;
                txn.buffer().put(b"z", b"1")?;
                let lock = txn.lock_keys(keys).lock_timeout(2 * SECOND);
                sim.within(WAY * ways, lock.into_future()).await;
                commit_and_settle(&sim, &client, txn).await?;
                holder.rollback().await?;
                sim.cluster().assert_no_locks();
                Ok(())
            });
        }
    }
}

#[test]
fn there_is_no_token_for_the_locks_of_a_dropped_statement() {
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        drop(statement);
        assert_eq!(txn.commit_token()?, None);
        assert_eq!(txn.commit().await?.commit_ts, None);
        Ok(())
    });
}
