//! Copies of a value for each thread, so that cores do not write to the same lock or reference count.
//!
//! The copies are equal. Which one a call gets changes its speed and nothing else, so runs stay deterministic.

use std::cell::Cell;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use super::sync::{Mutex, RwLock};

/// One value for each thread, created on first use. Beyond [`SLOTS`] threads, several share one.
pub(crate) struct PerThread<T>([OnceLock<Box<Padded<T>>>; SLOTS]);

impl<T> PerThread<T> {
    /// The value of the calling thread.
    pub(crate) fn get_or_init(&self, make: impl FnOnce() -> T) -> &T {
        self.0[slot()].get_or_init(|| Box::new(Padded(make())))
    }

    fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().filter_map(|value| Some(&value.get()?.0))
    }
}

impl<T> Default for PerThread<T> {
    fn default() -> Self {
        PerThread([const { OnceLock::new() }; SLOTS])
    }
}

/// Wraps a shared `Arc` in a second reference count. Clones do not change the shared count.
pub(crate) struct LocalArc<T: ?Sized>(Arc<Padded<Arc<T>>>);

impl<T: ?Sized> LocalArc<T> {
    pub(crate) fn new(value: Arc<T>) -> Self {
        LocalArc(Arc::new(Padded(value)))
    }
}

impl<T: ?Sized> Clone for LocalArc<T> {
    fn clone(&self) -> Self {
        LocalArc(self.0.clone())
    }
}

impl<T: ?Sized> Deref for LocalArc<T> {
    type Target = Arc<T>;

    fn deref(&self) -> &Arc<T> {
        &self.0
    }
}

/// A read-write lock whose readers take a lock of their own thread. A writer takes those of all threads.
#[derive(Default)]
pub(crate) struct ReadMostly<T> {
    value: Mutex<Arc<T>>,
    /// Set under the lock of `value`, by the first read after a write.
    readers: PerThread<RwLock<Option<Arc<T>>>>,
}

impl<T: Clone> ReadMostly<T> {
    pub(crate) fn new(value: T) -> Self {
        ReadMostly {
            value: Mutex::new(Arc::new(value)),
            readers: PerThread::default(),
        }
    }

    /// Calls `read` with the value. It must not use this lock.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        let reader = self.readers.get_or_init(RwLock::default);
        if let Some(value) = &*reader.read() {
            return read(value);
        }
        let value = self.value.lock();
        *reader.write() = Some(value.clone());
        read(&value)
    }

    /// Calls `write` with the value. It must not use this lock.
    pub(crate) fn write<R>(&self, write: impl FnOnce(&mut T) -> R) -> R {
        let mut value = self.value.lock();
        for reader in self.readers.iter() {
            *reader.write() = None;
        }
        // No other reference is left, so this clones nothing.
        write(Arc::make_mut(&mut value))
    }
}

impl<T: fmt::Debug> fmt::Debug for ReadMostly<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

/// Keeps other values off the cache lines of this one. Processors fetch lines in pairs.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Padded<T>(T);

impl<T> Padded<T> {
    pub(crate) fn new(value: T) -> Self {
        Padded(value)
    }
}

impl<T> Deref for Padded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// How many copies there are at most.
pub(crate) const SLOTS: usize = 16;

thread_local! {
    static SLOT: Cell<usize> = {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        Cell::new(THREADS.fetch_add(1, Ordering::Relaxed) % SLOTS)
    };
}

/// The index of the calling thread's copy, below [`SLOTS`].
pub(crate) fn slot() -> usize {
    SLOT.get()
}

/// Makes the calling thread use the copies of another.
#[cfg(test)]
pub(crate) fn set_slot(slot: usize) {
    SLOT.set(slot);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_in_place_and_all_threads_see_it() {
        let lock = ReadMostly::new(vec![0]);
        let place = lock.read(Vec::as_ptr);
        for round in 0..3 {
            for slot in 0..SLOTS {
                set_slot(slot);
                assert_eq!(lock.read(|value| value[0]), round);
            }
            lock.write(|value| value[0] += 1);
        }
        assert_eq!(lock.read(Vec::as_ptr), place);
    }

    #[test]
    fn concurrent_readers_see_whole_writes_in_order() {
        const WRITES: u32 = 2_000;
        let lock = ReadMostly::new((0, 0));
        let read = || {
            let mut last = 0;
            while last < WRITES {
                let (first, second) = lock.read(|pair| *pair);
                assert!(first == second && first >= last);
                last = first;
            }
        };
        std::thread::scope(|threads| {
            threads.spawn(read);
            threads.spawn(read);
            for _ in 0..WRITES {
                lock.write(|pair| *pair = (pair.0 + 1, pair.1 + 1));
            }
        });
    }
}
