//! Adds the results of a scan to the read set of a serializable transaction. No I/O.
//!
//! A row counts when the caller takes it, not when it is fetched: the interval ends at the last row
//! that was returned, or at the end of the range once the scan has reported that.

mod planted;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::position::ScanPosition;
use crate::base::{Key, KeyRange, Mutex, Result};
use crate::dispatch::{Page, ScanCursor};
use crate::plant;
use crate::txn::buffer::MemBuffer;
use crate::txn::buffer::merge::Overlay;
use crate::txn::read_set::{Observed, ReadRecorder, ReadSet};

/// The part of a scan that is in the read set.
pub(crate) struct ScanRecording {
    recorder: Arc<Mutex<ReadRecorder>>,
    /// The keys that are not in the read set yet.
    pub(super) rest: KeyRange,
    /// The fetched rows that are writes of the transaction, and say nothing about stored ones.
    pub(super) own_rows: BTreeSet<Bytes>,
}

impl ScanRecording {
    pub(crate) fn new(recorder: Arc<Mutex<ReadRecorder>>, range: KeyRange) -> Self {
        ScanRecording {
            recorder,
            rest: range,
            own_rows: BTreeSet::new(),
        }
    }

    /// Notes a page that was fetched, with those of its rows that the transaction has written.
    pub(super) fn on_fetched(&mut self, page: &Page, own_rows: Vec<Key>, cursor: &ScanCursor) {
        plant!(planted::on_fetched(self, page, &own_rows, cursor));
        self.own_rows
            .extend(own_rows.into_iter().map(Key::into_bytes));
    }

    /// Records rows that are about to be returned. An empty page stands for the end of the range.
    pub(super) fn add_rows(
        &mut self,
        rows: &Page,
        cursor: &ScanCursor,
        remaining_limit: usize,
    ) -> Result<()> {
        plant!(planted::add_rows(self, rows, cursor, remaining_limit));
        self.add_page(rows, cursor)
    }

    fn add_page(&mut self, rows: &Page, cursor: &ScanCursor) -> Result<()> {
        let mut stored = Vec::new();
        for (key, value) in rows.iter() {
            let is_own = self.own_rows.remove(key);
            if !is_own {
                stored.push((key, value));
            }
        }

        self.advance(rows.last_key(), cursor.reverse, |set| {
            for (key, value) in stored {
                // Rows from before `keys_only` was set have their values.
                if cursor.keys_only && value.is_empty() {
                    set.add_row(key, Observed::Present);
                } else {
                    set.add_row(key, Observed::of_value(value));
                }
            }
        })
    }

    /// Extends the interval through `last`, or to the end of the range, together with the rows that
    /// `record_rows` adds. Fails if the commit has begun.
    pub(crate) fn advance(
        &mut self,
        last: Option<Key>,
        reverse: bool,
        record_rows: impl FnOnce(&mut ReadSet),
    ) -> Result<()> {
        let position = ScanPosition {
            range: self.rest.clone(),
            last,
        };
        let (passed, rest) = match position.last {
            Some(_) => (position.passed(reverse), position.rest(reverse)),
            None => (position.range, KeyRange::empty()),
        };
        self.recorder.lock().record(|set| {
            record_rows(set);
            set.add_range(&passed);
        })?;
        self.rest = rest;
        Ok(())
    }
}

/// The keys of a page that the transaction has written or deleted.
pub(super) fn written_keys(buffer: &MemBuffer, page: &Page) -> Vec<Key> {
    if buffer.is_empty() {
        return Vec::new();
    }
    let keys = (0..page.len()).filter_map(|index| page.key(index));
    keys.filter(|key| buffer.lookup(key) != Ok(Overlay::Unknown))
        .collect()
}

/// Records the `stored` rows that writes of the transaction hide. If those writes are undone, the
/// commit would otherwise take the rows for new ones, in every attempt.
pub(super) fn record_hidden(recorder: &Mutex<ReadRecorder>, buffer: &MemBuffer, stored: &Page) {
    plant!(CompareHiddenRows => return);
    let keys = written_keys(buffer, stored);
    // If the commit has begun, the scan fails when it returns its next row.
    let _ = recorder.lock().record(|set| {
        for key in &keys {
            set.add_row(key, Observed::Hidden);
        }
    });
}
