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

use crate::error::{DeadlineExceeded, Error, Result};
use crate::io::Io;
use crate::sync::{Mutex, MutexGuard};
use crate::time::Instant;
use crate::why::Why;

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
            let entry = Entry {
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
    Running(SmallVec<[Waker; 1]>),
    Ended(Result<V, Dropped>),
}

impl<V> Default for Flight<V> {
    fn default() -> Self {
        Flight {
            state: Mutex::new(FlightState::Running(SmallVec::new())),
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
        let mut place = None;
        poll_fn(|cx| match &mut *lock(&self.state) {
            FlightState::Ended(result) => Poll::Ready(result.clone()),
            FlightState::Running(wakers) => {
                match place.and_then(|place: usize| wakers.get_mut(place)) {
                    Some(waker) => waker.clone_from(cx.waker()),
                    None => {
                        place = Some(wakers.len());
                        wakers.push(cx.waker().clone());
                    }
                }
                Poll::Pending
            }
        })
        .await
    }

    fn end(&self, result: Result<V, Dropped>) {
        let landed = FlightState::Ended(result);
        let before = std::mem::replace(&mut *lock(&self.state), landed);
        if let FlightState::Running(wakers) = before {
            wakers.into_iter().for_each(Waker::wake);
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
struct Entry<K: Ord, V> {
    flights: Arc<Flights<K, V>>,
    key: K,
}

impl<K: Ord, V> Drop for Entry<K, V> {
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
    use crate::testing::TestDriver;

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
