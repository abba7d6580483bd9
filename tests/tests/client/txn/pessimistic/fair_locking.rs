//! Statements that are run again after a conflict, with their locks kept.

use std::time::Duration;

use tikv_core::txn::buffer::FlagOp;
use tikv_core::{Error, Key, LockedKeys, Result, Timestamp, Transaction, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::{Requests, WAY, calm, keep_busy, lock_on};

const MS: Duration = Duration::from_millis(1);

/// Writes keys in a transaction of their own, and returns its commit timestamp.
pub(super) async fn write(
    client: &TransactionClient,
    keys: &[&str],
    value: &str,
) -> Result<Timestamp> {
    let txn = client.begin().await?;
    txn.batch_put(keys.iter().map(|key| (*key, value))).await?;
    Ok(txn.commit().await?.commit_ts.expect("it wrote something"))
}

/// The primaries that the locks on these keys name, once all that was released is gone.
async fn primaries<const N: usize>(sim: &Sim, keys: [&str; N]) -> [Option<String>; N] {
    sim.sleep(WAY * 3).await;
    keys.map(|key| {
        let lock = lock_on(sim, key)?;
        assert!(lock.is_pessimistic(), "{key}");
        Some(String::from_utf8_lossy(&lock.primary).into_owned())
    })
}

async fn locked<const N: usize>(sim: &Sim, keys: [&str; N]) -> [bool; N] {
    primaries(sim, keys).await.map(|primary| primary.is_some())
}

/// Locks keys, each by its own call.
pub(super) async fn lock_each(txn: &Transaction, keys: &[&str]) -> Result<()> {
    for key in keys {
        txn.lock_keys([*key]).await?;
    }
    Ok(())
}

/// Whether the lock on a key is extended before it expires.
async fn is_kept_alive(sim: &Sim, key: &str) -> bool {
    let ttl = || lock_on(sim, key).map(|lock| lock.ttl);
    let before = ttl();
    sim.sleep(Duration::from_secs(15)).await;
    ttl() > before
}

/// As a database runs it.
#[test]
fn a_statement_that_has_read_an_old_row_is_run_again() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        write(&client, &["row"], "old").await?;
        let txn = client.begin_pessimistic().await?;
        write(&client, &["row"], "new").await?;
        let (row_key, index_key, row_id) = (Key::from("row"), b"index", b"row");
        let mut attempts = 0;

        let statement = txn.fair_locking()?;
        let row = loop {
            attempts += 1;
            let locked = txn.lock_keys([&row_key]).return_values().await?;
            if locked.max_conflict_ts().is_none() {
                break locked.into_value(&row_key);
            }
            statement.retry().await?;
        };
        txn.buffer()
            .put_with_flags(index_key, row_id, &[FlagOp::SetPresumeKeyNotExists])?;
        statement.finish().await?;

        assert_eq!((attempts, row.as_deref()), (2, Some(&b"new"[..])));
        assert_eq!(seen.count("PessimisticLock"), 1);
        txn.put("row", "newer").await?;
        assert_eq!(seen.count("PessimisticLock"), 1);
        txn.commit().await?;
        let found = client.snapshot().await?.batch_get(["row", "index"]).await?;
        assert_eq!(found, [Some("newer".into()), Some("row".into())]);
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLocking
#[test]
fn aggressive_locking() {
    calm(&["k3"]).run(async |sim| {
        let client = sim.client().await?;
        let keys = ["k1", "k2", "k3", "k4", "k5", "k6"];
        for is_finished in [false, true] {
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["k1", "k2"]).await?;
            let statement = txn.fair_locking()?;
            lock_each(&txn, &["k2", "k3", "k4"]).await?;
            assert_eq!(
                keys.map(|key| statement.has_locked(key)),
                [false, false, true, true, false, false]
            );
            assert_eq!(
                locked(&sim, keys).await,
                [true, true, true, true, false, false]
            );

            // What the attempt before has locked stays locked during this one.
            statement.retry().await?;
            assert_eq!(
                locked(&sim, keys).await,
                [true, true, true, true, false, false]
            );
            lock_each(&txn, &["k4", "k5"]).await?;
            assert_eq!(
                locked(&sim, keys).await,
                [true, true, true, true, true, false]
            );

            statement.retry().await?;
            assert_eq!(
                locked(&sim, keys).await,
                [true, true, false, true, true, false]
            );
            lock_each(&txn, &["k2", "k5", "k6"]).await?;
            let after = match is_finished {
                true => {
                    statement.finish().await?;
                    [true, true, false, false, true, true]
                }
                false => {
                    drop(statement);
                    [true, true, false, false, false, false]
                }
            };
            assert_eq!(locked(&sim, keys).await, after);
            txn.rollback().await?;
            assert_eq!(locked(&sim, keys).await, [false; 6]);
        }
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingInsert
#[test]
fn aggressive_locking_insert() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        write(&client, &["k1", "k3", "k6"], "1").await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["k1", "k2"]).await?;
        let insert = async |key: &str| -> Result<Option<Timestamp>> {
            let presume = [FlagOp::SetPresumeKeyNotExists];
            txn.buffer().update_flags(key.as_bytes(), &presume)?;
            let locked = txn.lock_keys([key]).await?;
            assert_eq!(
                locked.get(key).and_then(|found| found.conflict_ts),
                locked.max_conflict_ts()
            );
            Ok(locked.max_conflict_ts())
        };
        let exists = |key: &str| Err(Error::KeyExists { key: key.into() });
        let statement = txn.fair_locking()?;
        for (present, absent) in [("k1", "k2"), ("k3", "k4")] {
            assert_eq!(insert(present).await, exists(present));
            assert_eq!(insert(absent).await, Ok(None));
        }
        write(&client, &["k5"], "1").await?;
        let other = client.begin().await?;
        other.delete("k6").await?;
        let deleted_at = other.commit().await?.commit_ts;
        // client-go reports a write conflict here, and that the key exists only after the retry.
        assert_eq!(insert("k5").await, exists("k5"));
        assert_eq!(insert("k6").await, Ok(deleted_at));
        statement.retry().await?;
        assert_eq!(insert("k5").await, exists("k5"));
        assert_eq!(insert("k6").await, Ok(None));
        txn.buffer().put(b"k6", b"2")?;
        statement.finish().await?;
        // Not an insertion any more.
        txn.put("k3", "2").await?;
        txn.commit().await?;
        let found = client.snapshot().await?.batch_get(["k3", "k6"]).await?;
        assert_eq!(found, [Some("2".into()), Some("2".into())]);
        Ok(())
    });
}

/// Such as the entry of a unique index.
#[test]
fn an_unlocked_key_that_must_be_absent_is_checked_by_the_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for exists in [false, true] {
            let txn = client.begin_pessimistic().await?;
            txn.put("row", "1").await?;
            let presume = [FlagOp::SetPresumeKeyNotExists];
            txn.buffer().put_with_flags(b"index", b"row", &presume)?;
            let committed = txn.commit().await;
            match exists {
                true => assert_eq!(
                    committed,
                    Err(Error::KeyExists {
                        key: "index".into()
                    })
                ),
                false => assert!(committed.is_ok(), "{committed:?}"),
            }
        }
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingLockOnlyIfExists
#[test]
fn aggressive_locking_lock_only_if_exists() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let written_at = write(&client, &["k"], "1").await?;
        let statement = txn.fair_locking()?;
        let found = txn.lock_keys(["k"]).only_if_exists().await?;
        assert_eq!(found.max_conflict_ts(), Some(written_at));
        let key = found.get("k").expect("it was locked");
        assert_eq!(
            (key.exists, key.already_locked, key.conflict_ts),
            (true, false, Some(written_at))
        );
        assert_eq!(locked(&sim, ["k"]).await, [true]);
        assert!(statement.has_locked("k"));
        assert_eq!(found.into_value("k").as_deref(), Some(&b"1"[..]));
        drop(statement);
        assert_eq!(locked(&sim, ["k"]).await, [false]);

        // The key was deleted since. There is nothing to lock, and the statement learns that, too.
        // In client-go it is a write conflict.
        let txn = client.begin_pessimistic().await?;
        let other = client.begin().await?;
        other.delete("k").await?;
        let deleted_at = other.commit().await?.commit_ts;
        let statement = txn.fair_locking()?;
        let absent = txn.lock_keys(["k"]).only_if_exists().await?;
        assert_eq!(absent.max_conflict_ts(), deleted_at);
        assert!(absent.get("k").is_some_and(|found| !found.exists));
        assert!(!statement.has_locked("k"));
        assert_eq!(locked(&sim, ["k"]).await, [false]);
        statement.retry().await?;
        let absent = txn.lock_keys(["k"]).only_if_exists().await?;
        assert_eq!(absent.max_conflict_ts(), None);
        statement.finish().await?;
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingSwitchPrimary
#[test]
fn aggressive_locking_switch_primary() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let name = |key: &str| Some(key.to_owned());
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["k1", "k2"]).await?;
        assert_eq!(primaries(&sim, ["k1", "k2"]).await, ["k1", "k1"].map(name));

        statement.retry().await?;
        lock_each(&txn, &["k1", "k3"]).await?;
        assert_eq!(primaries(&sim, ["k1", "k3"]).await, ["k1", "k1"].map(name));

        // Another primary, which was not locked before.
        statement.retry().await?;
        lock_each(&txn, &["k4", "k5"]).await?;
        let found = primaries(&sim, ["k2", "k4", "k5"]).await;
        assert_eq!(found, [None, name("k4"), name("k4")]);

        // One that the attempt before has locked.
        statement.retry().await?;
        lock_each(&txn, &["k5", "k6"]).await?;
        let found = primaries(&sim, ["k1", "k3", "k5", "k6"]).await;
        assert_eq!(found, [None, None, name("k5"), name("k5")]);

        // One that the attempt before the last has locked.
        statement.retry().await?;
        lock_each(&txn, &["k7"]).await?;
        statement.retry().await?;
        lock_each(&txn, &["k6", "k5"]).await?;
        assert_eq!(primaries(&sim, ["k5", "k6"]).await, ["k6", "k6"].map(name));
        drop(statement);
        let all = ["k1", "k2", "k3", "k4", "k5", "k6", "k7"];
        assert_eq!(locked(&sim, all).await, [false; 7]);

        // The primary of the transaction stays the same.
        txn.lock_keys(["k1", "k2"]).await?;
        assert_eq!(primaries(&sim, ["k1", "k2"]).await, ["k1"; 2].map(name));
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["k2", "k3"]).await?;
        assert_eq!(primaries(&sim, ["k2", "k3"]).await, ["k1"; 2].map(name));
        statement.retry().await?;
        lock_each(&txn, &["k3", "k4"]).await?;
        let found = primaries(&sim, ["k1", "k2", "k3", "k4"]).await;
        assert_eq!(found, ["k1"; 4].map(name));
        drop(statement);
        assert_eq!(
            locked(&sim, ["k1", "k2", "k3", "k4"]).await,
            [true, true, false, false]
        );
        txn.rollback().await?;
        assert_eq!(locked(&sim, ["k1", "k2"]).await, [false; 2]);
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingLoadValueOptionChanges
#[test]
fn aggressive_locking_load_value_option_changes() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        write(&client, &["k2"], "1").await?;
        for has_conflict in [false, true] {
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["k0"]).await?;
            let statement = txn.fair_locking()?;
            let mut written_at = None;
            if has_conflict {
                let other = client.begin().await?;
                other.delete("k1").await?;
                other.put("k2", "1").await?;
                written_at = other.commit().await?.commit_ts;
            }
            let lock = async |with_values: bool| -> Result<[LockedKeys; 2]> {
                let lock = |key| match with_values {
                    true => txn.lock_keys([key]).return_values(),
                    false => txn.lock_keys([key]),
                };
                Ok([lock("k1").await?, lock("k2").await?])
            };
            let found = lock(false).await?;
            for (found, key) in found.iter().zip(["k1", "k2"]) {
                assert_eq!(found.get(key).map(|key| key.conflict_ts), Some(written_at));
            }
            assert_eq!(found.map(|found| found.max_conflict_ts()), [written_at; 2]);
            for with_values in [false, true] {
                statement.retry().await?;
                let [absent, present] = lock(with_values).await?;
                let conflicts = [absent.max_conflict_ts(), present.max_conflict_ts()];
                assert_eq!(conflicts, [None; 2]);
                assert!(absent.get("k1").is_some_and(|found| !found.exists));
                assert!(present.get("k2").is_some_and(|found| found.exists));
                let value = present.into_value("k2");
                assert_eq!(value.as_deref(), with_values.then_some(&b"1"[..]));
            }
            drop(statement);
            txn.rollback().await?;
        }
        Ok(())
    });
}

/// Several keys at once are locked for the transaction.
// client-go: testCommitterSuite/TestAggressiveLockingExitIfInapplicable
#[test]
fn aggressive_locking_exit_if_inapplicable() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["k1"]).await?;
        statement.retry().await?;
        lock_each(&txn, &["k2"]).await?;
        assert!(statement.has_locked("k2"));
        let written_at = write(&client, &["k4"], "1").await?;
        let both = txn.lock_keys(["k3", "k4"]).await?;
        assert_eq!(both.max_conflict_ts(), Some(written_at));

        // In client-go that call ends fair locking, and releases `k1`. Here the statement goes on,
        // and its next step does.
        assert_eq!(locked(&sim, ["k1", "k2", "k3", "k4"]).await, [true; 4]);
        let owned = ["k1", "k2", "k3", "k4"].map(|key| statement.has_locked(key));
        assert_eq!(owned, [false, true, false, false]);
        statement.retry().await?;
        assert_eq!(
            locked(&sim, ["k1", "k2", "k3", "k4"]).await,
            [false, true, true, true]
        );
        let both = txn.lock_keys(["k3", "k4"]).await?;
        assert_eq!(both.max_conflict_ts(), None);
        drop(statement);
        // They name `k2` as their primary, which therefore stays locked, too.
        let found = locked(&sim, ["k1", "k2", "k3", "k4"]).await;
        assert_eq!(found, [false, true, true, true]);
        txn.put("k4", "2").await?;
        txn.commit().await?;
        assert_eq!(locked(&sim, ["k2", "k3", "k4"]).await, [false; 3]);
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingResetTTLManager
#[test]
fn aggressive_locking_reset_ttl_manager() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let has_heartbeats = async || {
            let before = seen.count("TxnHeartBeat");
            sim.sleep(Duration::from_secs(15)).await;
            seen.count("TxnHeartBeat") > before
        };
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["k1"]).await?;
        assert!(is_kept_alive(&sim, "k1").await);
        drop(statement);
        assert_eq!(locked(&sim, ["k1"]).await, [false]);
        assert!(!has_heartbeats().await);
        txn.rollback().await?;

        let txn = client.begin_pessimistic().await?;
        let owner = client.begin_pessimistic().await?;
        owner.put("k1", "1").await?;
        let statement = txn.fair_locking()?;
        let mut waiting = {
            let txn = txn.clone();
            sim.spawn(async move { txn.lock_keys(["k1"]).await })
        };
        assert!(sim.within(100 * MS, &mut waiting).await.is_none());
        let committed_at = owner.commit().await?.commit_ts;
        assert_eq!(waiting.await?.max_conflict_ts(), committed_at);
        assert!(is_kept_alive(&sim, "k1").await);
        // Also between two attempts, and longer than the lock would live.
        statement.retry().await?;
        assert!(is_kept_alive(&sim, "k1").await);
        assert!(is_kept_alive(&sim, "k1").await);
        lock_each(&txn, &["k1"]).await?;
        assert!(is_kept_alive(&sim, "k1").await);
        drop(statement);
        assert_eq!(locked(&sim, ["k1"]).await, [false]);
        assert!(!has_heartbeats().await);
        txn.rollback().await?;
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingKeepAliveAfterMultiLockKeysOperation
#[test]
fn aggressive_locking_keep_alive_after_multi_lock_keys_operation() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for before in [None, Some("k1"), Some("k0")] {
            let txn = client.begin_pessimistic().await?;
            let statement = txn.fair_locking()?;
            if let Some(before) = before {
                lock_each(&txn, &[before]).await?;
                assert_eq!(primaries(&sim, [before]).await, [Some(before.to_owned())]);
                statement.retry().await?;
            }
            let owned = || ["k1", "k2"].map(|key| statement.has_locked(key));
            let name = Some("k1".to_owned());
            lock_each(&txn, &["k1"]).await?;
            assert_eq!(owned(), [true, false]);
            assert_eq!(primaries(&sim, ["k1"]).await[0], name);
            assert!(is_kept_alive(&sim, "k1").await);
            lock_each(&txn, &["k2"]).await?;
            assert_eq!(owned(), [true, true]);
            assert_eq!(primaries(&sim, ["k1", "k2"]).await, [name.clone(), name]);
            assert!(is_kept_alive(&sim, "k1").await);
            statement.finish().await?;
            assert!(is_kept_alive(&sim, "k1").await);
            let other = client.begin_pessimistic().await?;
            for key in ["k1", "k2"] {
                let taken = other.lock_keys([key]).lock_timeout(100 * MS).await;
                assert!(matches!(taken, Err(Error::Locked(_))), "{taken:?}");
            }
            txn.rollback().await?;
        }
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAggressiveLockingResetPrimaryAndTTLManagerAfterExit
#[test]
fn aggressive_locking_reset_primary_and_ttl_manager_after_exit() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        for is_finished in [false, true] {
            // Which key each attempt locks.
            for attempts in [
                &[None][..],
                &[Some("k1")],
                &[Some("k1"), None],
                &[Some("k1"), Some("k1")],
                &[Some("k1"), Some("k2")],
            ] {
                let txn = client.begin_pessimistic().await?;
                let statement = txn.fair_locking()?;
                for (number, key) in attempts.iter().enumerate() {
                    if number > 0 {
                        statement.retry().await?;
                    }
                    if let Some(key) = key {
                        lock_each(&txn, &[*key]).await?;
                        assert!(is_kept_alive(&sim, key).await);
                        assert_eq!(primaries(&sim, [*key]).await, [Some((*key).to_owned())]);
                        // Also while a later attempt has locked another key.
                        assert_eq!(locked(&sim, ["k1"]).await, [true]);
                    }
                }
                match is_finished {
                    true => statement.finish().await?,
                    false => drop(statement),
                }
                let last = attempts[attempts.len() - 1];
                let kept = last.filter(|_| is_finished).map(str::to_owned);
                let expected = ["k1", "k2"].map(|key| kept.clone().filter(|kept| kept == key));
                assert_eq!(
                    primaries(&sim, ["k1", "k2"]).await,
                    expected,
                    "{attempts:?}"
                );
                let beats = seen.count("TxnHeartBeat");
                sim.sleep(Duration::from_secs(15)).await;
                let has_beaten = seen.count("TxnHeartBeat") > beats;
                assert_eq!(has_beaten, kept.is_some(), "{attempts:?}");
                // The statement is over, so another one can begin.
                txn.fair_locking()?.finish().await?;
                txn.rollback().await?;
            }
        }
        Ok(())
    });
}

// client-go: testCommitterSuite/TestPessimisticLockAllowLockWithConflict
#[test]
fn pessimistic_lock_allow_lock_with_conflict() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        write(&client, &["k"], "old").await?;
        let mut newest = "old".to_owned();
        for with_values in [false, true] {
            for has_conflict in [false, true] {
                let txn = client.begin_pessimistic().await?;
                let written_at = match has_conflict {
                    true => {
                        newest = format!("new {with_values}");
                        Some(write(&client, &["k"], &newest).await?)
                    }
                    false => None,
                };
                let statement = txn.fair_locking()?;
                // The caller may name the timestamp at which it has read.
                let lock = txn.lock_keys(["k"]).for_update_ts(txn.start_timestamp());
                let lock = if with_values {
                    lock.return_values()
                } else {
                    lock
                };
                let found = lock.await?;
                assert_eq!(found.max_conflict_ts(), written_at);
                let key = found.get("k").expect("it was locked");
                assert_eq!((key.exists, key.conflict_ts), (true, written_at));
                let expected = (with_values || has_conflict).then_some(newest.as_bytes());
                assert_eq!(key.value.as_deref(), expected);
                match has_conflict {
                    true => drop(statement),
                    false => statement.finish().await?,
                }
                txn.rollback().await?;
            }
        }
        Ok(())
    });
}

// client-go: testCommitterSuite/TestPessimisticLockAllowLockWithConflictError
#[test]
fn pessimistic_lock_allow_lock_with_conflict_error() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        // Each lock request also checks whether its key exists.
        for with_values in [false, true] {
            let owner = client.begin_pessimistic().await?;
            lock_each(&owner, &["k"]).await?;
            let txn = client.begin_pessimistic().await?;
            let statement = txn.fair_locking()?;
            let lock = || match with_values {
                true => txn.lock_keys(["k"]).return_values(),
                false => txn.lock_keys(["k"]),
            };
            let taken = lock().lock_timeout(10 * MS).await;
            assert!(matches!(taken, Err(Error::Locked(_))), "{taken:?}");
            assert!(!statement.has_locked("k"));
            owner.rollback().await?;
            assert_eq!(locked(&sim, ["k"]).await, [false]);
            sim.cluster().fail_next("k", tikv_mock::Failure::NotLeader);
            lock().await?;
            assert!(statement.has_locked("k"));
            assert_eq!(locked(&sim, ["k"]).await, [true]);
            drop(statement);
            assert_eq!(locked(&sim, ["k"]).await, [false]);
            txn.rollback().await?;
        }
        Ok(())
    });
}

/// The lock is lost, somebody else writes the key, and a request for the lock arrives a second
/// time.
#[test]
fn a_commit_fails_if_a_lock_taken_despite_a_conflict_was_replaced() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        write(&client, &["k"], "1").await?;
        let statement = txn.fair_locking()?;
        let found = txn.lock_keys(["k"]).await?;
        assert!(found.max_conflict_ts().is_some());
        statement.finish().await?;
        txn.put("k", "1 + 1").await?;

        let start_version = txn.start_timestamp().as_u64();
        let release = kvrpcpb::PessimisticRollbackRequest {
            start_version,
            for_update_ts: u64::MAX,
            keys: vec!["k".into()],
            ..Default::default()
        };
        client.send(release).to_key("k").await?;
        write(&client, &["k"], "5").await?;
        let late = kvrpcpb::PessimisticLockRequest {
            mutations: vec![kvrpcpb::Mutation {
                op: kvrpcpb::Op::PessimisticLock.into(),
                key: "k".into(),
                ..Default::default()
            }],
            primary_lock: "k".into(),
            start_version,
            for_update_ts: client.current_timestamp().await?.as_u64(),
            lock_ttl: 10_000,
            ..Default::default()
        };
        let late = client.send(late).to_key("k").await?.message;
        assert!(late.errors.is_empty(), "{late:?}");

        assert!(txn.commit().await.is_err());
        let left = client.snapshot().await?.get("k").await?;
        assert_eq!(left.as_deref(), Some(&b"5"[..]));
        Ok(())
    });
}

#[test]
fn a_statement_reports_a_conflict_on_a_key_that_get_for_update_has_locked() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        let written_at = write(&client, &["k"], "1").await?;
        txn.get_for_update("k").await?;
        let locked = txn.lock_keys(["k"]).await?;
        assert_eq!(locked.max_conflict_ts(), Some(written_at));
        statement.retry().await?;
        let locked = txn.lock_keys(["k"]).await?;
        assert_eq!(locked.max_conflict_ts(), None);
        Ok(())
    });
}

#[test]
fn updates_by_statements_are_not_lost() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let update = async |client: TransactionClient| -> Result<u32> {
            let txn = client.begin_pessimistic().await?;
            let statement = txn.fair_locking()?;
            let mut attempts = 1;
            let found = loop {
                let reads = client.snapshot_at(txn.for_update_timestamp());
                let found = reads.get("k").await?;
                if txn.lock_keys(["k"]).await?.max_conflict_ts().is_none() {
                    break found;
                }
                statement.retry().await?;
                attempts += 1;
            };
            statement.finish().await?;
            let count = found.map_or(0, |value| value.len());
            txn.put("k", "x".repeat(count + 1)).await?;
            txn.commit().await?;
            Ok(attempts)
        };
        let tasks: Vec<_> = (0..20).map(|_| sim.spawn(update(client.clone()))).collect();
        for task in tasks {
            assert!(
                task.await? <= 2,
                "nobody else can write the row during the second attempt"
            );
        }
        let found = client.snapshot().await?.get("k").await?;
        assert_eq!(found.map(|value| value.len()), Some(20));
        Ok(())
    });
}

/// What the transaction writes does not belong to the statement, and neither does the primary that
/// its lock names.
#[test]
fn written_keys_stay_locked_when_a_statement_is_cancelled() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["a", "b", "c"]).await?;
        txn.put("b", "1").await?;
        txn.put("d", "1").await?;
        statement.retry().await?;
        drop(statement);
        let found = locked(&sim, ["a", "b", "c", "d"]).await;
        assert_eq!(found, [true, true, false, true]);
        txn.commit().await?;
        let found = client.snapshot().await?.batch_get(["a", "b", "d"]).await?;
        assert_eq!(found, [None, Some("1".into()), Some("1".into())]);
        Ok(())
    });
}

#[test]
fn an_unfinished_statement_prevents_the_commit() {
    calm(&[]).run(async |sim| {
        let refused = |error: Error| matches!(error, Error::InvalidArgument { .. });
        let client = sim.client().await?;
        assert!(client.begin().await?.fair_locking().is_err_and(refused));

        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        assert!(txn.fair_locking().is_err_and(refused));
        lock_each(&txn, &["a"]).await?;
        txn.put("b", "1").await?;
        assert!(txn.clone().commit().await.is_err_and(refused));
        assert_eq!(locked(&sim, ["a", "b"]).await, [false; 2]);
        assert_eq!(statement.retry().await, Err(Error::TransactionEnded));
        assert_eq!(statement.finish().await, Err(Error::TransactionEnded));
        assert!(matches!(txn.fair_locking(), Err(Error::TransactionEnded)));

        // What the attempt before has locked does not matter any more.
        let txn = client.begin_pessimistic().await?;
        txn.put("b", "1").await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["a"]).await?;
        statement.retry().await?;
        txn.commit().await?;
        assert_eq!(locked(&sim, ["a", "b"]).await, [false; 2]);
        drop(statement);

        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["a", "b"]).await?;
        statement.retry().await?;
        lock_each(&txn, &["b"]).await?;
        txn.rollback().await?;
        assert_eq!(locked(&sim, ["a", "b"]).await, [false; 2]);
        Ok(())
    });
}

#[test]
fn a_statement_may_begin_as_soon_as_the_previous_statement_is_dropped() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["a", "b"]).await?;
        drop(statement);
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["b"]).await?;
        statement.finish().await?;
        let name = Some("b".to_owned());
        assert_eq!(primaries(&sim, ["a", "b"]).await, [None, name]);
        txn.put("b", "1").await?;
        txn.commit().await?;
        Ok(())
    });
}

/// The caller has not learned of the conflict.
#[test]
fn a_shared_lock_of_a_statement_reports_newer_commits() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("order", "1").await?;
        let statement = txn.fair_locking()?;
        let written_at = write(&client, &["customer"], "1").await?;
        let lock = || txn.lock_keys(["customer"]).shared();
        assert_eq!(lock().await?.max_conflict_ts(), Some(written_at));
        statement.retry().await?;
        assert_eq!(lock().await?.max_conflict_ts(), None);
        statement.finish().await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_shared_lock_does_not_wait_for_the_exclusive_lock_of_the_previous_attempt() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["k"]).await?;
        statement.retry().await?;
        lock_each(&txn, &["p"]).await?;
        let began = sim.now();
        txn.lock_keys(["k"]).shared().await?;
        assert!(sim.now() - began < Duration::from_secs(1));
        statement.finish().await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_lock_that_may_have_expired_is_requested_again() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["k"]).await?;
        keep_busy(&sim, "k", "TxnHeartBeat", u32::MAX);
        statement.retry().await?;
        sim.sleep(Duration::from_secs(25)).await;
        let written_at = write(&client, &["k"], "1").await?;
        let found = txn.lock_keys(["k"]).await?;
        assert_eq!(found.max_conflict_ts(), Some(written_at));
        statement.retry().await?;
        let found = txn.lock_keys(["k"]).return_values().await?;
        assert_eq!(found.into_value("k").as_deref(), Some(&b"1"[..]));
        statement.finish().await?;
        txn.put("k", "2").await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_retried_statement_refuses_an_older_for_update_ts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        let before = txn.for_update_timestamp();
        write(&client, &["held"], "1").await?;
        txn.lock_keys(["held"]).await?;
        statement.retry().await?;
        // Also if the lock of the attempt before needs no request.
        for key in ["k", "held"] {
            let old = txn.lock_keys([key]).for_update_ts(before).await;
            assert!(matches!(old, Err(Error::InvalidArgument { .. })), "{old:?}");
        }
        let now = txn.for_update_timestamp();
        txn.lock_keys(["k"]).for_update_ts(now).await?;
        statement.finish().await?;
        Ok(())
    });
}

/// The locks of the attempt before count.
#[test]
fn a_deadlock_through_a_lock_of_the_previous_attempt_is_detected() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let other = client.begin_pessimistic().await?;
        lock_each(&other, &["b"]).await?;
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        lock_each(&txn, &["a"]).await?;
        statement.retry().await?;
        let waiting = sim.spawn(async move { lock_each(&other, &["a"]).await });
        sim.sleep(100 * MS).await;
        let deadlock = lock_each(&txn, &["b"]).await;
        assert!(matches!(deadlock, Err(Error::Deadlock(_))), "{deadlock:?}");
        drop(statement);
        waiting.await?;
        Ok(())
    });
}

#[test]
fn has_locked_is_true_only_for_keys_of_the_current_attempt() {
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin_pessimistic().await?;
        txn.lock_keys(["before"]).await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        assert!(statement.has_locked("a") && !statement.has_locked("before"));
        statement.retry().await?;
        assert!(!statement.has_locked("a"));
        txn.lock_keys(["a"]).await?;
        assert!(statement.has_locked("a"));
        drop(statement);
        assert!(!txn.fair_locking()?.has_locked("a"));
        txn.rollback().await?;
        Ok(())
    });
}
