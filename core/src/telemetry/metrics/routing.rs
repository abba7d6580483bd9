//! Metric events of the region cache and of the choice of replicas.

use std::time::Duration;

/// A metric event of routing. Static strings are client-go's label values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum RoutingMeasure<'a> {
    /// A region is loaded from PD.
    Load {
        /// `ByKey`, `ByEndKey` or `ByID`.
        by: &'static str,
        /// The reason, such as `Missing`.
        reason: &'static str,
    },
    /// A call has waited for PD to look up a region.
    Lookup {
        /// `get_region_when_miss` or `get_region_by_id`.
        operation: &'static str,
        /// The duration.
        time: Duration,
        /// Whether it has succeeded.
        is_ok: bool,
    },
    /// A request has failed or invalidated cached routes, such as by `send_fail`.
    Invalidation(&'static str),
    /// PD has returned a region that is older than the cached one, or regions with a gap.
    StaleRegion,
    /// PD has returned buckets that are older than the cached ones.
    StaleBuckets,
    /// The buckets of a located region reached beyond its bounds.
    BucketsClamped,
    /// No replica could be selected: `invalid`, `exhausted` or `stale_store`.
    NoReplica(&'static str),
    /// A request to a region has succeeded or failed.
    Attempts {
        /// The number of attempts after the first.
        retries: u32,
        /// Whether it began as a stale read.
        is_stale_read: bool,
    },
    /// A read that prefers the leader has selected a replica.
    PreferLeader {
        /// The store of the replica.
        store: u64,
        /// Whether it is the leader.
        is_leader: bool,
    },
    /// A store has too many requests of this client in flight.
    StoreLimit {
        /// The store id.
        store: u64,
        /// The address.
        address: &'a str,
    },
    /// A health check of a store has ended.
    HealthCheck {
        /// The address.
        address: &'a str,
        /// The duration.
        time: Duration,
        /// Whether the store serves.
        is_ok: bool,
    },
}
