//! The cache and the totals of a pipelined transaction's flushed writes.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;

use crate::{Requests, WAY, calm, client_with, fail_for_key, fail_once};

async fn begin(client: &TransactionClient) -> Result<Transaction> {
    client.begin_with(TransactionOptions::pipelined()).await
}

fn value(text: &str) -> Option<Bytes> {
    Some(text.to_owned().into())
}

/// Reads a key. Also returns the number of requests that this takes.
async fn get(seen: &Requests, txn: &Transaction, key: &str) -> Result<(Option<Bytes>, usize)> {
    let count = || seen.count_any(&["BufferBatchGet", "Get"]);
    let before = count();
    Ok((txn.get(key).await?, count() - before))
}

/// (client-go: TestPipelinedPrefetch)
#[test]
fn pipelined_prefetch() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = begin(&client).await?;
        let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        txn.batch_put(keys.iter().map(|key| (key.clone(), key.clone())))
            .await?;
        txn.flush().await?;
        for key in keys.iter().step_by(2) {
            assert_eq!(txn.batch_get([key.as_str()]).await?, [value(key)]);
        }
        for (number, key) in keys.iter().enumerate() {
            assert_eq!(get(&seen, &txn, key).await?, (value(key), number % 2));
        }
        txn.flush().await?;
        for key in keys.iter().step_by(2) {
            assert_eq!(get(&seen, &txn, key).await?, (value(key), 1));
        }
        txn.commit().await?;
        sim.sleep(Duration::from_secs(1)).await;

        let txn = begin(&client).await?;
        txn.put("100", "100").await?;
        let expected = [("99", value("99")), ("100", value("100")), ("101", None)];
        let found = txn.batch_get(["99", "100", "101"]).await?;
        assert_eq!(found, expected.clone().map(|(_, value)| value));
        for (key, expected) in expected {
            assert_eq!(get(&seen, &txn, key).await?, (expected, 0));
        }
        txn.delete("99").await?;
        txn.flush().await?;
        assert_eq!(txn.batch_get(["99"]).await?, [None]);
        assert_eq!(get(&seen, &txn, "99").await?, (None, 0));
        txn.rollback().await?;

        let txn = begin(&client).await?;
        assert_eq!(txn.batch_get(["99"]).await?, [value("99")]);
        assert_eq!(get(&seen, &txn, "99").await?, (value("99"), 0));
        txn.rollback().await?;
        Ok(())
    });
}

/// (client-go: TestMemBufferBatchGetCache)
#[test]
fn mem_buffer_batch_get_cache() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let txn = begin(&sim.client().await?).await?;
        // With "k9", all keys are in the flushed range, where only a store or the cache knows them.
        txn.batch_put([("k1", "v11"), ("k9", "v91")]).await?;
        txn.flush().await?;
        txn.put("k2", "v21").await?;
        fail_once(&sim, "Flush", Failure::Delay(Duration::from_secs(1)));
        let flushing = txn.clone();
        let flush = sim.spawn(async move { flushing.flush().await });
        sim.sleep(WAY).await;
        assert_eq!(get(&seen, &txn, "k1").await?, (value("v11"), 1));
        assert_eq!(get(&seen, &txn, "k2").await?, (value("v21"), 0));
        let found = txn.batch_get(["k1", "k2"]).await?;
        assert_eq!(found, [value("v11"), value("v21")]);
        flush.await?;
        assert_eq!(get(&seen, &txn, "k1").await?, (value("v11"), 0));
        assert_eq!(get(&seen, &txn, "k2").await?, (value("v21"), 0));
        // The flushed write, the primary lock and the stored value.
        assert_eq!(get(&seen, &txn, "k3").await?, (None, 3));
        assert_eq!(txn.batch_get(["k3"]).await?, [None]);
        assert_eq!(get(&seen, &txn, "k3").await?, (None, 0));

        txn.batch_delete(["k1", "k3"]).await?;
        txn.put("k2", "v22").await?;
        txn.flush().await?;
        assert_eq!(get(&seen, &txn, "k2").await?, (value("v22"), 1));
        let (keys, expected) = (["k1", "k2", "k3", "k4"], [None, value("v22"), None, None]);
        assert_eq!(txn.batch_get(keys).await?, expected);
        for (key, expected) in keys.into_iter().zip(expected) {
            assert_eq!(get(&seen, &txn, key).await?, (expected, 0));
        }
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn a_batch_get_that_overlaps_a_flush_is_not_cached() {
    calm(&["m"]).run(async |sim| {
        let txn = begin(&sim.client().await?).await?;
        txn.batch_put([("a", "old"), ("z", "old")]).await?;
        txn.flush().await?;
        let delay = Failure::Delay(Duration::from_secs(1));
        fail_for_key(&sim, "BufferBatchGet", "z", delay);
        let reading = txn.clone();
        let read = sim.spawn(async move { reading.batch_get(["a", "z"]).await });
        sim.sleep(10 * WAY).await;
        txn.put("a", "new").await?;
        txn.flush().await?;
        assert_eq!(read.await?, [value("old"), value("old")]);
        assert_eq!(txn.get("a").await?, value("new"));
        txn.rollback().await?;
        Ok(())
    });
}

/// (client-go: TestPipelinedFlushSize)
#[test]
fn pipelined_flush_size() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| {
            (config.txn.flush_min_keys, config.txn.flush_min_bytes) = (20, 1);
        });
        let txn = begin(&client.await?).await?;
        let mut size = 0;
        for number in 0..40_u64 {
            let key = number.to_string();
            size += key.len() as u64 + 100;
            txn.put(key, [0; 100]).await?;
            assert_eq!((txn.key_count(), txn.size()), (number + 1, size));
        }
        // The first half was flushed automatically.
        assert_eq!(txn.buffer().len(), 20);
        txn.flush().await?;
        assert_eq!(txn.buffer().len(), 0);
        assert_eq!(txn.buffer().size(), 0);
        assert_eq!((txn.key_count(), txn.size()), (40, size));
        txn.rollback().await?;
        Ok(())
    });
}
