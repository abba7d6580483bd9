//! Undoing writes: stages, checkpoints, and the history they keep.
//!
//! Undoing a value gives the key its previous one, with [its checks](super::checks). Undoing a
//! key's first value leaves its persistent flags, or a dead entry. In all other cases, the flags
//! that were written in a stage stay, as in client-go: undoing a statement releases no lock.

use super::MemBuffer;
use super::iter::Entry;
use super::log::ValueLog;
use super::table::{EntryTable, NO_RECORD, RecordIndex};
use crate::base::{Error, Result};

use bytes::Bytes;

/// An open stage, by its depth: 1 is the outermost (client-go: the `int` that `Staging` returns).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use = "a stage is to be released or cleaned up"]
pub struct StageHandle(usize);

impl StageHandle {
    /// No stage: releasing it and cleaning it up do nothing (client-go: `InvalidStagingHandle`).
    pub const NONE: StageHandle = StageHandle(0);

    /// The stage at `depth`.
    pub const fn at_depth(depth: usize) -> Self {
        StageHandle(depth)
    }

    /// The depth of the stage: 1 for the outermost.
    pub const fn depth(self) -> usize {
        self.0
    }
}

/// A state of a buffer's values that can be restored (client-go: `MemDBCheckpoint`).
///
/// Of two checkpoints that a buffer can still revert to, the earlier one is less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(alias("IsSamePosition", "LessThan", "MemDBCheckpoint"))]
pub struct Checkpoint {
    serial: u64,
    /// Distinguishes it from most checkpoints of other buffers.
    first_position: RecordIndex,
}

/// A checkpoint that can be reverted to.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveCheckpoint {
    handle: Checkpoint,
    /// Moves when replaced values are freed.
    pub(super) position: RecordIndex,
}

impl MemBuffer {
    /// Opens a stage (client-go: `Staging`).
    pub fn staging(&mut self) -> StageHandle {
        self.stages.push(self.log.end());
        StageHandle(self.stages.len())
    }

    /// The number of open stages.
    pub fn stage_depth(&self) -> usize {
        self.stages.len()
    }

    /// Closes the innermost stage and keeps its writes (client-go: `Release`). Fails with
    /// [`Error::InvalidArgument`] for any other stage.
    pub fn release(&mut self, stage: StageHandle) -> Result<()> {
        if stage == StageHandle::NONE {
            return Ok(());
        }
        let depth = self.stages.len();
        if stage.depth() != depth {
            return Err(not_innermost("release", stage, depth));
        }
        let start = self.stages.pop();
        self.write_seq += 1;
        if self.stages.is_empty() {
            self.snapshot_seq += 1;
            self.dirty |= start != Some(self.log.end());
        }
        Ok(())
    }

    /// Closes the innermost stage and undoes its writes (client-go: `Cleanup`).
    ///
    /// A stage that is closed already is ignored; one that has open stages inside fails with
    /// [`Error::InvalidArgument`]. So does any open stage once the transaction has returned a
    /// commit token. Fails with [`Error::TransactionEnded`] once the transaction has ended.
    pub fn cleanup(&mut self, stage: StageHandle) -> Result<()> {
        let depth = self.stages.len();
        if stage == StageHandle::NONE || stage.depth() > depth {
            return Ok(());
        }
        if stage.depth() < depth {
            return Err(not_innermost("clean up", stage, depth));
        }
        if self.is_closed {
            return Err(Error::TransactionEnded);
        }
        if self.is_frozen {
            return Err(Self::frozen());
        }

        if let Some(start) = self.stages.pop() {
            self.undo_to(start);
        }
        self.write_seq += 1;
        if depth == 1 {
            self.snapshot_seq += 1;
        }
        Ok(())
    }

    /// Creates a checkpoint to [revert to](MemBuffer::revert_to) (client-go: `Checkpoint`).
    pub fn checkpoint(&mut self) -> Checkpoint {
        let position = self.log.end();
        match self.checkpoints.last() {
            Some(last) if last.position == position => last.handle,
            _ => {
                self.checkpoint_serial += 1;
                let handle = Checkpoint {
                    serial: self.checkpoint_serial,
                    first_position: position,
                };
                self.checkpoints.push(LiveCheckpoint { handle, position });
                handle
            }
        }
    }

    /// Undoes every value written after `checkpoint` (client-go: `RevertToCheckpoint`). The same
    /// checkpoint may be reverted to again.
    ///
    /// Fails with [`Error::InvalidArgument`] if the buffer was reverted to an earlier state
    /// since, if the checkpoint lies before the beginning of an open stage, or once the transaction
    /// has returned a commit token. Fails with [`Error::TransactionEnded`] once the transaction has
    /// ended or the values are discarded.
    pub fn revert_to(&mut self, checkpoint: Checkpoint) -> Result<()> {
        self.check_open()?;
        let found = self
            .checkpoints
            .binary_search_by_key(&checkpoint, |live| live.handle);
        let Ok(position) = found.map(|at| self.checkpoints[at].position) else {
            return Err(Error::invalid_argument(
                "the checkpoint is gone: the buffer was reverted beyond it, or flushed since",
            ));
        };
        let stage_start = self.stages.last().copied().unwrap_or(0);
        if position < stage_start {
            return Err(Error::invalid_argument(
                "the checkpoint was taken before a stage that is open",
            ));
        }
        self.undo_to(position);
        self.write_seq += 1;
        if self.stages.is_empty() {
            self.snapshot_seq += 1;
        }
        Ok(())
    }

    /// The values of `key`, newest first. A deletion is an empty value. Empty for a key without
    /// value.
    ///
    /// It has the newest value, and those that an open stage or a checkpoint can restore. Others
    /// are there unless a value of the same length has overwritten them, or they were
    /// [freed](MemBuffer).
    pub fn history(&self, key: &[u8]) -> Result<History<'_>> {
        self.check_values()?;
        Ok(History {
            log: &self.log,
            next: self.find_head(key).unwrap_or(NO_RECORD),
        })
    }

    /// The newest value of [the history](MemBuffer::history) for which `accept` returns `true`
    /// (client-go: `SelectValueHistory`).
    pub fn select_value_history(
        &self,
        key: &[u8],
        mut accept: impl FnMut(&[u8]) -> bool,
    ) -> Result<Option<Bytes>> {
        let mut history = self.history(key)?;
        loop {
            let at = history.next;
            match history.next() {
                Some(value) if accept(value) => return Ok(self.log.value_bytes(at)),
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }

    /// The entries whose newest value was written in `stage` or in one inside it, latest write
    /// first (client-go: `InspectStage`). Flags without value are not among them.
    ///
    /// Fails with [`Error::InvalidArgument`] if the stage is not open.
    pub fn inspect_stage(&self, stage: StageHandle) -> Result<StageEntries<'_>> {
        let start = stage
            .depth()
            .checked_sub(1)
            .and_then(|at| self.stages.get(at));
        match start {
            Some(start) => Ok(StageEntries {
                buffer: self,
                start: *start,
                next: self.log.end(),
            }),
            None => Err(Error::invalid_argument(format!(
                "there is no stage {} to inspect, {} are open",
                stage.depth(),
                self.stages.len()
            ))),
        }
    }

    /// Frees the values, which are not needed once the commit can't fail any more
    /// (client-go: `DiscardValues`). Keys, flags, sizes and handles stay readable; reading values
    /// and writing fail with [`Error::TransactionEnded`].
    pub fn discard_values(&mut self) {
        self.log.discard();
        self.emptied = None;
    }

    /// The first record that may be overwritten in place: no stage, checkpoint or reader of
    /// sealed values needs its current value.
    pub(super) fn in_place_from(&self) -> RecordIndex {
        let stage = self.stages.last().copied().unwrap_or(0);
        let checkpoint = self.checkpoints.last().map_or(0, |newest| newest.position);
        stage.max(checkpoint).max(self.log.sealed())
    }

    /// Undoes the records from `position` on, and drops the checkpoints after it.
    fn undo_to(&mut self, position: RecordIndex) {
        if self.log.is_discarded() {
            return;
        }
        if self.log.end() > position {
            self.undos.record(position);
        }

        let mut without_value = Vec::new();
        while self.log.end() > position {
            let Some(record) = self.log.pop() else { break };
            self.size -= record.value_len();
            if let Some(emptied) = &mut self.emptied {
                emptied.undo(self.table.key(record.entry));
            }
            let slot = self.table.slot_mut(record.entry);
            slot.head = record.prev;
            match slot.head() {
                Some(at) => {
                    self.size += self.log.len_at(at);
                    self.on_restore(record.entry, at, position);
                }
                None => {
                    without_value.push(record.entry);
                    let flags = slot.flags().persistent();
                    slot.set_flags(flags);
                    slot.set_deleted_row(false);
                    if flags.is_empty() {
                        slot.kill();
                        self.len -= 1;
                        self.size -= slot.key_len();
                    }
                }
            }
        }

        self.index.on_values_undone(&self.table, &without_value);
        let kept = self
            .checkpoints
            .partition_point(|live| live.position <= position);
        self.checkpoints.truncate(kept);
    }
}

/// The values of a key, newest first.
#[derive(Clone, Debug)]
pub struct History<'a> {
    log: &'a ValueLog,
    next: RecordIndex,
}

impl<'a> Iterator for History<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        if self.next == NO_RECORD {
            return None;
        }
        let value = self.log.value(self.next);
        self.next = self.log.record(self.next).prev;
        value
    }
}

/// The entries written in a stage, latest first.
#[derive(Clone, Debug)]
pub struct StageEntries<'a> {
    buffer: &'a MemBuffer,
    start: RecordIndex,
    next: RecordIndex,
}

impl<'a> Iterator for StageEntries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        let table: &EntryTable = &self.buffer.table;
        while self.next > self.start {
            self.next -= 1;
            let id = self.buffer.log.record(self.next).entry;
            if table.slot(id).head == self.next {
                let buffer = self.buffer;
                return Some(Entry { buffer, id });
            }
        }
        None
    }
}

fn not_innermost(verb: &str, stage: StageHandle, depth: usize) -> Error {
    Error::invalid_argument(format!(
        "cannot {verb} stage {}: the innermost one is {depth}",
        stage.depth()
    ))
}
