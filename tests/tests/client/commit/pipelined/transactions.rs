//! Pipelined transactions: what they write while they run, what they read of it, and how they end.

use std::time::Duration;

use futures_util::future::join;
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, KeyRange, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::{Requests, WAY, add_rule, calm, fail_once, lock_on, split_at, until_locked};

async fn begin(client: &TransactionClient) -> Result<Transaction> {
    client.begin_with(TransactionOptions::pipelined()).await
}

fn key(number: u32) -> String {
    format!("k{number:03}")
}

/// Writes keys in order, each with its number.
async fn put(txn: &Transaction, keys: std::ops::Range<u32>) -> Result<()> {
    for number in keys {
        txn.put(key(number), number.to_string()).await?;
    }
    Ok(())
}

async fn until_unlocked(sim: &Sim, keys: std::ops::Range<u32>) {
    while keys
        .clone()
        .any(|number| lock_on(sim, &key(number)).is_some())
    {
        sim.sleep(Duration::from_millis(1)).await;
    }
}

async fn count_rows(client: &TransactionClient) -> Result<u64> {
    client.snapshot().await?.scan(KeyRange::all()).count().await
}

#[test]
fn reads_combine_the_flushed_writes_with_the_buffer() {
    calm(&["k050"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        put(&txn, 0..100).await?;
        until_locked(&sim, &key(0)).await;
        // It reads its own writes, wherever they are. Others do not.
        for number in [0, 50, 99] {
            let found = txn.get(key(number)).await?;
            assert_eq!(found, Some(number.to_string().into()));
        }
        txn.delete(key(1)).await?;
        let found = txn.batch_get([key(1), key(2), key(1), key(100)]).await?;
        assert_eq!(found, [None, Some("2".into()), None, None]);
        assert_eq!(client.snapshot().await?.get(key(7)).await?, None);

        txn.commit().await?;
        let rows = client.snapshot().await?.scan(KeyRange::all());
        let rows = rows.into_vec().await?;
        assert_eq!(rows.len(), 99);
        assert_eq!(rows[1].value(), "2".as_bytes());
        until_unlocked(&sim, 0..100).await;
        Ok(())
    });
}

#[test]
fn a_small_pipelined_transaction_commits_without_a_flush() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        put(&txn, 0..3).await?;
        assert!(txn.commit().await?.commit_ts.is_some());
        assert_eq!((seen.count("Flush"), seen.count("Prewrite")), (0, 1));
        Ok(())
    });
}

#[test]
fn pipelined_skip_flushed_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client
            .transact(async |txn| txn.put(key(3), "old").await)
            .await?;
        let txn = begin(&client).await?;
        put(&txn, 0..20).await?;
        txn.flush().await?;
        assert!(lock_on(&sim, &key(5)).is_some());
        let began = sim.now();
        assert_eq!(txn.snapshot().get(key(5)).await?, None);
        assert!(sim.now() - began < Duration::from_secs(1));
        let before = txn.snapshot().batch_get([key(3), key(4)]).await?;
        assert_eq!(before, [Some("old".into()), None]);
        txn.commit().await?;
        assert_eq!(begin(&client).await?.get(key(4)).await?, Some("4".into()));
        Ok(())
    });
}

#[test]
fn pipelined_commit() {
    for splits_after_commit in [false, true] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = begin(&client).await?;
            put(&txn, 0..100).await?;
            until_locked(&sim, &key(0)).await;
            // The client does not know of the new regions. One of them begins with the last key.
            let split = || split_at(&sim, &[&key(50), &key(99)]);
            if splits_after_commit {
                fail_once(&sim, "ResolveLock", Failure::Delay(Duration::from_secs(1)));
                txn.commit().await?;
                assert!((1..100).all(|number| lock_on(&sim, &key(number)).is_some()));
                split();
            } else {
                split();
                txn.commit().await?;
            }
            let began = sim.now();
            until_unlocked(&sim, 0..100).await;
            assert!(sim.now() - began < Duration::from_secs(10));
            assert_eq!(count_rows(&client).await?, 100);
            let txn = begin(&client).await?;
            for number in 0..100 {
                assert_eq!(txn.get(key(number)).await?, Some(number.to_string().into()));
            }
            Ok(())
        });
    }
}

#[test]
fn a_key_can_be_written_again_in_each_flush() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        for generation in 0..5 {
            txn.put("same", generation.to_string()).await?;
            put(&txn, generation * 10..generation * 10 + 10).await?;
            let found = txn.get("same").await?;
            assert_eq!(found, Some(generation.to_string().into()));
        }
        txn.commit().await?;
        let found = client.snapshot().await?.get("same").await?;
        assert_eq!(found, Some("4".into()));
        Ok(())
    });
}

#[test]
fn pipelined_rollback() {
    calm(&["k050"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        put(&txn, 0..100).await?;
        txn.flush().await?;
        assert!((0..100).all(|number| lock_on(&sim, &key(number)).is_some()));
        txn.rollback().await?;
        assert!((0..100).all(|number| lock_on(&sim, &key(number)).is_none()));
        let found = client
            .snapshot()
            .await?
            .batch_get((0..100).map(key))
            .await?;
        assert_eq!(found, vec![None; 100]);
        let txn = begin(&client).await?;
        put(&txn, 0..100).await?;
        drop(txn);
        until_unlocked(&sim, 0..100).await;
        assert_eq!(count_rows(&client).await?, 0);
        Ok(())
    });
}

#[test]
fn pipelined_dml_failed_by_pk_rollback() {
    // The heartbeats alone notice that another client has rolled back the primary, and end.
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        txn.put("key1", "value1").await?;
        txn.flush().await?;
        assert!(lock_on(&sim, "key1").is_some_and(|lock| lock.primary == "key1"));
        let heartbeats_in_30_s = async || {
            let before = seen.count("TxnHeartBeat");
            sim.sleep(Duration::from_secs(30)).await;
            seen.count("TxnHeartBeat") - before
        };
        assert!(heartbeats_in_30_s().await > 0);
        assert_eq!(client.locks().resolve(..).roll_back_open().await?, 1);
        assert!(heartbeats_in_30_s().await > 0);
        assert_eq!(heartbeats_in_30_s().await, 0);
        let flushed = async {
            txn.put("key2", "value2").await?;
            txn.flush().await
        };
        let error = flushed.await.unwrap_err();
        assert!(matches!(error, Error::Restart { .. }), "{error}");
        assert!(error.to_string().contains("lost its locks"), "{error}");
        Ok(())
    });

    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        put(&txn, 0..11).await?;
        until_locked(&sim, &key(9)).await;
        let rollback = kvrpcpb::BatchRollbackRequest {
            start_version: txn.start_timestamp().as_u64(),
            keys: vec![key(0).into(), key(1).into()],
            ..Default::default()
        };
        client.send(rollback).to_key(key(0)).await?;
        // It does not read what was there before its own write.
        let error = txn.get(key(1)).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        // The next heartbeat finds no lock.
        sim.sleep(Duration::from_secs(11)).await;
        let error = txn.put("more", "1").await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert_eq!(txn.commit().await, Err(error));
        until_unlocked(&sim, 0..10).await;
        Ok(())
    });
}

#[test]
fn a_commit_after_a_day_fails_as_too_old() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        put(&txn, 0..11).await?;
        until_locked(&sim, &key(0)).await;
        sim.cluster().advance_time(Duration::from_secs(25 * 3600));
        client.current_timestamp().await?;
        put(&txn, 11..22).await?;
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::TransactionTooOld { .. }), "{error}");
        Ok(())
    });
}

#[test]
fn pipelined_flush_get() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        let remote = || seen.count("BufferBatchGet");
        put(&txn, 0..10).await?;
        assert_eq!(txn.get(key(0)).await?, Some("0".into()));
        put(&txn, 10..11).await?;
        // What is being flushed has left the buffer, but is in memory.
        assert!(txn.buffer().entry(key(0).as_bytes()).is_none());
        assert_eq!(txn.get(key(0)).await?, Some("0".into()));
        assert_eq!((seen.count("Flush"), remote()), (0, 0));
        until_locked(&sim, &key(9)).await;
        sim.sleep(2 * WAY).await;
        assert_eq!(txn.get(key(0)).await?, Some("0".into()));
        assert_eq!(txn.get(key(10)).await?, Some("10".into()));
        assert_eq!(remote(), 1);
        // Nothing was flushed beyond the last key.
        assert_eq!(txn.get(key(500)).await?, None);
        assert_eq!(remote(), 1);

        // During the second flush, only the store has the writes of the first.
        fail_once(&sim, "Flush", Failure::Delay(Duration::from_secs(1)));
        put(&txn, 11..21).await?;
        assert_eq!(txn.buffer().len(), 1);
        assert_eq!(txn.get(key(0)).await?, Some("0".into()));
        assert_eq!(remote(), 2);
        assert_eq!(txn.get(key(10)).await?, Some("10".into()));
        assert_eq!(remote(), 2);
        txn.flush().await?;
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn pipelined_flush_block() {
    let run = calm(&[]).configure(|config| config.stores = 1);
    run.run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        put(&txn, 0..10).await?;
        let outage = sim.cluster().stop_leader_of("k");
        put(&txn, 10..11).await?;
        assert_eq!(txn.buffer().len(), 1);
        // The buffer is full, with fewer keys than a flush otherwise needs.
        txn.put(key(11), "x".repeat(6000)).await?;
        // There is no room for more before the first flush has ended.
        let mut next = Box::pin(put(&txn, 12..13));
        let early = sim.within(Duration::from_secs(1), &mut next).await;
        assert!(early.is_none());
        assert_eq!(txn.buffer().len(), 2);
        drop(outage);
        next.await?;
        // The same call has begun the second flush, and does not wait for it.
        assert_eq!(txn.buffer().len(), 1);
        assert!(lock_on(&sim, &key(9)).is_some() && lock_on(&sim, &key(11)).is_none());
        until_locked(&sim, &key(11)).await;
        txn.commit().await?;
        assert_eq!(count_rows(&client).await?, 13);
        Ok(())
    });
}

#[test]
fn flushed_writes_cannot_be_undone_or_scanned() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        let first = txn.savepoint();
        put(&txn, 0..5).await?;
        txn.rollback_to(first)?;
        put(&txn, 5..20).await?;
        assert!(matches!(
            txn.rollback_to(first),
            Err(Error::InvalidArgument { .. })
        ));
        let scanned = txn.scan(KeyRange::all()).into_vec().await;
        assert!(matches!(scanned, Err(Error::InvalidArgument { .. })));
        txn.commit().await?;
        assert_eq!(count_rows(&client).await?, 15);
        Ok(())
    });
}

#[test]
fn an_insert_is_checked_against_flushed_writes() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client
            .transact(async |txn| txn.put(key(0), "old").await)
            .await?;
        let txn = begin(&client).await?;
        put(&txn, 1..20).await?;
        until_locked(&sim, &key(1)).await;
        sim.sleep(2 * WAY).await;
        txn.delete(key(1)).await?;
        put(&txn, 20..40).await?;
        // The deletion is in TiKV by now.
        sim.sleep(4 * WAY).await;
        txn.insert(key(1), "new").await?;
        let locked = txn.lock_keys([key(2)]).await;
        assert!(matches!(locked, Err(Error::InvalidArgument { .. })));
        txn.commit().await?;
        let found = client.snapshot().await?.batch_get([key(1), key(2)]).await?;
        assert_eq!(found, [Some("new".into()), Some("2".into())]);

        for there in [0, 70] {
            let txn = begin(&client).await?;
            put(&txn, 70..90).await?;
            let failed = async {
                txn.insert(key(there), "new").await?;
                put(&txn, 100..200).await?;
                txn.commit().await
            };
            let exists = Error::KeyExists {
                key: key(there).into(),
            };
            assert_eq!(failed.await, Err(exists));
        }
        until_unlocked(&sim, 0..200).await;
        Ok(())
    });
}

#[test]
fn clones_cannot_write_or_read_after_the_end() {
    for commits in [true, false] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let txn = begin(&client).await?;
            put(&txn, 0..20).await?;
            let clone = txn.clone();
            match commits {
                true => drop(txn.commit().await?),
                false => txn.rollback().await?,
            }
            // Reads would not find its own writes.
            for ended in [clone.put("k", "1").await, clone.get(key(3)).await.map(drop)] {
                assert_eq!(ended, Err(Error::TransactionEnded));
            }
            until_unlocked(&sim, 0..20).await;
            Ok(())
        });
    }
}

/// Its locks would replace those of an async commit, which are the only proof of it.
#[test]
fn no_flush_begins_during_a_commit() {
    for ms in (0..60).step_by(4) {
        calm(&["k005"]).run(async move |sim| {
            let driver = sim.driver();
            let client = sim.client_on(&driver).await?;
            let txn = begin(&client).await?;
            put(&txn, 0..10).await?;
            let clone = txn.clone();
            let now = sim.clone();
            let late = sim.spawn(async move {
                now.sleep(Duration::from_millis(ms)).await;
                clone.put(key(10), "1").await
            });
            txn.commit().await?;
            driver.crash();
            drop(late);
            sim.sleep(Duration::from_secs(60)).await;
            let other = sim.client().await?;
            assert_eq!(count_rows(&other).await?, 10, "after {ms} ms");
            Ok(())
        });
    }
}

#[test]
fn a_rollback_does_not_wait_for_a_flush_that_waits() {
    let second = Duration::from_secs(1);
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let options = TransactionOptions::pipelined().write_throttle(0.999);
        for commits in [true, false] {
            let txn = client.begin_with(options.clone()).await?;
            txn.set_timeout(2 * second);
            put(&txn, 0..11).await?;
            until_locked(&sim, &key(0)).await;
            sim.sleep(2 * WAY).await;
            // The next flush begins after a pause of a minute.
            put(&txn, 11..25).await?;
            let began = sim.now();
            match commits {
                true => assert!(txn.commit().await.is_err()),
                false => txn.rollback().await?,
            }
            assert!(sim.now() - began <= 2 * second);
            until_unlocked(&sim, 0..25).await;
            assert!(sim.now() - began <= 3 * second);
        }
        Ok(())
    });
}

#[test]
fn a_closed_driver_refuses_flushes() {
    calm(&[]).run(async |sim| {
        let driver = sim.driver();
        let client = sim.client_on(&driver).await?;
        let txn = begin(&client).await?;
        put(&txn, 0..10).await?;
        driver.close();
        assert!(put(&txn, 10..12).await.is_err());
        Ok(())
    });
}

#[test]
fn a_rollback_covers_all_flushes_and_the_one_in_flight() {
    calm(&["b", "k"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        for key in ["b", "a"] {
            txn.put(key, "1").await?;
            txn.flush().await?;
            assert!(lock_on(&sim, key).is_some());
        }
        sim.cluster()
            .fail_next("k", tikv_mock::Failure::Delay(Duration::from_secs(1)));
        put(&txn, 0..11).await?;
        sim.sleep(10 * WAY).await;
        txn.rollback().await?;
        sim.sleep(Duration::from_secs(2)).await;
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

#[test]
fn a_failed_read_of_flushed_data_returns_an_error() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim.client().await?).await?;
        txn.put("k", "new").await?;
        txn.flush().await?;
        let error = kvrpcpb::KeyError {
            abort: "I/O error".into(),
            ..Default::default()
        };
        let pairs = vec![kvrpcpb::KvPair {
            error: Some(error.into()),
            ..Default::default()
        }];
        let response = Response::BufferBatchGet(kvrpcpb::BufferBatchGetResponse {
            pairs,
            ..Default::default()
        });
        fail_once(&sim, "BufferBatchGet", Failure::Reply(response.into()));
        assert!(matches!(txn.get("k").await, Err(Error::Aborted { .. })));
        Ok(())
    });
}

#[test]
fn a_read_in_flight_fails_if_its_transaction_commits_first() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim.client().await?).await?;
        txn.put("k", "new").await?;
        txn.flush().await?;
        fail_once(
            &sim,
            "BufferBatchGet",
            Failure::Delay(Duration::from_secs(1)),
        );
        let (read, committed) = join(txn.get("k"), txn.clone().commit()).await;
        committed?;
        assert_eq!(read, Err(Error::TransactionEnded));
        Ok(())
    });
}

#[test]
fn a_primary_that_is_being_flushed_is_not_lost() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim.client().await?).await?;
        txn.insert("k", "1").await?;
        txn.delete("k").await?;
        txn.flush().await?;
        txn.put("l", "1").await?;
        fail_once(&sim, "Flush", Failure::Delay(Duration::from_secs(1)));
        assert!(sim.within(WAY, txn.flush()).await.is_none());
        assert_eq!(txn.get("k").await?, None);
        Ok(())
    });
}

#[test]
fn a_failed_flush_does_not_lock_the_primary_after_the_rollback() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        client.transact(async |txn| txn.put("z", "0").await).await?;
        add_rule(&sim, |request| {
            let is_primary =
                matches!(&request.message, Command::Flush(flush) if flush.mutations[0].key == "a");
            is_primary.then_some(Failure::Delay(WAY * 20))
        });
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        let error = txn.flush().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        txn.rollback().await?;
        sim.sleep(WAY * 40).await;
        assert_eq!(lock_on(&sim, "a"), None);
        Ok(())
    });
}
