//! What applications hold: clients, transactions, snapshots, scans. The driver is chosen where a
//! client connects, so the same program runs on a real cluster and under simulation.
//!
//! Nothing is decided here: each call runs an async function of the protocol below. Its future is boxed, so
//! that the protocol is compiled once, and tasks of applications stay small.

#[macro_use]
mod call_options;

mod admin;
mod call_errors;
mod connect;
mod endpoints;
mod gc;
#[cfg(test)]
mod hot_path_tests;
mod raw_client;
mod read;
mod runtime;
mod send;
mod shared;
mod transact;
mod transaction;
mod transaction_client;

pub use admin::locks::{
    Lock, LockScan, Locks, ResolveLocks, ResolvedLocks, ResolvingLock, TxnStatus,
};
pub use admin::oracle::Oracle;
pub use admin::pd::{Burstable, KeyspaceInfo, Pd, ResourceGroup};
pub use admin::range_task::{Progress, RangeTask};
pub use admin::regions::{Peer, Region, RegionEpoch, Regions, Store};
pub use admin::split::Split;
pub use endpoints::Endpoints;
pub use gc::{Barrier, Gc, GcReport, GcRun, GcWorker};
pub use raw_client::RawClient;
pub use read::scan::Scan;
pub use read::snapshot::Snapshot;
pub use runtime::{JoinHandle, Runtime};
pub use send::{Replies, Reply, Request};
pub use transaction::lock_keys::{LockKeys, LockedKeys};
pub use transaction::scan_for_update::ScanForUpdate;
pub use transaction::{AssertionLevel, FairLocking, Mode, Savepoint, Transaction};
pub use transaction_client::{DiskFullPolicy, TransactionClient, TransactionOptions};

/// What closing a client left undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Closed {
    /// How many background commits and rollbacks had not finished, or were stopped meanwhile for lack of progress. Their
    /// locks are resolved by the next transactions that meet them.
    pub left: usize,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tikv_proto::kvrpcpb::{self, CommandPri};

    use super::*;
    use crate::base::config::{Priority, ProtocolConfig};
    use crate::base::error::Result;
    use crate::driver::Driver;
    use crate::driver::test_driver::TestDriver;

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
        send(TransactionClient::connect_on(
            driver.clone(),
            "pd",
            ProtocolConfig::default(),
        ));
        send(RawClient::connect_on(
            driver,
            "pd",
            ProtocolConfig::default(),
        ));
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
        send(
            regions
                .for_each("a".."b", |part| raw.delete_range(part))
                .into_future(),
        );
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
    fn request_priority() {
        let driver = TestDriver::with_one_region();
        let on: Arc<dyn Driver> = driver.clone();
        driver.block_on(async {
            let connecting = TransactionClient::connect_on(on, "pd:1", ProtocolConfig::default());
            let client = connecting.await.unwrap();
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
}
