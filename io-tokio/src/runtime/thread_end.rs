//! Keeps the destructor of a thread-local away from libraries whose own thread-locals are gone.
//! Many of them panic then, and a panic that leaves such a destructor aborts the process.
//!
//! The standard library does not say whether a thread is ending. But it destroys thread-locals in
//! the reverse order of their first use. So a marker that is first used after a library is
//! destroyed before the thread-locals of that library.

#![cfg_attr(not(all(feature = "metrics", feature = "tracing")), allow(dead_code))]

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::runtime::Handle;

/// Code that has thread-locals with destructors.
#[derive(Clone, Copy)]
pub(crate) enum Library {
    Tokio,
    /// The histograms of the recorder. Those of the Prometheus exporter read a thread-local clock.
    Histograms,
    /// The events of the subscriber.
    Events,
    /// The spans of the subscriber.
    Spans,
}

thread_local! {
    // These two have no destructor, so they are always available.
    static IS_ENDING: Cell<bool> = const { Cell::new(false) };
    /// A bit for each library that has its marker.
    static MARKED: Cell<u8> = const { Cell::new(0) };

    static AFTER_TOKIO: Marker = const { Marker };
    static AFTER_HISTOGRAMS: Marker = const { Marker };
    static AFTER_EVENTS: Marker = const { Marker };
    static AFTER_SPANS: Marker = const { Marker };
}

struct Marker;

impl Drop for Marker {
    fn drop(&mut self) {
        IS_ENDING.set(true);
    }
}

impl Library {
    /// Calls the library. Returns `None` if the thread is ending, or the library has panicked.
    pub(crate) fn call<T>(self, act: impl FnOnce() -> T) -> Option<T> {
        if is_ending() {
            return None;
        }
        let result = catch(act)?;
        self.mark();
        Some(result)
    }

    /// Whether this thread has used the library, and its marker still exists.
    pub(crate) fn is_intact(self) -> bool {
        self.is_marked() && !is_ending()
    }

    fn is_marked(self) -> bool {
        MARKED.get() & (1 << self as u8) != 0
    }

    fn mark(self) {
        if self.is_marked() {
            return;
        }
        MARKED.set(MARKED.get() | (1 << self as u8));
        let marker = match self {
            Library::Tokio => &AFTER_TOKIO,
            Library::Histograms => &AFTER_HISTOGRAMS,
            Library::Events => &AFTER_EVENTS,
            Library::Spans => &AFTER_SPANS,
        };
        _ = marker.try_with(|_| ());
    }
}

/// Whether the thread is known to be ending. Without a marker, it may be ending unnoticed.
pub(crate) fn is_ending() -> bool {
    IS_ENDING.get()
}

/// Whether the thread still has the context of tokio. If so, creates tokio's marker. Otherwise
/// records that the thread is ending.
pub(crate) fn has_tokio_context() -> bool {
    if Library::Tokio.is_intact() {
        return true;
    }
    let is_gone = Handle::try_current().is_err_and(|it| it.is_thread_local_destroyed());
    if is_gone {
        IS_ENDING.set(true);
    } else {
        Library::Tokio.mark();
    }
    !is_gone
}

/// Whether the thread works for a runtime, and so is not in the destructor of a thread-local.
pub(crate) fn is_in_runtime() -> bool {
    !is_ending() && Handle::try_current().is_ok()
}

/// Calls the application's recorder or subscriber, whose panic must not reach the client. The panic
/// hook has reported it.
pub(crate) fn catch<T>(act: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(act)).ok()
}

/// Runs a part of a destructor that may record histograms. Meanwhile, the thread counts as ending
/// unless it is known not to be.
pub(crate) fn in_destructor<T>(act: impl FnOnce() -> T) -> T {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            IS_ENDING.set(false);
        }
    }
    let is_thread_state_known =
        || Library::Histograms.is_marked() || is_ending() || is_in_runtime();
    if !cfg!(feature = "metrics") || is_thread_state_known() {
        return act();
    }
    IS_ENDING.set(true);
    let _reset = Reset;
    act()
}

/// Drops a value on a new thread, which has all its thread-locals.
pub(crate) fn drop_on_new_thread(value: impl Send + 'static) {
    // If no thread can start, this drops the value here.
    catch(|| std::thread::Builder::new().spawn(move || drop(value)));
}
