//! Decides when a feed leaves a stream on which the rows of other feeds delay it. No I/O, no clock.
//!
//! The quiet feeds move to a new stream, not the busy ones: a store sends the rows that it has queued
//! even after their registration has ended, and a quiet feed has little to scan again.

/// The ticks in a row at which the stream must be behind.
const TICKS_MIN: u32 = 2;
/// The bytes that it must have carried meanwhile. With fewer, rows are not the cause.
const BYTES_MIN: u64 = 64 << 10;

/// The bytes of keys and values that a stream has carried so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CarriedBytes {
    pub(super) own: u64,
    /// Also for the feeds that have left.
    pub(super) all: u64,
}

/// One feed's view of a stream since that has fallen behind.
#[derive(Debug, Default)]
pub(super) struct Crowding {
    ticks: u32,
    before: Option<CarriedBytes>,
}

impl Crowding {
    /// Returns whether to leave: the feed has had less than a quarter of the mean of the `feeds`.
    pub(super) fn on_tick(&mut self, is_behind: bool, bytes: CarriedBytes, feeds: usize) -> bool {
        let Some(before) = self.before.filter(|_| is_behind) else {
            (self.ticks, self.before) = (0, Some(bytes));
            return false;
        };
        self.ticks += 1;
        let (own, all) = (bytes.own - before.own, bytes.all - before.all);
        self.ticks >= TICKS_MIN && all >= BYTES_MIN && own * 4 < all / feeds.max(1) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quiet_feed_leaves_a_stream_that_rows_keep_behind() {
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
