//! The client's view of its cluster, and the loads from PD that keep it current.
//!
//! | file | contents |
//! |---|---|
//! | `region_loader` | locating regions, from the cache or from PD |
//! | `region_groups` | grouping keys by region |
//! | `region_listing` | loading the next regions of a scan |
//! | `region_refresh` | reloading all regions of a range |
//! | `region_scan` | the regions of ranges; a page of PD's regions, without gaps |
//! | `replica_search` | reloading the regions that lack a preferred replica |
//! | `store_monitor`, `store_probes` | resolving stores; probing them |
//! | `test_reads` | trivial reads that show whether a replica responds, and which one leads |
//! | `route_checks` | finding the new leaders of a store that gives no useful response |
//! | `check_rate` | the limits of the requests that these checks send to PD |
//! | `causes` | the server or lock that other work waits for, for timeouts |
//! | `periodic` | the periodic requests to PD |
//! | `refresher` | refreshing a cached value while it is in use |
//! | `features` | the check that all stores have a feature |
//! | `preflight` | the checks before each request to a store |
//! | `oracle` | timestamps, and estimates of PD's clock |
//! | `safe_timestamps` | the timestamp up to which all replicas are complete |
//! | `resource_control` | the request units of resource groups |
//! | `lock_waiters` | the transactions that wait for locks, as the stores list them |
//! | `background` | the work that closing waits for, and its limits |
//!
//! Concurrent callers that need the same data share one load. (client-go: `KVStore`)
//!
//! Tests: `cargo test --workspace --lib --test client cluster::`

mod background;
mod causes;
mod check_rate;
mod features;
mod lock_waiters;
mod oracle;
mod periodic;
mod preflight;
mod refresher;
mod region_groups;
mod region_listing;
mod region_loader;
mod region_refresh;
mod region_scan;
mod replica_search;
mod resource_control;
mod route_checks;
mod safe_timestamps;
mod store_monitor;
mod store_probes;
mod test_reads;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::base::Gauge;
use crate::call::CallOptions;
use crate::pd::PdClient;

pub(crate) use background::{Background, BackgroundTask, QueuedWrite};
pub(crate) use causes::OVERDUE;
pub(crate) use check_rate::CHECK_INTERVAL;
pub(crate) use lock_waiters::LockWaiters;
pub(crate) use oracle::{TimestampSource, TxnAge};
use refresher::Refresher;
pub(crate) use region_listing::RegionListing;
pub(crate) use region_loader::{LookupKey, RangePart, RegionLoader};
pub(crate) use resource_control::controller::ResourceGroups;
pub(crate) use route_checks::{RequestedCheck, StalledRoute};
pub(crate) use safe_timestamps::SafeTimestamps;
pub(crate) use store_monitor::{ReadKind, ReadTest, StoreMonitor, connected_store_ids};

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
    pub(crate) lock_waiters: Arc<LockWaiters>,
    pub(crate) background: Arc<Background>,
    /// The lock requests that are kept open after they have timed out.
    pub(crate) late_requests: Gauge,
    /// Whether a store has confirmed that it supports TTLs for raw values.
    pub(crate) supports_ttl: AtomicBool,
    /// Keeps the timestamp and the safe point current while stale reads are in use.
    pub(crate) stale_reads: Arc<Refresher>,
    activity: periodic::Activity,
    route_checks: route_checks::RouteChecks,
    replica_search: replica_search::ReplicaSearch,
}

impl Cluster {
    /// Creates the cluster of `pd`, which must have loaded the client's keyspace.
    pub(crate) fn new(pd: Arc<PdClient>, call_options: Arc<CallOptions>) -> Self {
        let stores = Arc::new(StoreMonitor::new(pd.clone(), call_options.clone()));
        let safe_timestamps = SafeTimestamps::new(pd.clone(), stores.clone(), call_options.clone());
        Cluster {
            safe_timestamps: Arc::new(safe_timestamps),
            oracle: Arc::new(TimestampSource::new(pd.clone(), call_options.clone())),
            regions: Arc::new(RegionLoader::new(
                pd.clone(),
                stores.clone(),
                call_options.clone(),
            )),
            resource_groups: Arc::new(ResourceGroups::new(pd.clone(), call_options.clone())),
            background: Arc::new(Background::new(&call_options.config)),
            lock_waiters: Arc::default(),
            late_requests: Gauge::default(),
            supports_ttl: AtomicBool::new(false),
            stale_reads: Arc::default(),
            activity: periodic::Activity::default(),
            route_checks: route_checks::RouteChecks::default(),
            replica_search: replica_search::ReplicaSearch::default(),
            pd,
            stores,
            call_options,
        }
    }
}
