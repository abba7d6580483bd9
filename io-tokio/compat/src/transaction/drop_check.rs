//! The reaction to an open transaction that is dropped. It must not abort the process, as a panic
//! does that leaves the destructor of a thread-local.

use std::backtrace::Backtrace;
use std::panic::catch_unwind;

use super::options::CheckLevel;

thread_local! {
    /// It is destroyed before the thread-locals that the thread has used earlier.
    static MARKER: Marker = const { Marker };
}

struct Marker;

impl Drop for Marker {
    // A variable without a destructor would never be gone.
    fn drop(&mut self) {}
}

/// Prepares the check for a transaction that begins on this thread.
pub(super) fn on_begin() {
    _ = is_thread_ending();
}

#[allow(
    clippy::panic,
    reason = "`CheckLevel::Panic` is the default of `tikv-client`"
)]
pub(super) fn on_drop(level: &CheckLevel) {
    const MESSAGE: &str = "Dropping an active transaction: an open transaction was dropped; commit it or roll it back";
    if std::thread::panicking() || is_thread_ending() {
        return;
    }
    match level {
        CheckLevel::Panic if !is_in_thread_local_destructor() => panic!("{MESSAGE}"),
        // A subscriber may panic if its own thread-locals are gone.
        CheckLevel::Warn => _ = catch_unwind(|| tracing::warn!("{MESSAGE}")),
        CheckLevel::Panic | CheckLevel::None => {}
    }
}

/// Misses the end of a thread while it destroys variables that it has first used after the marker.
fn is_thread_ending() -> bool {
    MARKER.try_with(|_| ()).is_err()
}

/// Covers those variables, unless the program has no symbols. It is slow, so only a panic uses it.
fn is_in_thread_local_destructor() -> bool {
    let backtrace = Backtrace::force_capture().to_string();
    let mut frames = backtrace.lines();
    frames.any(|it| it.contains("std::sys::thread_local::") && it.contains("::destroy"))
}
