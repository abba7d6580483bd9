//! Decides when a feed leaves a stream on which the rows of other feeds delay it. No I/O, no clock.
//!
//! The quiet feeds move to a new stream, not the busy ones: a store sends the rows that it has
//! queued even after their registration has ended, and a quiet feed has little to scan again.

/// The ticks in a row at which the stream must be behind.
const TICKS_MIN: u32 = 2;
/// The bytes that the stream must have carried meanwhile. With fewer, rows are not the cause.
const BYTES_MIN: u64 = 64 << 10;
/// A feed is quiet if the mean bytes per feed exceed its own bytes by more than this factor.
const QUIET_FACTOR: u64 = 4;

/// The bytes of keys and values that a stream has carried so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CarriedBytes {
    /// The bytes for this feed.
    pub(super) own: u64,
    /// The bytes for all feeds, including those that have left.
    pub(super) all: u64,
}

/// One feed's view of a stream since the stream has fallen behind.
#[derive(Debug, Default)]
pub(super) struct Crowding {
    ticks: u32,
    /// The counts at the first tick, or at the last one at which the stream was not behind.
    baseline: Option<CarriedBytes>,
}

impl Crowding {
    /// Returns whether the feed should leave the stream, which `feeds` feeds share.
    pub(super) fn on_tick(&mut self, is_behind: bool, bytes: CarriedBytes, feeds: usize) -> bool {
        if is_behind && let Some(baseline) = self.baseline {
            self.ticks += 1;
            let own = bytes.own - baseline.own;
            let all = bytes.all - baseline.all;
            let mean = all / feeds.max(1) as u64;
            self.ticks >= TICKS_MIN && all >= BYTES_MIN && own * QUIET_FACTOR < mean
        } else {
            self.ticks = 0;
            self.baseline = Some(bytes);
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quiet_feed_leaves_a_stream_that_other_feeds_delay() {
        for (is_behind, own, all, feeds, expected, rule) in [
            (true, 0, 1 << 20, 2, true, "another feed is busy"),
            (true, 0, 1 << 20, 1, true, "a busy feed has left"),
            (false, 0, 1 << 20, 2, false, "the stream keeps up"),
            (true, 1 << 20, 1 << 20, 2, false, "it is the busy one"),
            (true, 1 << 10, 1 << 20, 1_000, false, "all are equally busy"),
            (true, 0, 1 << 10, 2, false, "there are few rows"),
        ] {
            let mut crowding = Crowding::default();
            let tick = |n: u64| {
                crowding.on_tick(
                    is_behind,
                    CarriedBytes {
                        own: own * n,
                        all: all * n,
                    },
                    feeds,
                )
            };
            assert_eq!([1, 2, 3].map(tick), [false, false, expected], "{rule}");
        }
    }
}
