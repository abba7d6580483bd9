//! The state of the stores and of PD as a client sees it, for gauges.

use std::sync::Arc;
use std::time::Duration;

/// A reading of the cluster, taken at connection and after each refresh of the store list. The last
/// reading of a closed client is empty.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClusterState {
    /// The stores that have an address and are not removed.
    pub stores: Vec<StoreState>,
    /// Whether no PD member responds, or PD has no leader.
    pub is_pd_down: bool,
    /// The size of the writes that are queued or in flight, in bytes.
    pub queued_bytes: usize,
    /// The maximum age of a low-resolution timestamp.
    pub low_resolution_interval: Duration,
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
    /// Whether this client has found it slow or busy.
    pub is_slow: bool,
    /// The last slow score that it has reported, from 1 to 100.
    pub slow_score: Option<u8>,
}
