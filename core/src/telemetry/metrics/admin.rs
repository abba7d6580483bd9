//! Metric events of safe points, safe timestamps and range tasks.

use std::time::Duration;

use crate::base::Timestamp;

/// A metric event of safe points, safe timestamps or range tasks.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum AdminMeasure {
    /// A load of the safe point for transactions has ended.
    SafePointLoad {
        /// Whether it has succeeded.
        is_ok: bool,
        /// Whether PD lacks `GetGCState`, so that older requests were used.
        is_compatible: bool,
    },
    /// The safe timestamp of a store was requested.
    SafeTimestamp {
        /// The store id; 0 for PD's minimum of the cluster.
        store: u64,
        /// The cached safe timestamp before the request.
        known: Option<Timestamp>,
        /// The response; `None` after a failure.
        reported: Option<Timestamp>,
    },
    /// A timestamp of the application is checked against a new one from PD.
    ReadTimestampCheck,
    /// A step of `unsafe_destroy_range` has failed: `get_stores` or `send`.
    DestroyRangeFailed(&'static str),
    /// A [`GcWorker`](crate::GcWorker) has started or stopped.
    GcWorker {
        /// Whether it has started.
        is_running: bool,
    },
    /// A range task has made progress.
    RangeTask {
        /// The name of the task.
        task: &'static str,
        /// The regions that it has completed; 0 again when it has ended.
        completed: usize,
        /// The regions of a part that has just failed.
        failed: usize,
    },
    /// A range task has waited for its limit of concurrent parts.
    RangeTaskWait {
        /// The name of the task.
        task: &'static str,
        /// The duration.
        time: Duration,
    },
}
