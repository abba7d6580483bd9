//! Metric events. The core keeps no counters: it passes each [`Measure`] to
//! [`Driver::measure`](crate::driver::Driver::measure) and to the caller's [`Stats`].
//!
//! To add a metric:
//!
//! 1. Add a [`Measure`] variant, and pass it to `Call::record` (without a call: `Io::measure`).
//! 2. Decide in `StatsReport::add` below whether the statistics of a call include it.
//! 3. Name, describe and record it in `io-tokio/src/telemetry/metrics.rs`.
//! 4. Add its row to `docs/src/observability.md`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::resource_manager::Consumption;

use super::call_result::EndedCall;
use super::cluster_state::ClusterState;
use super::stats::{ServerStats, SlowestRequest, Stats, StatsReport};
use crate::base::{BackoffKind, CommitMode, Timestamp};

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
    /// The part of that time spent waiting for PD to pass the minimum commit timestamp.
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
    /// A periodic reading of the stores and PD. It replaces the previous one.
    Cluster(&'a ClusterState),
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

/// A request that has ended, as a [`Measure`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EndedRequest<'a> {
    /// The request. PD counts as store 0.
    pub request: &'a RequestInfo,
    /// The kind of replica that it has read from, if it is a read.
    pub read_from: Option<ReadFrom>,
    /// Whether its [source](crate::RequestSource) is internal work of the application.
    pub is_internal: bool,
    /// Whether the client has a [`zone`](crate::ProtocolConfig::zone), and the store a `zone`
    /// label.
    pub is_zone_known: bool,
    /// Whether these zones are known, and differ (client-go: `AccessCrossZone`).
    pub is_cross_zone: bool,
    /// The duration.
    pub time: Duration,
    /// The response, if there is one.
    pub response: Option<&'a ResponseInfo>,
    /// The name of the transport error, such as `deadline`, if there is no response.
    pub error: Option<&'static str>,
}

impl EndedRequest<'_> {
    /// The name of the region error (`not_leader`) or transport error of the request, if any.
    pub fn failure(&self) -> Option<&'static str> {
        let refused = self.response.and_then(|response| response.region_error);
        refused.or(self.error)
    }
}

/// The kind of replica that has served a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadFrom {
    /// The leader.
    Leader,
    /// A replica that gets the read index from its leader first.
    Replica,
    /// Any replica whose data is complete up to the read timestamp (stale read).
    Stale,
}

/// A request, as an [`Interceptor`](crate::interceptor::Interceptor) sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestInfo {
    /// The name of the request, such as `Get` or `Prewrite`.
    pub command: &'static str,
    /// The read timestamp, or the start timestamp of the transaction that it concerns.
    pub start_ts: Option<Timestamp>,
    /// The region, if any.
    pub region: Option<u64>,
    /// The store that it is sent to.
    pub store: u64,
    /// The address of that store.
    pub address: Arc<str>,
    /// The number of this request within its call, starting at 1.
    pub attempt: u32,
    /// The encoded size, in bytes.
    pub bytes: u64,
    /// Whether it may change data.
    pub is_write: bool,
    /// Whether no caller waits for it, as for lock clean-up or the commit of secondary keys.
    pub is_background: bool,
    /// The resource group tag, by which TiKV aggregates the cost of requests.
    pub resource_tag: Bytes,
}

/// The response to a request, as an [`Interceptor`](crate::interceptor::Interceptor) sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResponseInfo {
    /// The time from when the request was ready to be sent.
    pub time: Duration,
    /// The part of that time that the request was queued in this process.
    pub queued: Duration,
    /// The encoded size, in bytes. Zero for a stream, of which only the start is reported.
    pub bytes: u64,
    /// The name of the region error, such as `not_leader`. Most region errors are retried.
    pub region_error: Option<&'static str>,
    /// The execution details reported by TiKV.
    pub server: ServerStats,
}

/// The value of [`RequestInfo::store`] in the metric event of a request to PD.
pub(crate) const PD_STORE_ID: u64 = 0;

impl Stats {
    pub(crate) fn add(&self, measure: &Measure<'_>) {
        self.0.lock().add(measure);
    }
}

impl StatsReport {
    pub(super) fn add(&mut self, measure: &Measure<'_>) {
        let commit = &mut self.commit;
        match *measure {
            Measure::Request(ended) => self.add_request(ended),
            Measure::Timestamp(time) => self.commands.entry("Tso").or_default().add(1, time),
            Measure::Backoff { kind, pause } => {
                self.backoffs.entry(kind).or_default().add(1, pause);
            }
            Measure::ResolvedLocks { count, time } => self.resolved_locks.add(count, time),
            Measure::LocalLatch(time) => commit.local_latch += time,
            Measure::Prewrite { keys, bytes, time } => {
                commit.keys += keys;
                commit.bytes += bytes;
                commit.prewrite += time;
            }
            Measure::CommitTimestamp(time) => commit.get_commit_ts += time,
            Measure::CommitTimestampLag(time) => commit.commit_ts_lag += time,
            Measure::CommitPrimary(time) => commit.commit += time,
            Measure::RequestUnitsWait(time) => self.request_units.waited += time,
            Measure::RequestUnits { read, write } => {
                self.request_units.read += read;
                self.request_units.write += write;
            }
            // The caller knows these already, or their requests are counted.
            Measure::Call { .. }
            | Measure::CallEnded(_)
            | Measure::Cluster(_)
            | Measure::RegionLoad { .. }
            | Measure::Flush { .. }
            | Measure::WriteThrottle(_)
            | Measure::Commit { .. } => {}
        }
    }

    fn add_request(&mut self, ended: &EndedRequest<'_>) {
        let (request, time) = (ended.request, ended.time);
        self.commands
            .entry(request.command)
            .or_default()
            .add(1, time);
        self.traffic.sent += request.bytes;
        if let Some(response) = ended.response {
            self.traffic.received += response.bytes;
            self.server.add(&response.server);
        }
        if let Some(error) = ended.failure() {
            *self.errors.entry(error).or_default() += 1;
        }
        // In a tie, the first request stays.
        if request.store != PD_STORE_ID && self.slowest.is_none_or(|known| time > known.time) {
            self.slowest = Some(SlowestRequest {
                command: request.command,
                region: request.region.unwrap_or_default(),
                store: request.store,
                time,
            });
        }
        match ended.read_from {
            Some(ReadFrom::Leader) => self.reads.leader += 1,
            Some(ReadFrom::Replica) => self.reads.replica += 1,
            Some(ReadFrom::Stale) => self.reads.stale += 1,
            None => {}
        }
    }
}
