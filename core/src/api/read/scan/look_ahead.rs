//! Reads the next regions of a scan at once, after it has passed small ones.
//!
//! Each part is one request for the keys of one cached region. It resolves no lock and does not
//! back off: if it fails, the scan reads those keys as usual when it gets there.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Scan;
use crate::api::runtime::Runtime;
use crate::backoff::budget;
use crate::base::{Instant, Result, boxed};
use crate::call::{Call, CallOptions};
use crate::dispatch::{Page, ScanCursor};
use crate::driver::Io;

/// The most parts that are in flight or held.
const PARTS_MAX: u32 = 16;
/// A part may request this many rows even after empty regions.
const PART_ROWS_MIN: u32 = 8;

/// The sizes of the regions that a scan has passed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RegionSizes {
    /// The number of small regions in a row.
    small: u32,
    /// The rows of the last region, or a decaying share of those of a larger one before it.
    recent: u32,
    /// The rows so far of the current region.
    current: u32,
}

impl RegionSizes {
    /// Records a page. `budget` is the number of rows that all parts together may request.
    pub(super) fn on_page(&mut self, rows: usize, ends_region: bool, budget: u32) {
        let rows = u32::try_from(rows).unwrap_or(u32::MAX);
        self.current = self.current.saturating_add(rows);
        if ends_region {
            let earlier = self.recent.min(budget / 4) * 3 / 4;
            self.recent = std::mem::take(&mut self.current).max(earlier);
            self.small = match self.part_rows(budget) <= budget / 2 {
                true => PARTS_MAX.min(self.small + 1),
                false => 0,
            };
        }
    }

    /// The row limit of a part: enough for a region twice as large as recent ones. Any more
    /// would cost memory if the next rows are large.
    fn part_rows(&self, budget: u32) -> u32 {
        let rows = self.recent.max(self.current).saturating_mul(2);
        rows.saturating_add(1)
            .max(PART_ROWS_MIN.min(budget / PARTS_MAX))
    }

    /// The number of parts, which doubles with each round trip.
    fn parts(&self, budget: u32) -> u32 {
        self.small.min(budget / self.part_rows(budget))
    }
}

/// The parts of a scan, in its order.
pub(super) struct LookAhead {
    parts: VecDeque<Part>,
    /// The position after the last part.
    next: ScanCursor,
    call_options: Arc<CallOptions>,
}

/// A request that runs in a task, until it ends or is dropped.
pub(super) struct Part {
    /// Its keys, all unread.
    pub(super) keys: ScanCursor,
    pub(super) limit: u32,
    pub(super) deadline: Option<Instant>,
    /// The stored rows, and `keys` after them.
    pub(super) result: BoxFuture<'static, Result<(Page, ScanCursor)>>,
}

/// The same options for one attempt, which resolves no lock.
pub(super) fn without_retries(call_options: &CallOptions) -> CallOptions {
    let mut call_options = call_options.clone();
    (call_options.retries, call_options.fails_on_locks) = (false, true);
    call_options
}

impl Scan {
    /// The number of rows that all parts together may request.
    pub(super) fn rows_ahead(&self) -> u32 {
        let is_off = match self.pages_ahead {
            Some(pages) => pages == 0,
            None => {
                // Parts would take the slots of other calls, which then fail.
                let has_slots = self.call_options.config.stores.max_in_flight.is_some();
                // A part would miss writes from before the call that returns its rows.
                let may_be_outdated =
                    !self.is_one_call && !self.source.is_fixed(&self.call_options);
                self.page_size.is_fixed() || has_slots || may_be_outdated
            }
        };
        let left = self.left.saturating_sub(self.buffered);
        match is_off {
            true => 0,
            false => self.page_size.rows_ahead(left, self.cursor.keys_only),
        }
    }

    /// Starts more parts if regions are small, and takes the one at the scan's position.
    pub(super) fn next_part(&mut self, deadline: Option<Instant>) -> Option<Part> {
        let budget = self.rows_ahead();
        // Leaves most of a store's slots to other calls.
        let slots = self.call_options.config.stores.max_in_flight;
        let slots = slots.map_or(u32::MAX, |slots| slots.get() / 4);
        let count = self.region_sizes.parts(budget).min(slots) as usize;
        if let Some(ahead) = &mut self.look_ahead {
            // Regions have merged, or the scan has skipped deleted rows.
            let cursor = &self.cursor;
            ahead.parts.retain(|part| !cursor.is_past(&part.keys));
        }
        self.look_ahead.take_if(|ahead| ahead.parts.is_empty());
        if count > 1 && self.region_sizes.current == 0 {
            self.start_parts(count, budget, deadline);
        }
        let parts = &mut self.look_ahead.as_mut()?.parts;
        let is_next = !parts.front()?.keys.is_past(&self.cursor);
        is_next.then(|| parts.pop_front())?
    }

    fn start_parts(&mut self, count: usize, budget: u32, deadline: Option<Instant>) {
        let Some(cluster) = self.source.cluster() else {
            return;
        };
        let ahead = self.look_ahead.get_or_insert_with(|| {
            Box::new(LookAhead {
                parts: VecDeque::new(),
                next: self.cursor.clone(),
                call_options: Arc::new(without_retries(&self.call_options)),
            })
        });
        let (limit, now) = (self.region_sizes.part_rows(budget), self.driver.now());
        // Later calls may take the parts, so each has a whole timeout.
        let deadline = match self.is_one_call {
            true => deadline,
            false => self.call_options.deadline(now),
        };
        let runtime = Runtime::new(self.driver.clone());
        while ahead.parts.len() < count
            && ahead.parts.iter().map(|part| part.limit).sum::<u32>() + limit <= budget
            && let Some(position) = ahead.next.lookup_key()
            && let Some(region) = cluster.regions.cached_at(position)
            && region.is_valid(now)
        {
            let mut keys = self.cursor.clone();
            keys.rest = ahead.next.part(region.range());
            ahead.next.advance(&keys.rest, None, false);
            let (driver, source) = (self.driver.clone(), self.source.clone());
            let (call_options, mut cursor) = (ahead.call_options.clone(), keys.clone());
            let result = runtime.spawn_scoped(async move {
                let io = Io::unmeasured(&driver, "scan");
                let call = Call::new(&io, &call_options, budget::READ_MS);
                let mut call = call.with_deadline(deadline);
                let page = source.stored_page(&mut call, &mut cursor, limit).await?;
                Ok((page, cursor))
            });
            ahead.parts.push_back(Part {
                keys,
                limit,
                deadline,
                result: boxed(result),
            });
        }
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
            (regions.iter()).for_each(|rows| sizes.on_page(*rows, true, budget));
            let found = (sizes.parts(budget), sizes.part_rows(budget));
            assert_eq!(found, (parts, rows), "{regions:?}");
        }
    }
}
