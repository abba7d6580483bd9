//! Optimistic, pessimistic and pipelined transactions.

use std::time::Duration;

use tikv_core::txn::buffer::FlagOp;
use tikv_core::{AssertionLevel, Result, TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;

use crate::two_phase;

pub(super) async fn optimistic(name: &str, sim: &Sim, client: &TransactionClient) -> Result<()> {
    let options = two_phase().async_commit(name.starts_with("commit_async"));
    let options = options
        .one_pc(name.starts_with("commit_1pc"))
        .assertions(match name {
            "commit_assertion_fast" => AssertionLevel::Fast,
            "commit_assertion_fails" => AssertionLevel::Strict,
            _ => AssertionLevel::Off,
        });
    let txn = client.begin_with(options).await?;
    let flagged = |key: &str, flag| txn.buffer().put_with_flags(key.as_bytes(), b"new", &[flag]);
    let name = name.strip_prefix("commit_").unwrap_or(name);
    match name {
        "delete" => txn.delete("a1").await?,
        "read_only" => drop(txn.get("a1").await?),
        "lock_and_set" => drop(txn.lock_keys(["a1"]).await?),
        "insert_exists" => txn.insert("a1", "new").await?,
        "assertion_fails" => flagged("a1", FlagOp::SetAssertNotExist)?,
        "assertion_off" | "assertion_fast" => {
            flagged("a1", FlagOp::SetAssertExist)?;
            flagged("a2", FlagOp::SetAssertNotExist)?;
            flagged("a3", FlagOp::SetAssertUnknown)?;
        }
        "need_constraint_check" => {
            flagged("a1", FlagOp::SetPresumeKeyNotExists)?;
            flagged("a1", FlagOp::SetNeedConstraintCheckInPrewrite)?;
        }
        "1pc_2_batches" => {
            txn.batch_put(["a1", "a2", "a3"].map(|key| (key, vec![b'x'; 10_240])))
                .await?
        }
        "async_257_keys" => {
            txn.batch_put((0..257).map(|n| (format!("a{n:03}"), "new")))
                .await?
        }
        _ if name.ends_with("check_not_exists") => {
            txn.insert("a1", "new").await?;
            txn.delete("a1").await?;
        }
        _ if name.ends_with("conflict") => sim.cluster().put("a1", "theirs"),
        _ if name.starts_with("moved") => txn.batch_put([("a1", "new"), ("u1", "new")]).await?,
        _ if name.starts_with("region_error") => {
            txn.batch_put([("a1", "new"), ("h1", "new")]).await?
        }
        _ => {}
    }
    let keys = match name {
        "async_1_key" => "a1",
        "async_10_keys_4_regions" => "a1 h2 o3 u4 a5 h6 o7 u8 a9 h10",
        "1pc_10_keys" => "a1 a2 a3 a4 a5 a6 a7 a8 a9 a10",
        "lock_and_set"
        | "insert_exists"
        | "check_not_exists"
        | "assertion_fails"
        | "need_constraint_check" => "a2",
        "assertion_off" | "assertion_fast" => "a4",
        "async_check_not_exists" => "a2 a3",
        "async_conflict" => "a1 h1",
        "1pc_conflict" => "a1 a2",
        _ => "",
    };
    txn.batch_put(
        keys.split_whitespace()
            .map(|key| (key, format!("new-{key}"))),
    )
    .await?;
    txn.commit().await.map(drop)
}

pub(super) async fn pessimistic(name: &str, sim: &Sim, client: &TransactionClient) -> Result<()> {
    let name = name.strip_prefix("lock_").expect("a prefix");
    let holder = sim.client().await?.begin_pessimistic().await?;
    match name {
        "no_wait"
        | "wait_long_timeout"
        | "wait_granted"
        | "wait_conflict"
        | "4_regions_primary_blocked" => holder.put("a1", "theirs").await?,
        "failed_after_first" => holder.put("h1", "theirs").await?,
        _ => {}
    }
    let options = TransactionOptions::pessimistic().async_commit(name == "async_commit");
    let txn = client.begin_with(options.one_pc(name == "1pc")).await?;
    // As the caller of client-go does, each call gets a new timestamp, and writes lock nothing.
    let locking = async |keys: &str| {
        let now = client.current_timestamp().await.expect("no fault");
        txn.lock_keys(keys.split(' ')).for_update_ts(now)
    };
    let lock = async |keys| locking(keys).await.await.map(drop);
    let lock_within = async |keys, ms| {
        locking(keys)
            .await
            .lock_timeout(Duration::from_millis(ms))
            .await
            .map(drop)
    };
    let set = |keys: &str| {
        keys.split(' ')
            .try_for_each(|key| txn.buffer().put(key.as_bytes(), b"new"))
    };
    let result = match name {
        "4_regions_rollback" => return lock("u1 a1 h1 o1").await,
        "wait_time_api" => return lock_within("a1", 1_000).await,
        "no_wait" => return lock_within("a1", 0).await,
        "wait_long_timeout" => return lock_within("a1", 2_500).await,
        "many_1_region" => lock("a1 a2 a3").await.and(set("a2")),
        "write_unlocked" => lock("a1").await.and(set("a1 a3")),
        "async_commit" => lock("a1").await.and(set("a1 a2")),
        "1pc" => lock("a1").await.and(set("a1")),
        "delete" => lock("a1").await.and(txn.delete("a1").await),
        "only_if_exists_first_missing" => locking("a3")
            .await
            .return_values()
            .only_if_exists()
            .await
            .and(set("a1")),
        "4_regions_primary_blocked" => lock_within("a1 a2", 0)
            .await
            .and(lock_within("a2", 0).await),
        "failed_after_first" => lock_within("a1", 0)
            .await
            .and(lock_within("a2 h1", 0).await),
        "staging_cleanup" => {
            let stage = txn.buffer().staging();
            set("a1").and(lock("a1").await)?;
            txn.buffer().cleanup(stage)?;
            set("a2")
        }
        "heartbeat" => {
            lock("a1").await?;
            sim.sleep(Duration::from_millis(1_200)).await;
            Ok(())
        }
        "wait_granted" | "wait_conflict" => {
            let release = async {
                sim.sleep(Duration::from_millis(400)).await;
                match name {
                    "wait_granted" => holder.rollback().await,
                    _ => holder.commit().await.map(drop),
                }
            };
            let (locked, released) = futures_util::future::join(lock("a1"), release).await;
            if name == "wait_conflict" {
                lock("a1").await?;
            }
            released.and(locked)
        }
        _ => {
            let statement = txn.fair_locking()?;
            txn.lock_keys(["a1"]).await?;
            if name == "fair_cancel" {
                return txn.lock_keys(["a2"]).await.map(drop);
            }
            statement.retry().await?;
            txn.lock_keys([if name == "fair_retry_same" {
                "a1"
            } else {
                "a2"
            }])
            .await?;
            statement.finish().await
        }
    };
    txn.commit().await.and(result)
}

pub(super) async fn pipelined(name: &str, sim: &Sim, client: &TransactionClient) -> Result<()> {
    let txn = client.begin_with(TransactionOptions::pipelined()).await?;
    txn.put("a1", "1").await?;
    match name.strip_prefix("pipelined_").expect("a prefix") {
        "commit" => {
            txn.put("a2", "1").await?;
            txn.flush().await?;
            txn.put("a3", "2").await?;
        }
        "rollback" => {
            txn.put("h1", "1").await?;
            txn.flush().await?;
            return txn.rollback().await;
        }
        "insert_exists" => {
            txn.insert("a9", "x").await?;
            assert!(txn.flush().await.is_err());
        }
        "second_flush_fails" => {
            txn.flush().await?;
            txn.insert("a9", "x").await?;
            txn.put("a2", "1").await?;
        }
        "heartbeat" => {
            txn.flush().await?;
            sim.sleep(Duration::from_millis(1_200)).await;
        }
        _ => {}
    }
    txn.commit().await.map(drop)
}
