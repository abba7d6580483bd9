//! The state of the stores and of PD as a client sees it, for gauges.

use std::sync::Arc;
use std::time::Duration;

/// A client's reading of the cluster, taken at connection and after each refresh of the store list.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClusterState {
    /// The id of the client, unique on its driver. It may be reused after the last reading.
    pub client: usize,
    /// Whether the client is closed. This is its last reading, and is empty.
    pub is_closed: bool,
    /// The stores that have an address and are not removed.
    pub stores: Vec<StoreReading>,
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
pub struct StoreReading {
    /// The store id.
    pub id: u64,
    /// The address.
    pub address: Arc<str>,
    /// Whether its last health check has failed.
    pub is_unreachable: bool,
    /// Whether this client has found it slow or busy.
    pub is_slow: bool,
    /// The last slow score that it has reported, from 1 to 100.
    pub slow_score: Option<u8>,
}
