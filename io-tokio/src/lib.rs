//! A TiKV client: transactions with snapshot or [serializable](TransactionOptions::serializable)
//! isolation, snapshots, raw key-value and a change feed.
//!
//! Start with [`connect`], which returns a [`TransactionClient`]. The guide, which is read in an
//! hour, is the book in the folder `docs` of the source repository. The client needs TiKV and PD
//! 8.5.0 or later. You can search these pages for client-go's types and everyday calls, such as
//! `SetEnable1PC`. The book's page "Moving from client-go" says where its other names are.
//!
//! # Run a transaction
//!
//! Calls have no deadline until [`with_timeout`](TransactionClient::with_timeout) sets one.
//! [`transact`](TransactionClient::transact) commits when the closure returns, and runs it again
//! after a conflict.
//!
//! ```
//! use std::time::Duration;
//!
//! # #[tokio::main]
//! # async fn main() -> tikv::Result<()> {
//! # let cluster = tikv_mock::server::GrpcCluster::builder().start().await.unwrap();
//! # let pd = cluster.pd_endpoints().join(",");
//! let client = tikv::connect(pd).await?; // For example "127.0.0.1:2379".
//! let client = client.with_timeout(Duration::from_secs(5));
//!
//! client.put("cart/7", "a lamp").await?;
//! let order = async |txn: tikv::Transaction| {
//!     let cart = txn.get("cart/7").await?.unwrap_or_default();
//!     txn.put("order/7", cart).await?;
//!     txn.delete("cart/7").await
//! };
//! client.transact(order).await?;
//! assert_eq!(client.get("order/7").await?, Some("a lamp".into()));
//! # Ok(())
//! # }
//! ```
//!
//! A commit can fail with [`Error::Undetermined`]: it may have taken effect. A client from
//! [`with_auto_settle`](TransactionClient::with_auto_settle) finds that out by itself. Without TiDB,
//! the application must run [garbage collection](gc::Gc), or the disks fill up.
//!
//! # Scan a range
//!
//! A [`Snapshot`] reads the data as of one timestamp. A [`Scan`] fetches its rows in pages.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> tikv::Result<()> {
//! # let client = tikv_mock::Cluster::start().client().await?;
//! # client.put("order/7", "a lamp").await?;
//! let snapshot = client.snapshot().await?;
//! let mut orders = snapshot.scan(tikv::KeyRange::prefix("order/")).limit(100);
//! while let Some(row) = orders.try_next().await? {
//!     println!("{} = {:?}", row.key(), row.value());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Use raw key-value
//!
//! A [`RawClient`] has no transactions. Only [keyspaces](keyspace) keep its data apart from theirs.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> tikv::Result<()> {
//! # let cluster = tikv_mock::server::GrpcCluster::builder().start().await.unwrap();
//! # let pd = cluster.pd_endpoints().join(",");
//! let raw = tikv::connect_raw(pd).await?;
//! raw.put("session/9", "token").await?;
//! assert_eq!(raw.get("session/9").await?, Some("token".into()));
//! # Ok(())
//! # }
//! ```
//!
//! # Test without a cluster
//!
//! The crate `tikv-mock` has a cluster that runs in the test's process, and a simulator with faults
//! and virtual time. Both hand out the same client types.
//!
//! ```
//! use tikv_mock::{Cluster, Failure};
//!
//! # /*
//! #[tokio::test]
//! # */
//! async fn a_seat_is_booked_once() -> tikv::Result<()> {
//!     let cluster = Cluster::start();
//!     let client = cluster.client().await?;
//!     cluster.fail_next("seat/7", Failure::NotLeader); // The client retries.
//!     client.insert("seat/7", "ann").await?;
//!     assert!(client.insert("seat/7", "bob").await.is_err());
//!     Ok(())
//! }
//! # tokio::runtime::Runtime::new().unwrap().block_on(a_seat_is_booked_once()).unwrap();
//! ```
//!
//! # Features
//!
//! | feature | default | adds |
//! |---|---|---|
//! | `gzip` | on | compressed messages to and from TiKV |
//! | `tls` | on | [`Tls`], with rustls and this project's provider over ring |
//! | `tracing` | on | log events and spans, with the target `tikv` |
//! | `blocking` | off | the module `blocking` |
//! | `metrics` | off | metrics for the recorder of the crate `metrics` |
//! | `serde` | off | `Deserialize` for [`Config`] |
//! | `tls-no-provider` | off | [`Tls`] without ring; the application installs a provider |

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
pub mod runtime;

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

// The aliases of a re-exported item stand at its `pub use`: stable rustdoc drops those of its
// definition. It keeps those of methods and fields, and of items in a re-exported module.
#[doc(alias = "TxnInfo")]
pub use tikv_core::Committed;
#[doc(alias("ParsePath", "Path"))]
pub use tikv_core::Endpoints;
#[doc(alias("CmpKey", "KeyBytes"))]
pub use tikv_core::Key;
#[doc(alias = "Client")]
pub use tikv_core::RawClient;
#[doc(alias("Close", "Scanner"))]
pub use tikv_core::Scan;
#[doc(alias = "KVSnapshot")]
pub use tikv_core::Snapshot;
#[doc(alias("GetUnionStore", "KVTxn"))]
pub use tikv_core::Transaction;
#[doc(alias("Client", "KVStore", "Storage"))]
pub use tikv_core::TransactionClient;
#[doc(alias("TxnOption", "TxnOptions"))]
pub use tikv_core::TransactionOptions;
#[doc(alias("NeedRedact", "RedactKeyErrIfNecessary"))]
pub use tikv_core::redact_keys;
pub use tikv_core::{
    Closed, CommitToken, Error, ErrorKind, KeyRange, KvPair, Outcome, Result, Timestamp, Update,
    Updated, Value, transact_fn,
};

// Released paths of names that the documentation shows in the modules below.
// `tests/tests/released/exports.rs` guards them.
#[doc(hidden)]
pub use tikv_core::{
    AssertionLevel, Burstable, Checksum, ColumnFamily, CommitMode, DiskFullPolicy, FairLocking,
    HttpRequest, HttpResponse, Isolation, JoinHandle, KeyMode, Keyspace, KeyspaceCodec,
    KeyspaceInfo, Lock, LockKeys, LockScan, LockedKey, LockedKeys, Locks, MetadataChange,
    MinResolved, Mode, Oracle, Page, PageIter, Pd, Priority, ReplicaRead, RequestSource,
    ResolveLocks, ResolvedLocks, ResolvingLock, ResourceGroup, Runtime, SafePointChange, Savepoint,
    ScanForUpdate, Swap, TraceContext, TraceFlags, Ttl, TxnStatus, Watch,
};

pub use tikv_core::codec;
pub use tikv_core::error;
pub use tikv_core::interceptor;
pub use tikv_core::txn::buffer;

/// The options of a [`Transaction`], and the types of its locks and savepoints.
pub mod transaction {
    #[doc(alias("CancelAggressiveLocking", "IsInAggressiveLockingMode"))]
    pub use tikv_core::FairLocking;
    #[doc(alias = "LockCtx")]
    pub use tikv_core::LockKeys;
    #[doc(alias = "ReturnedValue")]
    pub use tikv_core::LockedKey;
    #[doc(alias = "Values")]
    pub use tikv_core::LockedKeys;
    pub use tikv_core::{
        AssertionLevel, CommitMode, DiskFullPolicy, Mode, Savepoint, ScanForUpdate,
    };
}

/// The options of reads, and the pages of a [`Scan`].
pub mod read {
    #[doc(alias = "IsoLevel")]
    pub use tikv_core::Isolation;
    #[doc(alias("IsFollowerRead", "ReplicaReadType"))]
    pub use tikv_core::ReplicaRead;
    pub use tikv_core::{Page, PageIter};
}

/// The options and results of a [`RawClient`].
pub mod raw {
    #[doc(alias = "RawChecksum")]
    pub use tikv_core::Checksum;
    pub use tikv_core::{ColumnFamily, Swap, Ttl};
}

/// Keyspaces, which separate applications in one cluster. Start with `keyspace` of
/// [`Config`].
pub mod keyspace {
    #[doc(alias = "Mode")]
    pub use tikv_core::KeyMode;
    pub use tikv_core::Keyspace;
    #[doc(alias = "Codec")]
    pub use tikv_core::KeyspaceCodec;
}

/// The placement driver: timestamps, keyspaces, resource groups, watches and its HTTP API. Start
/// with `pd()` or `oracle()` of a client.
pub mod pd {
    pub use tikv_core::{
        Burstable, HttpRequest, HttpResponse, KeyspaceInfo, MetadataChange, MinResolved, Oracle,
        Pd, ResourceGroup, SafePointChange, Watch,
    };
}

/// The locks of other transactions, for operators and builders of databases. Start with `locks()`
/// of a client.
pub mod locks {
    #[doc(alias("ExtractLockFromKeyErr", "NewLock"))]
    pub use tikv_core::Lock;
    #[doc(alias("BaseRegionLockResolver", "LockResolver"))]
    #[doc(alias = "RegionLockResolver")]
    pub use tikv_core::Locks;
    #[doc(alias = "ResolveLockResult")]
    pub use tikv_core::ResolvedLocks;
    #[doc(alias("HasSameDeterminedStatus", "IsStatusDetermined"))]
    #[doc(alias = "StatusCacheable")]
    pub use tikv_core::TxnStatus;
    pub use tikv_core::{LockScan, ResolveLocks, ResolvingLock};
}

/// The regions and stores of a cluster, for builders of databases. Start with `regions()` of a
/// client.
pub mod regions {
    #[doc(alias("EndpointType", "IsTiFlashRelatedType", "Name"))]
    pub use tikv_core::Engine;
    #[doc(alias = "TaskStat")]
    pub use tikv_core::Progress;
    #[doc(alias = "Runner")]
    pub use tikv_core::RangeTask;
    #[doc(alias("GetMeta", "KeyLocation", "Meta"))]
    pub use tikv_core::Region;
    #[doc(alias("Equals", "RegionVerID"))]
    pub use tikv_core::RegionEpoch;
    #[doc(alias("CodecPDClient", "RegionCache"))]
    pub use tikv_core::Regions;
    pub use tikv_core::{Liveness, Peer, Split, Store, StoreState};
}

/// Backoff for the retry loops of applications. Start with `backoff` of a client.
pub mod backoff {
    #[doc(alias = "Backoffer")]
    #[doc(alias("Clone", "Fork", "UpdateUsingForked"))]
    pub use tikv_core::Backoff;
    pub use tikv_core::Jitter;
    pub use tikv_core::error::BackoffKind;
}

/// Garbage collection. Start with `gc()` of a client.
pub mod gc {
    #[doc(alias = "GCOpt")]
    pub use tikv_core::GcRun;
    pub use tikv_core::{Barrier, BarrierInfo, Gc, GcReport, GcStatus, GcWorker};
}

/// The change feed: every committed change of a range, in order. Start with `watch` of a client.
pub mod feed {
    pub use tikv_core::{Change, ChangeBatch, ChangeFeed, WatchRange};
}

/// The options of requests, and any request to TiKV, TiFlash or PD.
///
/// Builders of databases start with `send` of a client, or of its `pd()`.
///
/// The messages in `proto` are those of TiKV. They change with it, whatever the version of this
/// crate.
pub mod request {
    #[doc(alias("BatchCopStreamResponse", "Close", "CopStreamResponse"))]
    #[doc(alias = "MPPStreamResponse")]
    pub use tikv_core::Replies;
    #[doc(alias("RPCContext", "ResponseExt"))]
    pub use tikv_core::Reply;
    #[doc(alias = "RegionRequestSender")]
    pub use tikv_core::Request;
    #[doc(alias("BuildRequestSource", "GetRequestSource", "SourceUnknown"))]
    pub use tikv_core::RequestSource;
    #[doc(alias = "TraceControlFlags")]
    pub use tikv_core::TraceFlags;
    #[doc(alias("BatchCop", "CmdType", "Cop", "DebugGetRegionProperties"))]
    #[doc(alias("EstablishMPPConn", "IsDebugReq", "IsMPPAlive"))]
    #[doc(alias("LockWaitInfo", "Req", "StoreSafeTS", "Type"))]
    pub use tikv_core::wire::Command;
    pub use tikv_core::wire::{PdRequest, Response, TikvRequest, proto};
    pub use tikv_core::{Priority, TraceContext};
}
