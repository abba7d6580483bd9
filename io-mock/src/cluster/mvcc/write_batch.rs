//! The changes of a command, collected before any of them is applied.
//!
//! A command reads the state before its own changes. The exception are shared locks, of which one
//! command may remove several members: [`WriteBatch::pending_lock`].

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
    /// The changes.
    pub list: Vec<Modify>,
    /// Removed locks.
    pub released: Vec<ReleasedLock>,
    /// Locks with a calculated commit version. They are published in memory until the changes are
    /// applied.
    pub published: Vec<(Key, Lock)>,
    /// Store pessimistic locks, even if the leader could keep them in memory.
    pub stores_locks: bool,
}

impl WriteBatch {
    /// The lock of a key after the previous changes of this command. `None` if they did not change
    /// it, `Some(None)` if they removed it.
    pub fn pending_lock(&self, key: &Key) -> Option<Option<KeyLock>> {
        self.list.iter().rev().find_map(|change| match change {
            Modify::PutLock(k, lock) if k == key => Some(Some(lock.clone())),
            Modify::PutPessimisticLock(k, lock) if k == key => {
                Some(Some(KeyLock::Exclusive(lock.clone())))
            }
            Modify::DeleteLock(k) if k == key => Some(None),
            _ => None,
        })
    }

    /// Sets an exclusive lock.
    pub fn put_lock(&mut self, key: Key, lock: Lock) {
        self.list
            .push(Modify::PutLock(key, KeyLock::Exclusive(lock)));
    }

    /// Sets the shared locks of a key.
    pub fn put_shared(&mut self, key: Key, mut shared: SharedLocks) {
        shared.written = shared.listed();
        self.list
            .push(Modify::PutLock(key, KeyLock::Shared(shared)));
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
        self.list.push(Modify::PutPessimisticLock(key, lock));
    }

    /// Removes the lock of a key.
    pub fn unlock(&mut self, key: Key, start_ts: u64, commit_ts: u64, pessimistic: bool) {
        self.released.push(ReleasedLock {
            key: key.clone(),
            start_ts,
            commit_ts,
            pessimistic,
        });
        self.list.push(Modify::DeleteLock(key));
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
