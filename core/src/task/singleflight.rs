//! Work that several callers want at the same time and that is done once.
//!
//! The work runs as an operation of its own, so it ends whatever becomes of the caller that
//! started it; callers wait for its result without an action. Nothing is kept once it is done.
//! (client-go: `singleflight.Group`)

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use futures_util::future::{Either, select};
use smallvec::SmallVec;

use crate::base::error::{DeadlineExceeded, Error, Result};
use crate::base::sync::{Mutex, MutexGuard};
use crate::base::time::Instant;
use crate::base::wait_reason::Why;
use crate::driver::io::Io;

/// The work was dropped before its end: the driver is closed, or the work panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dropped;

/// Only for work without writes: a dropped commit may be undetermined.
impl From<Dropped> for Error {
    fn from(Dropped: Dropped) -> Self {
        Error::Closed
    }
}

/// The work under way, by what it is for.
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
    /// Starts the work named `key` if nobody has. The future waits for it, and may be dropped.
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
        let (flight, first) = self.enter(&key);
        if first {
            let entry = FlightEntry {
                flights: self.clone(),
                key,
            };
            flight.run(io, label, move |io| async move {
                let result = work(io).await;
                // Before the flight ends: a caller that comes after this result must get a newer one.
                drop(entry);
                result
            });
        }
        async move { flight.wait().await }
    }

    fn enter(&self, key: &K) -> (Arc<Flight<V>>, bool) {
        let mut running = lock(&self.running);
        match running.get(key) {
            Some(flight) => (flight.clone(), false),
            None => {
                let flight = Arc::new(Flight::default());
                running.insert(key.clone(), flight.clone());
                (flight, true)
            }
        }
    }
}

/// Runs work as an operation of its own and waits for its result: the work ends whatever becomes
/// of the caller.
///
/// # Errors
///
/// The work was dropped. What it had asked for by then may be done.
pub(crate) async fn detached<V, F, Fut>(
    io: &Io<'_>,
    label: &'static str,
    work: F,
) -> Result<V, Dropped>
where
    V: Clone + Send + 'static,
    F: FnOnce(Io<'static>) -> Fut + Send + 'static,
    Fut: Future<Output = V> + Send + 'static,
{
    let flight = Arc::<Flight<V>>::default();
    flight.run(io, label, work);
    flight.wait().await
}

/// Waits for something that has no deadline of its own, but no longer than the caller does.
///
/// # Errors
///
/// [`Error::DeadlineExceeded`] that says what was waited for; [`Error::Closed`] if the driver was
/// closed, which ends every sleep.
pub(crate) async fn until<F: Future>(
    io: &Io<'_>,
    deadline: Option<Instant>,
    waiting_for: Why,
    future: F,
) -> Result<F::Output> {
    let Some(deadline) = deadline else {
        return Ok(future.await);
    };
    let timer = pin!(io.sleep_until(deadline, Why::CallerDeadline));
    match select(pin!(future), timer).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) if io.now() < deadline => Err(Error::Closed),
        Either::Right(_) => Err(Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(
            waiting_for,
            0,
            None,
        )))),
    }
}

/// Work that is done once, and its result.
pub(crate) struct Flight<V> {
    state: Mutex<FlightState<V>>,
}

enum FlightState<V> {
    Running(Wakers),
    Ended(Result<V, Dropped>),
}

/// The wakers of a flight. A waiter that leaves frees its slot, because a waker keeps the memory of its task.
#[derive(Default)]
struct Wakers {
    slots: SmallVec<[Option<Waker>; 1]>,
    free: Vec<usize>,
}

impl Wakers {
    fn free_slot(&mut self) -> usize {
        self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        })
    }
}

/// A waiter of a flight, with its slot while it has one.
struct FlightWaiter<'a, V> {
    flight: &'a Flight<V>,
    slot: Option<usize>,
}

impl<V: Clone> FlightWaiter<'_, V> {
    fn poll(&mut self, waker: &Waker) -> Poll<Result<V, Dropped>> {
        match &mut *lock(&self.flight.state) {
            FlightState::Ended(result) => {
                self.slot = None;
                Poll::Ready(result.clone())
            }
            FlightState::Running(wakers) => {
                let slot = *self.slot.get_or_insert_with(|| wakers.free_slot());
                match &mut wakers.slots[slot] {
                    Some(known) => known.clone_from(waker),
                    free => *free = Some(waker.clone()),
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
        let _waker = match &mut *lock(&self.flight.state) {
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
    pub(crate) fn run<F, Fut>(self: &Arc<Self>, io: &Io<'_>, label: &'static str, work: F)
    where
        F: FnOnce(Io<'static>) -> Fut + Send + 'static,
        Fut: Future<Output = V> + Send + 'static,
    {
        let guard = CompletionGuard(self.clone());
        io.spawn(label, move |io| async move {
            let guard = guard;
            let result = work(io.awaited()).await;
            guard.0.end(Ok(result));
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
        let landed = FlightState::Ended(result);
        let before = std::mem::replace(&mut *lock(&self.state), landed);
        if let FlightState::Running(wakers) = before {
            wakers.slots.into_iter().flatten().for_each(Waker::wake);
        }
    }
}

/// Ends a flight whose work is dropped before its end.
struct CompletionGuard<V: Clone>(Arc<Flight<V>>);

impl<V: Clone> Drop for CompletionGuard<V> {
    fn drop(&mut self) {
        if matches!(*lock(&self.0.state), FlightState::Running(_)) {
            self.0.end(Err(Dropped));
        }
    }
}

/// The place of a flight in the table, which it leaves when this is dropped.
struct FlightEntry<K: Ord, V> {
    flights: Arc<Flights<K, V>>,
    key: K,
}

impl<K: Ord, V> Drop for FlightEntry<K, V> {
    fn drop(&mut self) {
        lock(&self.flights.running).remove(&self.key);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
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
        let (io, flights) = (Io::new(&driver, "caller"), Arc::default());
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
        let state = lock(&flight.state);
        assert!(matches!(&*state, FlightState::Running(it) if matches!(it.slots[..], [None])));
    }

    #[test]
    fn work_that_is_dropped_fails_its_waiters_and_leaves_no_trace() {
        let (test, driver) = driver();
        let (io, flights) = (Io::new(&driver, "caller"), Arc::default());
        let mut waiting = pin!(call(&io, &flights, 1));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(test.take_tasks());
        assert_eq!(waiting.now_or_never(), Some(Err(Dropped)));
        assert!(lock(&flights.running).is_empty());
    }
}
