//! FIFO queues of calls, one for each key.
//!
//! They have two uses. The lock calls of one pessimistic transaction on the same key run in
//! sequence. The retried transactions of one client wait in the queue of the key on which they
//! conflicted, because an optimistic transaction could otherwise starve on a hot key. A retry
//! starts when it is at the head, and a first attempt that is about to write such a key yields.
//! Other clients are not affected.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use crate::base::{Key, Mutex, MutexGuard};

/// The queues of one client, or of one transaction.
#[derive(Default)]
pub(crate) struct KeyQueues {
    /// The number of queues: without any, no lock is taken.
    len: AtomicUsize,
    /// Numbers the tickets.
    next: AtomicU64,
    queues: Mutex<BTreeMap<Key, VecDeque<QueueEntry>>>,
}

struct QueueEntry {
    number: u64,
    waker: Option<Waker>,
    /// Whether the head may [let it bypass](QueuePermit::let_bypass) the queue.
    may_bypass: bool,
}

/// A position in a queue. Dropping it leaves the queue.
pub(crate) struct QueuePermit {
    key_queues: Arc<KeyQueues>,
    key: Key,
    number: u64,
}

impl KeyQueues {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, VecDeque<QueueEntry>>> {
        self.queues.lock()
    }

    /// Joins the end of the queue of `key`.
    pub(crate) fn enter(self: &Arc<Self>, key: Key) -> QueuePermit {
        self.enter_as(key, false)
    }

    /// As [`enter`](Self::enter). With `may_bypass`, the head can [end](QueuePermit::let_bypass)
    /// the wait.
    pub(crate) fn enter_as(self: &Arc<Self>, key: Key, may_bypass: bool) -> QueuePermit {
        let mut queues = self.lock();
        let queue = queues.entry(key.clone()).or_default();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let waker = None;
        queue.push_back(QueueEntry {
            number,
            waker,
            may_bypass,
        });
        self.len.store(queues.len(), Ordering::Release);
        QueuePermit {
            key_queues: self.clone(),
            key,
            number,
        }
    }

    fn leave(&self, key: &Key, number: u64) {
        let mut queues = self.lock();
        let Some(queue) = queues.get_mut(key) else {
            return;
        };
        if let Some(index) = find(queue, number) {
            queue.remove(index);
        }
        let next = queue.front_mut().and_then(|head| head.waker.take());
        if queue.is_empty() {
            queues.remove(key);
        }
        self.len.store(queues.len(), Ordering::Release);
        drop(queues);
        next.into_iter().for_each(Waker::wake);
    }

    /// The first key with a queue of which `is_written` is true.
    pub(crate) fn first_busy(&self, is_written: impl Fn(&Key) -> bool) -> Option<Key> {
        if self.len.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.lock().keys().find(|key| is_written(key)).cloned()
    }
}

impl QueuePermit {
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Whether it is at the head of the queue.
    pub(crate) fn is_first(&self) -> bool {
        self.head() == Some(self.number)
    }

    /// Whether it was not [passed over](Self::pass_over).
    pub(crate) fn is_queued(&self) -> bool {
        let queues = self.key_queues.lock();
        queues
            .get(&self.key)
            .is_some_and(|queue| find(queue, self.number).is_some())
    }

    /// The number at the head of the queue.
    pub(crate) fn head(&self) -> Option<u64> {
        let queues = self.key_queues.lock();
        let head = queues.get(&self.key).and_then(VecDeque::front);
        head.map(|head| head.number)
    }

    /// Removes the head of the queue, if it still has this number.
    pub(crate) fn pass_over(&self, head: u64) {
        if self.head() == Some(head) {
            self.key_queues.leave(&self.key, head);
        }
    }

    /// Leaves the queue, as if it were passed over.
    pub(crate) fn leave(&self) {
        self.key_queues.leave(&self.key, self.number);
    }

    /// Whether another call waits that may bypass the queue.
    pub(crate) fn has_bypassers(&self) -> bool {
        let queues = self.key_queues.lock();
        let mut entries = queues.get(&self.key).into_iter().flatten();
        entries.any(|entry| entry.may_bypass && entry.number != self.number)
    }

    /// Ends the waits of all calls that may bypass the queue. Only the head can do so.
    pub(crate) fn let_bypass(&self) {
        let mut wakers = Vec::new();
        let mut queues = self.key_queues.lock();
        let queue = queues.get_mut(&self.key);
        if let Some(queue) = queue.filter(|queue| find(queue, self.number) == Some(0)) {
            queue.retain_mut(|entry| {
                let stays = !entry.may_bypass || entry.number == self.number;
                wakers.extend(entry.waker.take_if(|_| !stays));
                stays
            });
        }
        drop(queues);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Waits for the head of the queue.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| {
            let mut queues = self.key_queues.lock();
            let Some(queue) = queues.get_mut(&self.key) else {
                return Poll::Ready(());
            };
            match find(queue, self.number) {
                // A skipped waiter has left the queue and must not block.
                None | Some(0) => Poll::Ready(()),
                Some(index) => {
                    queue[index].waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await;
    }
}

/// The index of a ticket. Numbers are assigned under the lock of the queues, so each queue is
/// sorted.
fn find(queue: &VecDeque<QueueEntry>, number: u64) -> Option<usize> {
    queue
        .binary_search_by_key(&number, |ticket| ticket.number)
        .ok()
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        self.key_queues.leave(&self.key, self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn turns_come_in_the_order_of_arrival() {
        let key_queues = Arc::<KeyQueues>::default();
        let is_first = |turn: &QueuePermit| turn.wait().now_or_never().is_some();
        let [first, second, third] = ["k", "k", "k"].map(|key| key_queues.enter(key.into()));
        let other = key_queues.enter("l".into());
        assert!(is_first(&first) && is_first(&other));
        assert!(!is_first(&second) && !is_first(&third));
        assert_eq!(third.head(), Some(first.number));
        // One that leaves early is no obstacle.
        drop(second);
        assert!(!is_first(&third));
        drop(first);
        assert!(is_first(&third));

        assert_eq!(
            key_queues.first_busy(|key| *key >= "l".into()),
            Some("l".into())
        );
        drop((third, other));
        assert_eq!(key_queues.first_busy(|_| true), None);
        assert!(key_queues.lock().is_empty());
    }

    #[test]
    fn a_turn_that_is_passed_over_harms_nobody() {
        let key_queues = Arc::<KeyQueues>::default();
        let [slow, second, third] = ["k", "k", "k"].map(|key| key_queues.enter(key.into()));
        second.pass_over(slow.number);
        assert!(second.is_first() && !slow.is_queued() && !slow.is_first());
        assert!(slow.wait().now_or_never().is_some());
        second.pass_over(slow.number);
        drop(slow);
        assert!(second.is_first() && third.is_queued());
    }
}
