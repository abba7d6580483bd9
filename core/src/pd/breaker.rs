//! The circuit breaker: refuses region requests while PD is overloaded. Off unless it is
//! configured.
//!
//! | state | requests | ends |
//! |---|---|---|
//! | closed | are sent | after each window: too many of its requests failed → open |
//! | open | fail at once | after the cool-down → half-open |
//! | half-open | a few are sent, the others fail at once | all succeed → closed; one fails → open |
//!
//! A state ends with the first request after its time, so no timer is needed. (PD Go client:
//! `circuitbreaker`; TiKV RFC 115)

use crate::base::grpc_code::{DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNAVAILABLE};
use crate::base::{CircuitBreaker, Error, Instant, TransportError};

/// The state, and the results of the requests in it.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    state: BreakerState,
    since: Instant,
    /// The number of states before this one. Results of requests that were sent in an earlier state
    /// don't count.
    generation: u64,
    admitted: u32,
    succeeded: u32,
    failed: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BreakerState {
    #[default]
    Closed,
    Open,
    HalfOpen,
}

impl Breaker {
    /// Moves to the next state if that is due, and then admits a request. Returns the generation
    /// to pass to `on_result`, or `None` if the request must not be sent.
    pub(super) fn admit(&mut self, config: &CircuitBreaker, now: Instant) -> Option<u64> {
        if let Some(next) = self.next_state(config, now) {
            *self = Breaker {
                state: next,
                since: now,
                generation: self.generation + 1,
                ..Breaker::default()
            };
        }
        let may_send = match self.state {
            BreakerState::Closed => true,
            BreakerState::Open => false,
            BreakerState::HalfOpen => self.admitted < config.probes,
        };
        if !may_send {
            return None;
        }
        self.admitted += 1;
        Some(self.generation)
    }

    /// The state that begins now.
    fn next_state(&self, config: &CircuitBreaker, now: Instant) -> Option<BreakerState> {
        let has_lasted = |time| now.since(self.since) >= time;
        match self.state {
            BreakerState::Closed if !has_lasted(config.window) => None,
            BreakerState::Closed => {
                let ended = u64::from(self.succeeded) + u64::from(self.failed);
                let min_requests = config
                    .window
                    .saturating_mul(config.min_requests_per_second)
                    .as_secs();
                let percent = u64::from(self.failed) * 100 / ended.max(1);
                let trips = ended >= min_requests && percent >= u64::from(config.error_percent);
                Some(if trips {
                    BreakerState::Open
                } else {
                    BreakerState::Closed
                })
            }
            BreakerState::Open => has_lasted(config.cool_down).then_some(BreakerState::HalfOpen),
            BreakerState::HalfOpen if self.failed > 0 => Some(BreakerState::Open),
            BreakerState::HalfOpen if self.succeeded >= config.probes => Some(BreakerState::Closed),
            // A request that was dropped has no result: others are sent instead.
            BreakerState::HalfOpen => {
                has_lasted(config.cool_down).then_some(BreakerState::HalfOpen)
            }
        }
    }

    /// Records the result of a request that was admitted in this generation.
    pub(super) fn on_result(&mut self, generation: u64, is_overloaded: bool) {
        if generation == self.generation {
            if is_overloaded {
                self.failed = self.failed.saturating_add(1);
            } else {
                self.succeeded = self.succeeded.saturating_add(1);
            }
        }
    }
}

/// Whether an error means that PD is overloaded.
pub(super) fn is_overload(error: &Error) -> bool {
    let Error::Transport(failure) = error else {
        return false;
    };
    match &failure.error {
        TransportError::Status { code, .. } => {
            [DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNAVAILABLE].contains(code)
        }
        TransportError::Connect { .. }
        | TransportError::Deadline { .. }
        | TransportError::Broken { .. } => true,
        TransportError::Address { .. }
        | TransportError::Decode { .. }
        | TransportError::Refused(_)
        | TransportError::Closed { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn config() -> CircuitBreaker {
        CircuitBreaker {
            error_percent: 50,
            window: Duration::from_secs(2),
            min_requests_per_second: 5,
            cool_down: Duration::from_secs(10),
            probes: 2,
        }
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_millis(100_000 + seconds * 1_000)
    }

    /// A breaker after a window with these numbers of successes and failures.
    fn after_window(succeeded: u32, failed: u32) -> Breaker {
        let mut breaker = Breaker::default();
        for n in 0..succeeded + failed {
            let generation = breaker.admit(&config(), at(0)).unwrap();
            breaker.on_result(generation, n < failed);
        }
        breaker
    }

    #[test]
    fn a_window_with_too_many_errors_opens_the_breaker() {
        for (succeeded, failed, opens) in [
            (0, 0, false),
            (5, 5, true),
            (6, 5, false),
            (0, 20, true),
            // The window has too few requests.
            (0, 9, false),
        ] {
            let mut breaker = after_window(succeeded, failed);
            assert!(breaker.admit(&config(), at(1)).is_some());
            let refused = breaker.admit(&config(), at(2)).is_none();
            assert_eq!(refused, opens, "{succeeded} succeeded, {failed} failed");
        }
    }

    #[test]
    fn a_half_open_breaker_closes_only_if_all_probes_succeed() {
        for (results, state) in [
            (vec![false, false], BreakerState::Closed),
            (vec![false, true], BreakerState::Open),
            (vec![true], BreakerState::Open),
            (vec![false], BreakerState::HalfOpen),
            (vec![], BreakerState::HalfOpen),
        ] {
            let mut breaker = after_window(0, 10);
            assert!(breaker.admit(&config(), at(2)).is_none());
            assert!(breaker.admit(&config(), at(11)).is_none());
            let first = breaker.admit(&config(), at(12)).unwrap();
            assert_eq!(breaker.admit(&config(), at(12)), Some(first));
            assert!(breaker.admit(&config(), at(12)).is_none());
            // From the window before.
            breaker.on_result(first - 1, true);
            for is_overloaded in &results {
                breaker.on_result(first, *is_overloaded);
            }
            let admitted = breaker.admit(&config(), at(13)).is_some();
            assert_eq!(breaker.state, state, "{results:?}");
            assert_eq!(admitted, state == BreakerState::Closed, "{results:?}");
            // After the cool-down, requests are admitted whatever the results of the probes.
            assert!(breaker.admit(&config(), at(23)).is_some(), "{results:?}");
        }
    }

    #[test]
    fn a_rejected_request_is_no_overload() {
        let status = |code| {
            TransportError::Status {
                address: "pd".into(),
                code,
                message: "".into(),
            }
            .at(None)
        };
        assert_eq!(
            [2, 3, 4, 8, 14].map(|code| is_overload(&status(code))),
            [false, false, true, true, true]
        );
        assert!(!is_overload(&Error::Closed));
    }
}
