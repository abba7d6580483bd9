//! A driver with connections and timers of its own, to which a [`SimDriver`](super::SimDriver)
//! hands its actions, and a real cluster that such drivers connect to.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tikv_core::driver::{Driver, Instant};
use tikv_core::{Key, Timestamp};

use crate::check::GroundTruth;
use crate::check::linearizable::Call;
use crate::sim::client_id::ClientId;

/// The driver under test, for one client.
pub struct RealDriver {
    pub(crate) driver: Arc<dyn Driver>,
    close: Box<dyn Fn() + Send + Sync>,
    is_closed: AtomicBool,
}

/// Creates the driver of a new client.
pub(crate) type NewRealDriver = Arc<dyn Fn(ClientId) -> Arc<RealDriver> + Send + Sync>;

impl RealDriver {
    /// Wraps a driver. `close` must close its connections and fail its pending actions, without
    /// waiting.
    pub fn new(driver: impl Driver, close: impl Fn() + Send + Sync + 'static) -> Self {
        RealDriver {
            driver: Arc::new(driver),
            close: Box::new(close),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        (self.close)();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for RealDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RealDriver").finish_non_exhaustive()
    }
}

/// Real servers, which take the place of the simulated cluster in one run.
pub trait RealCluster: Send + Sync {
    /// The addresses of PD's members.
    fn pd_endpoints(&self) -> Vec<String>;

    /// Creates the driver of a new client.
    fn new_driver(&self) -> RealDriver;

    /// Lets the faults of the servers begin.
    fn start_faults(&self);

    /// Lets them end, without waiting.
    fn stop_faults(&self);

    /// Whether the faults have ended, and the servers have recovered.
    fn is_recovered(&self) -> bool;

    /// Reads the versions and locks of the workload's keys. This blocks the run, so it is only
    /// called after the faults. It must include the versions that GC has removed.
    fn ground_truth(&self) -> GroundTruth;

    /// Counts a result that the history lacks, for the report of the run.
    fn count(&self, _kind: &'static str) {}
}

/// The settings of a run on a real cluster, and the part of its history that [`History`] lacks.
///
/// [`History`]: crate::history::History
pub(crate) struct OnRealCluster {
    pub(crate) cluster: Arc<dyn RealCluster>,
    /// Runs the tasks and the timers of the workload.
    pub(crate) application: Arc<RealDriver>,
    /// The time since the start of the run.
    pub(crate) clock: Box<dyn Fn() -> Instant + Send + Sync>,
    /// These replace the sizes that the workload draws, which suit runs of a few seconds.
    pub(crate) clients: u32,
    pub(crate) operations: u64,
    /// The calls on each key, once the workload `txn-register` or `group-commit` has ended.
    pub(crate) registers: OnceLock<BTreeMap<Key, Vec<Call>>>,
    /// The highest timestamp that GC has reached according to an error. PD must confirm it.
    pub(crate) reported_safe_point: AtomicU64,
}

impl OnRealCluster {
    pub(crate) fn on_too_old(&self, safe_point: Timestamp) {
        self.reported_safe_point
            .fetch_max(safe_point.into(), Ordering::Relaxed);
    }
}
