//! Locks in TiKV: those of other transactions, and the lifetime of a transaction's own.
//! `txn::resolver` sends the requests that resolve locks. (client-go: `txnlock`)
//!
//! | file | holds |
//! |---|---|
//! | `status` | the status of a lock holder, and its cache |
//! | `verdict` | the decision about one lock |
//! | `abandoned` | the decision not to wait for a lock that is probably left behind |
//! | `ttl`, `heartbeat` | the TTL of prewrite locks, and its extension |
//! | `broadcast` | the status broadcast of a pipelined transaction |

pub(crate) mod abandoned;
pub(crate) mod broadcast;
pub(crate) mod heartbeat;
mod planted;
pub(crate) mod status;
pub(crate) mod ttl;
pub(crate) mod verdict;

use std::time::Duration;

use tikv_proto::kvrpcpb;

use crate::base::{Error, Key, Locked, Timestamp};

/// A lock, as a server reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxnLock {
    pub(crate) key: Key,
    pub(crate) primary: Key,
    /// The start timestamp of the lock holder.
    pub(crate) txn: Timestamp,
    /// The TTL in milliseconds. With zero, a writer resolves the lock whatever its age.
    pub(crate) ttl_ms: u64,
    /// The number of keys that the transaction locks in this region, as it reported.
    pub(crate) txn_size: u64,
    pub(crate) kind: LockKind,
    pub(crate) op: kvrpcpb::Op,
    pub(crate) use_async_commit: bool,
    /// Whether its transaction is file-based. The store needs the flag to find its locks.
    pub(crate) is_txn_file: bool,
    /// Whether it only stands for the locks of several transactions on one key.
    pub(crate) is_shared: bool,
    /// `None` for a lock of an optimistic transaction.
    pub(crate) for_update_ts: Option<Timestamp>,
    pub(crate) min_commit_ts: Timestamp,
    pub(crate) secondaries: Vec<Key>,
}

/// The kind of a lock, which decides how it is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockKind {
    /// Written by a prewrite: it holds a value, a deletion or a mere lock.
    Prewrite,
    /// Taken before the commit. It never blocks a reader.
    Pessimistic,
}

impl TxnLock {
    /// Converts a reported lock. A shared lock expands to the locks of its members.
    pub(crate) fn expand(info: kvrpcpb::LockInfo) -> Vec<TxnLock> {
        if info.shared_lock_infos.is_empty() {
            return vec![TxnLock::from(info)];
        }
        let key = info.key;
        info.shared_lock_infos
            .into_iter()
            .map(|mut member| {
                if member.key.is_empty() {
                    member.key = key.clone();
                }
                TxnLock::from(member)
            })
            .collect()
    }
}

impl From<kvrpcpb::LockInfo> for TxnLock {
    fn from(info: kvrpcpb::LockInfo) -> Self {
        let kind = match info.lock_type() {
            kvrpcpb::Op::PessimisticLock | kvrpcpb::Op::SharedPessimisticLock => {
                LockKind::Pessimistic
            }
            _ => LockKind::Prewrite,
        };
        TxnLock {
            op: info.lock_type(),
            is_shared: info.lock_type() == kvrpcpb::Op::SharedLock,
            is_txn_file: info.is_txn_file,
            key: info.key.into(),
            primary: info.primary_lock.into(),
            txn: info.lock_version.into(),
            ttl_ms: info.lock_ttl,
            txn_size: info.txn_size,
            kind,
            use_async_commit: info.use_async_commit,
            for_update_ts: (info.lock_for_update_ts != 0).then(|| info.lock_for_update_ts.into()),
            min_commit_ts: info.min_commit_ts.into(),
            secondaries: info.secondaries.into_iter().map(Key::from).collect(),
        }
    }
}

/// The first of some locks, as the cause of a wait.
pub(crate) fn locked(locks: &[TxnLock]) -> Error {
    match locks.first() {
        Some(lock) => Error::Locked(Box::new(Locked {
            key: lock.key.clone(),
            primary: lock.primary.clone(),
            held_by: lock.txn,
            ttl: Duration::from_millis(lock.ttl_ms),
            waited: Duration::ZERO,
            lock_type: lock.op,
            txn_size: lock.txn_size,
            for_update_ts: lock.for_update_ts,
            min_commit_ts: lock.min_commit_ts,
            is_async_commit: lock.use_async_commit,
            is_txn_file: lock.is_txn_file,
        })),
        None => Error::protocol("the response reports a locked key but contains no lock"),
    }
}
