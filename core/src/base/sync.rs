//! The standard library's locks without poisoning, a shared counter, and a scope guard.
//!
//! Nothing in this crate leaves data half changed when it panics.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex as StdMutex, PoisonError, RwLock as StdRwLock};
pub(crate) use std::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};

#[derive(Default)]
pub(crate) struct Mutex<T>(StdMutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Mutex(StdMutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes no lock. A mutex that is only used this way makes a boxed future or stream `Sync`.
    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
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

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: fmt::Debug> fmt::Debug for RwLock<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A count of tasks, requests or bytes in progress. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gauge(Arc<AtomicUsize>);

/// A part of a [`Gauge`], which is subtracted when this is dropped.
#[derive(Debug)]
pub(crate) struct Counted {
    gauge: Gauge,
    amount: usize,
}

impl Gauge {
    pub(crate) fn count(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub(crate) fn add(&self, amount: usize) -> Counted {
        self.0.fetch_add(amount, Relaxed);
        Counted {
            gauge: self.clone(),
            amount,
        }
    }

    /// Adds one, unless the count has reached `limit`.
    pub(crate) fn try_increment(&self, limit: usize) -> Option<Counted> {
        let increment = |count| (count < limit).then(|| count + 1);
        self.0.fetch_update(Relaxed, Relaxed, increment).ok()?;
        Some(Counted {
            gauge: self.clone(),
            amount: 1,
        })
    }
}

impl Counted {
    /// The gauge, and the amount that this value adds to it.
    pub(crate) fn parts(&self) -> (Gauge, usize) {
        (self.gauge.clone(), self.amount)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.gauge.0.fetch_sub(self.amount, Relaxed);
    }
}

/// Calls a function when it is dropped, unless it is passed to `mem::forget`.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}
