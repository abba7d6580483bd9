//! The clock of a cluster in this process.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[cfg(feature = "tokio")]
use super::paused_clock::PausedClock;

/// A clock, with the time at which it was started.
#[derive(Debug)]
pub(super) enum Clock {
    System(std::time::Instant),
    /// The clock of a simulated network. It may be paused, so only tasks of its runtime can wait
    /// for it.
    #[cfg(feature = "serve")]
    Tokio(tokio::time::Instant),
    /// The paused clock of the runtime in which the cluster has started.
    #[cfg(feature = "tokio")]
    Paused(PausedClock),
}

impl Clock {
    /// Starts the clock that the caller's timers use.
    pub(super) fn of_caller() -> Self {
        #[cfg(feature = "tokio")]
        if let Some(paused) = PausedClock::current() {
            return Clock::Paused(paused);
        }
        Clock::System(std::time::Instant::now())
    }

    /// The time of the start, in milliseconds since the Unix epoch. It is fixed on a simulated
    /// network.
    pub(super) fn epoch_ms(&self) -> u64 {
        #[cfg(feature = "serve")]
        if let Clock::Tokio(_) = self {
            return 1_700_000_000_000;
        }
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        since_epoch.unwrap_or_default().as_millis() as u64
    }

    pub(super) fn elapsed(&self) -> Duration {
        match self {
            Clock::System(started) => started.elapsed(),
            #[cfg(feature = "serve")]
            Clock::Tokio(started) => crate::tokio_time::now().saturating_duration_since(*started),
            #[cfg(feature = "tokio")]
            Clock::Paused(paused) => paused.elapsed(),
        }
    }

    /// Whether a thread can wait for this clock.
    pub(super) fn is_real(&self) -> bool {
        match self {
            Clock::System(_) => true,
            #[cfg(feature = "serve")]
            Clock::Tokio(_) => false,
            #[cfg(feature = "tokio")]
            Clock::Paused(paused) => !paused.is_virtual(),
        }
    }
}
