//! The GC barrier that follows a change feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::gc::{Barrier, Gc};
use super::transaction_client::TransactionClient;
use crate::base::{Result, Timestamp, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::task::sleep;
use crate::txn::gc::barriers::{BarrierOwner, Barriers};

/// The least time between two moves of a barrier.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The time that each barrier of the client adds to that interval. PD 8.5 reads all barriers for
/// each move.
const INTERVAL_PER_BARRIER: Duration = Duration::from_millis(200);
/// The exclusive upper bound of the percentage by which a feed shortens its intervals.
const JITTER_PERCENT_MAX: u64 = 50;

/// The barrier of a feed. It is left in PD when this is dropped.
pub(super) struct FeedBarrier {
    gc: Gc,
    client_barriers: Arc<Barriers>,
    name: String,
    ttl: Duration,
    /// The percentage of the full interval that this feed waits. It is random, so that feeds that
    /// have started together do not move together.
    interval_percent: u32,
    barrier: Option<Barrier>,
}

impl FeedBarrier {
    pub(super) async fn set(
        client: &TransactionClient,
        call: &Call<'_>,
        name: String,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<Self> {
        let gc = client.gc().for_feed(BarrierOwner::NewFeed, call.deadline());
        Ok(FeedBarrier {
            barrier: Some(gc.barrier(&name, at, ttl).await?),
            gc: gc.for_feed(BarrierOwner::RunningFeed, None),
            client_barriers: client.shared.barriers.clone(),
            interval_percent: 100 - call.options().random().below(JITTER_PERCENT_MAX) as u32,
            name,
            ttl,
        })
    }

    /// Moves the barrier to the confirmed checkpoint, until the driver is closed.
    pub(super) async fn follow(&mut self, io: &Io<'_>, confirmed: &AtomicU64) {
        while self.wait(io).await.is_ok() {
            let at = Timestamp::from(confirmed.load(Ordering::Relaxed));
            // If the move fails, the old barrier stays. Its renewal task reports a lost barrier.
            if self.barrier.as_ref().is_some_and(|it| it.timestamp() < at)
                && let Ok(moved) = boxed(self.gc.barrier(&self.name, at, self.ttl)).await
            {
                self.barrier = Some(moved);
            }
        }
    }

    async fn wait(&self, io: &Io<'_>) -> Result<()> {
        sleep(io, INTERVAL_MIN, Why::ChangeFeed).await?;
        // The barriers are counted after the sleep, since more feeds may have started meanwhile.
        let rest = self.interval().saturating_sub(INTERVAL_MIN);
        sleep(io, rest, Why::ChangeFeed).await
    }

    fn interval(&self) -> Duration {
        let count = u32::try_from(self.client_barriers.count()).unwrap_or(u32::MAX);
        // A move also renews the barrier. A renewal is due after a third of the time to live, so
        // a move within a quarter of that time saves the separate request.
        (INTERVAL_PER_BARRIER * count * self.interval_percent / 100).min(self.ttl / 4)
    }
}

impl Drop for FeedBarrier {
    fn drop(&mut self) {
        if let Some(barrier) = self.barrier.take() {
            barrier.leave();
        }
    }
}
