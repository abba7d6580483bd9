//! Decides the row limit of each request of a scan. No I/O.
//!
//! The numbers are details that may change. By default:
//!
//! - A page has as many rows as are expected to fill 4 MiB, from 1 to 4,096.
//! - The first page has 32 rows. It has up to 256 if the scan reads only keys, or if the scan's
//!   limit is at most 256.
//! - A page has at most 480 rows more than all earlier pages together.
//! - `into_vec` requests all rows at once if the scan's limit is at most 1,024.
//!
//! A transaction's scan reads the rows that it has deleted, and discards them. With a limit of 256
//! or less, it requests values for up to four times the limit, or 256 rows if that is more. After
//! that, it requests only keys, and then the values of the rows that are not deleted.

use crate::base::config::PageSizing;

/// The default of `requests.page_size`. A scan limit of at most this many rows counts as small.
pub(super) const DEFAULT_ROWS: u32 = 256;
/// The rows of the first page, if their size is unknown and the scan has no small limit.
const PROBE_ROWS: u32 = 32;
/// The expected size of a page that is sized by bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The number of further rows whose size is predicted from each row that was read.
const PREDICTED_PER_ROW: usize = 16;
/// A page exceeds all rows before it by at most this many, since large rows may follow small ones.
const GROWTH_ROWS_MAX: usize = 480;
/// The number of buffered writes that are inspected for further deletions, for each row of a page
/// that had only deleted rows.
const INSPECTED_WRITES_PER_ROW: usize = 128;
/// While a scan skips rows that its transaction has deleted, it requests values for up to this many
/// times its small limit.
const VALUES_PER_LIMIT: usize = 4;
/// A scan that skips deleted rows may request this many values, however small its limit is.
const VALUES_MIN: usize = 256;
/// TiKV allocates memory for the whole row limit of a request.
const PAGE_ROWS_MAX: u32 = 65_536;
/// A call that collects all rows requests them at once if they fit in this many first pages.
const PAGES_AT_ONCE: u32 = 4;
/// The maximum number of times that the page size doubles.
const DOUBLINGS_MAX: u32 = 4;
/// A page of more than this many bytes counts as large. The page size doubles only after a small
/// page.
const SMALL_PAGE_BYTES_MAX: usize = 512 * 1024;
/// A page of more than this many bytes undoes all doublings.
const RESET_PAGE_BYTES: usize = 4 * SMALL_PAGE_BYTES_MAX;

/// The sizing rule of one scan, and the statistics of its pages so far.
pub(super) struct PageSize {
    /// Never `Auto`.
    sizing: PageSizing,
    /// The configured rows of a page, before any doubling.
    base_rows: u32,
    doublings: u32,
    /// Whether any page so far exceeded [`SMALL_PAGE_BYTES_MAX`].
    had_large_page: bool,
    /// The number of rows that the transaction's deletions have hidden so far.
    hidden_rows: usize,
    /// The number of deletions that are expected next, if the last page had only deleted rows.
    deletions_ahead: Option<usize>,
    /// The caller's limit on the rows of the whole scan.
    scan_limit: usize,
    /// The number of rows that were read since the last error.
    rows_since_error: usize,
    /// The sum of the row limits of all requests so far.
    pub(super) requested_rows: usize,
    /// The expected bytes of a row.
    row_bytes: usize,
}

impl PageSize {
    pub(super) fn new(sizing: PageSizing, configured_rows: u32) -> Self {
        let sizing = match sizing {
            PageSizing::Auto if configured_rows == DEFAULT_ROWS => PageSizing::ByBytes,
            PageSizing::Auto => PageSizing::Doubling,
            explicit => explicit,
        };
        let base_rows = match sizing {
            PageSizing::ByBytes => DEFAULT_ROWS,
            _ => configured_rows,
        };
        PageSize {
            sizing,
            base_rows,
            doublings: 0,
            had_large_page: false,
            hidden_rows: 0,
            deletions_ahead: None,
            scan_limit: usize::MAX,
            rows_since_error: 0,
            requested_rows: 0,
            row_bytes: 1,
        }
    }

    pub(super) fn set_fixed(&mut self, rows: u32) {
        self.sizing = PageSizing::Fixed;
        self.base_rows = rows.max(1);
    }

    pub(super) fn set_scan_limit(&mut self, rows: usize) {
        self.scan_limit = rows;
    }

    pub(super) fn is_fixed(&self) -> bool {
        self.sizing == PageSizing::Fixed
    }

    pub(super) fn has_small_limit(&self) -> bool {
        self.scan_limit <= DEFAULT_ROWS as usize
    }

    /// The rows of a full page.
    pub(super) fn rows(&self, keys_only: bool) -> u32 {
        match self.sizing {
            PageSizing::ByBytes => self.predictable_rows(keys_only).min(self.rows_by_bytes()),
            PageSizing::Fixed => self.base_rows.min(PAGE_ROWS_MAX),
            _ => PAGE_ROWS_MAX.min(self.base_rows.saturating_mul(1 << self.doublings)),
        }
    }

    /// The largest page, in rows, whose size can be predicted from the rows read so far.
    ///
    /// The minimum is higher in two cases where a large response is less of a risk: a page of keys
    /// has no values, and a caller with a small limit has asked for all those rows.
    fn predictable_rows(&self, keys_only: bool) -> u32 {
        let is_bounded = keys_only || self.has_small_limit();
        let min_rows = if is_bounded { DEFAULT_ROWS } else { PROBE_ROWS };
        let max_rows = self.rows_since_error.saturating_add(GROWTH_ROWS_MAX);
        let predicted = self.rows_since_error.saturating_mul(PREDICTED_PER_ROW);
        saturate(predicted.min(max_rows)).max(min_rows)
    }

    /// The number of rows that fill [`PAGE_BYTES`], if they are as large as recent ones.
    pub(super) fn rows_by_bytes(&self) -> u32 {
        saturate(PAGE_BYTES / self.row_bytes).clamp(1, DEFAULT_ROWS << DOUBLINGS_MAX)
    }

    /// Whether a request for `request_limit` rows with their values would be out of proportion to a
    /// small scan limit, because the transaction has deleted rows.
    pub(super) fn wastes_values(&self, request_limit: u32, wanted_rows: usize) -> bool {
        if !self.has_small_limit() || self.hidden_rows == 0 {
            return false;
        }
        let values_max = (VALUES_PER_LIMIT * self.scan_limit).max(VALUES_MIN);
        self.requested_rows + request_limit as usize + wanted_rows > values_max
    }

    /// The row limit of the next request, if the scan needs `wanted_rows` more rows. With
    /// `is_collected`, one call fetches all of them.
    pub(super) fn request_limit(
        &self,
        wanted_rows: usize,
        is_collected: bool,
        keys_only: bool,
    ) -> u32 {
        let wanted_rows = saturate(wanted_rows);
        let page_rows = self.rows(keys_only);
        if let Some(deletions) = self.deletions_ahead.map(saturate) {
            let max_rows = if self.sizing == PageSizing::ByBytes {
                self.rows_by_bytes()
            } else {
                page_rows
            };
            let visible_rows = wanted_rows.min(page_rows);
            return visible_rows.saturating_add(deletions).min(max_rows);
        }

        // A caller that collects a few pages keeps all their rows anyway, and saves round trips.
        if is_collected && self.may_request_at_once(wanted_rows) {
            return wanted_rows;
        }
        // Adds the hidden rows, so that requests double while deleted rows are skipped.
        wanted_rows
            .saturating_add(saturate(self.hidden_rows))
            .min(page_rows)
    }

    /// Whether one request may read all `wanted_rows`, even if they exceed a page.
    fn may_request_at_once(&self, wanted_rows: u32) -> bool {
        if self.is_fixed() || self.hidden_rows > 0 {
            return false;
        }
        let max_rows = self
            .base_rows
            .saturating_mul(PAGES_AT_ONCE)
            .min(PAGE_ROWS_MAX);
        wanted_rows <= max_rows && !self.must_avoid_large_pages()
    }

    /// Whether an earlier large page rules out a request for several pages.
    ///
    /// Pages that are sized by bytes aim at [`PAGE_BYTES`], so it is normal for them to exceed
    /// [`SMALL_PAGE_BYTES_MAX`]. Such a scan ignores a large page, unless it has read no row since
    /// an error: the size of the response may have caused that error.
    fn must_avoid_large_pages(&self) -> bool {
        let accepts_large_pages = self.sizing == PageSizing::ByBytes && self.rows_since_error > 0;
        self.had_large_page && !accepts_large_pages
    }

    /// Records the rows of a response.
    pub(super) fn on_page(&mut self, rows: usize, bytes: usize) {
        self.rows_since_error = self.rows_since_error.saturating_add(rows);
        if let Some(mean) = bytes.checked_div(rows) {
            // A few small rows among large ones must not make the next page large.
            self.row_bytes = mean.max(self.row_bytes / 2).max(1);
        }
        self.had_large_page |= bytes > SMALL_PAGE_BYTES_MAX;
        if bytes > RESET_PAGE_BYTES {
            self.doublings = 0;
        } else if bytes <= SMALL_PAGE_BYTES_MAX && rows >= self.rows(false) as usize {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
    }

    /// Records that the transaction's deletions have hidden `rows` rows of a page. If the page had
    /// no other rows, `deletions_ahead` is the number of buffered deletions that follow it.
    pub(super) fn on_hidden(&mut self, rows: usize, deletions_ahead: Option<usize>) {
        self.hidden_rows = self.hidden_rows.saturating_add(rows);
        self.deletions_ahead = deletions_ahead;
    }

    /// Resets the size: the rows may have become too large for one response.
    pub(super) fn on_error(&mut self) {
        self.doublings = 0;
        self.rows_since_error = 0;
        self.deletions_ahead = None;
    }
}

/// The number of buffered writes to inspect for further deletions, after a page that had
/// `deleted_rows` rows, all deleted by the transaction.
pub(super) fn writes_to_inspect(deleted_rows: usize) -> usize {
    let max_writes = (DEFAULT_ROWS << DOUBLINGS_MAX) as usize;
    deleted_rows
        .saturating_mul(INSPECTED_WRITES_PER_ROW)
        .min(max_writes)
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
                assert_eq!(size.request_limit(1, is_collected, false), limit);
                size.on_hidden(limit as usize, None);
            }
        }
    }

    #[test]
    fn few_small_pages_are_collected_at_once() {
        let mut size = PageSize::new(PageSizing::Auto, 10);
        for (wanted_rows, is_collected, limit) in [
            (40, true, 40),
            (41, true, 10),
            (40, false, 10),
            (3, false, 3),
        ] {
            assert_eq!(size.request_limit(wanted_rows, is_collected, false), limit);
        }
        size.on_page(1, SMALL_PAGE_BYTES_MAX);
        assert_eq!(size.request_limit(40, true, false), 40);
        size.on_page(10, SMALL_PAGE_BYTES_MAX + 1);
        assert_eq!(size.request_limit(40, true, false), 10);
    }
}
