//! Scans, deletions and checksums of ranges, over regions that split under them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::{Checksum, ColumnFamily, Error, KeyRange, KvPair, ProtocolConfig, RawClient};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::region::errors::region_not_found;
use tikv_tests::raw_api::{self, checksum_of, parts};

use super::{calm_raw, pairs, rows, split_raw_at};
use crate::{Requests, WAY};

#[test]
fn split() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("k1", "v1").await?;
        raw.put("k3", "v3").await?;
        split_raw_at(&sim, &["k2"]);
        assert_eq!(raw.get("k1").await?.as_deref(), Some(&b"v1"[..]));
        assert_eq!(raw.get("k3").await?.as_deref(), Some(&b"v3"[..]));
        Ok(())
    });
}

#[test]
fn scan() {
    const ROWS: [(&str, &str); 4] = [("k1", "v1"), ("k3", "v3"), ("k5", "v5"), ("k7", "v7")];
    let cases: [(KeyRange, usize, &[&str]); 10] = [
        (KeyRange::all(), 1, &["k1"]),
        (("k1"..).into(), 2, &["k1", "k3"]),
        (KeyRange::all(), 10, &["k1", "k3", "k5", "k7"]),
        (("k2"..).into(), 2, &["k3", "k5"]),
        (("k2"..).into(), 3, &["k3", "k5", "k7"]),
        ((.."k1").into(), 1, &[]),
        (("k1".."k3").into(), 2, &["k1"]),
        (("k1".."k5").into(), 10, &["k1", "k3"]),
        (("k1"..="k5").into(), 10, &["k1", "k3", "k5"]),
        (("k5\0".."k5\0\0").into(), 10, &[]),
    ];
    calm_raw(&[]).run(async move |sim| {
        let raw = sim.raw_client().await?;
        raw.batch_put(ROWS).await?;
        for borders in [&[][..], &["k2"], &["k5"]] {
            split_raw_at(&sim, borders);
            for (range, limit, expected) in &cases {
                let found = raw.scan(range.clone()).limit(*limit).into_vec().await?;
                let expected = ROWS.iter().filter(|row| expected.contains(&row.0));
                let expected: Vec<_> = expected.map(|row| KvPair::new(row.0, row.1)).collect();
                assert_eq!(found, expected, "{range:?} {limit} {borders:?}");
            }
        }
        Ok(())
    });
}

#[test]
fn a_limited_scan_reads_no_more_regions_than_it_needs() {
    let regions = calm_raw(&["b", "c", "d"]);
    regions.run(async |sim| {
        let seen = Requests::record(&sim);
        let raw = sim.raw_client().await?;
        let mut rows = pairs([("a", "1"), ("b", "1"), ("c", "1"), ("d", "1")]);
        raw.batch_put(["a", "b", "c", "d"].map(|key| (key, "1")))
            .await?;
        for reverse in [false, true] {
            for limit in 1..=4 {
                let before = seen.count("RawScan");
                let scan = raw.scan(..).limit(limit);
                let scan = if reverse { scan.reverse() } else { scan };
                assert_eq!(scan.into_vec().await?, rows[..limit]);
                assert_eq!(seen.count("RawScan"), before + limit);
            }
            rows.reverse();
        }
        Ok(())
    });
}

#[test]
fn delete_range() {
    let key = |letter: char, digit: char| format!("{letter}{digit}");
    let keys = "abcd".chars();
    let keys = keys.flat_map(|letter| ('0'..='9').map(move |digit| key(letter, digit)));
    let mut left: BTreeMap<String, String> = keys.map(|key| (key.clone(), key)).collect();
    calm_raw(&[]).run(async move |sim| {
        let raw = sim.raw_client().await?;
        raw.batch_put(left.clone()).await?;
        split_raw_at(&sim, &["b", "c", "d"]);
        let all = left.iter().map(|(key, value)| KvPair::new(key, value));
        assert_eq!(rows(&raw).await?, all.collect::<Vec<_>>());
        for (start, end) in [
            ("b", "c0"),
            ("c11", "c12"),
            ("d0", "d0"),
            ("c5", "d5"),
            ("a", "z"),
        ] {
            raw.delete_range(start..end).await?;
            left.retain(|key, _| !(start..end).contains(&&**key));
            let expected = left.iter().map(|(key, value)| KvPair::new(key, value));
            assert_eq!(rows(&raw).await?, expected.collect::<Vec<_>>());
        }
        Ok(())
    });
}

#[test]
fn raw_checksum() {
    const ROWS: [(&str, &str); 6] = [
        ("db", "TiDB"),
        ("key1", "value1"),
        ("key2", "value2"),
        ("key3", "value3"),
        ("key4", "value4"),
        ("kv", "TiKV"),
    ];
    calm_raw(&["key2"]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.batch_put(ROWS).await?;
        split_raw_at(&sim, &["key4"]);
        assert_eq!(parts(raw.checksum("db"..).await?), checksum_of(ROWS));
        let some = raw.checksum("key1".."key4").await?;
        assert_eq!(parts(some), checksum_of(ROWS[1..4].to_vec()));
        let nothing = raw.checksum("x".."a").await?;
        assert_eq!(nothing, Checksum::default());

        let mut sum = some;
        sum += raw.checksum(.."key1").await?;
        sum += raw.checksum("key4"..).await?;
        assert_eq!(parts(sum), checksum_of(ROWS));

        let lock = raw.with_column_family(ColumnFamily::Lock);
        let refused = lock.checksum(..).await;
        assert!(
            matches!(refused, Err(Error::InvalidArgument { .. })),
            "{refused:?}"
        );
        Ok(())
    });
}

/// What client-go's tests of a real cluster do with 20,480 keys.
#[test]
fn raw_calls_cover_many_rows_in_many_regions_with_and_without_a_keyspace() {
    for run in [calm_raw(&[]), calm_raw(&[]).keyspace("shop")] {
        run.run(async |sim| {
            let (raw, other) = (sim.raw_client().await?, sim.raw_client().await?);
            raw_api::many_rows(&raw, &other, "").await?;
            assert_eq!(rows(&raw).await?, []);
            Ok(())
        });
    }
}

#[test]
fn regions_are_processed_concurrently_within_the_clients_timeout() {
    let letters: Vec<&str> = "abcdefghijklmnopqrstuvwxyz".split("").collect();
    let borders = &letters[1..27];
    calm_raw(borders).run(async |sim| {
        let seen = Requests::record(&sim);
        let raw = sim.raw_client().await?;
        // Loads the regions, and connects to all stores.
        raw.checksum(..).await?;
        let began = sim.now();
        raw.checksum(..).await?;
        raw.delete_range(..).await?;
        assert_eq!(sim.now() - began, WAY * 4);
        assert_eq!(seen.count("RawChecksum"), 2 * 27);
        assert_eq!(seen.count("RawDeleteRange"), 27);

        sim.with_cluster(|cluster, _| {
            let region = cluster.regions().find(b"m");
            let region = region.expect("it is there").meta.id;
            cluster.inject_region_error(InjectedError {
                region: Some(region),
                times: u32::MAX,
                ..InjectedError::once(region_not_found(region))
            });
        });
        let hurried = raw.with_timeout(Duration::from_secs(3));
        let began = sim.now();
        let (sum, deleted) = (hurried.checksum(..).await, hurried.delete_range(..).await);
        assert!(matches!(sum, Err(Error::DeadlineExceeded(_))), "{sum:?}");
        assert!(
            matches!(deleted, Err(Error::DeadlineExceeded(_))),
            "{deleted:?}"
        );
        assert!(sim.now() - began <= Duration::from_secs(6));
        Ok(())
    });
}

/// The regions that have answered stay deleted, and the next call deletes the others.
#[test]
fn a_deletion_that_failed_is_continued_by_the_same_call() {
    calm_raw(&["b"]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.batch_put([("a", "1"), ("b", "2")]).await?;
        let outage = sim.with_cluster(|cluster, _| {
            let region = cluster.regions().find(b"b").expect("it is there");
            let (id, leader) = (region.meta.id, region.leader.expect("it is led"));
            cluster.clear_leader(id);
            (id, leader)
        });
        let failed = raw
            .with_timeout(Duration::from_secs(3))
            .delete_range(..)
            .await;
        assert!(failed.is_err_and(|error| error.is_temporary()));
        assert_eq!(raw.scan(.."b").into_vec().await?, []);
        sim.with_cluster(|cluster, now_ms| cluster.elect(now_ms, outage.0, outage.1));
        assert_eq!(rows(&raw).await?, pairs([("b", "2")]));
        raw.delete_range(..).await?;
        assert_eq!(rows(&raw).await?, []);
        Ok(())
    });
}

#[test]
fn a_bound_may_be_the_longest_key() {
    use std::ops::Bound::{Excluded, Included, Unbounded};

    for (run, len) in [
        (calm_raw(&[]), 8192),
        (calm_raw(&[]).keyspace("shop"), 8188),
    ] {
        run.run(async |sim| {
            let raw = sim.raw_client().await?;
            let (middle, last) = (vec![b'k'; len], vec![0xFF; len]);
            let keys = [&b"a"[..], &middle, b"l", &last];
            for (start, end, left) in [
                (Included(keys[0]), Included(keys[1]), &[2, 3][..]),
                (Included(keys[1]), Included(keys[1]), &[0, 2, 3]),
                (Included(keys[2]), Included(keys[1]), &[0, 1, 2, 3]),
                (Excluded(keys[1]), Included(keys[1]), &[0, 1, 2, 3]),
                (Excluded(keys[1]), Included(keys[3]), &[0, 1]),
                (Excluded(keys[1]), Excluded(keys[3]), &[0, 1, 3]),
                (Excluded(keys[3]), Unbounded, &[0, 1, 2, 3]),
            ] {
                raw.batch_put(keys.map(|key| (key, "v"))).await?;
                raw.delete_range((start, end)).await?;
                let found = raw.batch_get(keys).await?;
                let found: Vec<_> = (0..4).filter(|at| found[*at].is_some()).collect();
                assert_eq!(found, left);
            }
            let too_long = raw.delete_range(..vec![b'k'; len + 1]).await;
            assert_eq!(too_long.unwrap_err().kind(), tikv_core::ErrorKind::TooLarge);
            Ok(())
        });
    }
}

#[test]
fn reads_of_many_rows_have_the_range_timeout() {
    calm_raw(&[]).run(async |sim| {
        let mut config = ProtocolConfig::default();
        config.requests.timeout = Duration::from_millis(300);
        config.requests.write_execution_limit = Duration::from_millis(200);
        let raw = RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await?;
        let raw = raw.with_timeout(Duration::from_secs(5));
        (1..=3).for_each(|store| sim.delay_replies(store, Duration::from_millis(900)));
        raw.scan("a".."z").into_vec().await?;
        raw.batch_get(["a", "b"]).await?;
        raw.checksum("a".."z").await?;
        assert!(raw.get("a").await.is_err());
        Ok(())
    });
}
