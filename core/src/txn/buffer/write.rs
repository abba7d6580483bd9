//! Writes into the buffer, and their size limits.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::MemBuffer;
use super::arena::ArenaInput;
use super::flags::{FlagOp, KeyFlags};
use super::table::EntryId;
use crate::base::{Error, Key, Result, Value};

/// The maximum key size in bytes (client-go: `MaxKeyLen`).
pub const KEY_SIZE_MAX: usize = u16::MAX as usize;

/// The maximum value size in bytes, which is the capacity of one block in client-go.
pub const VALUE_SIZE_MAX: usize = (128 << 20) - 20;

/// The maximum number of writes for which a batch reserves memory in advance.
const BATCH_RESERVED_MAX: usize = 1 << 16;

/// The size in bytes above which a batch is checked while it is collected.
const BATCH_FIRST_CHECK_BYTES: usize = 16 << 20;

/// A key with its new value, or with `None` for a deletion.
pub(crate) type KeyWrite = (Key, Option<Value>);

/// Collects a batch, whose iterator may copy or generate far more than a transaction can hold. Each
/// time that a large batch has doubled, `check` gets the writes so far, and may refuse them.
pub(crate) fn collect_batch(
    batch: impl Iterator<Item = KeyWrite>,
    check: impl Fn(&[KeyWrite]) -> Result<()>,
) -> Result<Vec<KeyWrite>> {
    let (len_min, _) = batch.size_hint();
    let mut writes = Vec::with_capacity(len_min.min(BATCH_RESERVED_MAX));
    let mut bytes = 0;
    let mut next_check = BATCH_FIRST_CHECK_BYTES;
    for write in batch {
        bytes = write_len(&write).saturating_add(bytes);
        writes.push(write);
        if bytes > next_check {
            check(&writes)?;
            next_check = bytes.saturating_mul(2);
        }
    }
    Ok(writes)
}

fn write_len((key, value): &KeyWrite) -> usize {
    key.len() + value.as_ref().map_or(0, |value| value.len())
}

impl MemBuffer {
    /// Sets the maximum size in bytes of one entry and of all entries together; zero means no limit
    /// (client-go: `SetEntrySizeLimit`).
    pub fn set_limits(&mut self, entry: usize, total: usize) {
        let limit = |bytes| if bytes == 0 { usize::MAX } else { bytes };
        self.entry_limit = limit(entry);
        self.total_limit = limit(total);
    }

    /// Sets the maximum key size in bytes, at most [`KEY_SIZE_MAX`].
    pub fn set_key_limit(&mut self, bytes: usize) {
        self.key_limit = bytes.min(KEY_SIZE_MAX);
    }

    /// Refuses empty values from now on. TiKV returns a flushed deletion as an empty value, so a
    /// pipelined transaction could not read one back.
    pub(crate) fn refuse_empty_values(&mut self) {
        self.refuses_empty_values = true;
    }

    /// Refuses the application's writes from now on, since no commit would include them.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Refuses the application's writes from now on, since they could change the primary key.
    pub(crate) fn freeze(&mut self) {
        self.is_frozen = true;
    }

    /// The error of a write or a lock call after [`freeze`](Self::freeze).
    #[cold]
    pub(crate) fn frozen() -> Error {
        Error::invalid_argument(
            "the writes and locks of a transaction can't change after `commit_token`",
        )
    }

    /// The maximum size of all entries in bytes.
    pub(crate) fn total_limit(&self) -> usize {
        self.total_limit
    }

    /// Takes out everything that was written. The limits stay. Earlier checkpoints, cursors and
    /// snapshots become invalid.
    pub(super) fn take_writes(&mut self) -> MemBuffer {
        let mut undos = std::mem::take(&mut self.undos);
        undos.record(0);
        let empty = MemBuffer {
            undos,
            is_closed: self.is_closed,
            is_frozen: self.is_frozen,
            witnessed: self.witnessed,
            refuses_empty_values: self.refuses_empty_values,
            key_limit: self.key_limit,
            entry_limit: self.entry_limit,
            total_limit: self.total_limit,
            write_seq: self.write_seq + 1,
            snapshot_seq: self.snapshot_seq + 1,
            // Keeps the counter, so that an old checkpoint is not mistaken for a new one.
            checkpoint_serial: self.checkpoint_serial,
            ..MemBuffer::new()
        };
        std::mem::replace(self, empty)
    }

    /// Frees everything but the keys that are locked, which is all that a rollback needs.
    pub(crate) fn keep_only_locks(&mut self) {
        let all = self.take_writes();
        for entry in all.iter_with_flags(..) {
            if entry.flags().is_locked() {
                self.set_flags(entry.key(), &[FlagOp::SetKeyLocked]);
            }
        }
    }

    /// Writes a value, which may be empty unless the transaction is pipelined (client-go: `Set`).
    ///
    /// # Errors
    ///
    /// Nothing is stored after [`Error::EmptyValue`], [`Error::KeyTooLarge`],
    /// [`Error::EntryTooLarge`], [`Error::TransactionEnded`], and the [`Error::InvalidArgument`] of
    /// a transaction that has returned a commit token.
    /// After [`Error::TransactionTooLarge`] the write **is** stored: the caller undoes it with
    /// the stage it belongs to. [`MemBuffer::try_put`] checks before it writes.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.put_with_flags(key, value, &[])
    }

    /// Writes a value and applies `ops` to the key's flags (client-go: `SetWithFlags`). Fails as
    /// [`MemBuffer::put`].
    pub fn put_with_flags(&mut self, key: &[u8], value: &[u8], ops: &[FlagOp]) -> Result<()> {
        self.write(key, EntryChange::Value(ArenaInput::Borrowed(value)), ops)
    }

    /// As [`MemBuffer::put_with_flags`], but a value of 4 KiB and more is kept instead of copied.
    /// If the value is a slice of a larger allocation, that allocation lives as long as the buffer
    /// keeps the value.
    pub fn put_shared(&mut self, key: &[u8], value: &Bytes, ops: &[FlagOp]) -> Result<()> {
        self.write(key, EntryChange::Value(ArenaInput::Shared(value)), ops)
    }

    /// As [`MemBuffer::put`], but stores nothing after [`Error::TransactionTooLarge`] either.
    pub fn try_put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.check_total([(key, value.len())].into_iter())?;
        self.put(key, value)
    }

    /// Deletes a key, which need not exist (client-go: `Delete`). Fails as
    /// [`MemBuffer::put`].
    pub fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.delete_with_flags(key, &[])
    }

    /// Deletes a key and applies `ops` to its flags (client-go: `DeleteWithFlags`). Fails as
    /// [`MemBuffer::put`].
    pub fn delete_with_flags(&mut self, key: &[u8], ops: &[FlagOp]) -> Result<()> {
        self.write(key, EntryChange::Deletion, ops)
    }

    /// As [`MemBuffer::delete`], but stores nothing after [`Error::TransactionTooLarge`] either.
    pub fn try_delete(&mut self, key: &[u8]) -> Result<()> {
        self.check_total([(key, 0)].into_iter())?;
        self.delete(key)
    }

    /// Inserts a key that must not exist. TiKV checks that no later than at prewrite, even if the
    /// key is deleted again.
    ///
    /// A key that the buffer itself has deleted, without having presumed it absent, is simply
    /// written. Fails as [`MemBuffer::put`], and with [`Error::KeyExists`] if the buffer holds a
    /// value of the key.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let presume = [FlagOp::SetPresumeKeyNotExists];
        let ops = match self.entry(key) {
            Some(entry) if entry.is_delete() && !entry.flags().presumes_not_exists() => &[][..],
            Some(entry) if entry.has_value() && !entry.is_delete() => {
                return Err(Error::KeyExists { key: key.into() });
            }
            _ => &presume,
        };
        self.put_with_flags(key, value, ops)
    }

    /// Applies `ops` to the flags of a key, which need not be in the buffer
    /// (client-go: `UpdateFlags`).
    ///
    /// Fails with [`Error::KeyTooLarge`], and with [`Error::TransactionEnded`] once the values
    /// are discarded. The entry and total size limits do not apply, so that flags are never lost.
    ///
    /// It changes nothing once the transaction has ended or is committing. A flush takes the flags
    /// out of the buffer, so in a pipelined transaction, pass them with the write instead.
    pub fn update_flags(&mut self, key: &[u8], ops: &[FlagOp]) -> Result<()> {
        if self.is_closed {
            return self.check_key(key);
        }
        self.write(key, EntryChange::FlagsOnly, ops)
    }

    /// Whether the key is presumed absent (client-go: `HasPresumeKeyNotExists`).
    pub fn presumes_not_exists(&self, key: &[u8]) -> bool {
        self.flags(key).is_some_and(KeyFlags::presumes_not_exists)
    }

    /// Applies `ops` to the flags of a key that has passed [`check_key`](Self::check_key).
    pub(crate) fn set_flags(&mut self, key: &[u8], ops: &[FlagOp]) -> EntryId {
        self.store(key, EntryChange::FlagsOnly, ops)
    }

    /// Checks that a key can have flags. Fails as [`MemBuffer::update_flags`].
    pub(crate) fn check_key(&self, key: &[u8]) -> Result<()> {
        self.check_write(key, &EntryChange::FlagsOnly)
    }

    /// Checks that all writes are within the limits. Fails as [`MemBuffer::put`].
    pub(crate) fn check_writes(&self, writes: &[KeyWrite]) -> Result<()> {
        for (key, value) in writes {
            self.check_write(key, &EntryChange::of(value))?;
        }
        let len = |value: &Option<Value>| value.as_ref().map_or(0, |value| value.len());
        self.check_total(writes.iter().map(|(key, value)| (&**key, len(value))))
    }

    /// As [`check_writes`](Self::check_writes) for the start of a batch, if these writes alone
    /// exceed the total limit. Otherwise the batch's later writes may still free enough of the
    /// buffer.
    pub(crate) fn check_batch_start(&self, writes: &[KeyWrite]) -> Result<()> {
        let bytes = writes.iter().map(write_len).fold(0, usize::saturating_add);
        if bytes > self.total_limit {
            self.check_writes(writes)
        } else {
            Ok(())
        }
    }

    /// Stores all writes, or none after an error. Large values are shared.
    pub(crate) fn write_all(&mut self, writes: &[KeyWrite], ops: &[FlagOp]) -> Result<()> {
        self.check_writes(writes)?;
        for (key, value) in writes {
            self.store(key, EntryChange::of(value), ops);
        }
        Ok(())
    }

    fn write(&mut self, key: &[u8], change: EntryChange<'_>, ops: &[FlagOp]) -> Result<()> {
        self.check_write(key, &change)?;
        let is_write = !matches!(change, EntryChange::FlagsOnly);
        if ops.contains(&FlagOp::DelKeyLocked) {
            self.witnessed.locks = 0;
        }
        if ops.contains(&FlagOp::SetNeedConstraintCheckInPrewrite) {
            self.on_conflict_check(key);
        }
        self.store(key, change, ops);
        if is_write {
            self.check_size(self.size)?;
        }
        Ok(())
    }

    fn store(&mut self, key: &[u8], change: EntryChange<'_>, ops: &[FlagOp]) -> EntryId {
        let in_stage = !self.stages.is_empty();
        self.write_seq += 1;
        self.has_deletions |= matches!(change, EntryChange::Deletion);
        if let Some(emptied) = &mut self.emptied
            && matches!(change, EntryChange::Value(_))
        {
            emptied.remove(key);
        }
        if !in_stage {
            self.dirty = true;
            self.snapshot_seq += 1;
        }

        let id = self.find_or_add(key);
        let slot = self.table.slot_mut(id);
        if slot.is_dead() {
            self.len += 1;
            self.size += slot.key_len();
        }
        let old_flags = slot.flags();
        let (kept_flags, replaced) = match change {
            // A write clears this flag, unless `ops` set it again.
            EntryChange::Value(_) | EntryChange::Deletion => (
                old_flags.without(KeyFlags::NEED_CONSTRAINT_CHECK_IN_PREWRITE),
                slot.head(),
            ),
            EntryChange::FlagsOnly => (old_flags, None),
        };
        let flags = kept_flags.apply(ops);
        slot.set_flags(flags);
        if !flags.persistent().is_empty() {
            self.dirty = true;
        }
        if let Some(at) = replaced {
            self.on_replace(id, at, old_flags);
        } else if flags.contains(KeyFlags::NEWLY_INSERTED) {
            self.on_flagged_as_new(id, old_flags);
        }

        match change {
            EntryChange::Value(value) => self.write_value(id, Some(value)),
            EntryChange::Deletion => self.write_value(id, None),
            EntryChange::FlagsOnly => {}
        }
        id
    }

    /// Checks that the application may change values.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.is_closed {
            return Err(Error::TransactionEnded);
        }
        if self.is_frozen {
            return Err(Self::frozen());
        }
        self.check_values()
    }

    fn check_write(&self, key: &[u8], change: &EntryChange<'_>) -> Result<()> {
        let value_len = match change {
            EntryChange::Value(value)
                if self.refuses_empty_values && value.as_slice().is_empty() =>
            {
                return Err(Error::EmptyValue { key: key.into() });
            }
            EntryChange::Value(value) => Some(value.as_slice().len()),
            EntryChange::Deletion => Some(0),
            EntryChange::FlagsOnly => None,
        };
        match value_len {
            Some(_) => self.check_open()?,
            None => self.check_values()?,
        }

        if key.len() > self.key_limit {
            return Err(Error::KeyTooLarge {
                size: key.len(),
                limit: self.key_limit,
            });
        }
        if let Some(value_len) = value_len {
            let size = key.len() + value_len;
            let too_large = |limit| Error::EntryTooLarge {
                key: key.into(),
                size,
                limit,
            };
            if size > self.entry_limit {
                return Err(too_large(self.entry_limit));
            }
            if value_len > VALUE_SIZE_MAX {
                return Err(too_large(VALUE_SIZE_MAX));
            }
        }

        // Entries and records have 32-bit numbers. Half of the numbers stay in reserve, since all
        // writes of a batch are checked before the first one is stored.
        let used_numbers = self.table.len().max(self.log.end() as usize);
        if used_numbers >= u32::MAX as usize / 2 {
            return Err(Error::TransactionTooLarge {
                size: self.size,
                limit: self.size,
            });
        }
        Ok(())
    }

    /// Fails if the buffer would be too large after writes of these keys and value lengths.
    fn check_total<'k>(
        &self,
        writes: impl Iterator<Item = (&'k [u8], usize)> + Clone,
    ) -> Result<()> {
        let added: usize = writes.clone().map(|(key, len)| key.len() + len).sum();
        if added == 0 || self.size + added <= self.total_limit {
            return Ok(());
        }
        // Of several writes of a key, the last one counts.
        let last_writes = writes.collect::<BTreeMap<_, _>>();
        let mut size = self.size;
        for (key, len) in last_writes {
            let old_size = self.entry(key).map_or(0, |it| key.len() + it.value_len());
            size = size - old_size + key.len() + len;
        }
        self.check_size(size)
    }

    fn check_size(&self, size: usize) -> Result<()> {
        let limit = self.total_limit;
        if size > limit {
            return Err(Error::TransactionTooLarge { size, limit });
        }
        Ok(())
    }

    fn find_or_add(&mut self, key: &[u8]) -> EntryId {
        if let Some(id) = self.last.get(&self.table, key) {
            return id;
        }
        let id = match self.index.locate(&self.table, key) {
            Ok(id) => id,
            Err(position) => {
                let id = self.table.push(key);
                self.index.insert(&self.table, position, id);
                id
            }
        };
        self.last.set(id);
        id
    }

    /// Writes a value, or for `None` a deletion.
    fn write_value(&mut self, id: EntryId, value: Option<ArenaInput<'_>>) {
        let len = value.as_ref().map_or(0, |value| value.as_slice().len());
        let slot = self.table.slot(id);
        let old = slot.head();
        let old_len = old.map_or(0, |at| self.log.len_at(at));
        match (old, value) {
            (Some(at), Some(value)) if len > 0 && len == old_len && at >= self.in_place_from() => {
                self.log.overwrite(at, value);
            }
            (_, value) => {
                let at = self.log.push(slot.head, id, value);
                self.table.slot_mut(id).head = at;
                self.size = self.size - old_len + len;
                match old {
                    None => self.index.on_first_value(&self.table, id),
                    Some(_) if self.log.used() >= self.compact_at => self.compact_if_wasteful(),
                    Some(_) => {}
                }
            }
        }
    }
}

/// The effect of a write on the value of a key.
enum EntryChange<'a> {
    Value(ArenaInput<'a>),
    Deletion,
    FlagsOnly,
}

impl<'a> EntryChange<'a> {
    fn of(value: &'a Option<Value>) -> Self {
        let shared = |value: &'a Value| EntryChange::Value(ArenaInput::Shared(value.as_bytes()));
        value.as_ref().map_or(EntryChange::Deletion, shared)
    }
}
