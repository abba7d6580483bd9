//! The keys under which TiKV stores data, with and without a keyspace.

use bytes::Bytes;
use tikv::{KeyMode, KeyRange, Keyspace, Result};
use tikv_mock::Cluster;
use tikv_mock::cluster::mvcc::engine::ColumnFamily;

/// Writes the key `k` in a transaction and as raw data, and checks the keys in the storage engine.
async fn assert_stored(cluster: Cluster, txn_key: &[u8], raw_key: &[u8]) -> Result<()> {
    let client = cluster.client().await?;
    let two_phase = tikv::TransactionOptions::optimistic()
        .async_commit(false)
        .one_pc(false);
    let txn = client.begin_with(two_phase).await?;
    txn.put("k", "txn").await?;
    txn.commit().await?;
    cluster.raw_client().await?.put("k", "raw").await?;

    let (txn_keys, raw_rows): (Vec<_>, Vec<_>) = cluster.with(|cluster, _| {
        let (engine, all) = (cluster.engine(), Bytes::new());
        let txn = engine.histories(&all, &all);
        let raw = engine.raw_range(ColumnFamily::Default, &all, &all);
        (
            txn.map(|(key, _)| key.encoded().clone()).collect(),
            raw.map(|(key, row)| (key.clone(), row.value.clone()))
                .collect(),
        )
    });
    assert_eq!(txn_keys, [txn_key]);
    assert_eq!(raw_rows, [(Bytes::copy_from_slice(raw_key), "raw".into())]);
    Ok(())
}

#[tokio::test]
async fn keys_without_a_keyspace_have_no_prefix() -> Result<()> {
    assert_stored(Cluster::start(), b"k\0\0\0\0\0\0\0\xf8", b"k").await
}

#[tokio::test]
async fn keys_of_a_keyspace_begin_with_mode_and_id() -> Result<()> {
    let cluster = Cluster::builder().keyspace("shop").start();
    let default = cluster.in_keyspace("DEFAULT");
    assert_stored(default, b"x\0\0\0k\0\0\0\xfc", b"r\0\0\0k\0\0\0\xfc").await?;
    let (txn_key, raw_key) = (b"x\0\x01\x02k\0\0\0\xfc", b"r\0\x01\x02k\0\0\0\xfc");
    assert_stored(super::in_keyspace_258(), txn_key, raw_key).await
}

#[test]
fn a_prefix_has_four_bytes() {
    for (id, mode, start, end) in [
        (0, KeyMode::Txn, b"x\0\0\0", b"x\0\0\x01"),
        (0, KeyMode::Raw, b"r\0\0\0", b"r\0\0\x01"),
        (0x01_02ff, KeyMode::Txn, b"x\x01\x02\xff", b"x\x01\x03\0"),
        (0x01_02ff, KeyMode::Raw, b"r\x01\x02\xff", b"r\x01\x03\0"),
        (0xff_ffff, KeyMode::Txn, b"x\xff\xff\xff", b"y\0\0\0"),
        (0xff_ffff, KeyMode::Raw, b"r\xff\xff\xff", b"s\0\0\0"),
    ] {
        let range = KeyRange::new(*start, Some((*end).into()));
        assert_eq!(Keyspace::Id(id).range(mode), Some(range));
        assert_eq!(Keyspace::of_key(start), Some((Keyspace::Id(id), mode)));
    }
}
