//! Transactions and snapshots.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use futures_util::FutureExt;
use tikv::request::Command;
use tikv_client::transaction::{HeartbeatOption, Mutation};
use tikv_client::{
    Backoff, CheckLevel, Error, Result, RetryOptions, TransactionOptions as Options,
};
use tikv_mock::Failure;
use tikv_tests::kit::{Requests, fail, fail_for_key};
use tokio::time::{Instant, sleep};

use super::{key, key_error, lock_error, names, pair, start};

fn both_modes() -> [Options; 2] {
    [Options::new_optimistic(), Options::new_pessimistic()]
}

#[track_caller]
fn assert_ended<T>(result: Result<T>) {
    assert!(matches!(result, Err(Error::OperationAfterCommitError)));
}

#[tokio::test]
async fn reads_see_own_writes_and_snapshots_do_not() -> Result<()> {
    for options in both_modes() {
        let (tikv, client) = start().await;
        let mut txn = client.begin_with_options(options.clone()).await?;
        let put = |name, value: &str| Mutation::Put(key(name), value.into());
        let writes = [put("b", "2"), Mutation::Delete(key("b")), put("d", "")];
        txn.batch_mutate(writes).await?;
        txn.insert(key("e"), "5").await?;
        let found: Vec<_> = txn
            .batch_get(["d", "b", "x", "a"].map(key))
            .await?
            .collect();
        assert_eq!(found, [pair("a", "1"), pair("d", "")]);
        assert_eq!(
            txn.batch_get_for_update(["d", "b", "x", "a"].map(key))
                .await?,
            found
        );
        assert!(txn.key_exists(key("d")).await?);
        assert_eq!(names(txn.scan(key("b")..key(""), u32::MAX).await?), "c d e");
        assert_eq!(names(txn.scan_keys(.., 2).await?), "a c");
        assert_eq!(names(txn.scan_reverse(..=key(""), 2).await?), "e d");
        assert_eq!(names(txn.scan_keys_reverse(..key("d"), 9).await?), "c a");
        assert_eq!(txn.scan(.., 0).await?.count(), 0);
        assert_eq!(txn.scan(key("d")..key("a"), 9).await?.count(), 0);

        let committed = txn.commit().await?.unwrap();
        let mut before = client.snapshot(txn.start_timestamp(), options.clone());
        assert_eq!(names(before.scan(.., 9).await?), "a b c");
        assert_eq!(
            names(client.snapshot(committed, options).scan(.., 9).await?),
            "a c d e"
        );
        tikv.assert_no_locks();
    }
    Ok(())
}

#[tokio::test]
async fn scans_take_few_requests() -> Result<()> {
    let (tikv, client) = start().await;
    let row = |index: u32| key(&format!("row{index:05}"));
    let mut txn = client.begin_optimistic().await?;
    txn.batch_mutate((0..1024).map(|index| Mutation::Put(row(index), Vec::new())))
        .await?;
    txn.commit().await?;
    let requests = Requests::record(&tikv);
    for (deleted, limit, expected) in [
        (0, 1024, &[1024][..]),
        (20, 1, &[1, 20]),
        // The native pages, which keep growing.
        (0, u32::MAX, &[32, 512, 1024]),
    ] {
        let mut txn = client.begin_optimistic().await?;
        txn.batch_mutate((0..deleted).map(row).map(Mutation::Delete))
            .await?;
        let rows = txn.scan(row(0).., limit).await?;
        assert_eq!(rows.len(), limit.min(1024) as usize);
        let limits = requests.take_selected(|request| match &request.message {
            Command::Scan(scan) => Some(scan.limit),
            _ => None,
        });
        assert_eq!(limits, expected);
        txn.rollback().await?;
    }
    Ok(())
}

#[tokio::test]
async fn futures_are_send_and_iterators_outlive_their_transaction() -> Result<()> {
    let (_tikv, client) = start().await;
    let task = tokio::spawn(async move {
        let mut txn = client.begin_pessimistic().await?;
        let rows = txn
            .scan(.., 9)
            .await?
            .chain(txn.batch_get([key("a")]).await?);
        txn.insert(key("d"), "1").await?;
        txn.batch_mutate([Mutation::Delete(key("a"))]).await?;
        txn.send_heart_beat().await?;
        txn.commit().await.map(|_| rows)
    });
    assert_eq!(names(task.await??), "a b c a");
    Ok(())
}

#[tokio::test]
async fn only_a_locking_read_returns_a_newer_value() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = client.begin_pessimistic().await?;
    tikv.put("a", "2");
    assert_eq!(txn.get_for_update(key("a")).await?, Some(b"2".into()));
    assert_eq!(txn.get(key("a")).await?, Some(b"1".into()));
    assert!(txn.commit().await?.is_some());
    Ok(())
}

#[tokio::test]
async fn a_conflict_is_a_key_error_of_the_commit_which_can_be_rolled_back() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = client.begin_optimistic().await?;
    assert_eq!(txn.get_for_update(key("a")).await?, Some(b"1".into()));
    txn.put(key("c"), "2").await?;
    tikv.put("a", "3");
    for _ in 0..2 {
        assert_eq!(
            key_error(txn.commit().await.unwrap_err())
                .conflict
                .unwrap()
                .key,
            b"a"
        );
    }
    assert_ended(txn.get(key("a")).await);
    txn.rollback().await?;
    assert_ended(txn.rollback().await);
    assert_eq!(tikv.get("c").unwrap(), "1");
    Ok(())
}

#[tokio::test]
async fn an_insertion_fails_as_soon_as_the_value_is_known() -> Result<()> {
    for options in both_modes() {
        let (_tikv, client) = start().await;
        let mut txn = client.begin_with_options(options.clone()).await?;
        txn.get(key("a")).await?;
        txn.put(key("d"), "").await?;
        for name in ["a", "d"] {
            assert!(matches!(
                txn.insert(key(name), "2").await,
                Err(Error::DuplicateKeyInsertion)
            ));
        }
        txn.delete(key("a")).await?;
        txn.insert(key("a"), "2").await?;
        let inserted = txn.insert(key("b"), "2").await;
        let error = match options.is_pessimistic() {
            true => lock_error(inserted.unwrap_err()),
            false => inserted.and(txn.commit().await).unwrap_err(),
        };
        assert_eq!(key_error(error).already_exist.unwrap().key, b"b");
        txn.rollback().await?;
    }
    Ok(())
}

#[tokio::test]
async fn calls_on_an_ended_transaction_fail() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = client.begin_optimistic().await?;
    txn.put(key("a"), "2").await?;
    txn.commit().await?;
    assert_ended(txn.commit().await);
    assert_ended(txn.rollback().await);
    assert_ended(txn.scan(.., 1).await);
    assert_ended(txn.current_timestamp().await);

    let mut empty = client.begin_pessimistic().await?;
    assert_eq!((empty.commit().await?, empty.commit().await?), (None, None));
    assert_ended(empty.put(key("a"), "3").await);
    empty.rollback().await?;

    let mut reader = client
        .begin_with_options(Options::new_optimistic().read_only())
        .await?;
    reader.put(key("a"), "3").await?;
    assert_ended(reader.commit().await);
    assert_ended(reader.rollback().await);
    assert!(reader.key_exists(key("b")).await?);
    assert_eq!(tikv.get("a").unwrap(), "2");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_undetermined_commit_cannot_be_rolled_back() -> Result<()> {
    for is_dropped in [false, true] {
        let (tikv, client) = start().await;
        fail(&tikv, "Commit", Failure::LoseReply);
        let mut txn = client.begin_optimistic().await?;
        txn.put(key("a"), "2").await?;
        if is_dropped {
            assert!(txn.commit().now_or_never().is_none());
        }
        assert!(matches!(
            txn.commit().await,
            Err(Error::UndeterminedError(_))
        ));
        assert!(matches!(
            txn.rollback().await,
            Err(Error::UndeterminedError(_))
        ));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(tikv.get("a").unwrap(), "2");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn dropping_an_open_transaction_panics_by_default() -> Result<()> {
    let (tikv, client) = start().await;
    for (options, panics) in [
        (Options::default(), true),
        (Options::default().drop_check(CheckLevel::Warn), false),
        (Options::default().drop_check(CheckLevel::None), false),
        (Options::default().read_only(), false),
    ] {
        let mut txn = client.begin_with_options(options).await?;
        txn.lock_keys([key("a")]).await?;
        assert_eq!(
            catch_unwind(AssertUnwindSafe(|| drop(txn))).is_err(),
            panics
        );
        sleep(Duration::from_secs(1)).await;
        tikv.assert_no_locks();
    }
    Ok(())
}

#[tokio::test]
async fn faster_commits_are_used_only_on_request() -> Result<()> {
    for (options, expected) in [
        (Options::new_optimistic(), (false, false)),
        (Options::new_optimistic().use_async_commit(), (true, false)),
        (Options::new_pessimistic().try_one_pc(), (false, true)),
    ] {
        let (tikv, client) = start().await;
        let requests = Requests::record(&tikv);
        let mut txn = client.begin_with_options(options).await?;
        txn.put(key("a"), "2").await?;
        txn.commit().await?;
        let modes = requests.select(|request| match &request.message {
            Command::Prewrite(it) => Some((it.use_async_commit, it.try_one_pc)),
            _ => None,
        });
        assert_eq!(modes, [expected]);
    }
    Ok(())
}

/// SurrealDB's tests depend on it.
#[tokio::test]
async fn blind_writes_with_a_faster_commit_do_not_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let options = Options::new_optimistic().use_async_commit().try_one_pc();
    let mut writers = Vec::new();
    for value in ["2", "3", "4"] {
        let mut txn = client.begin_with_options(options.clone()).await?;
        txn.put(key("a"), value).await?;
        writers.push(txn);
    }
    for mut txn in writers {
        txn.commit().await?;
    }
    assert_eq!(tikv.get("a").unwrap(), "4");
    Ok(())
}

#[tokio::test]
async fn a_faster_pessimistic_commit_is_later_than_its_writes() -> Result<()> {
    let pessimistic = Options::new_pessimistic;
    for options in [pessimistic().use_async_commit(), pessimistic().try_one_pc()] {
        let (_tikv, client) = start().await;
        let mut txn = client.begin_with_options(options.clone()).await?;
        client.current_timestamp().await?;
        let mut before = client.snapshot(client.current_timestamp().await?, options);
        txn.put(key("a"), "2").await?;
        txn.commit().await?;
        assert_eq!(before.get(key("a")).await?, Some(b"1".into()));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lock_waits_end_with_their_schedule() -> Result<()> {
    for (options, millis) in [
        (Options::new_pessimistic(), 12_000..13_000),
        (Options::new_pessimistic().no_resolve_locks(), 0..100),
        (Options::new_optimistic(), 1_500..3_500),
        (Options::new_optimistic().use_async_commit(), 1_500..3_500),
        (Options::new_optimistic().no_resolve_locks(), 0..100),
    ] {
        let (tikv, client) = start().await;
        let mut holder = client.begin_pessimistic().await?;
        holder.put(key("c"), "2").await?;
        let mut txn = client.begin_with_options(options.clone()).await?;
        txn.put(key("a"), "3").await?;
        let began = Instant::now();
        let error = match txn.put(key("c"), "3").await {
            Err(error) => lock_error(error),
            Ok(()) => txn.commit().await.unwrap_err(),
        };
        assert!(
            millis.contains(&began.elapsed().as_millis()),
            "{:?} {options:?}",
            began.elapsed()
        );
        assert!(
            matches!(&error, Error::ResolveLockError(locks) if locks[0].key == b"c"),
            "{error}"
        );
        txn.rollback().await?;
        holder.commit().await?;
        sleep(Duration::from_secs(1)).await;
        tikv.assert_no_locks();
        assert_eq!(tikv.get("a").unwrap(), "1");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_lock_wait_has_the_lock() -> Result<()> {
    let strict = both_modes().map(Options::no_resolve_locks);
    for options in both_modes().into_iter().chain(strict) {
        let (_tikv, client) = start().await;
        let mut holder = client.begin_pessimistic().await?;
        holder.lock_keys(["a", "c"].map(key)).await?;
        let mut txn = client.begin_with_options(options).await?;
        let error = match txn.put(key("c"), "3").await {
            Err(error) => lock_error(error),
            Ok(()) => txn.commit().await.unwrap_err(),
        };
        txn.rollback().await?;
        let Error::ResolveLockError(locks) = error else {
            panic!("{error}");
        };
        let now = client.current_timestamp().await?;
        assert_eq!(locks, client.scan_locks(&now, key("c").., 9).await?);
        let live = client.resolve_locks(locks, now, Backoff::no_backoff());
        assert_eq!(live.await?.len(), 1);
        holder.commit().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn expired_locks_and_slow_requests_do_not_count_as_lock_waits() -> Result<()> {
    let (tikv, client) = start().await;
    for name in ["a", "c"] {
        tikv.leave_lock(name, Duration::from_secs(1));
        sleep(Duration::from_secs(5)).await;
    }
    let delay = Failure::Delay(Duration::from_millis(1700));
    fail_for_key(&tikv, "Prewrite", "c", delay);
    let mut txn = client.begin_optimistic().await?;
    txn.put(key("a"), "2").await?;
    txn.put(key("c"), "2").await?;
    assert!(txn.commit().await?.is_some());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_long_schedule_outlasts_the_native_backoff_budget() -> Result<()> {
    let (tikv, client) = start().await;
    tikv.leave_lock("a", Duration::from_secs(100));
    let long = Backoff::no_jitter_backoff(1000, 1000, 300);
    let options = Options::new_optimistic().retry_options(RetryOptions::new(long.clone(), long));
    let mut txn = client.begin_with_options(options).await?;
    txn.put(key("a"), "2").await?;
    assert!(txn.commit().await?.is_some());
    Ok(())
}

#[tokio::test]
async fn a_failed_batch_of_mutations_writes_nothing() -> Result<()> {
    for options in both_modes() {
        let (tikv, client) = start().await;
        let mut txn = client.begin_with_options(options).await?;
        txn.put(key("a"), "2").await?;
        let batch = [
            Mutation::Put(key("a"), "3".into()),
            Mutation::Delete(key("b")),
            Mutation::Delete(vec![1; 70_000].into()),
        ];
        let error = txn.batch_mutate(batch).await.unwrap_err();
        assert!(error.to_string().contains("KeyTooLarge"), "{error}");
        txn.commit().await?;
        assert_eq!(tikv.get("a").unwrap(), "2");
        assert_eq!(tikv.get("b").unwrap(), "1");
    }
    Ok(())
}

#[tokio::test]
async fn only_the_native_cache_remembers_values_for_insertions() -> Result<()> {
    let (_tikv, client) = start().await;
    let mut txn = client.begin_optimistic().await?;
    assert_eq!(txn.batch_get(["a", "b", "x"].map(key)).await?.len(), 2);
    txn.native().snapshot().evict(["b"]);
    let mut is_duplicate = Vec::new();
    for name in ["a", "b", "x"] {
        let inserted = txn.insert(key(name), "2").await;
        is_duplicate.push(matches!(inserted, Err(Error::DuplicateKeyInsertion)));
    }
    let exists = key_error(txn.commit().await.unwrap_err()).already_exist;
    assert_eq!(is_duplicate, [true, false, false]);
    assert_eq!(exists.unwrap().key, b"b");
    Ok(())
}

#[tokio::test]
async fn a_heartbeat_is_one_request_and_needs_a_lock() -> Result<()> {
    for options in both_modes() {
        let (tikv, client) = start().await;
        let mut txn = client.begin_with_options(options.clone()).await?;
        txn.put(key("c"), "2").await?;
        let requests = Requests::record(&tikv);
        let ttl = txn.send_heart_beat().await;
        let sent = requests.select(|it| it.store.map(|_| it.message.label()));
        txn.rollback().await?;
        if options.is_pessimistic() {
            assert_eq!((ttl? / 1000, sent), (20, vec!["TxnHeartBeat"]));
        } else {
            let Err(Error::ExtractedErrors(all)) = ttl else {
                panic!("{ttl:?}");
            };
            let missing = key_error(Error::MultipleKeyErrors(all)).txn_not_found;
            assert_eq!(missing.unwrap().primary_key, b"c");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_expired_lock_is_resolved_unless_that_is_turned_off() -> Result<()> {
    let (tikv, client) = start().await;
    tikv.leave_lock("a", Duration::from_secs(1));
    sleep(Duration::from_secs(5)).await;
    let (now, options) = (client.current_timestamp().await?, Options::default());
    let mut strict = client.snapshot(now.clone(), options.clone().no_resolve_locks());
    assert!(matches!(
        strict.get(key("a")).await,
        Err(Error::ResolveLockError(_))
    ));
    assert_eq!(
        client.snapshot(now, options).get(key("a")).await?,
        Some(b"1".into())
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_retried_unless_that_is_turned_off() -> Result<()> {
    let (tikv, client) = start().await;
    let options = Options::new_optimistic().read_only();
    let mut patient = client.begin_with_options(options.clone()).await?;
    let mut strict = client
        .begin_with_options(options.no_resolve_regions())
        .await?;
    tikv.fail_next("a", Failure::ServerIsBusy);
    assert!(patient.key_exists(key("a")).await?);
    fail(&tikv, "Get", Failure::ServerIsBusy);
    for (txn, seconds) in [(&mut strict, 0..1), (&mut patient, 2..24)] {
        let began = Instant::now();
        assert!(matches!(
            txn.get(key("b")).await,
            Err(Error::RegionError(_))
        ));
        assert!(
            seconds.contains(&began.elapsed().as_secs()),
            "{:?}",
            began.elapsed()
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn locks_expire_without_heartbeats() -> Result<()> {
    let automatic = HeartbeatOption::FixedTime(Duration::from_secs(10));
    for (heartbeats, by_hand, survives) in [
        (automatic, false, true),
        (HeartbeatOption::NoHeartbeat, true, true),
        (HeartbeatOption::NoHeartbeat, false, false),
    ] {
        let (_tikv, client) = start().await;
        let options = Options::default().heartbeat_option(heartbeats);
        let mut txn = client.begin_with_options(options).await?;
        assert!(matches!(
            txn.send_heart_beat().await,
            Err(Error::NoPrimaryKey)
        ));
        txn.put(key("c"), "2").await?;
        txn.put(key("a"), "2").await?;
        sleep(Duration::from_secs(15)).await;
        if by_hand {
            assert!(txn.send_heart_beat().await? >= 35_000);
        }
        sleep(Duration::from_secs(8)).await;
        let mut other = client.begin_optimistic().await?;
        other.put(key("c"), "3").await?;
        assert_eq!(other.commit().await.is_err(), survives);
        assert_eq!(txn.commit().await.is_ok(), survives);
    }
    Ok(())
}

#[tokio::test]
async fn only_tikv_limits_the_size_of_values() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = client.begin_optimistic().await?;
    txn.put(key("a"), vec![0; 7 << 20]).await?;
    txn.commit().await?;
    assert_eq!(tikv.get("a").unwrap().len(), 7 << 20);
    let mut txn = client.begin_optimistic().await?;
    txn.put(key("a"), vec![0; 9 << 20]).await?;
    let error = txn.commit().await.unwrap_err();
    assert!(
        matches!(&error, Error::RegionError(it) if it.raft_entry_too_large.is_some()),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn native_calls_are_part_of_the_same_transaction() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = client.begin_optimistic().await?;
    txn.native().put("a", "2").await?;
    assert_eq!(txn.get(key("a")).await?, Some(b"2".into()));
    txn.put(key("b"), "2").await?;
    txn.into_native().commit().await?;
    assert_eq!(
        client.native().snapshot().await?.get("b").await?,
        tikv.get("a")
    );
    assert_eq!(tikv.get("a").unwrap(), "2");
    Ok(())
}
