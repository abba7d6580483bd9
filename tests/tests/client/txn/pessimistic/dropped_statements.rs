//! Lock calls of a statement that are dropped, or end after their statement was dropped.

use std::future::IntoFuture;
use std::time::Duration;

use futures_util::future::{join3, select};
use tikv_core::Error;
use tikv_mock::Failure;

use super::fair_locking::{lock_each, write};
use crate::{WAY, calm, client_with, fail_once, lock_on};

const MS: Duration = Duration::from_millis(1);

#[test]
fn a_conflict_of_a_dropped_statement_is_reported_by_the_next_statement() {
    for call in ["get_for_update", "delete", "two keys"] {
        calm(&[]).run(async move |sim| {
            let (client, other) = (client_with(&sim, |_| {}).await?, sim.client().await?);
            sim.cluster().put("k", "10");
            let holder = other.begin_pessimistic().await?;
            holder.put("k", "11").await?;

            let txn = client.begin_pessimistic().await?;
            let first = txn.fair_locking()?;
            let waiting = async {
                match call {
                    "get_for_update" => txn.get_for_update("k").await.map(drop),
                    "delete" => txn.delete("k").await,
                    _ => txn.lock_keys(["j", "k"]).await.map(drop),
                }
            };
            let ended = sim.within(Duration::from_millis(100), waiting).await;
            assert!(ended.is_none(), "{call}");
            drop(first);

            let second = txn.fair_locking()?;
            let committed = holder.commit().await?;
            let conflict_ts = txn.lock_keys(["k"]).await?.max_conflict_ts();
            assert_eq!(conflict_ts, committed.commit_ts, "{call}");
            second.retry().await?;
            assert_eq!(txn.lock_keys(["k"]).await?.max_conflict_ts(), None);
            second.finish().await?;
            txn.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn a_conflict_of_a_dropped_call_for_two_keys_is_reported_by_the_next_one() {
    for ways in 1..12 {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_pessimistic().await?;
            let statement = txn.fair_locking()?;
            let written_at = write(&client, &["k"], "1").await?;
            let dropped = txn.lock_keys(["k", "l"]).into_future();
            let _ = sim.within(WAY * ways, dropped).await;
            let found = txn.lock_keys(["k", "l"]).return_values().await?;
            assert_eq!(found.max_conflict_ts(), Some(written_at), "{ways}");
            statement.retry().await?;
            let found = txn.lock_keys(["k", "l"]).return_values().await?;
            assert_eq!(found.max_conflict_ts(), None, "{ways}");
            statement.finish().await?;
            Ok(())
        });
    }
}

#[test]
fn a_conflict_of_a_dropped_call_is_reported_by_the_next_one() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let written_at = write(&client, &["k"], "1").await?;
        let statement = txn.fair_locking()?;
        let dropped = txn.lock_keys(["k"]).into_future();
        assert!(sim.within(WAY, dropped).await.is_none());
        for is_known in [false, true] {
            if is_known {
                sim.sleep(WAY * 4).await;
            }
            let found = txn.lock_keys(["k"]).return_values().await?;
            assert_eq!(found.max_conflict_ts(), Some(written_at));
            assert_eq!(found.into_value("k").as_deref(), Some(&b"1"[..]));
        }
        statement.finish().await?;
        Ok(())
    });
}

#[test]
fn dropped_statements_do_not_raise_for_update_ts_above_the_next_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["a", "b"]).await?;
        drop(statement);
        drop(txn.fair_locking()?);
        assert_eq!(txn.for_update_timestamp(), txn.start_timestamp().next());
        Ok(())
    });
}

#[test]
fn a_call_that_fails_after_its_statement_was_dropped_does_not_raise_for_update_ts_again() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["b"]).await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        statement.retry().await?;
        let latest = txn.for_update_timestamp();
        let call = Box::pin(txn.lock_keys(["b", "c"]).no_wait().into_future());
        drop(select(call, Box::pin(sim.sleep(MS))).await);
        drop(statement);
        sim.sleep(WAY * 6).await;
        assert_eq!(txn.for_update_timestamp(), latest.next());
        Ok(())
    });
}

#[test]
fn a_timeout_behind_a_dropped_lock_call_names_that_call() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["held"]).await?;
        let txn = client.with_timeout(MS * 300).begin_pessimistic().await?;
        let call = Box::pin(txn.lock_keys(["held"]).into_future());
        drop(select(call, Box::pin(sim.sleep(MS))).await);
        txn.set_timeout(MS * 100);
        let error = txn.lock_keys(["held"]).await.unwrap_err();
        assert!(
            error.to_string().contains("an earlier lock call"),
            "{error}"
        );
        // A call on another key does not need it.
        txn.lock_keys(["free"]).await?;
        Ok(())
    });
}

#[test]
fn a_commit_after_closing_fails_as_closed_despite_a_dropped_statement() {
    calm(&[]).run(async |sim| {
        let driver = sim.driver();
        let txn = sim.client_on(&driver).await?.begin_pessimistic().await?;
        txn.put("written", "1").await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["k"]).await?;
        driver.close();
        drop(statement);
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::Closed), "{error}");
        Ok(())
    });
}

#[test]
fn a_statement_that_is_dropped_while_the_commit_waits_is_cancelled() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("written", "1").await?;
        let statement = txn.fair_locking()?;
        let locking = txn.lock_keys(["k"]).into_future();
        let dropping = async { drop(statement) };
        let (locked, committed, ()) = join3(locking, txn.clone().commit(), dropping).await;
        locked.and(committed)?;
        sim.sleep(WAY * 4).await;
        assert!(lock_on(&sim, "k").is_none());
        assert_eq!(client.get("written").await?, Some("1".into()));
        Ok(())
    });
}

#[test]
fn a_commit_without_locks_waits_until_those_of_its_statement_are_removed() {
    for is_dropped in [true, false] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_pessimistic().await?;
            txn.buffer().put(b"k", b"1")?;
            let statement = txn.fair_locking()?;
            let locking = txn.lock_keys(["k"]).into_future();
            fail_once(&sim, "PessimisticRollback", Failure::Delay(WAY * 10));
            if is_dropped {
                let dropping = async { drop(statement) };
                let (locked, committed, ()) = join3(locking, txn.clone().commit(), dropping).await;
                locked.and(committed)?;
            } else {
                locking.await?;
                statement.retry().await?;
                txn.commit().await?;
            }
            assert_eq!(client.get("k").await?, Some("1".into()));
            Ok(())
        });
    }
}
