//! A TiKV client: transactions, snapshots and raw key-value.
//!
//! ```no_run
//! # #[tokio::main]
//! # async fn main() -> tikv::Result<()> {
//! let client = tikv::connect("127.0.0.1:2379").await?;
//! let txn = client.begin().await?;
//! txn.put("stock/7", "41").await?;
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! This crate runs the protocol of `tikv-core` on tokio and gRPC, and re-exports the parts that
//! applications need. No type of tokio or tonic is in its everyday API.
//!
//! Most programs need only the crate root. The rest is in modules by subject:
//!
//! | module | contains |
//! |---|---|
//! | [`error`] | the details of an [`Error`] |
//! | [`config`] | the sections of [`Config`] |
//! | [`regions`] | the regions of a cluster |
//! | [`gc`] | garbage collection |
//! | [`backoff`] | delays for your own retry loops |
//! | [`request`] | any request to TiKV, TiFlash or PD |
//! | [`interceptor`] | hooks that observe each request |
//! | [`buffer`] | the writes of a transaction, for builders of databases |
//! | [`codec`] | numbers and bytes in keys, so that they keep their order |
//! | [`stats`] | statistics of calls and of the driver |
//! | `blocking` | for programs without an async runtime; with the feature of that name |
//! | [`driver`] | clients that share connections, other runtimes |
//!
//! It needs TiKV and PD 8.5.0 or later. Calls have no deadline until
//! [`TransactionClient::with_timeout`] sets one. Without TiDB, the application must run [garbage
//! collection](gc::Gc).
//!
//! # Features
//!
//! | feature | default | adds |
//! |---|---|---|
//! | `gzip` | on | compressed messages to and from TiKV |
//! | `tls` | on | [`Tls`], with rustls and ring |
//! | `tracing` | on | log events and spans, with the target `tikv` |
//! | `blocking` | off | the module `blocking` |
//! | `metrics` | off | metrics for the recorder of the crate `metrics` |
//! | `serde` | off | `Deserialize` for [`Config`] |
//! | `tls-no-provider` | off | [`Tls`] without ring; the application installs a provider |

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

// From the bottom up: a module imports only those above it in this list.
mod runtime;

mod net;

pub mod config;

mod grpc;

mod telemetry;

mod batch;

pub mod driver;

mod client;

#[cfg(feature = "blocking")]
pub mod blocking;

pub use client::{connect, connect_raw};
pub use config::Config;
#[cfg(feature = "metrics")]
pub use config::MetricsConfig;
pub use net::connector;
pub use net::connector::Connector;
pub use net::tls::Tls;
pub use telemetry::stats;

pub use tikv_core::{
    AssertionLevel, Burstable, Checksum, Closed, ColumnFamily, CommitMode, Committed,
    DiskFullPolicy, Endpoints, Error, ErrorKind, FairLocking, HttpRequest, HttpResponse, Isolation,
    JoinHandle, Key, KeyMode, KeyRange, Keyspace, KeyspaceCodec, KeyspaceInfo, KvPair, Lock,
    LockKeys, LockScan, LockedKey, LockedKeys, Locks, MetadataChange, MinResolved, Mode, Oracle,
    Page, PageIter, Pd, Priority, RawClient, ReplicaRead, RequestSource, ResolveLocks,
    ResolvedLocks, ResolvingLock, ResourceGroup, Result, Runtime, SafePointChange, Savepoint, Scan,
    ScanForUpdate, Snapshot, Swap, Timestamp, TraceContext, TraceFlags, Transaction,
    TransactionClient, TransactionOptions, Ttl, TxnStatus, Update, Updated, Value, Watch,
    redact_keys, transact_fn,
};

pub use tikv_core::codec;
pub use tikv_core::error;
pub use tikv_core::interceptor;
pub use tikv_core::txn::buffer;

/// The regions and stores of a cluster, for builders of databases. Start with `regions()` of a
/// client.
pub mod regions {
    pub use tikv_core::{
        Engine, Liveness, Peer, Progress, RangeTask, Region, RegionEpoch, Regions, Split, Store,
        StoreState,
    };
}

/// Backoff for the retry loops of applications. Start with `backoff` of a client.
pub mod backoff {
    pub use tikv_core::Backoff;
    pub use tikv_core::error::BackoffKind;
}

/// Garbage collection. Start with `gc()` of a client.
pub mod gc {
    pub use tikv_core::{Barrier, BarrierInfo, Gc, GcReport, GcRun, GcStatus, GcWorker};
}

/// The change feed: every committed change of a range, in order. Start with `watch` of a client.
pub mod feed {
    pub use tikv_core::{Change, ChangeBatch, ChangeFeed, WatchRange};
}

/// Any request to TiKV, TiFlash or PD, for builders of databases. Start with `send` of a client, or
/// of its `pd()`.
///
/// The messages in `proto` are those of TiKV. They change with it, whatever the version of this
/// crate.
pub mod request {
    pub use tikv_core::wire::{Command, PdRequest, Response, TikvRequest, proto};
    pub use tikv_core::{Replies, Reply, Request};
}
