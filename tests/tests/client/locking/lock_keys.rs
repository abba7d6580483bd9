//! Calls that lock keys: how long they wait, what they return, and what a failure leaves.

use std::future::IntoFuture;
use std::time::Duration;

use tikv_core::{Error, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;

use crate::{Requests, WAY, calm, lock_on};

const MS: Duration = Duration::from_millis(1);

/// A transaction that holds the locks of these keys.
async fn holding(client: &TransactionClient, keys: &[&str]) -> tikv_core::Result<Transaction> {
    let txn = client.begin_pessimistic().await?;
    txn.lock_keys(keys.iter().copied()).await?;
    Ok(txn)
}

/// Only pessimistic transactions ask TiKV for locks.
#[test]
fn lock_keys() {
    let requests = Requests::default();
    let seen = requests.clone();
    calm(&[]).event_log(requests).run(async move |sim| {
        let client = sim.client().await?;
        for (options, expected) in [
            (TransactionOptions::optimistic(), 0),
            (TransactionOptions::pessimistic(), 1),
        ] {
            let txn = client.begin_with(options).await?;
            txn.lock_keys(["k"]).await?;
            let flags = txn.buffer().flags(b"k").expect("it has some");
            assert!(flags.is_locked() && !flags.is_locked_in_share_mode());
            assert_eq!(seen.count(&[" PessimisticLock "]), expected);
            assert_eq!(lock_on(&sim, "k").is_some(), expected == 1);
        }
        let pipelined = client.begin_with(TransactionOptions::pipelined()).await?;
        let error = pipelined.lock_keys(["k"]).await;
        assert!(
            matches!(error, Err(Error::InvalidArgument { .. })),
            "{error:?}"
        );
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

#[test]
fn pessimistic_lock_return_values() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client
            .transact(async |txn| txn.put("a", "old").await)
            .await?;
        let txn = client.begin_pessimistic().await?;
        client
            .transact(async |txn| txn.put("a", "new").await)
            .await?;
        let locked = txn.lock_keys(["a", "b"]).return_values().await?;
        let found = |key| {
            let found = locked.get(key).expect("it was locked");
            (found.value.as_deref(), found.exists, found.already_locked)
        };
        assert_eq!(found("a"), (Some(&b"new"[..]), true, false));
        assert_eq!(found("b"), (None, false, false));
        assert!(locked.get("c").is_none());
        // Again, for the values of keys that are locked.
        let again = txn.lock_keys(["a"]).return_values().await?;
        assert!(again.get("a").is_some_and(|found| found.already_locked));
        assert_eq!(again.into_value("a").as_deref(), Some(&b"new"[..]));
        Ok(())
    });
}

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
        Ok(())
    });
}

#[test]
fn pessimistic_lock_if_exists() {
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

#[test]
fn pessimistic_locked_keys_dedup() {
    let requests = Requests::default();
    let seen = requests.clone();
    calm(&[]).event_log(requests).run(async move |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["b", "a", "b"]).await?;
        txn.lock_keys(["a", "b"]).await?;
        assert_eq!(seen.count(&[" PessimisticLock "]), 1);
        assert!(lock_on(&sim, "b").is_some_and(|lock| lock.primary == "a"));
        Ok(())
    });
}

/// Other keys are locked only once the primary is.
#[test]
fn pessimistic_lock_primary() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let _held = holding(&client, &["a"]).await?;
        let txn = client.begin_pessimistic().await?;
        let error = txn.lock_keys(["z", "a"]).lock_timeout(200 * MS).await;
        assert!(matches!(error, Err(Error::Locked(_))), "{error:?}");
        let other = client.begin_pessimistic().await?;
        other.lock_keys(["z"]).no_wait().await?;
        Ok(())
    });
}

/// After a failure the transaction goes on with another primary, and without the locks of the call.
#[test]
fn unset_primary_key() {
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
#[test]
fn retry_push_ttl() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let held = holding(&client, &["k"]).await?;
        let waiting = sim.spawn(async move { holding(&client, &["k"]).await });
        sim.sleep(Duration::from_secs(10)).await;
        held.rollback().await?;
        let _txn = waiting.await?;
        let ttl = lock_on(&sim, "k").map(|lock| lock.ttl);
        assert!(ttl.is_some_and(|ttl| ttl >= 29_000), "{ttl:?}");
        Ok(())
    });
}

/// Only the lock of the primary is extended. Another one that has expired is not free.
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
            assert!(matches!(error, Err(Error::Locked(_))), "{error:?}");
        }
        Ok(())
    });
}

#[test]
fn start_heart_beat_after_locking_primary() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let held = holding(&client, &["z"]).await?;
        let txn = client.begin_pessimistic().await?;
        let lock = sim.spawn({
            let txn = txn.clone();
            async move { txn.lock_keys(["a", "z"]).await.map(drop) }
        });
        // The primary is kept alive while the call waits for the other key.
        sim.sleep(Duration::from_secs(45)).await;
        assert!(lock_on(&sim, "a").is_some_and(|lock| lock.ttl > 45_000));
        let failed = lock.await;
        assert!(matches!(failed, Err(Error::Locked(_))), "{failed:?}");
        txn.lock_keys(["b"]).await?;
        assert!(lock_on(&sim, "a").is_none());
        sim.sleep(Duration::from_secs(40)).await;
        assert!(lock_on(&sim, "b").is_some_and(|lock| lock.ttl > 100_000));
        held.rollback().await?;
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
fn deadlock_report_wait_chain() {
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
    let seen = Requests::default();
    calm(&[]).event_log(seen.clone()).run(async move |sim| {
        let client = sim.client().await?;
        let _holder = holding(&client, &["a"]).await?;
        sim.sleep(30_000 * MS).await;
        assert_eq!(seen.count(&["SlowCall"]), 0);
        assert!(holding(&client, &["a"]).await.is_err());
        assert_eq!(seen.count(&["SlowCall", "lock_keys"]), 1);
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
