//! The detection of a call whose future is kept, but not polled.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;

use crate::base::{Instant, Mutex};

/// The interval of the checks, and the time in which a call that is woken must be polled at first.
///
/// A loop over a buffered stream can wait for up to three times this long in each iteration, and
/// the stream's calls wait for all earlier iterations. So it is far below a usual timeout.
pub(crate) const POLL_WAIT: Duration = Duration::from_millis(25);
/// The factor by which a call [gets more time](PollCheck::extend).
const POLL_WAIT_GROWTH: u32 = 3;
/// The most time for a poll. Another call can wait for this three times: for the call in turn, for
/// the calls behind that one, and for locks. Together, that must stay below the promised second.
const POLL_WAIT_MAX: Duration = Duration::from_millis(225);

/// Lets a task check whether a call is still polled. It is for calls that run code of the
/// application, which can't move into a task.
///
/// A check wakes the call. A future may be woken at any time, so that costs only a poll.
#[derive(Debug, Default)]
pub(crate) struct PollCheck(Mutex<CheckState>);

#[derive(Debug)]
struct CheckState {
    call: CallState,
    /// The time in which the call must be polled.
    wait: Duration,
    /// Whether a check has failed since [`PollCheck::take_missed_poll`].
    has_missed_poll: bool,
}

impl Default for CheckState {
    fn default() -> Self {
        CheckState {
            call: CallState::Running,
            wait: POLL_WAIT,
            has_missed_poll: false,
        }
    }
}

#[derive(Debug)]
enum CallState {
    /// The call is being polled, or it waits outside of [`poll_checked`].
    Running,
    Waiting(Waker),
    /// A check has woken the call at this time.
    Woken(Instant),
}

impl PollCheck {
    /// Returns whether the call has missed a poll: an earlier check has woken it, and it was not
    /// polled in time. The caller must wake the wakers that this adds to `woken`.
    pub(crate) fn check(&self, now: Instant, woken: &mut Vec<Waker>) -> bool {
        let mut state = self.0.lock();
        let woken_at = match std::mem::replace(&mut state.call, CallState::Running) {
            CallState::Running => return false,
            CallState::Waiting(waker) => {
                woken.push(waker);
                now
            }
            CallState::Woken(at) => at,
        };
        state.call = CallState::Woken(woken_at);
        let is_missed = now >= woken_at + state.wait;
        state.has_missed_poll |= is_missed;
        is_missed
    }

    /// Returns whether the call has missed a poll since the last use of this method.
    pub(crate) fn take_missed_poll(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_missed_poll)
    }

    /// Gives the call more time for its polls, if it has missed one during an attempt. Otherwise a
    /// call that is polled slowly would lose every attempt on a busy key. Returns whether it has.
    pub(crate) fn extend_after_miss(&self) -> bool {
        let has_missed_poll = self.take_missed_poll();
        if has_missed_poll {
            self.extend();
        }
        has_missed_poll
    }

    /// Gives the call more time for its polls, up to a limit.
    pub(crate) fn extend(&self) {
        let wait = &mut self.0.lock().wait;
        *wait = POLL_WAIT_MAX.min(*wait * POLL_WAIT_GROWTH);
    }

    #[inline]
    fn set(&self, call: CallState) {
        // The old state is dropped outside of the lock: its waker may own a task.
        let _old = std::mem::replace(&mut self.0.lock().call, call);
    }
}

/// Awaits a future of a call, and reports its polls to the call's `check`, if it has one. Only
/// during such a wait can a call miss a poll.
pub(crate) fn poll_checked<F>(check: Option<&PollCheck>, future: F) -> PollChecked<'_, F> {
    PollChecked {
        check,
        future,
        has_waited: false,
    }
}

/// The future of [`poll_checked`].
pub(crate) struct PollChecked<'a, F> {
    check: Option<&'a PollCheck>,
    future: F,
    has_waited: bool,
}

impl<F: Future + Unpin> Future for PollChecked<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(check) = self.check else {
            return self.future.poll_unpin(cx);
        };
        if self.has_waited {
            check.set(CallState::Running);
        }
        let polled = self.future.poll_unpin(cx);
        if polled.is_pending() {
            self.has_waited = true;
            check.set(CallState::Waiting(cx.waker().clone()));
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[test]
    fn a_call_must_be_polled_soon_after_a_check_has_woken_it() {
        // A number is a check at that time, in milliseconds.
        for (events, wakes, is_missed) in [
            ("0 900", 0, false),
            ("poll 900", 1, false),
            ("poll 0 24", 1, false),
            ("poll 0 24 25", 1, true),
            ("poll 0 poll 25", 2, false),
            ("poll 0 25 poll 50", 2, false),
            // Only an attempt with a missed poll extends the time, and only up to a limit.
            ("lose poll 0 25", 1, true),
            ("poll 0 25 lose lose 74", 1, false),
            ("poll 0 25 lose lose 75", 1, true),
            ("poll 0 25 lose 75 lose 224", 1, false),
            ("poll 0 25 lose 75 lose 225 lose 225", 1, true),
        ] {
            let check = PollCheck::default();
            let mut call = poll_checked(Some(&check), pending::<()>());
            let mut woken = Vec::new();
            let mut result = false;
            for event in events.split(' ') {
                match event.parse() {
                    Ok(millis) => result = check.check(Instant::from_millis(millis), &mut woken),
                    Err(_) if event == "lose" => _ = check.extend_after_miss(),
                    Err(_) => assert_eq!((&mut call).now_or_never(), None),
                }
            }
            assert_eq!((woken.len(), result), (wakes, is_missed), "{events}");
        }
    }
}
