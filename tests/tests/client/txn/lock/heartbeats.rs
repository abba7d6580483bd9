//! Heartbeats extend the TTL of a transaction's locks, and the transaction notices when they stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{
    Error, ErrorKind, KeyRange, Result, Timestamp, Transaction, TransactionClient,
    TransactionOptions, TxnStatus,
};
use tikv_mock::Failure;
use tikv_mock::sim::{Latency, Sim};
use tikv_proto::kvrpcpb;

use crate::commit::waiting_commits::{assert_readable, holder_and_waiter};
use crate::txn::pessimistic::lock_keys::holding;
use crate::txn::pessimistic::transactions::until_unlocked;
use crate::txn::resolver::abandoned_locks::{lock_at, lock_of, prewrite, send};
use crate::txn::resolver::ended_programs::write;
use crate::{
    ClientRecord, Requests, add_rule, calm, client_with, fail, fail_once, keep_busy, lock_on, put,
    two_phase, until_locked,
};

const MS: Duration = Duration::from_millis(1);

const HOUR: Duration = Duration::from_secs(3600);

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn short_lived(sim: &Sim) -> Result<TransactionClient> {
    client_with(sim, |config| {
        (config.txn.lock_ttl, config.txn.max_lock_ttl) = (SECOND, 3 * SECOND);
    })
    .await
}

#[test]
fn locks_expire_at_the_maximum_ttl() {
    for fails_early in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = short_lived(&sim).await?;
            let options = TransactionOptions::pessimistic().fail_on_expired_locks(fails_early);
            let txn = client.begin_with(options).await?;
            assert!(!txn.locks_expired());
            txn.put("a", "1").await?;
            sim.sleep(2 * SECOND).await;
            assert!(!txn.locks_expired());
            txn.put("b", "1").await?;
            sim.sleep(2 * SECOND).await;
            assert!(txn.locks_expired());
            for result in [
                txn.put("a", "2").await,
                txn.delete("c").await,
                txn.get_for_update("d").await.map(drop),
            ] {
                let expected = if fails_early { Err(true) } else { Ok(()) };
                assert_eq!(result.map_err(|error| error.is_retryable()), expected);
            }
            // No other transaction has taken its keys.
            txn.commit().await?;
            assert_eq!(sim.cluster().get("b"), Some("1".into()));
            Ok(())
        });
    }
}

#[test]
fn a_heartbeat_finds_that_the_primary_lock_is_gone() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        calm(&[]).run(async move |sim| {
            let (client, other) = (short_lived(&sim).await?, sim.client().await?);
            let txn = client.begin_with(options).await?;
            txn.put("a", "1").await?;
            txn.flush().await?;
            assert_eq!(other.locks().resolve(..).roll_back_open().await?, 1);
            assert!(!txn.locks_expired());
            sim.sleep(SECOND).await;
            assert!(txn.locks_expired());
            txn.rollback().await?;
            Ok(())
        });
    }
}

#[test]
fn transact_retries_after_fail_on_expired_locks_fails_a_write() {
    calm(&[]).run(async |sim| {
        let (client, attempts) = (short_lived(&sim).await?, AtomicU32::new(0));
        let body = async |txn: Transaction| {
            txn.put("a", "1").await?;
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                sim.sleep(4 * SECOND).await;
            }
            let replaced = |_| Error::invalid_argument("the application's own error");
            txn.put("b", "1").await.map_err(replaced)
        };
        let options = TransactionOptions::pessimistic().fail_on_expired_locks(true);
        client.transact_with(options, body).await?;
        assert_eq!(attempts.into_inner(), 2);

        let optimistic = TransactionOptions::optimistic().fail_on_expired_locks(true);
        let error = client.begin_with(optimistic).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        Ok(())
    });
}

#[test]
fn a_failed_flush_ends_the_heartbeats() {
    calm(&[]).run(async |sim| {
        let (client, other) = (short_lived(&sim).await?, sim.client().await?);
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        txn.flush().await?;
        put(&other, "conflict").await?;
        txn.put("k", "1").await?;
        assert!(!txn.locks_expired());
        txn.flush().await.unwrap_err();
        assert!(txn.locks_expired());
        sim.sleep(30 * SECOND).await;
        assert!(txn.locks_expired());
        Ok(())
    });
}

#[test]
fn locks_are_expired_while_no_heartbeat_succeeds() {
    let pessimistic = TransactionOptions::pessimistic().fail_on_expired_locks(true);
    for (options, fails_early) in [
        (pessimistic, true),
        (TransactionOptions::pipelined(), false),
    ] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |config| config.txn.lock_ttl = SECOND).await?;
            let txn = client.begin_with(options).await?;
            txn.put("a", "1").await?;
            txn.flush().await?;
            sim.sleep(2 * SECOND).await;
            let is_busy = Arc::new(AtomicBool::new(true));
            let switch = is_busy.clone();
            add_rule(&sim, move |request| {
                let fails = request.is("TxnHeartBeat") && is_busy.load(Ordering::Relaxed);
                fails.then_some(Failure::ServerIsBusy)
            });
            assert!(!txn.locks_expired());
            sim.sleep(SECOND).await;
            assert!(txn.locks_expired());
            assert_eq!(txn.put("b", "1").await.is_err(), fails_early);

            // No other transaction has removed the lock.
            switch.store(false, Ordering::Relaxed);
            sim.sleep(20 * SECOND).await;
            assert!(!txn.locks_expired());
            txn.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn without_automatic_heartbeats_only_calls_extend_the_locks() {
    calm(&[]).run(async |sim| {
        let client = short_lived(&sim).await?;
        let options = TransactionOptions::pessimistic().heartbeats(false);
        let txn = client.begin_with(options).await?;
        assert_eq!(txn.send_heartbeat().await?, None);
        txn.put("a", "1").await?;
        sim.sleep(SECOND * 3 / 2).await;
        assert!(txn.locks_expired());
        assert!(txn.send_heartbeat().await? >= Some(SECOND * 5 / 2));
        assert!(!txn.locks_expired());
        sim.sleep(SECOND * 11 / 10).await;
        let other = client.begin().await?;
        other.put("a", "2").await?;
        other.commit().await?;
        assert_eq!(txn.send_heartbeat().await?, None);
        txn.clone().rollback().await?;
        assert_eq!(txn.send_heartbeat().await, Err(Error::TransactionEnded));
        let pipelined = TransactionOptions::pipelined().heartbeats(false);
        let refused = client.begin_with(pipelined).await;
        assert!(matches!(refused, Err(Error::InvalidArgument { .. })));
        Ok(())
    });
}

#[test]
fn one_lost_heartbeat_does_not_end_an_open_transaction() {
    for options in [
        TransactionOptions::pipelined,
        TransactionOptions::pessimistic,
    ] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let txn = client.begin_with(options()).await?;
            txn.put("k", "1").await?;
            txn.flush().await?;
            fail_once(&sim, "TxnHeartBeat", Failure::Delay(HOUR));
            sim.sleep(25 * SECOND).await;
            let other = client.begin_pessimistic().await?;
            let locked = other.lock_keys(["k"]).no_wait().await;
            assert!(matches!(locked, Err(Error::Locked(_))), "{locked:?}");
            txn.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn one_lost_heartbeat_after_a_long_first_flush_does_not_end_the_transaction() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.lock_ttl = 4 * SECOND).await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        sim.cluster().fail_next("z", Failure::Delay(5 * SECOND));
        txn.flush().await?;
        fail_once(&sim, "TxnHeartBeat", Failure::Delay(HOUR));
        sim.sleep(10 * SECOND).await;

        let other = client.begin_pessimistic().await?;
        let locked = other.lock_keys(["a"]).no_wait().await;
        assert!(matches!(locked, Err(Error::Locked(_))), "{locked:?}");
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn one_lost_heartbeat_does_not_end_a_slow_commit() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let txn = client.begin_with(two_phase()).await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        sim.cluster().fail_next("z", Failure::Delay(6 * SECOND));
        fail_once(&sim, "TxnHeartBeat", Failure::Delay(HOUR));
        let commit = sim.spawn(txn.commit());
        sim.sleep(4 * SECOND).await;
        client.snapshot().await?.get("a").await?;
        commit.await?;
        Ok(())
    });
}

#[test]
fn heartbeats_keep_a_slow_commit_alive_on_a_slow_network() {
    let way = SECOND * 2 / 5;
    let latency = Latency {
        min: way,
        typical: way,
        slow: 0,
        max: way,
    };
    let run = calm(&["m"]).configure(move |config| config.latency = latency);
    run.run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        let txn = client.begin_with(two_phase()).await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        sim.cluster().fail_next("z", Failure::Delay(8 * SECOND));
        let commit = sim.spawn(txn.commit());
        let read = async |n: usize| {
            sim.sleep(SECOND + n as u32 * SECOND / 4).await;
            client.snapshot().await?.get("a").await
        };
        sim.race(12, read)
            .await
            .into_iter()
            .try_for_each(|it| it.map(drop))?;
        commit.await?;
        Ok(())
    });
}

#[test]
fn heartbeats_of_a_waiting_commit_resume_when_the_blocking_lock_is_released() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let (holder, waiter) = holder_and_waiter(&client, two_phase()).await?;
        let commit = sim.spawn(waiter.commit());
        sim.sleep(SECOND / 5).await;
        fail(&sim, "Prewrite", Failure::Delay(6 * SECOND));
        holder.rollback().await?;
        sim.sleep(4 * SECOND).await;
        assert_readable(&sim, "a").await?;
        commit.await?;
        Ok(())
    });
}

/// The heartbeats of a long transaction raise its lowest commit timestamp, until it begins to
/// commit.
// client-go: TestMinCommitTsManager
#[test]
fn min_commit_ts_manager() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let requests = Requests::record(&sim);
        let raised = || {
            requests.take_selected(|request| match &request.message {
                Command::TxnHeartBeat(beat) => Some(Timestamp::from(beat.min_commit_ts)),
                _ => None,
            })
        };
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        for number in 0..20 {
            txn.put(format!("k{number:02}"), "1").await?;
        }
        until_locked(&sim, "k00").await;
        sim.sleep(35 * SECOND).await;
        let before = raised();
        assert!(
            before.len() >= 2 && before.is_sorted_by(|a, b| a < b),
            "{before:?}"
        );
        assert!(before[0] > txn.start_timestamp());
        let lock = lock_on(&sim, "k00").expect("it is kept alive");
        assert_eq!(Some(&lock.min_commit_ts.into()), before.last());

        keep_busy(&sim, "k", "Commit", u32::MAX);
        let commit = sim.spawn(txn.commit());
        sim.sleep(35 * SECOND).await;
        let during = raised();
        assert!(
            during.len() >= 2 && during.iter().all(|ts| ts.is_zero()),
            "{during:?}"
        );
        sim.with_cluster(|cluster, _| cluster.clear_injected_errors());
        let committed = commit.await?;
        assert!(committed.commit_ts.as_ref() > before.last());
        Ok(())
    });
}

/// The locks live for 20 s, counted from the start of the transaction.
#[test]
fn heartbeats_keep_the_locks_alive_until_the_commit() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        sim.sleep(Duration::from_secs(2)).await;
        txn.lock_keys(["a", "z"]).await?;
        let primary = || lock_on(&sim, "a").expect("it is locked").ttl;
        let is_about = |ttl: u64, expected: u64| (expected..expected + 200).contains(&ttl);
        assert!(is_about(primary(), 22_000), "{}", primary());
        // Far longer than the locks would live without heartbeats.
        sim.sleep(Duration::from_secs(60)).await;
        assert!(primary() > 70_000, "{}", primary());
        let late = client.begin_pessimistic().await?;
        let error = late.lock_keys(["z"]).no_wait().await.unwrap_err();
        assert!(matches!(error, Error::Locked(_)), "{error}");
        txn.commit().await?;
        // The heartbeats end with the transaction.
        until_unlocked(&sim, "a").await;
        Ok(())
    });
}

#[test]
fn heartbeats_end_at_the_maximum_ttl() {
    calm(&[]).run(async |sim| {
        let (record, mut config) = (
            ClientRecord::new(sim.cluster().driver()),
            tikv_core::ProtocolConfig::default(),
        );
        config.txn.lock_ttl = Duration::from_secs(1);
        config.txn.max_lock_ttl = Duration::from_secs(3);
        let client = record.client(&sim, config).await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("k", "1").await?;
        // Each heartbeat begins with a request for a timestamp.
        let at_start = record.timestamp_count();
        sim.sleep(Duration::from_secs(5)).await;
        let at_end = record.timestamp_count();
        assert!(at_end > at_start);
        sim.sleep(Duration::from_secs(5)).await;
        assert_eq!(record.timestamp_count(), at_end);
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn locks_are_kept_alive_while_a_commit_waits_for_its_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("k", "1").await?;
        let now = client.current_timestamp().await?;
        let after = Timestamp::new(now.physical_ms() + 40_000, 0);
        txn.set_commit_after(after, Duration::from_secs(60));
        let commit = sim.spawn(txn.commit());
        let other = client.begin_pessimistic().await?;
        other.put("k", "2").await?;
        assert!(commit.await?.commit_ts.is_some_and(|at| at > after));
        other.commit().await?;
        Ok(())
    });
}

#[test]
fn locks_are_kept_alive_while_the_prewrite_is_delayed() {
    calm(&[]).run(async |sim| {
        let client =
            client_with(&sim, |config| config.txn.lock_ttl = Duration::from_secs(1)).await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("k", "1").await?;
        let lock = until_locked(&sim, "k").await;
        fail_once(&sim, "Prewrite", Failure::Delay(Duration::from_secs(2)));
        let commit = sim.spawn(txn.commit());
        sim.sleep(Duration::from_millis(500)).await;
        assert!(until_locked(&sim, "k").await.ttl > lock.ttl);
        commit.await?;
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
    // The other key has a conflict, and another client asks for the status of each primary.
    calm(&["b"]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.lock_ttl = 2_000 * MS).await?;
        let txn = client.begin_pessimistic().await?;
        let start_ts = txn.start_timestamp();
        let ttl_of = async |key| {
            // A new client has no cached status.
            let locks = sim.client().await?.locks();
            let (status, ttl) = locks
                .status_with_ttl(&lock_of(start_ts, key, key, 1))
                .await?;
            assert!(!matches!(status, TxnStatus::Committed(_)));
            Ok::<_, Error>(ttl)
        };
        sim.cluster().put("b", "newer");
        sim.cluster().fail_next("b", Failure::Delay(2_500 * MS));
        let lock = txn.lock_keys(["a", "b"]).for_update_ts(start_ts);
        let lock = sim.spawn(lock.into_future());
        sim.sleep(2_000 * MS).await;
        assert!(ttl_of("a").await? > Some(2_400 * MS));
        let failed = lock.await;
        assert!(matches!(failed, Err(Error::WriteConflict(_))), "{failed:?}");

        txn.lock_keys(["c", "d"]).await?;
        sim.sleep(2_000 * MS).await;
        assert_eq!(ttl_of("a").await?, None);
        assert!(ttl_of("c").await? > Some(4_800 * MS));
        txn.rollback().await?;
        Ok(())
    });
}

// client-go: testLockSuite/TestTxnHeartBeat
#[test]
fn txn_heart_beat() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let mut left = prewrite(start_ts, "key", &["key"]);
        left.lock_ttl = 3_000;
        send(&client, left).await?;
        let heart_beat = async |advise_lock_ttl| {
            let request = kvrpcpb::TxnHeartBeatRequest {
                primary_lock: "key".into(),
                start_version: start_ts.as_u64(),
                advise_lock_ttl,
                ..Default::default()
            };
            Ok::<_, tikv_core::Error>(client.send(request).to_key("key").await?.message)
        };
        assert_eq!(heart_beat(6_666).await?.lock_ttl, 6_666);
        // It never shortens the life of a lock.
        assert_eq!(heart_beat(5_555).await?.lock_ttl, 6_666);
        assert_eq!(lock_at(&client, "key").await?.ttl().as_millis(), 6_666);
        let forced = client.locks().resolve(KeyRange::all()).roll_back_open();
        assert_eq!(forced.await?, 1);
        let late = heart_beat(6_666).await?;
        assert!(late.error.is_some() && late.lock_ttl == 0, "{late:?}");
        Ok(())
    });
}

#[test]
fn the_ttl_of_a_status_is_the_one_that_heartbeats_extend() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (txn, locks) = (client.begin_pessimistic().await?, client.locks());
        txn.put("a", "1").await?;
        txn.put("b", "1").await?;
        sim.sleep(Duration::from_secs(25)).await;
        let lock = locks.scan("b"..).try_next().await?.expect("it is locked");
        assert!(lock.for_update_ts().is_some() && !lock.is_shared() && !lock.is_async_commit());
        let primary_ttl = Duration::from_millis(lock_on(&sim, "a").expect("it is locked").ttl);
        assert!(primary_ttl > lock.ttl());
        assert_eq!(
            locks.status_with_ttl(&lock).await?,
            (TxnStatus::Open, Some(primary_ttl))
        );
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        let status = locks.status_with_ttl(&lock).await?;
        assert_eq!(status, (TxnStatus::Committed(commit_ts), None));
        Ok(())
    });
}

#[test]
fn a_closed_client_stops_extending_its_locks() {
    for (options, is_pipelined) in [
        (TransactionOptions::pessimistic(), false),
        (TransactionOptions::pipelined(), true),
    ] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put("a", "old").await?;
            if is_pipelined {
                txn.flush().await?;
            }
            sim.sleep(15 * SECOND).await;
            client.close(SECOND).await;

            let other = sim.client().await?.with_timeout(22 * SECOND);
            write(&other, vec!["a".into()]).await?;
            assert!(txn.locks_expired());
            Ok(txn.rollback().await?)
        });
    }
}
