//! Latches: commits of one client that write the same keys run one after the other, and a commit
//! that is certain to conflict fails before anything is sent.
//!
//! Optimistic transactions use them if [`local_latches`](crate::config::TxnConfig::local_latches)
//! is set. Other clients do not see them: TiKV detects all conflicts, and latches only detect some
//! of them earlier. (client-go: `latch.LatchesScheduler`)

use std::num::NonZeroUsize;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use crate::base::{ConflictReason, Error, Key, Mutex, Result, Timestamp, WriteConflict};
use crate::task::{KeyQueues, QueuePermit};
use crate::txn::unattended::copy_key;

/// The latches of one client.
pub(crate) struct Latches {
    key_queues: Arc<KeyQueues>,
    /// The last commit of each recently written key.
    newest: Mutex<HashMap<Key, Version, FixedState>>,
    /// The maximum number of keys in `newest`.
    newest_max: usize,
}

/// The latches of a commit. Dropping it releases them.
pub(crate) struct Latched {
    latches: Arc<Latches>,
    start_ts: Timestamp,
    permits: Vec<QueuePermit>,
}

/// The timestamps of the transaction that wrote a key.
#[derive(Clone, Copy)]
struct Version {
    start_ts: Timestamp,
    commit_ts: Timestamp,
}

impl Latches {
    /// Creates latches that record the last commits of up to this many keys.
    pub(crate) fn new(keys: NonZeroUsize) -> Self {
        Latches {
            key_queues: Arc::default(),
            newest: Mutex::default(),
            newest_max: keys.get(),
        }
    }

    /// Waits for the latches of these keys. The keys are sorted, so commits cannot deadlock.
    ///
    /// # Errors
    ///
    /// [`Error::WriteConflict`]: one of the keys was written after `start_ts`.
    ///
    /// # Dropping the future
    ///
    /// Releases the latches.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        start_ts: Timestamp,
        mut keys: Vec<Key>,
    ) -> Result<Latched> {
        if keys.len() > self.newest_max {
            // A commit with this many keys takes no latches, because it would block the other
            // commits for too long.
            keys.clear();
        }
        self.check(&keys, start_ts)?;
        let mut permits = Vec::with_capacity(keys.len());
        for key in &keys {
            // A copy does not keep the transaction's buffer alive.
            let permit = self.key_queues.enter(copy_key(key));
            permit.wait().await;
            self.check(std::slice::from_ref(key), start_ts)?;
            permits.push(permit);
        }
        Ok(Latched {
            latches: self.clone(),
            start_ts,
            permits,
        })
    }

    fn check(&self, keys: &[Key], start_ts: Timestamp) -> Result<()> {
        let newest = self.newest.lock();
        for key in keys {
            if let Some(newer) = newest.get(key)
                && newer.commit_ts > start_ts
            {
                let conflict = WriteConflict::new(key.clone(), start_ts, newer.start_ts);
                return Err(Error::WriteConflict(Box::new(WriteConflict {
                    conflict_commit_ts: newer.commit_ts,
                    reason: ConflictReason::Optimistic,
                    ..conflict
                })));
            }
        }
        Ok(())
    }
}

impl Latched {
    /// Releases the latches after a commit. Also records the commit, so that transactions that
    /// began before it fail on these keys.
    pub(crate) fn release_committed(self, commit_ts: Timestamp) {
        let mut newest = self.latches.newest.lock();
        if newest.len() + self.permits.len() > self.latches.newest_max {
            // TiKV detects the conflicts with the evicted commits.
            newest.clear();
        }
        for permit in &self.permits {
            let version = Version {
                start_ts: self.start_ts,
                commit_ts,
            };
            newest.insert(permit.key().clone(), version);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::mpsc;
    use std::task::{Context, Poll, Wake, Waker};
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;
    use crate::base::Random;
    use crate::driver::test_driver::TestDriver;

    fn latches(keys: usize) -> Arc<Latches> {
        Arc::new(Latches::new(NonZeroUsize::new(keys).unwrap()))
    }

    fn keys(keys: &[&str]) -> Vec<Key> {
        keys.iter()
            .map(|key| Key::from((*key).to_owned()))
            .collect()
    }

    impl Latches {
        /// `None`: others hold some of the latches.
        fn try_acquire(self: &Arc<Self>, start_ts: u64, of: &[&str]) -> Option<Result<Latched>> {
            self.acquire(start_ts.into(), keys(of)).now_or_never()
        }

        fn hold(self: &Arc<Self>, start_ts: u64, of: &[&str]) -> Latched {
            self.try_acquire(start_ts, of).unwrap().unwrap()
        }
    }

    fn conflict_of(acquired: Option<Result<Latched>>) -> (Key, u64, u64) {
        match acquired {
            Some(Err(Error::WriteConflict(conflict))) => (
                conflict.key,
                conflict.conflict_start_ts.as_u64(),
                conflict.conflict_commit_ts.as_u64(),
            ),
            Some(Err(error)) => panic!("{error}"),
            Some(Ok(_)) => panic!("it has the latches"),
            None => panic!("it waits"),
        }
    }

    #[test]
    fn wake_up() {
        let latches = latches(256);
        let a = latches.hold(1, &["a", "b", "c"]);
        let of_b = ["a", "c", "d", "e"];
        let mut b = Box::pin(latches.acquire(2.into(), keys(&of_b)));
        let (signal, woken) = mpsc::channel();
        let waker = Waker::from(Arc::new(Signal(signal)));
        let mut context = Context::from_waker(&waker);
        assert!(b.as_mut().poll(&mut context).is_pending());
        assert!(woken.try_recv().is_err());
        a.release_committed(3.into());
        assert!(woken.try_recv().is_ok());
        assert_eq!(conflict_of(b.now_or_never()), ("a".into(), 1, 3));
        assert!(woken.try_recv().is_err());
        assert!(latches.key_queues.is_empty());
        // It began again.
        latches.hold(4, &of_b);
    }

    #[test]
    fn first_acquire_failed_with_stale() {
        let latches = latches(256);
        let all = ["a", "b", "c"];
        latches.hold(1, &all).release_committed(3.into());
        assert_eq!(
            conflict_of(latches.try_acquire(2, &all)),
            ("a".into(), 1, 3)
        );
        assert!(latches.try_acquire(2, &["d"]).is_some_and(|d| d.is_ok()));
    }

    #[test]
    fn recycle() {
        let latches = latches(2);
        let first = latches.hold(1, &["a", "b"]);
        let mut second = Box::pin(latches.acquire(1.into(), keys(&["b", "c"])));
        assert!(second.as_mut().now_or_never().is_none());
        first.release_committed(2.into());
        assert_eq!(conflict_of(second.now_or_never()), ("b".into(), 1, 2));
        drop(latches.hold(4, &["b", "c"]));
        assert_eq!(
            latches.newest.lock().len(),
            2,
            "commits outlive their latches"
        );

        // They are evicted by count, where client-go evicts them by age.
        for (at, key) in (1..).zip(["a", "b", "c"]) {
            latches
                .hold(at * 2, &[key])
                .release_committed((at * 2 + 1).into());
        }
        assert!(latches.try_acquire(1, &["c"]).is_some_and(|c| c.is_err()));
        // Conflicts with evicted commits are left to TiKV.
        latches.hold(1, &["a", "b"]);
        assert!(latches.newest.lock().len() <= 2);
        assert!(latches.key_queues.is_empty());
    }

    struct Signal(mpsc::Sender<()>);

    impl Wake for Signal {
        fn wake(self: Arc<Self>) {
            // The future may have ended.
            let _ = self.0.send(());
        }
    }

    /// Runs a future on this thread, and polls it only after it has been woken.
    fn run_when_woken(future: impl Future<Output = ()>) {
        let (signal, woken) = mpsc::channel();
        let waker = Waker::from(Arc::new(Signal(signal)));
        let mut future = Box::pin(future);
        let mut context = Context::from_waker(&waker);
        while future.as_mut().poll(&mut context).is_pending() {
            woken.recv_timeout(Duration::from_secs(60)).unwrap();
        }
    }

    #[test]
    fn with_concurrency() {
        let latches = latches(7);
        let random = Random::new(7);
        let held = Mutex::new(Vec::new());
        let clock = Mutex::new(0);
        let now = || {
            let mut clock = clock.lock();
            *clock += 1;
            Timestamp::from(*clock)
        };
        let worker = async |_| {
            for _ in 0..100 {
                let mut own = vec!["a", "b", "c", "d", "e", "f", "g", "h"];
                own.retain(|_| random.below(4) == 0);
                let start_ts = now();
                // A conflict is a valid outcome.
                let Ok(latched) = latches.acquire(start_ts, keys(&own)).await else {
                    continue;
                };
                let is_free = |key: &&str| !held.lock().contains(key);
                assert!(own.iter().all(is_free), "{own:?}");
                held.lock().extend(own.iter().copied());
                for _ in 0..random.below(3) {
                    let mut has_yielded = false;
                    poll_fn(|context| {
                        if has_yielded {
                            return Poll::Ready(());
                        }
                        has_yielded = true;
                        context.waker().wake_by_ref();
                        Poll::Pending
                    })
                    .await;
                }
                held.lock().retain(|key| !own.contains(key));
                latched.release_committed(now());
            }
        };
        TestDriver::idle().block_on(join_all((0..10).map(worker)));
        std::thread::scope(|threads| {
            for number in 0..10 {
                threads.spawn(move || run_when_woken(worker(number)));
            }
        });
        assert!(latches.key_queues.is_empty());
    }

    #[test]
    fn dropping_the_holder_and_a_waiter_passes_the_latch_to_the_next_waiter() {
        let latches = latches(256);
        let first = latches.hold(1, &["a"]);
        let mut second = Box::pin(latches.acquire(2.into(), keys(&["a", "b"])));
        let mut third = Box::pin(latches.acquire(2.into(), keys(&["a"])));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        drop((second, first));
        assert!(third.now_or_never().is_some_and(|third| third.is_ok()));
    }
}
