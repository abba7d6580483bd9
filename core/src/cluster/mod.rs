//! What a client knows of its cluster, and how it finds out more.
//!
//! | file | holds |
//! |---|---|
//! | `regions` | which region holds a key |
//! | `stores` | addresses of stores, and whether they respond |
//! | `features` | whether all stores have a feature |
//! | `preflight` | the checks before each request to a store |
//! | `oracle` | timestamps |
//! | `safe_timestamps` | up to which time all replicas are complete |
//! | `resource_groups` | request units, and who waits for them |
//! | `background` | the work that closing waits for, and its limits |
//!
//! Each asks PD when it must, once for all callers that need the same. (client-go: `KVStore`)

mod background;
mod features;
mod oracle;
mod preflight;
mod region_loader;
mod resource_control;
mod safe_timestamps;
mod store_monitor;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::call::{CallOptions, PendingCalls};
use crate::pd::PdClient;

pub(crate) use background::{Background, BackgroundTask, Counted};
pub(crate) use oracle::TimestampSource;
pub(crate) use region_loader::{LookupKey, RangePart, RegionLoader};
pub(crate) use resource_control::controller::ResourceGroups;
pub(crate) use safe_timestamps::SafeTimestamps;
pub(crate) use store_monitor::StoreMonitor;

/// The parts of a client that all its transactions, snapshots and calls share.
pub(crate) struct Cluster {
    /// The client's options. Background work uses them.
    pub(crate) call_options: Arc<CallOptions>,
    pub(crate) pd: Arc<PdClient>,
    pub(crate) oracle: Arc<TimestampSource>,
    pub(crate) safe_timestamps: Arc<SafeTimestamps>,
    pub(crate) stores: Arc<StoreMonitor>,
    pub(crate) regions: Arc<RegionLoader>,
    pub(crate) resource_groups: Arc<ResourceGroups>,
    pub(crate) background: Arc<Background>,
    /// The lock requests that are kept open after they have timed out.
    pub(crate) late_requests: PendingCalls,
    /// Whether a store has shown that it keeps the TTLs of raw values.
    pub(crate) keeps_ttls: AtomicBool,
}

impl Cluster {
    /// The cluster of this PD, which knows the client's keyspace already.
    pub(crate) fn new(pd: Arc<PdClient>, call_options: Arc<CallOptions>) -> Self {
        let stores = Arc::new(StoreMonitor::new(pd.clone(), call_options.clone()));
        let safe_timestamps = SafeTimestamps::new(stores.clone(), call_options.clone());
        Cluster {
            safe_timestamps: Arc::new(safe_timestamps),
            oracle: Arc::new(TimestampSource::new(pd.clone())),
            regions: Arc::new(RegionLoader::new(
                pd.clone(),
                stores.clone(),
                call_options.clone(),
            )),
            resource_groups: Arc::new(ResourceGroups::new(pd.clone(), call_options.clone())),
            background: Arc::new(Background::new(&call_options.config)),
            late_requests: PendingCalls::default(),
            keeps_ttls: AtomicBool::new(false),
            pd,
            stores,
            call_options,
        }
    }
}
