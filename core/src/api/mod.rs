//! The types that applications hold: clients, transactions, snapshots and scans. A client gets its
//! driver when it connects, so the same program runs on a real cluster and under simulation.
//!
//! A call checks its arguments and runs an async function of the layers below. Most such futures
//! are boxed, so that the protocol is compiled once and the tasks of applications stay small.
//!
//! | To add or change | Go to |
//! |---|---|
//! | a read option (replicas, isolation) | `read/options.rs` |
//! | a transaction option (mode, commit protocol, hooks) | `transaction/options.rs` |
//! | a call option of every type (priority, resource group) | `call_options.rs` |
//! | an admin call (regions, locks, timestamps, PD) | `admin/`, on a `ClientHandle` |
//! | a get or a scan | `read/` |
//! | a read or write of the client, without a transaction | `one_call.rs`, `transact/update.rs` |
//! | group commit | `transact/group_commit/`, with its decisions in `crate::group` |
//! | the outcome of an undetermined commit | `settle.rs`, `auto_settle.rs`, `transaction/token.rs` |
//! | a deletion of a range | `transaction/delete_range.rs`, `delete_in_batches.rs` |
//! | a call of a transaction | `transaction/` |
//! | the retry loop of transactions | `transact/`, `call_errors.rs` |
//! | the start of a transaction or a snapshot | `transaction_client.rs`, `shared.rs` |
//! | a raw call | `raw_client.rs`, `raw_batch_scan.rs`, with its request in `crate::raw` |
//! | arbitrary requests to TiKV | `send.rs`, sent by `txn::send` |
//! | garbage collection | `gc/`, with its protocol in `txn::gc` |
//! | the change feed | `feed.rs` and `feed_barrier.rs`, with its protocol in `crate::feed` |
//! | connecting, readiness, closing | `connect.rs`, `endpoints/` |
//! | timers, tasks and backoff for applications | `runtime.rs`, `backoff.rs` |
//! | the cost limits of a get | `hot_path_tests.rs` |
//!
//! Tests: `cargo test --workspace --lib --test client api::`

#![expect(clippy::manual_async_fn, reason = "it would nest two futures")]

#[macro_use]
mod call_options;
#[macro_use]
mod read;

// The documentation shows the methods of `TransactionClient` in this order. The empty lines keep
// rustfmt from sorting them.
mod one_call;

mod transact;

mod transaction_client;

mod settle;

mod delete_in_batches;

mod admin;
mod auto_settle;
mod backoff;
mod call_errors;
mod connect;
mod endpoints;
mod feed;
mod feed_barrier;
mod gc;
#[cfg(test)]
mod hot_path_tests;
mod raw_batch_scan;
mod raw_client;
mod runtime;
mod send;
mod shared;
#[cfg(test)]
mod tests;
mod transaction;

pub use admin::health::StoreState;
pub use admin::locks::{
    Lock, LockScan, Locks, ResolveLocks, ResolvedLocks, ResolvingLock, TxnStatus,
};
pub use admin::oracle::Oracle;
pub use admin::pd::{Burstable, KeyspaceInfo, Pd, ResourceGroup};
pub use admin::range_task::RangeTask;
pub use admin::regions::{Peer, Region, RegionEpoch, Regions, Store};
pub use admin::split::Split;
pub use admin::watch::Watch;
pub use backoff::Backoff;
pub use endpoints::Endpoints;
pub use feed::{ChangeFeed, WatchRange};
pub use gc::{Barrier, Gc, GcRun, GcStatus, GcWorker};
pub use raw_client::RawClient;
pub use read::scan::Scan;
pub use read::snapshot::Snapshot;
pub use runtime::{JoinHandle, Runtime};
pub use send::{Replies, Request};
pub use transact::{Update, Updated, share_closure};
pub use transaction::lock_keys::{LockKeys, LockedKeys};
pub use transaction::scan_for_update::ScanForUpdate;
pub use transaction::{
    AssertionLevel, DiskFullPolicy, FairLocking, Mode, Savepoint, Transaction, TransactionOptions,
};
pub use transaction_client::TransactionClient;

pub use crate::dispatch::Progress;
pub use crate::pd::BarrierInfo;
pub use crate::txn::gc::GcReport;
pub use crate::txn::send::Reply;

/// The result of closing a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Closed {
    /// The number of background commits and rollbacks that had not finished, or were stopped during
    /// the wait for lack of progress. The next transactions that meet their locks resolve them.
    pub left: usize,
}
