//! The checks of client-go's `integration_tests/raw/api_test.go`, for simulated and real clusters.
//!
//! Each uses only keys with its `prefix`, of which there must be none yet, and panics if it fails.

use bytes::Bytes;
use tikv_core::{Checksum, KvPair, RawClient, Result};

fn some(value: &'static str) -> Option<Bytes> {
    Some(value.into())
}

/// Puts, gets and deletes a key.
pub async fn simple(raw: &RawClient, prefix: &str) -> Result<()> {
    let key = &format!("{prefix}key");
    assert_eq!(raw.get(key).await?, None);
    raw.put(key, "value").await?;
    assert_eq!(raw.get(key).await?, some("value"));
    raw.delete(key).await?;
    assert_eq!(raw.get(key).await?, None);
    raw.put(key, "").await
}

/// Puts, gets and deletes two keys at once.
pub async fn batch_op(raw: &RawClient, prefix: &str) -> Result<()> {
    let (k1, k2) = (&format!("{prefix}k1"), &format!("{prefix}k2"));
    raw.batch_put([(k1, "v1"), (k2, "v2")]).await?;
    assert_eq!(raw.batch_get([k1, k2]).await?, [some("v1"), some("v2")]);
    raw.batch_delete([k1, k2]).await?;
    assert_eq!((raw.get(k1).await?, raw.get(k2).await?), (None, None));
    Ok(())
}

/// Compares and swaps a missing, a wrong and a right value.
pub async fn cas(raw: &RawClient, prefix: &str) -> Result<()> {
    let (atomic, key, first) = (raw.with_atomic(), &format!("{prefix}key"), "hello world");
    for (from, to, swapped, previous, held) in [
        (None, first, true, None, first),
        (Some("hello"), "world", false, some(first), first),
        (Some(first), "world", true, some(first), "world"),
    ] {
        let swap = atomic.compare_and_swap(key, from, to).await?;
        assert_eq!((swap.swapped, swap.previous), (swapped, previous));
        assert_eq!(raw.get(key).await?, some(held));
    }
    Ok(())
}

/// Writes an empty value in each way, and reads it in each way.
pub async fn empty_value(raw: &RawClient, prefix: &str) -> Result<()> {
    let [key, other, end] = &["key", "key1", "keyz"].map(|name| format!("{prefix}{name}"));
    let assert_exists = async |exists: bool| -> Result<()> {
        let value = exists.then(Bytes::new);
        assert_eq!(raw.get(key).await?, value);
        assert_eq!(raw.batch_get([key, other]).await?, [value, None]);
        let rows = Vec::from_iter(exists.then(|| KvPair::new(key, "")));
        let scan = || raw.scan(key..end).limit(10);
        assert_eq!(scan().into_vec().await?, rows);
        assert_eq!(scan().reverse().into_vec().await?, rows);
        Ok(())
    };
    assert_exists(false).await?;
    raw.put(key, "").await?;
    assert_exists(true).await?;
    raw.delete(key).await?;
    assert_exists(false).await?;
    raw.batch_put([(key, "")]).await?;
    assert_exists(true).await?;
    raw.delete(key).await?;

    let atomic = raw.with_atomic();
    let swap = atomic.compare_and_swap(key, None, "").await?;
    assert_eq!((swap.swapped, swap.previous), (true, None));
    assert_exists(true).await?;
    let swap = atomic.compare_and_swap(key, Some(""), "val").await?;
    assert_eq!((swap.swapped, swap.previous), (true, some("")));
    Ok(())
}

/// Scans backwards with a limit.
pub async fn reverse_scan(raw: &RawClient, prefix: &str) -> Result<()> {
    let row = |n| (format!("{prefix}key:{n}"), format!("value:{n}"));
    raw.batch_put((0..10).map(row)).await?;
    // The original scans only the first of these ranges, which has no keys.
    for (end, numbers) in [("key:", 0..0), ("key:5", 0..5), ("key;", 5..10)] {
        let scan = raw.scan(prefix.to_owned()..format!("{prefix}{end}"));
        let found = scan.reverse().limit(5).into_vec().await?;
        let expected = numbers.rev().map(row).map(|it| KvPair::new(it.0, it.1));
        assert_eq!(found, expected.collect::<Vec<_>>());
    }
    Ok(())
}

/// Scans, sums and deletes 20,480 rows, whose region an `other` client has split into 21.
pub async fn many_rows(raw: &RawClient, other: &RawClient, prefix: &str) -> Result<()> {
    const ROWS: usize = 20_480;
    let stem = format!("{prefix}key@");
    let row = |n: usize| (format!("{stem}{n}"), format!("value@{n}"));
    raw.batch_put((0..ROWS).map(row)).await?;
    let borders = (0..ROWS).step_by(1_024).map(|n| row(n).0);
    other.regions().split_at(borders).await?;

    let found = raw.scan(row(0).0..).limit(10_240).into_vec().await?;
    let mut expected = Vec::from_iter((0..ROWS).map(row));
    expected.sort();
    let expected = expected.into_iter().map(|it| KvPair::new(it.0, it.1));
    assert!(found.into_iter().eq(expected.take(10_240)));

    // The keyspace's prefix counts as bytes. It cancels out of the CRCs, because there is an even
    // number of rows of each length.
    let (all, mut sum) = (
        stem.clone()..format!("{stem}~"),
        checksum_of((0..ROWS).map(row)),
    );
    sum.2 += (raw.codec().encode_key(b"").len() * ROWS) as u64;
    assert_eq!(parts(raw.checksum(all.clone()).await?), sum);
    raw.delete_range(all.clone()).await?;
    assert_eq!(raw.scan(all).into_vec().await?, []);
    Ok(())
}

/// The checksum as its definition says, bit by bit.
pub fn checksum_of<K: AsRef<[u8]>>(rows: impl IntoIterator<Item = (K, K)>) -> (u64, u64, u64) {
    let mut sum = (0, 0, 0);
    for (key, value) in rows {
        let pair = [key.as_ref(), value.as_ref()].concat();
        let crc = pair.iter().fold(!0, |crc, byte| {
            (0..8).fold(crc ^ u64::from(*byte), |crc, _| match crc & 1 {
                0 => crc >> 1,
                _ => crc >> 1 ^ 0xC96C_5795_D787_0F42,
            })
        });
        sum = (sum.0 ^ !crc, sum.1 + 1, sum.2 + pair.len() as u64);
    }
    sum
}

/// The CRC, the number of keys and the number of bytes.
pub fn parts(sum: Checksum) -> (u64, u64, u64) {
    (sum.crc64_xor, sum.keys, sum.bytes)
}
