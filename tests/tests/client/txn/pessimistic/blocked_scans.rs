//! Scans at the locks of other transactions, and after a dropped call.

use std::time::Duration;

use futures_util::StreamExt;
use tikv_core::{Error, TransactionOptions};
use tikv_mock::Failure;

use crate::{SECOND, WAY, calm, fail_once, rows, with_old};

#[test]
fn skip_locked_waits_for_an_async_commit_that_has_returned_between_its_calls() {
    for (delay, expected) in [(SECOND / 20, ("b", "new")), (SECOND, ("c", "old"))] {
        calm(&[]).run(async move |sim| {
            let client = with_old(&sim, &["a", "b", "c"]).await?;
            let txn = client.begin_pessimistic().await?;
            let mut scan = txn.scan_for_update(..).skip_locked();
            scan.try_next().await?;
            fail_once(&sim, "Commit", Failure::Delay(delay));
            let options = TransactionOptions::optimistic().one_pc(false);
            let other = client.begin_with(options).await?;
            other.put("b", "new").await?;
            other.commit().await?;
            assert_eq!(Vec::from_iter(scan.try_next().await?), rows(&[expected]));
            Ok(())
        });
    }
}

#[test]
fn skip_locked_with_fail_on_locks_ignores_locks_beyond_its_limit() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["a", "b"]).await?;
        sim.cluster().leave_lock("b", 60 * SECOND);
        let options = TransactionOptions::pessimistic().fail_on_locks(true);
        let txn = client.begin_with(options).await?;
        let scan = txn.scan_for_update(..).skip_locked().limit(1);
        assert_eq!(scan.into_vec().await?, rows(&[("a", "old")]));
        Ok(())
    });
}

#[test]
fn a_pending_stream_does_not_keep_the_deadline_of_transact() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["a"]).await?.with_timeout(SECOND);
        client.get("a").await?;
        fail_once(&sim, "Scan", Failure::Delay(2 * SECOND));
        let body = client.transact(async |txn| {
            txn.set_timeout(10 * SECOND);
            let mut scan = txn.scan(..);
            assert!(sim.within(SECOND / 10, scan.next()).await.is_none());
            Ok::<_, Error>(scan)
        });
        let mut scan = body.await?;
        sim.sleep(5 * SECOND).await;
        assert_eq!(scan.next().await.unwrap()?.value(), "old");
        Ok(())
    });
}

#[test]
fn a_timeout_names_the_lock_that_blocked_the_request_of_a_dropped_call() {
    for gap in [Duration::ZERO, WAY] {
        calm(&[]).run(async move |sim| {
            let client = with_old(&sim, &["a"]).await?.with_timeout(SECOND);
            sim.cluster().leave_lock("a", 60 * SECOND);
            let mut scan = client.snapshot().await?.scan(..);
            assert!(sim.cancel_after(0, scan.next_page()).await.is_none());
            sim.sleep(gap).await;
            let error = scan.next_page().await.unwrap_err();
            assert!(error.to_string().contains("is locked"), "{error}");
            Ok(())
        });
    }
}
