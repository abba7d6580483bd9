//! Ends the backoffs of a client's calls when the service that they wait for has recovered.
//!
//! The evidence is a response to another request, so nothing is sent to get it. No I/O and no
//! clock: `call::back_off` sleeps until the time that it gets here.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::service::{Awaited, Service};
use crate::base::{Instant, Mutex};

/// The calls of one client that are in a backoff, by the service that they wait for.
#[derive(Debug, Default)]
pub(crate) struct Recoveries {
    /// The time after which no service is watched, in nanoseconds. Every response reads this
    /// instead of taking the lock.
    watched_until: AtomicU64,
    state: Mutex<RecoveryState>,
}

/// The registration of one backoff, which ends when this value is dropped.
pub(crate) struct WaitingCall<'a> {
    recoveries: &'a Recoveries,
    number: u64,
    services: Awaited,
}

#[derive(Debug, Default)]
struct RecoveryState {
    watches: BTreeMap<Service, ServiceWatch>,
    /// The backoffs by their numbers, which follow the order in which they began.
    backoffs: BTreeMap<u64, PendingBackoff>,
    next_number: u64,
    /// The earliest time at which another call may retry.
    next_retry: Instant,
    pruned_at: Instant,
}

/// A service that has failed lately.
#[derive(Debug, Default)]
struct ServiceWatch {
    /// The time after which the watch is removed.
    until: Instant,
    /// The time of the last evidence that the service serves requests.
    served_at: Option<Instant>,
    /// The numbers of the backoffs that wait for the service.
    waiting: BTreeSet<u64>,
}

#[derive(Debug)]
struct PendingBackoff {
    /// The time at which the backoff ends without a recovery.
    until: Instant,
    /// The earlier time at which the backoff ends; `None` until a recovery.
    retry_at: Option<Instant>,
    waker: Option<Waker>,
}

impl Recoveries {
    /// Registers a backoff from `now` to `until`, after an attempt that began at `attempted_at` or
    /// later. A recovery since then counts too, because it may have come too late for the attempt.
    pub(crate) fn wait_for(
        &self,
        services: Awaited,
        attempted_at: Instant,
        now: Instant,
        until: Instant,
    ) -> WaitingCall<'_> {
        let mut state = self.state.lock();
        state.prune(now);
        state.next_number += 1;
        let number = state.next_number;
        let backoff = PendingBackoff {
            until,
            retry_at: None,
            waker: None,
        };
        state.backoffs.insert(number, backoff);

        let mut has_recovered = false;
        for service in &services {
            let watch = self.watch(&mut state, *service, until);
            has_recovered |= watch.served_at >= Some(attempted_at);
            watch.waiting.insert(number);
        }
        if has_recovered {
            // The new backoff has no waker yet, so there is nothing to wake.
            state.release(number, now);
        }
        WaitingCall {
            recoveries: self,
            number,
            services,
        }
    }

    /// Whether [`on_served`](Self::on_served) may have an effect.
    #[inline]
    pub(crate) fn is_watching(&self, now: Instant) -> bool {
        now.as_nanos() < self.watched_until.load(Ordering::Relaxed)
    }

    /// Records that a service has served a request, and ends the backoffs that wait for it.
    #[inline]
    pub(crate) fn on_served(&self, service: Service, now: Instant) {
        if self.is_watching(now) {
            self.release_all(service, now);
        }
    }

    /// Records that another server has taken over a service. Calls that have failed at the old
    /// server skip their backoff. Calls that are already in a backoff wait for a response of the
    /// new server, which may still be starting.
    pub(crate) fn on_moved(&self, service: Service, now: Instant) {
        let mut state = self.state.lock();
        self.watch(&mut state, service, now).served_at = Some(now);
    }

    #[cold]
    fn release_all(&self, service: Service, now: Instant) {
        let mut state = self.state.lock();
        let Some(watch) = state.watches.get_mut(&service) else {
            return;
        };
        watch.served_at = Some(now);
        let waiting = std::mem::take(&mut watch.waiting);
        let mut wakers = Vec::new();
        for number in waiting {
            wakers.extend(state.release(number, now));
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Watches a service until some time after `end`.
    fn watch<'s>(
        &self,
        state: &'s mut RecoveryState,
        service: Service,
        end: Instant,
    ) -> &'s mut ServiceWatch {
        let watch = state.watches.entry(service).or_default();
        watch.until = watch.until.max(end + WATCH_TIME);
        self.watched_until
            .fetch_max(watch.until.as_nanos(), Ordering::Relaxed);
        watch
    }
}

impl WaitingCall<'_> {
    /// Waits for a recovery. Returns the time at which the call may retry.
    pub(crate) async fn retry_at(&self) -> Instant {
        poll_fn(|cx| {
            let mut state = self.recoveries.state.lock();
            let Some(backoff) = state.backoffs.get_mut(&self.number) else {
                return Poll::Pending;
            };
            if let Some(retry_at) = backoff.retry_at {
                return Poll::Ready(retry_at);
            }
            let replaced = backoff.waker.replace(cx.waker().clone());
            // The waker is dropped outside of the lock: it may own a task.
            drop(state);
            drop(replaced);
            Poll::Pending
        })
        .await
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        let mut state = self.recoveries.state.lock();
        for service in &self.services {
            if let Some(watch) = state.watches.get_mut(service) {
                watch.waiting.remove(&self.number);
            }
        }
        let backoff = state.backoffs.remove(&self.number);
        // The backoff may hold a waker, which is dropped outside of the lock: it may own a task.
        drop(state);
        drop(backoff);
    }
}

impl RecoveryState {
    /// Gives a backoff the next time for a retry, unless it has one, or ends earlier by itself.
    /// Returns the waker of its call.
    fn release(&mut self, number: u64, now: Instant) -> Option<Waker> {
        let retry_at = self.next_retry.max(now);
        let backoff = self.backoffs.get_mut(&number)?;
        if backoff.retry_at.is_some() || backoff.until <= retry_at {
            return None;
        }
        backoff.retry_at = Some(retry_at);
        self.next_retry = retry_at + retry_interval(retry_at.since(now));
        backoff.waker.take()
    }

    /// Removes the watches that have ended, at most once in a [`WATCH_TIME`].
    fn prune(&mut self, now: Instant) {
        if now >= self.pruned_at + WATCH_TIME {
            self.pruned_at = now;
            self.watches.retain(|_, watch| now < watch.until);
        }
    }
}

/// The interval between two retries that come `delay` after a recovery. A server that has just
/// returned gets few requests at first, and then twice as many in each [`DOUBLING_TIME`].
fn retry_interval(delay: Duration) -> Duration {
    let doublings = delay.as_micros() / DOUBLING_TIME.as_micros();
    FIRST_INTERVAL / (1 << doublings.min(DOUBLINGS_MAX))
}

/// The time for which a service is watched after a backoff, so that it covers the next attempt.
const WATCH_TIME: Duration = Duration::from_secs(5);
/// The interval between the first retries after a recovery.
const FIRST_INTERVAL: Duration = Duration::from_millis(2);
/// The time after which the rate of retries doubles.
const DOUBLING_TIME: Duration = Duration::from_millis(20);
/// The most doublings of the rate, which then is 16,000 retries in a second.
const DOUBLINGS_MAX: u128 = 5;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use smallvec::smallvec;

    use super::Service::{Leader, Pd, Store};
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_millis(ms)
    }

    fn retry_ms(call: &WaitingCall<'_>) -> Option<u64> {
        call.retry_at().now_or_never().map(Instant::as_millis)
    }

    #[test]
    fn a_backoff_ends_with_the_recovery_of_one_of_its_services() {
        for (served, expected) in [
            (Store(1), Some(20)),
            (Leader(7), Some(20)),
            (Store(7), None),
            (Pd, None),
        ] {
            let recoveries = Recoveries::default();
            let services = smallvec![Store(1), Leader(7)];
            let call = recoveries.wait_for(services, at(0), at(10), at(500));
            recoveries.on_served(served, at(20));
            assert_eq!(retry_ms(&call), expected, "{served:?}");
        }
    }

    #[test]
    fn an_earlier_recovery_counts_if_it_came_during_the_attempt() {
        let recoveries = Recoveries::default();
        let wait = |attempted_at| recoveries.wait_for(smallvec![Pd], attempted_at, at(50), at(500));
        let sleeping = recoveries.wait_for(smallvec![Pd], at(0), at(10), at(500));
        recoveries.on_moved(Pd, at(30));
        assert_eq!(retry_ms(&sleeping), None);
        assert_eq!(retry_ms(&wait(at(31))), None);
        assert_eq!(retry_ms(&wait(at(29))), Some(50));
    }

    #[test]
    fn calls_retry_in_order_and_at_a_growing_rate() {
        let recoveries = Recoveries::default();
        let wait = |_| recoveries.wait_for(smallvec![Pd], at(0), at(0), at(1_000));
        let calls: Vec<_> = (0..20_000).map(wait).collect();
        recoveries.on_served(Pd, at(0));
        let times: Vec<_> = calls.iter().map_while(retry_ms).collect();
        assert!(times.is_sorted());
        let before = |ms| times.partition_point(|time| *time < ms);
        assert_eq!([1, 20, 40, 120, 500].map(before), [1, 10, 30, 630, 6_710]);
        // The others retry when their own backoff ends.
        assert_eq!(times.len(), 14_710);
    }

    #[test]
    fn nothing_is_kept_long_after_the_last_backoff() {
        let recoveries = Recoveries::default();
        for region in 0..100 {
            drop(recoveries.wait_for(smallvec![Leader(region)], at(0), at(0), at(500)));
        }
        assert!(recoveries.is_watching(at(5_499)) && !recoveries.is_watching(at(5_500)));
        let _call = recoveries.wait_for(smallvec![Pd], at(0), at(5_500), at(6_000));
        let state = recoveries.state.lock();
        assert_eq!((state.watches.len(), state.backoffs.len()), (1, 1));
    }
}
