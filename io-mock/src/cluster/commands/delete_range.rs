//! DeleteRange and UnsafeDestroyRange.

use crate::cluster::ClusterState;
use crate::cluster::api_version::{ApiCheck, KeyMode};
use crate::cluster::error::CommandError;
use crate::cluster::key;
use crate::cluster::propose::pair_size;
use crate::cluster::raw::write::check_deleted_range;
use crate::cluster::types::Access;
use crate::cluster::types::StoreId;
use crate::cluster::write_options::cleanup_context;
use tikv_proto::kvrpcpb::{
    DeleteRangeRequest, DeleteRangeResponse, UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse,
};

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Deletes all versions and locks in a range of the region.
    pub fn kv_delete_range(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: DeleteRangeRequest,
    ) -> DeleteRangeResponse {
        match self.try_delete_range(now_ms, store, &request) {
            Ok(()) => DeleteRangeResponse::default(),
            Err(CommandError::Region(error)) => DeleteRangeResponse {
                region_error: Some(error),
                ..Default::default()
            },
            Err(CommandError::Key(error)) => DeleteRangeResponse {
                error: error.to_key_error().abort,
                ..Default::default()
            },
        }
    }

    fn try_delete_range(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &DeleteRangeRequest,
    ) -> Result<(), CommandError> {
        let context = cleanup_context(request.context.clone());
        // An empty key is a key here, not an open bound.
        let start = key::encode(&request.start_key);
        let end = key::encode(&request.end_key);
        let check = ApiCheck {
            storage: self.config().api_version,
            context: &context,
            command: "delete_range",
            mode: KeyMode::Txn,
        };
        check.range(&start, &end)?;
        self.check_write_load(store, &context)?;
        let region = self.check_region(store, &context, Access::Write)?;
        self.check_proposal(store, &context, region, pair_size(start.len(), end.len()))?;
        check_deleted_range(region, &start, &end)?;
        if request.notify_only {
            return Ok(());
        }
        self.apply_unapplied(now_ms, context.region_id);
        if self.note_proposal(store) {
            return Ok(());
        }
        self.count_log_entry(context.region_id);
        // As in TiKV, in-memory pessimistic locks are not deleted.
        self.engine.delete_range(&start, &end);
        Ok(())
    }

    /// Deletes a range from the whole store, without checking regions. The bounds are keys of
    /// transactions, so raw data of API v1 is only deleted where its keys look like encoded keys.
    pub fn unsafe_destroy_range(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        request: UnsafeDestroyRangeRequest,
    ) -> UnsafeDestroyRangeResponse {
        if let Err(error) = self.check_gc_load(store) {
            return UnsafeDestroyRangeResponse {
                region_error: Some(error),
                ..UnsafeDestroyRangeResponse::default()
            };
        }
        if request.start_key.is_empty() || request.end_key.is_empty() {
            return UnsafeDestroyRangeResponse {
                error: "a real TiKV would panic: unsafe destroy range without both ends".to_owned(),
                ..UnsafeDestroyRangeResponse::default()
            };
        }
        let start = key::encode(&request.start_key);
        let end = key::encode(&request.end_key);
        // This goes past the log, so lagging peers lose the data as well.
        self.engine.delete_range(&start, &end);
        let peers = self
            .stores
            .values_mut()
            .flat_map(|it| it.lagging_peers.values_mut());
        peers.for_each(|peer| peer.data.delete_range(&start, &end));
        UnsafeDestroyRangeResponse::default()
    }
}
