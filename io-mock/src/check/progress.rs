//! The rules of progress. They know of a call only its times, its result, and the load beside it.
//!
//! - While its servers respond, a call succeeds within its [fair time](Load::fair_time).
//! - Trouble of another server adds at most [`DETECTION`], however many calls wait for that server.
//! - A call with a timeout keeps trying until then, and no longer.
//! - Load above a key's capacity gives definite errors, and keeps up the rate of commits.

use std::time::Duration;

use tikv_core::driver::Instant;

use super::{CheckResult, Violation};

/// The time in which a client must stop waiting for a server, or a call, that it can do without.
const DETECTION: Duration = Duration::from_secs(5);
/// The time after an outage for the longest backoff, and for abandoned locks to expire.
const RECOVERY: Duration = Duration::from_secs(30);
/// The resolution of tokio's timers.
const TIMER: Duration = Duration::from_millis(1);

/// The callers of one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// The time in which each of them can make one call, one after the other.
    pub(crate) round: Duration,
    /// Whether they take turns in one queue of one client.
    pub(crate) is_local: bool,
}

impl Load {
    /// The time in which a call must succeed. In one client, a call may lose, wait for its turn,
    /// and run again. Clients learn of each other only from conflicts, and back off.
    pub(crate) fn fair_time(self) -> Duration {
        match self.is_local {
            true => self.round * 3 + Duration::from_millis(500),
            false => self.round * 8 + Duration::from_secs(3),
        }
    }
}

/// The time in which a server was slow, or did not respond.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trouble {
    pub(crate) began: Instant,
    pub(crate) ended: Option<Instant>,
}

/// One call.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) began: Instant,
    pub(crate) timeout: Option<Duration>,
    /// The time that it takes alone, on a healthy cluster.
    pub(crate) alone: Duration,
    pub(crate) load: Load,
    /// The callers that can go on during the trouble; `None` if this call needs that server.
    pub(crate) load_in_trouble: Option<Load>,
}

/// The state of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pending,
    Succeeded,
    Failed,
}

impl Call {
    /// The rule that the call violates, if it has this outcome now.
    pub(crate) fn violated_rule(
        &self,
        outcome: Outcome,
        now: Instant,
        trouble: Option<Trouble>,
    ) -> Option<&'static str> {
        let trouble = trouble.filter(|it| it.ended.is_none_or(|at| self.began < at + RECOVERY));
        let (due, rule) = self.due(trouble);
        if now > due {
            return Some(rule);
        }
        // The wait for a pessimistic lock ends this much earlier, so that the error names the lock.
        let lock_margin = (self.timeout.unwrap_or_default() / 10).min(Duration::from_millis(100));
        let is_cut_off = trouble.is_some() && self.load_in_trouble.is_none();
        match (outcome, self.timeout.map(|timeout| self.began + timeout)) {
            (_, Some(deadline)) if now > deadline + TIMER => Some("call outlives its timeout"),
            (Outcome::Pending | Outcome::Succeeded, _) => None,
            // It need not begin an attempt that may not end in time.
            (Outcome::Failed, Some(deadline)) if now + self.alone * 2 + lock_margin < deadline => {
                Some("call gives up before its timeout")
            }
            (Outcome::Failed, Some(deadline)) => (deadline >= due).then_some(rule),
            (Outcome::Failed, None) => (!is_cut_off).then_some("call fails without a cause"),
        }
    }

    /// The time by which the call must succeed, and the rule that says so.
    fn due(&self, trouble: Option<Trouble>) -> (Instant, &'static str) {
        let usual = self.load.fair_time();
        let Some(Trouble { began, ended }) = trouble else {
            return (self.began + usual, "call starves");
        };
        match (ended, self.load_in_trouble) {
            (None, Some(load)) => (
                self.began.max(began) + load.fair_time() + DETECTION,
                "call waits for a server that it does not need",
            ),
            _ => (
                ended.map_or(Instant::FAR_FUTURE, |at| at + RECOVERY + usual),
                "call does not resume",
            ),
        }
    }
}

/// The results of calls that arrived faster than their key can be written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Overload {
    pub(crate) calls: u32,
    pub(crate) undetermined: u32,
    /// The commits while calls arrived.
    pub(crate) commits: u32,
    /// The commits of a single caller in the same time.
    pub(crate) capacity: u32,
}

impl Overload {
    /// Checks that under 1 % of the calls are undetermined, and that 0.8 of the capacity is used.
    pub(crate) fn check(self) -> CheckResult {
        let rule = if self.undetermined * 100 >= self.calls {
            "overload leaves commits undetermined"
        } else if self.commits * 10 < self.capacity * 8 {
            "overload lowers the rate of commits"
        } else {
            return Ok(());
        };
        Err(Violation::new(rule, format!("{self:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Failed, Pending, Succeeded};
    use super::*;

    #[test]
    fn a_call_is_judged_by_its_load_its_timeout_and_the_servers_that_it_needs() {
        let at = |secs: u64| Instant::from_millis(secs * 1_000);
        // The fair time is 11 s.
        let load = Load {
            round: Duration::from_secs(1),
            is_local: false,
        };
        let since_2 = |ended| {
            Some(Trouble {
                began: at(2),
                ended,
            })
        };
        let (lasting, over) = (since_2(None), since_2(Some(at(60))));
        for (timeout, trouble, is_needed, outcome, now, expected) in [
            (None, None, false, Succeeded, 11, None),
            (None, None, false, Pending, 12, Some("starves")),
            (None, None, true, Failed, 1, Some("fails")),
            (Some(5), None, false, Failed, 5, None),
            (Some(5), None, false, Failed, 4, Some("gives")),
            (Some(5), None, false, Succeeded, 6, Some("outlives")),
            (Some(11), None, false, Failed, 11, Some("starves")),
            (None, lasting, false, Pending, 18, None),
            (None, lasting, false, Pending, 19, Some("waits")),
            (None, lasting, false, Failed, 3, Some("fails")),
            (None, lasting, true, Failed, 40, None),
            (Some(300), lasting, true, Failed, 40, Some("gives")),
            (Some(300), over, true, Pending, 101, None),
            (Some(300), over, true, Pending, 102, Some("does")),
        ] {
            let call = Call {
                began: at(0),
                timeout: timeout.map(Duration::from_secs),
                alone: Duration::from_millis(100),
                load,
                load_in_trouble: (!is_needed).then_some(load),
            };
            let rule = call.violated_rule(outcome, at(now), trouble);
            let verb = rule.and_then(|rule| rule.split(' ').nth(1));
            assert_eq!(verb, expected, "{call:?} is {outcome:?} at {now} s");
        }
    }

    #[test]
    fn overload_needs_definite_results_and_most_of_the_capacity() {
        for (undetermined, commits, passes) in [(3, 160, true), (4, 200, false), (0, 159, false)] {
            let overload = Overload {
                calls: 400,
                undetermined,
                commits,
                capacity: 200,
            };
            assert_eq!(overload.check().is_ok(), passes, "{overload:?}");
        }
    }
}
