//! The queues of a transaction, and the latches of its client.

use std::num::NonZeroUsize;

use super::*;

#[test]
fn the_body_of_a_loop_over_buffered_lock_calls_can_write() {
    // 200 calls are more than may run together.
    for (width, is_in_statement) in [(3, false), (8, true), (200, false)] {
        calm(&["m"]).run(async |sim| {
            let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
            let statement = is_in_statement.then(|| txn.fair_locking()).transpose()?;
            let reads = stream::iter(0..width + 20).map(|n| txn.get_for_update(format!("row/{n}")));
            let mut rows = reads.buffered(width).enumerate();
            while let Some((n, row)) = promptly(&sim, rows.next()).await {
                assert_eq!(row?, None);
                promptly(&sim, txn.put(format!("copy/{n}"), "1")).await?;
            }
            drop(rows);
            if let Some(statement) = statement {
                statement.finish().await?;
            }
            Ok(txn.commit().await.map(drop)?)
        });
    }
}

#[test]
fn a_commit_and_a_rollback_pass_queued_lock_calls() {
    for commits in [true, false] {
        calm(&[]).run(async |sim| {
            let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
            let first = begin(txn.lock_keys(["a"])).await;
            let second = begin(txn.lock_keys(["b"])).await;
            if commits {
                promptly(&sim, txn.clone().commit()).await?;
            } else {
                promptly(&sim, txn.clone().rollback()).await?;
            }
            sim.sleep(SECOND).await;
            assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
            for call in [first, second] {
                assert!(matches!(call.await, Ok(_) | Err(Error::TransactionEnded)));
            }
            Ok(())
        });
    }
}

#[test]
fn a_lock_call_that_waits_for_pd_passes_its_permit_on() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let txn = client.begin_pessimistic().await?;
        // This client has to ask PD whether the timestamp has been reached.
        let at = client_with(&sim, |_| {}).await?.current_timestamp().await?;
        let call = begin(txn.lock_keys(["a"]).for_update_ts(at)).await;
        promptly(&sim, txn.put("b", "1")).await?;
        Ok(call.await.map(drop)?)
    });
}

#[test]
fn the_end_of_an_attempt_delays_no_lock_call() {
    calm(&[]).run(async |sim| {
        let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        let retry = begin(statement.retry()).await;
        promptly(&sim, txn.lock_keys(["a"])).await?;
        retry.await?;

        let _running = begin(txn.lock_keys(["b"])).await;
        let finish = begin(statement.finish()).await;
        promptly(&sim, txn.put("c", "1")).await?;
        // The first statement has ended, so dropping its call must not cancel the second one.
        let second = txn.fair_locking()?;
        txn.lock_keys(["d"]).await?;
        drop(finish);
        sim.sleep(SECOND).await;
        assert!(second.has_locked("d"));
        Ok(())
    });
}

#[test]
fn a_commit_that_waits_for_a_lock_call_or_a_flush_goes_on() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put("a", "1").await?;
            let _running = begin(async {
                txn.flush().await?;
                txn.lock_keys(["b"]).await
            })
            .await;
            let commit = begin(txn.clone().commit()).await;
            sim.sleep(SECOND).await;
            assert_eq!(sim.cluster().get("a"), Some("1".into()));
            Ok(commit.await.map(drop)?)
        });
    }
}

#[test]
fn a_wait_for_a_flush_delays_no_later_flush() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        let _flush = begin(txn.flush()).await;
        txn.put("b", "1").await?;
        promptly(&sim, txn.flush()).await?;
        Ok(promptly(&sim, txn.clone().commit()).await.map(drop)?)
    });
}

#[test]
fn a_commit_that_waits_for_a_latch_keeps_no_latch() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.txn.local_latches = NonZeroUsize::new(100)).await?;
        let first = crate::writing(&client, &["b"]).await?;
        let second = crate::writing(&client, &["a", "b"]).await?;
        let first = begin(first.commit()).await;
        let second = begin(second.commit()).await;
        promptly(&sim, client.batch_put([("a", "2"), ("b", "2")])).await?;
        first.await?;
        assert!(second.await.is_err_and(|error| error.is_conflict()));
        Ok(())
    });
}
