//! The effects of faults that are not repaired yet. Plain data, which the other modules of this
//! folder change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::Timestamp;
use tikv_core::driver::{Instant, Reply};
use tikv_proto::metapb;

use crate::address_book::Node;
use crate::check::Violation;
use crate::cluster::region::{RegionId, StoreId};
use crate::cluster::version::ServerVersion;
use crate::sim::client_id::ClientId;
use crate::sim::operations::Waiter;
use crate::sim::rng::SimRng;
use crate::sim::state::stale_reads::ReadOnUnknownLeader;

/// The unrepaired effects of faults.
#[derive(Default)]
pub(crate) struct FaultState {
    /// The latest end of the fault phase, once that has begun.
    pub(crate) phase_end: Instant,
    pub(crate) partitions: BTreeMap<ClientId, AimedPartition>,
    /// Whether GC lets barriers expire in the time that it skips, and removes versions at once.
    pub(crate) is_gc_abrupt: bool,
    /// The start timestamps of the commits whose records an abrupt GC must keep, by their tasks.
    pub(crate) running_commits: BTreeMap<u64, u64>,
    /// Whether the callers of a built-in workload keep futures that they do not poll.
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    pub(crate) has_unpolled_futures: bool,
    /// Until when each store is overloaded.
    pub(crate) busy_until: BTreeMap<StoreId, Instant>,
    /// Until when each disk is full.
    pub(crate) disk_full_until: BTreeMap<StoreId, Instant>,
    /// Stores that no other store can reach.
    pub(crate) isolated_stores: BTreeSet<StoreId>,
    pub(crate) sick_servers: BTreeMap<Node, Sickness>,
    pub(crate) unapplied_splits: BTreeMap<(StoreId, RegionId), UnappliedSplit>,
    /// Addresses that stores have left.
    pub(crate) free_addresses: Vec<String>,
    /// The number of addresses that were made up.
    new_addresses: u64,
    /// The replies that paused clients will get when they resume.
    pub(crate) paused_clients: BTreeMap<ClientId, Vec<BufferedReply>>,
    /// When each client has last resumed.
    pub(crate) resumed: BTreeMap<ClientId, Instant>,
    pub(crate) pd: PdFaults,
    /// The first request that would have crashed a real PD.
    pub(crate) pd_crash: Option<Violation>,
    /// The first and the last timestamp that a workload has got from each client.
    pub(crate) seen_timestamps: BTreeMap<ClientId, RangeInclusive<Timestamp>>,
    /// The id of the keyspace that a fault may disable.
    pub(crate) keyspace_to_disable: Option<u32>,
    /// When its state has last changed.
    pub(crate) keyspace_changed: Option<Instant>,
    /// The start timestamps of the commits that get no result, with the step that is refused.
    pub(crate) refused_steps: BTreeSet<(u64, DecidingStep)>,
    /// Replaces the effect that the seed draws for each of those commits.
    pub(crate) forced_commit_effect: Option<CommitEffect>,
    /// The regions that have acknowledged a write before applying it.
    pub(crate) regions_applying_late: BTreeSet<RegionId>,
    pub(crate) competing_txns: Vec<CompetingTxn>,
    /// Whether competing transactions commit the values that are there already, instead of locks.
    pub(crate) rewrites_values: bool,
    /// Whether competing transactions may write new values.
    pub(crate) competing_writes_allowed: bool,
    /// Whether stalled connections are reset when faults end.
    pub(crate) resets_stalled_links: bool,
    /// The keyspaces of the run, if `Sim::stop_faults` also waits for late messages and resolves
    /// abandoned locks.
    pub(crate) full_recovery: Option<Vec<String>>,
    pub(crate) reads_on_unknown_leaders: Vec<ReadOnUnknownLeader>,
    /// `None` unless the seed has drawn versions.
    pub(crate) upgrade: Option<RollingUpgrade>,
}

/// A partition between a client and some nodes, which has begun at a step of the application.
pub(crate) struct AimedPartition {
    pub(crate) nodes: Vec<Node>,
    pub(crate) until: Instant,
    /// Whether it ends early when a call of the client fails or is dropped.
    pub(crate) ends_at_failure: bool,
}

/// The requests that decide whether a transaction is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DecidingStep {
    Prewrite,
    CommitOfPrimary,
}

/// The effect of [`UndeterminedCommit`](crate::Fault::UndeterminedCommit) on a commit that it hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitEffect {
    Applied,
    NotApplied,
    Unaffected,
}

/// The requests that a server does not serve. A request that hangs does not reach the check of
/// leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(any(test, feature = "workloads")), expect(dead_code))]
pub(crate) enum Sickness {
    /// A store's read pool has stalled. A member of PD only grants timestamps and lists the members.
    ReadsHang,
    /// A store's scheduler has stalled. A member of PD grants no timestamps.
    WritesHang,
    /// The server refuses requests as overloaded.
    Busy,
    /// The server responds only to the pings of HTTP/2.
    OnlyPings,
    /// Requests hang at a store, and its health check reports that as TiKV does.
    HungDisk,
    /// A store can't reach the others, so only health checks and the reads that it serves from its
    /// own data get responses.
    CutOff,
    /// A store does not apply its log, so writes hang, and so do the reads that need a read index.
    AppliesNothing,
    /// A store grants no read index, so the replica reads of its regions hang at all followers.
    NoReadIndex,
}

/// An upgrade of one server after the other.
pub(crate) struct RollingUpgrade {
    /// The versions that all servers get in turn; empty if there is no upgrade.
    pub(crate) targets: Vec<ServerVersion>,
    /// The mean time between two servers.
    pub(crate) pause: Duration,
    /// All PD members come before the stores, as in TiUP. Otherwise the order is random.
    pub(crate) pd_first: bool,
    pub(crate) rng: SimRng,
}

/// A reply and the action that it ends.
pub(crate) type BufferedReply = (Waiter, Reply);

/// A split that a region's new leader has not applied yet.
#[derive(Debug)]
pub(crate) struct UnappliedSplit {
    pub(crate) until: Instant,
    /// The region's version after the split.
    pub(crate) version: u64,
    /// The region before the split; absent for a region that the split created.
    pub(crate) before: Option<metapb::Region>,
}

/// The faults of PD that are active.
#[derive(Default)]
pub(crate) struct PdFaults {
    /// Until when PD refuses some requests.
    pub(crate) busy_until: Instant,
    /// Until when most requests to etcd fail.
    pub(crate) etcd_failing_until: Instant,
    /// Until when etcd is slow, and the time of each request to it.
    pub(crate) slow_etcd: Option<(Instant, Duration)>,
    /// Until when each member is starting.
    pub(crate) not_started_until: BTreeMap<usize, Instant>,
    /// Until when PD's leader has not loaded the cluster.
    pub(crate) starting_until: Instant,
    /// Until when PD may not know who leads `leaderless`.
    pub(crate) leaders_unknown_until: Instant,
    /// Regions whose leader has sent no heartbeat since PD lost the leaders.
    pub(crate) leaderless: BTreeSet<RegionId>,
    /// Whether a member has changed its address. If all did, clients could not find PD any more.
    pub(crate) has_moved: bool,
}

/// A transaction of a client other than the one under test.
pub(crate) struct CompetingTxn {
    pub(crate) protocol: CommitProtocol,
    pub(crate) effect: CompetingEffect,
    pub(crate) start_ts: u64,
    pub(crate) ttl_ms: u64,
    /// The primary first.
    pub(crate) keys: Vec<Bytes>,
    /// The order in which the keys are locked, as indexes into `keys`.
    pub(crate) order: Vec<usize>,
    /// How many keys of `order` are locked.
    pub(crate) locked: usize,
    /// How many of `keys` are committed.
    pub(crate) committed: usize,
    pub(crate) min_commit_ts: u64,
    /// Whether a store has refused async commit or 1PC, so that it commits in two phases.
    pub(crate) falls_back: bool,
    pub(crate) commit_ts: u64,
    /// The commit timestamp, once it is certain.
    pub(crate) decided: Option<u64>,
    /// Whether it has failed and rolls back.
    pub(crate) fails: bool,
    pub(crate) tries: u32,
    pub(crate) is_over: bool,
}

/// The change that a competing transaction makes to its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompetingEffect {
    NewValues,
    /// It writes the values that are there, which only a change feed or a commit timestamp shows.
    SameValues,
    /// It commits locks. Those conflict with writes, but do not block reads.
    Locks,
    /// It prewrites values, which block reads, and rolls them back.
    RolledBack,
}

/// The commit protocol of a competing transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitProtocol {
    TwoPhase,
    AsyncCommit,
    OnePhase,
    Pipelined,
    Pessimistic,
    /// It takes pessimistic locks and never writes.
    LocksOnly,
}

impl FaultState {
    /// Picks an address that another store had, or a new one.
    pub(crate) fn pick_address(&mut self, rng: &mut SimRng) -> String {
        if rng.bool() && !self.free_addresses.is_empty() {
            let index = rng.index(self.free_addresses.len());
            return self.free_addresses.swap_remove(index);
        }
        self.new_addresses += 1;
        format!("127.0.0.2:{}", 20_160 + self.new_addresses)
    }
}
