//! Starts and stops stores, and returns their health.

use tikv_proto::kvrpcpb::{
    Context, GetHealthFeedbackRequest, GetHealthFeedbackResponse, HealthFeedback,
    StoreSafeTsRequest, StoreSafeTsResponse,
};
use tikv_proto::metapb;

use super::Store;
use crate::cluster::ClusterState;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::types::StoreId;

/// A new store after its first start.
pub(in crate::cluster) fn new_store(version: &str, id: StoreId, now_ms: u64) -> Store {
    let address = format!("127.0.0.1:{}", 20_160 + id);
    let mut store = Store {
        meta: metapb::Store {
            id,
            peer_address: address.clone(),
            status_address: format!("127.0.0.1:{}", 20_180 + id),
            address,
            version: version.to_owned(),
            node_state: metapb::NodeState::Serving.into(),
            ..metapb::Store::default()
        },
        slow_score: 1,
        ..Store::default()
    };
    store.restart(now_ms);
    store
}

impl ClusterState {
    /// Adds an empty store and returns its id.
    pub fn add_store(&mut self, now_ms: u64) -> StoreId {
        let id = self.pd.alloc_id();
        let mut store = new_store(&self.config.store_version, id, now_ms);
        store.meta.version = self.default_reported_version();
        self.stores.insert(id, store);
        id
    }

    /// Whether a store is running.
    pub fn is_up(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|store| store.up)
    }

    /// Stops a store. Its regions keep their leaders until an election, but in-memory pessimistic
    /// locks are lost.
    pub fn stop_store(&mut self, store: StoreId) {
        if let Some(store) = self.stores.get_mut(&store) {
            store.up = false;
        }
        self.cancel_waits_on_store(store);
        self.break_feed_calls(Some(store), "connection reset");
        for id in self.regions.led_by(store) {
            if let Some(region) = self.regions.get_mut(id) {
                region.memory_locks.clear();
            }
        }
    }

    /// Starts a stopped store. Its in-memory state is lost. The regions it leads get a new
    /// term.
    pub fn start_store(&mut self, now_ms: u64, store: StoreId) {
        let Some(stopped) = self.stores.get_mut(&store) else {
            return;
        };
        if stopped.meta.state() == metapb::StoreState::Tombstone {
            return;
        }
        stopped.restart(now_ms);
        for behind in stopped.lagging_peers.values_mut() {
            behind.region.read_index_safe_ts.remove(&store);
            let mut state = behind.region.peer_state(store);
            state.safe_ts_reset = true;
            behind.region.set_peer_state(store, state);
            // A lagging peer does not know its leader after a restart.
            behind.region.leader = None;
        }
        let ids: Vec<_> = self.regions.ids().collect();
        for id in ids {
            if let Some(region) = self.regions.get_mut(id) {
                region.read_index_safe_ts.remove(&store);
            }
        }
        for id in self.regions.led_by(store) {
            self.elect(now_ms, id, store);
        }
        // The followers on this store need a new safe timestamp from their leaders.
        let followed: Vec<_> = self
            .regions
            .iter()
            .filter(|r| r.safe_ts != 0 && r.leader != Some(store))
            .map(|r| r.meta.id)
            .collect();
        for id in followed {
            self.set_peer_state(id, store, |peer| peer.safe_ts_reset = true);
        }
    }

    /// Sets the slow score of a store, from 1 (healthy) to 100.
    pub fn set_slow_score(&mut self, store: StoreId, slow_score: i32) {
        if let Some(store) = self.stores.get_mut(&store) {
            store.slow_score = slow_score.clamp(1, 100);
        }
    }

    /// The checks of TiKV's gRPC service, before the request is handled.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn check_reachable(
        &self,
        store: StoreId,
        context: Option<&Context>,
    ) -> Result<(), GrpcError> {
        if !self.is_up(store) {
            return Err(GrpcError::new(GrpcCode::Unavailable, "connection refused"));
        }
        let cluster_id = context.map_or(0, |context| context.cluster_id);
        if cluster_id != 0 && cluster_id != self.config.cluster_id {
            return Err(GrpcError::new(
                GrpcCode::InvalidArgument,
                "the cluster id of the request does not match the TiKV cluster",
            ));
        }
        Ok(())
    }

    /// Returns health feedback. Each response has a higher sequence number.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn get_health_feedback(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        _request: GetHealthFeedbackRequest,
    ) -> GetHealthFeedbackResponse {
        GetHealthFeedbackResponse {
            health_feedback: self.next_health_feedback(store),
            ..GetHealthFeedbackResponse::default()
        }
    }

    /// The next health feedback of a store.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn next_health_feedback(&mut self, store: StoreId) -> Option<HealthFeedback> {
        let served = self.stores.get_mut(&store)?;
        served.feedback_seq_no += 1;
        Some(HealthFeedback {
            store_id: store,
            feedback_seq_no: served.feedback_seq_no,
            slow_score: served.slow_score,
        })
    }

    /// The lowest safe timestamp of a store's peers in a range; 0 if there is none.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn get_store_safe_ts(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        request: StoreSafeTsRequest,
    ) -> StoreSafeTsResponse {
        let range = request.key_range.unwrap_or_default();
        let safe_ts = self
            .regions
            .iter()
            .filter_map(|region| self.region_as_seen_by(store, region.meta.id))
            .filter(|region| region.peer_of_store(store).is_some() && region.safe_ts_on(store) != 0)
            .filter(|region| {
                let meta = &region.meta;
                (range.end_key.is_empty() || meta.start_key < range.end_key)
                    && (meta.end_key.is_empty() || meta.end_key > range.start_key)
            })
            .map(|region| region.safe_ts_on(store))
            .min()
            .unwrap_or_default();
        StoreSafeTsResponse { safe_ts }
    }
}
