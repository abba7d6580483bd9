//! What everything that a client begins has in common.

use std::sync::Arc;

use super::gc::Barriers;
use crate::base::per_thread::{LocalArc, PerThread};
use crate::base::time::Timestamp;
use crate::call::CallOptions;
use crate::cluster::Cluster;
use crate::commit::latch::Latches;
use crate::driver::Driver;
use crate::task::key_queue::KeyQueues;
use crate::txn::resolver::LockResolver;
use crate::txn::safe_point::SafePoint;
use crate::txn::snapshot::{ReadServices, SnapshotReader};

/// What all transactions of a client share.
pub(super) struct Shared {
    pub(super) cluster: Arc<Cluster>,
    pub(super) resolver: Arc<LockResolver>,
    pub(super) safe_point: Arc<SafePoint>,
    read_services: PerThread<Arc<ReadServices>>,
    pub(super) key_queues: Arc<KeyQueues>,
    /// Those of optimistic commits, if they are wanted.
    pub(super) latches: Option<Arc<Latches>>,
    pub(super) barriers: Barriers,
}

impl Shared {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        let latches = cluster.call_options.config.txn.local_latches;
        Shared {
            resolver: Arc::new(LockResolver::new(cluster.clone())),
            safe_point: Arc::default(),
            read_services: PerThread::default(),
            key_queues: Arc::default(),
            latches: latches.map(|keys| Arc::new(Latches::new(keys))),
            barriers: Barriers::default(),
            cluster,
        }
    }

    /// Reads of this version.
    pub(super) fn reads(&self, version: Timestamp) -> SnapshotReader {
        let services = self.read_services.get_or_init(|| {
            Arc::new(ReadServices {
                cluster: self.cluster.clone(),
                resolver: self.resolver.clone(),
                safe_point: self.safe_point.clone(),
            })
        });
        SnapshotReader::new(services.clone(), version)
    }
}

/// The references that snapshots and transactions clone. A client keeps them for each thread.
pub(super) struct Handles {
    pub(super) driver: LocalArc<dyn Driver>,
    pub(super) shared: LocalArc<Shared>,
    /// A copy of the call options with which the client connected.
    call_options: Arc<CallOptions>,
}

impl Handles {
    pub(super) fn new(driver: &Arc<dyn Driver>, shared: &Arc<Shared>) -> Self {
        Handles {
            driver: LocalArc::new(driver.clone()),
            shared: LocalArc::new(shared.clone()),
            call_options: Arc::new(shared.cluster.call_options.unshared()),
        }
    }

    /// A clone of `call_options`: of this thread's copy, unless the options have been changed.
    pub(super) fn call_options(&self, call_options: &Arc<CallOptions>) -> Arc<CallOptions> {
        match Arc::ptr_eq(call_options, &self.shared.cluster.call_options) {
            true => self.call_options.clone(),
            false => call_options.clone(),
        }
    }
}
