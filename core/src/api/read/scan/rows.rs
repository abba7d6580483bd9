//! The rows that a scan has fetched and not yet returned. No I/O.

use std::collections::VecDeque;

use super::position::ScanPosition;
use crate::base::{Key, KeyRange, KvPair};
use crate::dispatch::{Page, ScanCursor};
use crate::txn::buffer::UndoMark;

#[derive(Default)]
pub(super) struct ScanRows {
    /// No page is empty.
    pages: VecDeque<Page>,
    /// The number of rows in `pages`.
    pub(super) buffered: usize,
    /// The number of rows that the scan may still return, including the buffered ones.
    pub(super) remaining_limit: usize,
    /// Set once a page had writes of the transaction.
    pub(super) rewind: Option<Box<RewindPoint>>,
}

/// The position from which a scan reads again if writes of its transaction are undone.
pub(super) struct RewindPoint {
    /// The writes that the fetched rows depend on.
    pub(super) mark: UndoMark,
    pub(super) position: ScanPosition,
}

impl ScanRows {
    /// The number of rows that are wanted and not fetched.
    pub(super) fn wanted_rows(&self) -> usize {
        self.remaining_limit.saturating_sub(self.buffered)
    }

    pub(super) fn push(&mut self, page: Page) {
        self.buffered += page.len();
        if !page.is_empty() {
            self.pages.push_back(page);
        }
    }

    #[inline]
    pub(super) fn take_row(&mut self) -> Option<KvPair> {
        let page = self.pages.front_mut()?;
        let row = page.pop_front();
        if page.is_empty() {
            self.pages.pop_front();
        }
        self.on_taken(1, || Some(row.as_ref()?.key().clone()));
        row
    }

    pub(super) fn take_page(&mut self) -> Option<Page> {
        if self.pages.front()?.len() > self.remaining_limit {
            // The page was requested before the rows ahead of it were known.
            let mut rows = Vec::with_capacity(self.remaining_limit);
            while self.remaining_limit > 0
                && let Some(row) = self.take_row()
            {
                rows.push(row);
            }
            return Some(Page::owned(rows));
        }
        let page = self.pages.pop_front()?;
        self.on_taken(page.len(), || page.last_key());
        Some(page)
    }

    #[inline]
    fn on_taken(&mut self, rows: usize, last_key: impl FnOnce() -> Option<Key>) {
        self.buffered -= rows;
        self.remaining_limit -= rows;
        if let Some(rewind) = &mut self.rewind {
            rewind.position.last = last_key();
        }
    }

    /// The range that is not returned yet. `cursor` is the position after the fetched rows.
    pub(super) fn remaining(&self, cursor: &ScanCursor) -> KeyRange {
        let next = self.pages.front().and_then(|page| page.key(0));
        match next {
            Some(next) if cursor.reverse => KeyRange::new(cursor.rest.start(), Some(next.next())),
            Some(next) => KeyRange::new(next, cursor.rest.end().cloned()),
            None if cursor.done => KeyRange::new(Key::EMPTY, Some(Key::EMPTY)),
            None => cursor.rest.clone(),
        }
    }

    /// Records that the keys from `cursor` on depend on writes of the transaction. The caller must
    /// have checked that no write of an earlier mark was undone.
    pub(super) fn depend_on(&mut self, mark: UndoMark, cursor: &ScanCursor) {
        match &mut self.rewind {
            Some(rewind) => rewind.mark = rewind.mark.and(mark),
            None => {
                let position = ScanPosition::new(self.remaining(cursor));
                self.rewind = Some(Box::new(RewindPoint { mark, position }));
            }
        }
    }

    pub(super) fn clear(&mut self) {
        *self = ScanRows {
            remaining_limit: self.remaining_limit,
            ..ScanRows::default()
        };
    }
}

/// The rows that one call returns.
pub(super) trait Returned {
    fn to_page(&self) -> Page;
}

impl Returned for KvPair {
    fn to_page(&self) -> Page {
        Page::owned(vec![self.clone()])
    }
}

impl Returned for Page {
    fn to_page(&self) -> Page {
        self.clone()
    }
}
