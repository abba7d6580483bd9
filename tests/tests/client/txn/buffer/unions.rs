//! Reads that see a transaction's writes over its snapshot. (client-go: `KVUnionStore`)

use bytes::Bytes;
use tikv_core::{Result, Scan, Transaction};
use tikv_mock::sim::Sim;

use crate::calm;

/// Begins a transaction on a cluster in which each of these keys is its own value.
async fn begin_over(sim: &Sim, keys: &[&'static str]) -> Result<Transaction> {
    let client = sim.client().await?;
    let txn = client.begin().await?;
    txn.batch_put(keys.iter().map(|key| (*key, *key))).await?;
    txn.commit().await?;
    client.begin().await
}

/// The keys of a scan, joined. Each must be its own value.
async fn keys(scan: Scan) -> Result<String> {
    let mut keys = String::new();
    for row in scan.into_vec().await? {
        assert_eq!(row.key()[..], row.value()[..]);
        keys += &String::from_utf8_lossy(row.key());
    }
    Ok(keys)
}

/// (client-go: `TestUnionStoreGetSet`)
#[test]
fn union_store_get_set() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let first = client.begin().await?;
        first.put("1", "1").await?;
        let commit_ts = first.commit().await?.commit_ts;
        assert!(commit_ts.is_some());

        let txn = client.begin().await?;
        assert_eq!(txn.get("1").await?, Some(Bytes::from("1")));
        let stored = txn.snapshot().get_with_commit_ts("1").await?;
        assert_eq!(stored, commit_ts.map(|at| ("1".into(), at)));
        txn.put("1", "2").await?;
        assert_eq!(txn.get("1").await?, Some(Bytes::from("2")));
        let buffer = txn.buffer();
        assert_eq!((buffer.size(), buffer.len()), (2, 1));
        Ok(())
    });
}

/// (client-go: `TestUnionStoreDelete`)
#[test]
fn union_store_delete() {
    calm(&[]).run(async |sim| {
        let txn = begin_over(&sim, &["1"]).await?;
        txn.delete("1").await?;
        assert_eq!(txn.get("1").await?, None);
        txn.put("1", "2").await?;
        assert_eq!(txn.get("1").await?, Some(Bytes::from("2")));
        Ok(())
    });
}

/// (client-go: `TestUnionStoreSeek`)
#[test]
fn union_store_seek() {
    calm(&[]).run(async |sim| {
        let txn = begin_over(&sim, &["1", "2", "3"]).await?;
        assert_eq!(keys(txn.scan(..)).await?, "123");
        assert_eq!(keys(txn.scan("2"..)).await?, "23");
        txn.put("4", "4").await?;
        assert_eq!(keys(txn.scan("2"..)).await?, "234");
        txn.delete("3").await?;
        assert_eq!(keys(txn.scan("2"..)).await?, "24");
        Ok(())
    });
}

/// (client-go: `TestUnionStoreIterReverse`)
#[test]
fn union_store_iter_reverse() {
    calm(&[]).run(async |sim| {
        let txn = begin_over(&sim, &["1", "2", "3"]).await?;
        assert_eq!(keys(txn.scan(..).reverse()).await?, "321");
        assert_eq!(keys(txn.scan("1".."3").reverse()).await?, "21");
        assert_eq!(keys(txn.scan(.."3").reverse()).await?, "21");
        txn.put("0", "0").await?;
        assert_eq!(keys(txn.scan(.."3").reverse()).await?, "210");
        txn.delete("1").await?;
        assert_eq!(keys(txn.scan(.."3").reverse()).await?, "20");
        assert_eq!(keys(txn.scan("1".."3").reverse()).await?, "2");
        Ok(())
    });
}
