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

use crate::call::{PendingCalls, Profile};
use crate::pd::Pd;

pub(crate) use background::{Background, Counted, Running};
pub(crate) use oracle::Oracle;
pub(crate) use region_loader::{Part, Place, Regions};
pub(crate) use resource_control::controller::ResourceGroups;
pub(crate) use safe_timestamps::SafeTimestamps;
pub(crate) use store_monitor::Stores;

/// The parts of a client that all its transactions, snapshots and calls share.
pub(crate) struct Cluster {
    /// The client's options. Background work uses them.
    pub(crate) profile: Arc<Profile>,
    pub(crate) pd: Arc<Pd>,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) safe_timestamps: Arc<SafeTimestamps>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) regions: Arc<Regions>,
    pub(crate) resource_groups: Arc<ResourceGroups>,
    pub(crate) background: Arc<Background>,
    /// The lock requests that are kept open after they have timed out.
    pub(crate) late_requests: PendingCalls,
    /// Whether a store has shown that it keeps the TTLs of raw values.
    pub(crate) keeps_ttls: AtomicBool,
}

impl Cluster {
    /// The cluster of this PD, which knows the client's keyspace already.
    pub(crate) fn new(pd: Arc<Pd>, profile: Arc<Profile>) -> Self {
        let stores = Arc::new(Stores::new(pd.clone(), profile.clone()));
        let safe_timestamps = SafeTimestamps::new(stores.clone(), profile.clone());
        Cluster {
            safe_timestamps: Arc::new(safe_timestamps),
            oracle: Arc::new(Oracle::new(pd.clone())),
            regions: Arc::new(Regions::new(pd.clone(), stores.clone(), profile.clone())),
            resource_groups: Arc::new(ResourceGroups::new(pd.clone(), profile.clone())),
            background: Arc::new(Background::new(&profile.config)),
            late_requests: PendingCalls::default(),
            keeps_ttls: AtomicBool::new(false),
            pd,
            stores,
            profile,
        }
    }
}
