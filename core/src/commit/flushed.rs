//! The end of a transaction that has written its locks while it ran: they are committed or rolled back region
//! by region, since their keys are not in memory any more. (client-go: `resolveFlushedLocks`)

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_proto::kvrpcpb;

use crate::backoff::budget;
use crate::base::error::Result;
use crate::base::key::KeyRange;
use crate::base::sync::Mutex;
use crate::base::time::Timestamp;
use crate::call::{Call, CallOptions};
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{Kind, SendOptions, concurrency, send_to};
use crate::driver::io::Io;
use crate::routing::CachedRegion;
use crate::txn::lock::broadcast::broadcast;
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::resolver::{resolve_request, resolved};

/// How long after the removal of the last lock the stores are told to drop the transaction's status. Until then,
/// followers may still have its locks (client-go: `broadcastGracePeriod`).
const GRACE: Duration = Duration::from_secs(5);

/// The locks that a transaction has written.
#[derive(Clone, Debug)]
pub(crate) struct FlushedLocks {
    pub(crate) start_ts: Timestamp,
    /// All of them are in it.
    pub(crate) range: KeyRange,
    /// How many regions are asked at once.
    pub(crate) concurrency: usize,
}

impl FlushedLocks {
    /// Commits or rolls back all locks. Each region counts as progress.
    ///
    /// # Errors
    ///
    /// Locks may be left. Other transactions resolve them.
    pub(crate) async fn end(
        &self,
        io: &Io<'_>,
        cluster: &Arc<Cluster>,
        call_options: &CallOptions,
        ending: TxnOutcome,
    ) -> Result<()> {
        let status = |is_completed| kvrpcpb::TxnStatus {
            start_ts: self.start_ts.as_u64(),
            min_commit_ts: 0,
            commit_ts: ending.commit_version(),
            rolled_back: ending == TxnOutcome::RolledBack,
            is_completed,
        };
        broadcast(io, cluster, Duration::ZERO, status(false));
        self.end_all(io, cluster, call_options, ending).await?;
        broadcast(io, cluster, GRACE, status(true));
        Ok(())
    }

    async fn end_all(
        &self,
        io: &Io<'_>,
        cluster: &Arc<Cluster>,
        call_options: &CallOptions,
        ending: TxnOutcome,
    ) -> Result<()> {
        if let Some(progress) = io.task_progress() {
            progress.expect_slow_requests();
        }
        let mut call = Call::new(io, call_options, budget::LOCATE_MS).in_background();
        let ranges = std::slice::from_ref(&self.range);
        let regions = cluster.regions.locate_ranges(&mut call, ranges).await?;
        let parts = regions
            .iter()
            .map(|region| region.range().intersect(&self.range));
        let parts = Mutex::new(parts.collect());
        let worker = |_| self.end_parts(io, cluster, call_options, ending, &parts);
        let workers = concurrency(&call_options.config, self.concurrency);
        try_join_all((0..workers.min(regions.len())).map(worker)).await?;
        Ok(())
    }

    async fn end_parts(
        &self,
        io: &Io<'_>,
        cluster: &Arc<Cluster>,
        call_options: &CallOptions,
        ending: TxnOutcome,
        parts: &Mutex<VecDeque<KeyRange>>,
    ) -> Result<()> {
        loop {
            let part = parts.lock().pop_front();
            let Some(part) = part else {
                return Ok(());
            };
            self.end_part(io, cluster, call_options, ending, part)
                .await?;
        }
    }

    /// Ends the locks in a part that was one region a moment ago.
    async fn end_part(
        &self,
        io: &Io<'_>,
        cluster: &Arc<Cluster>,
        call_options: &CallOptions,
        ending: TxnOutcome,
        part: KeyRange,
    ) -> Result<()> {
        let mut call = Call::new(io, call_options, budget::COMMIT_SECONDARIES_MS).in_background();
        let (mut at, options) = (part.start().clone(), SendOptions::new(Kind::Write));
        loop {
            let request = |_: &CachedRegion| resolve_request(self.start_ts, ending, Vec::new());
            let sent = send_to(cluster, &mut call, LookupKey::At(&at), &options, request);
            let (region, reply) = sent.await?;
            resolved(reply)?;
            io.advance();
            match region.range().end() {
                Some(end) if part.contains(end) => at = end.clone(),
                _ => return Ok(()),
            }
        }
    }
}
