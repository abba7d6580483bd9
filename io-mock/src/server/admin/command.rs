//! The admin commands, their responses and their errors.

use serde::{Deserialize, Serialize};

use super::json_key::JsonKey;
use super::region_error::RegionError;
use super::status::ClusterStatus;
use crate::cluster::store::{CrashKind, CrashPoint, DiskUsage, StoreLoad};
use crate::cluster::types::{RegionId, StoreId};
use crate::cluster::version::ParseVersionError;

/// A command that changes a cluster. In JSON, the name in snake case with the arguments:
/// `{"transfer_leader": {"region": 4, "store": 2}}`.
///
/// Over HTTP, the name is the path, and the body has the arguments. `raw`, `learner`, `load`,
/// `entries`, `blocked` and the arguments of type `Option` may be left out. Values of enums are in
/// snake case, too, such as `"almost_full"`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum AdminCommand {
    /// Returns the members of PD, the stores, regions and keyspaces. Changes nothing.
    Status {},
    /// Splits regions so that one starts at each of these keys.
    Split {
        /// The keys: keys of transactions, unless `raw` is set.
        keys: Vec<JsonKey>,
        /// The keys are raw keys.
        #[serde(default)]
        raw: bool,
    },
    /// Merges a region into its neighbour, which keeps its id.
    Merge {
        /// The region that disappears.
        source: RegionId,
        /// The region that stays.
        target: RegionId,
    },
    /// Makes the peer on a store the leader of a region.
    TransferLeader {
        /// The region.
        region: RegionId,
        /// The store of the new leader.
        store: StoreId,
    },
    /// Leaves a region without a leader until the next election.
    ClearLeader {
        /// The region.
        region: RegionId,
    },
    /// Adds a peer to a region.
    AddPeer {
        /// The region.
        region: RegionId,
        /// The store of the new peer.
        store: StoreId,
        /// The peer is a learner, not a voter.
        #[serde(default)]
        learner: bool,
    },
    /// Removes a peer from a region. The leader cannot be removed.
    RemovePeer {
        /// The region.
        region: RegionId,
        /// The store of the peer.
        store: StoreId,
    },
    /// Adds an empty store.
    AddStore {},
    /// Stops a store: its port closes, and its in-memory state is lost.
    Stop {
        /// The store.
        store: StoreId,
    },
    /// Starts a stopped store.
    Start {
        /// The store.
        store: StoreId,
    },
    /// Stops a store and starts it again.
    Restart {
        /// The store.
        store: StoreId,
    },
    /// Elects leaders on other stores for the regions that a store leads.
    ElectNewLeaders {
        /// The store.
        store: StoreId,
    },
    /// Makes a store stop handling requests. Its connections stay open.
    Pause {
        /// The store.
        store: StoreId,
    },
    /// Makes a paused store handle requests again.
    Resume {
        /// The store.
        store: StoreId,
    },
    /// Delays every request to a store.
    SetLatency {
        /// The store.
        store: StoreId,
        /// The delay; 0 ends it.
        delay_ms: u64,
    },
    /// Drops the responses to the next requests to a store. The requests take effect.
    DropReplies {
        /// The store.
        store: StoreId,
        /// The number of responses; 0 ends it.
        count: u64,
    },
    /// Makes a store respond to the requests of a batch in random order, or in request order.
    ReorderReplies {
        /// The store.
        store: StoreId,
        /// Whether the order is random.
        on: bool,
    },
    /// Sets the disk usage level of a store.
    SetDiskUsage {
        /// The store.
        store: StoreId,
        /// The disk usage level.
        usage: DiskUsage,
    },
    /// Sets the load of a store, which makes it reject requests.
    SetBusy {
        /// The store.
        store: StoreId,
        /// The load, such as `{"scheduler_full": true}`. Absent fields have their defaults: no
        /// load.
        #[serde(default)]
        load: StoreLoad,
    },
    /// Interrupts the next write to a store.
    CrashNextWrite {
        /// The store.
        store: StoreId,
        /// The kind of fault.
        kind: CrashKind,
        /// The point at which the write is interrupted.
        point: CrashPoint,
    },
    /// Returns a region error for the next requests.
    InjectRegionError {
        /// The error.
        error: RegionError,
        /// Only for requests to this store.
        #[serde(default)]
        store: Option<StoreId>,
        /// Only for requests to this region.
        #[serde(default)]
        region: Option<RegionId>,
        /// For how many requests; 0 clears all injected errors.
        count: u32,
    },
    /// Stops the replication to one replica: it keeps its present data and its present view of the
    /// region. A read that needs the leader's confirmation resumes replication, unless `blocked` is
    /// set.
    PauseReplication {
        /// The region.
        region: RegionId,
        /// The store of the replica; not the leader's.
        store: StoreId,
        /// Adds this many log entries without effect to the lag. From 100 entries on, the replica
        /// rejects reads that need them.
        #[serde(default)]
        entries: u64,
        /// Reads that need the missing entries wait until replication is resumed.
        #[serde(default)]
        blocked: bool,
    },
    /// Resumes the replication to the replicas on a store.
    ResumeReplication {
        /// The store.
        store: StoreId,
        /// Only for the replica of this region.
        #[serde(default)]
        region: Option<RegionId>,
    },
    /// Advances the GC safe points, as far as barriers allow. Deletes nothing.
    AdvanceGcSafePoint {
        /// The new safe point, as a timestamp; the present if it is absent.
        #[serde(default)]
        safe_point: Option<u64>,
    },
    /// Runs GC: deletes the versions that are obsolete at the safe points.
    RunGc {},
    /// Moves PD's timestamps forwards.
    JumpTso {
        /// By this much.
        by_ms: u64,
    },
    /// Makes a member of PD the leader.
    SetPdLeader {
        /// The member, counted from 0; PD has no leader if it is absent.
        #[serde(default)]
        member: Option<usize>,
    },
    /// Moves the allocation of timestamps to the TSO microservice, `tsopb.TSO`, at the addresses of
    /// PD, or back to PD.
    SetTsoMicroservice {
        /// Whether the microservice allocates timestamps.
        on: bool,
        /// Its primary server, counted from 0; none if it is absent.
        #[serde(default)]
        primary: Option<usize>,
    },
    /// Makes PD reject requests because of its rate limit.
    RateLimitPd {
        /// The number of requests; 0 ends it.
        count: u32,
    },
    /// Stops a member of PD. If it was the leader, another member becomes the leader.
    StopPd {
        /// The member, counted from 0.
        member: usize,
    },
    /// Starts a stopped member of PD.
    StartPd {
        /// The member, counted from 0.
        member: usize,
    },
    /// Restarts a store with another version. Its regions elect leaders on other stores.
    UpgradeStore {
        /// The store.
        store: StoreId,
        /// A release such as `8.5.7`, or `master`.
        version: String,
    },
    /// Restarts a member of PD with another version. If it was the leader, another member becomes
    /// the leader.
    UpgradePd {
        /// The member, counted from 0.
        member: usize,
        /// A release such as `8.5.7`, or `master`.
        version: String,
    },
    /// Sets the version text that PD lists for a store. The store behaves as before.
    ReportStoreVersion {
        /// The store.
        store: StoreId,
        /// Any text.
        text: String,
    },
}

/// The response to a command. In JSON `"done"`, or its result: `{"regions": [4, 8]}`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AdminResponse {
    /// The command has taken effect.
    Done,
    /// The regions that are new, or have a new leader.
    Regions(Vec<RegionId>),
    /// The new store.
    Store(StoreId),
    /// The safe point after the command.
    SafePoint(u64),
    /// The status of the cluster.
    Status(Box<ClusterStatus>),
}

/// The error of an admin command. Except after [`Failed`](Self::Failed), it has had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// There is no such store.
    #[error("there is no store {0}")]
    NoStore(StoreId),
    /// There is no such region.
    #[error("there is no region {0}")]
    NoRegion(RegionId),
    /// PD has no such member.
    #[error("PD has no member {0}")]
    NoMember(usize),
    /// A key has an odd number of digits, or characters that are not hexadecimal digits.
    #[error("{0:?} is not a key in hexadecimal digits")]
    NoKey(JsonKey),
    /// The state of the cluster does not allow the command.
    #[error("{0}")]
    NotPossible(String),
    /// The operating system reported an error.
    #[error("{0}")]
    Failed(String),
    /// A text is not a server version.
    #[error(transparent)]
    NoVersion(ParseVersionError),
}
