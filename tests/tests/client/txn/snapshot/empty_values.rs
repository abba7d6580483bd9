//! An empty value is a value, in every read and write.

use bytes::Bytes;
use tikv_core::{Error, KvPair, Result, Transaction, TransactionOptions};

use crate::{calm, client_with, two_phase};

const EMPTY: Option<Bytes> = Some(Bytes::new());
const MODES: [fn() -> TransactionOptions; 3] = [
    TransactionOptions::optimistic,
    TransactionOptions::pessimistic,
    two_phase,
];

/// Checks that `k` is the only key, and has `value`. Twice: the second reads use the cache and the locks.
async fn assert_reads(txn: &Transaction, value: Option<Bytes>) -> Result<()> {
    let rows = Vec::from_iter(value.clone().map(|value| KvPair::new("k", value)));
    let both = [value.clone(), None];
    for _ in 0..2 {
        assert_eq!(txn.batch_get(["k", "x"]).await?, both);
        assert_eq!(txn.get("k").await?, value);
        assert_eq!(txn.key_exists("k").await?, value.is_some());
        assert_eq!(txn.scan(..).into_vec().await?, rows);
        assert_eq!(txn.scan(..).reverse().into_vec().await?, rows);
        assert_eq!(txn.scan(..).count().await?, rows.len() as u64);
        assert_eq!(txn.get_for_update("k").await?, value);
        assert_eq!(txn.batch_get_for_update(["k", "x"]).await?, both);
        assert_eq!(txn.scan_for_update(..).into_vec().await?, rows);
    }
    Ok(())
}

#[test]
fn a_committed_empty_value_is_found_by_every_read() {
    for options in MODES {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let put = async |txn: Transaction| txn.put("k", "").await;
            client.transact_with(options(), put).await?;
            assert_eq!(sim.cluster().get("k"), EMPTY);
            let snapshot = client.snapshot().await?;
            assert_eq!(snapshot.get("k").await?, EMPTY);
            assert_eq!(snapshot.batch_get(["k", "x"]).await?, [EMPTY, None]);

            let txn = client.begin_with(options()).await?;
            assert_reads(&txn, EMPTY).await?;
            txn.rollback().await?;
            let insert = async |txn: Transaction| txn.insert("k", "1").await;
            let inserted = client.transact_with(options(), insert).await;
            assert!(matches!(inserted, Err(Error::KeyExists { .. })));

            let txn = client.begin_pessimistic().await?;
            let free = txn.scan_for_update(..).skip_locked().into_vec().await?;
            assert_eq!(free, [KvPair::new("k", "")]);
            let locked = txn.lock_keys(["k"]).return_values().await?;
            assert_eq!(locked.into_value("k"), EMPTY);
            Ok(())
        });
    }
}

#[test]
fn own_empty_values_and_deletions_differ_across_savepoints() {
    for options in MODES {
        calm(&[]).run(async move |sim| {
            sim.cluster().put("k", "stored");
            let client = client_with(&sim, |_| {}).await?;
            let txn = client.begin_with(options()).await?;
            txn.batch_put([("k", "")]).await?;
            assert_reads(&txn, EMPTY).await?;
            let inserted = txn.insert("k", "1").await;
            assert!(matches!(inserted, Err(Error::KeyExists { .. })));
            let empty = txn.savepoint();
            txn.delete("k").await?;
            assert_reads(&txn, None).await?;
            let deleted = txn.savepoint();
            txn.insert("k", "").await?;
            assert_reads(&txn, EMPTY).await?;
            txn.rollback_to(deleted)?;
            assert_reads(&txn, None).await?;
            txn.rollback_to(empty)?;
            assert_reads(&txn, EMPTY).await?;
            txn.commit().await?;
            assert_eq!(client.snapshot().await?.get("k").await?, EMPTY);
            Ok(())
        });
    }
}

#[test]
fn a_pipelined_transaction_reads_empty_values_and_refuses_to_write_them() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        client.transact(async |txn| txn.put("k", "").await).await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        for _ in 0..2 {
            assert_eq!(txn.get("k").await?, EMPTY);
            let refused = Err(Error::EmptyValue { key: "a".into() });
            assert_eq!(txn.put("a", "").await, refused);
            assert_eq!(txn.insert("a", "").await, refused);
            txn.batch_put([("a", "1"), ("z", "1")]).await?;
            txn.flush().await?;
        }
        txn.delete("k").await?;
        txn.flush().await?;
        assert_eq!(txn.get("k").await?, None);
        Ok(())
    });
}

#[test]
fn a_write_filter_distinguishes_an_empty_value_from_a_deletion() {
    calm(&[]).run(async |sim| {
        sim.cluster().put("kept", "1");
        let options = TransactionOptions::optimistic().write_filter(|_, value, _| value.is_some());
        let txn = client_with(&sim, |_| {}).await?.begin_with(options).await?;
        txn.put("k", "").await?;
        txn.delete("kept").await?;
        txn.commit().await?;
        assert_eq!(sim.cluster().get("k"), EMPTY);
        assert_eq!(sim.cluster().get("kept"), Some("1".into()));
        Ok(())
    });
}

/// (client-go: `TestValueEntry`)
#[test]
fn an_empty_value_has_its_commit_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.batch_put([("empty", ""), ("full", "x")]).await?;
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        let keys = ["empty", "full", "missing"];
        let stored = |value: &'static str| Some((Bytes::from(value), commit_ts));
        let expected = [stored(""), stored("x"), None];
        let snapshot = client.snapshot().await?;
        assert_eq!(snapshot.batch_get_with_commit_ts(keys).await?, expected);
        // From the cache, and from the store.
        for snapshot in [snapshot, client.snapshot().await?] {
            for (key, expected) in keys.iter().zip(&expected) {
                assert_eq!(&snapshot.get_with_commit_ts(*key).await?, expected);
            }
        }
        Ok(())
    });
}
