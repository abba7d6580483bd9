//! Deduplicates work that several callers request concurrently.
//!
//! The work runs as an operation of its own, so it completes even if the caller that started it is
//! cancelled; callers wait for its result without an action. Nothing is kept once it is done.
//! (client-go: `singleflight.Group`)

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use smallvec::SmallVec;

use crate::base::{Error, Mutex, Result};
use crate::driver::Io;

/// The work was dropped before its end: the driver is closed, or the work panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dropped;

/// Only for work without writes: a dropped commit may be undetermined.
impl From<Dropped> for Error {
    fn from(Dropped: Dropped) -> Self {
        Error::Closed
    }
}

/// The work in flight, by key.
pub(crate) struct Flights<K, V> {
    running: Mutex<BTreeMap<K, Arc<Flight<V>>>>,
}

impl<K, V> Default for Flights<K, V> {
    fn default() -> Self {
        Flights {
            running: Mutex::new(BTreeMap::new()),
        }
    }
}

impl<K, V> Flights<K, V>
where
    K: Ord + Clone + Send + 'static,
    V: Clone + Send + 'static,
{
    /// Starts the work named `key` unless it is in flight. The future waits for it, and may be
    /// dropped.
    ///
    /// # Errors
    ///
    /// The work was dropped.
    pub(crate) fn join<F, Fut>(
        self: &Arc<Self>,
        io: &Io<'_>,
        label: &'static str,
        key: K,
        work: F,
    ) -> impl Future<Output = Result<V, Dropped>> + Send + use<K, V, F, Fut>
    where
        F: FnOnce(Io<'static>) -> Fut + Send + 'static,
        Fut: Future<Output = V> + Send + 'static,
    {
        let JoinedFlight { flight, is_new } = self.find_or_insert(&key);
        if is_new {
            let entry = FlightEntry {
                flights: self.clone(),
                key,
            };
            flight.spawn(io, label, move |io| async move {
                let result = work(io).await;
                // The flight leaves the table before it ends, so that a later caller gets a newer
                // result.
                drop(entry);
                result
            });
        }
        async move { flight.wait().await }
    }

    /// Returns the flight of `key`, after adding it to the table if it is not in flight.
    fn find_or_insert(&self, key: &K) -> JoinedFlight<V> {
        let mut running = self.running.lock();
        if let Some(flight) = running.get(key) {
            return JoinedFlight {
                flight: flight.clone(),
                is_new: false,
            };
        }
        let flight = Arc::new(Flight::default());
        running.insert(key.clone(), flight.clone());
        JoinedFlight {
            flight,
            is_new: true,
        }
    }
}

/// The flight that a caller waits for.
struct JoinedFlight<V> {
    flight: Arc<Flight<V>>,
    /// Whether this caller has created the flight, and so has to start its work.
    is_new: bool,
}

/// Work that is done once, and its result.
pub(crate) struct Flight<V> {
    state: Mutex<FlightState<V>>,
}

enum FlightState<V> {
    Running(Wakers),
    Ended(Result<V, Dropped>),
}

/// The wakers of a flight. A waiter that leaves frees its slot, because a waker keeps the memory of
/// its task.
#[derive(Default)]
struct Wakers {
    slots: SmallVec<[Option<Waker>; 1]>,
    free: Vec<usize>,
}

impl Wakers {
    fn allocate_slot(&mut self) -> usize {
        if let Some(slot) = self.free.pop() {
            return slot;
        }
        self.slots.push(None);
        self.slots.len() - 1
    }
}

/// A waiter of a flight, with its slot while it has one.
struct FlightWaiter<'a, V> {
    flight: &'a Flight<V>,
    slot: Option<usize>,
}

impl<V: Clone> FlightWaiter<'_, V> {
    fn poll(&mut self, waker: &Waker) -> Poll<Result<V, Dropped>> {
        match &mut *self.flight.state.lock() {
            FlightState::Ended(result) => {
                self.slot = None;
                Poll::Ready(result.clone())
            }
            FlightState::Running(wakers) => {
                let slot = *self.slot.get_or_insert_with(|| wakers.allocate_slot());
                match &mut wakers.slots[slot] {
                    Some(registered) => registered.clone_from(waker),
                    empty => *empty = Some(waker.clone()),
                }
                Poll::Pending
            }
        }
    }
}

impl<V> Drop for FlightWaiter<'_, V> {
    fn drop(&mut self) {
        let Some(slot) = self.slot else { return };
        // Dropped outside of the lock: the last waker may drop its task.
        let _waker = match &mut *self.flight.state.lock() {
            FlightState::Running(wakers) => {
                wakers.free.push(slot);
                wakers.slots[slot].take()
            }
            FlightState::Ended(_) => None,
        };
    }
}

impl<V> Default for Flight<V> {
    fn default() -> Self {
        Flight {
            state: Mutex::new(FlightState::Running(Wakers::default())),
        }
    }
}

impl<V: Clone + Send + 'static> Flight<V> {
    /// Does the work as an operation of its own. Called once.
    pub(crate) fn spawn<F, Fut>(self: &Arc<Self>, io: &Io<'_>, label: &'static str, work: F)
    where
        F: FnOnce(Io<'static>) -> Fut + Send + 'static,
        Fut: Future<Output = V> + Send + 'static,
    {
        let guard = CompletionGuard {
            flight: self.clone(),
        };
        io.spawn(label, move |io| async move {
            // Moves the whole guard into the task, so that the flight ends if the task is dropped.
            let guard = guard;
            let result = work(io.awaited()).await;
            guard.flight.end(Ok(result));
        });
    }
}

impl<V: Clone> Flight<V> {
    /// Waits for the result.
    ///
    /// # Errors
    ///
    /// The work was dropped.
    pub(crate) async fn wait(&self) -> Result<V, Dropped> {
        let mut waiter = FlightWaiter {
            flight: self,
            slot: None,
        };
        poll_fn(|cx| waiter.poll(cx.waker())).await
    }

    fn end(&self, result: Result<V, Dropped>) {
        let ended = FlightState::Ended(result);
        let before = std::mem::replace(&mut *self.state.lock(), ended);
        if let FlightState::Running(wakers) = before {
            wakers.slots.into_iter().flatten().for_each(Waker::wake);
        }
    }
}

/// Ends a flight whose work is dropped before its end.
#[derive(Default)]
pub(crate) struct CompletionGuard<V: Clone> {
    flight: Arc<Flight<V>>,
}

impl<V: Clone> CompletionGuard<V> {
    /// The flight that ends when this guard is dropped.
    pub(crate) fn flight(&self) -> Arc<Flight<V>> {
        self.flight.clone()
    }

    /// Ends the flight with a result.
    pub(crate) fn complete(self, value: V) {
        self.flight.end(Ok(value));
    }
}

impl<V: Clone> Drop for CompletionGuard<V> {
    fn drop(&mut self) {
        if matches!(*self.flight.state.lock(), FlightState::Running(_)) {
            self.flight.end(Err(Dropped));
        }
    }
}

/// Removes a flight from the table when dropped.
struct FlightEntry<K: Ord, V> {
    flights: Arc<Flights<K, V>>,
    key: K,
}

impl<K: Ord, V> Drop for FlightEntry<K, V> {
    fn drop(&mut self) {
        self.flights.running.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;
    use crate::base::{Instant, Why};
    use crate::driver::Driver;
    use crate::driver::test_driver::TestDriver;

    fn driver() -> (Arc<TestDriver>, Arc<dyn Driver>) {
        let driver = TestDriver::idle();
        (driver.clone(), driver)
    }

    async fn call(
        io: &Io<'_>,
        flights: &Arc<Flights<u8, u32>>,
        result: u32,
    ) -> Result<u32, Dropped> {
        let work = move |io: Io<'static>| async move {
            io.sleep_until(Instant::ZERO, Why::MemberRefresh).await;
            result
        };
        flights.join(io, "work", 1, work).await
    }

    #[test]
    fn concurrent_callers_share_one_run_and_later_ones_start_another() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let flights = Arc::default();
        {
            let mut first = pin!(call(&io, &flights, 1));
            assert!(first.as_mut().now_or_never().is_none());
        }
        // The caller that started it has left.
        assert_eq!(test.block_on(call(&io, &flights, 2)), Ok(1));
        assert_eq!(test.block_on(call(&io, &flights, 3)), Ok(3));
    }

    #[test]
    fn waiters_that_leave_free_their_slots() {
        let flight = Flight::<()>::default();
        (0..100).for_each(|_| assert!(flight.wait().now_or_never().is_none()));
        let state = flight.state.lock();
        assert!(matches!(&*state, FlightState::Running(it) if matches!(it.slots[..], [None])));
    }

    #[test]
    fn dropped_work_fails_its_waiters_and_is_removed() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let flights = Arc::default();
        let mut waiting = pin!(call(&io, &flights, 1));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(test.take_tasks());
        assert_eq!(waiting.now_or_never(), Some(Err(Dropped)));
        assert!(flights.running.lock().is_empty());
    }
}
