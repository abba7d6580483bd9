//! Decides what a scan requests: how many rows, of how many regions, and when. No I/O.
//!
//! The numbers are details that may change. Small regions are read up to 16 at once, so a scan of
//! 1,000 takes at most 70 round trips, or 90 on a new client. Each request asks for about twice the
//! rows of recent regions, and all together for about one page.
//!
//! Regions with rows are read one at a time in the first eight regions of a scan with a small
//! limit. Unless `prefetch` is set, they are also read one at a time if the page size is fixed, or
//! if the scan is neither repeatable nor one call. After two empty regions, these scans read ahead
//! too.

use super::page_size::{DEFAULT_ROWS, PageSize, saturate};
use crate::base::ProtocolConfig;
use crate::base::error::Advice;
use crate::call::RowLimit;
use crate::dispatch::PARTS_MAX;

/// A part (the request for one region ahead of the scan) may request this many rows even after
/// empty regions.
const PART_ROWS_MIN: u32 = 8;
/// A scan with a small limit reads ahead once it has passed this many regions.
const SPARSE_REGIONS: u32 = 8;
/// The parts of a scan may take `stores.max_in_flight` divided by this.
const SLOTS_DIVISOR: u32 = 4;

/// The sizes of the regions that a scan has passed.
#[derive(Clone, Copy, Debug, Default)]
struct RegionSizes {
    /// The number of consecutive small regions, up to [`PARTS_MAX`].
    small_regions: u32,
    /// The rows of the last region, or a decaying share of those of a larger one before it.
    recent_rows: u32,
    /// The rows so far of the current region.
    current_rows: u32,
    /// The number of regions that the scan has passed.
    passed_regions: u32,
}

impl RegionSizes {
    /// Records a page. `budget` is the number of rows that all parts together may request.
    fn on_page(&mut self, rows: usize, ends_region: bool, budget: u32) {
        self.current_rows = self.current_rows.saturating_add(saturate(rows));
        if !ends_region {
            return;
        }
        self.passed_regions = self.passed_regions.saturating_add(1);
        // The weight of earlier regions decays, so that parts shrink again after a large region.
        let decayed_rows = self.recent_rows.min(budget / 4) * 3 / 4;
        self.recent_rows = self.current_rows.max(decayed_rows);
        self.current_rows = 0;

        // A region is small if the budget suffices for two parts of its size.
        self.small_regions = if self.part_rows(budget) <= budget / 2 {
            PARTS_MAX.min(self.small_regions + 1)
        } else {
            0
        };
    }

    /// The row limit of a part: enough for a region twice as large as recent ones. Any more
    /// would cost memory if the next rows are large.
    fn part_rows(&self, budget: u32) -> u32 {
        let rows = self.recent_rows.max(self.current_rows).saturating_mul(2);
        rows.saturating_add(1)
            .max(PART_ROWS_MIN.min(budget / PARTS_MAX))
    }

    /// The number of parts, which doubles with each round trip.
    fn parts(&self, budget: u32) -> u32 {
        self.small_regions.min(budget / self.part_rows(budget))
    }
}

/// The policy of one scan. In its methods, `wanted_rows` is the number of rows that the scan may
/// still return and has not fetched.
pub(super) struct ScanPlan {
    pub(super) page_size: PageSize,
    pub(super) keys_only: bool,
    /// The maximum number of prefetched pages, if the caller has set it.
    pub(super) pages_ahead: Option<usize>,
    /// Whether all rows are fetched by one call.
    pub(super) is_one_call: bool,
    /// The rows that will probably be enough; zero if that is unknown.
    pub(super) expected_rows: usize,
    /// Whether the stored rows are the same whenever they are read.
    is_repeatable: bool,
    /// The share of a store's `max_in_flight` that parts may take.
    slots: Option<u32>,
    regions: RegionSizes,
    last_page: PageFacts,
    /// Whether other rows lie between the deletions, so that skipping them has failed.
    has_mixed_rows: bool,
}

/// The next requests of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Requests {
    /// The number of rows that are wanted and not fetched.
    pub(super) wanted_rows: usize,
    /// The row limit of the request at the scan's position.
    pub(super) limit: u32,
    /// Whether the request reads only keys, and a second request the values of those that are not
    /// deleted.
    pub(super) keys_first: bool,
    /// Whether to try first to step over the transaction's deletions.
    pub(super) skips_deletions: bool,
    /// The number of regions from the position on that are read at once; zero to start none.
    pub(super) parts: u32,
    /// The row limit of each part.
    pub(super) part_rows: u32,
    /// The rows that all parts together may request.
    pub(super) budget: u32,
    /// Whether one call takes all rows, so that the page need not end before a locked one.
    pub(super) is_one_call: bool,
}

impl Requests {
    /// The advice if the page does not arrive in time.
    pub(super) fn advice(&self) -> Advice {
        if self.limit <= 1 {
            Advice::LongerTimeout
        } else if self.is_one_call {
            Advice::FewerRows
        } else {
            Advice::ContinueScan
        }
    }
}

/// The facts about a fetched page that decide the next requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PageFacts {
    /// The row limit of the request.
    pub(super) requested: u32,
    /// The number of rows from TiKV.
    pub(super) stored: usize,
    /// The size of the rows from TiKV.
    pub(super) bytes: usize,
    /// The number of rows after the transaction's writes were merged in.
    pub(super) visible: usize,
    pub(super) ends_region: bool,
    /// Whether TiKV has stepped over the deleted rows, if that was tried.
    pub(super) has_skipped: Option<bool>,
    /// Whether the transaction has deleted the last stored row.
    pub(super) ends_in_deletion: bool,
    /// The deletions that the transaction has next, if it has deleted all rows of the page.
    pub(super) deletions_ahead: Option<usize>,
}

impl ScanPlan {
    pub(super) fn new(config: &ProtocolConfig, is_repeatable: bool) -> Self {
        ScanPlan {
            page_size: PageSize::new(config.requests.page_sizing, config.requests.page_size),
            keys_only: false,
            pages_ahead: None,
            is_one_call: false,
            expected_rows: 0,
            is_repeatable,
            slots: config
                .stores
                .max_in_flight
                .map(|slots| slots.get() / SLOTS_DIVISOR),
            regions: RegionSizes::default(),
            last_page: PageFacts::default(),
            has_mixed_rows: false,
        }
    }

    /// The next requests, which together stay within `row_limit`.
    pub(super) fn next(&self, wanted_rows: usize, row_limit: RowLimit) -> Requests {
        let size = &self.page_size;
        let regions = &self.regions;
        let budget = self.budget(wanted_rows).min(row_limit.rows());
        let expects_few = (1..DEFAULT_ROWS as usize).contains(&self.expected_rows);
        let rows = if expects_few {
            wanted_rows.min(self.expected_rows)
        } else {
            wanted_rows
        };
        let limit = size.request_limit(rows, self.is_one_call, self.keys_only);
        let limit = limit.min(row_limit.rows());
        let parts = regions.parts(budget).min(self.slots.unwrap_or(u32::MAX));
        let starts_parts = parts > 1 && regions.current_rows == 0;
        Requests {
            wanted_rows,
            limit,
            keys_first: !self.keys_only && size.wastes_values(limit, wanted_rows),
            skips_deletions: self.last_page.ends_in_deletion && !self.has_mixed_rows,
            parts: if starts_parts { parts } else { 0 },
            part_rows: regions.part_rows(budget).min(saturate(wanted_rows)),
            budget,
            is_one_call: self.is_one_call,
        }
    }

    /// The rows that the requests for the next regions may ask for together: about a page.
    fn budget(&self, wanted_rows: usize) -> u32 {
        let is_enabled = match self.pages_ahead {
            Some(pages) => pages > 0,
            // By default, parts do not take the slots of other calls, which would then fail.
            None => self.slots.is_none(),
        };
        if !is_enabled {
            return 0;
        }

        let size = &self.page_size;
        let rows = size.rows(self.keys_only).min(size.rows_by_bytes());
        // Any scan passes empty regions together, since its call has nothing to return yet.
        if self.last_page.ends_region && self.last_page.stored == 0 {
            return if size.is_fixed() {
                rows.max(PARTS_MAX)
            } else {
                rows
            };
        }
        // The scan's last rows may be in the next region, so further requests would be wasted.
        if size.has_small_limit() && self.regions.passed_regions < SPARSE_REGIONS {
            return 0;
        }
        // Parts would return deleted rows that the scan can step over.
        if self.last_page.has_skipped == Some(true) {
            return 0;
        }
        if self.pages_ahead.is_none() && (size.is_fixed() || !self.keeps_parts()) {
            return 0;
        }
        rows.min(saturate(wanted_rows))
    }

    /// Whether a call may return the rows of parts that an earlier call has requested. Those rows
    /// can miss the writes between the two calls.
    pub(super) fn keeps_parts(&self) -> bool {
        self.is_repeatable || self.is_one_call || self.pages_ahead.is_some()
    }

    /// Whether to fetch the next page now, while `buffered` rows are not yet returned and the scan
    /// may return `remaining_limit` more. `into_vec` and `count` gain nothing from that.
    pub(super) fn wants_prefetch(&self, buffered: usize, remaining_limit: usize) -> bool {
        let rows = || self.page_size.rows(self.keys_only) as usize;
        let has_room = |pages: usize| buffered < pages.saturating_mul(rows()).min(remaining_limit);
        self.pages_ahead.is_some_and(has_room) && !self.is_one_call
    }

    pub(super) fn on_page(&mut self, page: PageFacts, wanted_rows: usize) {
        self.last_page = page;
        self.expected_rows = self.expected_rows.saturating_sub(page.visible);
        self.has_mixed_rows |= page.has_skipped == Some(false);
        self.page_size.requested_rows += page.requested as usize;
        let hidden = page.stored.saturating_sub(page.visible);
        self.page_size.on_page(page.stored, page.bytes);
        self.page_size.on_hidden(hidden, page.deletions_ahead);
        let budget = self.budget(wanted_rows);
        self.regions.on_page(page.stored, page.ends_region, budget);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_follow_small_regions_and_share_the_budget() {
        for (regions, budget, parts, rows) in [
            (&[0][..], 32, 1, 2),
            (&[0; 3], 32, 3, 2),
            (&[0; 20], 32, 16, 2),
            (&[1; 20], 16, 5, 3),
            (&[10; 20], 4096, 16, 21),
            (&[0; 20], 4096, 16, 8),
            (&[100, 0], 4096, 2, 151),
            (&[100_000, 0], 4096, 1, 1537),
            (&[0, 0, 2000], 4096, 0, 4001),
            (&[0; 20], 0, 0, 1),
        ] {
            let mut sizes = RegionSizes::default();
            for &rows in regions {
                sizes.on_page(rows, true, budget);
            }
            let found = (sizes.parts(budget), sizes.part_rows(budget));
            assert_eq!(found, (parts, rows), "{regions:?}");
        }
    }

    /// The requests of a scan with this limit, after it has passed regions of these sizes.
    fn after(regions: &[usize], limit: usize, change: impl FnOnce(&mut ScanPlan)) -> Requests {
        let mut plan = ScanPlan::new(&ProtocolConfig::default(), true);
        let mut wanted_rows = limit;
        plan.page_size.set_scan_limit(limit);
        change(&mut plan);
        for &stored in regions {
            let page = PageFacts {
                stored,
                visible: stored,
                ends_region: true,
                ..PageFacts::default()
            };
            plan.on_page(page, wanted_rows);
            wanted_rows -= stored;
        }
        plan.next(wanted_rows, RowLimit::NONE)
    }

    #[test]
    fn a_scan_reads_ahead_after_empty_regions_unless_an_option_prevents_it() {
        let empty = &[0; 20][..];
        let small = &[1; 20][..];
        let changes: [(fn(&mut ScanPlan), _); 6] = [
            (|_| (), [16, 16]),
            (|plan| plan.page_size.set_scan_limit(100), [16, 12]),
            (|plan| plan.page_size.set_fixed(4), [16, 0]),
            (|plan| plan.is_repeatable = false, [16, 0]),
            (|plan| plan.pages_ahead = Some(0), [0, 0]),
            (|plan| plan.slots = Some(4), [0, 0]),
        ];
        for (index, (change, expected)) in changes.into_iter().enumerate() {
            let parts = [empty, small].map(|regions| after(regions, 1_000, change).parts);
            assert_eq!(parts, expected, "{index}");
        }
        assert_eq!(after(&[0], 1, |_| ()).parts, 0);
        assert_eq!(after(&small[..9], 100, |_| ()).parts, 0);
        assert_eq!(after(empty, 1, |_| ()).part_rows, 1);
    }

    #[test]
    fn a_small_limit_reads_keys_first_among_many_deletions() {
        for (limit, deletions, keys_first) in [(10, 200, false), (10, 300, true), (257, 300, false)]
        {
            let mut plan = ScanPlan::new(&ProtocolConfig::default(), true);
            plan.page_size.set_scan_limit(limit);
            let hidden = PageFacts {
                stored: 10,
                deletions_ahead: Some(deletions),
                ..PageFacts::default()
            };
            plan.on_page(hidden, limit);
            assert_eq!(
                plan.next(limit, RowLimit::NONE).keys_first,
                keys_first,
                "{limit} {deletions}"
            );
        }
    }
}
