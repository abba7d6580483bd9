//! Locks as the standard library has them, without poisoning: nothing in this crate leaves data half
//! changed when it panics. Tests count how often they are taken.

use std::fmt;
use std::sync::{Mutex as StdMutex, PoisonError, RwLock as StdRwLock};
pub(crate) use std::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};

#[derive(Default)]
pub(crate) struct Mutex<T>(StdMutex<T>, Counter);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Mutex(StdMutex::new(value), Counter::new())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.1.count();
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn into_inner(self) -> T {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: fmt::Debug> fmt::Debug for Mutex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Default)]
pub(crate) struct RwLock<T>(StdRwLock<T>, Counter);

impl<T> RwLock<T> {
    pub(crate) const fn new(value: T) -> Self {
        RwLock(StdRwLock::new(value), Counter::new())
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.1.count();
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.1.count();
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: fmt::Debug> fmt::Debug for RwLock<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(not(test))]
#[derive(Default)]
struct Counter;

#[cfg(not(test))]
impl Counter {
    const fn new() -> Self {
        Counter
    }

    fn count(&self) {}
}

#[cfg(test)]
use counted::Counter;

#[cfg(test)]
pub(crate) mod counted {
    use std::cell::Cell;
    use std::sync::atomic::{AtomicU8, Ordering};

    thread_local! {
        static THREAD: Cell<u8> = const { Cell::new(NO_THREAD) };
        static TAKEN: Cell<Locks> = const { Cell::new(Locks { all: 0, shared: 0 }) };
    }

    const NO_THREAD: u8 = 0;

    /// How often locks were taken.
    #[derive(Clone, Copy, Default)]
    pub(crate) struct Locks {
        pub(crate) all: usize,
        /// Of locks that another thread has taken, too.
        pub(crate) shared: usize,
    }

    /// One bit for each thread that has taken a lock.
    #[derive(Default)]
    pub(super) struct Counter(AtomicU8);

    impl Counter {
        pub(super) const fn new() -> Self {
            Counter(AtomicU8::new(NO_THREAD))
        }

        pub(super) fn count(&self) {
            let (thread, mut taken) = (THREAD.get(), TAKEN.get());
            taken.all += 1;
            taken.shared += usize::from(self.0.fetch_or(thread, Ordering::Relaxed) & !thread != 0);
            TAKEN.set(taken);
        }
    }

    /// The locks that `act` takes, counted as those of thread number `thread`, which is below 8.
    pub(crate) fn locks_taken(thread: usize, act: impl FnOnce()) -> Locks {
        THREAD.set(1 << thread);
        TAKEN.take();
        act();
        THREAD.set(NO_THREAD);
        TAKEN.take()
    }
}
