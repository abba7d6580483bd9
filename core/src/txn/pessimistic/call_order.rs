//! The order in which the calls of one transaction take and remove locks. No I/O.
//!
//! A call that fails rolls back its keys, so calls with a common key run one after the other. A
//! removal only begins with a permit: see `releasing`. All calls pass one FIFO queue, so that none
//! starves:
//!
//! - An exclusive permit is for calls that may change the primary, or concern all locks. It waits
//!   for all earlier calls, and stays at the head of the queue until it ends.
//! - A shared permit is for other lock calls. It leaves the queue at the head, and then waits for
//!   the earlier calls on its keys.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::base::{Key, Mutex};
use crate::plant;
use crate::task::{KeyQueues, QueuePermit};

/// The queues of the lock calls of one transaction.
#[derive(Default)]
pub(super) struct CallOrder {
    /// The queue of all calls, under the empty key.
    arrivals: Arc<KeyQueues>,
    /// The queues of shared permits.
    by_key: Arc<KeyQueues>,
    shared: Mutex<SharedPermits>,
}

#[derive(Default)]
struct SharedPermits {
    /// The total number of keys of all shared permits.
    key_count: usize,
    /// The head of the queue, if it waits for shared permits to end.
    head: Option<Waker>,
}

/// The permit of one call. Dropping it releases the permit, or ends the wait for it.
pub(crate) struct CallPermit {
    call_order: Arc<CallOrder>,
    /// The position in the queue of all calls. `None` once the permit is shared.
    arrival: Option<QueuePermit>,
    /// For a shared permit, the position in the queue of each key.
    key_permits: Vec<QueuePermit>,
}

impl CallOrder {
    /// Joins the end of the queue.
    pub(super) fn enter(self: &Arc<Self>) -> CallPermit {
        CallPermit {
            call_order: self.clone(),
            arrival: Some(self.arrivals.enter(Key::EMPTY)),
            key_permits: Vec::new(),
        }
    }

    /// Waits until the shared permits have at most `keys_max` keys in total. Only the head of the
    /// queue may call this.
    fn wait_for_shared(&self, keys_max: usize) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let mut shared = self.shared.lock();
            if shared.key_count <= keys_max {
                return Poll::Ready(());
            }
            shared.head = Some(cx.waker().clone());
            Poll::Pending
        })
    }
}

impl CallPermit {
    /// Waits until all earlier calls have ended.
    pub(super) async fn wait_exclusive(&self) {
        self.reach_head().await;
        self.call_order.wait_for_shared(0).await;
    }

    /// Waits until earlier calls on these keys, which are distinct, have ended.
    ///
    /// All shared permits together have at most `keys_max` keys, which bounds the requests in
    /// flight. The permit is exclusive if the call has more keys than that, or if `may_share`
    /// returns `false`. That function is called once no earlier permit is exclusive.
    ///
    /// If the future is dropped, another call with the same keys continues the wait.
    pub(super) async fn wait_for_keys(
        &mut self,
        keys: &[Key],
        keys_max: usize,
        may_share: impl FnOnce() -> bool,
    ) {
        if self.is_shared() {
            return self.reach_keys().await;
        }
        self.reach_head().await;
        if keys.len() > keys_max || !may_share() {
            return self.call_order.wait_for_shared(0).await;
        }

        self.call_order.wait_for_shared(keys_max - keys.len()).await;
        self.call_order.shared.lock().key_count += keys.len();
        // The call joins the queues of its keys before it leaves the head. So any two calls have
        // the same order in all their queues, and can't deadlock.
        let by_key = &self.call_order.by_key;
        self.key_permits = keys.iter().map(|key| by_key.enter(key.clone())).collect();
        self.arrival = None;
        self.reach_keys().await;
    }

    async fn reach_keys(&self) {
        plant!(JoinCallsOnOneKey => return);
        for permit in &self.key_permits {
            permit.wait().await;
        }
    }

    /// Whether other calls may run at the same time.
    pub(super) fn is_shared(&self) -> bool {
        self.arrival.is_none()
    }

    async fn reach_head(&self) {
        if let Some(arrival) = &self.arrival {
            arrival.wait().await;
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        if self.key_permits.is_empty() {
            return;
        }
        let mut shared = self.call_order.shared.lock();
        shared.key_count -= self.key_permits.len();
        let head = shared.head.take();
        drop(shared);
        if let Some(head) = head {
            head.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Starts calls, each on the letters of its word; `*` is exclusive. Ends or drops the calls at
    /// the indexes `ended`, and returns the indexes of those that have their permit then.
    fn running(calls: &str, ended: &[usize]) -> Vec<usize> {
        let call_order = Arc::<CallOrder>::default();
        let start = |word: &str| {
            let mut permit = call_order.enter();
            let may_share = word != "*";
            let keys: Vec<_> = word.bytes().map(|letter| Key::from([letter])).collect();
            let wait = async move {
                permit.wait_for_keys(&keys, 4, || may_share).await;
                permit
            };
            Some((Box::pin(wait), None))
        };
        let mut calls: Vec<_> = calls.split(' ').map(start).collect();
        for ended in [&[], ended] {
            ended.iter().for_each(|index| calls[*index] = None);
            for (wait, permit) in calls
                .iter_mut()
                .flatten()
                .filter(|(_, permit)| permit.is_none())
            {
                *permit = wait.now_or_never();
            }
        }
        let has_permit = |index: &usize| matches!(calls[*index], Some((_, Some(_))));
        (0..calls.len()).filter(has_permit).collect()
    }

    #[test]
    fn calls_wait_for_earlier_ones_with_which_they_conflict() {
        for (calls, ended, expected) in [
            ("a b c", &[][..], &[0, 1, 2][..]),
            ("a a b", &[], &[0, 2]),
            ("a a a", &[0], &[1]),
            ("a a a", &[1], &[0]),
            // A call does not overtake one that waits for another key.
            ("a ab b", &[], &[0]),
            ("a ab b", &[1], &[0, 2]),
            ("* a b", &[], &[0]),
            ("* a b", &[0], &[1, 2]),
            // Later calls do not starve an exclusive one.
            ("a * b", &[], &[0]),
            ("a * b", &[0], &[1]),
            ("a * b", &[1], &[0, 2]),
            ("a a *", &[0], &[1]),
            // Four keys at most.
            ("ab cd e", &[], &[0, 1]),
            ("ab cd e", &[0], &[1, 2]),
            ("a bcdef g", &[], &[0]),
            ("a bcdef g", &[0], &[1]),
        ] {
            assert_eq!(running(calls, ended), expected, "{calls} without {ended:?}");
        }
    }
}
