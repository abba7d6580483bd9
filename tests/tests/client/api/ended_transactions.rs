//! Objects that outlive their transaction, or the call that made them.

use std::future::pending;
use std::sync::Mutex;

use futures_util::FutureExt;
use tikv_core::{Error, Result, Timestamp, Transaction, TransactionOptions};
use tikv_mock::Failure;

use crate::{SECOND, WAY, add_rule, calm, fail_once, lock_on, rows, with_old};

fn modes() -> [TransactionOptions; 2] {
    [
        TransactionOptions::optimistic(),
        TransactionOptions::pessimistic(),
    ]
}

#[test]
fn a_scan_returns_own_writes_after_its_transaction_ends_with_a_request_in_flight() {
    for commits in [false, true] {
        calm(&[]).run(async move |sim| {
            let txn = with_old(&sim, &["a", "b"])
                .await?
                .begin_pessimistic()
                .await?;
            txn.batch_put([("a", "new"), ("c", "new")]).await?;
            txn.delete("b").await?;
            fail_once(&sim, "PessimisticLock", Failure::Delay(5 * SECOND));
            txn.set_timeout(SECOND);
            txn.lock_keys(["x"]).await.unwrap_err();
            let scan = txn.scan("a".."d");
            match commits {
                true => drop(txn.commit().await?),
                false => drop(txn),
            }
            assert_eq!(scan.into_vec().await?, rows(&[("a", "new"), ("c", "new")]));
            Ok(())
        });
    }
}

#[test]
fn a_dropped_transact_ends_the_transaction_of_a_clone() {
    calm(&[]).run(async |sim| {
        let (client, kept) = (with_old(&sim, &[]).await?, Mutex::new(None));
        let call = client.transact_with(TransactionOptions::pessimistic(), async |txn| {
            txn.put("a", "1").await?;
            *kept.lock().unwrap() = Some(txn);
            pending::<Result<()>>().await
        });
        assert!(sim.within(SECOND, call).await.is_none());
        let txn: Transaction = kept.lock().unwrap().take().unwrap();
        assert_eq!(txn.put("a", "2").await, Err(Error::TransactionEnded));
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "a").is_none());
        Ok(())
    });
}

#[test]
fn a_locking_scan_returns_no_row_after_the_end() {
    for options in modes() {
        calm(&[]).run(async move |sim| {
            let txn = with_old(&sim, &["a", "b"])
                .await?
                .begin_with(options)
                .await?;
            let mut scan = txn.scan_for_update(..);
            assert!(scan.try_next().await?.is_some());
            txn.commit().await?;
            assert_eq!(scan.try_next().await, Err(Error::TransactionEnded));
            Ok(())
        });
    }
}

#[test]
fn the_buffer_takes_no_write_after_the_end() {
    for options in modes() {
        calm(&[]).run(async move |sim| {
            let txn = with_old(&sim, &[]).await?.begin_with(options).await?;
            txn.clone().commit().await?;
            assert_eq!(txn.buffer().put(b"a", b"1"), Err(Error::TransactionEnded));
            Ok(())
        });
    }
}

#[test]
fn a_statement_holds_no_lock_after_its_transaction_ends() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &[]).await?.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        assert!(txn.clone().rollback().now_or_never().is_none());
        assert!(!statement.has_locked("a"));
        assert_eq!(statement.finish().await, Err(Error::TransactionEnded));
        Ok(())
    });
}

#[test]
fn a_snapshot_sees_a_pipelined_commit_whole() {
    for is_taken_before in [false, true] {
        calm(&["m"]).run(async move |sim| {
            let client = with_old(&sim, &["a", "z"]).await?;
            let txn = client.begin_with(TransactionOptions::pipelined()).await?;
            txn.batch_put([("a", "new"), ("z", "new")]).await?;
            txn.flush().await?;
            let soon = Timestamp::new(txn.start_timestamp().physical_ms() + 1_000, 0);
            txn.set_read_timestamp(soon)?;
            let before = txn.snapshot();
            // The locks of secondary keys stay.
            let is_held_up = std::sync::Arc::new(Mutex::new(true));
            let holds = is_held_up.clone();
            add_rule(&sim, move |request| {
                let is_late = request.is("ResolveLock") && *holds.lock().unwrap();
                is_late.then_some(Failure::Delay(10 * SECOND))
            });
            txn.clone().commit().await?;
            sim.sleep(2 * SECOND).await;
            *is_held_up.lock().unwrap() = false;
            assert!(lock_on(&sim, "z").is_some());
            txn.set_read_timestamp(client.current_timestamp().await?)?;
            let snapshot = if is_taken_before {
                before
            } else {
                txn.snapshot()
            };
            assert_eq!(
                snapshot.scan(..).into_vec().await?,
                rows(&[("a", "new"), ("z", "new")])
            );
            assert_eq!(txn.get("a").await, Err(Error::TransactionEnded));
            Ok(())
        });
    }
}

#[test]
fn the_deadline_of_transact_does_not_apply_after_it_returns() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["a", "b", "c"]).await?.with_timeout(SECOND);
        let kept =
            client.transact(async |txn| Result::<_>::Ok((txn.snapshot(), txn.scan("b".."c"), txn)));
        let (snapshot, scan, txn) = kept.await?;
        sim.sleep(2 * SECOND).await;
        assert_eq!(snapshot.get("a").await?, Some("old".into()));
        assert_eq!(scan.into_vec().await?, rows(&[("b", "old")]));
        assert_eq!(txn.get("c").await?, Some("old".into()));
        // Each call still has the client's timeout.
        fail_once(&sim, "Get", Failure::Delay(SECOND + WAY));
        assert!(matches!(
            snapshot.get("d").await,
            Err(Error::DeadlineExceeded(_))
        ));
        Ok(())
    });
}

#[test]
fn an_optimistic_locking_scan_keeps_its_read_timestamp() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["a"]).await?;
        let txn = client.begin().await?;
        client.batch_put([("a", "new"), ("b", "new")]).await?;
        let scan = txn.scan_for_update(..);
        txn.set_read_timestamp(client.current_timestamp().await?)?;
        assert_eq!(scan.into_vec().await?, rows(&[("a", "old")]));
        Ok(())
    });
}
