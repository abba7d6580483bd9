//! The TiKV client protocol, deterministic and without I/O.
//!
//! This crate never opens a socket, reads a clock, starts a thread or draws an unseeded random
//! number. Its async functions pass each [`driver::Action`] to a driver, which performs it and returns a
//! [`driver::Reply`]. Applications use it through a driver crate: `tikv` against real clusters, `tikv-mock` against
//! simulated ones. The same application code runs on both.
//!
//! Start with [`TransactionClient`] or [`RawClient`]. To write a driver, see [`driver`], [`batch_commands`], [`tso`]
//! and [`wire`]. The book's page on architecture describes the private modules.

#![forbid(unsafe_code)]
#![cfg_attr(
    not(test),
    warn(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::print_stdout
    )
)]

mod action;
mod backoff;
pub mod batch_commands;
mod boxed;
mod call;
mod client;
mod cluster;
pub mod codec;
mod command;
mod committed;
pub mod config;
mod context;
pub mod driver;
pub mod error;
mod event;
mod flight;
mod health;
mod interface;
mod io;
mod key;
mod keyspace;
mod loads;
mod pd;
mod per_thread;
#[doc(hidden)] // For the tests of this workspace.
pub mod planted_bug;
mod progress;
mod random;
mod raw;
mod region;
mod replica;
mod request;
mod resource_control;
mod responder;
pub mod stats;
mod store;
mod support;
mod sync;
#[cfg(test)]
mod testing;
mod time;
pub mod tso;
mod turns;
pub mod txn;
mod why;

pub use call::{RequestSource, TraceContext};
pub use client::{
    AssertionLevel, Barrier, Burstable, Closed, DiskFullPolicy, Endpoints, FairLocking, Gc,
    GcReport, GcRun, GcWorker, JoinHandle, KeyspaceInfo, Lock, LockKeys, LockScan, LockedKeys,
    Locks, Mode, Oracle, Pd, Peer, Progress, RangeTask, RawClient, Region, RegionEpoch, Regions,
    Replies, Reply, Request, ResolveLocks, ResolvedLocks, ResolvingLock, ResourceGroup, Runtime,
    Savepoint, Scan, ScanForUpdate, Snapshot, Split, Store, Transaction, TransactionClient,
    TransactionOptions, TxnStatus,
};
pub use committed::{CommitMode, Committed};
pub use config::{CircuitBreaker, Priority, ProtocolConfig};
pub use error::{Error, ErrorKind, Result};
pub use key::{Key, KeyRange, KvPair, Value, redact_keys};
pub use keyspace::{KeyMode, Keyspace};
pub use raw::{Checksum, ColumnFamily, Swap, Ttl};
pub use replica::{Isolation, ReplicaRead};
pub use request::{Page, PageIter};
pub use store::{Engine, Liveness};
pub use time::Timestamp;
pub use txn::pessimistic::LockedKey;

/// What sees each request to TiKV that the calls of a caller send.
pub mod interceptor {
    pub use crate::call::Interceptor;
    pub use crate::stats::measure::{RequestInfo, ResponseInfo};
}

/// The wire: requests and responses as TiKV and PD know them. For drivers and for callers that
/// send a request of their own.
pub mod wire {
    pub use crate::command::{
        Command, EtcdRangeRequest, EtcdRangeResponse, FromRegionError, HealthCheckRequest,
        HealthCheckResponse, PdRequest, RegionResponse, Response, ServingStatus, TikvRequest,
        encode_request,
    };
    pub use tikv_proto as proto;
}

#[doc(hidden)] // What benchmarks reach below the public API for. No promise holds here.
pub mod internal {
    pub use crate::region::RegionTable;
}
