//! The TiKV client protocol, deterministic and without I/O.
//!
#![doc = include_str!("../README.md")]
//!
//! Start with [`TransactionClient`] or [`RawClient`], and with [`driver::Stepper`] to step them. To
//! write a driver, see [`driver`], [`batch_commands`], [`tso`] and [`wire`]. The book's page on
//! architecture describes the private modules.

#![forbid(unsafe_code)]
#![warn(clippy::match_bool)]
#![cfg_attr(
    not(test),
    warn(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::print_stdout
    )
)]

// From the bottom up: a module imports only those above it in this list.
mod base;

pub mod wire;

mod telemetry;

mod backoff;

mod health;

pub mod driver;

mod task;

mod routing;

mod replica;

mod call;

mod pd;

mod cluster;

mod dispatch;

pub mod txn;

mod commit;

mod group;

mod raw;

mod feed;

mod api;

#[doc(hidden)] // For `transact_fn!`. Not a stable API.
pub use api::share_closure;
pub use api::{
    AssertionLevel, Barrier, Burstable, Closed, DiskFullPolicy, Endpoints, FairLocking, Gc,
    GcReport, GcRun, GcWorker, JoinHandle, KeyspaceInfo, Lock, LockKeys, LockScan, LockedKeys,
    Locks, Mode, Oracle, Pd, Peer, Progress, RangeTask, RawClient, Region, RegionEpoch, Regions,
    Replies, Reply, Request, ResolveLocks, ResolvedLocks, ResolvingLock, ResourceGroup, Runtime,
    Savepoint, Scan, ScanForUpdate, Snapshot, Split, Store, Transaction, TransactionClient,
    TransactionOptions, TxnStatus, Watch,
};
pub use api::{Backoff, Update, Updated};
pub use api::{BarrierInfo, GcStatus, StoreState};
pub use api::{ChangeFeed, WatchRange};
pub use backoff::Jitter;
pub use base::committed::{CommitMode, Committed, Outcome};
pub use base::config::{CircuitBreaker, Priority, ProtocolConfig};
pub use base::error::commit_token::CommitToken;
pub use base::error::{Error, ErrorKind, Result};
pub use base::key::{Key, KeyRange, KvPair, Value, redact_keys};
pub use base::keyspace::{KeyMode, Keyspace};
pub use base::keyspace_codec::KeyspaceCodec;
#[doc(hidden)] // For the tests of this workspace.
pub use base::planted_bug;
pub use base::time::Timestamp;
pub use base::{codec, config, error};
pub use call::{RequestSource, TraceContext, TraceFlags};
pub use dispatch::{Page, PageIter};
pub use feed::{Change, ChangeBatch};
pub use health::Liveness;
pub use pd::{MetadataChange, MinResolved, SafePointChange};
pub use raw::{Checksum, ColumnFamily, Swap, Ttl};
pub use replica::{Isolation, ReplicaRead};
pub use routing::store::Engine;
pub use telemetry::stats;
pub use txn::pessimistic::LockedKey;
pub use wire::{HttpRequest, HttpResponse, batch_commands, tso};

/// Hooks that observe each request to TiKV.
pub mod interceptor {
    pub use crate::call::{InterceptedRequest, Interceptor};
    pub use crate::telemetry::metrics::{RequestInfo, ResponseInfo};
}

#[doc(hidden)] // For benchmarks. Not a stable API.
pub mod internal {
    pub use crate::routing::RegionTable;

    /// Adds the prefix of a keyspace to the keys of a request, as the client does before sending.
    pub fn add_prefixes(command: &mut crate::wire::Command, codec: crate::KeyspaceCodec) {
        command.add_prefixes(codec.0);
    }
}
