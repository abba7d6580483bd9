//! The keys whose locks are being removed. No I/O.
//!
//! A pessimistic rollback would also remove a new lock of its keys at the same `for_update_ts`. So
//! a key is not locked again before its rollback has had a response, or later locks have a higher
//! timestamp. Each key is tracked separately, so a store that hangs does not delay the keys of
//! other stores.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::base::{Key, Mutex};

/// The keys of all running removals of one transaction.
#[derive(Default)]
pub(super) struct ReleasingKeys {
    state: Mutex<ReleasingState>,
}

#[derive(Default)]
struct ReleasingState {
    /// The number of removals of each key.
    claim_counts: BTreeMap<Key, usize>,
    waiting: Vec<Waker>,
}

/// The keys of one removal. Dropping it frees them all.
pub(super) struct ReleaseClaim {
    releasing: Arc<ReleasingKeys>,
    /// An entry is `None` once its key is freed.
    keys: Mutex<Vec<Option<Key>>>,
}

impl ReleasingKeys {
    pub(super) fn claim(self: &Arc<Self>, keys: &[Key]) -> Arc<ReleaseClaim> {
        let mut state = self.state.lock();
        for key in keys {
            *state.claim_counts.entry(key.clone()).or_default() += 1;
        }
        Arc::new(ReleaseClaim {
            releasing: self.clone(),
            keys: Mutex::new(keys.iter().cloned().map(Some).collect()),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().claim_counts.is_empty()
    }

    /// Waits until these keys are free. The caller's permit keeps them from being claimed again.
    pub(super) async fn wait_for(&self, keys: &[Key]) {
        for key in keys {
            self.wait_until(|claimed| !claimed.contains_key(key)).await;
        }
    }

    pub(super) async fn wait_for_all(&self) {
        self.wait_until(BTreeMap::is_empty).await;
    }

    fn wait_until(
        &self,
        is_free: impl Fn(&BTreeMap<Key, usize>) -> bool,
    ) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let mut state = self.state.lock();
            if is_free(&state.claim_counts) {
                return Poll::Ready(());
            }
            if !state.waiting.iter().any(|it| it.will_wake(cx.waker())) {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

impl ReleaseClaim {
    /// Frees the keys at these indexes.
    pub(super) fn free(&self, indexes: impl Iterator<Item = usize>) {
        let mut keys = self.keys.lock();
        let mut state = self.releasing.state.lock();
        for index in indexes {
            let Some(key) = keys[index].take() else {
                continue;
            };
            match state.claim_counts.get_mut(&key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    state.claim_counts.remove(&key);
                }
            }
        }
        let waiting = std::mem::take(&mut state.waiting);
        drop(keys);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Drop for ReleaseClaim {
    fn drop(&mut self) {
        let len = self.keys.lock().len();
        self.free(0..len);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_key_is_free_once_all_its_removals_have_freed_it() {
        let all = Arc::<ReleasingKeys>::default();
        let keys = ["a", "b"].map(Key::from);
        let free = || [0, 1].map(|at| all.wait_for(&keys[at..=at]).now_or_never().is_some());
        let first = all.claim(&keys);
        let second = all.claim(&keys[1..]);
        assert_eq!(free(), [false, false]);
        first.free(0..2);
        assert_eq!(free(), [true, false]);
        drop(first);
        assert_eq!(free(), [true, false]);
        drop(second);
        assert!(all.is_empty());
    }
}
