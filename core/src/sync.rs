//! Locks as the standard library has them, without poisoning: nothing in this crate leaves data half
//! changed when it panics. Tests count how often they are taken.

use std::fmt;
use std::sync::{Mutex as StdMutex, PoisonError, RwLock as StdRwLock};
pub(crate) use std::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};

#[derive(Default)]
pub(crate) struct Mutex<T>(StdMutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Mutex(StdMutex::new(value))
    }

    #[cfg_attr(test, track_caller)]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        count();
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
pub(crate) struct RwLock<T>(StdRwLock<T>);

impl<T> RwLock<T> {
    pub(crate) const fn new(value: T) -> Self {
        RwLock(StdRwLock::new(value))
    }

    #[cfg_attr(test, track_caller)]
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        count();
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg_attr(test, track_caller)]
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        count();
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: fmt::Debug> fmt::Debug for RwLock<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(not(test))]
fn count() {}

#[cfg(test)]
use counted::count;

#[cfg(test)]
pub(crate) mod counted {
    use std::cell::RefCell;
    use std::panic::Location;

    use smallvec::SmallVec;

    /// Source files. It does not allocate, since allocations are counted, too.
    type Files = SmallVec<[&'static str; 16]>;

    thread_local! {
        static TAKEN: RefCell<Option<Files>> = const { RefCell::new(None) };
    }

    #[track_caller]
    pub(super) fn count() {
        let file = Location::caller().file();
        TAKEN.with_borrow_mut(|taken| taken.as_mut().map(|files| files.push(file)));
    }

    /// For each lock that this thread takes meanwhile, the file that takes it.
    pub(crate) fn locks_taken(act: impl FnOnce()) -> Files {
        TAKEN.set(Some(Files::new()));
        act();
        TAKEN.take().unwrap_or_default()
    }
}
