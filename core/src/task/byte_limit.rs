//! A limit on the bytes in use, with a FIFO queue.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use crate::base::Mutex;

/// Admits users while fewer than `max` bytes are in use, so the last user may take the total above
/// `max`.
#[derive(Debug)]
pub(crate) struct ByteLimit {
    pub(crate) max: usize,
    state: Mutex<ByteUsers>,
}

#[derive(Debug, Default)]
struct ByteUsers {
    used: usize,
    next_number: u64,
    /// Empty unless the limit is reached.
    waiting: BTreeMap<u64, ByteWaiter>,
}

#[derive(Debug)]
struct ByteWaiter {
    bytes: usize,
    waker: Waker,
}

/// Bytes that are in use or waited for, until this is dropped.
pub(crate) struct BytePermit<'a> {
    limit: &'a ByteLimit,
    bytes: usize,
    /// The permit's number in the queue, if the permit has had to wait.
    pub(crate) number: Option<u64>,
}

impl ByteLimit {
    pub(crate) fn new(max: usize) -> Self {
        let state = Mutex::default();
        ByteLimit { max, state }
    }

    /// Takes the bytes, or joins the queue.
    pub(crate) fn enter(&self, bytes: usize) -> BytePermit<'_> {
        let mut state = self.state.lock();
        let number = if state.used < self.max {
            state.used += bytes;
            None
        } else {
            Some(state.enqueue(bytes))
        };
        BytePermit {
            limit: self,
            bytes,
            number,
        }
    }
}

impl ByteUsers {
    /// Adds a waiter at the end of the queue, and returns its number.
    fn enqueue(&mut self, bytes: usize) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        // `BytePermit::wait` sets the real waker.
        let waker = Waker::noop().clone();
        self.waiting.insert(number, ByteWaiter { bytes, waker });
        number
    }
}

impl BytePermit<'_> {
    /// Waits until the permit is admitted, which removes it from the queue.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| {
            let waiting = &mut self.limit.state.lock().waiting;
            let Some(waiter) = self.number.and_then(|number| waiting.get_mut(&number)) else {
                return Poll::Ready(());
            };
            waiter.waker.clone_from(cx.waker());
            Poll::Pending
        })
        .await;
    }
}

impl Drop for BytePermit<'_> {
    fn drop(&mut self) {
        let mut state = self.limit.state.lock();
        let mut wakers = Vec::new();
        let own_waiter = match self.number {
            Some(number) => state.waiting.remove(&number),
            None => None,
        };
        match own_waiter {
            // A permit that still waits has taken no bytes. Its waker is consumed with the others,
            // outside of the lock.
            Some(waiter) => wakers.push(waiter.waker),
            None => state.used -= self.bytes,
        }

        // Waiters are admitted here, so that a waiter that is not polled does not block the queue.
        while state.used < self.limit.max
            && let Some((_, ByteWaiter { bytes, waker })) = state.waiting.pop_first()
        {
            state.used += bytes;
            wakers.push(waker);
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn users_are_admitted_in_order_while_the_limit_is_not_reached() {
        for (sizes, dropped, expected) in [
            (&[4, 5, 100, 1][..], &[][..], &[0, 1, 2][..]),
            (&[10, 5, 5, 1], &[], &[0]),
            (&[10, 5, 5, 1], &[0], &[1, 2]),
            (&[10, 5, 5, 1], &[1], &[0]),
            (&[10, 5, 5, 1], &[1, 0], &[2, 3]),
            (&[10, 5, 5, 1], &[0, 2], &[1, 3]),
        ] {
            let limit = ByteLimit::new(10);
            let mut users: Vec<_> = sizes.iter().map(|it| Some(limit.enter(*it))).collect();
            dropped.iter().for_each(|index| users[*index] = None);
            let is_admitted = |it: &BytePermit<'_>| it.wait().now_or_never().is_some();
            let admitted = (0..4).filter(|index| users[*index].as_ref().is_some_and(is_admitted));
            assert_eq!(
                Vec::from_iter(admitted),
                expected,
                "{sizes:?} without {dropped:?}"
            );
        }
    }
}
