//! Whether PD is available, and the cause if it is not.
//!
//! An outage begins when a refresh of the members finds no reachable leader, and ends with the next
//! response that needs a leader. No I/O and no clock: `discovery` reports the changes.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::{Error, Instant, Mutex};

/// The availability of PD, as one client sees it.
#[derive(Default)]
pub(super) struct Availability {
    /// Whether a response would leave `state` as it is. Every timestamp reads this instead of
    /// taking the lock, which would move a cache line between the cores.
    is_steady: AtomicBool,
    state: Mutex<AvailabilityState>,
}

#[derive(Default)]
struct AvailabilityState {
    /// Whether the leader has served a request since the cause of the last refresh.
    has_served: bool,
    outage: Option<Outage>,
}

struct Outage {
    since: Instant,
    /// The most recent failure.
    cause: Error,
}

/// The reason for a refresh of the members. It decides whether a failed refresh shows an outage.
#[derive(Clone, Copy)]
pub(super) enum RefreshCause {
    /// The leader is not known, or may have changed.
    LeaderInDoubt,
    /// A request has timed out reading etcd. The leader may still serve other requests.
    SlowEtcd,
    /// PD has responded to a request, and the periodic refresh is due.
    Periodic,
}

impl RefreshCause {
    pub(super) fn is_leader_serving(self) -> bool {
        matches!(self, RefreshCause::SlowEtcd | RefreshCause::Periodic)
    }
}

impl Availability {
    /// Records the start of a refresh. The leader is serving if one of its responses, or a slow
    /// etcd, has caused the refresh. A failure of the refresh then shows no outage.
    pub(super) fn on_refresh_started(&self, is_leader_serving: bool) {
        self.change(|state| state.has_served = is_leader_serving);
    }

    /// Records that a refresh has found no reachable leader. Returns whether an outage begins.
    pub(super) fn on_leader_missing(&self, now: Instant, cause: &Error) -> bool {
        self.change(|state| {
            // The list of members needs etcd. Timestamps and regions are served while etcd is slow.
            if state.has_served {
                return false;
            }
            let is_new = state.outage.is_none();
            let since = state.outage.as_ref().map_or(now, |outage| outage.since);
            let cause = cause.clone();
            state.outage = Some(Outage { since, cause });
            is_new
        })
    }

    /// Records a response that needs a leader. Returns the start of the outage that this ends.
    #[inline]
    pub(super) fn on_served(&self) -> Option<Instant> {
        if self.is_steady.load(Ordering::Relaxed) {
            return None;
        }
        self.end_outage()
    }

    #[cold]
    fn end_outage(&self) -> Option<Instant> {
        self.change(|state| {
            state.has_served = true;
            state.outage.take().map(|outage| outage.since)
        })
    }

    /// Whether PD's leader is lost, which is an outage.
    pub(super) fn is_lost(&self) -> bool {
        self.state.lock().outage.is_some()
    }

    /// The cause of the outage, if there is one.
    pub(super) fn cause(&self) -> Option<Error> {
        let state = self.state.lock();
        state.outage.as_ref().map(|outage| outage.cause.clone())
    }

    /// Whether PD may be slow rather than down: it serves other requests, or a refresh has failed
    /// already.
    pub(super) fn may_be_slow(&self) -> bool {
        let state = self.state.lock();
        state.has_served || state.outage.is_some()
    }

    fn change<T>(&self, change: impl FnOnce(&mut AvailabilityState) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let is_steady = state.has_served && state.outage.is_none();
        self.is_steady.store(is_steady, Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(message: &'static str) -> Error {
        Error::pd("GetMembers", message)
    }

    #[test]
    fn an_outage_keeps_its_start_and_its_latest_cause() {
        let pd = Availability::default();
        assert!(pd.on_leader_missing(Instant::from_millis(1), &failure("first")));
        assert!(!pd.on_leader_missing(Instant::from_millis(2), &failure("second")));
        assert_eq!((pd.is_lost(), pd.cause()), (true, Some(failure("second"))));

        assert_eq!(pd.on_served(), Some(Instant::from_millis(1)));
        assert_eq!(pd.on_served(), None);
        assert_eq!((pd.is_lost(), pd.cause()), (false, None));
    }

    #[test]
    fn a_failed_refresh_is_no_outage_while_the_leader_serves() {
        for (caused_by_response, has_response_meanwhile, is_outage) in [
            (false, false, true),
            (false, true, false),
            (true, false, false),
        ] {
            let pd = Availability::default();
            // A response before the refresh does not count.
            pd.on_served();
            pd.on_refresh_started(caused_by_response);
            if has_response_meanwhile {
                pd.on_served();
            }
            assert_eq!(pd.may_be_slow(), !is_outage);
            let has_begun = pd.on_leader_missing(Instant::ZERO, &failure("no leader"));
            assert_eq!((has_begun, pd.is_lost()), (is_outage, is_outage));
            assert!(pd.may_be_slow());
        }
    }

    #[test]
    fn only_a_response_ends_an_outage() {
        let pd = Availability::default();
        pd.on_leader_missing(Instant::ZERO, &failure("no leader"));
        pd.on_refresh_started(true);
        assert!(pd.is_lost());
        assert_eq!(pd.on_served(), Some(Instant::ZERO));
    }
}
