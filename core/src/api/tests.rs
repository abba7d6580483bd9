//! Tests of the API as a whole, and the client that the tests of its modules use.

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb::{self, CommandPri};

use super::*;
use crate::base::{Priority, ProtocolConfig, Result};
use crate::driver::Driver;
use crate::driver::test_driver::TestDriver;

/// Connects a client with the default configuration.
pub(super) fn connect(driver: &Arc<TestDriver>) -> TransactionClient {
    let client = TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
    driver.block_on(client).unwrap()
}

fn send<T: Send>(_: T) {}

/// Every future can be given to a runtime that moves tasks between threads.
#[allow(dead_code, reason = "it is enough that this compiles")]
fn futures_are_send(
    driver: Arc<dyn Driver>,
    client: &TransactionClient,
    raw: &RawClient,
    txn: Transaction,
    snapshot: &Snapshot,
    mut scan: Scan,
) {
    let config = ProtocolConfig::default;
    send(TransactionClient::connect_on(driver, "pd", config()));
    send(RawClient::connect_on(client.driver(), "pd", config()));
    send(client.begin());
    send(client.snapshot());
    send(client.current_timestamp());
    let regions = client.regions();
    send(regions.locate("a"));
    send(regions.locate_range("a".."b"));
    send(regions.warm_up("a".."b"));
    send(regions.stores());
    let oracle = client.oracle();
    send(oracle.low_resolution());
    send(oracle.safe_timestamp(None));
    send(client.pd().resource_groups());
    send(raw.pd().delete_resource_group("g"));
    let get = || kvrpcpb::GetRequest::default();
    send(client.send(get()).to_key("k").into_future());
    let mut replies = raw.send(get()).to_key("k").stream();
    send(replies.try_next());
    send(regions.split_at(["a"]).into_future());
    send(regions.is_scattering(1));
    let task = regions.for_each("a".."b", |part| raw.delete_range(part));
    send(task.into_future());
    send(client.ready(Duration::ZERO));
    send(client.clone().close(Duration::ZERO));
    send(snapshot.get("k"));
    send(snapshot.batch_get(["k"]));
    send(scan.try_next());
    send(scan.into_vec());
    send(txn.get("k"));
    send(txn.get_for_update("k"));
    send(txn.put("k", "v"));
    send(txn.batch_put([("k", "v")]));
    send(txn.batch_delete(["k"]));
    send(txn.batch_get_for_update(["k"]));
    send(txn.lock_keys(["k"]).into_future());
    send(txn.batch_get(["k"]));
    send(txn.commit());
    send(raw.get("k"));
    send(raw.put("k", "v"));
    send(raw.batch_get(["k"]));
    send(raw.batch_put([("k", "v")]));
    send(raw.batch_delete(["k"]));
    send(raw.delete_range("a".."b"));
    send(raw.checksum("a".."b"));
    send(raw.ttl("k"));
    send(raw.compare_and_delete("k", "v"));
    send(raw.scan("a".."b").into_vec());
    send(async {
        let client = client.clone();
        let moved: Result<()> = client
            .transact(async |txn| {
                txn.get("k").await?;
                txn.put("k", "v").await
            })
            .await;
        moved
    });
}

#[test]
fn the_priority_of_a_client_reaches_its_reads_and_commits() {
    let driver = TestDriver::with_one_region();
    let client = connect(&driver);
    driver.block_on(async {
        for (priority, expected) in [
            (Priority::High, CommandPri::High),
            (Priority::Low, CommandPri::Low),
            (Priority::Normal, CommandPri::Normal),
        ] {
            let sent = || driver.last_context().unwrap().to_message().priority();
            let client = client.with_priority(priority);
            client.snapshot().await.unwrap().get("k").await.unwrap();
            assert_eq!(sent(), expected, "a read");
            let txn = client.begin().await.unwrap();
            txn.put("k", "v").await.unwrap();
            txn.commit().await.unwrap();
            assert_eq!(sent(), expected, "a commit");
        }
    });
}
