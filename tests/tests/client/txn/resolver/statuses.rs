//! The status of transactions in each of their states, and what readers and writers make of it.

use std::collections::BTreeMap;
use std::time::Duration;

use tikv_core::wire::{Command, Response};
use tikv_core::{
    Error, KeyRange, Lock, Result, Timestamp, Transaction, TransactionClient, TransactionOptions,
    TxnStatus,
};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::txn::resolver::abandoned_locks::{
    commit_key, leave_fallen_back, lock_at, lock_of, prewrite, send,
};
use crate::{
    Requests, WAY, add_rule, calm, clear_rules, lock_on, take_prewrites, two_phase, until_locked,
    writing,
};

const SECOND: Duration = Duration::from_secs(1);

/// Prewrites a primary and a secondary key, and abandons them. Returns the start timestamp.
async fn abandon(
    client: &TransactionClient,
    keys: [&'static str; 2],
    lock_ttl: u64,
    use_async_commit: bool,
) -> Result<Timestamp> {
    let start_ts = client.current_timestamp().await?;
    let mut left = prewrite(start_ts, keys[0], &keys);
    (left.lock_ttl, left.use_async_commit) = (lock_ttl, use_async_commit);
    left.secondaries
        .extend(use_async_commit.then(|| keys[1].into()));
    send(client, left).await?;
    Ok(start_ts)
}

/// Commits the key `a`. Returns a lock that the transaction could have held, and its status.
async fn committed(client: &TransactionClient) -> Result<(Lock, TxnStatus)> {
    let txn = writing(client, &["a"]).await?;
    let lock = lock_of(txn.start_timestamp(), "a", "a", 3_000);
    let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
    Ok((lock, TxnStatus::Committed(commit_ts)))
}

/// (client-go: TestGetTxnStatus)
#[test]
fn get_txn_status() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let locks = client.locks();
        let (lock, expected) = committed(&client).await?;
        assert_eq!(locks.status(&lock).await?, expected);

        let start_ts = abandon(&client, ["a", "b"], 3_000, false).await?;
        let lock = lock_at(&client, "a").await?;
        let commit_ts = commit_key(&client, start_ts, "a").await?;
        assert_eq!(locks.status(&lock).await?, TxnStatus::Committed(commit_ts));

        abandon(&client, ["a", "c"], 3_000, false).await?;
        let status = locks.status_with_ttl(&lock_at(&client, "a").await?).await?;
        assert_eq!(status, (TxnStatus::Open, Some(3 * SECOND)));
        Ok(())
    });
}

/// Only a transaction that is alive has a TTL. (client-go: TestCheckTxnStatusTTL)
#[test]
fn check_txn_status_ttl() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        abandon(&client, ["key", "other"], 1_000, false).await?;
        let (locks, lock) = (client.locks(), lock_at(&client, "key").await?);
        let status = locks.status_with_ttl(&lock).await?;
        assert_eq!(status, (TxnStatus::Open, Some(SECOND)));

        let forced = sim.client().await?.locks().resolve(KeyRange::prefix("key"));
        assert_eq!(forced.roll_back_open().await?, 1);
        let status = locks.status_with_ttl(&lock).await?;
        assert_eq!(status, (TxnStatus::RolledBack, None));

        let (lock, expected) = committed(&client).await?;
        assert_eq!(locks.status_with_ttl(&lock).await?, (expected, None));
        Ok(())
    });
}

/// The TTL of a lock grows with the size and the age of its transaction. (client-go: TestLockTTL)
#[test]
fn lock_ttl() {
    calm(&[]).run(async |sim| {
        let (client, sent) = (sim.client().await?, Requests::record(&sim));
        // 2,048 rows of 2 KiB are 4 MiB, whose square root doubles the factor of 6 s.
        for (rows, age_ms, expected) in [(0, 1, 3_001), (2_048, 0, 12_000), (0, 700, 3_700)] {
            let txn = writing(&client, &["key"]).await?;
            let row = |n| (format!("{n:04}{}", "k".repeat(1_020)), vec![b'v'; 1_024]);
            txn.batch_put((0..rows).map(row)).await?;
            sim.sleep(Duration::from_millis(age_ms)).await;
            txn.commit().await?;
            let prewrites = take_prewrites(&sent);
            assert!(!prewrites.is_empty());
            for ttl in prewrites.iter().map(|prewrite| prewrite.lock_ttl) {
                assert!((expected..expected + 200).contains(&ttl), "{rows}: {ttl}");
            }
            sim.sleep(SECOND).await;
        }
        Ok(())
    });
}

/// A secondary that is not locked for async commit leaves the decision to the primary, which has
/// expired. (client-go: TestCheckLocksFallenBackFromAsyncCommit)
#[test]
fn check_locks_fallen_back_from_async_commit() {
    calm(&["fb2"]).run(async |sim| {
        let client = sim.client().await?;
        leave_fallen_back(&client, 1).await?;
        let lock = lock_at(&client, "fb1").await?;
        assert!(lock.is_async_commit() && *lock.primary() == "fb1".into());
        assert!(!lock_at(&client, "fb2").await?.is_async_commit());

        let sent = Requests::record(&sim);
        let status = client.locks().status_with_ttl(&lock).await?;
        assert_eq!(status, (TxnStatus::RolledBack, None));
        let checks = sent
            .take_at_stores()
            .into_iter()
            .filter_map(|command| match command {
                Command::CheckTxnStatus(it) if it.force_sync_commit => Some("primary alone"),
                Command::CheckTxnStatus(_) => Some("primary"),
                Command::CheckSecondaryLocks(_) => Some("secondaries"),
                _ => None,
            });
        let checks: Vec<_> = checks.collect();
        assert_eq!(checks, ["primary", "secondaries", "primary alone"]);
        assert_eq!(lock_on(&sim, "fb1"), None);
        Ok(())
    });
}

/// A commit does not wait for the lock of a transaction that began later.
/// (client-go: TestPrewriteEncountersLargerTsLock)
#[test]
fn prewrite_encounters_larger_ts_lock() {
    calm(&["k2"]).run(async |sim| {
        let client = sim.client().await?;
        let older = writing(&client, &["k1", "k2"]).await?;
        let newer = writing(&client, &["k1", "k2"]).await?;
        let paused = newer.start_timestamp().as_u64();
        add_rule(&sim, move |request| match &request.message {
            Command::Prewrite(it) if it.start_version == paused && it.mutations[0].key == "k1" => {
                Some(Failure::Delay(2 * SECOND))
            }
            _ => None,
        });
        let commit = sim.spawn(newer.commit());
        until_locked(&sim, "k2").await;

        let began = sim.now();
        let error = older.commit().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        assert!(sim.now() - began < SECOND);
        commit.await?;
        Ok(())
    });
}

/// (client-go: TestResolveLocksForRead)
#[test]
fn resolve_locks_for_read() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let committed = abandon(&client, ["p1", "k1"], 3_000, false).await?;
        commit_key(&client, committed, "p1").await?;
        let rolled_back = abandon(&client, ["p2", "k2"], 3_000, false).await?;
        let forced = sim.client().await?.locks().resolve(KeyRange::prefix("p2"));
        assert_eq!(forced.roll_back_open().await?, 1);
        let pushed = abandon(&client, ["p3", "k3"], 3_000, false).await?;
        // An async commit can't be made to commit later, so the reader has to wait for this one.
        abandon(&client, ["p4", "k4"], 3_000, true).await?;
        let recovered = abandon(&client, ["p5", "k5"], 1, true).await?;
        let later = abandon(&client, ["p6", "k6"], 3_000, false).await?;
        let version = client.current_timestamp().await?;
        assert!(commit_key(&client, later, "p6").await? > version);

        let mut locks = Vec::new();
        for key in ["k1", "k2", "k3", "k4", "k5", "k6"] {
            locks.push(lock_at(&client, key).await?);
        }
        let mut met = client.locks().resolve_for_read(version, locks).await?;
        assert!(met.wait > Some(Duration::ZERO), "{met:?}");
        met.ignore.sort();
        met.access.sort();
        assert_eq!(met.ignore, [rolled_back, pushed, later]);
        assert_eq!(met.access, [committed, recovered]);
        Ok(())
    });
}

/// Once an async commit is known to be committed, none of its keys is checked again.
/// (client-go: TestLockResolverCache)
#[test]
fn lock_resolver_cache() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = abandon(&client, ["k1", "k2"], 1, true).await?;
        let (locks, lock) = (client.locks(), lock_at(&client, "k2").await?);
        let TxnStatus::Committed(commit_ts) = locks.status(&lock).await? else {
            panic!("all of its keys are locked");
        };
        assert!(commit_ts > start_ts);
        sim.sleep(10 * WAY).await;

        let (writer, sent) = (client.current_timestamp().await?, Requests::record(&sim));
        assert_eq!(locks.resolve_for_write(writer, [lock]).await?, None);
        for command in sent.take_at_stores() {
            let Command::ResolveLock(resolve) = command else {
                panic!("{command:?}");
            };
            assert_eq!(resolve.commit_version, commit_ts.as_u64());
        }
        assert_eq!(lock_on(&sim, "k2"), None);
        Ok(())
    });
}

/// Makes the stores acknowledge, but not execute, pessimistic rollbacks and the commits of all keys
/// but one.
fn skip_clean_up(sim: &Sim, primary: &'static str) {
    add_rule(sim, move |request| {
        let response = match &request.message {
            Command::PessimisticRollback(_) => Response::PessimisticRollback(Default::default()),
            Command::Commit(it) if it.keys[0] != primary => Response::Commit(Default::default()),
            _ => return None,
        };
        Some(Failure::Reply(response.into()))
    });
}

/// Begins a pessimistic transaction whose first call fails at the last of these keys, and leaves
/// locks on the others.
async fn after_a_conflict(
    client: &TransactionClient,
    keys: &[&'static str],
) -> Result<Transaction> {
    let options = TransactionOptions::pessimistic();
    let txn = client
        .begin_with(options.async_commit(false).one_pc(false))
        .await?;
    let other = client.begin_with(two_phase()).await?;
    other.put(keys[keys.len() - 1], "v0").await?;
    other.commit().await?;
    let locked = txn.lock_keys(keys.iter().copied());
    let error = locked
        .for_update_ts(txn.start_timestamp())
        .await
        .unwrap_err();
    assert!(matches!(error, Error::WriteConflict(_)), "{error}");
    Ok(txn)
}

/// A stale lock names a primary that has become a secondary. Resolving it must not roll that back.
/// (client-go: TestCheckTxnStatusSentToSecondary)
#[test]
fn check_txn_status_sent_to_secondary() {
    calm(&["k2", "k3"]).run(async |sim| {
        let client = sim.client().await?;
        skip_clean_up(&sim, "k3");
        let txn = after_a_conflict(&client, &["k1", "k2", "k3"]).await?;
        txn.put("k3", "v3-1").await?;
        txn.put("k1", "v1-1").await?;
        txn.commit().await?;
        sim.sleep(30 * SECOND).await;
        clear_rules(&sim);
        let primary = |key| lock_on(&sim, key).map(|lock| lock.primary);
        assert_eq!(primary("k1"), Some("k3".into()));
        assert_eq!(primary("k2"), Some("k1".into()));

        let other = client.begin_pessimistic().await?;
        other.lock_keys(["k2"]).await?;
        other.rollback().await?;
        assert_eq!(primary("k1"), Some("k3".into()));
        let snapshot = client.snapshot().await?;
        for (key, value) in [("k3", Some("v3-1")), ("k2", None), ("k1", Some("v1-1"))] {
            assert_eq!(snapshot.get(key).await?, value.map(Into::into));
        }
        Ok(())
    });
}

/// A committed transaction has left one lock with its primary, and one with a primary that it had
/// given up. (client-go: testLockWithTiKVSuite/TestBatchResolveLocks)
#[test]
fn batch_resolve_locks_with_tikv() {
    calm(&["k2", "k3"]).run(async |sim| {
        let client = sim.client().await?;
        skip_clean_up(&sim, "k2");
        let txn = after_a_conflict(&client, &["k1", "k2"]).await?;
        txn.batch_put([("k2", "v2"), ("k3", "v3")]).await?;
        txn.commit().await?;
        let other = client.begin_pessimistic().await?;
        other.lock_keys(["k4"]).await?;
        other.rollback().await?;
        sim.sleep(10 * WAY).await;
        clear_rules(&sim);

        let mut left = client.locks().scan("k".."l");
        for (key, primary, is_pessimistic) in
            [("k1", "k1", true), ("k3", "k2", false), ("k4", "k4", true)]
        {
            let lock = left.try_next().await?.expect("three are left");
            assert_eq!(
                (lock.key(), lock.primary(), lock.is_pessimistic()),
                (&key.into(), &primary.into(), is_pessimistic)
            );
        }
        assert_eq!(left.try_next().await?, None);

        let began = sim.now();
        let safe_point = client.current_timestamp().await?;
        let old = client.locks().resolve("k".."l").started_before(safe_point);
        assert_eq!(old.roll_back_open().await?, 3);
        assert!(sim.now() - began < SECOND, "it waits for no lock to expire");
        assert_eq!(client.locks().scan(KeyRange::all()).try_next().await?, None);
        let snapshot = client.snapshot().await?;
        let found = snapshot.batch_get(["k1", "k2", "k3", "k4"]).await?;
        assert_eq!(found, [None, Some("v2".into()), Some("v3".into()), None]);
        Ok(())
    });
}

/// Each wait of a cycle is reported in order, with its key and its resource tag.
/// (client-go: TestDeadlockReportWaitChain)
#[test]
fn deadlock_report_wait_chain() {
    // Who waits for whom: in the order of the calls, and in that of the report.
    type Waits = &'static [(usize, usize)];
    let cases: [(Waits, Waits); 2] = [
        (&[(0, 1), (1, 0)], &[(0, 1), (1, 0)]),
        (
            &[(0, 1), (2, 0), (1, 3), (3, 2)],
            &[(2, 0), (0, 1), (1, 3), (3, 2)],
        ),
    ];
    for (calls, chain) in cases {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let (mut txns, mut waits) = (Vec::new(), BTreeMap::new());
            for n in 0..calls.len() {
                txns.push(client.begin_pessimistic().await?);
                txns[n].set_resource_tag(format!("tag-init{n}"));
                txns[n].lock_keys([format!("k{n}")]).await?;
            }
            for &(from, to) in calls {
                txns[from].set_resource_tag(format!("tag-{from}-{to}"));
                let wait = txns[from].lock_keys([format!("k{to}")]);
                waits.insert(from, sim.spawn(wait.into_future()));
                sim.sleep(5 * WAY).await;
            }
            let (victim, _) = calls[calls.len() - 1];
            let ended = waits.remove(&victim).expect("it has waited").await;
            let Err(Error::Deadlock(deadlock)) = ended else {
                panic!("{ended:?}");
            };
            assert_eq!(deadlock.cycle.len(), chain.len());
            for (wait, &(from, to)) in deadlock.cycle.iter().zip(chain) {
                assert_eq!(wait.txn, txns[from].start_timestamp());
                assert_eq!(wait.held_by, txns[to].start_timestamp());
                assert_eq!(wait.key, format!("k{to}").into());
                assert_eq!(wait.resource_tag, format!("tag-{from}-{to}"));
            }
            // The others get their locks in turn. In client-go, they wake up with a conflict.
            for &(from, _) in chain.iter().rev() {
                if let Some(wait) = waits.remove(&from) {
                    wait.await?;
                }
                txns[from].clone().rollback().await?;
            }
            Ok(())
        });
    }
}
