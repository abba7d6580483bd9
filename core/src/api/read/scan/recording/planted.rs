//! The wrong intervals of the planted bugs.

use super::ScanRecording;
use crate::base::planted_bug::{Bug, planted};
use crate::base::{Key, Result};
use crate::dispatch::{Page, ScanCursor};
use crate::txn::read_set::Observed;

pub(super) fn add_rows(
    recording: &mut ScanRecording,
    rows: &Page,
    of: &ScanCursor,
    rows_left: usize,
) -> Option<Result<()>> {
    let is_wrong = planted(Bug::IntervalOmitsLastRow) && rows_left == 0;
    let last = rows.last_key().filter(|_| is_wrong)?;
    let hidden = recording
        .recorder
        .lock()
        .record(|set| set.add_row(&last, Observed::Hidden));
    recording.own_rows.insert(last.into_bytes());
    Some(hidden.and_then(|()| recording.add_page(rows, of)))
}

/// Records all rows of a page as soon as it is fetched.
pub(super) fn on_fetched(
    recording: &ScanRecording,
    page: &Page,
    own_rows: &[Key],
    of: &ScanCursor,
) -> Option<()> {
    if planted(Bug::RecordPrefetchedRows) && !page.is_empty() {
        let mut ahead = ScanRecording::new(recording.recorder.clone(), recording.rest.clone());
        ahead
            .own_rows
            .extend(own_rows.iter().cloned().map(Key::into_bytes));
        let _ = ahead.add_page(page, of);
    }
    None
}
