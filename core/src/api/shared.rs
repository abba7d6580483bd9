//! The state that the transactions and snapshots of a client share.

use std::sync::Arc;

use crate::base::Timestamp;
use crate::cluster::Cluster;
use crate::commit::SharedCommits;
use crate::commit::latch::Latches;
use crate::feed::ClientFeeds;
use crate::group::GroupRegistry;
use crate::txn::contention::KeyTurns;
use crate::txn::gc::barriers::Barriers;
use crate::txn::snapshot::{ReadServices, SnapshotReader};

/// The services and local queues of one client and its clones.
pub(super) struct Shared {
    pub(super) cluster: Arc<Cluster>,
    pub(super) read_services: Arc<ReadServices>,
    pub(super) key_turns: KeyTurns,
    pub(super) groups: GroupRegistry,
    pub(super) shared_commits: SharedCommits,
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
            key_turns: KeyTurns::new(),
            groups: GroupRegistry::default(),
            shared_commits: SharedCommits::default(),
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
