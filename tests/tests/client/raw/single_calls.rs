//! Each raw call on a healthy cluster, with and without a keyspace.

use bytes::Bytes;
use tikv_core::{KeyRange, KvPair, RawClient, Result};
use tikv_tests::raw_api;

use super::{calm_raw, split_raw_at};

/// Runs a test with API v1 and with API v2.
fn with_both_apis(test: impl AsyncFn(RawClient) -> Result<()>) {
    for run in [calm_raw(&[]), calm_raw(&[]).keyspace("shop")] {
        run.run(async |sim| Ok(test(sim.raw_client().await?).await?));
    }
}

/// (client-go: TestSimple, of both suites)
#[test]
fn simple() {
    with_both_apis(async |raw| raw_api::simple(&raw, "").await);
}

/// (client-go: TestBatchOp)
#[test]
fn batch_op() {
    with_both_apis(async |raw| raw_api::batch_op(&raw, "").await);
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
    with_both_apis(async |raw| raw_api::reverse_scan(&raw, "").await);
}

/// (client-go: TestCAS)
#[test]
fn cas() {
    with_both_apis(async |raw| raw_api::cas(&raw, "").await);
}

/// No read takes an empty value for a missing one, whichever call wrote it.
/// (client-go: TestEmptyValue)
#[test]
fn empty_value() {
    with_both_apis(async |raw| raw_api::empty_value(&raw, "").await);
}
