//! The check that no call retries without a wait.
//!
//! A request that is sent and answered at one instant has waited for nothing: not for the network,
//! a lock or a backoff. A call that sends it again and again would overload a real server, and
//! virtual time would never advance. Only runs without latency can show this.

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_core::driver::Instant;

use crate::check::Violation;
use crate::sim::operations::Waiter;

/// More repetitions than any bounded loop makes. The calls of a task count as one if they have the
/// same name and begin at the same instant, so this also allows for a workload's own loops.
const REPEATS_MAX: u32 = 200;

/// The number of a call, the name of a request, and its first key.
type RequestId = (u64, &'static str, Option<Bytes>);

/// The requests of the current instant.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    instant: Instant,
    requests: BTreeMap<RequestId, Sent>,
    /// The requests without a response, by the number of their action.
    in_flight: BTreeMap<u64, RequestId>,
    violation: Option<Violation>,
}

#[derive(Debug, Default)]
struct Sent {
    /// Whether a response has arrived since it was last sent. Concurrent requests are no repeats.
    has_response: bool,
    repeats: u32,
}

impl Repeats {
    /// Counts a request. `call` is the name of its sender.
    pub(crate) fn on_request(
        &mut self,
        now: Instant,
        (call, waiter): (&str, Waiter),
        label: &'static str,
        key: Option<Bytes>,
    ) {
        self.advance_to(now);
        let id = (waiter.call, label, key);
        self.in_flight.insert(waiter.action, id.clone());
        let sent = self.requests.entry(id).or_default();
        if std::mem::take(&mut sent.has_response) {
            sent.repeats += 1;
        }
        if sent.repeats > REPEATS_MAX && self.violation.is_none() {
            let detail = format!(
                "`{call}` has repeated a {label} {} times at {} ms",
                sent.repeats,
                now.as_millis()
            );
            self.violation = Some(Violation::new("retry without a wait", detail));
        }
    }

    /// Notes the reply to an action.
    pub(crate) fn on_reply(&mut self, now: Instant, waiter: Waiter) {
        self.advance_to(now);
        let id = self.in_flight.remove(&waiter.action);
        if let Some(sent) = id.and_then(|id| self.requests.get_mut(&id)) {
            sent.has_response = true;
        }
    }

    /// The first violation. It ends the run, which might not end by itself.
    pub(crate) fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    fn advance_to(&mut self, now: Instant) {
        if std::mem::replace(&mut self.instant, now) != now {
            self.requests.clear();
            self.in_flight.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_that_is_repeated_at_one_instant_is_a_violation() {
        for (case, expected) in [
            ("the same request", true),
            ("a response takes time", false),
            ("a backoff", false),
            ("another key", false),
            ("another call", false),
            ("no response", false),
        ] {
            let (mut repeats, mut now_ms) = (Repeats::default(), 0);
            for action in 0..=u64::from(REPEATS_MAX) + 1 {
                let differs = |name| if case == name { action } else { 0 };
                let call = differs("another call");
                let key = Bytes::from(differs("another key").to_string());
                let waiter = Waiter { call, action };
                let now = Instant::from_millis(now_ms);
                repeats.on_request(now, ("get", waiter), "Get", Some(key));
                now_ms += u64::from(case == "a response takes time");
                if case != "no response" {
                    repeats.on_reply(Instant::from_millis(now_ms), waiter);
                }
                now_ms += u64::from(case == "a backoff");
            }
            assert_eq!(repeats.violation().is_some(), expected, "{case}");
        }
    }
}
