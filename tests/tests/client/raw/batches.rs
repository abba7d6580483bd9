//! Batches of which one part fails.

use std::time::Duration;

use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::region::errors::entry_too_large;

use super::calm_raw;

/// The part that is under way may be applied when the caller has written something else.
#[test]
fn an_atomic_batch_is_undetermined_if_it_fails_while_a_part_is_in_flight() {
    calm_raw(&["b"]).run(async |sim| {
        let plain = sim.raw_client().await?;
        let atomic = plain.with_atomic();
        plain.batch_get(["a", "b"]).await?;
        for (raw, is_slow, is_undetermined) in [
            (&atomic, true, true),
            (&atomic, false, false),
            (&plain, true, false),
        ] {
            sim.with_cluster(|cluster, now_ms| {
                let [first, second] = [b"a", b"b"].map(|key| {
                    let region = cluster.regions().find(key);
                    region.expect("regions leave no gap").meta.id
                });
                cluster.transfer_leader(now_ms, first, 1);
                cluster.transfer_leader(now_ms, second, 2);
                cluster.inject_region_error(InjectedError {
                    region: Some(first),
                    command: Some("RawBatchPut"),
                    ..InjectedError::once(entry_too_large(first, 9 << 20))
                });
            });
            plain.batch_get(["a", "b"]).await?;
            let more = if is_slow { 1_000 } else { 0 };
            sim.delay_replies(2, Duration::from_millis(more));
            sim.delay_replies(1, Duration::from_millis(10));
            let failed = raw.batch_put([("a", "1"), ("b", "2")]).await;
            let error = failed.expect_err("one part is refused");
            assert_eq!(error.is_undetermined(), is_undetermined, "{error}");
            sim.delay_replies(2, Duration::ZERO);
        }
        Ok(())
    });
}

/// In a keyspace, a deletion writes a tombstone under a longer key.
#[tokio::test(start_paused = true)]
async fn a_large_batch_of_short_keys_fits_into_a_raft_entry() {
    let cluster = tikv_mock::Cluster::builder().keyspace("shop").start();
    let raw = cluster.raw_client().await.unwrap();
    let requests = crate::Requests::record(&cluster);
    let keys = (0..230_000_u32).map(|id| id.to_be_bytes().to_vec());
    raw.with_large_batches().batch_delete(keys).await.unwrap();
    assert_eq!(requests.count("RawBatchDelete"), 2);
}
