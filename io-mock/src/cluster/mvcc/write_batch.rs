//! The changes of a command, collected before any of them is applied.
//!
//! A command reads the state before its own changes. The exception are shared locks, of which one
//! command may remove several members: [`WriteBatch::pending_lock`].

use std::collections::BTreeMap;

use bytes::Bytes;

use super::engine::Modify;
use super::error::MvccError;
use super::lock::{KeyLock, Lock, SharedLocks};
use super::max_ts::MaxTs;
use super::reader::Reader;
use super::write_record::WriteRecord;
use crate::cluster::key::Key;

/// A lock that a command has removed. Its waiters wake up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleasedLock {
    /// The key.
    pub key: Key,
    /// The transaction that held it.
    pub start_ts: u64,
    /// The commit version; 0 if it was rolled back.
    pub commit_ts: u64,
    /// Whether it was the lock of a pessimistic transaction.
    pub pessimistic: bool,
}

/// Changes in order. A later change of the same entry wins.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// The changes. Add to them only with the methods, which keep the index of locks.
    pub list: Vec<Modify>,
    /// Removed locks.
    pub released: Vec<ReleasedLock>,
    /// Locks with a calculated commit version. They are published in memory until the changes are
    /// applied.
    pub published: Vec<(Key, Lock)>,
    /// Store pessimistic locks, even if the leader could keep them in memory.
    pub stores_locks: bool,
    /// The position in `list` of the last change of each lock. A command looks up each of its keys.
    last_lock_changes: BTreeMap<Key, usize>,
}

impl WriteBatch {
    /// The lock of a key after the previous changes of this command. `None` if they did not change
    /// it, `Some(None)` if they removed it.
    pub fn pending_lock(&self, key: &Key) -> Option<Option<KeyLock>> {
        match &self.list[*self.last_lock_changes.get(key)?] {
            Modify::PutLock(_, lock) => Some(Some(lock.clone())),
            Modify::PutPessimisticLock(_, lock) => Some(Some(KeyLock::Exclusive(lock.clone()))),
            Modify::DeleteLock(_) => Some(None),
            Modify::PutWrite(..)
            | Modify::DeleteWrite(..)
            | Modify::PutValue(..)
            | Modify::DeleteValue(..) => unreachable!("only changes of locks are in the index"),
        }
    }

    fn push_lock_change(&mut self, key: Key, change: Modify) {
        self.last_lock_changes.insert(key, self.list.len());
        self.list.push(change);
    }

    /// Sets an exclusive lock.
    pub fn put_lock(&mut self, key: Key, lock: Lock) {
        self.push_lock_change(key.clone(), Modify::PutLock(key, KeyLock::Exclusive(lock)));
    }

    /// Sets the shared locks of a key.
    pub fn put_shared(&mut self, key: Key, mut shared: SharedLocks) {
        shared.written = shared.listed();
        self.push_lock_change(key.clone(), Modify::PutLock(key, KeyLock::Shared(shared)));
    }

    /// Sets the remaining members of a shared lock, or removes the lock if there are none.
    pub fn put_shared_or_unlock(
        &mut self,
        key: Key,
        shared: SharedLocks,
        start_ts: u64,
        commit_ts: u64,
    ) {
        if shared.members.is_empty() {
            self.unlock(key, start_ts, commit_ts, true);
        } else {
            self.put_shared(key, shared);
        }
    }

    /// Sets a pessimistic lock.
    pub fn put_pessimistic(&mut self, key: Key, lock: Lock) {
        self.push_lock_change(key.clone(), Modify::PutPessimisticLock(key, lock));
    }

    /// Removes the lock of a key.
    pub fn unlock(&mut self, key: Key, start_ts: u64, commit_ts: u64, pessimistic: bool) {
        self.released.push(ReleasedLock {
            key: key.clone(),
            start_ts,
            commit_ts,
            pessimistic,
        });
        self.push_lock_change(key.clone(), Modify::DeleteLock(key));
    }

    /// Sets a write record.
    pub fn put_write(&mut self, key: Key, commit_ts: u64, write: WriteRecord) {
        self.list.push(Modify::PutWrite(key, commit_ts, write));
    }

    /// Removes a write record.
    pub fn delete_write(&mut self, key: Key, commit_ts: u64) {
        self.list.push(Modify::DeleteWrite(key, commit_ts));
    }

    /// Sets a long value.
    pub fn put_value(&mut self, key: Key, start_ts: u64, value: Bytes) {
        self.list.push(Modify::PutValue(key, start_ts, value));
    }

    /// Removes a long value.
    pub fn delete_value(&mut self, key: Key, start_ts: u64) {
        self.list.push(Modify::DeleteValue(key, start_ts));
    }

    /// Removes all changes.
    pub fn clear(&mut self) {
        self.list.clear();
        self.last_lock_changes.clear();
        self.released.clear();
        self.published.clear();
        self.stores_locks = false;
    }
}

/// The context of a command for one transaction.
#[derive(Debug)]
pub struct TxnContext<'a> {
    /// The state before the command.
    pub reader: Reader<'a>,
    /// The transaction.
    pub start_ts: u64,
    /// The changes so far.
    pub changes: WriteBatch,
    /// The store's `max_ts`.
    pub max_ts: &'a mut MaxTs,
}

impl TxnContext<'_> {
    /// The lock of a key, including the changes of this command.
    pub fn current_lock(&self, key: &Key) -> Result<Option<KeyLock>, MvccError> {
        match self.changes.pending_lock(key) {
            Some(lock) => Ok(lock),
            None => self.reader.lock(key),
        }
    }

    /// Removes this transaction's lock on a key.
    pub fn unlock(&mut self, key: Key, commit_ts: u64, pessimistic: bool) {
        self.changes
            .unlock(key, self.start_ts, commit_ts, pessimistic);
    }
}
