//! The ways in which a call ends: it is dropped, takes too long, or returns.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tikv_core::Result;

use crate::script::Script;

/// The timeout of some applications' calls. The others leave it to the budgets of the protocol.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a closing client gives to its background work.
pub(super) const GRACE: Duration = Duration::from_secs(120);

/// The number of polls after which the call with this byte is dropped.
pub(super) fn polls_of(call: u8, plan: &mut Script) -> u64 {
    match call >> 6 {
        3 => u64::from(plan.byte_or_zero()) % 24,
        _ => u64::MAX,
    }
}

/// Drops a call that is still pending after having been polled so often.
pub(super) async fn cancelled_after<T>(polls: u64, call: impl Future<Output = T>) -> Option<T> {
    let mut call = pin!(call);
    let mut left = polls;
    poll_fn(|cx| match call.as_mut().poll(cx) {
        Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
        Poll::Pending if left == 0 => Poll::Ready(None),
        Poll::Pending => {
            left -= 1;
            Poll::Pending
        }
    })
    .await
}

/// Checks that an error can be shown, and does not contradict itself.
pub(super) fn check(outcome: Option<Result<()>>) {
    if let Some(Err(error)) = outcome {
        assert!(!error.to_string().is_empty());
        assert!(!(error.is_retryable() && error.is_undetermined()));
        let _ = (error.kind(), format!("{error:?}"));
    }
}
