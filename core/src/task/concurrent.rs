//! Runs many futures at once within one task, as the combinators of `futures_util` do.
//!
//! The compiler makes a copy of `FuturesUnordered`, about 170 functions, for each type of future in
//! it, and `join_all` and `buffer_unordered` contain one. The functions here box the futures and
//! store their outputs outside of the set, so that all callers share one copy. Each future costs
//! one or two more allocations.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use futures_util::future::{self, BoxFuture};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};

use crate::base::{Mutex, Result, boxed};

/// A set of futures that yields their outputs as they complete. Dropping it drops the futures.
pub(crate) struct Unordered<'a, T> {
    running: FuturesUnordered<BoxFuture<'a, ()>>,
    /// The output of the future that has just completed. `running` returns after each one, so
    /// there is never a second.
    output: Arc<Mutex<Option<T>>>,
}

impl<'a, T: Send + 'a> Unordered<'a, T> {
    pub(crate) fn new() -> Self {
        Unordered {
            running: FuturesUnordered::new(),
            output: Arc::new(Mutex::new(None)),
        }
    }

    /// Adds a future. It starts when the set is polled next.
    pub(crate) fn push(&mut self, future: impl Future<Output = T> + Send + 'a) {
        self.running.push(boxed(future.map(self.output_setter())));
    }

    /// The number of futures that have not completed.
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    fn output_setter(&self) -> impl FnOnce(T) + Send + use<T> {
        let slot = self.output.clone();
        move |output| *slot.lock() = Some(output)
    }
}

impl<T> Stream for Unordered<'_, T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let completed = std::task::ready!(self.running.poll_next_unpin(cx));
        Poll::Ready(completed.and_then(|()| self.output.lock().take()))
    }
}

/// Runs at most `limit` of the futures at once, and yields their outputs as they complete. The
/// limit is at least 1.
pub(crate) fn unordered<'a, F>(
    futures: impl IntoIterator<Item = F, IntoIter: Send + 'a>,
    limit: usize,
) -> stream::BoxStream<'a, F::Output>
where
    F: Future<Output: Send + 'a> + Send + 'a,
{
    debug_assert!(limit > 0, "no future would run");
    let mut waiting = futures.into_iter().fuse();
    let mut running = Unordered::new();
    Box::pin(stream::poll_fn(move |cx| {
        while running.len() < limit
            && let Some(future) = waiting.next()
        {
            running.push(future);
        }
        running.poll_next_unpin(cx)
    }))
}

/// Runs all the futures at once, and returns their outputs in the order of the futures.
pub(crate) fn join_all<'a, F>(futures: impl IntoIterator<Item = F>) -> BoxFuture<'a, Vec<F::Output>>
where
    F: Future<Output: Send + 'a> + Send + 'a,
{
    let futures = futures.into_iter().map(|future| boxed(future.map(Ok)));
    let outputs = join::<_, Infallible>(futures.collect());
    boxed(outputs.map(|Ok(outputs)| outputs))
}

/// As [`join_all`], but an error drops the other futures. With more than 30 futures, the error is
/// returned only once the futures before the failed one have completed.
pub(crate) fn try_join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item = impl Future<Output = Result<T>> + Send + 'a>,
) -> BoxFuture<'a, Result<Vec<T>>> {
    boxed(join(futures.into_iter().map(boxed).collect()))
}

async fn join<T: Send, E: Send>(futures: Vec<BoxFuture<'_, Result<T, E>>>) -> Result<Vec<T>, E> {
    let mut outputs: Vec<Option<T>> = futures.iter().map(|_| None).collect();
    let mut running = Vec::with_capacity(futures.len());
    for (future, slot) in futures.into_iter().zip(&mut outputs) {
        running.push(boxed(async move {
            *slot = Some(future.await?);
            Ok(())
        }));
    }
    future::try_join_all(running).await?;
    Ok(outputs.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::base::Error;

    /// Completes at its poll number `polls`, counted from zero.
    async fn after(polls: usize) -> usize {
        let mut left = 0..polls;
        future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            left.next().map_or(Poll::Ready(polls), |_| Poll::Pending)
        })
        .await
    }

    fn complete<F: Future + Unpin>(mut future: F) -> F::Output {
        let mut polled = (0..1_000).map(|_| (&mut future).now_or_never());
        polled.find_map(|output| output).expect("it completes")
    }

    #[test]
    fn a_limit_delays_later_futures_and_loses_no_output() {
        for (limit, expected) in [
            (1, [9, 1, 0, 0]),
            (2, [1, 0, 0, 9]),
            (usize::MAX, [0, 0, 1, 9]),
        ] {
            let outputs = unordered([9, 1, 0, 0].map(after), limit);
            assert_eq!(complete(outputs.collect::<Vec<_>>()), expected, "{limit}");
        }
    }

    #[test]
    fn joined_outputs_keep_the_order_of_their_futures() {
        for count in [0, 3, 40] {
            let polls = Vec::from_iter((0..count).rev());
            assert_eq!(complete(join_all(polls.iter().copied().map(after))), polls);
        }
    }

    #[test]
    fn an_error_drops_the_other_futures() {
        let held = Arc::new(());
        let run = async |(fails, _held): (bool, Arc<()>)| {
            if fails {
                Err::<(), _>(Error::Closed)
            } else {
                pending().await
            }
        };
        let joined = try_join_all([false, true].map(|fails| run((fails, held.clone()))));
        assert_eq!(complete(joined), Err(Error::Closed));
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
