//! Numbers threads, so that each can use a queue and a lock of its own.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Which of `count` queues the calling thread uses. Threads are numbered for the whole process, so beside other
/// runtimes the workers may be spread unevenly.
pub(crate) fn index(count: usize) -> usize {
    // Threads that run tasks are numbered by themselves, so that the main thread leaves no gap among them.
    static WORKERS: AtomicUsize = AtomicUsize::new(0);
    static OTHERS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static THREAD: usize = match tokio::task::try_id() {
            Some(_) => WORKERS.fetch_add(1, Ordering::Relaxed),
            None => OTHERS.fetch_add(1, Ordering::Relaxed),
        };
    }
    THREAD.with(|thread| thread % count)
}
