//! Limits the rows of a read after a request has timed out. No I/O, no clock.
//!
//! A response may be too large to arrive within the request timeout, however often it is requested.
//! The client can't distinguish that from a slow store, so it requests fewer rows in both cases,
//! and raises the limit again later. The time of a response would not show whether more rows fit,
//! since a store under load is slow even for one row.

/// After this many responses since a timeout, each response doubles the limit. If the size of the
/// responses causes the timeouts, about one request in this many times out.
const RESPONSES_BEFORE_GROWTH: u8 = 8;
/// A timeout divides the number of rows by this.
const SHRINK_FACTOR: u32 = 4;

/// The most rows that the next request of a scan or a batch get may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowLimit {
    rows: u32,
    /// The responses since the last timeout.
    responses: u8,
}

impl RowLimit {
    pub(crate) const NONE: RowLimit = RowLimit {
        rows: u32::MAX,
        responses: RESPONSES_BEFORE_GROWTH,
    };

    pub(crate) fn rows(self) -> u32 {
        self.rows
    }

    /// Notes that a request for this number of rows has timed out.
    pub(crate) fn on_timeout(&mut self, rows: u32) {
        self.rows = (rows / SHRINK_FACTOR).max(1);
        self.responses = 0;
    }

    /// Notes that a store has served a request.
    pub(crate) fn on_response(&mut self) {
        self.responses = RESPONSES_BEFORE_GROWTH.min(self.responses + 1);
        if self.responses == RESPONSES_BEFORE_GROWTH {
            self.rows = self.rows.saturating_mul(2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_falls_after_a_timeout_and_grows_after_several_responses() {
        // Each request wants 1,000 rows, and gets a response (.) or times out (x).
        for (requests, expected) in [
            ("..", 1_000),
            ("x", 250),
            ("xx", 62),
            ("xxxxxxxxx", 1),
            ("x.......", 250),
            ("x........", 500),
            ("x.........", 1_000),
            ("x........x.......", 125),
            ("xxxxx.................", 1_000),
        ] {
            let mut limit = RowLimit::NONE;
            for request in requests.chars() {
                match request {
                    'x' => limit.on_timeout(limit.rows().min(1_000)),
                    _ => limit.on_response(),
                }
            }
            assert_eq!(limit.rows().min(1_000), expected, "{requests}");
        }
    }
}
