//! What clients do, as figures. The core keeps no counters: it hands each figure to its driver
//! ([`Driver::measure`](crate::driver::Driver::measure)), which adds it to metrics, and to the [`Stats`](crate::stats::Stats)
//! of the caller, which sum up single calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::resource_manager::Consumption;

use super::stats::ServerStats;
use crate::base::committed::CommitMode;
use crate::base::time::Timestamp;
use crate::base::wait_reason::BackoffKind;

/// Something that a client has done or waited for.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Measure<'a> {
    /// A call of the application has ended, or its future was dropped.
    Call {
        /// Its name, such as `get` or `commit`.
        call: &'static str,
        /// How long it took.
        time: Duration,
    },
    /// A request to a store or to PD has ended.
    Request(&'a EndedRequest<'a>),
    /// PD has granted a timestamp, or has failed to.
    Timestamp(Duration),
    /// A pause before something is tried again.
    Backoff {
        /// What had failed.
        kind: BackoffKind,
        /// How long it was.
        pause: Duration,
    },
    /// A call has waited for PD to name the region of a key.
    RegionLoad {
        /// Why the region was not in the cache, in client-go's words, such as `Missing`.
        reason: &'static str,
        /// How long it took.
        time: Duration,
    },
    /// Locks of other transactions were in the way.
    ResolvedLocks {
        /// How many.
        count: u64,
        /// How long it took to find out what became of these transactions.
        time: Duration,
    },
    /// A commit has waited for others of its client that write the same keys.
    LocalLatch(Duration),
    /// A commit has locked and checked its keys.
    Prewrite {
        /// How many keys.
        keys: u64,
        /// How long these were, with their values.
        bytes: u64,
        /// How long it took.
        time: Duration,
    },
    /// A pipelined transaction has flushed writes.
    Flush {
        /// How many keys.
        keys: u64,
        /// How long these were, with their values.
        bytes: u64,
        /// How long it took.
        time: Duration,
    },
    /// A pipelined transaction has paused before a flush, to leave room for others.
    WriteThrottle(Duration),
    /// A commit has got its timestamp.
    CommitTimestamp(Duration),
    /// Of that, a pause because PD was behind the timestamp that the commit had to be above.
    CommitTimestampLag(Duration),
    /// A commit has committed its primary key, which decides.
    CommitPrimary(Duration),
    /// A request has waited until its resource group had request units again.
    RequestUnitsWait(Duration),
    /// A request has used request units of its resource group.
    RequestUnits {
        /// For reading.
        read: f64,
        /// For writing.
        write: f64,
    },
    /// A commit has ended.
    Commit {
        /// How it was committed; `None` if it has failed.
        mode: Option<CommitMode>,
    },
}

/// The request units of what a request has used.
impl From<Consumption> for Measure<'_> {
    fn from(used: Consumption) -> Self {
        Measure::RequestUnits {
            read: used.r_r_u,
            write: used.w_r_u,
        }
    }
}

/// A request that has ended, as a [`Measure`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EndedRequest<'a> {
    /// The request. PD counts as store 0.
    pub request: &'a RequestInfo,
    /// Which replica it has read from, if it has.
    pub read_from: Option<ReadFrom>,
    /// Whether its [source](crate::RequestSource) is internal work of the application.
    pub is_internal: bool,
    /// How long it took.
    pub time: Duration,
    /// The response, if there is one.
    pub response: Option<&'a ResponseInfo>,
    /// What went wrong on the way, such as `deadline`, if there is no response.
    pub error: Option<&'static str>,
}

impl EndedRequest<'_> {
    /// Why the request has to be sent again, or has failed: what TiKV has answered, such as `not_leader`, or what went
    /// wrong on the way.
    pub fn failure(&self) -> Option<&'static str> {
        let refused = self.response.and_then(|response| response.region_error);
        refused.or(self.error)
    }
}

/// Which replica has answered a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadFrom {
    /// The leader.
    Leader,
    /// One that asks its leader first.
    Replica,
    /// Any replica whose data is complete up to the timestamp of the read.
    Stale,
}

/// A request, as an [`Interceptor`](crate::interceptor::Interceptor) sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestInfo {
    /// Its name, such as `Get` or `Prewrite`.
    pub command: &'static str,
    /// The version that it reads, or the start timestamp of the transaction that it is about.
    pub start_ts: Option<Timestamp>,
    /// The region that it is for, if it is for one.
    pub region: Option<u64>,
    /// The store that it is sent to.
    pub store: u64,
    /// The address of that store.
    pub address: Arc<str>,
    /// Which request of its call it is, from 1 on.
    pub attempt: u32,
    /// How long it is, in bytes.
    pub bytes: u64,
    /// Whether it may change something.
    pub is_write: bool,
    /// Whether nobody waits for it: it removes a lock that a reader met, or commits what follows the primary
    /// key, say.
    pub is_background: bool,
    /// By which TiKV sums up what it costs.
    pub resource_tag: Bytes,
}

/// The response to a request, as an [`Interceptor`](crate::interceptor::Interceptor) sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResponseInfo {
    /// How long it took, from when the request was ready to be sent.
    pub time: Duration,
    /// How long of that the request waited in this process.
    pub queued: Duration,
    /// How long the response is, in bytes. Zero for a stream of responses, of which only the beginning is
    /// shown.
    pub bytes: u64,
    /// Why the store does not serve the region, such as `not_leader`. Mostly the request is sent again.
    pub region_error: Option<&'static str>,
    /// What TiKV says of its own work.
    pub server: ServerStats,
}
