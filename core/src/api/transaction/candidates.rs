//! Scans the keys that a `ScanForUpdate` may lock, without their values.

use std::collections::VecDeque;
use std::sync::Arc;

use super::call::TxnCall;
use crate::api::read::scan::{Scan, ScanPosition};
use crate::backoff::budget;
use crate::base::{Key, KeyRange, Result};
use crate::dispatch::Page;
use crate::txn::snapshot::{LockedRows, SnapshotReader};

/// The keys of a range that may have a row, and have not been tried yet.
pub(super) struct Candidates {
    /// The keys that were scanned, in the order of the scan.
    pub(super) keys: VecDeque<Key>,
    pub(super) reverse: bool,
    /// The range of the scan, and the last key that was scanned.
    position: ScanPosition,
    /// The reader from when the scan was created. A pessimistic transaction scans the version that
    /// is the newest at the first request instead.
    pub(super) reads: Arc<SnapshotReader>,
    scan: Option<Scan>,
    has_ended: bool,
}

impl Candidates {
    pub(super) fn new(range: KeyRange, reverse: bool, reads: Arc<SnapshotReader>) -> Self {
        Candidates {
            keys: VecDeque::new(),
            reverse,
            position: ScanPosition::new(range),
            reads,
            scan: None,
            has_ended: false,
        }
    }

    /// Starts a new scan at the first key that has not been tried, so that a pessimistic
    /// transaction reads a newer version.
    pub(super) fn renew(&mut self) {
        let range = &self.position.range;
        let rest = match self.keys.front() {
            None if self.has_ended => return,
            None => self.position.rest(self.reverse),
            Some(key) if self.reverse => KeyRange::new(range.start(), Some(key.next())),
            Some(key) => KeyRange::new(key, range.end().cloned()),
        };
        self.restart(rest);
    }

    pub(super) fn restart(&mut self, range: KeyRange) {
        *self = Candidates::new(range, self.reverse, self.reads.clone());
    }

    /// The part of `rest` that was scanned already. `rest` is the part of the range whose rows have
    /// not been returned yet.
    pub(super) fn scanned(&self, rest: KeyRange) -> KeyRange {
        if self.has_ended {
            return rest;
        }
        match &self.position.last {
            None => rest,
            Some(key) if self.reverse => KeyRange::new(key, rest.end().cloned()),
            Some(key) => KeyRange::new(rest.start(), Some(key.next())),
        }
    }

    /// Scans until there are `needed` keys, or the range has ended. `expected` keys will probably
    /// be enough for the whole scan. Cancel-safe.
    pub(super) async fn fill(
        &mut self,
        call: &TxnCall<'_>,
        needed: usize,
        expected: usize,
    ) -> Result<()> {
        while !self.has_ended && self.keys.len() < needed {
            let scan = match &mut self.scan {
                Some(scan) => scan,
                None => {
                    let range = self.position.rest(self.reverse);
                    let scan = scan_rows_to_lock(call, self.reads.clone(), range)
                        .await?
                        .keys_only();
                    let scan = if self.reverse { scan.reverse() } else { scan };
                    self.scan.insert(scan.expecting(expected))
                }
            };
            let deadline = call.options.deadline(call.io.began());
            let page = scan.next_page_until(deadline).await?;
            self.add(page);
        }
        Ok(())
    }

    /// Takes the keys of further regions that have arrived already, up to `keys_max` in total.
    pub(super) fn add_arrived(&mut self, call: &TxnCall<'_>, keys_max: usize) -> Result<()> {
        let deadline = call.options.deadline(call.io.began());
        while self.keys.len() < keys_max
            && let Some(scan) = &mut self.scan
        {
            match scan.arrived_page(deadline) {
                Some(page) => self.add(Some(page?)),
                None => break,
            }
        }
        Ok(())
    }

    /// Appends the keys of a page. `None` is the end of the range.
    fn add(&mut self, page: Option<Page>) {
        self.has_ended = page.is_none();
        if let Some(page) = page {
            self.position.last = page.last_key();
            self.keys
                .extend(page.into_iter().map(|row| row.into_parts().0));
        }
    }
}

/// Scans the rows that a call locks next: the newest, or in an optimistic transaction those of
/// `reads`.
pub(super) async fn scan_rows_to_lock(
    call: &TxnCall<'_>,
    reads: Arc<SnapshotReader>,
    range: KeyRange,
) -> Result<Scan> {
    let txn = call.txn;
    let mut options = call.options.clone();
    Arc::make_mut(&mut options).is_step = true;
    let Some(locks) = txn.inner.written.locks() else {
        return Ok(txn.scan_with_reader(reads, options, range, LockedRows::Wait));
    };
    // The versions that the scan reads must not count as conflicts.
    let newest = locks.newest_version(&mut call.step(budget::TSO_MS)).await?;
    let reads = Arc::new(txn.inner.shared.reads(newest));
    // Lock requests do the waiting: `lock_timeout` and the deadlock detector apply to them.
    Ok(txn.scan_with_reader(reads, options, range, LockedRows::ReturnKeys))
}
