//! Writes the core's spans and events to `tracing`, if the feature is on. The target is `tikv`.

use std::sync::atomic::{AtomicU64, Ordering};

use tikv_core::driver::{Event, Instant};

#[cfg(feature = "tracing")]
use crate::runtime::thread_end::{self, Library};

/// Limits some kinds of warnings to one per second. An outage would otherwise cause such a warning
/// for each transaction, or for each change feed.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    // For each kind of event, the first second in which it is logged as a warning again.
    locks_left: AtomicU64,
    feed_blocked: AtomicU64,
    feed_behind: AtomicU64,
}

impl Throttle {
    /// Records an event. Returns whether its kind is throttled and has already occurred in this
    /// second.
    pub(crate) fn record(&self, event: &Event, now: impl FnOnce() -> Instant) -> bool {
        let next_warning = match event {
            Event::LocksLeft { .. } => &self.locks_left,
            Event::FeedBlocked { .. } => &self.feed_blocked,
            Event::FeedBehind { .. } => &self.feed_behind,
            _ => return false,
        };
        let second = now().as_nanos() / 1_000_000_000;
        let throttled_until = next_warning.fetch_max(second + 1, Ordering::Relaxed);
        second < throttled_until
    }
}

/// The span of a call.
#[cfg(feature = "tracing")]
pub(crate) struct CallSpan(tracing::Span);

#[cfg(feature = "tracing")]
impl CallSpan {
    /// A child of the caller's span; `None` if the subscriber does not want it.
    pub(crate) fn begin(call: &'static str) -> Option<Self> {
        use tracing::debug_span;

        let begin = || debug_span!(target: "tikv", "tikv", otel.name = call, otel.kind = "client");
        let span = Library::Spans.call(begin)?;
        (!span.is_disabled()).then(|| CallSpan(span))
    }
}

#[cfg(feature = "tracing")]
impl Drop for CallSpan {
    fn drop(&mut self) {
        let span = std::mem::replace(&mut self.0, tracing::Span::none());
        if Library::Spans.is_intact() || thread_end::is_in_runtime() {
            thread_end::catch(|| drop(span));
        } else {
            thread_end::drop_on_new_thread(span);
        }
    }
}

#[cfg(feature = "tracing")]
impl tikv_core::driver::Span for CallSpan {
    fn in_scope(&self, report: &dyn Fn()) {
        let entered = Library::Spans.call(|| self.0.enter());
        report();
        thread_end::catch(|| drop(entered));
    }
}

/// Passes an event to the application's subscriber. If `is_repeated`, a warning that the
/// [`Throttle`] limits is logged at the level debug.
#[cfg(feature = "tracing")]
pub(crate) fn write(event: &Event, is_repeated: bool) {
    use tikv_core::error::Escaped;
    use tracing::{debug, info, warn};

    match event {
        Event::SlowCall {
            call,
            region,
            store,
            elapsed,
            attempts,
            queued,
            cause,
        } => {
            let cause = cause.as_ref().map(tracing::field::display);
            warn!(target: "tikv", call, region, store, ?elapsed, attempts, ?queued, cause, "slow call");
        }
        Event::Attempt {
            command,
            region,
            store,
            elapsed,
            failure,
        } => debug!(target: "tikv", command, region, store, ?elapsed, failure, "attempt"),
        Event::LocksLeft { start_ts, cause } if is_repeated => {
            debug!(target: "tikv", %start_ts, %cause, "locks were not removed");
        }
        Event::LocksLeft { start_ts, cause } => {
            warn!(target: "tikv", %start_ts, %cause, "locks were not removed");
        }
        Event::CommitRejected {
            start_ts,
            commit_ts,
            cause,
            mvcc,
        } => {
            let mvcc = Escaped::whole(mvcc);
            tracing::error!(target: "tikv", %start_ts, %commit_ts, %cause, %mvcc, "commit of a key was rejected");
        }
        Event::Retry {
            call,
            kind,
            pause,
            cause,
        } => debug!(target: "tikv", call, %kind, ?pause, %cause, "retry"),
        Event::StoreUnreachable { store, cause } => {
            warn!(target: "tikv", store, %cause, "store is unavailable");
        }
        Event::StoreReachable {
            store,
            address,
            after,
        } => {
            let address = Escaped::new(address);
            info!(target: "tikv", store, %address, ?after, "store is available again");
        }
        Event::StoreAvoided {
            store,
            address,
            reason,
            ..
        } => {
            let address = Escaped::new(address);
            warn!(target: "tikv", store, %address, reason, "store is avoided");
        }
        Event::StoreNoLongerAvoided {
            store,
            address,
            after,
            ..
        } => {
            let address = Escaped::new(address);
            info!(target: "tikv", store, %address, ?after, "store is no longer avoided");
        }
        Event::PdUnavailable { cause } => {
            warn!(target: "tikv", %cause, "PD is unavailable");
        }
        Event::PdAvailable { leader, after } => {
            let leader = Escaped::new(leader);
            info!(target: "tikv", %leader, ?after, "PD is available again");
        }
        Event::TimestampRejected { cause } => {
            warn!(target: "tikv", %cause, "timestamp from PD is rejected");
        }
        Event::KeyspaceUnavailable { cause } => {
            warn!(target: "tikv", %cause, "keyspace is unavailable");
        }
        Event::KeyspaceAvailable => info!(target: "tikv", "keyspace is available again"),
        Event::GcSafePoint {
            safe_point,
            collected,
            age,
        } => {
            let age = age.as_ref().map(tracing::field::debug);
            info!(target: "tikv", %safe_point, %collected, age, "GC safe point");
        }
        Event::GcFinished {
            safe_point,
            elapsed,
            regions,
            resolved_locks,
            blocker,
        } => info!(
            target: "tikv", %safe_point, ?elapsed, regions, resolved_locks,
            blocker = blocker.as_deref().map(text),
            "garbage collection finished"
        ),
        Event::GcBlocked {
            safe_point,
            blocker,
        } => {
            let blocker = text(blocker);
            info!(target: "tikv", %safe_point, blocker, "garbage collection is blocked");
        }
        Event::GcFailed { cause } => {
            warn!(target: "tikv", %cause, "garbage collection failed");
        }
        Event::BarrierLost { name, cause } => {
            warn!(target: "tikv", barrier = text(name), %cause, "GC barrier has expired");
        }
        Event::FeedBlocked { .. } | Event::FeedBehind { .. } if is_repeated => {
            debug!(target: "tikv", ?event);
        }
        Event::FeedBehind {
            range,
            lag,
            cause,
            advice,
            ..
        } => {
            let advice = text(advice);
            warn!(target: "tikv", ?range, ?lag, cause, advice, "change feed is behind");
        }
        Event::FeedBlocked {
            region,
            lock: Some((key, start_ts)),
            waited,
        } => {
            let key = Escaped::new(key);
            warn!(target: "tikv", region, %key, %start_ts, ?waited, "change feed waits for a transaction");
        }
        Event::FeedBlocked { region, waited, .. } => warn!(
            target: "tikv", region, ?waited,
            "change feed waits for a lock that is gone; transfer the region's leader"
        ),
        Event::FeedSplitForLock { region } => {
            warn!(target: "tikv", region, "change feed has split a region for a lock that is gone");
        }
        Event::FeedSplitRegion { region } => {
            warn!(target: "tikv", region, "change feed has split a region at r and s");
        }
        Event::Trace(event) => super::trace::write(event),
        other => debug!(target: "tikv", event = ?other),
    }
}

/// A string field with a text from outside the client. If the text needed escaping, it is passed as
/// a `Display` value, since subscribers escape the backslashes of strings.
#[cfg(feature = "tracing")]
fn text(exact: &str) -> Box<dyn tracing::Value> {
    let escaped = tikv_core::error::Escaped::new(exact).to_string();
    if escaped == exact {
        Box::new(escaped)
    } else {
        Box::new(tracing::field::display(escaped))
    }
}

/// Nothing is written without the feature.
#[cfg(not(feature = "tracing"))]
pub(crate) fn write(_: &Event, _: bool) {}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tikv_core::{Error, Timestamp};

    use super::*;

    #[test]
    fn locks_that_are_left_cause_one_warning_per_second() {
        let event = Event::LocksLeft {
            start_ts: Timestamp::MAX,
            cause: Error::Closed,
        };
        let throttle = Throttle::default();
        let at = |millis| throttle.record(&event, || Instant::ZERO + Duration::from_millis(millis));
        assert_eq!(
            [0, 999, 1_000, 1_001, 5_000].map(at),
            [false, true, false, true, false]
        );
    }
}
