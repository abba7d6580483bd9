//! Counts each call of the application once, with its result.
//!
//! Only this file begins a counted [`Io`], and it always records the result. The steps of a call
//! use its `Io`, or a handle whose options say that they are steps.

use std::sync::Arc;
use std::task::Poll;

use futures_util::stream::{self, BoxStream, StreamExt};

use super::CallOptions;
use crate::base::{Counted, Result};
use crate::driver::{Driver, Io};

/// Returns a future that runs `body` as one call of the application. `?` and `return` end the body.
///
/// - `counted!(driver, label, |io| body)`
/// - `counted!(handle, label, BUDGET, |call| body)` for a call of a client, which fails if that is
///   closed.
///
/// `label` names the call in metrics. `BUDGET` is the name of a constant in `backoff::budget`. The
/// body gets `io` as an `&Io`, or `call` as an `&mut Call`.
///
/// A macro, since the compiler can't prove `Send` for a function that takes an async closure.
macro_rules! counted {
    ($driver:expr, $label:expr, |$io:pat_param| $body:expr) => {
        async move {
            let io = $crate::driver::Io::new(&$driver, $label);
            let result = async {
                let $io = &io;
                $body
            }
            .await;
            io.end(&result);
            result
        }
    };
    ($handle:expr, $label:expr, $budget:ident, |$call:pat_param| $body:expr) => {
        $crate::call::counted!($handle.driver, $label, |io| {
            let _pending = $handle.call_options.apply_to(io);
            $handle.check_open()?;
            let budget = $crate::backoff::budget::$budget;
            let $call = &mut $crate::call::Call::new(io, &$handle.call_options, budget);
            $body
        })
    };
}
pub(crate) use counted;

/// Counts a stream as one call, which ends with its first error or with the stream.
pub(crate) fn counted_stream<T: 'static>(
    driver: Arc<dyn Driver>,
    call_options: &CallOptions,
    label: &'static str,
    open: impl FnOnce(Arc<Io<'static>>) -> BoxStream<'static, Result<T>>,
) -> BoxStream<'static, Result<T>> {
    let io = Arc::new(Io::owned(driver, label));
    // The returned guard is not kept, so an open stream does not count as a pending call.
    call_options.apply_to(&io);
    let mut items = open(io.clone());
    let counted = stream::poll_fn(move |cx| {
        let polled = items.poll_next_unpin(cx);
        // The consumer decides how long the stream lasts, so metrics do not count a timeout if a
        // long stream is dropped.
        io.expect_wait(true);
        match &polled {
            Poll::Pending | Poll::Ready(Some(Ok(_))) => {}
            Poll::Ready(Some(failed)) => io.end(failed),
            Poll::Ready(None) => io.end(&Ok(())),
        }
        polled
    });
    counted.boxed()
}

impl CallOptions {
    /// Applies the options to a call that begins. The call is [pending](Self::enter) until the
    /// returned guard is dropped.
    pub(crate) fn apply_to(&self, io: &Io<'_>) -> Option<Counted> {
        self.mark_internal(io);
        if self.is_step {
            io.mark_step();
        }
        self.enter()
    }
}
