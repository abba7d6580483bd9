//! The detection of a call whose future is kept, but not polled.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;

use crate::base::{Instant, Mutex};

/// The time in which a call that is woken must be polled, to keep what other calls wait for.
///
/// A loop over a buffered stream can wait for up to three times this long in each iteration, and
/// the stream's calls wait for all earlier iterations. So it is far below a usual timeout.
pub(crate) const POLL_WAIT: Duration = Duration::from_millis(25);

/// Lets a task check whether a call is still polled. It is for calls that run code of the
/// application, which can't move into a task.
///
/// A check wakes the call. A future may be woken at any time, so that costs only a poll.
#[derive(Debug, Default)]
pub(crate) struct PollWatch(Mutex<WatchState>);

#[derive(Debug, Default)]
struct WatchState {
    call: CallState,
    /// Whether a check has found the call stalled since [`PollWatch::take_stall`].
    has_stalled: bool,
}

#[derive(Debug, Default)]
enum CallState {
    /// The call is being polled, or its wait is not watched.
    #[default]
    Running,
    Waiting(Waker),
    /// A check has woken the call at this time.
    Woken(Instant),
}

/// Awaits a future of a call, with the call's watch if it has one. Only during such a wait can a
/// check find the call stalled.
pub(crate) fn watched<F>(watch: Option<&PollWatch>, future: F) -> Watched<'_, F> {
    Watched { watch, future }
}

/// The future of [`watched`].
pub(crate) struct Watched<'a, F> {
    watch: Option<&'a PollWatch>,
    future: F,
}

impl<F: Future + Unpin> Future for Watched<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(watch) = self.watch else {
            return self.future.poll_unpin(cx);
        };
        watch.set(CallState::Running);
        let polled = self.future.poll_unpin(cx);
        if polled.is_pending() {
            watch.set(CallState::Waiting(cx.waker().clone()));
        }
        polled
    }
}

impl PollWatch {
    /// Returns whether the call is stalled: an earlier check has woken it at least [`POLL_WAIT`]
    /// ago, and it was not polled since. The caller must wake the wakers that this adds to `woken`.
    pub(crate) fn check(&self, now: Instant, woken: &mut Vec<Waker>) -> bool {
        let mut state = self.0.lock();
        let woken_at = match std::mem::take(&mut state.call) {
            CallState::Running => return false,
            CallState::Waiting(waker) => {
                woken.push(waker);
                now
            }
            CallState::Woken(at) => at,
        };
        state.call = CallState::Woken(woken_at);
        let is_stalled = now >= woken_at + POLL_WAIT;
        state.has_stalled |= is_stalled;
        is_stalled
    }

    /// Returns whether a check has found the call stalled since the last use of this method.
    pub(crate) fn take_stall(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_stalled)
    }

    fn set(&self, call: CallState) {
        // The old state is dropped outside of the lock: its waker may own a task.
        let _old = std::mem::replace(&mut self.0.lock().call, call);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[test]
    fn a_call_is_stalled_if_it_is_not_polled_soon_after_a_check_has_woken_it() {
        // A number is a check at that time, in milliseconds.
        for (events, wakes, is_stalled) in [
            ("0 900", 0, false),
            ("poll 900", 1, false),
            ("poll 0 24", 1, false),
            ("poll 0 24 25", 1, true),
            ("poll 0 poll 25", 2, false),
            ("poll 0 25 poll 50", 2, false),
        ] {
            let watch = PollWatch::default();
            let mut call = watched(Some(&watch), pending::<()>());
            let mut woken = Vec::new();
            let mut result = false;
            for event in events.split(' ') {
                match event.parse() {
                    Ok(millis) => result = watch.check(Instant::from_millis(millis), &mut woken),
                    Err(_) => assert_eq!((&mut call).now_or_never(), None),
                }
            }
            assert_eq!((woken.len(), result), (wakes, is_stalled), "{events}");
        }
    }

    #[test]
    fn a_stall_is_reported_once_to_the_call() {
        let watch = PollWatch::default();
        assert_eq!(watched(Some(&watch), pending::<()>()).now_or_never(), None);
        watch.check(Instant::ZERO, &mut Vec::new());
        assert!(!watch.take_stall());
        watch.check(Instant::ZERO + POLL_WAIT, &mut Vec::new());
        assert!(watch.take_stall());
        assert!(!watch.take_stall());
    }
}
