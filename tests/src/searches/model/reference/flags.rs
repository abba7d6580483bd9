//! The flags of the keys in a buffer, and the checks that they ask of lock calls and commits.

use super::*;

/// The state of `SetNeedConstraintCheckInPrewrite`.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Check {
    #[default]
    None,
    /// "The commit fails if another transaction has written the key since this one began."
    Promised,
    /// "A key that was locked before it first got this flag is protected by its lock instead." The
    /// commit need not check a key whose conflict a statement has reported either.
    Optional,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Flags {
    is_presumed: bool,
    was_presumed: bool,
    pub(super) is_new: bool,
    /// `SetNewlyInserted` "has no effect after a deletion without it".
    has_deleted_row: bool,
    /// Whether the key is asserted to exist, or not to exist.
    assertion: Option<bool>,
    check: Check,
    is_shared: bool,
    has_locked_value: bool,
}

impl Flags {
    pub(super) fn presumes_absent(self) -> bool {
        self.is_presumed || self.was_presumed
    }

    fn persistent(self) -> Flags {
        Flags {
            check: self.check,
            is_shared: self.is_shared,
            has_locked_value: self.has_locked_value,
            ..Flags::default()
        }
    }
}

impl Txn {
    pub(super) fn flags(&self, key: Key) -> Flags {
        self.flags.get(&key).copied().unwrap_or_default()
    }

    pub(super) fn check(&self, key: Key) -> Check {
        self.flags(key).check
    }

    /// The last write to a key that no flush has taken.
    pub(super) fn buffered(&self, key: Key) -> Option<Option<Val>> {
        let log = &self.log[self.flushed()..];
        log.iter().rfind(|it| it.0 == key).map(|it| it.1)
    }

    pub(super) fn store(&mut self, key: Key, value: Option<Val>, ops: &[FlagOp]) {
        self.log.push((key, value, self.flags(key)));
        // The check for conflicts: "A write without it ... clears the flag".
        self.flags.entry(key).or_default().check = Check::None;
        self.update_flags(key, ops);
        let flags = self.flags.entry(key).or_default();
        flags.has_deleted_row |= value.is_none() && !flags.is_new;
    }

    pub(super) fn update_flags(&mut self, key: Key, ops: &[FlagOp]) {
        use FlagOp::*;
        let is_locked = self.held(key).is_some();
        let flags = self.flags.entry(key).or_default();
        for op in ops {
            match op {
                SetPresumeKeyNotExists => flags.is_presumed = true,
                DelPresumeKeyNotExists => flags.is_presumed = false,
                SetPreviousPresumeKeyNotExists => flags.was_presumed = true,
                SetNewlyInserted => flags.is_new |= !flags.has_deleted_row,
                SetAssertExist => flags.assertion = Some(true),
                SetAssertNotExist => flags.assertion = Some(false),
                SetAssertUnknown | SetAssertNone => flags.assertion = None,
                SetNeedConstraintCheckInPrewrite if is_locked => flags.check = Check::Optional,
                SetNeedConstraintCheckInPrewrite => flags.check = Check::Promised,
                DelNeedConstraintCheckInPrewrite => flags.check = Check::None,
                SetKeyLocked => _ = self.marks.insert(key),
                DelKeyLocked => _ = self.marks.remove(&key),
                SetKeyLockedInShareMode => flags.is_shared = true,
                SetKeyLockedInExclusiveMode => flags.is_shared = false,
                SetKeyLockedValueExists | SetKeyLockedValueNotExists => {
                    flags.has_locked_value = *op == SetKeyLockedValueExists;
                    flags.check = Check::None;
                }
                // The other flags are for the caller.
                _ => {}
            }
        }
    }

    /// `DelKeyLocked` "releases no pessimistic lock in TiKV: the transaction keeps it, as after a
    /// reset".
    pub(super) fn erase_lock(&mut self, cx: &Choices<'_>, key: Key, ops: &[FlagOp]) {
        if self.mode == Mode::Pessimistic
            && ops.contains(&FlagOp::DelKeyLocked)
            && let Some(lock) = self.locks.get_mut(&key)
        {
            lock.reset(cx);
            // The other flags of the lock stay, and are persistent.
            self.flags.entry(key).or_default().has_locked_value = cx.either();
        }
    }

    /// Undoes all but the first `len` writes. `FlagOp` lists the three effects on the flags.
    pub(super) fn undo_writes(&mut self, cx: &Choices<'_>, len: usize) {
        let undone = self.log.split_off(len);
        for key in KEYS {
            let Some((_, _, earlier)) = undone.iter().find(|it| it.0 == key) else {
                continue;
            };
            let mut flags = self.flags(key);
            let Some(restored) = self.buffered(key) else {
                match flags.persistent() {
                    flags if flags == Flags::default() => self.flags.remove(&key),
                    flags => self.flags.insert(key, flags),
                };
                continue;
            };
            if restored.is_none() {
                flags.is_presumed &= earlier.is_presumed;
                flags.was_presumed &= earlier.was_presumed;
                flags.is_new &= earlier.is_new;
            }
            // The documentation does not say whether a deletion still counts once it is undone.
            flags.has_deleted_row = cx.pick([flags.has_deleted_row, earlier.has_deleted_row]);
            flags.is_presumed |= earlier.is_presumed;
            if earlier.check != Check::None {
                flags.check = earlier.check;
            }
            self.flags.insert(key, flags);
        }
    }

    /// The deletion of a newly inserted key is sent if the insertion was flushed. A client that
    /// does not know which keys it has flushed may send it in any case.
    pub(super) fn replace_flushed_insertions(&mut self, cx: &Choices<'_>) {
        if self.flushes.is_empty() {
            return;
        }
        for key in KEYS {
            let is_flushed = self.held(key).is_some();
            if self.flags(key).is_new && cx.between(is_flushed, true) {
                self.flags.entry(key).or_default().is_new = false;
            }
        }
    }

    pub(super) fn waive_check(&mut self, key: Key) {
        if let Some(flags) = self.flags.get_mut(&key)
            && flags.check == Check::Promised
        {
            flags.check = Check::Optional;
        }
    }

    /// A key without a write is presumed absent until it "is locked". A lock call that fails may
    /// count as that check.
    pub(super) fn end_presumptions(&mut self, cx: &Choices<'_>, is_named: impl Fn(&Key) -> bool) {
        for key in KEYS.into_iter().filter(is_named) {
            if self.flags(key).is_presumed && self.buffered(key).is_none() && cx.either() {
                self.update_flags(key, &[FlagOp::DelPresumeKeyNotExists]);
            }
        }
    }

    /// Whether a key is marked with a shared lock, which only a pessimistic transaction can have.
    pub(super) fn has_shared_mark(&self) -> bool {
        self.marks.iter().any(|key| self.flags(*key).is_shared)
    }
}

impl Model<'_> {
    /// Records the errors that the flags of a key cause in a pessimistic lock call.
    pub(super) fn check_flags_at_lock(&self, cx: &Choices<'_>, t: usize, key: Key) {
        let txn = &self.txns[t];
        if txn.flags(key).presumes_absent() {
            // `LockKeys`: "a key that was inserted through the buffer has a value".
            cx.must(self.locked_value(cx, t, key).is_some(), KeyExists);
        }
        // The lock call may report the conflict that the flag asks for, in place of the commit.
        let (_, has_record) = self.changed(cx, key, txn.start);
        cx.may(txn.check(key) != Check::None && has_record, WriteConflict);
    }

    /// Records the errors that the flags of a key cause in a commit or a flush.
    pub(super) fn check_flags_at_prewrite(&self, cx: &Choices<'_>, t: usize, key: Key) {
        let (txn, flags) = (&self.txns[t], self.txns[t].flags(key));
        if flags == Flags::default() {
            return;
        }
        let (is_sent, flushed) = (txn.sent(key).is_some(), txn.own(key, txn.flushed()));
        let is_stored = match txn.mode {
            Mode::Pessimistic => self.locked_value(cx, t, key).is_some(),
            _ => self.newest(key).is_some(),
        };
        let exists = flushed.map_or(is_stored, |it| it.is_some());
        // `MemBuffer::insert`: "TiKV checks that no later than at prewrite". It ignores a flushed
        // deletion, of which the buffer knows nothing.
        let is_refuted = flags.presumes_absent() && (exists || is_stored);
        cx.refuse(is_refuted, is_sent && exists, KeyExists);
        // Without a write, the presumption is an assertion about a locked key.
        cx.may(is_refuted && !is_sent, AssertionFailed);

        // `Strict` "checks all assertions", and `Fast` at least "those on keys with a pessimistic
        // lock". The check of an insertion takes the place of an assertion.
        let has_level = |level| txn.opts.has(Opt::Assertions { level });
        let is_false = flags
            .assertion
            .is_some_and(|it| it != exists || it != is_stored);
        let is_free = txn.mode == Mode::Pessimistic && txn.held(key).is_some();
        let is_checked = (!has_level(1) || is_free) && flushed.is_none() && !txn.only_checks(key);
        cx.refuse(
            is_false && !has_level(2),
            is_checked && is_sent,
            AssertionFailed,
        );

        if txn.commits_pessimistically() {
            let (is_written, has_record) = self.changed(cx, key, txn.start);
            let is_promised = flags.check == Check::Promised && is_sent;
            let is_unlocked_insert = flags.presumes_absent() && txn.held(key).is_none();
            let is_checked = flags.check != Check::None || is_unlocked_insert;
            // Before TiKV reports a false assertion, it looks for a newer version of an unlocked
            // key. It reports that version as a lost lock.
            cx.may(is_false && has_record && txn.held(key).is_none(), Restart);
            cx.refuse(
                is_checked && has_record,
                is_promised && is_written,
                WriteConflict,
            );
        }
    }
}
