//! Limits the rows of a read after a request has timed out. No I/O, no clock.
//!
//! A response may be too large to arrive within a timeout, or before a proxy ends its stream,
//! however often it is requested. The limit therefore outlives the call that has lowered it: a scan
//! keeps it in its cursor, and a lock scan also leaves it to the next one.
//!
//! The client can't distinguish such a response from a slow store, so it requests fewer rows in
//! both cases, and raises the limit again later. The time of a response would not show whether more
//! rows fit, since a store under load is slow even for one row.

use crate::base::{KeyRange, Mutex};

/// The number of ranges whose limits a client keeps. Beyond it, the oldest one is forgotten.
const KEPT_LIMITS_MAX: usize = 64;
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
        self.rows = (rows / SHRINK_FACTOR).clamp(1, self.rows);
        self.responses = 0;
    }

    /// Takes the limit of a part of the same work, if that is lower.
    pub(crate) fn adopt(&mut self, other: RowLimit) {
        if other.rows < self.rows {
            *self = other;
        }
    }

    /// Notes that a store has served a request.
    pub(crate) fn on_response(&mut self) {
        self.responses = RESPONSES_BEFORE_GROWTH.min(self.responses + 1);
        if self.responses == RESPONSES_BEFORE_GROWTH {
            self.rows = self.rows.saturating_mul(2);
        }
    }
}

/// The limits after the last timeouts of scans, for the next scans of the same keys. Each applies
/// only where its timeouts were: the pages before them may be empty, and would let it grow again.
#[derive(Debug, Default)]
pub(crate) struct KeptRowLimit(Mutex<Vec<(KeyRange, RowLimit)>>);

impl KeptRowLimit {
    /// Keeps the limit of a scan that has timed out before it read the keys of `rest`.
    pub(crate) fn keep(&self, rest: &KeyRange, mut limit: RowLimit) {
        let mut kept = self.0.lock();
        // The responses that a scan has given up may make the next one time out at an earlier key.
        let mut end = Some(rest.start().next());
        for (keys, earlier_limit) in kept.extract_if(.., |(keys, _)| overlap(keys, rest)) {
            end = end.max(keys.end().cloned());
            limit.adopt(earlier_limit);
        }
        if kept.len() == KEPT_LIMITS_MAX {
            kept.remove(0);
        }
        kept.push((KeyRange::new(rest.start(), end), limit));
    }

    /// The limit of a request for these keys.
    pub(crate) fn of_keys(&self, requested: &KeyRange) -> RowLimit {
        let mut lowest = RowLimit::NONE;
        for (keys, limit) in self.0.lock().iter() {
            if overlap(keys, requested) {
                lowest.adopt(*limit);
            }
        }
        lowest
    }

    /// Notes that a page has covered these keys, so that a limit no longer applies up to them.
    pub(crate) fn on_page(&self, covered: &KeyRange, is_full: bool) {
        self.0.lock().retain_mut(|(keys, limit)| {
            if !overlap(keys, covered) {
                return true;
            }
            let Some(end) = covered.end() else {
                return false;
            };
            if is_full {
                limit.on_response();
            }
            *keys = KeyRange::new(end, keys.end().cloned());
            !keys.is_empty()
        });
    }
}

fn overlap(first: &KeyRange, second: &KeyRange) -> bool {
    !first.intersect(second).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_limit_applies_to_the_keys_of_its_timeouts_until_they_are_read() {
        let mut lowered = RowLimit::NONE;
        lowered.on_timeout(100);
        let kept = KeptRowLimit::default();
        let limited = || {
            let is_limited =
                |key: &char| kept.of_keys(&KeyRange::prefix(key.to_string())) == lowered;
            String::from_iter(('a'..='f').filter(is_limited))
        };
        kept.keep(&("e"..).into(), lowered);
        assert_eq!(limited(), "e");
        kept.keep(&("b"..).into(), RowLimit::NONE);
        assert_eq!(limited(), "bcde");
        kept.on_page(&("a".."d").into(), false);
        assert_eq!(limited(), "de");
        kept.keep(&("a".."c").into(), lowered);
        assert_eq!(limited(), "ade");
        kept.on_page(&(..).into(), false);
        assert_eq!(limited(), "");
    }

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
