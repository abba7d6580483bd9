//! The position of a scan, as its caller sees it.

use crate::base::{Key, KeyRange};

/// The progress of a scan: its range and the last returned key.
#[derive(Debug)]
pub(crate) struct ScanPosition {
    pub(crate) range: KeyRange,
    /// The last key that was returned.
    pub(crate) last: Option<Key>,
}

impl ScanPosition {
    pub(crate) fn new(range: KeyRange) -> Self {
        ScanPosition { range, last: None }
    }

    /// The part of the range through the last key.
    pub(super) fn passed(&self, reverse: bool) -> KeyRange {
        match &self.last {
            None => KeyRange::empty(),
            Some(last) if reverse => KeyRange::new(last, self.range.end().cloned()),
            Some(last) => KeyRange::new(self.range.start(), Some(last.next())),
        }
    }

    /// The part of the range that is still to be returned.
    pub(crate) fn rest(&self, reverse: bool) -> KeyRange {
        match &self.last {
            None => self.range.clone(),
            Some(last) if reverse => KeyRange::new(self.range.start(), Some(last.clone())),
            Some(last) => KeyRange::new(last.next(), self.range.end().cloned()),
        }
    }
}
