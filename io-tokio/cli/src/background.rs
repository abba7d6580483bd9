//! A thread that writes to standard error for commands that must go on while it is blocked, as after Ctrl-S.

use std::fmt::Display;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use crate::failure;

type Job = Box<dyn FnOnce() + Send>;

const MESSAGES_MAX: usize = 256;
/// Lower, so that progress leaves room for messages.
const UPDATES_MAX: usize = 16;

static QUEUE: OnceLock<Sender<Job>> = OnceLock::new();
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// As [`failure::warn`].
pub(crate) fn warn(message: impl Display) {
    let message = message.to_string();
    print(move || failure::warn(message));
}

/// As [`failure::note`].
pub(crate) fn note(message: String) {
    print(move || failure::note(message));
}

/// Prints a message after the earlier ones, unless too many are waiting.
pub(crate) fn print(job: impl FnOnce() + Send + 'static) {
    enqueue(Box::new(job), MESSAGES_MAX);
}

/// Shows progress that a later update replaces.
pub(crate) fn update(job: impl FnOnce() + Send + 'static) {
    enqueue(Box::new(job), UPDATES_MAX);
}

/// Waits up to a second for the jobs so far.
pub(crate) fn flush() {
    if WAITING.load(Relaxed) > 0 {
        let (done, is_done) = channel::<()>();
        print(move || drop(done));
        let _ = is_done.recv_timeout(Duration::from_secs(1));
    }
}

fn enqueue(job: Job, limit: usize) {
    let queue = QUEUE.get_or_init(|| {
        let (sender, jobs) = channel::<Job>();
        std::thread::spawn(move || {
            for job in jobs {
                job();
                WAITING.fetch_sub(1, Relaxed);
            }
        });
        sender
    });
    if WAITING.load(Relaxed) < limit {
        WAITING.fetch_add(1, Relaxed);
        let _ = queue.send(job);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_does_not_displace_messages() {
        let ((unblock, blocked), (printed, is_printed)) = (channel::<()>(), channel());
        // Other tests print, too.
        enqueue(Box::new(move || _ = blocked.recv()), usize::MAX);
        (0..2 * MESSAGES_MAX).for_each(|_| update(|| {}));
        print(move || _ = printed.send(()));
        drop(unblock);
        assert_eq!(is_printed.recv(), Ok(()));
    }
}
