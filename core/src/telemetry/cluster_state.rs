//! The state of the stores and of PD as a client sees it, for gauges.

use std::sync::Arc;

/// A reading of the cluster, taken at connection and after each refresh of the store list. The last
/// reading of a closed client is empty.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClusterState {
    /// The stores that have an address and are not removed.
    pub stores: Vec<StoreState>,
    /// Whether no PD member responds, or PD has no leader.
    pub is_pd_down: bool,
}

/// A store in a [`ClusterState`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoreState {
    /// The store id.
    pub id: u64,
    /// The address.
    pub address: Arc<str>,
    /// Whether its last health check has failed.
    pub is_down: bool,
}
