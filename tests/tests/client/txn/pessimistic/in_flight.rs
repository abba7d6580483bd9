//! Calls that are still running when a statement begins, or when their transaction ends.

use futures_util::join;
use tikv_core::{Error, Key, KvPair, TransactionOptions};
use tikv_mock::Failure;

use crate::{SECOND, calm, client_with, fail_once, lock_on, report, split_at, with_old};

fn job(number: usize) -> Key {
    format!("job/{number:04}").into()
}

#[test]
fn a_waiting_lock_call_fails_at_the_end_and_does_not_delay_it() {
    for commits in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = with_old(&sim, &["k"]).await?;
            let holder = client.begin_pessimistic().await?;
            holder.put("k", "held").await?;
            let txn = client.begin_pessimistic().await?;
            txn.put("p", "1").await?;
            let end = async {
                sim.sleep(SECOND / 10).await;
                match commits {
                    true => txn.clone().commit().await.map(drop),
                    false => txn.clone().rollback().await,
                }
            };
            let both = async { join!(txn.put("k", "new"), end) };
            let ended = sim.within(2 * SECOND, both).await;
            assert_eq!(ended, Some((Err(Error::TransactionEnded), Ok(()))));
            Ok(())
        });
    }
}

#[test]
fn a_lock_that_is_granted_after_the_end_returns_no_value() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &["k"]).await?.begin_pessimistic().await?;
        fail_once(&sim, "PessimisticLock", Failure::Delay(SECOND / 2));
        let end = async {
            sim.sleep(SECOND / 10).await;
            txn.clone().rollback().await
        };
        let ended = join!(txn.get_for_update("k"), end);
        assert_eq!(ended, (Err(Error::TransactionEnded), Ok(())));
        Ok(())
    });
}

#[test]
fn a_statement_does_not_release_the_lock_of_an_earlier_call() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &["k"]).await?.begin_pessimistic().await?;
        let statement = async {
            let _statement = txn.fair_locking().unwrap();
            sim.sleep(SECOND).await;
        };
        // The second call waits for the primary.
        let queued = txn.lock_keys(["k"]).into_future();
        let (first, second, ()) = join!(txn.put("p", "1"), queued, statement);
        first.and(second)?;
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "k").is_some());
        Ok(())
    });
}

#[test]
fn a_stage_is_not_undone_after_the_commit() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &["k"]).await?.begin().await?;
        let stage = txn.buffer().staging();
        txn.put("k", "new").await?;
        txn.clone().commit().await?;
        assert_eq!(txn.buffer().cleanup(stage), Err(Error::TransactionEnded));
        assert_eq!(txn.get("k").await?, Some("new".into()));
        Ok(())
    });
}

#[test]
fn scans_do_not_rely_on_locks_that_are_gone() {
    for has_ended in [false, true] {
        calm(&[]).run(async move |sim| {
            (0..62).for_each(|number| sim.cluster().put(job(number), "1"));
            let client = client_with(&sim, |_| {}).await?;
            let options = TransactionOptions::pessimistic().heartbeats(false);
            let txn = client.begin_with(options).await?;
            txn.batch_delete((0..60).map(job)).await?;
            match has_ended {
                true => txn.clone().rollback().await?,
                false => sim.sleep(25 * SECOND).await,
            }
            client.delete(job(20)).await?;
            let rows = if has_ended {
                txn.set_read_timestamp(client.current_timestamp().await?)?;
                txn.scan(..).limit(1).into_vec().await?
            } else {
                txn.scan_for_update(..).limit(1).into_vec().await?
            };
            assert_eq!(rows, [KvPair::new(job(60), "1")]);
            Ok(())
        });
    }
}

#[test]
fn each_call_of_a_locking_scan_has_its_own_deadline() {
    let splits: Vec<String> = (1..60).map(|n| format!("job/{:04}", 2 * n)).collect();
    calm(&[]).run(async |sim| {
        let splits: Vec<&str> = splits.iter().map(String::as_str).collect();
        report(&sim, &split_at(&sim, &splits));
        (0..120).for_each(|number| sim.cluster().put(job(number), "1"));
        let client = client_with(&sim, |_| {}).await?;
        client.regions().warm_up(..).await?;
        let holder = client.begin_pessimistic().await?;
        let held = (0..120).filter(|number| number % 4 != 0);
        holder.lock_keys(held.map(job)).await?;
        let txn = client.with_timeout(SECOND).begin_pessimistic().await?;
        let mut scan = txn.scan_for_update(..).skip_locked();
        for number in (0..120).step_by(4) {
            assert_eq!(scan.try_next().await?, Some(KvPair::new(job(number), "1")));
            sim.sleep(2 * SECOND).await;
        }
        Ok(())
    });
}

#[test]
fn a_scan_that_is_not_polled_blocks_no_other_read() {
    calm(&[]).run(async |sim| {
        let long = |number: usize| Key::from(format!("{number:0400}"));
        (0..2_000).for_each(|number| sim.cluster().put(long(number), "1"));
        let client = client_with(&sim, |it| it.requests.max_queued_bytes = 1 << 10).await?;
        let txn = client.begin().await?;
        txn.batch_delete((0..1_000).map(long)).await?;
        fail_once(&sim, "BatchGet", Failure::Delay(SECOND));
        let mut scan = txn.scan(..).limit(100);
        assert_eq!(sim.within(SECOND / 2, scan.try_next()).await, None);
        assert_eq!(sim.within(SECOND, client.get("k")).await, Some(Ok(None)));
        Ok(())
    });
}

#[test]
fn a_call_that_began_before_a_statement_fails_at_its_conflict() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["k"]).await?;
        let txn = client.begin_pessimistic().await?;
        client.put("k", "new").await?;
        let lock = txn.lock_keys(["k"]).for_update_ts(txn.start_timestamp());
        let statement = async { txn.fair_locking()?.finish().await };
        let (put, locked, finished) = join!(txn.put("p", "1"), lock.into_future(), statement);
        put.and(finished)?;
        assert!(matches!(locked, Err(Error::WriteConflict(_))), "{locked:?}");
        Ok(())
    });
}

#[test]
fn calls_that_began_before_a_statement_was_dropped_keep_its_primary() {
    for keys in [&["k"][..], &["k", "held"]] {
        calm(&[]).run(async move |sim| {
            let client = with_old(&sim, &[]).await?;
            let other = client.begin_pessimistic().await?;
            other.put("held", "1").await?;
            let txn = client.begin_pessimistic().await?;
            let statement = txn.fair_locking()?;
            let (first, put, again, ()) = join!(
                txn.lock_keys(["k"]).into_future(),
                txn.put("a", "1"),
                txn.lock_keys(keys.to_vec()).no_wait().into_future(),
                async { drop(statement) }
            );
            first.and(put)?;
            assert_eq!(again.is_ok(), keys.len() == 1);
            sim.sleep(SECOND).await;
            assert!(lock_on(&sim, "k").is_some(), "{keys:?}");
            txn.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn rollback_waits_for_the_removal_of_earlier_locks() {
    for is_refused in [false, true] {
        calm(&["m"]).run(async move |sim| {
            let client = with_old(&sim, &[]).await?;
            let other = client.begin_pessimistic().await?;
            other.put("z", "1").await?;
            let txn = client.begin_pessimistic().await?;
            fail_once(&sim, "PessimisticRollback", Failure::Delay(SECOND));
            if is_refused {
                assert!(txn.lock_keys(["a", "z"]).no_wait().await.is_err());
            } else {
                let _statement = txn.fair_locking()?;
                txn.lock_keys(["a"]).await?;
            }
            sim.sleep(SECOND / 10).await;
            txn.rollback().await?;
            assert!(lock_on(&sim, "a").is_none(), "{is_refused}");
            Ok(())
        });
    }
}
