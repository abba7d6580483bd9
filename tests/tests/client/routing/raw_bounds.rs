//! Transactions in a cluster where raw data has split regions. The boundaries of such regions are
//! not valid in the encoding of transactional keys.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Error, KeyRange, codec};

use crate::calm;

#[test]
fn raw_region_boundaries_fail_only_the_reverse_scans_of_transactions() {
    let bounds: [Bytes; 5] = [
        Bytes::from_static(b"raw"),
        Bytes::from_static(b"raw/1"),
        codec::encode(b"b"),
        Bytes::from_static(b"c\0\0\0\0\0\0\0\xf0"),
        Bytes::from_static(b"zzzzzzzzzzzz"),
    ];
    let count = bounds.len() as u64 + 1;
    calm(&[])
        .split_keys(bounds)
        .configure(|config| config.regions = count)
        .run(async |sim| {
            let client = sim.client().await?;
            let keys = [
                "a",
                "b",
                "c",
                "c\0",
                "ra",
                "raw",
                "raw/1",
                "raw/12",
                "zzzzzzzzzzzzz",
            ];
            let txn = client.begin().await?;
            for key in keys {
                txn.put(key, "1").await?;
            }
            txn.commit().await?;

            let other = sim.client().await?;
            other.regions().warm_up(KeyRange::all()).await?;
            for client in [client, other] {
                let snapshot = client.snapshot().await?;
                assert!(snapshot.get("c").await?.is_some());
                let rows = snapshot.scan(KeyRange::all()).into_vec().await?;
                let found: Vec<_> = rows
                    .iter()
                    .map(|row| row.key().as_bytes().clone())
                    .collect();
                assert_eq!(found, keys);
                let began = sim.now();
                let reverse = snapshot.scan(KeyRange::all()).reverse().into_vec().await;
                assert!(matches!(reverse, Err(Error::Aborted { .. })), "{reverse:?}");
                let text = reverse.unwrap_err().to_string();
                assert!(text.contains("raw data has split"), "{text}");
                assert!(sim.now() - began < Duration::from_secs(1));
            }
            Ok(())
        });
}
