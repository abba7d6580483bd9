//! The conditions for a flush of a pipelined transaction, and its write throttle.

use std::time::Duration;

use crate::base::TxnConfig;

/// The options of a pipelined transaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct PipelineOptions {
    /// The maximum number of requests in flight for one flush.
    pub(crate) flush_concurrency: usize,
    /// The maximum number of regions whose locks are committed or removed concurrently.
    pub(crate) resolve_concurrency: usize,
    /// The share of time in which nothing is flushed.
    pub(crate) write_throttle: f64,
}

impl Default for PipelineOptions {
    fn default() -> Self {
        PipelineOptions {
            flush_concurrency: 128,
            resolve_concurrency: 8,
            write_throttle: 0.0,
        }
    }
}

/// The action before the next write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// More can be written.
    Write,
    /// The buffer is to be flushed.
    Flush,
    /// The buffer is to be flushed as soon as the running flush has ended.
    Wait,
}

/// The action for a buffer of this size. (client-go: `PipelinedMemDB.needFlush`)
pub(super) fn next(config: &TxnConfig, keys: usize, bytes: usize, is_flushing: bool) -> Next {
    let is_full = bytes >= config.flush_max_bytes;
    let is_large_enough = bytes >= config.flush_min_bytes && keys >= config.flush_min_keys;
    if is_flushing && is_full {
        Next::Wait
    } else if !is_flushing && (is_full || is_large_enough) {
        Next::Flush
    } else {
        Next::Write
    }
}

/// The moving average of a transaction's flush times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FlushTime(Option<Duration>);

/// The weight of the latest flush (client-go: `ewma.NewMovingAverage(10)`).
const LATEST_WEIGHT: f64 = 2.0 / 11.0;

impl FlushTime {
    pub(super) fn add(&mut self, time: Duration) {
        self.0 = Some(match self.0 {
            None => time,
            Some(mean) => mean.mul_f64(1.0 - LATEST_WEIGHT) + time.mul_f64(LATEST_WEIGHT),
        });
    }

    /// The delay before the next flush, so that nothing is written for this share of the time.
    pub(super) fn delay(self, write_throttle: f64) -> Duration {
        let mean = self.0.unwrap_or_default();
        mean.mul_f64(write_throttle / (1.0 - write_throttle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_needs_enough_keys_and_bytes_or_a_full_buffer() {
        const MIB: usize = 1024 * 1024;
        let config = TxnConfig::default();
        for (keys, bytes, is_flushing, expected) in [
            (1_000_000, 16 * MIB - 1, false, Next::Write),
            (9_999, 16 * MIB, false, Next::Write),
            (9_999, 128 * MIB - 1, false, Next::Write),
            (10_000, 16 * MIB, false, Next::Flush),
            (10_000, 16 * MIB, true, Next::Write),
            (1, 128 * MIB, false, Next::Flush),
            (1, 128 * MIB, true, Next::Wait),
        ] {
            let next = next(&config, keys, bytes, is_flushing);
            assert_eq!(next, expected, "{keys} keys, {bytes} bytes, {is_flushing}");
        }
    }

    #[test]
    fn the_write_throttle_delays_a_flush_in_proportion_to_the_mean_flush_time() {
        let mut time = FlushTime::default();
        assert_eq!(time.delay(0.5), Duration::ZERO);
        time.add(Duration::from_millis(110));
        assert_eq!(time.delay(0.0), Duration::ZERO);
        assert_eq!(time.delay(0.5), Duration::from_millis(110));
        assert_eq!(time.delay(0.9).as_millis(), 990);
        time.add(Duration::ZERO);
        assert_eq!(time.delay(0.5).as_millis(), 90);
    }
}
