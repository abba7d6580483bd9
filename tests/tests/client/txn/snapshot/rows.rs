//! Gets, batches and scans of committed rows, in regions that split.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::Command;
use tikv_core::{ErrorKind, Isolation, KeyRange, KvPair, Priority, Result, TransactionClient};
use tikv_proto::kvrpcpb::CommandPri;

use crate::txn::resolver::abandoned_locks::{prewrite, send};
use crate::{Requests, calm, client_with, keep_busy, lock_on, split_at, two_phase, writing};

fn key(n: usize) -> String {
    format!("key{n:08}")
}

fn rows(count: usize) -> Vec<KvPair> {
    let row = |n| KvPair::new(key(n), n.to_string());
    (0..count).map(row).collect()
}

async fn put_rows(client: &TransactionClient, count: usize) -> Result<()> {
    let txn = client.begin().await?;
    txn.batch_put((0..count).map(|n| (key(n), n.to_string())))
        .await?;
    txn.commit().await.map(drop)
}

async fn delete_rows(client: &TransactionClient, count: usize) -> Result<()> {
    let txn = client.begin().await?;
    txn.batch_delete((0..count).map(key)).await?;
    txn.commit().await?;
    assert_eq!(client.snapshot().await?.scan(..).count().await?, 0);
    Ok(())
}

/// Reads all rows and these missing keys in one batch, which must agree with a scan.
fn batch_get_agrees_with_scan(missing: &[&str]) {
    calm(&["key00000050"]).run(async |sim| {
        let client = sim.client().await?;
        for count in [1, 100, 191] {
            put_rows(&client, count).await?;
            let txn = client.begin().await?;
            let missing_keys = missing.iter().map(|key| key.to_string());
            let keys = (0..count).map(key).chain(missing_keys);
            let found = txn.snapshot().batch_get(keys).await?;
            let scanned = txn.scan(..).into_vec().await?;
            assert_eq!(scanned, rows(count));
            let values = scanned.iter().map(|row| Some(row.value().clone()));
            let expected: Vec<_> = values.chain(missing.iter().map(|_| None)).collect();
            assert_eq!(found, expected);
            txn.commit().await?;
            delete_rows(&client, count).await?;
        }
        Ok(())
    });
}

/// (client-go: TestBatchGet)
#[test]
fn batch_get() {
    batch_get_agrees_with_scan(&[]);
}

/// (client-go: TestBatchGetNotExist)
#[test]
fn batch_get_not_exist() {
    batch_get_agrees_with_scan(&["noSuchKey"]);
}

/// Scans of less than a page, of one, of a row more, and of three. (client-go: TestScan)
#[test]
fn scan() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for (count, border) in [(1, None), (256, Some(123)), (257, None), (768, Some(456))] {
            put_rows(&client, count).await?;
            if let Some(border) = border {
                sim.cluster().split_at(key(border));
            }
            let (txn, all) = (client.begin().await?, rows(count));
            assert_eq!(txn.get(key(0)).await?, Some("0".into()));
            for (range, expected) in [
                (KeyRange::from("key"..), &all[..]),
                (KeyRange::from(key(0)..key(count / 2)), &all[..count / 2]),
            ] {
                let keys = txn.scan(range.clone()).keys_only().into_vec().await?;
                assert!(
                    keys.iter()
                        .map(KvPair::key)
                        .eq(expected.iter().map(KvPair::key))
                );
                assert_eq!(txn.scan(range).into_vec().await?, expected);
            }

            let start_ts = client.current_timestamp().await?;
            send(&client, prewrite(start_ts, "key00000000", &[key(0)])).await?;
            let (committed, sent) = (client.begin().await?, Requests::record(&sim));
            committed.set_isolation(Isolation::ReadCommitted);
            assert_eq!(committed.scan("key"..).into_vec().await?, all);
            let is_scan = |command: &Command| matches!(command, Command::Scan(_));
            assert!(sent.take_at_stores().iter().all(is_scan), "no lock was met");
            assert_eq!(client.locks().resolve(..).roll_back_open().await?, 1);
        }
        Ok(())
    });
}

/// (client-go: testScanMockSuite/TestReverseScan)
#[test]
fn reverse_scan() {
    calm(&["d", "s"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.batch_put((b'a'..=b'z').map(|letter| ([letter], [letter])))
            .await?;
        txn.commit().await?;
        let txn = client.begin().await?;
        for (range, last) in [(KeyRange::from(.."z"), b'y'), (("a".."i").into(), b'h')] {
            let found = txn.scan(range).reverse().page_size(10).into_vec().await?;
            let expected = (b'a'..=last).rev().map(|it| KvPair::new([it], [it]));
            assert_eq!(found, expected.collect::<Vec<_>>());
        }
        Ok(())
    });
}

/// The keys of a batch are grouped for a region that has been split.
/// (client-go: TestSplitBatchGet)
#[test]
fn split_batch_get() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().locate("a").await?;
        let (txn, sent) = (client.begin().await?, Requests::record(&sim));
        split_at(&sim, &["b"]);
        assert_eq!(txn.batch_get(["a", "b", "c"]).await?, [None, None, None]);
        let batches = sent
            .take_at_stores()
            .into_iter()
            .map(|command| match command {
                Command::BatchGet(get) => get.keys.concat(),
                other => panic!("{other:?}"),
            });
        let mut batches: Vec<_> = batches.collect();
        batches[1..].sort();
        assert_eq!(batches, [&b"abc"[..], b"a", b"bc"]);
        Ok(())
    });
}

/// A batch after a known split, after an unknown one, past a lock, and with a region that fails.
/// (client-go: TestBatchGetUsingAsyncAPI)
#[test]
fn batch_get_using_async_api() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(5));
        writing(&client, &["a", "c"]).await?.commit().await?;
        let read = async || client.snapshot().await?.batch_get(["a", "b", "c"]).await;
        let expected = [Some(Bytes::from("1")), None, Some("1".into())];
        let regions = client.regions();
        assert_eq!(regions.locate("b").await?.range, KeyRange::all());
        sim.cluster().split_at("b");
        regions.reload(..).await?;
        assert_eq!(read().await?, expected);

        assert_eq!(regions.locate("b").await?.range, KeyRange::from("b"..));
        sim.cluster().split_at("c");
        assert_eq!(read().await?, expected);

        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, "a", &["a"])).await?;
        assert_eq!(read().await?, expected);

        keep_busy(&sim, "b", "BatchGet", u32::MAX);
        assert!(read().await.is_err_and(|error| error.is_temporary()));
        Ok(())
    });
}

/// (client-go: TestSingleKey)
#[test]
fn single_key() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.put("key", "value").await?;
        txn.lock_keys(["key"]).await?;
        txn.commit().await?;
        assert_eq!(
            client.begin().await?.get("key").await?,
            Some("value".into())
        );
        let txn = client.begin().await?;
        txn.delete("key").await?;
        txn.commit().await?;
        assert_eq!(client.begin().await?.get("key").await?, None);
        Ok(())
    });
}

/// (client-go: TestMultiKeys)
#[test]
fn multi_keys() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put_rows(&client, 100).await?;
        let txn = client.begin().await?;
        for n in 0..100 {
            assert_eq!(txn.get(key(n)).await?, Some(n.to_string().into()));
        }
        delete_rows(&client, 100).await?;
        Ok(())
    });
}

/// A missing key is `None`, where client-go has an error. (client-go: TestNotExist)
#[test]
fn not_exist() {
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin().await?;
        assert_eq!(txn.get("noSuchKey").await?, None);
        Ok(())
    });
}

/// A value above the limit is refused, and the transaction can still commit.
/// (client-go: TestLargeRequest)
#[test]
fn large_request() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.max_entry_bytes = 1 << 20).await?;
        let txn = client.begin().await?;
        let error = txn.put("key", vec![0_u8; 9 << 20]).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
        assert!(!error.is_retryable());
        assert_eq!(txn.commit().await?.commit_ts, None);
        assert_eq!(lock_on(&sim, "key"), None);
        Ok(())
    });
}

/// Each request has the priority that its transaction had then. (client-go: TestRequestPriority)
#[test]
fn request_priority() {
    calm(&[]).run(async |sim| {
        let (client, sent) = (sim.client().await?, Requests::record(&sim));
        let priorities = || -> Vec<CommandPri> {
            let contexts = sent
                .take_at_stores()
                .into_iter()
                .map(|command| match command {
                    Command::Prewrite(it) => it.context,
                    Command::Commit(it) => it.context,
                    Command::Get(it) => it.context,
                    Command::Scan(it) => it.context,
                    other => panic!("{other:?}"),
                });
            contexts.flatten().map(|it| it.priority()).collect()
        };
        let txn = client.begin_with(two_phase()).await?;
        txn.set_priority(Priority::High);
        txn.batch_put([("a", "1"), ("b", "1")]).await?;
        txn.commit().await?;
        assert_eq!(priorities(), [CommandPri::High; 2]);

        let txn = client.begin().await?;
        for (priority, expected) in [
            (Priority::Low, CommandPri::Low),
            (Priority::Normal, CommandPri::Normal),
        ] {
            txn.set_priority(priority);
            assert_eq!(txn.get("a").await?, Some("1".into()));
            assert_eq!(priorities(), [expected]);
            txn.snapshot().evict(["a"]);
        }
        txn.set_priority(Priority::High);
        assert_eq!(txn.scan("a"..).into_vec().await?.len(), 2);
        assert_eq!(priorities(), [CommandPri::High]);
        Ok(())
    });
}

/// Reads of committed rows pass a lock without a question about it. (client-go: TestRCRead)
#[test]
fn rc_read_of_many_rows() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for count in [1, 100, 191] {
            put_rows(&client, count).await?;
            let start_ts = client.current_timestamp().await?;
            send(&client, prewrite(start_ts, "key00000000", &[key(0)])).await?;
            let (txn, sent) = (client.begin().await?, Requests::record(&sim));
            txn.set_isolation(Isolation::ReadCommitted);
            assert_eq!(txn.get(key(0)).await?, Some("0".into()));
            let values: Vec<_> = (0..count)
                .map(|n| Some(Bytes::from(n.to_string())))
                .collect();
            assert_eq!(txn.batch_get((0..count).map(key)).await?, values);
            let is_read = |it: &Command| matches!(it, Command::Get(_) | Command::BatchGet(_));
            assert!(sent.take_at_stores().iter().all(is_read), "no lock was met");
            assert_eq!(client.locks().resolve(..).roll_back_open().await?, 1);
            delete_rows(&client, count).await?;
        }
        Ok(())
    });
}

#[test]
fn a_scan_that_is_reversed_after_a_row_returns_the_rest_in_descending_order() {
    for page_size in [1, 2, 100] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let txn = client.begin().await?;
            txn.batch_put((0..5).map(|n| (key(n), "v"))).await?;
            txn.commit().await?;
            let snapshot = client.snapshot().await?;
            let mut scan = snapshot.scan(..).page_size(page_size).prefetch(1);
            scan.try_next().await?;

            let rows = scan.reverse().into_vec().await?;
            assert_eq!(rows, [4, 3, 2, 1].map(|n| KvPair::new(key(n), "v")));
            Ok(())
        });
    }
}
