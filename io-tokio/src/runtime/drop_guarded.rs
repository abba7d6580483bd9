//! Futures and streams that own a part of an HTTP/2 connection, and may be dropped in the
//! destructor of a thread-local. h2 calls the subscriber when it is dropped, and again while a
//! panic of that call unwinds, so catching the panic would be too late.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::Stream;

use super::thread_end::{drop_on_new_thread, is_in_runtime};

/// A value that is dropped in a runtime, or else on a new thread.
pub(crate) struct DropGuarded<T: Send + 'static>(Option<Pin<Box<T>>>);

impl<T: Send> DropGuarded<T> {
    pub(crate) fn new(value: T) -> Self {
        DropGuarded(Some(Box::pin(value)))
    }
}

impl<F: Future + Send> Future for DropGuarded<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let future = self.0.as_mut();
        future.map_or(Poll::Pending, |it| it.as_mut().poll(cx))
    }
}

impl<S: Stream + Send> Stream for DropGuarded<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let stream = self.0.as_mut();
        stream.map_or(Poll::Pending, |it| it.as_mut().poll_next(cx))
    }
}

impl<T: Send> Drop for DropGuarded<T> {
    fn drop(&mut self) {
        if !is_in_runtime() {
            drop_on_new_thread(self.0.take());
        }
    }
}
