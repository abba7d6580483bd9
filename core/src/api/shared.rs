//! The state that the transactions and snapshots of a client share.

use std::sync::Arc;
use std::time::Duration;

use crate::base::{Result, Timestamp, Why};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::commit::SharedCommits;
use crate::commit::latch::Latches;
use crate::feed::ClientFeeds;
use crate::group::{GroupRegistry, RESPONSE_WAIT};
use crate::task::{Flights, until};
use crate::txn::contention::KeyTurns;
use crate::txn::gc::barriers::Barriers;
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::snapshot::{ReadServices, SnapshotReader};

/// The services and local queues of one client and its clones.
pub(super) struct Shared {
    pub(super) cluster: Arc<Cluster>,
    pub(super) read_services: Arc<ReadServices>,
    pub(super) key_turns: KeyTurns,
    pub(super) groups: GroupRegistry,
    pub(super) shared_commits: SharedCommits,
    /// The attempts of `with_auto_settle` that are in flight, by the commit's start timestamp.
    pub(super) settling: Arc<Flights<Timestamp, Result<TxnOutcome>>>,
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
            settling: Arc::default(),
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

    /// Waits while other calls of this client wait for the shared commit of `start_ts`, which
    /// `settle` would abort. The wait ends after [`RESPONSE_WAIT`], like that of later calls on the
    /// commit's keys. It also leaves half of the call's time for the requests of `settle`.
    pub(super) async fn wait_for_shared_commit(&self, call: &Call<'_>, start_ts: Timestamp) {
        let now = call.now();
        let time_left = call.deadline().map_or(Duration::MAX, |end| end.since(now));
        let end = now + RESPONSE_WAIT.min(time_left / 2);
        let permit = self.shared_commits.enter(start_ts);
        _ = until(call.io(), Some(end), Why::Response, permit.wait()).await;
    }
}
