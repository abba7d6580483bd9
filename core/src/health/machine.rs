//! The health of one store as a state machine. No I/O, no clock and no lock.
//!
//! ```text
//!           ┌──Missed───────► Suspected ─────Served───────┐
//! Healthy ──┼──Marked───────► Slow ──────────time─────────┼── Healthy
//!           ├──TestFailed───► Unresponsive ──TestPassed───┤
//!           └──CheckFailed──► Lost ──────────CheckPassed──┘
//! ```
//!
//! The condition on each line of the diagram begins and ends independently of the others, since a
//! store that passes its health check again may still serve no reads. The state is that of the
//! lowest line that applies. A slow score or a high latency acts as `Marked`, and
//! `SuspicionCleared` acts as `Served`.
//!
//! | state | requests to the leader | reads that any replica can serve | probe |
//! |---|---|---|---|
//! | `Suspected` | have their route checked first | | |
//! | `Slow` | | prefer other stores | health feedback |
//! | `Unresponsive` | | rank it last | a test read |
//! | `Lost` | go to other replicas | skip it, or rank it last if it responds | a health check |

use std::time::Duration;

use super::read_times::RoundLatency;
use super::slowness::{AvoidReason, SlownessSignals};
use crate::base::{Error, Instant};

/// The reachability of a store, as far as this client knows. (client-go: `livenessState`)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Liveness {
    /// The store is not known to have failed.
    Reachable,
    /// The store did not respond to the last health check, or reported that it is not serving. It
    /// is checked again until it serves.
    Unreachable,
    /// The store responds, but reports an unknown serving status.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Healthy,
    Suspected,
    Slow,
    Unresponsive,
    Lost,
}

/// The kinds of request that a store runs on separate threads, so that one can hang alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessKind {
    Read,
    Write,
}

/// An observation about a store.
#[derive(Clone, Debug)]
pub(crate) enum Signal {
    /// A request to a leader, sent at this time, has got no useful response.
    Missed(AccessKind, Instant),
    /// A request to a leader, sent at this time, was served.
    Served(AccessKind, Instant),
    /// A request has had too little time to be served, because it has waited for a check.
    SuspicionCleared(AccessKind),
    /// The store counts as slow for a short time.
    Marked(AvoidReason),
    /// The store has reported its slow score, from 1 to 100.
    Score(u8),
    /// The latency of the store's reads in a round, and the median of the means of all stores.
    Latency {
        latency: RoundLatency,
        typical: Option<Duration>,
    },
    /// A request for health feedback has taken this time.
    Feedback(Duration),
    /// A test read has got no response in time, although other stores respond.
    TestFailed,
    /// A test read has got a response in time.
    TestPassed,
    /// The health check that `began` at this time has failed. `found` is never `Reachable`.
    CheckFailed {
        found: Liveness,
        cause: Error,
        began: Instant,
    },
    /// The health check that `began` at this time has passed.
    CheckPassed { began: Instant },
    /// The store was removed from the cluster, and is back. No task probes it any more.
    Rejoined,
}

/// The change of liveness that a signal has caused.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LivenessChange {
    Unchanged,
    /// The store became unreachable with this error. The caller must watch the store until it
    /// recovers.
    Lost(Error),
    /// The store is reachable again after an outage of this duration.
    Back(Duration),
}

/// A change in the avoidance of a store that has not been reported yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AvoidanceChange {
    Began(AvoidReason),
    /// The avoidance has lasted for this time.
    Ended(Duration),
}

/// The request that can show a store's recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NeededProbe {
    HealthCheck,
    TestRead,
    Feedback,
}

#[derive(Debug, Default)]
pub(super) struct HealthMachine {
    /// For each [`AccessKind`], the send time of the newest request without a useful response.
    missed: [Option<Instant>; 2],
    pub(super) slowness: SlownessSignals,
    pub(super) is_unresponsive: bool,
    /// Set if the last health check has failed.
    pub(super) outage: Option<StoreOutage>,
    /// Set in the states `Unresponsive` and `Lost`.
    watch: Option<ProbeTimes>,
    passed_check: Option<PassedCheck>,
    reported: Option<ReportedAvoidance>,
}

/// The result of a failed health check.
#[derive(Debug)]
pub(super) struct StoreOutage {
    pub(super) liveness: Liveness,
    pub(super) cause: Error,
}

#[derive(Clone, Copy, Debug)]
struct ReportedAvoidance {
    /// The last reported reason.
    reason: AvoidReason,
    /// The start of the avoidance.
    since: Instant,
}

#[derive(Clone, Copy, Debug)]
struct ProbeTimes {
    /// The start of the current state.
    since: Instant,
    probed_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct PassedCheck {
    began: Instant,
    ended: Instant,
}

impl HealthMachine {
    pub(super) fn state(&self, now: Instant) -> State {
        if self.outage.is_some() {
            State::Lost
        } else if self.is_unresponsive {
            State::Unresponsive
        } else if now < self.slowness.slow_until() {
            State::Slow
        } else if self.missed.iter().any(Option::is_some) {
            State::Suspected
        } else {
            State::Healthy
        }
    }

    pub(super) fn on(&mut self, signal: Signal, now: Instant) -> LivenessChange {
        let before = self.state(now);
        self.record(signal, now);
        let after = self.state(now);
        if after == before {
            return LivenessChange::Unchanged;
        }

        let lasted = self
            .watch
            .map_or(Duration::ZERO, |watch| now.since(watch.since));
        let times = ProbeTimes {
            since: now,
            probed_at: now,
        };
        self.watch = matches!(after, State::Unresponsive | State::Lost).then_some(times);
        match &self.outage {
            Some(outage) => LivenessChange::Lost(outage.cause.clone()),
            None if before == State::Lost => LivenessChange::Back(lasted),
            None => LivenessChange::Unchanged,
        }
    }

    fn record(&mut self, signal: Signal, now: Instant) {
        match signal {
            Signal::Missed(access, sent_at) => {
                let missed = &mut self.missed[access as usize];
                *missed = Some(sent_at).max(*missed);
            }
            // An earlier request may have been served before the store began to fail.
            Signal::Served(access, sent_at) => {
                self.missed[access as usize].take_if(|missed| *missed <= sent_at);
            }
            Signal::SuspicionCleared(access) => self.missed[access as usize] = None,
            Signal::Marked(reason) => self.slowness.mark(reason, now),
            Signal::Score(score) => self.slowness.on_slow_score(score, now),
            Signal::Latency { latency, typical } => {
                self.slowness.on_latency_round(latency, typical, now);
            }
            Signal::Feedback(elapsed) => self.slowness.on_feedback(elapsed, now),
            Signal::TestFailed => self.is_unresponsive = true,
            Signal::TestPassed => self.is_unresponsive = false,
            // Checks with different timeouts overlap, and a slow store passes only the long one. So
            // a failure is ignored if another check has passed since the failed one began.
            Signal::CheckFailed {
                found,
                cause,
                began,
            } => {
                debug_assert_ne!(found, Liveness::Reachable);
                if self.passed_check.is_none_or(|passed| passed.ended <= began) {
                    self.outage = Some(StoreOutage {
                        liveness: found,
                        cause,
                    });
                }
            }
            Signal::CheckPassed { began } => {
                self.outage = None;
                self.passed_check = Some(PassedCheck { began, ended: now });
            }
            Signal::Rejoined => {
                self.outage = None;
                self.is_unresponsive = false;
            }
        }
    }

    pub(super) fn is_suspected(&self, access: AccessKind) -> bool {
        self.missed[access as usize].is_some()
    }

    pub(super) fn needed_probe(&self, now: Instant) -> Option<NeededProbe> {
        match self.state(now) {
            State::Lost => Some(NeededProbe::HealthCheck),
            State::Unresponsive => Some(NeededProbe::TestRead),
            State::Slow => self
                .slowness
                .needs_feedback(now)
                .then_some(NeededProbe::Feedback),
            State::Suspected | State::Healthy => None,
        }
    }

    pub(super) fn watched_since(&self) -> Option<Instant> {
        self.watch.map(|watch| watch.since)
    }

    pub(super) fn claim_probe(&mut self, now: Instant, gap: Duration) -> Option<Duration> {
        let watch = self.watch.as_mut()?;
        let after = now.since(watch.probed_at);
        if after < gap {
            return None;
        }
        watch.probed_at = now;
        Some(after)
    }

    pub(super) fn passed_check_at(&self) -> Option<Instant> {
        self.passed_check.map(|check| check.ended)
    }

    pub(super) fn check_timeout(&self, usual: Duration, now: Instant) -> Duration {
        let recent = self
            .passed_check
            .filter(|it| now < it.ended + CHECK_TIME_KEPT);
        let needed = recent.map_or(usual, |it| it.ended.since(it.began) * 2);
        needed.clamp(usual, usual.saturating_mul(LONG_CHECK_FACTOR))
    }

    pub(super) fn take_change(&mut self, now: Instant) -> Option<AvoidanceChange> {
        let reason = match self.state(now) {
            // An outage has its own reports.
            State::Lost => return None,
            State::Unresponsive => Some(AvoidReason::Unresponsive),
            State::Slow => self.slowness.reason(now),
            // The store's slow mark has expired, but nothing has shown a recovery.
            State::Suspected => return None,
            State::Healthy => None,
        };

        let since = self.reported.map_or(now, |reported| reported.since);
        let is_reported = reason == self.reported.map(|it| it.reason);
        // A failed health check is reported as an outage.
        if is_reported || reason == Some(AvoidReason::Failed) {
            return None;
        }
        self.reported = reason.map(|reason| ReportedAvoidance { reason, since });
        Some(match reason {
            Some(reason) => AvoidanceChange::Began(reason),
            None => AvoidanceChange::Ended(now.since(since)),
        })
    }
}

/// The longest timeout of a health check, as a multiple of `stores.liveness_timeout`.
pub(crate) const LONG_CHECK_FACTOR: u32 = 8;
/// The time for which a slow health check lengthens the timeout of later ones.
const CHECK_TIME_KEPT: Duration = Duration::from_secs(60);
