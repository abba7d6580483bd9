//! Snapshot isolation: what concurrent transactions see and write, and what one sees of itself.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{try_join, try_join_all};
use tikv_core::{Error, Result, Timestamp, TransactionClient, TransactionOptions};
use tikv_mock::sim::{SeededRun, Simulation};

use crate::{calm, two_phase};

/// A cluster without faults, whose random latencies interleave the transactions.
fn uneven() -> SeededRun {
    Simulation::seed(1).start_without_faults()
}

/// Writes the key until no conflict prevents it. Returns the start and commit timestamps.
async fn set_with_retry(
    client: &TransactionClient,
    options: &TransactionOptions,
    value: String,
) -> Result<(Timestamp, Timestamp)> {
    loop {
        let txn = client.begin_with(options.clone()).await?;
        let start_ts = txn.start_timestamp();
        txn.put("k", value.clone()).await?;
        match txn.commit().await {
            Ok(committed) => return Ok((start_ts, committed.commit_ts.expect("it has written"))),
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
}

/// The lifetimes of transactions that have written the same key do not overlap.
// client-go: testIsolationSuite/TestWriteWriteConflict
#[test]
fn write_write_conflict() {
    uneven().run(async |sim| {
        let client = sim.client().await?;
        let writer = async |_| {
            let mut writes = Vec::new();
            // client-go writes 50 times, which takes seconds.
            for _ in 0..8 {
                writes.push(set_with_retry(&client, &two_phase(), "v".into()).await?);
            }
            Ok::<_, Error>(writes)
        };
        let mut writes = try_join_all((0..10).map(writer)).await?.concat();
        writes.sort();
        assert_eq!(writes.len(), 80);
        for pair in writes.windows(2) {
            assert!(pair[0].1 < pair[1].0, "{pair:?}");
        }
        Ok(())
    });
}

/// Each read returns the last value that was committed before its transaction began.
// client-go: testIsolationSuite/TestReadWriteConflict
#[test]
fn read_write_conflict() {
    for options in [
        two_phase(),
        two_phase().async_commit(true),
        two_phase().one_pc(true),
    ] {
        uneven().run(async |sim| {
            let client = sim.client().await?;
            set_with_retry(&client, &options, "0".into()).await?;
            let is_done = Cell::new(false);
            let writer = async {
                let mut commits = Vec::new();
                for number in 1..=10 {
                    commits.push(
                        set_with_retry(&client, &options, number.to_string())
                            .await?
                            .1,
                    );
                    sim.sleep(Duration::from_micros(10)).await;
                }
                is_done.set(true);
                Ok(commits)
            };
            let reader = async |_| {
                let mut reads = Vec::new();
                while !is_done.get() {
                    let txn = client.begin().await?;
                    reads.push((txn.start_timestamp(), txn.get("k").await?));
                }
                Ok::<_, Error>(reads)
            };
            let (commits, reads) = try_join(writer, try_join_all((0..10).map(reader))).await?;
            let reads = reads.concat();
            assert!(reads.iter().any(|read| read.1 != reads[0].1));
            for (start_ts, value) in reads {
                let visible = commits.partition_point(|commit_ts| *commit_ts <= start_ts);
                assert_eq!(value, Some(visible.to_string().into()), "at {start_ts}");
            }
            Ok(())
        });
    }
}

/// A batch read returns the transaction's own writes, and the snapshot's values of the other keys.
// client-go: TestBufferBatchGetter
#[test]
fn buffer_batch_getter() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut committed = Vec::new();
        for key in ["a", "b", "c", "d"] {
            let txn = client.begin_with(two_phase()).await?;
            txn.put(key, key).await?;
            let commit_ts = txn.commit().await?.commit_ts;
            committed.push(Some((key.into(), commit_ts)));
        }
        let txn = client.begin().await?;
        txn.put("a", "a1").await?;
        txn.delete("b").await?;
        let keys = ["a", "b", "c", "d", "e"];
        let mut expected = [Some(("a1".into(), None)), None, None, None, None];
        expected[2..4].clone_from_slice(&committed[2..]);
        assert_eq!(txn.batch_get_with_commit_ts(keys).await?, expected);
        let values = expected.map(|found| found.map(|(value, _)| value));
        assert_eq!(txn.batch_get(keys).await?, values);
        Ok(())
    });
}
