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
    /// The number of rows until the limit.
    pub(super) left: usize,
    /// Set once a page had writes of the transaction: those writes, and the position from which to
    /// scan again if they are undone.
    pub(super) rewind: Option<Box<(UndoMark, ScanPosition)>>,
}

impl ScanRows {
    /// The number of rows that are wanted and not fetched.
    pub(super) fn missing(&self) -> usize {
        self.left.saturating_sub(self.buffered)
    }

    pub(super) fn push(&mut self, page: Page) {
        self.buffered += page.len();
        self.pages.extend((!page.is_empty()).then_some(page));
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
        if self.pages.front()?.len() > self.left {
            // The page was requested before the rows ahead of it were known.
            let rows = (0..self.left).map_while(|_| self.take_row());
            return Some(Page::owned(rows.collect()));
        }
        let page = self.pages.pop_front()?;
        self.on_taken(page.len(), || page.last_key());
        Some(page)
    }

    #[inline]
    fn on_taken(&mut self, rows: usize, last: impl FnOnce() -> Option<Key>) {
        self.buffered -= rows;
        self.left -= rows;
        if let Some(rewind) = &mut self.rewind {
            rewind.1.last = last();
        }
    }

    /// The range from the first of the rows on, which `cursor` follows.
    pub(super) fn remaining(&self, cursor: &ScanCursor) -> KeyRange {
        let next = self.pages.front().and_then(|page| page.key(0));
        match (next, cursor.reverse) {
            (Some(next), false) => KeyRange::new(next, cursor.rest.end().cloned()),
            (Some(next), true) => KeyRange::new(cursor.rest.start(), Some(next.next())),
            (None, _) if cursor.done => KeyRange::new(Key::EMPTY, Some(Key::EMPTY)),
            (None, _) => cursor.rest.clone(),
        }
    }

    /// Records that the keys from `cursor` on depend on writes of the transaction. No earlier ones
    /// may have been undone.
    pub(super) fn depend_on(&mut self, mark: UndoMark, cursor: &ScanCursor) {
        match &mut self.rewind {
            Some(rewind) => rewind.0 = rewind.0.and(mark),
            None => self.rewind = Some(Box::new((mark, ScanPosition::new(self.remaining(cursor))))),
        }
    }

    pub(super) fn clear(&mut self) {
        *self = ScanRows {
            left: self.left,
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
