//! A lock call that has waited continues in a new snapshot, or fails as in `tikv-client`.
//!
//! `unlocked_reads` has the comparison of the reads. `tests/peers/tests/programs` tries all small
//! programs, and this file has what those can't do.

use futures_util::future::join_all;
use tikv_client::{Error, Result, Timestamp, TimestampExt};
use tikv_client::{TransactionClient, TransactionOptions as Options};
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{Requests, fail_for_key, fail_once, two_phase};
use tokio::time::{Instant, sleep, timeout};

use super::unlocked_reads::{LOCK_CALLS, assert_conflict, behind_writer, lock_guard, pessimistic};
use super::{SECOND, begin, key, key_error, lock_error, start};

async fn value_at(client: &TransactionClient, at: Timestamp, name: &str) -> Result<Vec<u8>> {
    let mut snapshot = client.snapshot(at, Options::default());
    Ok(snapshot.get(key(name)).await?.unwrap())
}

#[tokio::test(start_paused = true)]
async fn reads_after_each_lock_call_that_waited_see_the_holders_commit() -> Result<()> {
    for call in LOCK_CALLS {
        for has_read in [false, true] {
            let (tikv, client) = start().await;
            let mut txn = pessimistic(&client).await;
            if has_read {
                txn.get(key("a")).await?;
            }
            behind_writer(&client, "b=2", lock_guard(&mut txn, call)).await?;
            assert_eq!(txn.get(key("b")).await?.unwrap(), b"2", "{call}");
            let other_client = tikv.client().await?.into();
            let at = txn.start_timestamp();
            assert_eq!(value_at(&other_client, at.clone(), "b").await?, b"2");
            assert!(txn.commit().await?.unwrap().version() > at.version());
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_call_that_waited_fails_if_the_program_may_have_read_in_other_ways() -> Result<()> {
    for way in 0..7 {
        let (_tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        match way {
            0 => _ = txn.start_timestamp(),
            1 => _ = txn.native().start_timestamp(),
            2 => _ = txn.native().read_timestamp(),
            3 => _ = txn.native().snapshot(),
            4 => _ = txn.native().get("b").await?,
            5 => _ = txn.native().clone().batch_get(["b"]).await?,
            _ => _ = txn.native().scan(..).count().await?,
        }
        let locked = behind_writer(&client, "b=2", lock_guard(&mut txn, "put")).await;
        assert_conflict(locked.unwrap_err());
        // As in `tikv-client`, the program may go on in its snapshot.
        lock_guard(&mut txn, "put").await?;
        assert_eq!(txn.get(key("b")).await?.unwrap(), b"1", "{way}");
        txn.commit().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn native_calls_without_plain_reads_wait_and_succeed() -> Result<()> {
    let (_tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.native().put("a", "2").await?;
    let native_call = async { Ok(txn.native().get_for_update("b").await?) };
    assert_eq!(
        behind_writer(&client, "b=2", native_call).await?.unwrap(),
        "2"
    );
    behind_writer(&client, "c=2", lock_guard(&mut txn, "put")).await?;
    assert_eq!(txn.native().get("c").await?.unwrap(), "2");
    txn.commit().await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_read_timestamp_that_the_program_has_set_stays() -> Result<()> {
    let (_tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    let now = client.native().current_timestamp().await?;
    txn.native().set_read_timestamp(now)?;
    txn.native().get("b").await?;
    behind_writer(&client, "b=2", lock_guard(&mut txn, "put")).await?;
    assert_eq!(txn.get(key("b")).await?.unwrap(), b"1");
    txn.commit().await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_read_timestamp_that_the_program_sets_excuses_no_earlier_read() -> Result<()> {
    for is_native in [false, true] {
        let (_tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        if is_native {
            txn.native().get("b").await?;
        } else {
            value_at(&client, txn.start_timestamp(), "b").await?;
        }
        let now = client.native().current_timestamp().await?;
        txn.native().set_read_timestamp(now)?;
        let locked = behind_writer(&client, "b=2", lock_guard(&mut txn, "put")).await;
        assert_conflict(locked.unwrap_err());
    }
    Ok(())
}

/// The native writer is between its phases while the snapshot moves.
#[tokio::test(start_paused = true)]
async fn a_commit_that_a_read_has_bypassed_is_a_conflict_in_the_new_snapshot_too() -> Result<()> {
    for reads_before_writer in [false, true] {
        let (tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        let writer = client.native().begin_with(two_phase()).await?;
        writer.put("a", "2").await?;
        if reads_before_writer {
            txn.get(key("a")).await?;
        }
        fail_for_key(&tikv, "Commit", "a", Failure::Delay(SECOND));
        let program = async {
            sleep(SECOND / 10).await;
            assert_eq!(txn.get(key("a")).await?.unwrap(), b"1");
            behind_writer(&client, "c=2", lock_guard(&mut txn, "put")).await
        };
        let (committed, locked) = tokio::join!(writer.commit(), program);
        committed?;
        locked?;
        assert_conflict(txn.put(key("a"), "2").await.unwrap_err());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_call_that_waited_retries_its_request_to_pd() -> Result<()> {
    for (outage, succeeds) in [(5 * SECOND, true), (60 * SECOND, false)] {
        let (tikv, client) = start().await;
        let (mut holder, mut txn) = (pessimistic(&client).await, pessimistic(&client).await);
        lock_guard(&mut holder, "put").await?;
        let disturb = async {
            sleep(SECOND / 2).await;
            let _outage = tikv.stop_pd();
            holder.rollback().await.unwrap();
            sleep(outage).await;
        };
        let ((), locked) = tokio::join!(disturb, lock_guard(&mut txn, "get_for_update"));
        match locked {
            Ok(()) => assert!(succeeds),
            Err(error) if succeeds => return Err(error),
            Err(error) => assert_conflict(error),
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_ends_does_not_wait_for_pd_because_of_a_dropped_call() -> Result<()> {
    for rolls_back in [false, true] {
        let (tikv, client) = start().await;
        let (mut holder, mut txn) = (pessimistic(&client).await, pessimistic(&client).await);
        lock_guard(&mut holder, "put").await?;
        txn.put(key("a"), "2").await?;
        let dropped = timeout(SECOND / 10, lock_guard(&mut txn, "put")).await;
        assert!(dropped.is_err());
        let _outage = tikv.stop_pd();
        holder.rollback().await?;
        sleep(SECOND / 10).await;
        if rolls_back {
            timeout(SECOND / 10, txn.rollback()).await.unwrap()?;
        } else {
            drop(txn);
        }
        sleep(SECOND / 10).await;
        tikv.assert_no_locks();
    }
    Ok(())
}

/// TiKV wakes a forced request alone, and wakes no other if that one takes no lock.
#[tokio::test(start_paused = true)]
async fn all_insertions_that_wait_for_one_holder_end_with_its_commit() -> Result<()> {
    let (_tikv, client) = start().await;
    let insert = async || {
        let mut txn = pessimistic(&client).await;
        let error = txn.insert(key("d"), "3").await.unwrap_err();
        assert!(key_error(lock_error(error)).already_exist.is_some());
    };
    let began = Instant::now();
    let insertions = async { Ok(join_all((0..4).map(|_| insert())).await) };
    behind_writer(&client, "d=2", insertions).await?;
    assert!(began.elapsed() < SECOND * 6 / 10, "{:?}", began.elapsed());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_insertion_gets_its_turn_on_a_key_that_always_has_waiters() -> Result<()> {
    let (_tikv, client) = start().await;
    let lock_for_ever = async || loop {
        let mut txn = pessimistic(&client).await;
        lock_guard(&mut txn, "lock_keys").await.unwrap();
        sleep(SECOND / 100).await;
        txn.commit().await.unwrap();
    };
    let insert = async {
        sleep(SECOND / 10).await;
        let mut txn = pessimistic(&client).await;
        timeout(SECOND / 2, lock_guard(&mut txn, "insert")).await
    };
    tokio::select! {
        inserted = insert => inserted.unwrap(),
        _ = join_all((0..4).map(|_| lock_for_ever())) => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_a_read_has_bypassed_is_a_conflict_however_it_was_read() -> Result<()> {
    for way in [
        "snapshot",
        "snapshot scan",
        "native timestamp",
        "before a native move",
    ] {
        let (tikv, client) = start().await;
        let writer = client.native().begin_with(two_phase()).await?;
        writer.put("a", "2").await?;
        fail_once(&tikv, "Commit", Failure::Delay(SECOND));
        let read = async {
            sleep(SECOND / 2).await;
            let mut txn = pessimistic(&client).await;
            let snapshot = || client.snapshot(txn.start_timestamp(), Options::default());
            let value = match way {
                "snapshot" => snapshot().get(key("a")).await?,
                "snapshot scan" => snapshot().scan(.., 1).await?.next().map(|it| it.1),
                "native timestamp" => {
                    let at = txn.native().read_timestamp().into();
                    client
                        .snapshot(at, Options::default())
                        .get(key("a"))
                        .await?
                }
                _ => {
                    let value = txn.get(key("a")).await?;
                    let now = client.native().current_timestamp().await?;
                    txn.native().set_read_timestamp(now)?;
                    value
                }
            };
            assert_eq!(value.unwrap(), b"1");
            Result::Ok(txn)
        };
        let (committed, txn) = tokio::join!(writer.commit(), read);
        committed?;
        assert_conflict(txn?.put(key("a"), "2").await.expect_err(way));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_read_that_has_waited_and_is_unchanged_makes_no_earlier_commit_a_conflict() -> Result<()>
{
    for uses_snapshot in [false, true] {
        let (tikv, client) = start().await;
        let mut writer = pessimistic(&client).await;
        writer.put(key("a"), "2").await?;
        fail_once(&tikv, "Commit", Failure::Delay(SECOND / 2));
        let read = async {
            sleep(SECOND / 4).await;
            let mut txn = pessimistic(&client).await;
            let mut snapshot = client.snapshot(txn.start_timestamp(), Options::default());
            let value = if uses_snapshot {
                snapshot.get(key("a")).await?
            } else {
                txn.get(key("a")).await?
            };
            assert_eq!(value.unwrap(), b"2");
            Ok(txn)
        };
        let (_, mut txn) = tokio::try_join!(writer.commit(), read)?;
        let at = txn.start_timestamp();
        tikv.put("c", "2");
        assert_eq!(txn.get_for_update(key("c")).await?.unwrap(), b"2");
        assert_eq!(txn.start_timestamp(), at);
        txn.commit().await?;
    }
    Ok(())
}

/// Converts a transaction during the check of a dropped lock call. It has read one key before the
/// call, and one during the check. The holder has changed `b`.
async fn converted_during_a_check(reads: [&str; 2]) -> Result<(Cluster, tikv::Transaction)> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key(reads[0])).await?;
    // With a primary, later lock calls do not queue behind the dropped one.
    txn.put(key("own"), "1").await?;
    fail_once(&tikv, "BatchGet", Failure::Delay(SECOND));
    let dropped = async { Ok(timeout(SECOND / 10, lock_guard(&mut txn, "put")).await) };
    assert!(behind_writer(&client, "b=2", dropped).await?.is_err());
    sleep(SECOND / 10).await;
    txn.get(key(reads[1])).await?;
    Ok((tikv, txn.into_native()))
}

#[tokio::test(start_paused = true)]
async fn the_check_of_a_dropped_call_does_not_move_the_snapshot_after_into_native() -> Result<()> {
    let (_tikv, native) = converted_during_a_check(["a", "a"]).await?;
    sleep(SECOND).await;
    assert_eq!(native.get("b").await?.unwrap(), "1");
    native.put("c", "2").await?;
    native.commit().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_check_of_a_dropped_call_reports_a_changed_read_after_into_native() -> Result<()> {
    for (reads, delay) in [
        (["b", "b"], None),
        (["b", "b"], Some(2 * SECOND)),
        (["a", "b"], None),
        (["a", "b"], Some(2 * SECOND)),
    ] {
        let (_tikv, native) = converted_during_a_check(reads).await?;
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        let error = native.put("b", "2").await.unwrap_err();
        assert!(matches!(error, tikv::Error::WriteConflict(_)), "{error}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn into_native_does_not_fail_a_lock_call_that_is_in_its_check() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key("a")).await?;
    fail_once(&tikv, "BatchGet", Failure::Delay(SECOND));
    let clone = txn.native().clone();
    let call = async { Ok(clone.get_for_update("guard").await?) };
    let convert = async {
        sleep(SECOND).await;
        txn.into_native()
    };
    let (locked, native) = tokio::join!(behind_writer(&client, "b=2", call), convert);
    locked?;
    assert_eq!(native.get("b").await?.unwrap(), "1");
    native.commit().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_does_not_keep_the_locks_of_its_dropped_transaction() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.put(key("a"), "2").await?;
    let mut snapshot = client.snapshot(txn.start_timestamp(), Options::default());
    drop(txn);
    sleep(SECOND / 10).await;
    tikv.assert_no_locks();
    assert_eq!(snapshot.get(key("a")).await?.unwrap(), b"1");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn all_waiters_of_a_guard_key_commit() -> Result<()> {
    let (tikv, client) = start().await;
    let increment = async || {
        let mut txn = pessimistic(&client).await;
        lock_guard(&mut txn, "lock_keys").await?;
        let count = txn.get(key("count")).await?.map_or(0, |it| it[0]);
        sleep(SECOND / 100).await;
        txn.put(key("count"), vec![count + 1]).await?;
        txn.commit().await
    };
    futures_util::future::try_join_all((0..32).map(|_| increment())).await?;
    assert_eq!(tikv.get("count").unwrap()[0], 32);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_refused_insertion_counts_as_a_read() -> Result<()> {
    for (change, is_conflict) in [("d", true), ("d=2", false)] {
        let (tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        // The row is in neither snapshot, if the holder deletes it.
        tikv.put("d", "1");
        txn.insert(key("d"), "3").await.unwrap_err();
        let locked = behind_writer(&client, change, lock_guard(&mut txn, "put")).await;
        assert_eq!(locked.is_err(), is_conflict, "{change}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_key_that_was_read_before_a_wait_is_still_a_duplicate() -> Result<()> {
    let (_tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key("a")).await?;
    behind_writer(&client, "b=2", lock_guard(&mut txn, "put")).await?;
    let inserted = txn.insert(key("a"), "3").await;
    assert!(matches!(inserted, Err(Error::DuplicateKeyInsertion)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_next_call_returns_the_conflict_of_each_dropped_call_once() -> Result<()> {
    for call in LOCK_CALLS {
        for (next, pause) in [(call, 0), ("put", 0), (call, 2)] {
            let (_tikv, client) = start().await;
            let mut txn = pessimistic(&client).await;
            txn.get(key("b")).await?;
            let program = async {
                let dropped = timeout(SECOND / 10, lock_guard(&mut txn, call)).await;
                assert!(dropped.is_err());
                sleep(pause * SECOND).await;
                lock_guard(&mut txn, next).await
            };
            assert_conflict(
                behind_writer(&client, "b=2", program)
                    .await
                    .expect_err(call),
            );
            lock_guard(&mut txn, next).await?;
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_call_that_nobody_has_woken_is_no_conflict() -> Result<()> {
    for call in LOCK_CALLS {
        let (_tikv, client) = start().await;
        let mut holder = pessimistic(&client).await;
        lock_guard(&mut holder, "put").await?;
        let mut txn = pessimistic(&client).await;
        txn.start_timestamp();
        let dropped = timeout(SECOND / 10, lock_guard(&mut txn, call)).await;
        assert!(dropped.is_err());
        txn.put(key("c"), "2").await?;
        txn.commit().await?;
    }
    Ok(())
}

/// `tikv-client` sends the second request at once, and it waits for the holder.
#[tokio::test(start_paused = true)]
async fn a_commit_during_the_wait_for_a_dropped_call_is_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key("b")).await?;
    fail_for_key(
        &tikv,
        "PessimisticLock",
        "a",
        Failure::Delay(SECOND * 3 / 4),
    );
    let program = async {
        assert!(timeout(SECOND / 10, txn.put(key("a"), "3")).await.is_err());
        txn.put(key("b"), "3").await
    };
    assert_conflict(behind_writer(&client, "b=2", program).await.unwrap_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_read_is_repeated_if_a_dropped_call_moves_the_snapshot_meanwhile() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    fail_once(&tikv, "Get", Failure::Delay(SECOND));
    let program = async {
        let dropped = timeout(SECOND / 10, lock_guard(&mut txn, "put")).await;
        assert!(dropped.is_err());
        txn.get(key("b")).await
    };
    assert_eq!(behind_writer(&client, "b=2", program).await?.unwrap(), b"2");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_read_during_the_check_of_a_dropped_call_is_checked_too() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key("a")).await?;
    fail_once(&tikv, "BatchGet", Failure::Delay(SECOND));
    let program = async {
        let dropped = timeout(SECOND / 10, lock_guard(&mut txn, "put")).await;
        assert!(dropped.is_err());
        sleep(SECOND).await;
        assert_eq!(txn.get(key("b")).await?.unwrap(), b"1");
        lock_guard(&mut txn, "put").await
    };
    assert_conflict(behind_writer(&client, "b=2", program).await.unwrap_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn reads_wait_for_a_commit_between_its_phases() -> Result<()> {
    for writer in [Options::new_optimistic(), Options::new_pessimistic()] {
        for reader in [Options::default(), Options::default().no_resolve_regions()] {
            let (tikv, client) = start().await;
            let mut holder = begin(&client, writer.clone()).await;
            holder.put(key("b"), "2").await?;
            fail_once(&tikv, "Commit", Failure::Delay(SECOND / 2));
            let read = async {
                sleep(SECOND / 4).await;
                let mut txn = begin(&client, reader.clone()).await;
                let mut snapshot = client.snapshot(txn.start_timestamp(), reader);
                tokio::try_join!(txn.get(key("b")), snapshot.get(key("b")))
            };
            let (_, values) = tokio::try_join!(holder.commit(), read)?;
            assert_eq!(values, (Some("2".into()), Some("2".into())));
        }
    }
    Ok(())
}

/// The holder takes its commit timestamp after the reader has begun.
#[tokio::test(start_paused = true)]
async fn a_commit_that_a_read_has_waited_for_is_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let mut holder = begin(&client, Options::new_optimistic()).await;
    holder.put(key("a"), "2").await?;
    holder.put(key("b"), "2").await?;
    fail_for_key(&tikv, "Prewrite", "b", Failure::Delay(SECOND / 2));
    let increment = async {
        sleep(SECOND / 4).await;
        let mut txn = pessimistic(&client).await;
        assert_eq!(txn.get(key("a")).await?.unwrap(), b"1");
        txn.put(key("a"), "2").await
    };
    assert_conflict(tokio::join!(holder.commit(), increment).1.unwrap_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_transaction_without_contention_sends_one_request_for_each_step() -> Result<()> {
    let (tikv, client) = start().await;
    let requests = Requests::record(&tikv);
    let mut txn = pessimistic(&client).await;
    txn.get(key("a")).await?;
    txn.put(key("a"), "2").await?;
    txn.commit().await?;
    let commands = ["Get", "BatchGet", "PessimisticLock", "Prewrite", "Commit"];
    assert_eq!(commands.map(|it| requests.count(it)), [1, 0, 1, 1, 1]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_reads_the_old_values_while_the_program_holds_the_buffer() -> Result<()> {
    let (_tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.put(key("a"), "2").await?;
    let mut snapshot = client.snapshot(txn.start_timestamp(), Options::default());
    let buffer = txn.native().buffer();
    for written in buffer.iter(..) {
        let old = snapshot.get(written.key().to_vec()).await?;
        assert_eq!(old.unwrap(), b"1");
    }
    Ok(())
}
