//! Serializable commits, and `settle`.

use std::time::Duration;

use tikv_core::{Outcome, Result, Transaction, TransactionOptions};

use super::round_trips;
use crate::calm;

fn keys() -> impl Iterator<Item = String> {
    (0..100).map(|key| format!("{key:02}"))
}

/// The round trips of the commit with snapshot isolation and as a serializable one, on 100 rows in
/// ten regions.
fn of_commit(body: impl AsyncFn(&Transaction) -> Result<()>) -> [u128; 2] {
    [
        TransactionOptions::optimistic(),
        TransactionOptions::serializable(),
    ]
    .map(|options| {
        let mut trips = 0;
        calm(&["1", "2", "3", "4", "5", "6", "7", "8", "9"]).run(async |sim| {
            let client = sim.client().await?;
            client.batch_put(keys().map(|key| (key, "v"))).await?;
            sim.sleep(Duration::from_secs(1)).await;
            let txn = client.begin_with(options).await?;
            body(&txn).await?;
            let committed;
            (committed, trips) = round_trips(&sim, txn.commit()).await;
            committed?;
            Ok(())
        });
        trips
    })
}

#[test]
fn a_read_only_transaction_commits_without_a_request() {
    assert_eq!(
        of_commit(async |txn| txn.scan(..).count().await.map(drop)),
        [0, 0]
    );
}

#[test]
fn a_transaction_that_writes_every_key_it_has_read_commits_in_two_round_trips() {
    for count in [1, 100] {
        let trips = of_commit(async |txn| {
            txn.batch_get(keys().take(count)).await?;
            txn.get_for_update("00/locked").await?;
            txn.batch_delete(keys().take(count)).await
        });
        assert_eq!(trips, [2, 2], "{count} keys");
    }
}

#[test]
fn a_validated_commit_takes_four_round_trips() {
    for (gets, rows, writes) in [
        (1, 0, 1),
        (100, 0, 1),
        (0, 100, 1),
        (100, 50, 100),
        (0, 999, 1),
    ] {
        let trips = of_commit(async |txn| {
            txn.batch_get(keys().take(gets)).await?;
            txn.scan(..).limit(rows).into_vec().await?;
            txn.batch_put(keys().take(writes).map(|key| (key + "/new", "v")))
                .await
        });
        assert_eq!(trips, [2, 4], "{gets} gets, {rows} rows, {writes} writes");
    }
}

#[test]
fn settling_does_not_wait_for_a_lock_to_expire() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.gc().safe_point().await?;
        for is_committed in [true, false] {
            let txn = client.begin_pessimistic().await?;
            txn.put("k", "v").await?;
            let token = txn.commit_token()?.unwrap();
            let expected = match is_committed {
                true => (
                    Outcome::Committed(txn.clone().commit().await?.commit_ts.unwrap()),
                    1,
                ),
                false => (Outcome::NotCommitted, 2),
            };
            let (outcome, trips) = round_trips(&sim, client.settle(&token)).await;
            assert_eq!((outcome?, trips), expected);
        }
        Ok(())
    });
}
