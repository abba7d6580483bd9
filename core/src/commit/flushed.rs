//! Commits or rolls back the flushed locks of a pipelined transaction. This is done region by
//! region, since their keys are not in memory. (client-go: `resolveFlushedLocks`)

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tikv_proto::kvrpcpb;

use crate::backoff::budget;
use crate::base::{KeyRange, Result, Timestamp};
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{RegionPart, RequestKind, SendOptions, run_parts, send_to};
use crate::routing::CachedRegion;
use crate::txn::debug_info::check_outcome_applied;
use crate::txn::lock::broadcast::broadcast;
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::resolver::resolve_request;

/// The delay between resolving the last lock and the broadcast that lets stores drop the
/// transaction's status. Until then, followers may still have its locks (client-go:
/// `broadcastGracePeriod`).
const GRACE: Duration = Duration::from_secs(5);

/// The default source of the requests that write and resolve flushed locks, so that TiKV's metrics
/// separate them from those of small transactions (client-go: `PipelinedRequestSource`).
pub(super) const REQUEST_SOURCE: &str = "pdml";

/// The locks that a transaction has written.
#[derive(Clone, Debug)]
pub(crate) struct FlushedLocks {
    pub(crate) start_ts: Timestamp,
    /// A range that contains all the locks.
    pub(crate) range: KeyRange,
    /// The maximum number of regions that are resolved at once.
    pub(crate) concurrency: usize,
}

impl FlushedLocks {
    /// Commits or rolls back all locks, and broadcasts the outcome to the stores. Each region
    /// counts as progress.
    ///
    /// # Errors
    ///
    /// Locks may be left. Other transactions resolve them.
    pub(crate) async fn end(
        &self,
        call: &Call<'_>,
        cluster: &Arc<Cluster>,
        outcome: TxnOutcome,
    ) -> Result<()> {
        let status = |is_completed| kvrpcpb::TxnStatus {
            start_ts: self.start_ts.as_u64(),
            min_commit_ts: 0,
            commit_ts: outcome.commit_version(),
            rolled_back: outcome == TxnOutcome::RolledBack,
            is_completed,
        };
        broadcast(call.io(), cluster, Duration::ZERO, status(false));
        let labelled = call.options().or_source(REQUEST_SOURCE);
        let step = call.step_with(&labelled, budget::UNLIMITED);
        self.end_without_broadcasts(&step, cluster, outcome).await?;
        broadcast(call.io(), cluster, GRACE, status(true));
        Ok(())
    }

    /// As [`end`](Self::end), without broadcasts.
    pub(super) async fn end_without_broadcasts(
        &self,
        call: &Call<'_>,
        cluster: &Arc<Cluster>,
        outcome: TxnOutcome,
    ) -> Result<()> {
        if let Some(progress) = call.io().task_progress() {
            progress.expect_slow_requests();
        }

        let mut step = call.step(budget::LOCATE_MS);
        let ranges = std::slice::from_ref(&self.range);
        let regions = cluster.regions.locate_ranges(&mut step, ranges).await?;
        let command = match outcome {
            TxnOutcome::Committed(_) => "Commit",
            TxnOutcome::RolledBack => "BatchRollback",
        };
        call.note_regions(command, || regions.len());

        let parts = stream::iter(RegionPart::cut(ranges.to_vec(), &regions)).map(Ok);
        let work = |part| self.end_part(call, cluster, outcome, part);
        let ended = run_parts(call.config(), self.concurrency, parts, work);
        ended.try_collect().await
    }

    /// Resolves the locks in a part. Its requests share one backoff budget.
    async fn end_part(
        &self,
        call: &Call<'_>,
        cluster: &Arc<Cluster>,
        outcome: TxnOutcome,
        mut part: RegionPart,
    ) -> Result<()> {
        let io = call.io();
        let mut call = call.step(budget::COMMIT_SECONDARIES_MS);
        let options = SendOptions::new(RequestKind::Write);
        while let Some(at) = part.next_key() {
            let request = |_: &CachedRegion| resolve_request(self.start_ts, outcome, Vec::new());
            let sent = send_to(cluster, &mut call, LookupKey::At(&at), &options, request);
            let (region, response) = sent.await?;
            check_outcome_applied(io, self.start_ts, outcome, response.error)?;
            io.advance();
            part.advance(&region, usize::MAX);
        }
        Ok(())
    }
}
