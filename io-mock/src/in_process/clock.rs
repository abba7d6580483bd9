//! The clock of a cluster in this process.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A clock, with the time at which it was started.
#[derive(Clone, Copy, Debug)]
pub(super) enum Clock {
    System(std::time::Instant),
    /// It may be paused, so only tasks of its runtime can wait for it.
    #[cfg(feature = "serve")]
    Tokio(tokio::time::Instant),
}

impl Clock {
    /// The time of the start, in milliseconds since the Unix epoch. It is fixed in virtual time.
    pub(super) fn epoch_ms(self) -> u64 {
        match self {
            Clock::System(_) => {
                let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
                since_epoch.unwrap_or_default().as_millis() as u64
            }
            #[cfg(feature = "serve")]
            Clock::Tokio(_) => 1_700_000_000_000,
        }
    }

    pub(super) fn elapsed(self) -> Duration {
        match self {
            Clock::System(started) => started.elapsed(),
            #[cfg(feature = "serve")]
            Clock::Tokio(started) => started.elapsed(),
        }
    }
}
