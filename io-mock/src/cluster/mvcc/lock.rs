//! Locks, and when they block a read.
//!
//! A key has one exclusive lock, or several shared locks.

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_proto::kvrpcpb::{self, IsolationLevel, LockInfo};

use super::shared_order::listed;
use super::write_record::LastChange;

/// The kind of change that a lock prepares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Writes a value.
    Put,
    /// Deletes the value.
    Delete,
    /// Changes no data.
    Lock,
    /// A pessimistic lock, without a change yet.
    Pessimistic,
}

impl LockKind {
    fn op(self) -> kvrpcpb::Op {
        match self {
            LockKind::Put => kvrpcpb::Op::Put,
            LockKind::Delete => kvrpcpb::Op::Del,
            LockKind::Lock => kvrpcpb::Op::Lock,
            LockKind::Pessimistic => kvrpcpb::Op::PessimisticLock,
        }
    }
}

/// One transaction's lock on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The kind of change.
    pub kind: LockKind,
    /// User key of the transaction's primary.
    pub primary: Bytes,
    /// The transaction.
    pub start_ts: u64,
    /// Milliseconds from the physical part of `start_ts` until the lock expires.
    pub ttl: u64,
    /// A value of at most 255 bytes.
    pub short_value: Option<Bytes>,
    /// Non-zero for every lock of a pessimistic transaction.
    pub for_update_ts: u64,
    /// Number of keys in the transaction, according to the client.
    pub txn_size: u64,
    /// The lowest possible commit version. 0 means that readers cannot push it.
    pub min_commit_ts: u64,
    /// The transaction uses async commit.
    pub async_commit: bool,
    /// The transaction uses 1PC. Only set in the in-memory lock table, so that reads at the maximum
    /// version are blocked too.
    pub one_pc: bool,
    /// User keys of the secondaries. Only on the primary of an async-commit transaction.
    pub secondaries: Vec<Bytes>,
    /// Protected rollbacks that a calculated commit version could collide with.
    pub rollback_ts: Vec<u64>,
    /// Copied to the write record.
    pub txn_source: u64,
    /// Acquired although the key had a newer version than the request's `for_update_ts`.
    pub locked_with_conflict: bool,
    /// The generation of a pipelined transaction that wrote the lock; 0 for other transactions.
    pub generation: u64,
    /// The newest put or delete of the key. Only for locks that change no data.
    pub last_change: LastChange,
}

impl Lock {
    /// A lock with the required fields.
    pub fn new(kind: LockKind, primary: Bytes, start_ts: u64, ttl: u64) -> Self {
        Lock {
            kind,
            primary,
            start_ts,
            ttl,
            short_value: None,
            for_update_ts: 0,
            txn_size: 0,
            min_commit_ts: 0,
            async_commit: false,
            one_pc: false,
            secondaries: Vec::new(),
            rollback_ts: Vec::new(),
            txn_source: 0,
            locked_with_conflict: false,
            generation: 0,
            last_change: LastChange::Unknown,
        }
    }

    /// Whether it is a pessimistic lock.
    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Whether the TTL has passed at `current_ts`. Wrapping add, as in TiKV: a TTL near `u64::MAX`
    /// overflows and counts as expired.
    pub fn is_expired(&self, current_ts: u64) -> bool {
        physical(self.start_ts).wrapping_add(self.ttl) < physical(current_ts)
    }

    /// The lock as responses contain it.
    pub fn info(&self, user_key: Bytes) -> LockInfo {
        LockInfo {
            primary_lock: self.primary.clone(),
            lock_version: self.start_ts,
            key: user_key,
            lock_ttl: self.ttl,
            txn_size: self.txn_size,
            lock_type: self.kind.op().into(),
            lock_for_update_ts: self.for_update_ts,
            use_async_commit: self.async_commit,
            min_commit_ts: self.min_commit_ts,
            secondaries: self.secondaries.clone(),
            ..LockInfo::default()
        }
    }
}

/// The parameters of a read that decide whether a lock blocks it.
#[derive(Clone, Copy, Debug)]
pub struct LockCheck<'a> {
    /// The version read.
    pub ts: u64,
    /// The isolation level.
    pub isolation: IsolationLevel,
    /// Locks of these transactions do not block the read.
    pub bypass: &'a [u64],
    /// These transactions are committed at or below the version read.
    pub access: &'a [u64],
    /// A follower serves the read.
    pub replica: bool,
}

/// The shared locks of a key. Each member is a pessimistic lock, or a lock that changes no data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedLocks {
    /// Closed to new members, because an exclusive request waits.
    pub shrink_only: bool,
    /// By start version.
    pub members: BTreeMap<u64, Lock>,
    /// The start versions in the order of the stored data.
    pub written: Vec<u64>,
}

impl SharedLocks {
    /// The start versions in the order in which TiKV returns them.
    pub fn listed(&self) -> Vec<u64> {
        let joined = self.members.keys().copied();
        let joined: Vec<u64> = joined.filter(|ts| !self.written.contains(ts)).collect();
        let mut listed = listed(&self.written, &joined);
        listed.retain(|start_ts| self.members.contains_key(start_ts));
        listed
    }

    /// The members in the same order.
    pub fn listed_members(&self) -> impl Iterator<Item = &Lock> {
        let listed = self.listed().into_iter();
        listed.filter_map(|start_ts| self.members.get(&start_ts))
    }

    /// The lock as responses contain it: one entry with a list of all members.
    pub fn info(&self, user_key: Bytes) -> LockInfo {
        LockInfo {
            shared_lock_infos: self
                .listed_members()
                .map(|m| m.info(user_key.clone()))
                .collect(),
            lock_type: kvrpcpb::Op::SharedLock.into(),
            key: user_key,
            ..LockInfo::default()
        }
    }
}

/// The lock column family's entry of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLock {
    /// One transaction's lock.
    Exclusive(Lock),
    /// Several transactions' locks.
    Shared(SharedLocks),
}

impl KeyLock {
    /// The lock as responses contain it.
    pub fn info(&self, user_key: Bytes) -> LockInfo {
        match self {
            KeyLock::Exclusive(lock) => lock.info(user_key),
            KeyLock::Shared(shared) => shared.info(user_key),
        }
    }

    /// The exclusive lock, if it is one.
    pub fn exclusive(self) -> Option<Lock> {
        match self {
            KeyLock::Exclusive(lock) => Some(lock),
            KeyLock::Shared(_) => None,
        }
    }
}

/// The physical part of a timestamp, in milliseconds.
pub fn physical(ts: u64) -> u64 {
    ts >> 18
}
