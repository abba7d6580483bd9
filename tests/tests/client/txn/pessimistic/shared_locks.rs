//! Locks that several transactions share.

use std::time::Duration;

use tikv_core::txn::buffer::FlagOp;
use tikv_core::{
    CommitMode, Error, Key, KeyRange, Lock, Result, Timestamp, Transaction, TransactionClient,
    TransactionOptions, TxnStatus,
};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::txn::resolver::abandoned_locks::{commit_key, prewrite, send};
use crate::{WAY, calm, fail, keep_busy, lock_on};

/// A transaction that has locked its own key, and shares the lock on "shared".
async fn sharing(client: &TransactionClient, own: &'static str) -> Result<Transaction> {
    let txn = client.begin_pessimistic().await?;
    txn.lock_keys([own]).await?;
    txn.lock_keys(["shared"]).shared().await?;
    Ok(txn)
}

/// Checks that each of these keys is locked as the primary of its transaction.
fn assert_primaries(sim: &Sim, keys: &[&'static str]) {
    for key in keys {
        assert_eq!(lock_on(sim, key).expect("it is locked").primary, *key);
    }
}

/// The locks on "shared".
async fn locks(client: &TransactionClient) -> Result<Vec<Lock>> {
    let mut scan = client.locks().scan(KeyRange::prefix("shared"));
    let mut locks = Vec::new();
    while let Some(lock) = scan.try_next().await? {
        assert_eq!(lock.key(), &Key::from("shared"));
        locks.push(lock);
    }
    Ok(locks)
}

/// The transactions that hold them, in the order of their start.
async fn holders(client: &TransactionClient) -> Result<Vec<Timestamp>> {
    let locks = locks(client).await?;
    let mut holders: Vec<Timestamp> = locks.iter().map(Lock::held_by).collect();
    holders.sort();
    Ok(holders)
}

async fn end(txn: Transaction, commits: bool) -> Result<()> {
    match commits {
        true => txn.commit().await.map(drop),
        false => txn.rollback().await,
    }
}

// client-go: testSharedLockSuite/TestSharedLockBlockExclusiveLock
#[test]
fn shared_lock_block_exclusive_lock() {
    for commits in [true, false] {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?;
            let (first, second) = (sharing(&client, "a").await?, sharing(&client, "b").await?);
            let flags = second.buffer().flags(b"shared").expect("it is locked");
            assert!(flags.is_locked_in_share_mode());
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["c"]).await?;
            assert_primaries(&sim, &["a", "b", "c"]);
            let waiting = sim.spawn({
                let (sim, txn) = (sim.clone(), txn.clone());
                async move {
                    txn.lock_keys(["shared"]).await?;
                    Ok::<_, Error>(sim.now())
                }
            });
            sim.sleep(Duration::from_millis(500)).await;
            end(first, commits).await?;
            sim.sleep(Duration::from_millis(500)).await;
            let before = sim.now();
            end(second, commits).await?;
            // client-go wakes up with a conflict; here the call goes on to take the lock.
            let took = waiting.await?.since(before);
            assert!((WAY..20 * WAY).contains(&took), "{took:?}");
            txn.put("shared", "1").await?;
            txn.commit().await?;
            Ok(())
        });
    }
}

// client-go: testSharedLockSuite/TestExclusiveLockBlockSharedLock
#[test]
fn exclusive_lock_block_shared_lock() {
    for commits in [true, false] {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?;
            let owner = client.begin_pessimistic().await?;
            owner.lock_keys(["a"]).await?;
            owner.lock_keys(["shared"]).await?;
            let waiting = ["b", "c"].map(|own| {
                let (sim, client) = (sim.clone(), client.clone());
                sim.clone().spawn(async move {
                    let txn = sharing(&client, own).await?;
                    Ok::<_, Error>((txn, sim.now()))
                })
            });
            sim.sleep(Duration::from_millis(500)).await;
            assert_primaries(&sim, &["a", "b", "c"]);
            let before = sim.now();
            end(owner, commits).await?;
            let mut txns = Vec::new();
            for task in waiting {
                // client-go wakes up with a conflict; here the call goes on to take the lock.
                let (txn, locked_at) = task.await?;
                let took = locked_at.since(before);
                assert!((WAY..20 * WAY).contains(&took), "{took:?}");
                txns.push(txn);
            }
            assert_eq!(holders(&client).await?.len(), 2);
            Ok(())
        });
    }
}

/// The transaction is committed, but its client has crashed before it could remove the shared lock.
// client-go: testSharedLockSuite/TestResolveSharedLock
#[test]
fn resolve_shared_lock() {
    calm(&["m"]).run(async |sim| {
        let (driver, client) = (sim.driver(), sim.client().await?);
        let txn = sharing(&sim.client_on(&driver).await?, "a").await?;
        let start_ts = txn.start_timestamp();
        keep_busy(&sim, "shared", "Commit", u32::MAX);
        txn.commit().await?;
        driver.crash();
        let left = locks(&client).await?;
        let left: Vec<_> = left
            .iter()
            .map(|lock| (lock.held_by(), lock.primary().clone(), lock.lock_type()))
            .collect();
        assert_eq!(left, [(start_ts, "a".into(), kvrpcpb::Op::Lock)]);

        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a"]).await?;
        txn.lock_keys(["shared"]).await?;
        let held = locks(&client).await?;
        assert!(held.len() == 1 && held[0].is_pessimistic());
        assert_eq!(held[0].lock_type(), kvrpcpb::Op::PessimisticLock);
        assert_eq!(held[0].held_by(), txn.start_timestamp());
        assert_eq!(held[0].primary(), &Key::from("a"));
        txn.rollback().await?;
        assert_eq!(holders(&client).await?, []);
        Ok(())
    });
}

// client-go: testSharedLockSuite/TestScanSharedLock
#[test]
fn scan_shared_lock() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let mut txns = Vec::new();
        for own in ["a", "b", "c"] {
            txns.push(sharing(&client, own).await?);
        }
        let starts: Vec<_> = txns.iter().map(Transaction::start_timestamp).collect();
        assert_primaries(&sim, &["a", "b", "c"]);
        let after = |index: usize| Timestamp::from_u64(starts[index].as_u64() + 1);
        let at_starts = (0..3).map(|index| (starts[index], index));
        for (bound, count) in at_starts.chain((0..3).map(|index| (after(index), index + 1))) {
            let before = client.locks().scan(KeyRange::prefix("shared"));
            let mut before = before.started_before(bound);
            let mut found = Vec::new();
            while let Some(lock) = before.try_next().await? {
                found.push(lock.held_by());
            }
            found.sort();
            assert_eq!(found, starts[..count]);
        }
        assert_eq!(holders(&client).await?, starts);
        for txn in txns {
            txn.rollback().await?;
        }
        assert_eq!(holders(&client).await?, []);
        Ok(())
    });
}

/// Of three transactions that share a lock, only the last one is still alive.
// client-go: testSharedLockSuite/TestGCSharedLock
#[test]
fn gc_shared_lock() {
    calm(&["m"]).run(async |sim| {
        let (driver, client) = (sim.driver(), sim.client().await?);
        let crashing = sim.client_on(&driver).await?;
        let _gone = (
            sharing(&crashing, "a").await?,
            sharing(&crashing, "b").await?,
        );
        let alive = sharing(&client, "c").await?;
        driver.crash();
        let all = locks(&client).await?;
        assert!(all.len() == 3 && all.iter().all(Lock::is_pessimistic));
        let types: Vec<_> = all.iter().map(Lock::lock_type).collect();
        assert_eq!(types, [kvrpcpb::Op::PessimisticLock; 3]);
        assert_eq!(all[0].kind(), tikv_core::error::LockType::Pessimistic);
        assert_primaries(&sim, &["a", "b", "c"]);
        sim.sleep(Duration::from_secs(30)).await;
        // client-go reports no time left as soon as one of the locks was removed.
        let writer = client.current_timestamp().await?;
        let left = client.locks().resolve_for_write(writer, all).await?;
        assert!(left > Some(Duration::ZERO));
        assert_eq!(holders(&client).await?, [alive.start_timestamp()]);
        alive.commit().await?;
        Ok(())
    });
}

// client-go: testSharedLockSuite/TestSharedLockCommitAndRollback
#[test]
fn shared_lock_commit_and_rollback() {
    for commits in [true, false] {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?;
            let mut txns = Vec::new();
            for own in ["a", "b", "c"] {
                txns.push(sharing(&client, own).await?);
            }
            let starts: Vec<_> = txns.iter().map(Transaction::start_timestamp).collect();
            assert_eq!(holders(&client).await?, starts);
            let mut held = locks(&client).await?;
            held.sort_by_key(Lock::held_by);
            let primaries: Vec<_> = held.iter().map(|lock| lock.primary().to_string()).collect();
            assert_eq!(primaries, ["a", "b", "c"]);
            for (number, txn) in (1..).zip(txns) {
                end(txn, commits).await?;
                // Those that are not the primary are committed in the background.
                sim.sleep(3 * WAY).await;
                assert_eq!(holders(&client).await?, starts[number..]);
            }
            Ok(())
        });
    }
}

// client-go: testSharedLockSuite/TestPrewriteResolveExpiredSharedLock
#[test]
fn prewrite_resolve_expired_shared_lock() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let expired = sharing(&sim.client().await?, "a").await?;
        assert_primaries(&sim, &["a"]);
        let ignored = tikv_core::wire::Response::TxnHeartBeat(Default::default());
        fail(&sim, "TxnHeartBeat", Failure::Reply(ignored.into()));
        sim.sleep(Duration::from_secs(30)).await;
        assert_eq!(holders(&client).await?.len(), 1);
        let txn = client.begin().await?;
        txn.put("shared", "new").await?;
        let began = sim.now();
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        assert!(sim.now() - began < Duration::from_secs(1));
        let found = client.snapshot_at(commit_ts).get("shared").await?;
        assert_eq!(found.as_deref(), Some(&b"new"[..]));
        assert_eq!(holders(&client).await?, []);
        expired.rollback().await?;
        Ok(())
    });
}

/// A call for a single key lets TiKV lock it at the end of the wait. Not so if the lock is shared.
// client-go: testSharedLockSuite/TestForceLockRetryOnSharedLock
#[test]
fn force_lock_retry_on_shared_lock() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let first = sharing(&client, "a").await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["b"]).await?;
        assert_primaries(&sim, &["a", "b"]);
        let statement = txn.fair_locking()?;
        let waiting = sim.spawn({
            let txn = txn.clone();
            async move { txn.lock_keys(["shared"]).await.map(drop) }
        });
        // Longer than one request waits.
        sim.sleep(Duration::from_millis(2_500)).await;
        assert_eq!(holders(&client).await?, [first.start_timestamp()]);
        first.rollback().await?;
        waiting.await?;
        statement.finish().await?;
        assert_eq!(holders(&client).await?, [txn.start_timestamp()]);
        txn.commit().await?;
        Ok(())
    });
}

// client-go: TestSharedLockCommitterIncompatibilities
#[test]
fn shared_lock_committer_incompatibilities() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let assert_refused = |error: Error, cause: &str| {
            assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
            assert!(error.to_string().contains(cause), "{error}");
        };
        let share = [FlagOp::SetKeyLocked, FlagOp::SetKeyLockedInShareMode];
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a"]).await?;
        txn.buffer().update_flags(b"a", &share)?;
        assert_refused(txn.commit().await.unwrap_err(), "cannot be the primary key");

        for (one_pc, shares, expected) in [
            (true, false, CommitMode::OnePhase),
            (false, false, CommitMode::Async),
            (true, true, CommitMode::TwoPhase),
            (false, true, CommitMode::TwoPhase),
        ] {
            let options = TransactionOptions::pessimistic().one_pc(one_pc);
            let txn = client.begin_with(options).await?;
            txn.put("s", "1").await?;
            if shares {
                txn.lock_keys(["shared"]).shared().await?;
            }
            assert_eq!(txn.commit().await?.mode, expected);
        }

        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.buffer().put_with_flags(b"a", b"1", &share)?;
        assert_refused(txn.flush().await.unwrap_err(), "share");
        Ok(())
    });
}

#[test]
fn unsupported_uses_of_a_shared_lock_are_refused() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let is_refused = |error: Error| matches!(error, Error::InvalidArgument { .. });
        for options in [
            TransactionOptions::optimistic(),
            TransactionOptions::pipelined(),
        ] {
            let txn = client.begin_with(options).await?;
            let shared = txn.lock_keys(["shared"]).shared().await;
            assert!(shared.is_err_and(is_refused));
        }

        let txn = client.begin_pessimistic().await?;
        let first = txn.lock_keys(["shared"]).shared().await;
        assert!(first.is_err_and(is_refused));
        txn.lock_keys(["a"]).await?;
        let found = txn.lock_keys(["shared"]).shared().only_if_exists().await;
        assert!(found.is_err_and(is_refused));
        txn.lock_keys(["a", "shared"]).shared().await?;
        assert!(txn.put("shared", "1").await.is_err_and(is_refused));
        assert!(txn.get_for_update("shared").await.is_err_and(is_refused));
        // The exclusive lock stays what it is.
        txn.put("a", "1").await?;
        txn.commit().await?;

        let txn = sharing(&client, "a").await?;
        txn.buffer().put(b"shared", b"1")?;
        assert!(txn.commit().await.is_err_and(is_refused));
        assert_eq!(holders(&client).await?, []);
        Ok(())
    });
}

/// TiKV returns no value to a transaction that shares the lock already.
#[test]
fn a_shared_lock_returns_the_value_although_a_response_was_lost() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        client
            .transact(async |txn| txn.put("shared", "1").await)
            .await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a"]).await?;
        sim.cluster().fail_next("shared", Failure::LoseReply);
        let locked = txn.lock_keys(["shared", "shared/absent"]);
        let locked = locked.shared().return_values().await?;
        let found = |key| {
            locked
                .get(key)
                .map(|found| (found.exists, found.value.clone()))
        };
        assert_eq!(found("shared"), Some((true, Some("1".into()))));
        assert_eq!(found("shared/absent"), Some((false, None)));
        let again = txn.lock_keys(["shared"]).shared().await?;
        assert!(again.get("shared").is_some_and(|found| found.exists));
        txn.commit().await?;
        Ok(())
    });
}

/// TiKV says nothing of a transaction while others share a lock on its primary.
#[test]
fn the_locks_of_an_ended_transaction_are_resolved_although_others_share_its_primary() {
    for is_committed in [true, false] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            let start_ts = client.current_timestamp().await?;
            let mut left = prewrite(start_ts, "shared", &["a"]);
            left.lock_ttl = 3_000;
            send(&client, left).await?;
            if is_committed {
                send(&client, prewrite(start_ts, "shared", &["shared"])).await?;
                commit_key(&client, start_ts, "shared").await?;
            }
            let sharing = sharing(&client, "own").await?;
            let lock = Lock::from(kvrpcpb::LockInfo {
                key: "a".into(),
                primary_lock: "shared".into(),
                lock_version: start_ts.as_u64(),
                lock_ttl: 3_000,
                ..Default::default()
            });
            assert_eq!(client.locks().status(&lock).await?, TxnStatus::Open);
            let found = client.snapshot().await?.get("a").await?;
            assert_eq!(found.is_some(), is_committed);
            sharing.commit().await?;
            Ok(())
        });
    }
}

/// A page of locks ends in the middle of those that share one.
#[test]
fn a_lock_scan_finds_all_holders_of_a_shared_lock_across_pages() {
    const BEFORE: usize = 1_020;
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let lock = async |op: kvrpcpb::Op, keys: Vec<String>| {
            let start_version = client.current_timestamp().await?.as_u64();
            let mutation = |key: String| kvrpcpb::Mutation {
                op: op.into(),
                key: key.into(),
                ..Default::default()
            };
            let first = keys[0].clone();
            let request = kvrpcpb::PessimisticLockRequest {
                mutations: keys.into_iter().map(mutation).collect(),
                primary_lock: "absent".into(),
                start_version,
                for_update_ts: start_version,
                lock_ttl: 10,
                ..Default::default()
            };
            client.send(request).to_key(first).await
        };
        let before = (0..BEFORE).map(|number| format!("n{number:04}"));
        lock(kvrpcpb::Op::PessimisticLock, before.collect()).await?;
        // Another transaction: the locks of one are removed together.
        lock(kvrpcpb::Op::PessimisticLock, vec!["z".into()]).await?;
        // The old leader had these locks in memory only, and now writes them down.
        assert!(sim.cluster().move_leader_of("n"));
        for _ in 0..10 {
            lock(kvrpcpb::Op::SharedPessimisticLock, vec!["shared".into()]).await?;
        }
        let (mut scan, mut count) = (client.locks().scan(KeyRange::all()), 0);
        while scan.try_next().await?.is_some() {
            count += 1;
        }
        assert_eq!(count, BEFORE + 11);
        sim.sleep(Duration::from_secs(3)).await;
        let resolved = client.locks().resolve(KeyRange::all()).await?;
        assert_eq!(resolved, count as u64);
        assert_eq!(holders(&client).await?, []);
        Ok(())
    });
}
