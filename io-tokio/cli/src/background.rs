//! A thread that writes to standard error for commands that must go on while it is blocked, as after Ctrl-S.

use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

type Job = Box<dyn FnOnce() + Send>;

static QUEUE: OnceLock<SyncSender<Job>> = OnceLock::new();

/// Runs the job after the earlier ones. Drops it if too many are waiting.
pub(crate) fn print(job: impl FnOnce() + Send + 'static) {
    let queue = QUEUE.get_or_init(|| {
        let (sender, jobs) = sync_channel::<Job>(256);
        std::thread::spawn(move || jobs.iter().for_each(|job| job()));
        sender
    });
    let _ = queue.try_send(Box::new(job));
}

/// Waits up to a second for the jobs so far.
pub(crate) fn flush() {
    if QUEUE.get().is_some() {
        let (done, is_done) = sync_channel::<()>(0);
        print(move || drop(done));
        let _ = is_done.recv_timeout(Duration::from_secs(1));
    }
}
