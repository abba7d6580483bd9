//! The state that the transactions and snapshots of a client share.

use std::sync::Arc;

use crate::base::Timestamp;
use crate::cluster::Cluster;
use crate::commit::latch::Latches;
use crate::feed::ClientFeeds;
use crate::txn::contention::{CommitTimes, KeyTurns, OverloadedKeys};
use crate::txn::gc::barriers::Barriers;
use crate::txn::snapshot::{ReadServices, SnapshotReader};

/// The services and local queues of one client and its clones.
pub(super) struct Shared {
    pub(super) cluster: Arc<Cluster>,
    pub(super) read_services: Arc<ReadServices>,
    pub(super) key_turns: KeyTurns,
    /// The turns of pessimistic calls to request the lock of an overloaded key.
    pub(super) lock_turns: KeyTurns,
    /// The commits of contended keys, with their duration.
    pub(super) commit_times: CommitTimes,
    /// The commits that had waited for a lock, with the time for which they then held it.
    pub(super) lock_times: CommitTimes,
    pub(super) overloaded_keys: OverloadedKeys,
    /// The local latches of optimistic commits, if enabled.
    pub(super) latches: Option<Arc<Latches>>,
    pub(super) barriers: Arc<Barriers>,
    pub(super) feeds: Arc<ClientFeeds>,
}

impl Shared {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        let latches = cluster.call_options.config.txn.local_latches;
        Shared {
            read_services: Arc::new(ReadServices::new(cluster.clone())),
            key_turns: KeyTurns::default(),
            lock_turns: KeyTurns::default(),
            commit_times: CommitTimes::default(),
            lock_times: CommitTimes::default(),
            overloaded_keys: OverloadedKeys::default(),
            latches: latches.map(|keys| Arc::new(Latches::new(keys))),
            barriers: Arc::default(),
            feeds: Arc::default(),
            cluster,
        }
    }

    /// Creates a reader at `version`.
    pub(super) fn reads(&self, version: Timestamp) -> SnapshotReader {
        SnapshotReader::new(self.read_services.clone(), version)
    }
}
