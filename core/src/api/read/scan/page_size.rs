//! Decides the row limit of each request of a scan. No I/O.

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

pub(super) struct PageSize {
    first: u32,
    /// The size that the caller has set.
    fixed: Option<u32>,
    doublings: u32,
    /// Whether any page so far exceeded [`GROWING_PAGE_BYTES`].
    had_large_page: bool,
    /// The number of rows that the transaction's deletions have hidden so far.
    hidden: usize,
}

impl PageSize {
    pub(super) fn new(first: u32) -> Self {
        PageSize {
            first,
            fixed: None,
            doublings: 0,
            had_large_page: false,
            hidden: 0,
        }
    }

    pub(super) fn set(&mut self, rows: u32) {
        self.fixed = Some(rows.max(1));
    }

    /// The rows of a full page.
    pub(super) fn rows(&self) -> u32 {
        let grown = self.first.saturating_mul(1 << self.doublings);
        self.fixed.unwrap_or(grown).min(PAGE_ROWS_MAX)
    }

    /// The limit of the next request, if `left` more rows are wanted.
    pub(super) fn limit(&self, left: usize, is_collected: bool) -> u32 {
        let left = u32::try_from(left).unwrap_or(u32::MAX);
        // A caller that collects a few pages keeps all their rows anyway, and saves round trips.
        let few = self.first.saturating_mul(PAGES_AT_ONCE).min(PAGE_ROWS_MAX);
        match is_collected
            && self.hidden == 0
            && self.fixed.is_none()
            && !self.had_large_page
            && left <= few
        {
            true => left,
            // Adds the hidden rows, so that requests double while deleted rows are skipped.
            false => left
                .saturating_add(u32::try_from(self.hidden).unwrap_or(u32::MAX))
                .min(self.rows()),
        }
    }

    pub(super) fn on_page(&mut self, rows: usize, bytes: usize) {
        self.had_large_page |= bytes > GROWING_PAGE_BYTES;
        if bytes > LARGE_PAGE_BYTES {
            self.doublings = 0;
        } else if bytes <= GROWING_PAGE_BYTES && rows >= self.rows() as usize {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
    }

    pub(super) fn on_hidden(&mut self, rows: usize) {
        self.hidden = self.hidden.saturating_add(rows);
    }

    /// Resets the size: the rows may have become too large for one response.
    pub(super) fn on_error(&mut self) {
        self.doublings = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_pages_grow_while_they_are_small() {
        let mut size = PageSize::new(10);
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
            assert_eq!(size.rows(), next, "after {rows} rows of {bytes} bytes");
        }
        size.on_error();
        assert_eq!(size.rows(), 10);
    }

    #[test]
    fn requests_double_up_to_a_page_while_their_rows_are_hidden() {
        for is_collected in [false, true] {
            let mut size = PageSize::new(10);
            for limit in [1, 2, 4, 8, 10, 10] {
                assert_eq!(size.limit(1, is_collected), limit);
                size.on_hidden(limit as usize);
            }
        }
    }

    #[test]
    fn few_small_pages_are_collected_at_once() {
        let mut size = PageSize::new(10);
        for (left, is_collected, limit) in [
            (40, true, 40),
            (41, true, 10),
            (40, false, 10),
            (3, false, 3),
        ] {
            assert_eq!(size.limit(left, is_collected), limit);
        }
        size.on_page(1, GROWING_PAGE_BYTES);
        assert_eq!(size.limit(40, true), 40);
        size.on_page(10, GROWING_PAGE_BYTES + 1);
        assert_eq!(size.limit(40, true), 10);
    }
}
