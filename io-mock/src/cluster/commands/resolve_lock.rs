//! ResolveLock: commits or rolls back the locks of finished transactions.

use super::split_errors;
use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::key::Key;
use crate::cluster::mvcc::commit_rollback::{cleanup, commit};
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::{KeyLock, Lock};
use crate::cluster::mvcc::write_batch::TxnContext;
use crate::cluster::types::StoreId;
use crate::cluster::write_options::high_priority_context;
use bytes::Bytes;
use std::collections::BTreeMap;
use tikv_proto::kvrpcpb::{ResolveLockRequest, ResolveLockResponse};

/// Number of locks that one log entry resolves.
pub(in crate::cluster) const RESOLVED_AT_ONCE: usize = 256;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Commits or rolls back transactions, on the given keys or on all stored locks of the region.
    pub fn kv_resolve_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: ResolveLockRequest,
    ) -> ResolveLockResponse {
        let result = if request.keys.is_empty() {
            self.resolve_region(now_ms, store, &request)
        } else {
            self.resolve_keys(now_ms, store, &request)
        };
        let (region_error, error) = split_errors(result);
        ResolveLockResponse {
            exec_details_v2: region_error.is_none().then(Box::default),
            region_error,
            error,
        }
    }

    fn resolve_keys(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &ResolveLockRequest,
    ) -> Result<(), CommandError> {
        let context = high_priority_context(request.context.clone());
        let (start_ts, commit_ts) = (request.start_version, request.commit_version);
        if start_ts == 0 {
            return Err(MvccError::would_panic("keys to resolve without a transaction").into());
        }
        self.txn_write(now_ms, store, &context, start_ts, |work, _| {
            for key in &request.keys {
                let key = Key::encode(key);
                if commit_ts == 0 {
                    cleanup(work, &key, 0, false)?;
                } else {
                    commit(work, &key, commit_ts, false)?;
                }
            }
            Ok(())
        })?;
        if commit_ts != 0 {
            self.cache_committed_txn(now_ms, store, start_ts, commit_ts);
        }
        Ok(())
    }

    fn resolve_region(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &ResolveLockRequest,
    ) -> Result<(), CommandError> {
        let context = high_priority_context(request.context.clone());
        let fates: BTreeMap<u64, u64> = if request.start_version > 0 {
            [(request.start_version, request.commit_version)].into()
        } else {
            request
                .txn_infos
                .iter()
                .map(|info| (info.txn, info.status))
                .collect()
        };
        let mut from = Bytes::new();
        loop {
            let (committed, next) = self.txn_write(now_ms, store, &context, 0, |work, _| {
                resolve_batch(work, &fates, &from)
            })?;
            for (start_ts, commit_ts) in committed {
                self.cache_committed_txn(now_ms, store, start_ts, commit_ts);
            }
            match next {
                // Dropped changes leave the locks in place, so the loop would not end.
                Some(next) if !self.drops_proposals(store) => from = next,
                Some(_) | None => return Ok(()),
            }
        }
    }
}

/// Committed transactions with their commit versions.
type Committed = Vec<(u64, u64)>;

/// Resolves some locks, starting at an encoded key. Returns the committed transactions, and the key
/// to continue at.
fn resolve_batch(
    work: &mut TxnContext<'_>,
    fates: &BTreeMap<u64, u64>,
    from: &Bytes,
) -> Result<(Committed, Option<Bytes>), CommandError> {
    let wanted = |lock: &Lock| fates.contains_key(&lock.start_ts);
    let open = Bytes::new();
    let (locks, more) = work
        .reader
        .scan_stored_locks(from, &open, RESOLVED_AT_ONCE, wanted);
    // Not all shared locks of the last key may be included, so the next batch starts at the same
    // key, but only once.
    let next = locks.last().map(|(key, _)| {
        let mut next = key.encoded().to_vec();
        if *from == next {
            next.push(0);
        }
        Bytes::from(next)
    });
    let mut committed = Vec::new();
    for (key, lock) in locks {
        let members: Vec<Lock> = match lock {
            KeyLock::Exclusive(lock) => vec![lock],
            KeyLock::Shared(shared) => shared.listed_members().cloned().collect(),
        };
        for lock in members {
            let Some(&commit_ts) = fates.get(&lock.start_ts) else {
                continue;
            };
            if resolve_one(work, &key, &lock, commit_ts)? {
                committed.push((lock.start_ts, commit_ts));
            }
        }
    }
    Ok((committed, next.filter(|_| more)))
}

/// Resolves one lock. Returns `true` if its transaction is committed.
fn resolve_one(
    work: &mut TxnContext<'_>,
    key: &Key,
    lock: &Lock,
    commit_ts: u64,
) -> Result<bool, MvccError> {
    work.start_ts = lock.start_ts;
    if commit_ts == 0 {
        cleanup(work, key, 0, false)?;
        return Ok(false);
    }
    if commit_ts <= lock.start_ts {
        return Err(MvccError::invalid_txn_tso(lock.start_ts, commit_ts));
    }
    match commit(work, key, commit_ts, false) {
        Ok(()) => Ok(true),
        // A late pessimistic lock that the transaction did not need.
        Err(MvccError::TxnLockNotFound { .. }) if lock.is_pessimistic() => Ok(false),
        Err(error) => Err(error),
    }
}
