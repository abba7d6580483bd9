//! A TiKV cluster with its PD as one deterministic state machine.
//!
//! [`ClusterState`] holds stores, regions, data and PD. Each request is a function call with the
//! current time as an argument. It returns the response, and its effects are applied when it
//! returns. Only a request that waits for a lock returns later (`lock_wait`). There is no clock, no
//! thread, no randomness, and no map with an unspecified order.
//!
//! Deliberately absent: delivery. The caller decides whether a request arrives, how long that
//! takes, and whether the response is lost. To drop a request, don't call; to lose a response, drop
//! the return value.
//!
//! | subject | where |
//! |---|---|
//! | keys | [`key`], `api_version` |
//! | versions, locks and Percolator's rules for one key | `mvcc` |
//! | transactional requests and the coprocessor | [`commands`] |
//! | raw requests | `raw` |
//! | requests that wait for a lock, and deadlocks | `lock_wait` |
//! | regions: their map, changes, region errors, replica reads | [`region`] |
//! | stores: start and stop, load, disks | [`store`] |
//! | the way of a write: proposed, committed, applied | `propose`, `unapplied_writes`, `apply` |
//! | the service behind change feeds | `change_data` |
//! | faults on demand | [`request_hook`], `inject`, `crash_point`, `region::lagging_peers` |
//! | requests that a correct client never sends | `protocol_violations` |
//! | PD | `pd` |
//! | differences between releases and `master` | [`ServerVersion`](crate::ServerVersion) |
//!
//! Times are milliseconds since the Unix epoch, like the physical part of PD's timestamps.

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod api_version;
mod apply;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod change_data;
pub mod commands;
mod config;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod crash_point;
pub mod error;
mod gc;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod inject;
pub mod key;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod lock_wait;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod mvcc;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod pd;
mod propose;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod protocol_violations;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod raw;
mod read_request;
pub mod region;
pub mod request_hook;
pub mod store;
pub mod types;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod unapplied_writes;
pub(crate) mod version;
mod write_options;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tikv_proto::metapb;

use self::apply::AppliedWrite;
use self::change_data::ChangeData;
pub use self::config::Config;
use self::lock_wait::LockWaits;
use self::lock_wait::wake_up::FinishedWait;
use self::mvcc::engine::Engine;
use self::pd::Pd;
use self::protocol_violations::ProtocolViolation;
use self::region::lagging_peers::PendingReplicaReads;
use self::region::{Region, RegionMap};
use self::request_hook::RequestHooks;
use self::store::Store;
use self::store::versions::StoreVersions;
use self::types::{RegionId, StoreId};
#[doc(inline)]
pub use self::{
    inject::InjectedError, mvcc::max_ts::InvalidMaxTsAction, region::joint_consensus::PeerChange,
};

/// The state of a simulated cluster: its stores, regions, data and PD.
///
/// It checks requests in the same order as TiKV, and returns region errors with the same fields.
/// Tests reach it through [`Cluster::with`](crate::Cluster::with).
///
/// | error or effect | caused by |
/// |---|---|
/// | `server_is_busy`, also with an estimated wait or during a shutdown | `store_mut(id).load` |
/// | `disk_full` | `store_mut(id).disk` |
/// | `not_leader` without a hint | `set_transferring` |
/// | `recovery_in_progress` | `set_force_leader` |
/// | `read_index_not_ready` | `set_splitting`, `prepare_merge` |
/// | `data_is_not_ready` | `set_safe_ts`, `advance_safe_ts` |
/// | `region_not_initialized` | `set_peer_state` |
/// | outdated data, regions and leaders of a replica | `pause_replication`, `resume_replication` |
/// | a replica read that waits | `block_replica_reads` |
/// | a replica read that is rejected because the replica lags too far | `add_log_gap` |
/// | `is_witness` | `set_witness` |
/// | learners, joint consensus | `add_peer`, `enter_joint`, `leave_joint` |
/// | `flashback_in_progress` | `set_flashback` |
/// | `bucket_version_not_match` | `set_buckets` |
/// | no response, or `stale_command`, after a write has started | `crash_next_write_at` |
/// | a commit that is not applied yet | `pause_apply`, `apply_pending_writes` |
/// | a put between the read and the write of a compare-and-swap | the same |
/// | any other region error, for a given number of requests | `inject_region_error` |
///
/// For a coprocessor request, a store checks the region, locks, buckets and load, but does not
/// execute the plan. It returns `unsupported tp` (`UNIMPLEMENTED` for MPP calls), unless
/// [`ClusterBuilder::coprocessor`](crate::ClusterBuilder::coprocessor) sets a plugin.
#[derive(Clone, Debug)]
pub struct ClusterState {
    config: Config,
    stores: BTreeMap<StoreId, Store>,
    store_versions: StoreVersions,
    /// Stores collect garbage by the safe points of keyspaces.
    next_gen: bool,
    regions: RegionMap,
    engine: Engine,
    pd: Pd,
    applied_writes: Vec<AppliedWrite>,
    lock_waits: LockWaits,
    /// Responses of finished waits that have not been taken yet.
    finished: Vec<FinishedWait>,
    injected_errors: Vec<InjectedError>,
    request_hooks: RequestHooks,
    protocol_violations: Vec<ProtocolViolation>,
    /// GC has deleted versions up to here.
    gc_ran_up_to: u64,
    /// Reads that wait for blocked replicas.
    pending_reads: PendingReplicaReads,
    change_data: ChangeData,
}

impl ClusterState {
    /// Creates a cluster with one region over the whole key space. It has a peer on each store and
    /// is led by store 1.
    pub fn new(config: Config, now_ms: u64) -> Self {
        let mut pd = Pd::new(config.cluster_id, config.pd_members);
        let mut stores = BTreeMap::new();
        for _ in 0..config.stores.max(1) {
            let id = pd.alloc_id();
            let store = store::lifecycle::new_store(&config.store_version, id, now_ms);
            stores.insert(id, store);
        }
        let region_id = pd.alloc_id();
        let peers = stores
            .keys()
            .map(|&store_id| metapb::Peer {
                id: pd.alloc_id(),
                store_id,
                ..Default::default()
            })
            .collect();
        let region = Region {
            meta: metapb::Region {
                id: region_id,
                region_epoch: Some(metapb::RegionEpoch {
                    conf_ver: config.stores.max(1),
                    version: 1,
                }),
                peers,
                ..Default::default()
            },
            leader: stores.keys().next().copied(),
            // The term of a bootstrapped region after its first election.
            term: 6,
            max_ts_synced: true,
            ..Region::default()
        };
        pd.heartbeat(&region);
        let mut regions = RegionMap::default();
        regions.insert(region);
        ClusterState {
            config,
            stores,
            store_versions: StoreVersions::default(),
            next_gen: false,
            regions,
            engine: Engine::default(),
            pd,
            applied_writes: Vec::new(),
            lock_waits: LockWaits::default(),
            finished: Vec::new(),
            injected_errors: Vec::new(),
            request_hooks: RequestHooks::default(),
            protocol_violations: Vec::new(),
            gc_ran_up_to: 0,
            pending_reads: PendingReplicaReads::default(),
            change_data: ChangeData::default(),
        }
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The stores' ids.
    pub fn store_ids(&self) -> impl Iterator<Item = StoreId> {
        self.stores.keys().copied()
    }

    /// The store with this id.
    pub fn store(&self, id: StoreId) -> Option<&Store> {
        self.stores.get(&id)
    }

    /// The store with this id, for changes.
    pub fn store_mut(&mut self, id: StoreId) -> Option<&mut Store> {
        self.stores.get_mut(&id)
    }

    /// The current regions. PD may have older information.
    pub fn regions(&self) -> &RegionMap {
        &self.regions
    }

    /// The region with this id.
    pub fn region(&self, id: RegionId) -> Option<&Region> {
        self.regions.get(id)
    }

    /// The data that the leaders have applied.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// All write records applied since the start, in order. Empty unless
    /// [`Config::record_applied_writes`] is set.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn applied_writes(&self) -> &[AppliedWrite] {
        &self.applied_writes
    }

    /// PD.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn pd(&self) -> &Pd {
        &self.pd
    }

    /// PD, mutable.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn pd_mut(&mut self) -> &mut Pd {
        &mut self.pd
    }
}
