//! What a point get of a cached region may cost. A change that needs more must say why.

use std::sync::Arc;

use allocation_counter::measure;

use super::TransactionClient;
use crate::config::ProtocolConfig;
use crate::driver::Driver;
use crate::sync::counted::locks_taken;
use crate::testing::TestDriver;
use crate::time::Timestamp;
use crate::txn::snapshot::Wanted;

/// One of them is the decoded response of this driver, which has no network.
const ALLOCATIONS_MAX: u64 = 5;
const LOCKS_MAX: usize = 6;
/// It is a part of its caller's future, and a batch keeps many.
const FUTURE_BYTES_MAX: usize = 2048;

#[test]
fn a_cached_point_get_stays_below_its_ceilings() {
    let driver = TestDriver::with_one_region();
    let on: Arc<dyn Driver> = driver.clone();
    let connecting = TransactionClient::connect_on(on, "pd:1", ProtocolConfig::default());
    let client = driver.block_on(connecting).unwrap();
    // One that remembers what it has read, and one that can't.
    let snapshot = driver.block_on(client.snapshot()).unwrap();
    for snapshot in [snapshot.clone(), client.snapshot_at(Timestamp::MAX)] {
        let version = snapshot.timestamp();
        // The first read loads the region.
        driver.block_on(snapshot.get("a")).unwrap();
        // The driver polls background work beside each call.
        drop(driver.take_tasks());
        let mut locks = 0;
        let memory = measure(|| {
            locks = locks_taken(|| {
                let value = driver.block_on(snapshot.get("k")).unwrap();
                assert_eq!(value.as_deref(), Some(&b"value"[..]));
            })
            .len();
        });
        let allocations = memory.count_total;
        assert!(allocations <= ALLOCATIONS_MAX, "{version}: {allocations}");
        assert!(locks <= LOCKS_MAX, "{version}: {locks}");
    }
    let bytes = size_of_val(&snapshot.get_key("k".into(), Wanted::Value));
    assert!(bytes <= FUTURE_BYTES_MAX, "{bytes}");
}

/// All cores write to such a lock. The driver takes one more, for the queue that the thread uses for the store.
#[test]
fn the_region_index_is_the_only_lock_that_point_gets_share() {
    let driver = TestDriver::with_one_region();
    let connecting =
        TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
    let client = driver.block_on(connecting).unwrap();
    let version = driver.block_on(client.current_timestamp()).unwrap();
    let get = || {
        drop(
            driver
                .block_on(client.snapshot_at(version).get("k"))
                .unwrap(),
        )
    };
    get();
    drop(driver.take_tasks());
    let mut shared = locks_taken(get);
    // Those of the snapshot, of the request, and of this driver.
    shared.retain(|file| {
        !["snapshot.rs", "responder.rs", "testing.rs"]
            .iter()
            .any(|own| file.ends_with(own))
    });
    assert!(
        matches!(shared[..], [file] if file.ends_with("cache.rs")),
        "{shared:?}"
    );
}
