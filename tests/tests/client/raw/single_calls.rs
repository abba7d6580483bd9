//! Each raw call on a healthy cluster, with and without a keyspace.

use bytes::Bytes;
use tikv_core::{KeyRange, KvPair, RawClient, Result};

use super::{calm_raw, pairs, split_raw_at};

/// Runs a test with API v1 and with API v2.
fn with_both_apis(test: impl AsyncFn(RawClient) -> Result<()>) {
    for run in [calm_raw(&[]), calm_raw(&[]).keyspace("shop")] {
        run.run(async |sim| Ok(test(sim.raw_client().await?).await?));
    }
}

fn some(value: &'static str) -> Option<Bytes> {
    Some(value.into())
}

/// (client-go: TestSimple, of both suites)
#[test]
fn simple() {
    with_both_apis(async |raw| {
        assert_eq!(raw.get("key").await?, None);
        raw.put("key", "value").await?;
        assert_eq!(raw.get("key").await?, some("value"));
        raw.delete("key").await?;
        assert_eq!(raw.get("key").await?, None);
        raw.put("key", "").await
    });
}

/// (client-go: TestBatchOp)
#[test]
fn batch_op() {
    with_both_apis(async |raw| {
        raw.batch_put([("k1", "v1"), ("k2", "v2")]).await?;
        assert_eq!(raw.batch_get(["k1", "k2"]).await?, [some("v1"), some("v2")]);
        raw.batch_delete(["k1", "k2"]).await?;
        assert_eq!((raw.get("k1").await?, raw.get("k2").await?), (None, None));
        Ok(())
    });
}

/// Four requests' worth of rows, in a region that was split without the client's knowledge.
/// (client-go: TestRawBatch)
#[test]
fn raw_batch() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        let keys: Vec<_> = (0..4_300).map(|n| format!("key{n}")).collect();
        let values: Vec<_> = (0..4_300).map(|n| format!("value{n}")).collect();
        assert!(keys.concat().len() + values.concat().len() >= 4 * 16 * 1024);
        let missing = vec![None; keys.len()];
        assert_eq!(raw.batch_get(&keys).await?, missing);
        split_raw_at(&sim, &["key2150"]);
        raw.batch_put(keys.iter().zip(&values)).await?;
        let expected: Vec<_> = values.into_iter().map(|it| Some(Bytes::from(it))).collect();
        assert_eq!(raw.batch_get(&keys).await?, expected);
        raw.batch_delete(&keys).await?;
        assert_eq!(raw.batch_get(&keys).await?, missing);
        Ok(())
    });
}

/// (client-go: testRawKVSuite/TestReverseScan)
#[test]
fn reverse_scan_across_splits() {
    let cases: [(KeyRange, usize, &str); 11] = [
        ((.."").into(), 10, ""),
        ((.."z").into(), 1, "7"),
        ((.."z").into(), 2, "75"),
        ((.."z").into(), 10, "7531"),
        ((.."k2").into(), 10, "1"),
        ((.."k6").into(), 2, "53"),
        ((.."k5").into(), 1, "3"),
        ((.."k5\0").into(), 1, "5"),
        ((.."k6").into(), 3, "531"),
        (("k3".."z").into(), 10, "753"),
        (("k3\0".."k7").into(), 10, "5"),
    ];
    let row = |digit: char| (format!("k{digit}"), format!("v{digit}"));
    calm_raw(&[]).run(async move |sim| {
        let raw = sim.raw_client().await?;
        raw.batch_put("1357".chars().map(row)).await?;
        for borders in [&[][..], &["k2"], &["k5"]] {
            split_raw_at(&sim, borders);
            for (range, limit, digits) in &cases {
                let scan = raw.scan(range.clone()).reverse().limit(*limit);
                let expected = digits.chars().map(row);
                let expected: Vec<_> = expected.map(|it| KvPair::new(it.0, it.1)).collect();
                assert_eq!(scan.into_vec().await?, expected, "{range:?} {borders:?}");
            }
        }
        Ok(())
    });
}

/// (client-go: apiTestSuite/TestReverseScan)
#[test]
fn reverse_scan() {
    with_both_apis(async |raw| {
        let row = |n| (format!("key:{n}"), format!("value:{n}"));
        raw.batch_put((0..10).map(row)).await?;
        // The original scans only the first of these ranges, which has no keys.
        for (end, numbers) in [("key:", 0..0), ("key:5", 0..5), ("key;", 5..10)] {
            let found = raw.scan(..end).reverse().limit(5).into_vec().await?;
            let expected = numbers.rev().map(row).map(|it| KvPair::new(it.0, it.1));
            assert_eq!(found, expected.collect::<Vec<_>>());
        }
        Ok(())
    });
}

/// (client-go: TestCAS)
#[test]
fn cas() {
    with_both_apis(async |raw| {
        let (atomic, first) = (raw.with_atomic(), "hello world");
        for (from, to, swapped, previous, held) in [
            (None, first, true, None, first),
            (Some("hello"), "world", false, some(first), first),
            (Some(first), "world", true, some(first), "world"),
        ] {
            let swap = atomic.compare_and_swap("key", from, to).await?;
            assert_eq!((swap.swapped, swap.previous), (swapped, previous));
            assert_eq!(raw.get("key").await?, some(held));
        }
        Ok(())
    });
}

/// No read takes an empty value for a missing one, whichever call wrote it.
/// (client-go: TestEmptyValue)
#[test]
fn empty_value() {
    with_both_apis(async |raw| {
        let assert_exists = async |exists: bool| -> Result<()> {
            let value = exists.then(Bytes::new);
            assert_eq!(raw.get("key").await?, value);
            assert_eq!(raw.batch_get(["key", "key1"]).await?, [value, None]);
            let rows = &pairs([("key", "")])[..usize::from(exists)];
            let scan = || raw.scan("key".."keyz").limit(10);
            assert_eq!(scan().into_vec().await?, rows);
            assert_eq!(scan().reverse().into_vec().await?, rows);
            Ok(())
        };
        assert_exists(false).await?;
        raw.put("key", "").await?;
        assert_exists(true).await?;
        raw.delete("key").await?;
        assert_exists(false).await?;
        raw.batch_put([("key", "")]).await?;
        assert_exists(true).await?;
        raw.delete("key").await?;

        let atomic = raw.with_atomic();
        let swap = atomic.compare_and_swap("key", None, "").await?;
        assert_eq!((swap.swapped, swap.previous), (true, None));
        assert_exists(true).await?;
        let swap = atomic.compare_and_swap("key", Some(""), "val").await?;
        assert_eq!((swap.swapped, swap.previous), (true, some("")));
        Ok(())
    });
}
