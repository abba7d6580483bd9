//! Limits the rows of a read after a request has timed out. No I/O, no clock.
//!
//! A response may be too large to arrive within the request timeout, however often it is requested.
//! The client can't tell that from a store in trouble, so it asks for fewer rows in both cases, and
//! for more again when responses are quick.

use std::time::Duration;

/// The most rows that the next request of a scan or a batch get may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowLimit(u32);

impl RowLimit {
    pub(crate) const NONE: RowLimit = RowLimit(u32::MAX);

    pub(crate) fn rows(self) -> u32 {
        self.0
    }

    /// Notes that a request for so many rows has timed out.
    pub(crate) fn on_timeout(&mut self, rows: u32) {
        self.0 = (rows / 4).max(1);
    }

    /// Notes a response that `took` this part of its `timeout`.
    pub(crate) fn on_response(&mut self, took: Duration, timeout: Duration) {
        if *self != RowLimit::NONE && took <= timeout / 4 {
            self.0 = self.0.saturating_mul(2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_falls_after_a_timeout_and_grows_after_quick_responses() {
        // The time of each response in ms, or `None` for a timeout after 2 s.
        for (responses, expected) in [
            (&[Some(1), Some(1_999)][..], 1_000),
            (&[None], 250),
            (&[None, None], 62),
            (&[None; 9], 1),
            (&[None, Some(501), Some(1_999)], 250),
            (&[None, Some(500)], 500),
            (&[None, Some(1), Some(1), Some(1)], 1_000),
            (&[None, Some(1), None], 125),
        ] {
            let mut limit = RowLimit::NONE;
            for response in responses {
                match response.map(Duration::from_millis) {
                    Some(took) => limit.on_response(took, Duration::from_secs(2)),
                    None => limit.on_timeout(limit.rows().min(1_000)),
                }
            }
            assert_eq!(limit.rows().min(1_000), expected, "{responses:?}");
        }
    }
}
