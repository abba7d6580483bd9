//! A commit that holds some locks and waits for another one.

use std::time::Duration;

use tikv_core::{Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{WAY, calm, client_with, lock_on, two_phase};

const SECOND: Duration = Duration::from_secs(1);

/// A transaction that has locked `z`, and a later one that has written `a` and `z`.
pub(crate) async fn holder_and_waiter(
    client: &TransactionClient,
    options: TransactionOptions,
) -> Result<(Transaction, Transaction)> {
    let holder = client.begin_pessimistic().await?;
    holder.lock_keys(["z"]).await?;
    let waiter = client.begin_with(options).await?;
    waiter.batch_put([("a", "1"), ("z", "1")]).await?;
    Ok((holder, waiter))
}

pub(crate) async fn assert_readable(sim: &Sim, key: &str) -> Result<()> {
    let (reader, began) = (client_with(sim, |_| {}).await?, sim.now());
    assert_eq!(reader.snapshot().await?.get(key).await?, None);
    let took = sim.now() - began;
    assert!(took < 5 * SECOND, "{took:?}");
    Ok(())
}

#[test]
fn a_waiting_commit_does_not_block_readers_of_its_other_keys() {
    for options in [TransactionOptions::optimistic, two_phase] {
        for (late, read_after) in [(0, 0), (0, 10), (2, 3)] {
            calm(&["m"]).run(async move |sim| {
                let client = client_with(&sim, |_| {}).await?;
                let (holder, waiter) = holder_and_waiter(&client, options()).await?;
                // If it meets the lock late, a heartbeat has extended its own.
                sim.cluster().fail_next("z", Failure::Delay(late * SECOND));
                let commit = sim.spawn(waiter.commit());
                sim.sleep(read_after * SECOND + SECOND / 5).await;
                assert_readable(&sim, "a").await?;
                holder.rollback().await?;
                let ended = commit.await;
                assert!(ended.as_ref().err().is_none_or(|it| it.is_retryable()));
                sim.sleep(SECOND).await;
                assert_eq!(sim.cluster().get("a").is_some(), ended.is_ok());
                Ok(())
            });
        }
    }
}

#[test]
fn a_large_commit_does_not_block_readers_whichever_key_waits() {
    let modes = [
        TransactionOptions::optimistic,
        two_phase,
        TransactionOptions::pipelined,
    ];
    for options in modes {
        for (held, read) in [("a", "z"), ("z", "a")] {
            calm(&["m"]).run(async move |sim| {
                let client = client_with(&sim, |_| {}).await?;
                let holder = client.begin_pessimistic().await?;
                holder.lock_keys([held]).await?;
                let waiter = client.begin_with(options()).await?;
                let value = bytes::Bytes::from(vec![1; 2 << 20]);
                waiter
                    .batch_put([("a", value.clone()), ("z", value)])
                    .await?;
                let _commit = sim.spawn(async move {
                    waiter.flush().await?;
                    waiter.commit().await
                });
                sim.sleep(SECOND / 5).await;
                Ok(assert_readable(&sim, read).await?)
            });
        }
    }
}

#[test]
fn a_flush_whose_primary_waits_locks_no_other_key_of_its_region() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["a"]).await?;
        let waiter = client.begin_with(TransactionOptions::pipelined()).await?;
        waiter.batch_put([("a", "1"), ("b", "1")]).await?;
        let _flush = sim.spawn(async move { waiter.flush().await });
        sim.sleep(SECOND / 5).await;
        Ok(assert_readable(&sim, "b").await?)
    });
}

#[test]
fn a_pessimistic_commit_does_not_block_readers_while_it_waits_for_an_async_commit() {
    calm(&["m", "zz"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = client.begin().await?;
        holder.batch_put([("z", "2"), ("zz", "2")]).await?;
        sim.cluster().fail_next("zz", Failure::Delay(25 * SECOND));
        let _slow = sim.spawn(holder.commit());
        let waiter = client.begin_pessimistic().await?;
        waiter.put("a", "1").await?;
        waiter.buffer().put(b"z", b"1")?;
        let commit = sim.spawn(waiter.commit());
        sim.sleep(SECOND / 5).await;
        assert_readable(&sim, "a").await?;
        assert!(commit.await.is_err_and(|error| error.is_retryable()));
        Ok(())
    });
}

#[test]
fn a_cycle_with_a_pessimistic_transaction_ends_before_a_lock_expires() {
    for options in [TransactionOptions::optimistic, two_phase] {
        calm(&["m"]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let (holder, waiter) = holder_and_waiter(&client, options()).await?;
            let commit = sim.spawn(waiter.commit());
            sim.sleep(SECOND / 5).await;
            let began = sim.now();
            holder.put("a", "2").await?;
            holder.commit().await?;
            assert!(sim.now() - began < SECOND);
            assert!(commit.await.is_err_and(|error| error.is_retryable()));
            Ok(())
        });
    }
}

/// The pessimistic transaction waits for a commit that waits for another one: in its prewrite, or
/// in its validation.
#[test]
fn a_cycle_through_two_commits_ends_before_a_lock_expires() {
    for only_reads in [false, true] {
        calm(&["g", "m"]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let (holder, older) =
                holder_and_waiter(&client, TransactionOptions::optimistic()).await?;
            let younger = client
                .begin_with(TransactionOptions::serializable())
                .await?;
            younger.get("a").await?;
            younger.batch_delete((!only_reads).then_some("a")).await?;
            younger.put("h", "1").await?;
            let older = sim.spawn(older.commit());
            sim.sleep(SECOND / 5).await;
            let younger = sim.spawn(younger.commit());
            sim.sleep(SECOND / 5).await;
            assert_eq!(sim.within(SECOND, holder.put("h", "2")).await, Some(Ok(())));
            holder.rollback().await?;
            older.await?;
            assert!(younger.await.is_err_and(|error| error.is_retryable()));
            Ok(())
        });
    }
}

#[test]
fn a_deadlocked_commit_fails_with_a_conflict_soon_after_the_holder_rolls_back() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let (holder, waiter) = holder_and_waiter(&client, TransactionOptions::optimistic()).await?;
        let commit = sim.spawn(waiter.commit());
        sim.sleep(SECOND / 5).await;
        holder.put("a", "2").await?;
        holder.rollback().await?;
        let ended = sim.within(SECOND, commit).await.unwrap();
        assert!(ended.is_err_and(|error| error.is_conflict()));
        Ok(())
    });
}

#[test]
fn a_commit_succeeds_after_a_long_wait_if_it_blocks_no_other_transaction() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let (holder, waiter) = holder_and_waiter(&client, TransactionOptions::optimistic()).await?;
        let commit = sim.spawn(waiter.commit());
        sim.sleep(30 * SECOND).await;
        holder.rollback().await?;
        commit.await?;
        Ok(())
    });
}

#[test]
fn a_large_commit_waits_for_a_lock_as_long_as_a_small_commit() {
    for (held, commits) in [("a", true), ("z", false)] {
        calm(&["m"]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let holder = client.begin_pessimistic().await?;
            holder.lock_keys([held]).await?;
            let waiter = client.begin().await?;
            let value = bytes::Bytes::from(vec![1; 200 << 10]);
            waiter
                .batch_put([("a", value.clone()), ("z", value)])
                .await?;
            let mut commit = Box::pin(waiter.commit());
            assert!(sim.within(10 * SECOND, &mut commit).await.is_none());
            holder.rollback().await?;
            // It only has to give up if it holds a lock itself.
            let ended = commit.await.map(drop).map_err(|error| error.is_retryable());
            assert_eq!(ended, if commits { Ok(()) } else { Err(true) });
            Ok(())
        });
    }
}

#[test]
fn an_undetermined_commit_that_never_gets_its_lock_is_rolled_back() {
    let run = calm(&["m"]).configure(|config| config.call_deadline_after_faults = 600 * SECOND);
    run.run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        let (_holder, waiter) =
            holder_and_waiter(&client, TransactionOptions::optimistic()).await?;
        // It passes while the prewrites are in flight.
        waiter.set_timeout(3 * WAY);
        assert!(
            waiter
                .commit()
                .await
                .is_err_and(|error| error.is_undetermined())
        );
        sim.sleep(120 * SECOND).await;
        assert!(lock_on(&sim, "a").is_none());
        assert_eq!(sim.cluster().get("a"), None);
        Ok(())
    });
}

#[test]
fn blocked_commits_share_the_list_of_waiters_and_each_finds_its_own() {
    calm(&["m"]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let holder = other.begin_pessimistic().await?;
        holder.lock_keys((0..50).map(|it| format!("z{it}"))).await?;
        let requests = crate::Requests::record(&sim);
        let mut commits = Vec::new();
        for number in 0..50 {
            let txn = client.begin().await?;
            txn.put(format!("a{number}"), "1").await?;
            txn.put(format!("z{number}"), "1").await?;
            commits.push(txn);
        }
        let commits = Vec::from_iter(commits.into_iter().map(|txn| sim.spawn(txn.commit())));
        sim.sleep(SECOND / 2).await;
        // At most one in flight to each of two stores.
        let lists = requests.count("GetLockWaitInfo");
        assert!((1..=50).contains(&lists), "{lists} lists");

        // This closes a cycle with one of the commits, which gives up before its locks expire.
        let began = sim.now();
        holder.lock_keys(["a7"]).await?;
        assert!(sim.now() - began < SECOND, "{:?}", sim.now() - began);
        holder.rollback().await?;
        for (number, commit) in commits.into_iter().enumerate() {
            assert_eq!(commit.await.is_ok(), number != 7, "commit {number}");
        }
        Ok(())
    });
}

#[test]
fn a_deadlock_ends_soon_after_the_leader_of_a_locked_key_has_moved() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = sim.client().await?.begin_pessimistic().await?;
        holder.lock_keys(["z"]).await?;
        let txn = client.begin().await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        let commit = sim.spawn(txn.commit());
        sim.sleep(20 * WAY).await;
        assert!(sim.cluster().move_leader_of("a"));
        let began = sim.now();
        holder.lock_keys(["a"]).await?;
        assert!(sim.now() - began < SECOND, "{:?}", sim.now() - began);
        holder.rollback().await?;
        assert!(commit.await.is_err_and(|error| error.is_conflict()));
        Ok(())
    });
}
