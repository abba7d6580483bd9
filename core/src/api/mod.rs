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
#[cfg(test)]
mod tests;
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
pub use transaction::{
    AssertionLevel, DiskFullPolicy, FairLocking, Mode, Savepoint, Transaction, TransactionOptions,
};
pub use transaction_client::TransactionClient;

/// What closing a client left undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Closed {
    /// How many background commits and rollbacks had not finished, or were stopped meanwhile for lack of progress. Their
    /// locks are resolved by the next transactions that meet them.
    pub left: usize,
}
