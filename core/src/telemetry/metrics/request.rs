//! The description of a request and its response, for metrics and interceptors.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::base::Timestamp;
use crate::telemetry::stats::ServerStats;

/// A request that has ended, as a [`Measure`](super::Measure).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EndedRequest<'a> {
    /// The request. PD counts as store 0.
    pub request: &'a RequestInfo,
    /// The kind of replica that was read from, if the request is a read.
    pub read_from: Option<ReadFrom>,
    /// Whether the request's [source](crate::RequestSource) is internal work of the application.
    pub is_internal: bool,
    /// Whether the client has a [`zone`](crate::ProtocolConfig::zone), and the store a `zone`
    /// label.
    pub is_zone_known: bool,
    /// Whether the zones of the client and the store are known, and differ (client-go:
    /// `AccessCrossZone`).
    pub is_cross_zone: bool,
    /// The request's source as TiKV gets it; empty if there is none.
    pub source: &'a str,
    /// Whether the request is an attempt of a stale read, even if the leader serves it.
    pub is_of_stale_read: bool,
    /// The store that has forwarded the request, if any.
    pub via: Option<u64>,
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
    /// Whether the request may change data.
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
    /// The part of `time` for which the request was queued in this process.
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
