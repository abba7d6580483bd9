//! The core's clock on tokio's: nanoseconds since the driver started.

use std::time::Duration;

use tikv_core::driver::Instant;
use tokio::sync::Notify;

use super::thread_end;

/// Measures the time since its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: tokio::time::Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Clock { start: tokio_now() }
    }

    pub(crate) fn now(&self) -> Instant {
        Instant::ZERO + tokio_now().saturating_duration_since(self.start)
    }

    /// The instant on tokio's clock; at most 30 years after the start, to avoid an overflow.
    pub(crate) fn to_tokio(self, instant: Instant) -> tokio::time::Instant {
        const FAR: Duration = Duration::from_secs(86_400 * 365 * 30);
        let since_start = Duration::from_nanos(instant.as_nanos()).min(FAR);
        self.start + since_start
    }

    /// Sleeps until `wake_at`, or until `earlier` is notified.
    pub(crate) async fn sleep_until(self, wake_at: Instant, earlier: &Notify) {
        tokio::select! {
            biased;
            () = earlier.notified() => {}
            () = tokio::time::sleep_until(self.to_tokio(wake_at)) => {}
        }
    }
}

/// Reads tokio's clock, or the system's clock if the thread has lost tokio's context. Once a test
/// has paused a clock, tokio looks for the clock in a thread-local, and panics if that is gone.
fn tokio_now() -> tokio::time::Instant {
    if thread_end::has_tokio_context() {
        tokio::time::Instant::now()
    } else {
        std::time::Instant::now().into()
    }
}
