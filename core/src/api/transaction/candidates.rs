//! Scans the keys that a `ScanForUpdate` may lock, without their values.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Transaction;
use crate::api::read::scan::{Scan, ScanPosition};
use crate::base::{Instant, Key, KeyRange, KvPair, Result};
use crate::txn::snapshot::SnapshotReader;

/// The keys of a range that may have a row, and have not been tried yet.
pub(super) struct Candidates {
    /// Those that were scanned, in the order of the scan.
    pub(super) keys: VecDeque<Key>,
    pub(super) reverse: bool,
    /// The last key that was scanned.
    position: ScanPosition,
    /// The version that a pessimistic transaction scans: the newest at the first request.
    newest: Option<Arc<SnapshotReader>>,
    scan: Option<Scan>,
    /// The number of keys until the limit of `scan`; `None` before the first one.
    left: Option<usize>,
    has_ended: bool,
}

/// The keys that a call needs.
#[derive(Clone, Copy)]
pub(super) struct KeysNeeded {
    /// The number that it cannot continue without, unless the range ends.
    pub(super) now: usize,
    /// The number that will probably be enough for the whole scan.
    pub(super) total: usize,
    /// Whether pages have the configured size from the start, and are taken whole.
    pub(super) full_pages: bool,
}

impl Candidates {
    pub(super) fn new(range: KeyRange, reverse: bool) -> Self {
        Candidates {
            keys: VecDeque::new(),
            reverse,
            position: ScanPosition::new(range),
            newest: None,
            scan: None,
            left: None,
            has_ended: false,
        }
    }

    /// Starts again at the first of the keys, at a new version.
    pub(super) fn renew(&mut self) {
        let range = &self.position.range;
        let rest = match (self.keys.front(), self.reverse) {
            (None, _) if self.has_ended => return,
            (None, _) => self.position.rest(self.reverse),
            (Some(key), true) => KeyRange::new(range.start(), Some(key.next())),
            (Some(key), false) => KeyRange::new(key, range.end().cloned()),
        };
        *self = Candidates::new(rest, self.reverse);
    }

    /// The part of `rest`, the end of the range, that was scanned.
    pub(super) fn scanned(&self, rest: KeyRange) -> KeyRange {
        let last = self.position.last.as_ref().filter(|_| !self.has_ended);
        match (last, self.reverse) {
            (None, _) => rest,
            (Some(key), true) => KeyRange::new(key, rest.end().cloned()),
            (Some(key), false) => KeyRange::new(rest.start(), Some(key.next())),
        }
    }

    /// Scans until there are enough keys, or the range has ended. Cancel-safe.
    pub(super) async fn fill(
        &mut self,
        txn: &Transaction,
        needed: KeysNeeded,
        deadline: Option<Instant>,
    ) -> Result<()> {
        let mut has_deadline = false;
        while self.lacks(needed) {
            let Some(scan) = &mut self.scan else {
                self.open(&txn.with_deadline(deadline), needed).await?;
                has_deadline = false;
                continue;
            };
            // `next_page` reuses the deadline that `next_until` set.
            let rows = match std::mem::replace(&mut has_deadline, true) {
                false => scan.next_until(deadline).await?.map(|row| vec![row]),
                true => scan.next_page().await?.map(|page| page.into_vec()),
            };
            match rows {
                Some(rows) => self.add(rows),
                None if self.left == Some(0) => self.scan = None,
                None => self.has_ended = true,
            }
        }
        Ok(())
    }

    fn lacks(&self, needed: KeysNeeded) -> bool {
        let has_rest_of_page = self.scan.as_ref().is_some_and(Scan::has_buffered_rows);
        !self.has_ended && (self.keys.len() < needed.now || needed.full_pages && has_rest_of_page)
    }

    /// Creates a scan of the rest. The first has a limit if less than a page is needed.
    async fn open(&mut self, txn: &Transaction, needed: KeysNeeded) -> Result<()> {
        if self.newest.is_none() {
            self.newest = txn.newest_reader().await?;
        }
        let page_size = txn.options().config.requests.page_size;
        let limit = match self.left.is_none() && needed.total < page_size as usize {
            true => needed.total,
            false => usize::MAX,
        };
        let scan = txn.scan_to_lock(self.newest.clone(), self.position.rest(self.reverse));
        let mut scan = scan.keys_only().limit(limit);
        if needed.full_pages {
            scan = scan.page_size(page_size);
        }
        self.scan = Some(if self.reverse { scan.reverse() } else { scan });
        self.left = Some(limit);
        Ok(())
    }

    fn add(&mut self, rows: Vec<KvPair>) {
        self.left = self.left.map(|left| left.saturating_sub(rows.len()));
        if let Some(last) = rows.last() {
            self.position.last = Some(last.key().clone());
        }
        let keys = rows.into_iter().map(|row| row.into_parts().0);
        self.keys.extend(keys);
    }
}
