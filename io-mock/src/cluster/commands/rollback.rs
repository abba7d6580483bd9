//! Cleanup, BatchRollback and PessimisticRollback.

use super::{split_errors, update_max_ts_exact};
use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::key::Key;
use crate::cluster::mvcc::commit_rollback::cleanup;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::{KeyLock, Lock};
use crate::cluster::types::StoreId;
use crate::cluster::write_options::cleanup_context;
use bytes::Bytes;
use tikv_proto::kvrpcpb::{
    BatchRollbackRequest, BatchRollbackResponse, CleanupRequest, CleanupResponse,
    PessimisticRollbackRequest, PessimisticRollbackResponse,
};

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Rolls back one key if its lock has expired or does not exist.
    pub fn kv_cleanup(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: CleanupRequest,
    ) -> CleanupResponse {
        let context = cleanup_context(request.context.clone());
        let start_ts = request.start_version;
        let key = Key::encode(&request.key);
        let result = self.txn_write(now_ms, store, &context, start_ts, |work, _| {
            update_max_ts_exact(work, &context, start_ts)?;
            cleanup(work, &key, request.current_ts, true)?;
            Ok(())
        });
        match result {
            Ok(()) => CleanupResponse::default(),
            // A committed transaction is not an error here.
            Err(CommandError::Key(MvccError::Committed { commit_ts, .. })) => CleanupResponse {
                commit_version: commit_ts,
                ..CleanupResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                CleanupResponse {
                    region_error,
                    error,
                    ..CleanupResponse::default()
                }
            }
        }
    }

    /// Rolls back keys of one region, whether their locks have expired or not.
    pub fn kv_batch_rollback(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: BatchRollbackRequest,
    ) -> BatchRollbackResponse {
        let context = cleanup_context(request.context.clone());
        let result = self.txn_write(now_ms, store, &context, request.start_version, |work, _| {
            for key in &request.keys {
                cleanup(work, &Key::encode(key), 0, false)?;
            }
            Ok(())
        });
        let (region_error, error) = split_errors(result);
        BatchRollbackResponse {
            exec_details_v2: region_error.is_none().then(Box::default),
            region_error,
            error,
        }
    }

    /// Removes a transaction's pessimistic locks from the given keys, or from the whole region.
    pub fn kv_pessimistic_rollback(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: PessimisticRollbackRequest,
    ) -> PessimisticRollbackResponse {
        let context = cleanup_context(request.context.clone());
        let start_ts = request.start_version;
        let goes = |lock: &Lock| {
            lock.start_ts == start_ts
                && lock.is_pessimistic()
                && lock.for_update_ts <= request.for_update_ts
        };
        let result = self.txn_write(now_ms, store, &context, start_ts, |work, _| {
            let keys: Vec<Key> = if request.keys.is_empty() {
                let all = Bytes::new();
                let (locks, _) = work.reader.scan_locks(&all, &all, 0, goes);
                locks.into_iter().map(|(key, _)| key).collect()
            } else {
                request.keys.iter().map(|key| Key::encode(key)).collect()
            };
            for key in keys {
                match work.reader.lock(&key)? {
                    Some(KeyLock::Exclusive(lock)) if goes(&lock) => work.unlock(key, 0, true),
                    Some(KeyLock::Shared(mut shared))
                        if shared.members.get(&start_ts).is_some_and(goes) =>
                    {
                        shared.members.remove(&start_ts);
                        work.changes.put_shared_or_unlock(key, shared, start_ts, 0);
                    }
                    Some(KeyLock::Exclusive(_) | KeyLock::Shared(_)) | None => {}
                }
            }
            Ok(())
        });
        let (region_error, error) = split_errors(result);
        PessimisticRollbackResponse {
            exec_details_v2: region_error.is_none().then(Box::default),
            region_error,
            errors: error.map(|error| *error).into_iter().collect(),
        }
    }
}
