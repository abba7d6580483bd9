//! Loads from PD that several callers share, and that end with their last waiter.
//!
//! A load that is younger than its grace period may go on without waiters, because callers whose
//! timeout is shorter than PD's latency would otherwise never fill a cache. The number of such
//! loads is limited. A load is dropped at any await, so a write must be safe to leave half done.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, AbortRegistration, Abortable, Either, select};

use super::singleflight::{Dropped, Flight};
use crate::base::{Error, LastCause, Mutex, ProtocolConfig, Why};
use crate::driver::Io;

/// The time for which a load may run without a waiter: long enough for its few requests, however
/// slow a working PD is.
pub(crate) fn grace_period(config: &ProtocolConfig) -> Duration {
    config.pd.timeout.saturating_mul(5)
}

/// The loads in flight, by key.
pub(crate) struct Loads<K, V> {
    table: Mutex<LoadTable<K, V>>,
    grace_period: Duration,
    unattended_max: usize,
}

struct LoadTable<K, V> {
    running: BTreeMap<K, Load<V>>,
    /// The number of loads without a waiter.
    unattended: usize,
}

/// The result is `None` if the load was ended early.
type LoadResult<V> = Arc<Flight<Option<V>>>;

struct Load<V> {
    outcome: LoadResult<V>,
    abort: AbortHandle,
    last_cause: LastCause,
    waiters: usize,
    is_past_grace: bool,
}

/// A load to which a waiter has been added.
struct JoinedLoad<V> {
    outcome: LoadResult<V>,
    /// `Some` if the load is new, so that the waiter has to start its task.
    registration: Option<AbortRegistration>,
}

impl<K, V> Loads<K, V>
where
    K: Ord + Clone + Send + Sync + 'static,
    V: Clone + Send + 'static,
{
    /// Loads of which at most `unattended_max` go on without a waiter.
    pub(crate) fn new(config: &ProtocolConfig, unattended_max: usize) -> Arc<Self> {
        Arc::new(Loads {
            table: Mutex::new(LoadTable {
                running: BTreeMap::new(),
                unattended: 0,
            }),
            grace_period: grace_period(config),
            unattended_max,
        })
    }

    /// The cause of the latest retry of the load of `key`, which the load sets and its waiters
    /// read. It stays empty if the load is not in flight.
    pub(crate) fn last_cause(&self, key: &K) -> LastCause {
        let table = self.table.lock();
        let load = table.running.get(key);
        load.map(|it| it.last_cause.clone()).unwrap_or_default()
    }

    /// The cause of the latest retry of any load in flight.
    pub(crate) fn any_cause(&self) -> Option<Error> {
        let table = self.table.lock();
        table.running.values().find_map(|it| it.last_cause.get())
    }

    /// Starts the load of `key` unless it is in flight. The future is a waiter until it is dropped.
    ///
    /// # Errors
    ///
    /// The driver is closed, or the load panicked.
    pub(crate) fn join<F, Fut>(
        self: &Arc<Self>,
        io: &Io<'_>,
        label: &'static str,
        key: K,
        work: F,
    ) -> impl Future<Output = Result<V, Dropped>> + Send + use<K, V, F, Fut>
    where
        F: FnOnce(Arc<Io<'static>>) -> Fut + Send + 'static,
        Fut: Future<Output = V> + Send + 'static,
    {
        let JoinedLoad {
            outcome,
            registration,
        } = self.add_waiter(&key);
        let handle = |key| LoadHandle {
            loads: self.clone(),
            key,
            outcome: outcome.clone(),
        };
        if let Some(registration) = registration {
            let running = RunningLoad {
                handle: handle(key.clone()),
            };
            outcome.spawn(io, label, move |io| async move {
                let result = Abortable::new(running.run(io, work), registration).await;
                // The load leaves the table before its waiters wake, so that a later caller gets a
                // newer result.
                drop(running);
                result.ok()
            });
        }

        let waiter = LoadWaiter {
            handle: handle(key),
        };
        async move {
            // Moves the whole waiter into the future, which drops it at its end.
            let waiter = waiter;
            waiter.handle.outcome.wait().await?.ok_or(Dropped)
        }
    }

    /// Counts one more waiter of the load of `key`, and adds the load to the table if it is new.
    fn add_waiter(&self, key: &K) -> JoinedLoad<V> {
        let mut guard = self.table.lock();
        let table = &mut *guard;
        match table.running.entry(key.clone()) {
            Entry::Occupied(entry) => {
                let load = entry.into_mut();
                if load.waiters == 0 {
                    table.unattended -= 1;
                }
                load.waiters += 1;
                JoinedLoad {
                    outcome: load.outcome.clone(),
                    registration: None,
                }
            }
            Entry::Vacant(entry) => {
                let (abort, registration) = AbortHandle::new_pair();
                let load = entry.insert(Load {
                    outcome: Arc::default(),
                    abort,
                    last_cause: LastCause::default(),
                    waiters: 1,
                    is_past_grace: false,
                });
                JoinedLoad {
                    outcome: load.outcome.clone(),
                    registration: Some(registration),
                }
            }
        }
    }
}

/// Whether the task of a load has ended.
#[derive(PartialEq, Eq)]
enum LoadProgress {
    Running,
    Done,
}

/// A reference to one load. A later load of the same key is not affected by this handle.
struct LoadHandle<K: Ord, V> {
    loads: Arc<Loads<K, V>>,
    key: K,
    outcome: LoadResult<V>,
}

impl<K: Ord, V> LoadHandle<K, V> {
    /// Applies `change` to the load if the load is in flight. Removes a load that is done. Aborts a
    /// load without waiters if its grace period is over, or if too many such loads run.
    fn update(&self, change: impl FnOnce(&mut Load<V>) -> LoadProgress) {
        let mut guard = self.loads.table.lock();
        let table = &mut *guard;
        let load = table.running.get_mut(&self.key);
        let Some(load) = load.filter(|load| Arc::ptr_eq(&load.outcome, &self.outcome)) else {
            return;
        };
        // The load is left out of `unattended` during the change, and counted again if it goes on
        // without a waiter.
        if load.waiters == 0 {
            table.unattended -= 1;
        }
        let progress = change(load);
        let is_done = progress == LoadProgress::Done;
        let may_be_unattended = !load.is_past_grace && table.unattended < self.loads.unattended_max;
        if !is_done && (load.waiters > 0 || may_be_unattended) {
            if load.waiters == 0 {
                table.unattended += 1;
            }
            return;
        }

        let ended = table.running.remove(&self.key);
        drop(guard);
        // The abort wakes the task, so it must follow the release of the lock.
        if !is_done && let Some(ended) = ended {
            ended.abort.abort();
        }
    }
}

/// The task of a load, which leaves the table when this is dropped.
struct RunningLoad<K: Ord, V> {
    handle: LoadHandle<K, V>,
}

impl<K: Ord, V> RunningLoad<K, V> {
    /// Runs `work`, and marks the load when its grace period is over.
    async fn run<Fut: Future<Output = V>>(
        &self,
        io: Io<'static>,
        work: impl FnOnce(Arc<Io<'static>>) -> Fut,
    ) -> V {
        let io = Arc::new(io);
        let grace = async {
            let until = io.began() + self.handle.loads.grace_period;
            io.sleep_until(until, Why::CallerDeadline).await;
            self.handle.update(|load| {
                load.is_past_grace = true;
                LoadProgress::Running
            });
            // Only the work completes the `select`; `update` aborts a load without waiters.
            pending().await
        };
        match select(pin!(work(io.clone())), pin!(grace)).await {
            Either::Left((result, _)) | Either::Right((result, _)) => result,
        }
    }
}

impl<K: Ord, V> Drop for RunningLoad<K, V> {
    fn drop(&mut self) {
        self.handle.update(|_| LoadProgress::Done);
    }
}

struct LoadWaiter<K: Ord, V> {
    handle: LoadHandle<K, V>,
}

impl<K: Ord, V> Drop for LoadWaiter<K, V> {
    fn drop(&mut self) {
        self.handle.update(|load| {
            load.waiters -= 1;
            LoadProgress::Running
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::driver::Driver;
    use crate::driver::test_driver::TestDriver;

    fn keys(loads: &Loads<u8, u32>) -> (Vec<u8>, usize) {
        let table = loads.table.lock();
        (table.running.keys().copied().collect(), table.unattended)
    }

    #[test]
    fn loads_outlive_their_waiters_only_up_to_the_limit() {
        let test = TestDriver::idle();
        let driver: Arc<dyn Driver> = test.clone();
        let io = Io::new(&driver, "caller");
        let loads = Loads::new(&ProtocolConfig::default(), 2);
        let join = |key| loads.join(&io, "load", key, |_| pending());
        let waiting = [join(1), join(1)];
        (1..=4).for_each(|key| drop(join(key)));
        assert_eq!(keys(&loads), (vec![1, 2, 3], 2));
        let again = join(2);
        drop(waiting);
        assert_eq!(keys(&loads), (vec![1, 2, 3], 2));
        drop(again);
        assert_eq!(keys(&loads), (vec![1, 3], 2));
        // The task of the earlier load of this key leaves the new one alone.
        let later = loads.join(&io, "load", 4, async |_| 7);
        assert_eq!(test.block_on(later), Ok(7));
    }

    #[test]
    fn a_dropped_load_fails_its_waiters_and_is_removed() {
        let test = TestDriver::idle();
        let driver: Arc<dyn Driver> = test.clone();
        let io = Io::new(&driver, "caller");
        let loads = Loads::new(&ProtocolConfig::default(), 2);
        let waiting = loads.join(&io, "load", 1, |_| pending());
        drop(loads.join(&io, "load", 2, |_| pending()));
        drop(test.take_tasks());
        assert_eq!(waiting.now_or_never(), Some(Err(Dropped)));
        assert_eq!(keys(&loads), (vec![], 0));
    }
}
