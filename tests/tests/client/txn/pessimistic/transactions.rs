//! Pessimistic transactions: which requests they send, what they keep locked, and how their locks end.

use std::future::IntoFuture;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join;
use tikv_core::{Error, ErrorKind, Mode, Outcome, Timestamp, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{
    Requests, WAY, calm, client_with, fail_once, keep_busy, lock_on, until_locked, writing,
};

/// Waits until nobody holds a lock on a key.
pub(crate) async fn until_unlocked(sim: &Sim, key: &str) {
    while lock_on(sim, key).is_some() {
        sim.sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn writes_lock_first_and_a_locked_key_costs_no_request() {
    calm(&["m"]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let sent = || seen.count("PessimisticLock");
        let txn = client.begin_pessimistic().await?;
        assert_eq!(txn.mode(), Mode::Pessimistic);
        txn.put("a", "1").await?;
        assert_eq!(sent(), 1);
        assert!(lock_on(&sim, "a").is_some());
        txn.put("a", "2").await?;
        txn.delete("a").await?;
        txn.insert("a", "3").await?;
        assert_eq!(txn.get_for_update("a").await?.as_deref(), Some(&b"3"[..]));
        txn.lock_keys(["a"]).await?;
        assert_eq!(sent(), 1);
        // One request for each region.
        txn.batch_put([("b", "1"), ("c", "1"), ("x", "1"), ("y", "1")])
            .await?;
        assert_eq!(sent(), 3);
        txn.batch_delete(["b", "x"]).await?;
        assert_eq!(sent(), 3);
        txn.commit().await?;
        let found = client
            .snapshot()
            .await?
            .batch_get(["a", "b", "c", "x", "y"])
            .await?;
        let found: Vec<_> = found.iter().map(Option::as_deref).collect();
        let one = Some(&b"1"[..]);
        assert_eq!(found, [Some(&b"3"[..]), None, one, None, one]);
        for key in ["a", "b", "c", "x", "y"] {
            until_unlocked(&sim, key).await;
        }
        Ok(())
    });
}

/// The TTL of a lock counts from when it was asked for.
#[test]
fn a_lock_that_was_waited_for_does_not_expire_early() {
    let ttl = Duration::from_millis(500);
    let run = calm(&[]).configure(|config| config.managed_lock_ttl = ttl);
    run.run(async |sim| {
        let client = sim.client().await?;
        let first = client.begin_pessimistic().await?;
        first.put("k", "first").await?;
        let second = client.begin_pessimistic().await?;
        let locking = async {
            second.put("k", "second").await?;
            let other = writing(&client, &["k"]).await?;
            let competing = sim.within(Duration::from_secs(2), other.commit()).await;
            assert!(competing.is_none(), "{competing:?}");
            second.commit().await
        };
        let rolling_back = async {
            sim.sleep(ttl * 4 / 5).await;
            first.rollback().await
        };
        let (committed, _) = futures_util::future::join(locking, rolling_back).await;
        committed?;
        Ok(())
    });
}

#[test]
fn get_for_update_reads_the_newest_version_in_the_request_that_locks() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        client
            .transact(async |other| other.put("k", "new").await)
            .await?;
        assert_eq!(txn.get("k").await?, None, "as of the start");
        let (began, reads) = (sim.now(), seen.count("Get"));
        let keys = ["k", "absent", "k"];
        let found = txn.batch_get_for_update(keys).await?;
        let found: Vec<_> = found.iter().map(Option::as_deref).collect();
        assert_eq!(found, [Some(&b"new"[..]), None, Some(&b"new"[..])]);
        assert_eq!(seen.count("Get"), reads);
        // The conflict costs a timestamp and a second request.
        assert_eq!(sim.now() - began, 6 * WAY);
        assert_eq!(seen.count("PessimisticLock"), 2);
        txn.put("k", "newer").await?;
        txn.commit().await?;
        let found = client.snapshot().await?.get("k").await?;
        assert_eq!(found.as_deref(), Some(&b"newer"[..]));
        Ok(())
    });
}

#[test]
fn an_insert_fails_at_once_if_the_key_exists() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client
            .transact(async |txn| txn.put("old", "1").await)
            .await?;
        let txn = client.begin_pessimistic().await?;
        let exists = Err(Error::KeyExists { key: "old".into() });
        assert_eq!(txn.insert("old", "2").await, exists);
        assert!(lock_on(&sim, "old").is_none());
        txn.lock_keys(["old", "new"]).await?;
        assert_eq!(txn.insert("old", "2").await, exists);
        txn.insert("new", "2").await?;
        txn.commit().await?;
        let found = client.snapshot().await?.batch_get(["old", "new"]).await?;
        assert_eq!(found, [Some("1".into()), Some("2".into())]);
        Ok(())
    });
}

#[test]
fn locks_are_removed_after_a_commit_a_rollback_or_a_drop() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let locked = async || {
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["a", "z"]).await?;
            assert!(lock_on(&sim, "a").is_some() && lock_on(&sim, "z").is_some());
            Ok::<_, Error>(txn)
        };
        let is_free = || lock_on(&sim, "a").is_none() && lock_on(&sim, "z").is_none();

        locked().await?.rollback().await?;
        assert!(is_free(), "once it is rolled back");

        drop(locked().await?);
        sim.sleep(WAY * 2).await;
        assert!(is_free(), "soon after it was dropped");

        let txn = locked().await?;
        let clone = txn.clone();
        txn.commit().await?;
        assert!(matches!(
            clone.put("b", "1").await,
            Err(Error::TransactionEnded)
        ));
        sim.sleep(WAY * 2).await;
        assert!(is_free(), "committed without a write");

        // Closing waits for the locks of what was dropped before.
        drop(locked().await?);
        assert_eq!(client.clone().close(Duration::from_secs(1)).await.left, 0);
        assert!(is_free());
        Ok(())
    });
}

#[test]
fn an_open_transaction_that_outlives_its_client_does_not_commit_and_leaves_no_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("k", "1").await?;
        client.close(Duration::from_secs(1)).await;
        assert_eq!(txn.put("l", "1").await, Err(Error::Closed));
        assert_eq!(txn.commit().await, Err(Error::Closed));
        sim.sleep(WAY * 2).await;
        assert!(lock_on(&sim, "k").is_none());
        Ok(())
    });
}

#[test]
fn a_savepoint_undoes_writes_and_keeps_locks() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("a", "1").await?;
        let before = txn.savepoint();
        txn.put("b", "1").await?;
        txn.rollback_to(before)?;
        assert!(lock_on(&sim, "b").is_some());
        txn.commit().await?;
        assert_eq!(client.snapshot().await?.get("b").await?, None);
        until_unlocked(&sim, "b").await;
        Ok(())
    });
}

#[test]
fn a_transaction_whose_locks_were_lost_begins_again() {
    calm(&[]).run(async |sim| {
        let (owner, other) = (sim.client().await?, sim.client().await?);
        let attempts = AtomicU32::new(0);
        let options = TransactionOptions::pessimistic();
        owner
            .transact_with(options, async |txn| {
                let is_first = attempts.fetch_add(1, Ordering::Relaxed) == 0;
                let count = txn
                    .get_for_update("k")
                    .await?
                    .map_or(0, |value| value.len());
                if is_first {
                    // Its heartbeats do not arrive, so another client takes the lock.
                    keep_busy(&sim, "k", "TxnHeartBeat", u32::MAX);
                    sim.sleep(Duration::from_secs(25)).await;
                    let write = async |txn: tikv_core::Transaction| txn.put("k", "x").await;
                    other.transact(write).await?;
                    // Does not take the lock again.
                    txn.get_for_update("k").await?;
                }
                txn.put("k", "x".repeat(count + 1)).await
            })
            .await?;
        assert_eq!(attempts.into_inner(), 2);
        let found = owner.snapshot().await?.get("k").await?;
        assert_eq!(found.as_deref(), Some(&b"xx"[..]), "no write is lost");
        Ok(())
    });
}

#[test]
fn transact_retries_the_victim_of_a_deadlock() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let tasks: Vec<_> = [["a", "z"], ["z", "a"]]
            .into_iter()
            .map(|order| {
                let (client, sim) = (client.clone(), sim.clone());
                let task = sim.clone();
                task.spawn(async move {
                    let attempts = AtomicU32::new(0);
                    let options = TransactionOptions::pessimistic();
                    let done = client.transact_with(options, async |txn| {
                        attempts.fetch_add(1, Ordering::Relaxed);
                        for key in order {
                            let count = txn.get_for_update(key).await?.map_or(0, |v| v.len());
                            txn.put(key, "x".repeat(count + 1)).await?;
                            sim.sleep(Duration::from_millis(100)).await;
                        }
                        Ok::<_, Error>(())
                    });
                    done.await?;
                    Ok::<_, Error>(attempts.into_inner())
                })
            })
            .collect();
        let mut attempts = 0;
        for task in tasks {
            attempts += task.await?;
        }
        assert_eq!(attempts, 3);
        let found = client.snapshot().await?.batch_get(["a", "z"]).await?;
        assert_eq!(found, [Some("xx".into()), Some("xx".into())]);
        Ok(())
    });
}

#[test]
fn a_dropped_lock_call_leaves_no_lock_after_the_transaction() {
    calm(&["m"]).run(async |sim| {
        let (owner, client) = (sim.client().await?, sim.client().await?);
        let held = owner.begin_pessimistic().await?;
        held.put("z", "1").await?;
        for ms in (0..100).step_by(5) {
            let txn = client.begin_pessimistic().await?;
            // The first key is free, the second is not.
            let lock = txn.lock_keys(["a", "z"]).into_future();
            assert!(sim.within(Duration::from_millis(ms), lock).await.is_none());
            drop(txn);
            sim.sleep(Duration::from_secs(2)).await;
            assert!(lock_on(&sim, "a").is_none(), "dropped after {ms} ms");
        }
        held.commit().await?;
        until_unlocked(&sim, "z").await;
        Ok(())
    });
}

#[test]
fn concurrent_increments_with_get_for_update_are_not_lost() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let tasks: Vec<_> = (0..20)
            .map(|_| {
                let client = client.clone();
                sim.spawn(async move {
                    let txn = client.begin_pessimistic().await?;
                    let count = txn
                        .get_for_update("k")
                        .await?
                        .map_or(0, |value| value.len());
                    txn.put("k", "x".repeat(count + 1)).await?;
                    txn.commit().await
                })
            })
            .collect();
        for task in tasks {
            task.await?;
        }
        let found = client.snapshot().await?.get("k").await?;
        assert_eq!(found.map(|value| value.len()), Some(20));
        Ok(())
    });
}

#[test]
fn options_without_effect_are_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let refused = |error: Error| matches!(error, Error::InvalidArgument { .. });
        let options = TransactionOptions::optimistic().lock_timeout(Duration::ZERO);
        assert!(client.begin_with(options).await.is_err_and(refused));
        let txn = client.begin().await?;
        assert!(txn.lock_keys(["k"]).no_wait().await.is_err_and(refused));
        assert!(txn.lock_keys(["k"]).await?.get("k").is_none());
        Ok(())
    });
}

#[test]
fn writes_through_the_buffer_alone_are_checked_for_conflicts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.buffer().put(b"k", b"late")?;
        let write = async |other: tikv_core::Transaction| other.put("k", "first").await;
        client.transact(write).await?;
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        Ok(())
    });
}

/// The timestamp was read before the closure, so another attempt would fail as well.
#[test]
fn a_conflict_with_an_old_timestamp_is_not_repeated() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let at = client.current_timestamp().await?;
        client.transact(async |txn| txn.put("k", "1").await).await?;
        let lock = async |txn: tikv_core::Transaction| {
            let locked = txn.lock_keys(["k"]).for_update_ts(at).await;
            locked.map(drop)
        };
        let error = client.transact_with(TransactionOptions::pessimistic(), lock);
        let error = error.await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        Ok(())
    });
}

/// What the commit demands of each lock is what the lock has.
#[test]
fn a_commit_succeeds_although_for_update_ts_rose_after_a_lock_request() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("z", "0").await?;
        let absent = txn.lock_keys(["a"]).only_if_exists().await?;
        assert_eq!(absent.into_value("a"), None);
        txn.scan_for_update("m".."n").into_vec().await?;
        txn.batch_put([("a", "1"), ("b", "1")]).await?;
        txn.commit().await?;

        // The timestamp rises while a request waits.
        let other = client.begin_pessimistic().await?;
        other.put("a", "0").await?;
        let txn = client.begin_pessimistic().await?;
        let waiting = {
            let txn = txn.clone();
            sim.spawn(async move { txn.put("a", "1").await })
        };
        sim.sleep(Duration::from_millis(100)).await;
        txn.scan_for_update("m".."n").into_vec().await?;
        other.rollback().await?;
        waiting.await?;
        txn.commit().await?;
        Ok(())
    });
}

/// A store may calculate a commit timestamp that PD has not reached yet.
#[test]
fn a_commit_over_a_version_ahead_of_pd_is_seen_by_the_next_transaction() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 60_000));
        for causal in [true, false] {
            let options = TransactionOptions::pessimistic().causal_consistency(causal);
            let txn = client.begin_with(options).await?;
            client
                .transact(async |first| first.put("a", "first").await)
                .await?;
            txn.put("a", "second").await?;
            txn.commit().await?;
            let found = client.begin().await?.get("a").await?;
            assert_eq!(found.as_deref(), Some(&b"second"[..]), "{causal}");
        }
        Ok(())
    });
}

#[test]
fn the_second_of_two_concurrent_inserts_of_a_key_fails() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let (one, two) = join(txn.insert("k", "1"), txn.insert("k", "2")).await;
        let exists = Error::KeyExists { key: "k".into() };
        assert_eq!((one, two), (Ok(()), Err(exists)));
        txn.commit().await?;
        let found = client.snapshot().await?.get("k").await?;
        assert_eq!(found.as_deref(), Some(&b"1"[..]));
        Ok(())
    });
}

/// TiKV ends its process rather than take a lock from the future.
#[test]
fn no_lock_has_a_timestamp_that_pd_has_not_reached() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let now = client.current_timestamp().await?;
        let future = Timestamp::new(now.physical_ms() + 100_000, 0);
        let refused = |error: Error| assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        for options in [
            TransactionOptions::pessimistic(),
            TransactionOptions::pipelined(),
        ] {
            for start_ts in [future, Timestamp::MAX] {
                let begun = client.begin_with(options.clone().start_ts(start_ts)).await;
                refused(begun.expect_err("it is in the future"));
            }
        }
        let optimistic = TransactionOptions::optimistic().start_ts(future);
        refused(client.begin_with(optimistic).await.unwrap_err());
        let txn = client.begin_pessimistic().await?;
        refused(
            txn.lock_keys(["k"])
                .for_update_ts(future)
                .await
                .unwrap_err(),
        );
        assert_eq!(seen.count("PessimisticLock"), 0);
        txn.put("k", "1").await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_commit_that_is_dropped_before_it_has_begun_rolls_back() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put("k", "1").await?;
            let lock = txn.lock_keys(["l"]).into_future();
            let is_pipelined = txn.mode() == Mode::Pipelined;
            // The commit has to wait for its turn, or for the last flush.
            let lock = sim.spawn(async move {
                if is_pipelined {
                    Ok(())
                } else {
                    lock.await.map(drop)
                }
            });
            sim.sleep(WAY / 2).await;
            assert!(sim.within(WAY / 2, txn.clone().commit()).await.is_none());
            let _ = lock.await;
            sim.sleep(Duration::from_secs(2)).await;
            assert_eq!((lock_on(&sim, "k"), lock_on(&sim, "l")), (None, None));
            drop(txn);
            Ok(())
        });
    }
}

#[test]
fn a_late_forced_lock_does_not_hide_a_newer_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().put("k", "old");
        let txn = client
            .with_timeout(Duration::from_secs(1))
            .begin_pessimistic()
            .await?;
        txn.put("a", "1").await?;
        fail_once(
            &sim,
            "PessimisticLock",
            Failure::Delay(Duration::from_secs(3)),
        );
        txn.lock_keys(["k"]).await.unwrap_err();
        writing(&client, &["k"]).await?.commit().await?;
        until_locked(&sim, "k").await;

        let found = txn.batch_get_for_update(["j", "k"]).await?;
        assert_eq!(found[1], Some("old".into()), "TiKV reports no conflict");
        txn.put("k", "made from old").await?;
        assert!(txn.commit().await.unwrap_err().is_retryable());
        Ok(())
    });
}

#[test]
fn a_statement_reports_a_conflict_on_a_row_that_a_scan_has_locked() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let _statement = txn.fair_locking()?;
        let newer = writing(&client, &["k"]).await?.commit().await?;
        txn.scan_for_update("a".."z").try_next().await?;
        assert_eq!(
            txn.lock_keys(["k"]).await?.max_conflict_ts(),
            newer.commit_ts
        );
        Ok(())
    });
}

#[test]
fn an_insertion_through_the_buffer_never_overwrites() {
    for (is_locked_first, is_deleted) in [(true, false), (true, true), (false, false)] {
        calm(&[]).run(async |sim| {
            sim.cluster().put("k", "old");
            let txn = sim.client().await?.begin_pessimistic().await?;
            txn.lock_keys([if is_locked_first { "k" } else { "a" }])
                .await?;
            txn.buffer().insert(b"k", b"new")?;
            if is_deleted {
                txn.buffer().delete(b"k")?;
            }
            if !is_locked_first {
                txn.lock_keys(["k"]).await.unwrap_err();
            }
            assert_eq!(
                txn.commit().await.unwrap_err(),
                Error::KeyExists { key: "k".into() }
            );
            until_unlocked(&sim, "k").await;
            Ok(())
        });
    }
}

#[test]
fn a_buffered_row_that_another_transaction_has_locked_is_skipped() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (holder, txn) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder.lock_keys(["k"]).await?;
        txn.buffer().put(b"k", b"1")?;
        assert_eq!(
            txn.scan_for_update("a".."z")
                .skip_locked()
                .try_next()
                .await?,
            None
        );
        Ok(())
    });
}

#[test]
fn waiters_do_not_use_up_the_limit_that_the_lock_holder_needs() {
    calm(&["b", "c", "d"]).run(async |sim| {
        let client = client_with(&sim, |config| {
            config.stores.max_in_flight = 1.try_into().ok()
        })
        .await?;
        let (holder, waiter) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder
            .batch_put(["a", "b", "c", "d"].map(|key| (key, "1")))
            .await?;
        let waiting = sim.spawn(waiter.lock_keys(["a"]).into_future());
        sim.sleep(3 * WAY).await;
        holder.commit().await?;
        waiting.await?;
        Ok(())
    });
}

/// More than the lock TTL, after which the client no longer waits for the response in order to remove the lock.
const TOO_LATE_TO_UNDO: Duration = Duration::from_secs(21);

#[test]
fn a_late_lock_with_a_higher_timestamp_does_not_hide_a_conflict() {
    for is_shared in [false, true] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client
                .with_timeout(Duration::from_secs(1))
                .begin_pessimistic()
                .await?;
            txn.put("a", "1").await?;
            writing(&client, &["k"]).await?.commit().await?;
            let now = client.current_timestamp().await?;
            let lock = || match is_shared {
                true => txn.lock_keys(["k"]).shared(),
                false => txn.lock_keys(["k"]),
            };
            fail_once(&sim, "PessimisticLock", Failure::Delay(TOO_LATE_TO_UNDO));
            lock().for_update_ts(now).await.unwrap_err();
            sim.sleep(TOO_LATE_TO_UNDO).await;

            lock().for_update_ts(txn.start_timestamp()).await?;
            assert!(txn.commit().await.unwrap_err().is_retryable());
            Ok(())
        });
    }
}

#[test]
fn a_late_forced_lock_does_not_hide_a_new_key_from_only_if_exists() {
    for is_fair in [false, true] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client
                .with_timeout(Duration::from_secs(1))
                .begin_pessimistic()
                .await?;
            txn.put("a", "1").await?;
            fail_once(&sim, "PessimisticLock", Failure::Delay(TOO_LATE_TO_UNDO));
            txn.lock_keys(["k"]).await.unwrap_err();
            writing(&client, &["k"]).await?.commit().await?;
            // Polling is costly, so it begins shortly before the late request arrives.
            sim.sleep(TOO_LATE_TO_UNDO - Duration::from_secs(2)).await;
            until_locked(&sim, "k").await;

            // Another transaction prewrites a skipped key before it is read again.
            fail_once(&sim, "BatchGet", Failure::Delay(Duration::from_millis(200)));
            let prewrite = tikv_proto::kvrpcpb::PrewriteRequest {
                mutations: vec![tikv_proto::kvrpcpb::Mutation {
                    key: "i".into(),
                    value: "1".into(),
                    ..Default::default()
                }],
                primary_lock: "i".into(),
                start_version: client.current_timestamp().await?.into(),
                lock_ttl: 20_000,
                use_async_commit: true,
                ..Default::default()
            };
            let prewriting = async {
                sim.sleep(Duration::from_millis(100)).await;
                client.send(prewrite).to_key("i").await
            };
            let locking = txn.lock_keys(["i", "j"]).only_if_exists().no_wait();
            let (absent, _) = futures_util::try_join!(locking.into_future(), prewriting)?;
            assert!(!absent.get("j").unwrap().exists);

            let _statement = is_fair.then(|| txn.fair_locking().unwrap());
            let lock = || txn.lock_keys(["j", "k"]).only_if_exists();
            let error = lock().await.unwrap_err();
            assert!(
                error.is_conflict() && error.to_string().contains("it was written at"),
                "{error}"
            );
            assert!(lock().await?.get("k").unwrap().exists);
            Ok(())
        });
    }
}

#[test]
fn the_locks_from_before_a_reset_of_the_buffer_end_with_the_transaction() {
    for commits in [false, true] {
        calm(&["m"]).run(async move |sim| {
            let client = sim.client().await?;
            let txn = client.begin_pessimistic().await?;
            txn.batch_put([("a", "1"), ("y", "1")]).await?;
            txn.buffer().reset();
            txn.put("z", "2").await?;
            if commits {
                txn.commit().await?;
            } else {
                txn.rollback().await?;
            }

            sim.sleep(Duration::from_secs(1)).await;
            sim.cluster().assert_no_locks();
            let stored = ["a", "y", "z"].map(|key| sim.cluster().get(key));
            assert_eq!(stored, [None, None, commits.then(|| "2".into())]);
            Ok(())
        });
    }
}

#[test]
fn a_commit_without_writes_after_a_reset_needs_no_prewrite_and_releases_the_locks() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(3));
        let txn = client.begin_pessimistic().await?;
        txn.batch_put([("a", "1"), ("y", "1")]).await?;
        txn.buffer().reset();
        txn.put("z", "1").await?;
        txn.buffer().reset();
        assert!(txn.buffer().is_empty());

        sim.cluster()
            .on_request(|request| (request.command == "Prewrite").then_some(Failure::ServerIsBusy));
        assert_eq!(txn.commit().await?.commit_ts, None);
        sim.sleep(Duration::from_secs(1)).await;
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

#[test]
fn keys_that_were_locked_before_a_reset_can_be_written_again() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.batch_put([("a", "1"), ("b", "1"), ("y", "1")]).await?;
        txn.buffer().reset();
        txn.put("b", "2").await?;
        txn.buffer().put(b"y", b"2")?;
        txn.commit().await?;

        sim.sleep(Duration::from_secs(1)).await;
        sim.cluster().assert_no_locks();
        let stored = ["a", "b", "y"].map(|key| sim.cluster().get(key));
        assert_eq!(stored, [None, Some("2".into()), Some("2".into())]);
        Ok(())
    });
}

#[test]
fn writes_that_a_reset_drops_after_the_commit_token_are_settled_as_not_committed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("a", "1").await?;
        let token = txn.commit_token()?.unwrap();
        txn.buffer().reset();
        // An entry without a value or a lock is nothing to commit.
        txn.buffer().update_flags(b"q", &[])?;
        txn.commit().await?;
        assert_eq!(client.settle(&token).await?, Outcome::NotCommitted);
        assert_eq!(sim.cluster().get("a"), None);
        sim.cluster().assert_no_locks();
        Ok(())
    });
}
