//! Log events. The core has no logger: it passes events to
//! [`Driver::report`](crate::driver::Driver::report), which logs or ignores them.

use std::sync::Arc;
use std::time::Duration;

use super::trace::TraceEvent;
use crate::base::{BackoffKind, Error, Key, KeyRange, Timestamp};

/// An event for the application's log.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Event {
    /// A call takes longer than a second, or has failed ten times. Reported once for each call. If
    /// the driver [sweeps](crate::driver::SlowCallWatch), the event comes while the call waits;
    /// otherwise it comes after the wait. Level: warning.
    ///
    /// The driver of `tikv` reports it within a quarter of a second after the first second.
    /// `region` and `store` are those of the awaited request or of the last error. A region lookup
    /// that several calls share is reported under its own name, such as `query_regions`, and the
    /// waiting calls afterwards.
    SlowCall {
        /// The name of the call.
        call: &'static str,
        /// The region that the call is waiting for, if any.
        region: Option<u64>,
        /// The store that the call is waiting for, if any. A request to PD has none.
        store: Option<u64>,
        /// The time since the call began.
        elapsed: Duration,
        /// The number of requests sent.
        attempts: u32,
        /// The time that the last request was queued in this process; zero while it is pending.
        queued: Duration,
        /// The last error; `None` if a response was only slow.
        cause: Option<Error>,
    },
    /// A request of a [traced](crate::driver::Driver::span) call has ended. Level: debug.
    Attempt {
        /// The name of the request, such as `Prewrite`.
        command: &'static str,
        /// The region, if any.
        region: Option<u64>,
        /// The store; `None` for PD.
        store: Option<u64>,
        /// The time until its response or failure.
        elapsed: Duration,
        /// The name of its region error or transport error.
        failure: Option<&'static str>,
    },
    /// Locks that a transaction no longer needs could not be removed. Its outcome is not affected;
    /// other transactions resolve the locks. Level: warning.
    LocksLeft {
        /// The start timestamp of the transaction.
        start_ts: Timestamp,
        /// The error.
        cause: Error,
    },
    /// TiKV rejected the commit of a key that must not fail, such as one whose primary is
    /// committed, and attached the key's records. A write may be lost. Level: error.
    CommitRejected {
        /// The start timestamp of the transaction.
        start_ts: Timestamp,
        /// The commit timestamp.
        commit_ts: Timestamp,
        /// The error.
        cause: Error,
        /// The key's lock and its newest versions, as text. Long keys and values are cut, and
        /// [`redact_keys`](crate::redact_keys) applies.
        mvcc: String,
    },
    /// A backoff begins, or a transaction is retried after a conflict. Level: debug.
    Retry {
        /// The name of the call.
        call: &'static str,
        /// The kind of failure.
        kind: BackoffKind,
        /// The backoff time.
        pause: Duration,
        /// The error.
        cause: Error,
    },
    /// A store does not respond. Level: warning.
    StoreUnreachable {
        /// The store id.
        store: u64,
        /// The error of the health check.
        cause: Error,
    },
    /// An unreachable store responds again. Level: information.
    StoreReachable {
        /// The store id.
        store: u64,
        /// The address of the store.
        address: Arc<str>,
        /// The duration of the outage.
        after: Duration,
    },
    /// No PD member responds, or PD has no leader. Level: warning.
    PdUnavailable {
        /// The last error from a PD member.
        cause: Error,
    },
    /// PD has a leader again. Level: information.
    PdAvailable {
        /// The leader's URL.
        leader: Arc<str>,
        /// The duration of the outage.
        after: Duration,
    },
    /// A [`GcWorker`](crate::GcWorker) has read the safe points, before it decides whether to run a
    /// round. A worker normally reports this every ten minutes. Level: information.
    GcSafePoint {
        /// The safe point for transactions.
        safe_point: Timestamp,
        /// The safe point of the last complete round of any process; zero before the first one.
        collected: Timestamp,
        /// The age of `collected` by PD's clock; `None` before the first round.
        age: Option<Duration>,
    },
    /// This process has finished a round of garbage collection. Level: information.
    GcFinished {
        /// The new safe point, up to which TiKV may remove old versions.
        safe_point: Timestamp,
        /// The time since the round advanced the safe point for transactions.
        elapsed: Duration,
        /// The number of regions that were scanned for locks.
        regions: usize,
        /// The number of locks of old transactions that were removed.
        resolved_locks: u64,
        /// PD's description of what held the safe point back, usually a barrier.
        blocker: Option<String>,
    },
    /// A round of a [`GcWorker`](crate::GcWorker) was due, but the safe point could not advance.
    /// Level: information.
    GcBlocked {
        /// The safe point for transactions.
        safe_point: Timestamp,
        /// PD's description of what holds it back, usually a barrier.
        blocker: String,
    },
    /// A [`GcWorker`](crate::GcWorker) could not finish a round. It retries within a minute. Level:
    /// warning.
    GcFailed {
        /// The error.
        cause: Error,
    },
    /// A [`Barrier`](crate::Barrier) was not renewed in time, and the versions that it protected
    /// may be gone. Level: warning.
    BarrierLost {
        /// The barrier's name.
        name: String,
        /// The error of the last renewal.
        cause: Error,
    },
    /// A step of a call, in a [category](crate::driver::Driver::traces) that the driver wants.
    /// Level: trace.
    Trace(TraceEvent),
    /// The client's keyspace is disabled or gone, so its reads and writes fail. Level: warning.
    KeyspaceUnavailable {
        /// The error of these calls.
        cause: Error,
    },
    /// The client's keyspace is enabled again. Level: information.
    KeyspaceAvailable,
    /// A [`ChangeFeed`](crate::ChangeFeed) waits for an open transaction. Reported every 30 s.
    /// Level: warning.
    FeedBlocked {
        /// The region.
        region: u64,
        /// The locked key, and the start timestamp of its transaction. `None` if the client finds
        /// no such lock. The store may then still track a lock that is gone; a transfer of the
        /// region's leader clears that lock.
        lock: Option<(Key, Timestamp)>,
        /// The time since the feed's checkpoint has last risen.
        waited: Duration,
    },
    /// A [`ChangeFeed`](crate::ChangeFeed) has split a region at the keys `r` and `s`, because
    /// writes of keys that begin with `r` kept interrupting the feed. Level: warning.
    FeedSplitRegion {
        /// The region.
        region: u64,
    },
    /// PD has granted a timestamp that is invalid, or not above an earlier one. The client does not
    /// use it. Reported at most every 10 s. Level: warning.
    TimestampRejected {
        /// The error, which names the timestamps.
        cause: Error,
    },
    /// A [`ChangeFeed`](crate::ChangeFeed) is 30 s or more behind, and its lag has not fallen in
    /// the last 30 s. Also reported when its disk fails or is full. Level: warning.
    #[non_exhaustive]
    FeedBehind {
        /// The range of the feed.
        range: KeyRange,
        /// The age of the last checkpoint that the application has taken.
        lag: Duration,
        /// `region`, `store`, `pd`, `lock`, `backlog`, `disk` or `consumer`.
        cause: &'static str,
        /// A description for the operator: the region, store or lock, and what to do.
        advice: String,
    },
    /// A [`ChangeFeed`](crate::ChangeFeed) has split a region, because its store tracked a lock
    /// that is gone. Level: warning.
    FeedSplitForLock {
        /// The region.
        region: u64,
    },
    /// A store is slow or does not serve requests, although it has not failed a health check. Reads
    /// that any replica can serve prefer other stores. Reported again if the reason changes. Level:
    /// warning.
    #[non_exhaustive]
    StoreAvoided {
        /// The store id.
        store: u64,
        /// The address of the store.
        address: Arc<str>,
        /// A description for the operator.
        reason: &'static str,
    },
    /// Reads no longer [avoid](Self::StoreAvoided) a store. Level: information.
    #[non_exhaustive]
    StoreNoLongerAvoided {
        /// The store id.
        store: u64,
        /// The address of the store.
        address: Arc<str>,
        /// The time for which it was avoided.
        after: Duration,
    },
}

/// The duration from which a call is reported as slow.
pub(crate) const SLOW_CALL: Duration = Duration::from_secs(1);
/// The number of failures from which a call is reported as slow.
pub(crate) const SLOW_CALL_FAILURES: u32 = 10;
