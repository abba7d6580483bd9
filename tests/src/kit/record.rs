//! A list that hooks append to and a test reads.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The items recorded so far, in order. Clones share them.
#[derive(Clone, Debug)]
pub struct Record<T>(Arc<Mutex<Vec<T>>>);

impl<T: Clone> Record<T> {
    /// Appends an item.
    pub fn push(&self, item: T) {
        lock(&self.0).push(item);
    }

    /// Returns all items.
    pub fn all(&self) -> Vec<T> {
        lock(&self.0).clone()
    }

    /// Empties the record, and returns its items.
    pub fn take(&self) -> Vec<T> {
        std::mem::take(&mut lock(&self.0))
    }

    /// Counts the items that fit.
    pub fn count_if(&self, fits: impl Fn(&T) -> bool) -> usize {
        lock(&self.0).iter().filter(|item| fits(item)).count()
    }

    /// Returns the values that `select` finds in the items.
    pub fn select<U>(&self, select: impl Fn(&T) -> Option<U>) -> Vec<U> {
        lock(&self.0).iter().filter_map(select).collect()
    }

    /// Empties the record, and returns the values that `select` finds in its items.
    pub fn take_selected<U>(&self, select: impl Fn(&T) -> Option<U>) -> Vec<U> {
        self.take().iter().filter_map(select).collect()
    }
}

impl<T> Default for Record<T> {
    fn default() -> Self {
        Record(Arc::default())
    }
}

/// Ignores poisoning, so that a failed assertion in a hook remains the only panic.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
