//! Calls that lock keys: how long they wait, what they return, and what a failure leaves.

use std::future::IntoFuture;
use std::time::Duration;

use tikv_core::txn::buffer::{FlagOp, KeyFlags};
use tikv_core::wire::Command;
use tikv_core::{Error, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::Op;

use crate::{ClientRecord, Requests, WAY, calm, lock_on, slow_calls, until_locked};

const MS: Duration = Duration::from_millis(1);

/// A transaction that holds the locks of these keys.
pub(crate) async fn holding(
    client: &TransactionClient,
    keys: &[&str],
) -> tikv_core::Result<Transaction> {
    let txn = client.begin_pessimistic().await?;
    txn.lock_keys(keys.iter().copied()).await?;
    Ok(txn)
}

/// The keys that a transaction has recorded as locked.
fn locked_keys(txn: &Transaction) -> Vec<String> {
    let buffer = txn.buffer();
    let locked = buffer
        .iter_with_flags(..)
        .filter(|entry| entry.flags().is_locked());
    locked.map(|entry| entry.to_key().to_string()).collect()
}

/// Only pessimistic transactions ask TiKV for locks.
// client-go: TestLockKeys
#[test]
fn lock_keys() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for key in ["k1", "k3"] {
            sim.cluster().put(key, "1");
        }
        let sent = Requests::record(&sim);
        let ops = || -> Vec<Op> {
            let mutations = sent
                .take_at_stores()
                .into_iter()
                .flat_map(|command| match command {
                    Command::PessimisticLock(lock) => lock.mutations,
                    other => panic!("{other:?}"),
                });
            mutations.map(|mutation| mutation.op()).collect()
        };
        let is_shared = |txn: &Transaction, key: &[u8]| {
            let flags = txn.buffer().flags(key).expect("it has some");
            assert!(flags.is_locked());
            flags.is_locked_in_share_mode()
        };
        let assert_refused = |error: Error, cause: &str| {
            assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
            assert!(error.to_string().contains(cause), "{error}");
        };

        // client-go ignores share mode in an optimistic transaction.
        let optimistic = client.begin().await?;
        optimistic.lock_keys(["k1"]).await?;
        assert_refused(
            optimistic.lock_keys(["k2"]).shared().await.unwrap_err(),
            "pessimistic",
        );
        assert!(!is_shared(&optimistic, b"k1"));
        let pipelined = client.begin_with(TransactionOptions::pipelined()).await?;
        assert_refused(pipelined.lock_keys(["k"]).await.unwrap_err(), "pipelined");
        assert_refused(
            pipelined.lock_keys(["k"]).shared().await.unwrap_err(),
            "pessimistic",
        );
        let txn = client.begin_pessimistic().await?;
        assert_refused(
            txn.lock_keys(["k1"]).shared().await.unwrap_err(),
            "first lock",
        );
        assert_eq!(ops(), []);

        txn.lock_keys(["k2"]).await?;
        assert_eq!(ops(), [Op::PessimisticLock]);
        assert!(!is_shared(&txn, b"k2"));
        txn.lock_keys(["k1"]).shared().await?;
        assert_eq!(ops(), [Op::SharedPessimisticLock]);
        assert!(is_shared(&txn, b"k1"));

        // client-go refuses a shared lock during fair locking.
        let statement = txn.fair_locking()?;
        txn.lock_keys(["k3"]).shared().await?;
        assert_eq!(ops(), [Op::SharedPessimisticLock]);
        statement.finish().await?;

        assert_refused(txn.lock_keys(["k1"]).await.unwrap_err(), "share");
        assert_eq!(ops(), []);

        // Unlike in client-go, a key that a shared lock finds absent is read again.
        txn.lock_keys(["absent"]).shared().await?;
        let requests = sent.take_at_stores();
        assert!(
            matches!(
                requests[..],
                [Command::PessimisticLock(_), Command::BatchGet(_)]
            ),
            "{requests:?}"
        );

        // The refusal has left the buffer usable.
        txn.buffer().delete(b"k1")?;
        Ok(())
    });
}

#[test]
fn lock_wait_time_limit() {
    calm(&[]).run(async |sim| {
        let (owner, client) = (sim.client().await?, sim.client().await?);
        let held = holding(&owner, &["k"]).await?;
        let txn = client.begin_pessimistic().await?;
        for (wait, least, most) in [
            (Duration::ZERO, 0, 101),
            (200 * MS, 200, 400),
            (2_500 * MS, 2_500, 2_700),
        ] {
            let began = sim.now();
            let error = txn.lock_keys(["k"]).lock_timeout(wait).await.unwrap_err();
            let took = sim.now() - began;
            assert!(
                (least * MS..most * MS).contains(&took),
                "{wait:?}: {took:?}"
            );
            let Error::Locked(lock) = error else {
                panic!("{error}")
            };
            assert_eq!(
                (lock.held_by, lock.key),
                (held.start_timestamp(), "k".into())
            );
            assert!(
                (least * MS..most * MS).contains(&lock.waited),
                "{:?}",
                lock.waited
            );
        }
        // The option of the transaction, and the deadline of its calls.
        let options = TransactionOptions::pessimistic().lock_timeout(300 * MS);
        let short = client.begin_with(options).await?;
        let began = sim.now();
        assert!(matches!(short.put("k", "1").await, Err(Error::Locked(_))));
        assert!((300 * MS..500 * MS).contains(&(sim.now() - began)));
        txn.set_timeout(Duration::from_secs(1));
        let began = sim.now();
        assert!(matches!(txn.put("k", "1").await, Err(Error::Locked(_))));
        assert!(sim.now() - began <= Duration::from_secs(1));
        held.rollback().await?;
        txn.put("k", "1").await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_lock_is_taken_as_soon_as_it_is_free() {
    calm(&[]).run(async |sim| {
        let (owner, client) = (sim.client().await?, sim.client().await?);
        let held = holding(&owner, &["k"]).await?;
        let waiting = sim.spawn({
            let sim = sim.clone();
            async move {
                let txn = client.begin_pessimistic().await?;
                txn.put("k", "2").await?;
                let locked_at = sim.now();
                txn.commit().await?;
                Ok::<_, Error>(locked_at)
            }
        });
        sim.sleep(Duration::from_secs(30)).await;
        held.put("k", "1").await?;
        held.commit().await?;
        let committed_at = sim.now();
        let took = waiting.await? - committed_at;
        assert!(took < 10 * WAY, "{took:?}");
        Ok(())
    });
}

// client-go: testCommitterSuite/TestPessimisticLockReturnValues
#[test]
fn pessimistic_lock_return_values() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client
            .transact(async |txn| txn.batch_put([("a", "old"), ("d", "d")]).await)
            .await?;
        let txn = client.begin_pessimistic().await?;
        client
            .transact(async |txn| txn.put("a", "new").await)
            .await?;
        let locked = txn.lock_keys(["a", "b", "d"]).return_values().await?;
        let found = |key| {
            let found = locked.get(key).expect("it was locked");
            (found.value.as_deref(), found.exists, found.already_locked)
        };
        assert_eq!(found("a"), (Some(&b"new"[..]), true, false));
        assert_eq!(found("d"), (Some(&b"d"[..]), true, false));
        assert_eq!(found("b"), (None, false, false));
        assert!(locked.get("c").is_none());
        // Again, for the values of keys that are locked.
        let again = txn.lock_keys(["a"]).return_values().await?;
        assert!(again.get("a").is_some_and(|found| found.already_locked));
        assert_eq!(again.into_value("a").as_deref(), Some(&b"new"[..]));
        Ok(())
    });
}

// client-go: testCommitterSuite/TestPessimisticLockCheckExistence
#[test]
fn pessimistic_lock_check_existence() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.transact(async |txn| txn.put("a", "1").await).await?;
        let txn = client.begin_pessimistic().await?;
        for already_locked in [false, true] {
            let locked = txn.lock_keys(["a", "b"]).await?;
            for (key, exists) in [("a", true), ("b", false)] {
                let found = locked.get(key).expect("it was locked");
                assert_eq!(
                    (found.exists, found.already_locked),
                    (exists, already_locked)
                );
                assert_eq!(found.value, None);
            }
        }
        txn.rollback().await?;

        let txn = client.begin_pessimistic().await?;
        let locked = txn.lock_keys(["a", "b"]).return_values().await?;
        let found = |key| {
            locked
                .get(key)
                .map(|found| (found.exists, found.value.clone()))
        };
        assert_eq!(found("a"), Some((true, Some("1".into()))));
        assert_eq!(found("b"), Some((false, None)));
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn the_first_key_that_exists_becomes_the_primary() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let write = async |txn: Transaction| txn.batch_put([("a", "1"), ("c", "1")]).await;
        client.transact(write).await?;
        let txn = client.begin_pessimistic().await?;
        let first = txn.lock_keys(["a", "b"]).only_if_exists().await;
        assert!(
            matches!(first, Err(Error::InvalidArgument { .. })),
            "{first:?}"
        );
        // Nothing to lock: the transaction still has no primary.
        let absent = txn.lock_keys(["b"]).only_if_exists().await?;
        assert!(absent.get("b").is_some_and(|found| !found.exists));
        assert!(lock_on(&sim, "b").is_none());
        let found = txn.lock_keys(["c"]).only_if_exists().await?;
        assert_eq!(found.into_value("c").as_deref(), Some(&b"1"[..]));
        txn.lock_keys(["a", "b"]).only_if_exists().await?;
        let locked = |key| lock_on(&sim, key).map(|lock| lock.primary);
        let primary = Some("c".into());
        assert_eq!(
            [locked("a"), locked("b"), locked("c")],
            [primary.clone(), None, primary]
        );
        txn.put("b", "1").await?;
        txn.commit().await?;
        assert!(client.snapshot().await?.get("b").await?.is_some());
        Ok(())
    });
}

/// `only_if_exists` always returns values, so client-go's error for a call without them has no
/// counterpart.
// client-go: testCommitterSuite/TestPessimisticLockIfExists
#[test]
fn pessimistic_lock_if_exists() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let exists = |key: &str| ["key", "key3"].contains(&key);
        for key in ["key", "key3"] {
            sim.cluster().put(key, key);
        }
        // The primary, the calls after it, and the keys that are locked in the end.
        let all = &["jkey", "key", "key3"][..];
        type Keys<'a> = &'a [&'a str];
        let cases: [(Keys<'_>, &[Keys<'_>], Keys<'_>); 9] = [
            (&["jkey"], &[&["key"]], &["jkey", "key"]),
            (&["jkey"], &[&["key2"]], &["jkey"]),
            (&["jkey"], &[&["key", "key2", "key3"]], all),
            (&["jkey"], &[&["key2", "key", "key3"]], all),
            (&["jkey"], &[&["key2"], &["key3", "key"]], all),
            (&["jkey"], &[&["jkey", "key", "key3"]], all),
            (&[], &[&["key"]], &["key"]),
            (&[], &[&["key2"]], &[]),
            (&["key"], &[&[]], &["key"]),
        ];
        for (primary, calls, expected) in cases {
            let txn = holding(&client, primary).await?;
            for keys in calls {
                let locked = txn.lock_keys(keys.iter().copied()).only_if_exists().await?;
                for key in *keys {
                    let found = locked.get(*key).expect("each key has a result");
                    assert_eq!(found.exists, exists(key), "{key}");
                    assert_eq!(found.value, exists(key).then(|| (*key).into()));
                    assert_eq!(found.already_locked, primary.contains(key));
                }
            }
            assert_eq!(locked_keys(&txn), expected);
            for key in ["jkey", "key", "key2", "key3"] {
                let is_locked = expected.contains(&key);
                let flags = txn.buffer().flags(key.as_bytes());
                let has_value = flags.map(|flags| flags.contains(KeyFlags::LOCKED_VALUE_EXISTS));
                assert_eq!(has_value, is_locked.then(|| exists(key)), "{key}");
                let named = lock_on(&sim, key).map(|lock| lock.primary);
                assert_eq!(named, is_locked.then(|| expected[0].into()), "{key}");
            }
            if expected.is_empty() {
                // There is still no primary, which a call with several keys needs.
                let both = txn.lock_keys(["key", "key3"]).only_if_exists().await;
                assert!(
                    matches!(both, Err(Error::InvalidArgument { .. })),
                    "{both:?}"
                );
            }
            txn.commit().await?;
            sim.sleep(10 * WAY).await;
        }
        let txn = client.begin_pessimistic().await?;
        let error = txn.lock_keys(["key", "key2"]).only_if_exists().await;
        assert!(
            matches!(error, Err(Error::InvalidArgument { .. })),
            "{error:?}"
        );
        txn.rollback().await?;
        Ok(())
    });
}

// client-go: testCommitterSuite/TestPessimisticLockedKeysDedup
#[test]
fn pessimistic_locked_keys_dedup() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["b", "a", "b"]).await?;
        txn.lock_keys(["a", "b"]).await?;
        assert_eq!(locked_keys(&txn), ["a", "b"]);
        assert_eq!(seen.count("PessimisticLock"), 1);
        assert!(lock_on(&sim, "b").is_some_and(|lock| lock.primary == "a"));
        Ok(())
    });
}

/// Other keys are locked only once the primary is.
// client-go: testCommitterSuite/TestPessimisticLockPrimary
#[test]
fn pessimistic_lock_primary() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let _held = holding(&client, &["a"]).await?;
        let txn = client.begin_pessimistic().await?;
        let began = sim.now();
        let waiting = sim.spawn(
            txn.lock_keys(["z", "a"])
                .lock_timeout(200 * MS)
                .into_future(),
        );
        sim.sleep(50 * MS).await;
        let other = client.begin_pessimistic().await?;
        other.lock_keys(["z"]).no_wait().await?;
        assert!(sim.now() - began < 200 * MS, "the other call still waits");
        let Err(Error::Locked(lock)) = waiting.await else {
            panic!("the primary is held");
        };
        assert!(
            lock.key == "a".into() && lock.waited >= 200 * MS,
            "{lock:?}"
        );
        Ok(())
    });
}

/// After a failure the transaction goes on with another primary, and without the locks of the call.
// client-go: testCommitterSuite/TestUnsetPrimaryKey
#[test]
fn unset_primary_key() {
    // The first key is not locked, because it is to be inserted and exists.
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().put("key", "key");
        let exists = Error::KeyExists { key: "key".into() };
        let presume = [FlagOp::SetPresumeKeyNotExists];
        for is_buffered in [true, false] {
            let txn = client.begin_pessimistic().await?;
            txn.get("key").await?;
            match is_buffered {
                true => txn.buffer().put_with_flags(b"key", b"key", &presume)?,
                false => txn.buffer().update_flags(b"key", &presume)?,
            }
            assert_eq!(txn.lock_keys(["key"]).await.unwrap_err(), exists);
            txn.buffer().delete(b"key")?;
            txn.buffer().put(b"key2", b"key2")?;
            // Unlike in client-go, a value in the buffer stays an insertion, which the commit
            // checks.
            assert_eq!(
                txn.commit().await.err(),
                is_buffered.then(|| exists.clone())
            );
        }
        let found = client.snapshot().await?.batch_get(["key", "key2"]).await?;
        assert_eq!(found, [None, Some("key2".into())]);
        Ok(())
    });
    // The primary is locked, and another key of the call is not.
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let held = holding(&client, &["z"]).await?;
        let txn = client.begin_pessimistic().await?;
        assert!(txn.lock_keys(["a", "z"]).no_wait().await.is_err());
        txn.put("b", "1").await?;
        assert!(lock_on(&sim, "a").is_none());
        assert!(lock_on(&sim, "b").is_some_and(|lock| lock.primary == "b"));
        // What was locked before the call stays locked.
        assert!(
            txn.lock_keys(["b", "c", "z"])
                .return_values()
                .no_wait()
                .await
                .is_err()
        );
        txn.lock_keys(["d"]).await?;
        assert!(lock_on(&sim, "b").is_some() && lock_on(&sim, "c").is_none());
        txn.commit().await?;
        assert!(client.snapshot().await?.get("b").await?.is_some());
        held.rollback().await?;
        Ok(())
    });
}

/// A lock for which a transaction has waited lives as long as any other.
// client-go: testCommitterSuite/TestRetryPushTTL
#[test]
fn retry_push_ttl() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let held = holding(&client, &["k"]).await?;
        let waiting = sim.spawn(async move { holding(&client, &["k"]).await });
        sim.sleep(Duration::from_secs(10)).await;
        held.rollback().await?;
        let txn = waiting.await?;
        let ttl = lock_on(&sim, "k").map(|lock| lock.ttl);
        assert!(ttl.is_some_and(|ttl| ttl >= 29_000), "{ttl:?}");
        // By the TTL of its first request, the lock would expire during this wait.
        let third = sim.client().await?;
        let mut third = sim.spawn(async move { holding(&third, &["k"]).await });
        assert!(
            sim.within(Duration::from_secs(15), &mut third)
                .await
                .is_none()
        );
        txn.rollback().await?;
        third.await?.rollback().await?;
        Ok(())
    });
}

/// Only the lock of the primary is extended. Another one that has expired is not free.
// client-go: testCommitterSuite/TestAcquireFalseTimeoutLock
#[test]
fn acquire_false_timeout_lock() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let _held = holding(&client, &["a", "z"]).await?;
        sim.sleep(Duration::from_secs(40)).await;
        assert!(lock_on(&sim, "z").is_some_and(|lock| lock.ttl < 30_000));
        let txn = client.begin_pessimistic().await?;
        for wait in [Duration::ZERO, 300 * MS] {
            let error = txn.lock_keys(["z"]).lock_timeout(wait).await;
            assert!(matches!(&error, Err(Error::Locked(lock)) if (wait..wait + 200 * MS).contains(&lock.waited)), "{error:?}");
        }
        Ok(())
    });
}

/// Each of some transactions holds its own key, and asks for that of the next one.
async fn wait_in_a_circle(sim: &Sim, keys: &'static [&str]) -> tikv_core::Result<()> {
    let client = sim.client().await?;
    let (mut txns, mut tasks) = (Vec::new(), Vec::new());
    for key in keys {
        txns.push(holding(&client, &[*key]).await?);
    }
    for (n, txn) in txns.iter().enumerate() {
        let (txn, next) = (txn.clone(), keys[(n + 1) % keys.len()]);
        tasks.push(sim.spawn(async move { txn.lock_keys([next]).await.map(drop) }));
        sim.sleep(50 * MS).await;
    }
    let victim = tasks.pop().expect("there are some").await;
    let Err(Error::Deadlock(deadlock)) = victim else {
        panic!("{victim:?}");
    };
    let starts: Vec<_> = txns.iter().map(Transaction::start_timestamp).collect();
    assert_eq!(
        (deadlock.key.clone(), deadlock.held_by),
        (keys[0].into(), starts[0])
    );
    assert!(deadlock.cycle.iter().any(|wait| wait.key == deadlock.key));
    let mut cycle: Vec<_> = deadlock
        .cycle
        .iter()
        .map(|wait| (wait.txn, wait.held_by))
        .collect();
    cycle.sort();
    let next = starts.iter().cycle().skip(1);
    let expected: Vec<_> = starts.iter().copied().zip(next.copied()).collect();
    assert_eq!(cycle, expected);
    // Once the victim has ended, each gets its lock in turn.
    while let Some(txn) = txns.pop() {
        txn.rollback().await?;
        if let Some(task) = tasks.pop() {
            task.await?;
        }
    }
    Ok(())
}

#[test]
fn a_deadlock_names_the_key_and_its_holder() {
    calm(&[]).run(async |sim| {
        wait_in_a_circle(&sim, &["a", "b"]).await?;
        wait_in_a_circle(&sim, &["a", "b", "c", "d"]).await?;
        Ok(())
    });
}

#[test]
fn a_newer_commit_is_a_conflict_for_a_caller_that_names_its_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        client.transact(async |txn| txn.put("k", "1").await).await?;
        let at = txn.start_timestamp();
        let error = txn.lock_keys(["k"]).for_update_ts(at).await;
        assert!(matches!(error, Err(Error::WriteConflict(_))), "{error:?}");
        let now = client.current_timestamp().await?;
        txn.lock_keys(["k"]).for_update_ts(now).await?;
        txn.commit().await?;
        Ok(())
    });
}

/// The call is dropped while it asks PD whether its timestamp exists.
#[test]
fn a_dropped_call_leaves_no_primary_that_was_never_locked() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let txn = client.begin_pessimistic().await?;
        let at = other.current_timestamp().await?;
        let locked = txn.lock_keys(["k"]).for_update_ts(at).into_future();
        assert!(sim.within(WAY, locked).await.is_none());
        txn.put("b", "1").await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn no_key_is_locked_before_the_primary() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let holder = holding(&client, &["a"]).await?;
        let waiter = sim.spawn(async move { holding(&client, &["a", "b"]).await });
        sim.sleep(500 * MS).await;
        assert_eq!(lock_on(&sim, "b"), None);
        holder.rollback().await?;
        waiter.await?.rollback().await?;
        Ok(())
    });
}

#[test]
fn a_long_wait_is_reported_as_slow_but_periodic_work_is_not() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let _holder = holding(&client, &["a"]).await?;
        sim.sleep(30_000 * MS).await;
        assert_eq!(slow_calls(&record), [""; 0]);
        assert!(holding(&client, &["a"]).await.is_err());
        assert_eq!(slow_calls(&record), ["lock_keys"]);
        Ok(())
    });
}

/// TiKV answers "absent", and still rewrites the lock of the attempt before.
#[test]
fn a_retried_statement_locks_a_key_that_only_if_exists_has_skipped() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = holding(&client, &["p"]).await?;
        let statement = txn.fair_locking()?;
        for is_retry in [false, true] {
            if is_retry {
                statement.retry().await?;
            }
            txn.lock_keys(["k"]).only_if_exists().await?;
            txn.lock_keys(["k"]).await?;
        }
        statement.finish().await?;
        txn.put("k", "1").await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_deadlock_is_retryable_if_it_waits_for_a_key_of_the_failed_call() {
    for is_same_call in [true, false] {
        calm(&["b"]).run(async move |sim| {
            let client = sim.client().await?;
            let other = client.begin_pessimistic().await?;
            other.lock_keys(["b"]).await?;
            let txn = client.begin_pessimistic().await?;
            if !is_same_call {
                txn.lock_keys(["a"]).await?;
            }
            // The other transaction waits for "a" before the request for "b" arrives.
            sim.cluster().fail_next("b", Failure::DiskFull);
            let locking = sim.spawn(txn.lock_keys(["a", "b"]).into_future());
            until_locked(&sim, "a").await;
            sim.sleep(5 * WAY).await;
            let waiting = sim.spawn(async move {
                other.lock_keys(["a"]).await?;
                other.rollback().await
            });
            let ended = locking.await;
            let Err(Error::Deadlock(deadlock)) = ended else {
                panic!("{ended:?}");
            };
            assert_eq!(deadlock.is_call_retryable, is_same_call);
            if is_same_call {
                waiting.await?;
                txn.lock_keys(["a", "b"]).await?;
            }
            txn.rollback().await?;
            Ok(())
        });
    }
}
