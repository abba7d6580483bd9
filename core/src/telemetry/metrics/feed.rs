//! Metric events of change feeds.

use std::time::Duration;

/// A metric event of a [`ChangeFeed`](crate::ChangeFeed).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum FeedMeasure {
    /// The state of a feed, every second. It replaces the previous one.
    Reading {
        /// Distinguishes the feeds that run at the same time.
        feed: usize,
        /// The age of the last checkpoint that the application has taken.
        lag: Duration,
        /// The memory that counts against `max_bytes`.
        held_bytes: usize,
    },
    /// A feed has ended. Its last reading no longer applies.
    Ended {
        /// As in [`Reading`](Self::Reading).
        feed: usize,
    },
    /// A feed has subscribed to a region, which the store then scans.
    Registration {
        /// `start`, `pass`, or the end of the previous registration, such as `not_leader`.
        cause: &'static str,
    },
    /// A feed reads its range again, for changes that it could not keep.
    Pass,
    /// A feed has returned an error.
    Error {
        /// Whether the feed goes on.
        is_temporary: bool,
    },
    /// A feed has reported [`Event::FeedBehind`](crate::driver::Event::FeedBehind).
    Behind {
        /// The cause in that event.
        cause: &'static str,
    },
    /// Follows each [`Reading`](Self::Reading) of a feed that may use a disk.
    Spilled {
        /// As in [`Reading`](Self::Reading).
        feed: usize,
        /// The size of its changes on disk.
        bytes: u64,
    },
}
