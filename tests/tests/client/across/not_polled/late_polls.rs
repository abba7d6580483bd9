//! A timestamp that is polled long after PD has granted it does not seem new.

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
