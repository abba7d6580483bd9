//! The write buffer of a transaction.
//!
//! A [`MemBuffer`] is an ordered map from keys to values, deletions and [flags](KeyFlags). Writes
//! can be undone: a [stage](MemBuffer::staging) is a set of writes that is
//! [kept](MemBuffer::release) or [undone](MemBuffer::cleanup) as a whole, a
//! [checkpoint](MemBuffer::checkpoint) is a state to [revert to](MemBuffer::revert_to). Both take
//! time in proportion to the writes that they affect. [`merge`] lays the buffer over the rows of a
//! snapshot of the cluster.
//!
//! | file | holds |
//! |---|---|
//! | `flags` | the flags of a key |
//! | `mod` | the buffer: reads, sizes, memory |
//! | `write` | sets, deletions, flag updates, limits |
//! | `stages` | stages, checkpoints, history, discarding the values |
//! | `checks` | the checks of a write, across later writes, undos and locks |
//! | `reset` | clearing the buffer, and how its transaction notices that |
//! | `compact` | freeing replaced values |
//! | `undos` | whether writes were undone after a reader copied them |
//! | `emptied` | ranges in which all stored rows are deleted |
//! | `direction` `iter` | borrowing iterators and detached cursors |
//! | `before` | the view from before the first open stage |
//! | `overlay` | the result of a lookup |
//! | `merge` | the union of buffer and snapshot |
//! | `arena` `table` `log` `index` | bytes, entries, value log, order of keys |
//!
//! Nothing here locks, sends or waits. One owner writes (`&mut self`), readers share `&self`; to
//! share the buffer for writing, put it behind a lock. (client-go: `unionstore.MemBuffer`,
//! `unionstore.MemDB`, `art.ART`)

// Tests: `cargo test --workspace --lib --test client txn::buffer::`

mod arena;
mod before;
mod checks;
mod compact;
mod direction;
mod emptied;
mod flags;
mod index;
mod iter;
mod log;
pub mod merge;
mod overlay;
mod reset;
mod stages;
mod table;
mod undos;
mod write;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;

pub use before::{BufferSnapshot, IterAt};
pub use direction::Direction;
pub use flags::{Assertion, FlagOp, KeyFlags};
pub use iter::{Buffered, Cursor, Entry, Handle, Iter, Write};
pub use stages::{Checkpoint, History, StageEntries, StageHandle};
pub(crate) use undos::UndoMark;
pub use write::{KEY_SIZE_MAX, VALUE_SIZE_MAX};
pub(crate) use write::{KeyWrite, collect_batch};

use crate::base::{Error, Key, Result};
use crate::plant;
use emptied::EmptiedRanges;
use index::Index;
use log::ValueLog;
use overlay::Overlay;
use reset::Witnessed;
use stages::LiveCheckpoint;
use table::{EntryId, EntryTable, RecordIndex};
use undos::Undos;

/// The write buffer of a transaction (client-go: `MemBuffer`).
///
/// A key has a value, which may be empty, or a deletion, or neither. [`lookup`](Self::lookup),
/// [`lookup_at`](Self::lookup_at), [`next_writes`](Self::next_writes) and [`Entry::is_delete`] tell
/// an empty value from a deletion. The other reads follow client-go and return empty bytes for
/// both.
///
/// Replaced values are freed in bulk, each time the values have grown to twice their size and
/// 256 KiB more. Those that an open stage or a checkpoint can restore stay.
///
/// ```
/// use tikv_core::txn::buffer::{FlagOp, MemBuffer};
///
/// let mut buffer = MemBuffer::new();
/// buffer.put(b"a", b"1")?;
/// let stage = buffer.staging();
/// buffer.put(b"a", b"22")?;
/// buffer.delete_with_flags(b"b", &[FlagOp::SetKeyLocked])?;
/// buffer.cleanup(stage)?;
///
/// assert_eq!(buffer.get(b"a")?.as_deref(), Some(&b"1"[..]));
/// assert_eq!(buffer.get(b"b")?, None);
/// assert!(buffer.flags(b"b").is_some_and(|flags| flags.is_locked()), "a lock is no write");
/// # Ok::<(), tikv_core::Error>(())
/// ```
#[doc(alias("BatchBufferGetter", "MemDB"))]
pub struct MemBuffer {
    table: EntryTable,
    index: Index,
    log: ValueLog,
    /// The position at which each open stage began, outermost first.
    stages: Vec<RecordIndex>,
    /// The checkpoints that can be reverted to, one per position, oldest first.
    checkpoints: Vec<LiveCheckpoint>,
    checkpoint_serial: u64,
    /// The flags that some records had when they were replaced: see `checks`.
    replaced_flags: BTreeMap<RecordIndex, KeyFlags>,
    /// The size of the log from which the next replacement of a value looks for values to free.
    compact_at: usize,
    len: usize,
    size: usize,
    key_limit: usize,
    entry_limit: usize,
    total_limit: usize,
    dirty: bool,
    /// Whether a key was ever deleted.
    has_deletions: bool,
    /// The keys that were locked after a write that needs a check for conflicts. `None` until a
    /// key is flagged for that check.
    locked_after_write: Option<BTreeSet<Key>>,
    refuses_empty_values: bool,
    pub(crate) witnessed: Witnessed,
    /// Whether its transaction has ended.
    is_closed: bool,
    /// Whether its transaction has returned a commit token.
    is_frozen: bool,
    undos: Undos,
    emptied: Option<Box<EmptiedRanges>>,
    /// Grows with every write; cursors are bound to it.
    write_seq: u64,
    /// Grows with every change of the view from before the first stage.
    snapshot_seq: u64,
    last: LastEntry,
}

impl MemBuffer {
    /// An empty buffer without limits. Allocates nothing.
    pub fn new() -> Self {
        MemBuffer {
            table: EntryTable::default(),
            index: Index::default(),
            log: ValueLog::default(),
            stages: Vec::new(),
            checkpoints: Vec::new(),
            checkpoint_serial: 0,
            replaced_flags: BTreeMap::new(),
            compact_at: compact::GROWTH_MIN,
            len: 0,
            size: 0,
            key_limit: KEY_SIZE_MAX,
            entry_limit: usize::MAX,
            total_limit: usize::MAX,
            dirty: false,
            has_deletions: false,
            locked_after_write: None,
            refuses_empty_values: false,
            witnessed: Witnessed::default(),
            is_closed: false,
            is_frozen: false,
            undos: Undos::default(),
            emptied: None,
            write_seq: 0,
            snapshot_seq: 0,
            last: LastEntry::default(),
        }
    }

    /// The newest write of `key`: a value, a deletion or none.
    ///
    /// ```
    /// use tikv_core::txn::buffer::{MemBuffer, merge::Overlay};
    ///
    /// let mut buffer = MemBuffer::new();
    /// buffer.put(b"a", b"")?;
    /// buffer.delete(b"b")?;
    /// assert_eq!(buffer.lookup(b"a")?, Overlay::Value("".into()));
    /// assert_eq!(buffer.lookup(b"b")?, Overlay::Deleted);
    /// assert_eq!(buffer.lookup(b"c")?, Overlay::Unknown);
    /// # Ok::<(), tikv_core::Error>(())
    /// ```
    ///
    /// Fails with [`Error::TransactionEnded`] once the values are
    /// [discarded](MemBuffer::discard_values).
    pub fn lookup(&self, key: &[u8]) -> Result<Overlay> {
        self.check_values()?;
        Ok(self.overlay_of(self.find_head(key)))
    }

    fn overlay_of(&self, record: Option<RecordIndex>) -> Overlay {
        plant!(BlindToOwnWrites => Overlay::Unknown);
        let Some(at) = record else {
            return Overlay::Unknown;
        };
        let value = self.log.written(at);
        value.map_or(Overlay::Deleted, Overlay::Value)
    }

    /// The newest value of `key`, `None` if the buffer has neither value nor deletion for it. A
    /// deletion is returned as an empty value: see [`lookup`](Self::lookup). (client-go: `Get`,
    /// `GetLocal`)
    ///
    /// Fails with [`Error::TransactionEnded`] once the values are
    /// [discarded](MemBuffer::discard_values).
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.check_values()?;
        Ok(self.find_head(key).and_then(|at| self.log.value_bytes(at)))
    }

    /// As [`MemBuffer::get`], without a copy.
    pub fn get_ref(&self, key: &[u8]) -> Result<Option<&[u8]>> {
        self.check_values()?;
        Ok(self.find_head(key).and_then(|at| self.log.value(at)))
    }

    /// [`MemBuffer::get`] for each of `keys`, in their order (client-go: `BatchGet`).
    pub fn batch_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        keys.into_iter().map(|key| self.get(key.as_ref())).collect()
    }

    /// The flags of `key`, `None` if the buffer has no entry for it (client-go: `GetFlags`).
    pub fn flags(&self, key: &[u8]) -> Option<KeyFlags> {
        self.entry(key).map(|entry| entry.flags())
    }

    /// The entry of `key`, with its value and flags.
    pub fn entry(&self, key: &[u8]) -> Option<Entry<'_>> {
        let id = self.find(key)?;
        (!self.table.slot(id).is_dead()).then_some(Entry { buffer: self, id })
    }

    /// The number of keys in the buffer: those with a value, a deletion or only flags
    /// (client-go: `Len`).
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the buffer has no keys.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The size in bytes of the keys and of their newest values (client-go: `Size`).
    pub fn size(&self) -> usize {
        self.size
    }

    /// Whether there may be something to commit (client-go: `Dirty`).
    ///
    /// The buffer becomes dirty with a write or a flag update outside of all stages, with a
    /// persistent flag, and when the outermost stage is released with writes. It stays dirty until
    /// [`MemBuffer::reset`] or a flush, even if the writes are reverted.
    pub fn is_dirty(&self) -> bool {
        self.dirty
    }

    /// Whether a deletion was ever written. It may have been replaced or undone since.
    pub(crate) fn has_deletions(&self) -> bool {
        self.has_deletions
    }

    /// Bytes allocated (client-go: `Mem`). Zero for a buffer that was never written to; the memory
    /// of undone writes is kept for later ones.
    pub fn memory(&self) -> usize {
        self.table.allocated()
            + self.index.allocated()
            + self.log.allocated()
            + self.stages.capacity() * size_of::<RecordIndex>()
            + self.checkpoints.capacity() * size_of::<LiveCheckpoint>()
    }

    /// Bytes in use: keys and values with their overhead, including replaced values that are not
    /// freed yet, but without the index. Exact, where [`MemBuffer::memory`] grows in steps.
    pub fn used(&self) -> usize {
        self.table.used() + self.log.used()
    }

    /// Seals the writes so far, so that reads share them without a copy. They can't be overwritten
    /// in place afterwards, and their memory is not reused while a reader holds a part.
    ///
    /// Called when the transaction is about to commit.
    pub fn seal(&mut self) {
        self.table.seal();
        self.log.seal();
    }

    /// The numbers of hits and misses in the cache of the last key
    /// (client-go: `GetCacheHitCount`, `GetCacheMissCount`).
    pub fn cache_hits_and_misses(&self) -> (u64, u64) {
        (
            self.last.hits.load(Ordering::Relaxed),
            self.last.misses.load(Ordering::Relaxed),
        )
    }

    /// The entry of `key`, dead ones included.
    fn find(&self, key: &[u8]) -> Option<EntryId> {
        if let Some(id) = self.last.get(&self.table, key) {
            return Some(id);
        }
        let found = self.index.find(&self.table, key)?;
        self.last.set(found);
        Some(found)
    }

    fn find_head(&self, key: &[u8]) -> Option<RecordIndex> {
        self.table.slot(self.find(key)?).head()
    }

    pub(crate) fn check_values(&self) -> Result<()> {
        if self.log.is_discarded() {
            return Err(Error::TransactionEnded);
        }
        Ok(())
    }

    fn key_of(&self, id: EntryId) -> Key {
        self.table.key_bytes(id).into()
    }
}

impl Default for MemBuffer {
    fn default() -> Self {
        MemBuffer::new()
    }
}

impl fmt::Debug for MemBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemBuffer")
            .field("len", &self.len)
            .field("size", &self.size)
            .field("dirty", &self.dirty)
            .field("stages", &self.stages.len())
            .finish_non_exhaustive()
    }
}

/// A cache of the entry that was last found or created. A key is often read, written and flagged in
/// a row.
///
/// Atomic, so that readers may share the buffer; a lost update costs a lookup and nothing else.
#[derive(Default)]
struct LastEntry {
    id: AtomicU32,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl LastEntry {
    /// The entry, if `key` is its key.
    fn get(&self, table: &EntryTable, key: &[u8]) -> Option<EntryId> {
        let last = self.id.load(Ordering::Relaxed);
        let hit = (last as usize) < table.len() && table.key(last) == key;
        LastEntry::count(if hit { &self.hits } else { &self.misses });
        hit.then_some(last)
    }

    fn set(&self, id: EntryId) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Not a `fetch_add`, which costs more than the lookup saves: a count lost to a concurrent
    /// reader is harmless.
    fn count(counter: &AtomicU64) {
        let count = counter.load(Ordering::Relaxed);
        counter.store(count.wrapping_add(1), Ordering::Relaxed);
    }
}
