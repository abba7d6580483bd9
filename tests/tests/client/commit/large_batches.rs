//! No batch of a commit is too large for an entry of a store's Raft log.

use tikv_core::TransactionOptions;

use crate::{Requests, SECOND, calm, client_with};

#[test]
fn a_long_primary_key_and_many_short_keys_commit_in_each_mode() {
    for options in [
        TransactionOptions::optimistic(),
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        calm(&[]).server_version("8.5.7").run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let txn = client.begin_with(options.clone()).await?;
            let short_keys = (0..2_500).map(|row| format!("k{row:04}"));
            let keys = ["a".repeat(6_000)].into_iter().chain(short_keys);
            txn.batch_put(keys.map(|key| (key, "v"))).await?;
            txn.commit().await?;
            assert_eq!(client.snapshot().await?.scan(..).count().await?, 2_501);
            Ok(())
        });
    }
}

#[test]
fn the_values_that_a_commit_copies_from_its_locks_count_for_its_batches() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.txn.commit_batch_bytes = 1 << 20).await?;
        let requests = Requests::record(&sim);
        // The keys fit into one batch. Their commit records have 9 MB.
        let pairs = (0..32_000).map(|row| (format!("{row:04x}"), vec![7; 250]));
        client.batch_put(pairs).await?;
        sim.sleep(SECOND).await;
        sim.cluster().assert_no_locks();
        assert_eq!(requests.count("Commit"), 2);
        Ok(())
    });
}
