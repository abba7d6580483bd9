//! A share of a limit that a future has only while it waits for something.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;

use crate::base::{Counted, Gauge, Mutex};

/// Keeps `counted` while `future` waits, but not from a wake until the next poll.
///
/// A future that is no longer polled is woken by its next response or timer, and so gives its share
/// back. If it is polled again, it takes the share again, even beyond the limit.
pub(crate) fn counted_until_woken<F>(counted: Counted, future: F) -> UntilWoken<F> {
    let (gauge, amount) = counted.parts();
    let share = Arc::new(Share(Mutex::new(ShareState {
        counted: Some(counted),
        caller: None,
    })));
    UntilWoken {
        future,
        waker: share.clone().into(),
        share,
        gauge,
        amount,
    }
}

/// The future of [`counted_until_woken`].
pub(crate) struct UntilWoken<F> {
    future: F,
    share: Arc<Share>,
    /// Wakes `share`.
    waker: Waker,
    gauge: Gauge,
    amount: usize,
}

struct Share(Mutex<ShareState>);

#[derive(Default)]
struct ShareState {
    counted: Option<Counted>,
    caller: Option<Waker>,
}

impl Share {
    fn take(&self) -> ShareState {
        std::mem::take(&mut self.0.lock())
    }
}

impl Wake for Share {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let ShareState { counted, caller } = self.take();
        drop(counted);
        if let Some(caller) = caller {
            caller.wake();
        }
    }
}

impl<F: Future + Unpin> Future for UntilWoken<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        // The replaced waker is dropped outside of the lock: it may own a task.
        let _replaced = this.share.0.lock().caller.replace(cx.waker().clone());
        let polled = this
            .future
            .poll_unpin(&mut Context::from_waker(&this.waker));
        if polled.is_pending() {
            let mut state = this.share.0.lock();
            // A wake during the poll has taken the caller's waker, and no other wake may follow.
            if state.caller.is_some() && state.counted.is_none() {
                state.counted = Some(this.gauge.add(this.amount));
            }
        }
        polled
    }
}

impl<F> Drop for UntilWoken<F> {
    fn drop(&mut self) {
        // A driver can keep the waker, and with it the share, for longer.
        self.share.take();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::task::yield_now;

    #[test]
    fn the_share_is_free_from_a_wake_until_the_next_poll() {
        let gauge = Gauge::default();
        let waker = Mutex::new(Waker::noop().clone());
        let waiting = poll_fn(|cx| {
            waker.lock().clone_from(cx.waker());
            Poll::<()>::Pending
        });
        let mut call = counted_until_woken(gauge.add(5), waiting);
        for _ in 0..2 {
            assert_eq!((&mut call).now_or_never(), None);
            assert_eq!(gauge.count(), 5);
            waker.lock().wake_by_ref();
            assert_eq!(gauge.count(), 0);
        }
        assert_eq!((&mut call).now_or_never(), None);
        drop(call);
        assert_eq!(gauge.count(), 0);
    }

    #[test]
    fn a_wake_during_the_poll_frees_the_share_too() {
        let gauge = Gauge::default();
        let mut call = counted_until_woken(gauge.add(5), Box::pin(yield_now()));
        assert_eq!((&mut call).now_or_never(), None);
        assert_eq!(gauge.count(), 0);
    }
}
