//! Decides the row limit of each request of a scan. No I/O.
//!
//! The numbers are details that may change. By default, a page has as many rows as are expected to
//! fill 4 MiB, from 1 to 4,096. The first has 32 rows, or up to 256 for keys only or a limit of up
//! to 256. The page after one of 32 rows has at most 512, and each page has at most 480 more than
//! all before it together. `into_vec` requests a limit of up to 1,024 at once.
//!
//! A transaction's scan reads the rows that it has deleted, and discards them. With a limit of 256
//! or less, it requests values for up to four times the limit, or 256 rows if that is more, and
//! then keys first.

use crate::base::config::PageSizing;

/// The default of `requests.page_size`. A limit up to it is small.
pub(super) const DEFAULT_ROWS: u32 = 256;
/// The first page of a scan that knows neither the size of its rows nor a small limit.
const PROBE_ROWS: u32 = 32;
/// The expected size of a page that is sized by bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The number of further rows whose size is predicted from each row that was read.
const PREDICTED_PER_ROW: usize = 16;
/// A page exceeds all rows before it by at most this many, since large rows may follow small ones.
const GROWTH_ROWS_MAX: usize = 480;
/// After a page of deleted rows, each of them lets the next request step over this many more.
const SKIPPED_PER_ROW: usize = 128;
/// Among deleted rows, a scan requests values for up to this many times its small limit.
const VALUES_PER_LIMIT: usize = 4;
/// Among deleted rows, a scan may request this many values however small its limit is.
const VALUES_MIN: usize = 256;
/// TiKV allocates memory for the whole row limit of a request.
const PAGE_ROWS_MAX: u32 = 65_536;
/// One request reads a limit of up to this many first pages.
const PAGES_AT_ONCE: u32 = 4;
/// The maximum number of times that the page size doubles.
const DOUBLINGS_MAX: u32 = 4;
/// Pages with more bytes do not grow.
const GROWING_PAGE_BYTES: usize = 512 * 1024;
/// After a larger page, the next one has as few rows as the first.
const LARGE_PAGE_BYTES: usize = 4 * GROWING_PAGE_BYTES;

/// The sizing rule of one scan, and the statistics of its pages so far.
pub(super) struct PageSize {
    /// Never `Auto`.
    sizing: PageSizing,
    first: u32,
    doublings: u32,
    /// Whether any page so far exceeded [`GROWING_PAGE_BYTES`].
    had_large_page: bool,
    /// The number of rows that the transaction's deletions have hidden so far.
    hidden: usize,
    /// The deletions that are expected next, if the last page had only deleted rows.
    deletions: Option<usize>,
    /// The limit that the caller has set.
    limit: usize,
    /// The number of rows that were read since the last error.
    seen: usize,
    /// The sum of the row limits so far.
    pub(super) requested: usize,
    /// The expected bytes of a row.
    row_bytes: usize,
}

impl PageSize {
    pub(super) fn new(sizing: PageSizing, first: u32) -> Self {
        let (sizing, first) = match (sizing, first) {
            (PageSizing::Auto, DEFAULT_ROWS) | (PageSizing::ByBytes, _) => {
                (PageSizing::ByBytes, DEFAULT_ROWS)
            }
            (PageSizing::Auto, _) => (PageSizing::Doubling, first),
            other => other,
        };
        PageSize {
            sizing,
            first,
            doublings: 0,
            had_large_page: false,
            hidden: 0,
            deletions: None,
            limit: usize::MAX,
            seen: 0,
            requested: 0,
            row_bytes: 1,
        }
    }

    pub(super) fn set(&mut self, rows: u32) {
        self.sizing = PageSizing::Fixed;
        self.first = rows.max(1);
    }

    pub(super) fn set_limit(&mut self, rows: usize) {
        self.limit = rows;
    }

    pub(super) fn is_fixed(&self) -> bool {
        self.sizing == PageSizing::Fixed
    }

    pub(super) fn has_small_limit(&self) -> bool {
        self.limit <= DEFAULT_ROWS as usize
    }

    /// The rows of a full page.
    pub(super) fn rows(&self, keys_only: bool) -> u32 {
        match self.sizing {
            PageSizing::ByBytes => self.predicted(keys_only).min(self.most_rows()),
            PageSizing::Fixed => self.first.min(PAGE_ROWS_MAX),
            _ => PAGE_ROWS_MAX.min(self.first.saturating_mul(1 << self.doublings)),
        }
    }

    /// The number of rows whose size is taken as known. Keys are short, and a small limit is the
    /// caller's own bound.
    fn predicted(&self, keys_only: bool) -> u32 {
        let is_bounded = keys_only || self.has_small_limit();
        let least = if is_bounded { DEFAULT_ROWS } else { PROBE_ROWS };
        let most = self.seen.saturating_add(GROWTH_ROWS_MAX);
        saturate(self.seen.saturating_mul(PREDICTED_PER_ROW).min(most)).max(least)
    }

    /// The rows of a page that is sized by bytes, if they are like the last ones.
    pub(super) fn most_rows(&self) -> u32 {
        saturate(PAGE_BYTES / self.row_bytes).clamp(1, DEFAULT_ROWS << DOUBLINGS_MAX)
    }

    /// Whether a request for `limit` rows with their values would be out of proportion to a small
    /// limit of the scan, because the transaction has deleted rows.
    pub(super) fn wastes_values(&self, limit: u32, left: usize) -> bool {
        if !self.has_small_limit() || self.hidden == 0 {
            return false;
        }
        let values_max = (VALUES_PER_LIMIT * self.limit).max(VALUES_MIN);
        self.requested + limit as usize + left > values_max
    }

    /// The limit of the next request, if `left` more rows are wanted.
    pub(super) fn limit(&self, left: usize, is_collected: bool, keys_only: bool) -> u32 {
        let left = saturate(left);
        let rows = self.rows(keys_only);
        if let Some(deletions) = self.deletions.map(saturate) {
            let most = if self.sizing == PageSizing::ByBytes {
                self.most_rows()
            } else {
                rows
            };
            return left.min(rows).saturating_add(deletions).min(most);
        }

        // A caller that collects a few pages keeps all their rows anyway, and saves round trips.
        let few = self.first.saturating_mul(PAGES_AT_ONCE).min(PAGE_ROWS_MAX);
        let fits = !self.had_large_page || self.sizing == PageSizing::ByBytes && self.seen > 0;
        if is_collected && self.hidden == 0 && !self.is_fixed() && fits && left <= few {
            left
        } else {
            // Adds the hidden rows, so that requests double while deleted rows are skipped.
            left.saturating_add(saturate(self.hidden)).min(rows)
        }
    }

    /// Records the rows of a response.
    pub(super) fn on_page(&mut self, rows: usize, bytes: usize) {
        self.seen = self.seen.saturating_add(rows);
        if let Some(mean) = bytes.checked_div(rows) {
            // A few small rows among large ones must not make the next page large.
            self.row_bytes = mean.max(self.row_bytes / 2).max(1);
        }
        self.had_large_page |= bytes > GROWING_PAGE_BYTES;
        if bytes > LARGE_PAGE_BYTES {
            self.doublings = 0;
        } else if bytes <= GROWING_PAGE_BYTES && rows >= self.rows(false) as usize {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
    }

    /// Records the hidden rows of a page, and the deletions that follow if it had no others.
    pub(super) fn on_hidden(&mut self, rows: usize, deletions: Option<usize>) {
        self.hidden = self.hidden.saturating_add(rows);
        self.deletions = deletions;
    }

    /// Resets the size: the rows may have become too large for one response.
    pub(super) fn on_error(&mut self) {
        self.doublings = 0;
        self.seen = 0;
        self.deletions = None;
    }
}

/// The number of writes in which to count the deletions that follow a page of so many deleted rows.
pub(super) fn writes_ahead(rows: usize) -> usize {
    let most = (DEFAULT_ROWS << DOUBLINGS_MAX) as usize;
    rows.saturating_mul(SKIPPED_PER_ROW).min(most)
}

pub(super) fn saturate(rows: usize) -> u32 {
    u32::try_from(rows).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_pages_are_sized_by_bytes() {
        let mut size = PageSize::new(
            PageSizing::Auto,
            crate::ProtocolConfig::default().requests.page_size,
        );
        for (rows, row_bytes, next) in [
            (0, 0, 32),
            (32, 100, 512),
            (512, 100, 1024),
            (1024, 100, 2048),
            (2048, 100, 4096),
            (4096, 100, 4096),
            (9, 1 << 20, 4),
            (4, 100, 8),
            (1, 5 << 20, 1),
        ] {
            size.on_page(rows, rows * row_bytes);
            assert_eq!(
                size.rows(false),
                next,
                "after {rows} rows of {row_bytes} bytes"
            );
        }
    }

    #[test]
    fn the_configured_rule_applies_whatever_the_page_size_is() {
        for (sizing, first, expected) in [
            (PageSizing::Auto, 256, [32, 512]),
            (PageSizing::Auto, 255, [255, 510]),
            (PageSizing::ByBytes, 255, [32, 512]),
            (PageSizing::Doubling, 256, [256, 512]),
            (PageSizing::Fixed, 256, [256, 256]),
        ] {
            let mut size = PageSize::new(sizing, first);
            let first = size.rows(false);
            size.on_page(first as usize, 1_000);
            assert_eq!([first, size.rows(false)], expected, "{sizing:?}");
        }
    }

    #[test]
    fn full_pages_grow_while_they_are_small() {
        let mut size = PageSize::new(PageSizing::Auto, 10);
        for (rows, bytes, next) in [
            (9, 1, 10),
            (10, 512 << 10, 20),
            (20, 2 << 20, 20),
            (20, (2 << 20) + 1, 10),
            (10, 1, 20),
            (20, 1, 40),
            (40, 1, 80),
            (80, 1, 160),
            (160, 1, 160),
        ] {
            size.on_page(rows, bytes);
            assert_eq!(size.rows(false), next, "after {rows} rows of {bytes} bytes");
        }
        size.on_error();
        assert_eq!(size.rows(false), 10);
    }

    #[test]
    fn requests_double_up_to_a_page_while_their_rows_are_hidden() {
        for is_collected in [false, true] {
            let mut size = PageSize::new(PageSizing::Auto, 10);
            for limit in [1, 2, 4, 8, 10, 10] {
                assert_eq!(size.limit(1, is_collected, false), limit);
                size.on_hidden(limit as usize, None);
            }
        }
    }

    #[test]
    fn few_small_pages_are_collected_at_once() {
        let mut size = PageSize::new(PageSizing::Auto, 10);
        for (left, is_collected, limit) in [
            (40, true, 40),
            (41, true, 10),
            (40, false, 10),
            (3, false, 3),
        ] {
            assert_eq!(size.limit(left, is_collected, false), limit);
        }
        size.on_page(1, GROWING_PAGE_BYTES);
        assert_eq!(size.limit(40, true, false), 40);
        size.on_page(10, GROWING_PAGE_BYTES + 1);
        assert_eq!(size.limit(40, true, false), 10);
    }
}
