//! What a transaction's buffer becomes on the wire: which operation for which entry, and which
//! key is the primary. (client-go: `twoPhaseCommitter.initKeysAndMutations`)

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_proto::kvrpcpb::{self, Op, prewrite_request::PessimisticAction};

use super::hooks::MutationFilter;
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::base::planted_bug::{Bug, planted};
use crate::base::time::Timestamp;
use crate::txn::buffer::{Assertion, Entry, KeyFlags, MemBuffer};

/// The writes of a transaction in the order of their keys.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Mutations {
    items: Vec<kvrpcpb::Mutation>,
    /// How the prewrite checks each item.
    checks: Vec<PessimisticAction>,
    /// The `for_update_ts` that the pessimistic locks of some items must have.
    locked_at: BTreeMap<usize, Timestamp>,
    /// The first item of which something is asserted that was not so when its key was locked.
    refuted: Option<usize>,
    /// The items that were locked, inserted and deleted. An assertion checks that they do not exist.
    deleted_inserts: Vec<usize>,
    primary: usize,
    /// Bytes of all keys and values.
    size: usize,
}

impl Mutations {
    /// Takes the writes out of a buffer; `None` if there is nothing to commit.
    ///
    /// # Errors
    ///
    /// A key that is locked in share mode is written, or the transaction is not pessimistic, or it has no other locks.
    pub(crate) fn collect(buffer: &MemBuffer, pessimistic: bool) -> Result<Option<Mutations>> {
        Mutations::collect_filtered(buffer, pessimistic, None)
    }

    /// As [`collect`](Self::collect), without what the filter leaves out.
    pub(crate) fn collect_filtered(
        buffer: &MemBuffer,
        pessimistic: bool,
        filter: Option<&MutationFilter>,
    ) -> Result<Option<Mutations>> {
        buffer.check_values()?;
        let mut deleted_inserts = Vec::new();
        let mut items = Vec::with_capacity(buffer.len());
        let mut checks = Vec::with_capacity(buffer.len());
        let (mut size, mut refuted) = (0, None);
        for entry in buffer.iter_with_flags(..) {
            // A write that is left out may have a lock, which has to end all the same.
            let is_written = entry.value().is_some_and(|value| {
                let value = (!entry.is_delete()).then_some(value);
                filter.is_none_or(|is_sent| is_sent(&entry.to_key(), value, entry.flags()))
            });
            let written = is_written.then(|| entry.is_delete());
            let Some(op) = operation(written, entry.flags(), pessimistic) else {
                continue;
            };
            if entry.flags().is_locked_in_share_mode() && !(pessimistic && op == Op::SharedLock) {
                return Err(no_upgrade(&entry.to_key()));
            }
            // TiKV does not check an insertion under a pessimistic lock.
            if pessimistic
                && is_written
                && entry.flags().presumes_not_exists()
                && entry.flags().contains(KeyFlags::LOCKED_VALUE_EXISTS)
            {
                return Err(Error::KeyExists {
                    key: entry.to_key(),
                });
            }
            let value = match op {
                Op::Put | Op::Insert => entry.to_value().unwrap_or_default(),
                _ => Bytes::new(),
            };
            let key = entry.to_key().into_bytes();
            size += key.len() + value.len();
            let is_deleted_insert = op == Op::Lock && entry.flags().presumes_not_exists();
            deleted_inserts.extend(is_deleted_insert.then_some(items.len()));
            let assertion = match is_deleted_insert {
                true => kvrpcpb::Assertion::NotExist,
                false => assertion(entry.flags()),
            };
            // The locks of an optimistic transaction have asked no store.
            if pessimistic && is_refuted(assertion, entry.flags()) {
                refuted.get_or_insert(items.len());
            }
            checks.push(check(op, entry.flags(), pessimistic));
            items.push(kvrpcpb::Mutation {
                op: op.into(),
                key,
                value,
                assertion: assertion.into(),
            });
        }
        if items.is_empty() {
            return Ok(None);
        }
        let primary = items
            .iter()
            .position(|item| !matches!(item.op(), Op::CheckNotExists | Op::SharedLock))
            // With nothing but checks nothing is locked, and any key serves to name the request's.
            .or_else(|| {
                items
                    .iter()
                    .position(|item| item.op() == Op::CheckNotExists)
            })
            .ok_or_else(shared_primary)?;
        Ok(Some(Mutations {
            items,
            checks,
            locked_at: BTreeMap::new(),
            refuted,
            deleted_inserts,
            primary,
            size,
        }))
    }

    /// The pessimistic locks of a buffer, without its writes and assertions; `None` if it has no exclusive lock.
    pub(crate) fn of_locks(buffer: &MemBuffer) -> Option<Mutations> {
        let lock = |entry: Entry<'_>| {
            Some(kvrpcpb::Mutation {
                op: operation(None, entry.flags(), true)?.into(),
                key: entry.to_key().into_bytes(),
                ..Default::default()
            })
        };
        let items: Vec<_> = buffer.iter_with_flags(..).filter_map(lock).collect();
        Some(Mutations {
            checks: vec![PessimisticAction::DoPessimisticCheck; items.len()],
            locked_at: BTreeMap::new(),
            refuted: None,
            deleted_inserts: Vec::new(),
            primary: items.iter().position(|item| item.op() == Op::Lock)?,
            size: items.iter().map(Mutations::weight).sum(),
            items,
        })
    }

    /// The primary of a transaction whose locks are all there.
    pub(crate) fn of_primary(primary: kvrpcpb::Mutation) -> Mutations {
        Mutations {
            size: primary.key.len(),
            items: vec![primary],
            checks: vec![PessimisticAction::SkipPessimisticCheck],
            locked_at: BTreeMap::new(),
            refuted: None,
            deleted_inserts: Vec::new(),
            primary: 0,
        }
    }

    pub(crate) fn items(&self) -> &[kvrpcpb::Mutation] {
        &self.items
    }

    /// What an item adds to the size of its request.
    pub(crate) fn weight(item: &kvrpcpb::Mutation) -> usize {
        item.key.len() + item.value.len()
    }

    /// How the prewrite checks an item: whether its pessimistic lock is still there, or for newer versions.
    pub(crate) fn check(&self, item: usize) -> PessimisticAction {
        self.checks[item]
    }

    /// Whether an item has a pessimistic lock.
    pub(crate) fn is_locked(&self, item: usize) -> bool {
        self.checks[item] == PessimisticAction::DoPessimisticCheck
    }

    /// The `for_update_ts` that the pessimistic lock of an item must have, if any will not do.
    pub(crate) fn locked_at(&self, item: usize) -> Option<Timestamp> {
        self.locked_at.get(&item).copied()
    }

    /// These keys must have pessimistic locks with this `for_update_ts`.
    pub(crate) fn set_locked_at(&mut self, keys: BTreeMap<Key, Timestamp>) {
        for (key, locked_at) in keys {
            if let Some(item) = self.find(&key) {
                self.locked_at.insert(item, locked_at);
            }
        }
    }

    fn find(&self, key: &Key) -> Option<usize> {
        let found = self
            .items
            .binary_search_by(|item| item.key.cmp(key.as_bytes()));
        found.ok()
    }

    /// Makes the key the primary that the pessimistic locks name.
    ///
    /// # Errors
    ///
    /// It is not among the mutations, or is locked in share mode.
    pub(crate) fn set_primary(&mut self, key: &Key) -> Result<()> {
        self.primary = self.find(key).ok_or_else(|| {
            Error::protocol(format!(
                "the primary key {key} is locked but not to be committed"
            ))
        })?;
        match self.items[self.primary].op() {
            Op::SharedLock => Err(shared_primary()),
            _ => Ok(()),
        }
    }

    /// The place of the primary in [`Mutations::items`].
    pub(crate) fn primary(&self) -> usize {
        self.primary
    }

    /// A batch with only the primary.
    pub(crate) fn primary_alone(&self) -> &[usize] {
        std::slice::from_ref(&self.primary)
    }

    pub(crate) fn primary_key(&self) -> Key {
        self.items[self.primary].key.clone().into()
    }

    /// Bytes of all keys and values.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether something is asserted of any key.
    pub(crate) fn has_assertions(&self) -> bool {
        let none = kvrpcpb::Assertion::None;
        self.items.iter().any(|item| item.assertion() != none)
    }

    /// Returns the prewrites' assertion level. May clear the caller's assertions if `wanted` is `Off`.
    /// Insertions are checked at every level.
    pub(crate) fn apply_assertion_level(
        &mut self,
        wanted: kvrpcpb::AssertionLevel,
    ) -> kvrpcpb::AssertionLevel {
        use kvrpcpb::AssertionLevel::{Fast, Off};
        if wanted != Off || self.deleted_inserts.is_empty() {
            return if self.has_assertions() { wanted } else { Off };
        }
        self.refuted = None;
        for (place, item) in self.items.iter_mut().enumerate() {
            if self.deleted_inserts.binary_search(&place).is_err() {
                item.set_assertion(kvrpcpb::Assertion::None);
            }
        }
        Fast
    }

    /// Whether the assertion about this key stands for an insertion.
    pub(crate) fn is_deleted_insert(&self, key: &Key) -> bool {
        self.find(key)
            .is_some_and(|item| self.deleted_inserts.binary_search(&item).is_ok())
    }

    /// What was asserted of a key that its lock has refuted, if anything: the key, and whether it should exist.
    /// (client-go: `checkAssertionByPessimisticLockResults`)
    pub(crate) fn refuted_assertion(&self) -> Option<(Key, bool)> {
        let item = self.items.get(self.refuted?)?;
        let asserted_exists = item.assertion() == kvrpcpb::Assertion::Exist;
        Some((item.key.clone().into(), asserted_exists))
    }

    /// The places of what there is to commit: all but keys whose absence was only to be checked. None if
    /// the primary is such a key.
    pub(crate) fn to_commit(&self) -> Vec<usize> {
        let is_written = |item: &usize| self.items[*item].op() != Op::CheckNotExists;
        let mut items = Vec::with_capacity(self.len());
        if is_written(&self.primary) {
            items.extend((0..self.len()).filter(is_written));
        }
        items
    }

    /// The keys of which a commit writes a version.
    pub(crate) fn keys_to_commit(&self) -> Vec<Key> {
        let keys = self.to_commit().into_iter();
        keys.map(|item| self.items[item].key.clone().into())
            .collect()
    }

    /// The keys that are locked besides the primary.
    pub(crate) fn secondaries(&self) -> Vec<Bytes> {
        let mut others = self.to_commit();
        others.retain(|item| *item != self.primary);
        if planted(Bug::OmitSecondaries) {
            others.pop();
        }
        let keys = others.into_iter().map(|item| self.items[item].key.clone());
        keys.collect()
    }
}

/// The operation for an entry, `None` if it needs none. `written` is `Some(true)` for a deletion,
/// `Some(false)` for a value, `None` if only flags are known of the key.
fn operation(written: Option<bool>, flags: KeyFlags, pessimistic: bool) -> Option<Op> {
    let lock = || {
        flags
            .is_locked()
            .then(|| match flags.is_locked_in_share_mode() {
                true => Op::SharedLock,
                false => Op::Lock,
            })
    };
    match written {
        None if planted(Bug::OmitLockedKeys) => return None,
        Some(false) if planted(Bug::InsertAsPut) => {
            return Some(Op::Put);
        }
        Some(true) if planted(Bug::OmitDeletes) => return None,
        _ => {}
    }
    match written {
        None => lock(),
        Some(false) if flags.presumes_not_exists() => Some(Op::Insert),
        Some(false) => Some(Op::Put),
        // The check alone would take no lock.
        Some(true) if !pessimistic && flags.presumes_not_exists() && flags.is_locked() => lock(),
        Some(true) if !pessimistic && flags.presumes_not_exists() => Some(Op::CheckNotExists),
        Some(true) if flags.contains(KeyFlags::NEWLY_INSERTED) => lock(),
        Some(true) => Some(Op::Del),
    }
}

/// The error for a key that is locked in share mode, and is written or to be locked exclusively.
pub(crate) fn no_upgrade(key: &Key) -> Error {
    Error::invalid_argument(format!(
        "key {key} is locked in share mode, so that a pessimistic transaction can read it but not write it: upgrading \
         a shared lock to an exclusive lock is not supported"
    ))
}

fn shared_primary() -> Error {
    Error::invalid_argument("a key that is locked in share mode cannot be the primary key")
}

/// What a prewrite checks of a key.
fn check(op: Op, flags: KeyFlags, pessimistic: bool) -> PessimisticAction {
    let is_constrained = flags.contains(KeyFlags::NEED_CONSTRAINT_CHECK_IN_PREWRITE);
    match flags.is_locked() {
        _ if !pessimistic => PessimisticAction::SkipPessimisticCheck,
        true if planted(Bug::SkipLockChecks) => PessimisticAction::SkipPessimisticCheck,
        true => PessimisticAction::DoPessimisticCheck,
        // No lock has found out whether the key exists.
        false if is_constrained || op == Op::Insert => PessimisticAction::DoConstraintCheck,
        false => PessimisticAction::SkipPessimisticCheck,
    }
}

fn assertion(flags: KeyFlags) -> kvrpcpb::Assertion {
    match flags.assertion() {
        Assertion::Exists => kvrpcpb::Assertion::Exist,
        Assertion::NotExists => kvrpcpb::Assertion::NotExist,
        Assertion::None | Assertion::Unknown => kvrpcpb::Assertion::None,
    }
}

/// Whether the lock of a key has found that an assertion does not hold.
fn is_refuted(assertion: kvrpcpb::Assertion, flags: KeyFlags) -> bool {
    let exists = flags.contains(KeyFlags::LOCKED_VALUE_EXISTS);
    let is_so = match assertion {
        kvrpcpb::Assertion::Exist => exists,
        kvrpcpb::Assertion::NotExist => !exists,
        kvrpcpb::Assertion::None => true,
    };
    flags.is_locked() && !is_so
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::buffer::FlagOp;

    #[test]
    fn every_kind_of_entry_has_its_operation() {
        let none = KeyFlags::EMPTY;
        let locked = KeyFlags::LOCKED;
        let shared = locked.union(KeyFlags::LOCKED_IN_SHARE_MODE);
        let presumed = KeyFlags::PRESUME_NOT_EXISTS;
        let new = KeyFlags::NEWLY_INSERTED;
        for (written, flags, optimistic, pessimistic) in [
            (None, none, None, None),
            (None, locked, Some(Op::Lock), Some(Op::Lock)),
            (None, shared, Some(Op::SharedLock), Some(Op::SharedLock)),
            (Some(false), none, Some(Op::Put), Some(Op::Put)),
            (Some(false), locked, Some(Op::Put), Some(Op::Put)),
            (Some(false), presumed, Some(Op::Insert), Some(Op::Insert)),
            (Some(true), none, Some(Op::Del), Some(Op::Del)),
            (Some(true), locked, Some(Op::Del), Some(Op::Del)),
            (
                Some(true),
                presumed,
                Some(Op::CheckNotExists),
                Some(Op::Del),
            ),
            (
                Some(true),
                presumed.union(locked),
                Some(Op::Lock),
                Some(Op::Del),
            ),
            (Some(true), new, None, None),
            (
                Some(true),
                new.union(locked),
                Some(Op::Lock),
                Some(Op::Lock),
            ),
        ] {
            assert_eq!(
                operation(written, flags, false),
                optimistic,
                "{written:?} {flags:?}"
            );
            assert_eq!(
                operation(written, flags, true),
                pessimistic,
                "{written:?} {flags:?}"
            );
        }
    }

    #[test]
    fn the_primary_is_the_first_key_that_is_really_locked() {
        let mut buffer = MemBuffer::new();
        assert_eq!(Mutations::collect(&buffer, false), Ok(None));
        buffer
            .delete_with_flags(b"a", &[FlagOp::SetPresumeKeyNotExists])
            .unwrap();
        let only_checks = Mutations::collect(&buffer, false).unwrap().unwrap();
        assert_eq!(
            (only_checks.primary(), only_checks.to_commit()),
            (0, vec![])
        );

        buffer.put(b"b", b"value").unwrap();
        buffer.delete(b"c").unwrap();
        let all = Mutations::collect(&buffer, false).unwrap().unwrap();
        assert_eq!(
            (all.len(), all.size(), all.primary_key()),
            (3, 8, "b".into())
        );
        assert_eq!(all.to_commit(), [1, 2]);
    }

    #[test]
    fn pessimistic_prewrite_request() {
        let mut buffer = MemBuffer::new();
        buffer.put(b"a", b"not locked").unwrap();
        buffer.update_flags(b"b", &[FlagOp::SetKeyLocked]).unwrap();
        buffer
            .put_with_flags(b"c", b"locked", &[FlagOp::SetKeyLocked])
            .unwrap();
        let checks = |pessimistic| {
            let all = Mutations::collect(&buffer, pessimistic).unwrap().unwrap();
            [0, 1, 2].map(|item| all.check(item) == PessimisticAction::DoPessimisticCheck)
        };
        assert_eq!(
            (checks(false), checks(true)),
            ([false; 3], [false, true, true])
        );
        let mut all = Mutations::collect(&buffer, true).unwrap().unwrap();
        assert_eq!(all.set_primary(&"c".into()), Ok(()));
        assert_eq!(all.primary_key(), "c".into());
        assert!(all.set_primary(&"d".into()).is_err());
    }

    #[test]
    fn a_plain_write_beside_a_shared_lock() {
        let mut buffer = MemBuffer::new();
        buffer.put(b"aa", b"123").unwrap();
        buffer
            .update_flags(
                b"s",
                &[FlagOp::SetKeyLocked, FlagOp::SetKeyLockedInShareMode],
            )
            .unwrap();
        let mut mutations = Mutations::collect(&buffer, true).unwrap().unwrap();
        assert_eq!(Mutations::weight(&mutations.items()[0]), 5);
        assert_eq!(mutations.check(0), PessimisticAction::SkipPessimisticCheck);
        for level in [
            kvrpcpb::AssertionLevel::Off,
            kvrpcpb::AssertionLevel::Strict,
        ] {
            assert_eq!(
                mutations.apply_assertion_level(level),
                kvrpcpb::AssertionLevel::Off
            );
        }
        assert_eq!(mutations.set_primary(&"s".into()), Err(shared_primary()));
    }

    #[test]
    fn only_a_deleted_insertion_is_asserted_at_level_off() {
        let mut buffer = MemBuffer::new();
        buffer.insert(b"a", b"1").unwrap();
        buffer
            .delete_with_flags(b"a", &[FlagOp::SetKeyLocked])
            .unwrap();
        buffer.update_flags(b"b", &[FlagOp::SetKeyLocked]).unwrap();
        buffer.insert(b"c", b"1").unwrap();
        let mut mutations = Mutations::collect(&buffer, false).unwrap().unwrap();
        assert_eq!(
            ["a", "b", "c"].map(|key| mutations.is_deleted_insert(&key.into())),
            [true, false, false]
        );
        assert_eq!(
            mutations.apply_assertion_level(kvrpcpb::AssertionLevel::Off),
            kvrpcpb::AssertionLevel::Fast
        );
    }
}
