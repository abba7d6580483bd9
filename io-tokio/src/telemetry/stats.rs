//! What calls cost, and what a driver holds and has done, in numbers.

pub use tikv_core::stats::*;

use crate::batch::pool::PoolStats;

/// What a [`TokioDriver`](crate::driver::TokioDriver) holds right now, and has done so far.
///
/// Requests and answers are those of BatchCommands streams. Unary calls (to PD and TiFlash, and compare-and-swap) count
/// only as `tasks`. Closing the driver sets all counts to 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IoStats {
    /// Stores to which streams are open or being opened. Each route through a forwarding store counts as one more.
    pub stores: usize,
    /// Requests that wait to be sent to a store.
    pub queued: usize,
    /// Requests sent to a store and not answered, cancelled ones too.
    pub in_flight: usize,
    /// Requests for timestamps and batches of them that are not answered.
    pub timestamps_pending: usize,
    /// Operations that run in the background.
    pub background: usize,
    /// Tasks that own connections, streams and unary calls.
    pub tasks: usize,
    /// Frames sent to stores.
    pub frames: u64,
    /// Requests in those frames.
    pub requests: u64,
    /// Answers that were waited for.
    pub answers: u64,
}

impl IoStats {
    pub(crate) fn collect(
        stores: impl Iterator<Item = impl Iterator<Item = PoolStats>>,
        timestamps: impl Iterator<Item = usize>,
        background: usize,
        tasks: usize,
    ) -> Self {
        let mut stats = IoStats {
            timestamps_pending: timestamps.sum(),
            background,
            tasks,
            ..IoStats::default()
        };
        for pools in stores {
            let mut is_connected = false;
            for pool in pools {
                is_connected |= pool.is_connected;
                stats.queued += pool.queued;
                stats.in_flight += pool.in_flight;
                stats.frames += pool.mux.frames;
                stats.requests += pool.mux.sent;
                stats.answers += pool.mux.completed;
            }
            stats.stores += usize::from(is_connected);
        }
        stats
    }
}
