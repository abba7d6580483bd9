//! Commit.

use tikv_proto::kvrpcpb::{CommitRequest, CommitResponse, CommitRole};

use crate::cluster::ClusterState;
use crate::cluster::key::Key;
use crate::cluster::mvcc::commit_rollback::commit;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::types::StoreId;
use crate::cluster::write_options::cleanup_context;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Commits the keys of one region.
    pub fn kv_commit(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: CommitRequest,
    ) -> CommitResponse {
        let context = cleanup_context(request.context.clone());
        let (start_ts, commit_ts) = (request.start_version, request.commit_version);
        let secondary = request.commit_role() == CommitRole::Secondary;
        let result = self.txn_write(now_ms, store, &context, start_ts, |work, _| {
            if commit_ts <= start_ts {
                return Err(MvccError::invalid_txn_tso(start_ts, commit_ts).into());
            }
            for key in &request.keys {
                commit(work, &Key::encode(key), commit_ts, secondary)?;
            }
            Ok(())
        });
        match result {
            Ok(()) => {
                self.cache_committed_txn(now_ms, store, start_ts, commit_ts);
                CommitResponse {
                    commit_version: commit_ts,
                    exec_details_v2: Some(Box::default()),
                    ..CommitResponse::default()
                }
            }
            Err(failure) => {
                let (region_error, error) = failure.split();
                CommitResponse {
                    exec_details_v2: error.is_some().then(Box::default),
                    region_error,
                    error,
                    ..CommitResponse::default()
                }
            }
        }
    }
}
