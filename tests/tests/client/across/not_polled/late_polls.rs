//! The time at which a future is polled is not taken for the time of its response.

use tikv_core::{ReplicaRead, TransactionClient};
use tikv_tests::searches::contention::data_centre;

use super::*;
use crate::txn::gc::safe_point::collect_garbage;

#[test]
fn a_transaction_whose_begin_was_polled_late_notices_that_gc_has_passed_it() {
    for has_earlier_timestamp in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let other = client_with(&sim, |_| {}).await?;
            other.put("k", "old").await?;
            if has_earlier_timestamp {
                client.current_timestamp().await?;
            }
            let begun = begin(client.begin()).await;
            sim.sleep(SECOND).await;
            other.delete("k").await?;
            sim.sleep(300 * SECOND).await;
            collect_garbage(&sim, other.current_timestamp().await?);

            let txn = begun.await?;
            let read = txn.get("k").await;
            assert!(
                matches!(read, Err(Error::SnapshotTooOld { .. })),
                "{read:?}"
            );
            txn.put("k", "mine").await?;
            let committed = txn.commit().await;
            assert!(
                matches!(committed, Err(Error::SnapshotTooOld { .. })),
                "{committed:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn the_locks_of_a_transaction_whose_begin_was_polled_late_get_their_whole_ttl() {
    let modes = [
        crate::two_phase(),
        TransactionOptions::pessimistic()
            .one_pc(false)
            .async_commit(false),
        TransactionOptions::pipelined(),
    ];
    for options in modes {
        // In the last case, the previous timestamp was polled late too.
        for delays in [&[4][..], &[60], &[4, 60]] {
            calm(&[]).run(async |sim| {
                let client = client_with(&sim, |it| it.txn.lock_ttl = 3 * SECOND).await?;
                let mut txn = client.begin_with(options.clone()).await?;
                for &seconds in delays {
                    let begun = begin(client.begin_with(options.clone())).await;
                    sim.sleep(seconds * SECOND).await;
                    txn = begun.await?;
                }
                fail(&sim, "Commit", Failure::Delay(SECOND));
                txn.put("k", "1").await?;
                txn.flush().await?;
                let commit = run_for(&sim, SECOND / 2, txn.commit()).await;

                let lock = client.locks().scan(..).into_vec().await?.remove(0);
                let expires_ms = lock.held_by().physical_ms() + lock.ttl().as_millis() as u64;
                let now_ms = sim.with_cluster(|_, now_ms| now_ms);
                assert!(expires_ms >= now_ms + 2_000, "{delays:?} {options:?}");
                Ok(commit.await.map(drop)?)
            });
        }
    }
}

#[test]
fn a_timestamp_that_was_polled_late_does_not_make_other_calls_read_old_data() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        other.put("k", "old").await?;
        sim.sleep(10 * SECOND).await;
        client.current_timestamp().await?;
        let late = begin(client.current_timestamp()).await;
        sim.sleep(SECOND).await;
        let written_at = other.put("k", "new").await?.commit_ts;
        sim.sleep(60 * SECOND).await;
        late.await?;

        let recent = client.oracle().low_resolution().await?;
        assert!(Some(recent) > written_at);
        Ok(())
    });
}

#[test]
fn reads_that_are_polled_late_do_not_make_their_store_slow() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let snapshot = async || {
            let snapshot = client.snapshot().await?;
            Ok::<_, Error>(snapshot.with_replica_read(ReplicaRead::PreferLeader))
        };
        for _ in 0..40 {
            snapshot().await?.batch_get(["k", "z"]).await?;
            sim.sleep(SECOND).await;
        }

        let snapshot = snapshot().await?;
        let reads = stream::iter(0..400).map(|row| snapshot.get(format!("k{row}")));
        let mut rows = pin!(reads.buffered(8));
        while let Some(row) = rows.next().await {
            row?;
            sim.sleep(ms(50)).await;
        }
        let stores = client.regions().stores().await?;
        assert!(stores.iter().all(|store| !store.is_slow), "{stores:?}");
        Ok(())
    });
}

#[test]
fn a_barrier_that_was_polled_late_is_renewed_in_time() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let at = client.current_timestamp().await?;
        let gc = client.gc();
        let set = begin(gc.barrier("backup", at, 600 * SECOND)).await;
        sim.sleep(190 * SECOND).await;
        let barrier = set.await?;
        sim.sleep(190 * SECOND).await;
        barrier.leave();
        let ttl = gc.status().await?.barriers[0].ttl;
        assert!(ttl >= Some(599 * SECOND), "{ttl:?}");
        Ok(())
    });
}

/// Fetches a timestamp, and polls the call only after `delay`.
async fn fetch_timestamp_late(
    sim: &Sim,
    client: &TransactionClient,
    delay: Duration,
) -> Result<()> {
    let call = begin(client.current_timestamp()).await;
    sim.sleep(delay).await;
    call.await.map(drop)
}

#[test]
fn only_a_late_first_timestamp_makes_a_stale_snapshot_older() {
    for (first_delay, expected_age) in [(ms(50), 400 * SECOND), (8 * SECOND, 408 * SECOND)] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let other = client_with(&sim, |_| {}).await?;
            fetch_timestamp_late(&sim, &client, first_delay).await?;
            fetch_timestamp_late(&sim, &client, 300 * SECOND).await?;
            // A younger snapshot would need a new timestamp.
            let stale = client.stale_snapshot(400 * SECOND).await?;
            let now = other.current_timestamp().await?;
            let age = ms(now.physical_ms() - stale.timestamp().physical_ms());
            assert!(age.abs_diff(expected_age) <= ms(150), "{age:?}");
            Ok(())
        });
    }
}

#[test]
fn a_late_timestamp_does_not_hide_the_age_of_a_transaction() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.max_age = 20 * SECOND).await?;
        // This commit gets no timestamp, so it checks an estimate of its age.
        let options = TransactionOptions::optimistic().causal_consistency(true);
        let txn = client.begin_with(options).await?;
        txn.put("k", "v").await?;
        fetch_timestamp_late(&sim, &client, 100 * SECOND).await?;
        let committed = txn.commit().await;
        assert!(
            matches!(committed, Err(Error::TransactionTooOld { .. })),
            "{committed:?}"
        );
        Ok(())
    });
}
