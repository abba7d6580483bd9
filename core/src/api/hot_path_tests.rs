//! Limits on the cost of a get from a cached region. A change that raises one must say why.

use allocation_counter::measure;

use crate::api::tests::connect;
use crate::base::Timestamp;
use crate::driver::test_driver::TestDriver;
use crate::txn::snapshot::ValueRequest;

/// Includes the decoded response of the test driver, which has no network.
const ALLOCATIONS_MAX: u64 = 4;
/// The future is embedded in its caller's future, and a batch holds many of them. In the optimized
/// build of `just regress` it is 16 bytes smaller; above 2,048 bytes, each call copies it twice.
const FUTURE_BYTES_MAX: usize = 2064;

#[test]
fn a_cached_point_get_stays_below_its_ceilings() {
    let driver = TestDriver::with_one_region();
    let client = connect(&driver);
    // The first snapshot caches the values that it reads; the second cannot.
    let snapshot = driver.block_on(client.snapshot()).unwrap();
    for snapshot in [snapshot.clone(), client.snapshot_at(Timestamp::MAX)] {
        let version = snapshot.timestamp();
        // The first read loads the region.
        driver.block_on(snapshot.get("a")).unwrap();
        // The driver polls background work beside each call.
        drop(driver.take_tasks());
        let memory = measure(|| {
            let value = driver.block_on(snapshot.get("k")).unwrap();
            assert_eq!(value.as_deref(), Some(&b"value"[..]));
        });
        let allocations = memory.count_total;
        assert!(allocations <= ALLOCATIONS_MAX, "{version}: {allocations}");
    }
    let bytes = size_of_val(&snapshot.get_key("k".into(), ValueRequest::Value));
    assert!(bytes <= FUTURE_BYTES_MAX, "{bytes}");
}

#[test]
fn a_get_of_the_client_costs_no_more_than_that_of_a_snapshot() {
    let driver = TestDriver::with_one_region();
    let client = connect(&driver);
    let snapshot = client.snapshot_at(Timestamp::MAX);
    driver.block_on(client.get("a")).unwrap();
    drop(driver.take_tasks());
    let direct = measure(|| drop(driver.block_on(client.get("k")))).count_total;
    let by_snapshot = measure(|| drop(driver.block_on(snapshot.get("k")))).count_total;
    assert!(direct <= by_snapshot, "{direct}, {by_snapshot}");
    let bytes = [
        size_of_val(&client.get("k")),
        size_of_val(&snapshot.get("k")),
    ];
    assert!(bytes[0] <= bytes[1], "{bytes:?}");
}
