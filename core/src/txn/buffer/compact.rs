//! Frees the values that later writes have replaced.
//!
//! The start of each stage and each checkpoint is a *boundary* in the value log. Undos and
//! snapshots only ever see the state at a boundary, so between two of them only the last record of
//! a key is needed. The log is checked each time it has doubled, so a write pays a constant share.

use super::MemBuffer;
use super::log::ValueLog;
use super::table::{NO_RECORD, RecordIndex};

/// The growth of the log in bytes below which it is not checked, so that small transactions never
/// pay for a check.
pub(super) const GROWTH_MIN: usize = 256 * 1024;

impl MemBuffer {
    /// Frees replaced values if they are at least a quarter of the log.
    #[cold]
    pub(super) fn compact_if_wasteful(&mut self) {
        let records = needed_records(&self.log, &self.boundaries());
        if records.unneeded_bytes >= self.log.used() / 4 {
            self.keep_records(&records.is_needed);
        }
        self.compact_at = self.log.used().saturating_mul(2).saturating_add(GROWTH_MIN);
    }

    /// Frees all values that no stage or checkpoint needs.
    #[cfg(test)]
    pub(super) fn compact(&mut self) {
        let records = needed_records(&self.log, &self.boundaries());
        self.keep_records(&records.is_needed);
    }

    fn boundaries(&self) -> Vec<RecordIndex> {
        let checkpoints = self.checkpoints.iter().map(|live| live.position);
        let mut boundaries: Vec<_> = checkpoints.chain(self.stages.iter().copied()).collect();
        boundaries.sort();
        boundaries
    }

    /// Replaces the log with a copy of the needed records. Large values are moved, not copied.
    ///
    /// Positions only decrease. An `UndoMark` from before therefore misses no undo, but may report
    /// one that did not affect it.
    fn keep_records(&mut self, is_needed: &[bool]) {
        let old = std::mem::take(&mut self.log);
        // For each old record, the new position of its key's last needed record up to it.
        let mut moved: Vec<RecordIndex> = Vec::with_capacity(is_needed.len());
        for (at, is_kept) in (0..).zip(is_needed) {
            let record = old.record(at);
            let mut head = match record.prev {
                NO_RECORD => NO_RECORD,
                prev => moved[prev as usize],
            };
            if *is_kept {
                head = self.log.push(head, record.entry, old.input(at));
                self.table.slot_mut(record.entry).head = head;
            }
            moved.push(head);
        }
        let replaced_flags = std::mem::take(&mut self.replaced_flags).into_iter();
        self.replaced_flags = replaced_flags
            .filter(|(at, _)| is_needed[*at as usize])
            .map(|(at, flags)| (moved[at as usize], flags))
            .collect();
        let checkpoints = self.checkpoints.iter_mut().map(|live| &mut live.position);
        for boundary in checkpoints.chain(&mut self.stages) {
            // The last record before a boundary is always needed.
            if let Some(last) = boundary.checked_sub(1) {
                *boundary = moved[last as usize] + 1;
            }
        }
    }
}

/// The records of a log that a compaction keeps.
struct NeededRecords {
    /// For each record, whether it is needed.
    is_needed: Vec<bool>,
    /// The size of the other records, with their values.
    unneeded_bytes: usize,
}

/// Finds the last record of each key between any two of the ascending `boundaries`.
fn needed_records(log: &ValueLog, boundaries: &[RecordIndex]) -> NeededRecords {
    let mut is_needed = vec![true; log.end() as usize];
    let mut unneeded_bytes = 0;
    let mut boundaries = boundaries.iter().peekable();
    let mut last_boundary = 0;
    for at in 0..log.end() {
        while let Some(boundary) = boundaries.next_if(|boundary| **boundary <= at) {
            last_boundary = *boundary;
        }
        let replaced = log.record(at).prev;
        if replaced != NO_RECORD && replaced >= last_boundary {
            is_needed[replaced as usize] = false;
            unneeded_bytes += log.used_at(replaced);
        }
    }
    NeededRecords {
        is_needed,
        unneeded_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_record_of_a_key_before_each_boundary_is_needed() {
        let mut buffer = MemBuffer::new();
        for key in ["a", "b", "a", "a", "b"] {
            buffer.delete(key.as_bytes()).unwrap();
        }
        for (boundaries, expected) in [
            (&[][..], "---++"),
            (&[0, 5], "---++"),
            (&[1], "+--++"),
            (&[2, 2], "++-++"),
            (&[3], "-++++"),
            (&[4], "-+-++"),
            (&[1, 3], "+++++"),
        ] {
            let NeededRecords {
                is_needed,
                unneeded_bytes: bytes,
            } = needed_records(&buffer.log, boundaries);
            let found = is_needed.iter().map(|is| if *is { '+' } else { '-' });
            assert_eq!(found.collect::<String>(), expected, "{boundaries:?}");
            assert_eq!(bytes, expected.matches('-').count() * buffer.log.used_at(0));
        }
    }
}
