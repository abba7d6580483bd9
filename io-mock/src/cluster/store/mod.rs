//! The state of one store. A restart only keeps its metadata, the disk usage and lagging peers.

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod busy;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod lifecycle;
mod old_protocol;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod txn_status_cache;
pub(super) mod versions;

use std::collections::BTreeMap;

use tikv_proto::metapb;

use self::txn_status_cache::TxnStatusCache;
use super::key::Key;
use super::mvcc::lock::Lock;
use super::mvcc::max_ts::MaxTs;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub use super::region::lagging_peers::LaggingPeer;
pub use super::types::DiskUsage;
use super::types::RegionId;

/// The state of a store.
#[derive(Clone, Debug, Default)]
pub struct Store {
    /// The metadata, as PD returns it.
    pub meta: metapb::Store,
    /// Whether the store is running.
    pub up: bool,
    /// Its `max_ts`.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub max_ts: MaxTs,
    /// TiKV's in-memory lock table: locks of async-commit and 1PC prewrites that have not been
    /// applied.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub memory_locks: BTreeMap<Key, Lock>,
    /// Transactions that have finished recently.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub committed: TxnStatusCache,
    /// The status of large transactions that are still running.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub large_txns: BTreeMap<u64, LargeTxn>,
    /// The slow score, from 1 (healthy) to 100.
    pub slow_score: i32,
    /// The sequence number of the last health feedback.
    pub feedback_seq_no: u64,
    /// The simulated load.
    pub load: StoreLoad,
    /// The fault that interrupts the next write, and its crash point.
    pub crash_next_write: Option<(CrashKind, CrashPoint)>,
    /// The write that is being ended.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub ending: Option<CrashInProgress>,
    /// The disk usage.
    pub disk: DiskUsage,
    /// Peers that do not apply new log entries, by region.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub lagging_peers: BTreeMap<RegionId, LaggingPeer>,
}

/// The status of a large transaction, from BroadcastTxnStatus.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub struct LargeTxn {
    /// Its commit version will not be lower.
    pub min_commit_ts: u64,
    /// It has been rolled back.
    pub rolled_back: bool,
    /// When the status arrived.
    pub since_ms: u64,
}

/// How long a store keeps the status of a large transaction.
const LARGE_KEPT_MS: u64 = 30_000;

impl Store {
    /// Resets the in-memory state, as a restart does. Sequence numbers of health feedback continue
    /// with the present time, so they still rise.
    pub fn restart(&mut self, now_ms: u64) {
        self.up = true;
        self.meta.last_heartbeat = 0;
        self.max_ts = MaxTs::default();
        self.memory_locks.clear();
        self.committed = TxnStatusCache::default();
        self.large_txns.clear();
        self.load = StoreLoad::default();
        self.slow_score = 1;
        self.crash_next_write = None;
        self.ending = None;
        self.feedback_seq_no = self.feedback_seq_no.max(now_ms);
    }

    /// The lagging peer whose region contains an encoded key.
    pub(in crate::cluster) fn lagging_peer_at(&self, encoded: &[u8]) -> Option<&LaggingPeer> {
        let mut peers = self.lagging_peers.values();
        peers.find(|peer| peer.region.contains(encoded))
    }

    /// Updates the status of a large transaction, and removes old entries. `min_commit_ts` never
    /// falls, and a rollback is final.
    pub(super) fn note_large(&mut self, start_ts: u64, told: LargeTxn) {
        let now_ms = told.since_ms;
        self.large_txns
            .retain(|_, large| large.since_ms.saturating_add(LARGE_KEPT_MS) >= now_ms);
        let known = self.large_txns.entry(start_ts).or_default();
        if !known.rolled_back && (told.rolled_back || told.min_commit_ts > known.min_commit_ts) {
            *known = told;
        }
    }
}

/// The load of a store. Each field makes it reject some requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serve", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serve", serde(default, deny_unknown_fields))]
pub struct StoreLoad {
    /// Estimated wait of a read in the queue.
    pub read_wait_ms: u32,
    /// Wait of a write in the queue.
    pub write_wait_ms: u32,
    /// The scheduler is full: only writes with high priority are accepted.
    pub scheduler_full: bool,
    /// The raftstore's queue is full: nothing can be proposed.
    pub raftstore_full: bool,
    /// The GC worker's queue is full.
    pub gc_worker_full: bool,
    /// A coprocessor observer delays proposals by this time; 0 means no delay.
    pub observer_delay_ms: u64,
    /// The store is shutting down.
    pub closing: bool,
}

/// The point at which a write is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serve", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serve", serde(rename_all = "snake_case"))]
pub enum CrashPoint {
    /// Before it is proposed: it has no effect.
    BeforePropose,
    /// After it is proposed, before it is applied: the next leader decides.
    Proposed {
        /// The next leader has the log entry.
        survives: bool,
    },
    /// After it is applied, before the response is sent.
    Applied,
    /// After the response is sent.
    Answered,
}

/// The kind of fault that interrupts a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serve", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serve", serde(rename_all = "snake_case"))]
pub enum CrashKind {
    /// The store crashes, as after [`stop_store`](super::ClusterState::stop_store).
    StoreCrash,
    /// The region loses its leader, as after [`clear_leader`](super::ClusterState::clear_leader),
    /// and the client gets the error `StaleCommand`.
    LeaderStepDown,
}

/// A write that is being interrupted.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub struct CrashInProgress {
    /// Its proposals are dropped.
    pub(in crate::cluster) loses: bool,
    /// It has proposed something.
    pub(in crate::cluster) proposed: bool,
}
