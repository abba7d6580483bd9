//! FIFO queues of calls, one for each key.
//!
//! For example, the lock calls of one pessimistic transaction on the same key run in sequence.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};

use crate::base::{Key, Mutex, MutexGuard};

/// The queues of one client, or of one transaction.
#[derive(Default)]
pub(crate) struct KeyQueues {
    /// The number of the next permit.
    next_number: AtomicU64,
    queues: Mutex<BTreeMap<Key, VecDeque<QueueEntry>>>,
}

struct QueueEntry {
    number: u64,
    waker: Option<Waker>,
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
        let mut queues = self.lock();
        let queue = queues.entry(key.clone()).or_default();
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let waker = None;
        queue.push_back(QueueEntry { number, waker });
        QueuePermit {
            key_queues: self.clone(),
            key,
            number,
        }
    }

    /// Removes an entry from the queue of `key`, and wakes the permit that is then at its head.
    fn leave(&self, key: &Key, number: u64) {
        let mut queues = self.lock();
        let Some(queue) = queues.get_mut(key) else {
            return;
        };
        if let Some(index) = find(queue, number) {
            queue.remove(index);
        }
        let head_waker = queue.front_mut().and_then(|head| head.waker.take());
        if queue.is_empty() {
            queues.remove(key);
        }
        // A waker runs code of the executor, which must not run under the lock.
        drop(queues);
        if let Some(waker) = head_waker {
            waker.wake();
        }
    }
}

impl QueuePermit {
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Whether the queue has other permits than this one.
    pub(crate) fn has_waiters(&self) -> bool {
        let queues = self.key_queues.lock();
        queues.get(&self.key).is_some_and(|queue| queue.len() > 1)
    }

    /// Waits until this permit is at the head of its queue.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| {
            let mut queues = self.key_queues.lock();
            let Some(queue) = queues.get_mut(&self.key) else {
                return Poll::Ready(());
            };
            match find(queue, self.number) {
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

/// The index of a permit's entry. Numbers are assigned under the lock of the queues, so each queue
/// is sorted.
fn find(queue: &VecDeque<QueueEntry>, number: u64) -> Option<usize> {
    queue
        .binary_search_by_key(&number, |entry| entry.number)
        .ok()
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        self.key_queues.leave(&self.key, self.number);
    }
}

#[cfg(test)]
impl KeyQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn permits_of_a_key_are_granted_in_the_order_of_arrival() {
        let key_queues = Arc::<KeyQueues>::default();
        let is_first = |permit: &QueuePermit| permit.wait().now_or_never().is_some();
        let [first, second, third] = ["k", "k", "k"].map(|key| key_queues.enter(key.into()));
        let other = key_queues.enter("l".into());
        assert!(is_first(&first) && is_first(&other));
        assert!(!is_first(&second) && !is_first(&third));
        // A permit that is dropped while it waits does not block later ones.
        drop(second);
        assert!(!is_first(&third));
        drop(first);
        assert!(is_first(&third));

        drop((third, other));
        assert!(key_queues.lock().is_empty());
    }
}
