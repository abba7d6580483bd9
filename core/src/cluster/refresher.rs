//! Refreshes a cached value in the background while calls use it, so that they do not wait for it.
//!
//! client-go refreshes such values for as long as it runs. Here a single use sends nothing, and the
//! requests end [`IN_USE_FOR`] after the last use.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use super::Cluster;
use super::periodic::if_open;
use crate::base::{Instant, OnDrop, Why};
use crate::driver::Io;
use crate::task::sleep;

/// The time after its last use for which a value is refreshed.
const IN_USE_FOR: Duration = Duration::from_secs(20);
/// Uses within this time count as one, so that most calls write no shared memory.
const SAME_USE: Duration = Duration::from_millis(250);
/// The shortest time between two checks of whether a refresh is due, whatever the options are.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The use of one cached value, and its background task.
#[derive(Default)]
pub(crate) struct Refresher {
    /// The time at which the value stops being in use, in nanoseconds.
    used_until: AtomicU64,
    is_running: AtomicBool,
}

impl Refresher {
    /// Records a use. Returns whether the caller must [`start`](Self::start) the task.
    pub(crate) fn on_use(&self, now: Instant) -> bool {
        match self.extend(now) {
            Some(used_until) if now < used_until => self.claim_task(),
            _ => false,
        }
    }

    /// As [`on_use`](Self::on_use), if the caller knows that it is not a single use.
    pub(crate) fn on_repeated_use(&self, now: Instant) -> bool {
        match self.extend(now) {
            Some(_) => self.claim_task(),
            None => false,
        }
    }

    /// Marks the task as running. Returns `false` if it was running already.
    fn claim_task(&self) -> bool {
        !self.is_running.swap(true, Relaxed)
    }

    /// Extends `used_until`, and returns its former value. `None` if it was extended within
    /// [`SAME_USE`].
    fn extend(&self, now: Instant) -> Option<Instant> {
        let used_until = Instant::from_nanos(self.used_until.load(Relaxed));
        if used_until.since(now) > IN_USE_FOR - SAME_USE {
            return None;
        }
        self.used_until
            .store((now + IN_USE_FOR).as_nanos(), Relaxed);
        Some(used_until)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(Relaxed)
    }

    /// Calls `refresh_if_due` until the value is unused, or the client is closed or dropped. That
    /// function starts a refresh without waiting for it, and returns the time at which the next one
    /// is due.
    pub(crate) fn start(
        self: &Arc<Self>,
        io: &Io<'_>,
        label: &'static str,
        cluster: &Arc<Cluster>,
        refresh_if_due: impl Fn(&Io<'_>, &Arc<Cluster>) -> Instant + Send + 'static,
    ) {
        let this = self.clone();
        let cluster = Arc::downgrade(cluster);
        io.spawn(label, move |io| async move {
            let _ended = OnDrop(|| this.is_running.store(false, Relaxed));
            while io.now().as_nanos() < this.used_until.load(Relaxed) {
                let due = match if_open(&cluster) {
                    Some(cluster) => refresh_if_due(&io, &cluster),
                    None => return,
                };
                let delay = due.since(io.now()).clamp(INTERVAL_MIN, IN_USE_FOR);
                if sleep(&io, delay, Why::StoreList).await.is_err() {
                    return;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_use_starts_the_task() {
        let refresher = Refresher::default();
        for (ms, starts) in [
            (0, false),
            (249, false),
            (20_000, false),
            (60_000, false),
            (79_999, true),
            (81_000, false),
        ] {
            let now = Instant::from_millis(ms);
            assert_eq!(refresher.on_use(now), starts, "at {ms} ms");
        }
    }
}
