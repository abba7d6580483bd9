//! CheckTxnStatus, CheckSecondaryLocks, TxnHeartBeat and BroadcastTxnStatus.

use tikv_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
    CheckTxnStatusResponse, ExecDetailsV2, TxnHeartBeatRequest, TxnHeartBeatResponse,
};

use super::update_max_ts_exact;
use crate::cluster::ClusterState;
use crate::cluster::key::Key;
use crate::cluster::mvcc::check_txn_status::{
    SecondaryStatus, Status, StatusQuery, check_secondary, check_txn_status,
};
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::KeyLock;
use crate::cluster::store::LargeTxn;
use crate::cluster::types::StoreId;
use crate::cluster::write_options::cleanup_context;
use tikv_proto::kvrpcpb::{BroadcastTxnStatusRequest, BroadcastTxnStatusResponse};

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Returns the status of a transaction from its primary key. Rolls the transaction back if its
    /// lock has expired.
    pub fn kv_check_txn_status(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: CheckTxnStatusRequest,
    ) -> CheckTxnStatusResponse {
        let context = cleanup_context(request.context.clone());
        let key = Key::encode(&request.primary_key);
        let query = StatusQuery {
            caller_start_ts: request.caller_start_ts,
            current_ts: request.current_ts,
            rollback_if_not_exist: request.rollback_if_not_exist,
            force_sync_commit: request.force_sync_commit,
            resolving_pessimistic: request.resolving_pessimistic_lock,
            verify_is_primary: request.verify_is_primary,
        };
        let others = [request.current_ts, request.caller_start_ts];
        let others = others.into_iter().filter(|&ts| ts != u64::MAX).max();
        let newest = request.lock_ts.max(others.unwrap_or_default());
        let result = self.txn_write(now_ms, store, &context, request.lock_ts, |work, _| {
            update_max_ts_exact(work, &context, newest)?;
            Ok(check_txn_status(work, &key, &query)?)
        });
        let details = Some(Box::<ExecDetailsV2>::default());
        match result {
            Ok(Status::Committed(commit_ts)) => {
                self.cache_committed_txn(now_ms, store, request.lock_ts, commit_ts);
                CheckTxnStatusResponse {
                    commit_version: commit_ts,
                    exec_details_v2: details,
                    ..CheckTxnStatusResponse::default()
                }
            }
            Ok(Status::Open(action, lock)) => CheckTxnStatusResponse {
                lock_ttl: lock.as_ref().map_or(0, |lock| lock.lock_ttl),
                action: action.into(),
                lock_info: lock,
                exec_details_v2: details,
                ..CheckTxnStatusResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                CheckTxnStatusResponse {
                    exec_details_v2: error.is_some().then(Box::default),
                    region_error,
                    error,
                    ..CheckTxnStatusResponse::default()
                }
            }
        }
    }

    /// Returns the locks of an async-commit transaction on secondary keys. If a lock is missing and
    /// the transaction is not committed, rolls it back.
    pub fn kv_check_secondary_locks(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: CheckSecondaryLocksRequest,
    ) -> CheckSecondaryLocksResponse {
        let context = cleanup_context(request.context.clone());
        let start_ts = request.start_version;
        let result = self.txn_write(now_ms, store, &context, start_ts, |work, _| {
            update_max_ts_exact(work, &context, start_ts)?;
            let mut locks = Vec::with_capacity(request.keys.len());
            for key in &request.keys {
                match check_secondary(work, &Key::encode(key))? {
                    SecondaryStatus::Locked(info) => locks.push(info),
                    SecondaryStatus::Committed(commit_ts) => return Ok((Vec::new(), commit_ts)),
                    SecondaryStatus::RolledBack => return Ok((Vec::new(), 0)),
                }
            }
            Ok((locks, 0))
        });
        match result {
            Ok((locks, commit_ts)) => {
                if commit_ts != 0 {
                    self.cache_committed_txn(now_ms, store, start_ts, commit_ts);
                }
                CheckSecondaryLocksResponse {
                    locks,
                    commit_ts,
                    exec_details_v2: Some(Box::default()),
                    ..CheckSecondaryLocksResponse::default()
                }
            }
            Err(failure) => {
                let (region_error, error) = failure.split();
                CheckSecondaryLocksResponse {
                    exec_details_v2: error.is_some().then(Box::default),
                    region_error,
                    error,
                    ..CheckSecondaryLocksResponse::default()
                }
            }
        }
    }

    /// Extends the TTL of a transaction's lock. Never shortens it.
    pub fn kv_txn_heart_beat(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: TxnHeartBeatRequest,
    ) -> TxnHeartBeatResponse {
        let context = cleanup_context(request.context.clone());
        let start_ts = request.start_version;
        let key = Key::encode(&request.primary_lock);
        let result = self.txn_write(now_ms, store, &context, start_ts, |work, _| {
            let mut lock = match work.reader.lock(&key)? {
                Some(KeyLock::Exclusive(lock)) if lock.start_ts == start_ts => lock,
                // A key with shared locks is never a primary.
                Some(KeyLock::Shared(shared)) if shared.members.contains_key(&start_ts) => {
                    return Err(
                        MvccError::PrimaryMismatch(Box::new(shared.info(key.decode()))).into(),
                    );
                }
                Some(KeyLock::Exclusive(_) | KeyLock::Shared(_)) | None => {
                    return Err(MvccError::TxnNotFound {
                        start_ts,
                        key: key.decode(),
                    }
                    .into());
                }
            };
            let mut changed = false;
            if lock.ttl < request.advise_lock_ttl {
                lock.ttl = request.advise_lock_ttl;
                changed = true;
            }
            // Only the heartbeat of a pipelined transaction raises `min_commit_ts`.
            if !lock.async_commit
                && lock.generation > 0
                && lock.min_commit_ts < request.min_commit_ts
            {
                lock.min_commit_ts = request.min_commit_ts;
                changed = true;
            }
            let ttl = lock.ttl;
            if changed {
                work.changes.put_lock(key.clone(), lock);
            }
            Ok(ttl)
        });
        match result {
            Ok(lock_ttl) => TxnHeartBeatResponse {
                lock_ttl,
                exec_details_v2: Some(Box::default()),
                ..TxnHeartBeatResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                TxnHeartBeatResponse {
                    exec_details_v2: error.is_some().then(Box::default),
                    region_error,
                    error,
                    ..TxnHeartBeatResponse::default()
                }
            }
        }
    }

    /// Updates the store's cache of transaction statuses.
    pub fn broadcast_txn_status(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: BroadcastTxnStatusRequest,
    ) -> BroadcastTxnStatusResponse {
        for status in &request.txn_status {
            if status.commit_ts != 0 && !status.rolled_back {
                self.cache_committed_txn(now_ms, store, status.start_ts, status.commit_ts);
            }
            let Some(store) = self.stores.get_mut(&store) else {
                continue;
            };
            if status.rolled_back {
                store.committed.insert_rollback(now_ms, status.start_ts);
            }
            if status.is_completed {
                store.large_txns.remove(&status.start_ts);
            } else {
                let large = LargeTxn {
                    min_commit_ts: status.min_commit_ts.max(status.commit_ts),
                    rolled_back: status.rolled_back,
                    since_ms: now_ms,
                };
                store.note_large(status.start_ts, large);
            }
        }
        BroadcastTxnStatusResponse::default()
    }
}
