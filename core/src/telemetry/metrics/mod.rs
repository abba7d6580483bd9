//! Metric events. The core keeps no counters: it passes each [`Measure`] to
//! [`Driver::measure`](crate::driver::Driver::measure) and to the caller's statistics.
//!
//! | file | content |
//! |---|---|
//! | `call` | the result under which a call is counted |
//! | `request` | requests and responses |
//! | `txn` | commits, locks and the lock resolver |
//! | `routing` | the region cache and the choice of replicas |
//! | `admin` | safe points, safe timestamps and range tasks |
//! | `cluster` | the periodic reading of the stores and PD |
//! | `feed` | change feeds |
//! | `totals` | the events that the statistics of a call include |
//!
//! To add a metric:
//!
//! 1. Add a variant to the enum of its subject, and pass it to `Call::note` or `Io::note`.
//! 2. Name, describe and record it in `io-tokio/src/telemetry/metrics/`.
//! 3. Add its row to `docs/src/metrics.md`, and a scenario to `tests/tests/metrics/`.

mod admin;
mod call;
mod cluster;
mod feed;
mod request;
mod routing;
mod totals;
mod txn;

use std::time::Duration;

use tikv_proto::resource_manager::Consumption;

pub use self::admin::AdminMeasure;
pub(crate) use self::call::ResultCell;
pub(crate) use self::call::is_lock_wait;
pub use self::call::{CallResult, EndedCall};
pub use self::cluster::{ClusterState, StoreReading};
pub use self::feed::FeedMeasure;
pub(crate) use self::request::PD_STORE_ID;
pub use self::request::{EndedRequest, ReadFrom, RequestInfo, ResponseInfo};
pub use self::routing::RoutingMeasure;
pub use self::txn::TxnMeasure;
use crate::base::{BackoffKind, CommitMode};

/// A metric event: an operation that has ended, or a wait.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
#[doc(alias("Metric", "MetricEvent"))]
pub enum Measure<'a> {
    /// A call of the application has ended, or its future was dropped.
    Call {
        /// The name of the call, such as `get` or `commit`.
        call: &'static str,
        /// The duration.
        time: Duration,
    },
    /// A request to a store or to PD has ended.
    Request(&'a EndedRequest<'a>),
    /// A request for a timestamp has succeeded or failed.
    Timestamp(Duration),
    /// A backoff before a retry.
    Backoff {
        /// The kind of failure.
        kind: BackoffKind,
        /// The backoff time.
        pause: Duration,
    },
    /// A call has waited for PD to look up the region of a key.
    RegionLoad {
        /// The reason for the cache miss, by client-go's name, such as `Missing`.
        reason: &'static str,
        /// The duration.
        time: Duration,
    },
    /// A call has resolved locks of other transactions.
    ResolvedLocks {
        /// The number of locks.
        count: u64,
        /// The time spent checking the status of these transactions.
        time: Duration,
    },
    /// A commit has waited for the local latches of its keys.
    LocalLatch(Duration),
    /// A commit has prewritten its keys.
    Prewrite {
        /// The number of keys.
        keys: u64,
        /// The size of the keys and values, in bytes.
        bytes: u64,
        /// The duration.
        time: Duration,
    },
    /// A pipelined transaction has flushed writes.
    Flush {
        /// The number of keys.
        keys: u64,
        /// The size of the keys and values, in bytes.
        bytes: u64,
        /// The duration.
        time: Duration,
    },
    /// A pipelined transaction was throttled before a flush.
    WriteThrottle(Duration),
    /// A commit has fetched its commit timestamp.
    CommitTimestamp(Duration),
    /// The part of [`CommitTimestamp`](Self::CommitTimestamp) that was spent waiting for PD to pass
    /// the minimum commit timestamp.
    CommitTimestampLag(Duration),
    /// A commit has committed its primary key, which decides the outcome.
    CommitPrimary(Duration),
    /// A request has waited until its resource group had request units again.
    RequestUnitsWait(Duration),
    /// A request has used request units of its resource group.
    RequestUnits {
        /// The read request units.
        read: f64,
        /// The write request units.
        write: f64,
    },
    /// A commit has ended.
    Commit {
        /// The commit protocol; `None` if the commit has failed.
        mode: Option<CommitMode>,
    },
    /// A call has ended. Follows each [`Call`](Self::Call), and adds its result.
    CallEnded(&'a EndedCall),
    /// A periodic reading of the stores and PD. It replaces the previous one of its client.
    Cluster(&'a ClusterState),
    /// A store or PD has become unreachable or reachable since the client's last reading.
    Liveness {
        /// As [`ClusterState::client`].
        client: usize,
        /// The store id; `None` for PD.
        store: Option<u64>,
        /// The new state.
        is_unreachable: bool,
    },
    /// An event of a transaction or of the lock resolver.
    Txn(TxnMeasure),
    /// An event of the region cache, or of the choice of a replica.
    Routing(RoutingMeasure<'a>),
    /// An event of safe points, safe timestamps or range tasks.
    Admin(AdminMeasure),
    /// A limit of this client has refused a call.
    Overload {
        /// The name of the call.
        call: &'static str,
        /// The limit, by the name of its option, such as `max_queued_bytes`.
        limit: &'static str,
    },
    /// A raw write of one key has begun.
    RawWrite {
        /// The size of the key, in bytes.
        key: usize,
        /// The size of the value, in bytes.
        value: usize,
    },
    /// An event of a change feed.
    Feed(FeedMeasure),
}

impl From<TxnMeasure> for Measure<'_> {
    fn from(measure: TxnMeasure) -> Self {
        Measure::Txn(measure)
    }
}

impl<'a> From<RoutingMeasure<'a>> for Measure<'a> {
    fn from(measure: RoutingMeasure<'a>) -> Self {
        Measure::Routing(measure)
    }
}

impl From<AdminMeasure> for Measure<'_> {
    fn from(measure: AdminMeasure) -> Self {
        Measure::Admin(measure)
    }
}

/// Converts the consumption of a request to its request units.
impl From<Consumption> for Measure<'_> {
    fn from(used: Consumption) -> Self {
        Measure::RequestUnits {
            read: used.r_r_u,
            write: used.w_r_u,
        }
    }
}
