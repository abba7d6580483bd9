//! Commits the primary key, which decides a two-phase commit.

use std::pin::pin;

use tikv_proto::kvrpcpb;

use super::Committer;
use crate::backoff::budget;
use crate::base::{Error, Timestamp, Why, boxed};
use crate::call::{Call, TxnStage};
use crate::cluster::LookupKey;
use crate::commit::cleanup::commit_request;
use crate::commit::phase::{self, CommitEvent, Proof};
use crate::commit::point;
use crate::dispatch::{BatchLimit, CommitParts, RequestKind, SendOptions, send_to};
use crate::routing::CachedRegion;
use crate::task::until;
use crate::txn::debug_info::report_rejected_commit;

/// The result of [`Committer::commit_primary`].
pub(super) struct PrimaryOutcome<'a> {
    pub(super) event: CommitEvent,
    /// The indexes of the mutations that are committed with the primary.
    pub(super) batch: &'a [usize],
}

impl PrimaryOutcome<'_> {
    /// The outcome of a request that is not known to have committed any key.
    fn without_batch(event: CommitEvent) -> Self {
        PrimaryOutcome { event, batch: &[] }
    }
}

impl Committer {
    /// Commits the primary's batch, which decides the transaction.
    pub(super) async fn commit_primary<'a>(
        &'a self,
        call: &Call<'_>,
        items: &'a [usize],
        commit_ts: Timestamp,
    ) -> PrimaryOutcome<'a> {
        // The caller's deadline ends this only as long as nothing may be committed.
        let call = call.step(budget::COMMIT_PRIMARY_MS).outliving_deadline();
        let mut call = call.in_stage(TxnStage::CommitPrimary);
        let part = point::primary(commit_ts);
        let options = SendOptions {
            commits: Some((self.point.clone(), part.clone())),
            ..SendOptions::new(RequestKind::Write)
        };
        let io = call.io();
        let batch_bytes = call.config().txn.commit_batch_bytes;
        let primary = self.input.mutations.primary_key();

        // The outer error is that of the wait, and the inner one that of the request.
        let sent = {
            let request = |region: &CachedRegion| {
                let batch = self.primary_batch(region, items, batch_bytes);
                let mutations = self.input.mutations.items();
                let keys = batch.iter().map(|item| mutations[*item].key.clone());
                commit_request(keys.collect(), primary.clone(), self.start_ts, commit_ts)
            };
            let cluster = &self.input.cluster;
            let key = LookupKey::At(&primary);
            let mut sending = pin!(send_to(cluster, &mut call, key, &options, request));
            match until(io, self.deadline, Why::CallerDeadline, sending.as_mut()).await {
                Ok(send_result) => Ok(send_result),
                Err(timeout) => match self.point.forbid() {
                    Ok(()) => Err(timeout),
                    // An attempt may have committed. Its result decides what happens to the locks.
                    Err(_) => Ok(sending.await),
                },
            }
        };

        let failed = |error| PrimaryOutcome::without_batch(CommitEvent::PrimaryFailed(error));
        let uncertain = |error| PrimaryOutcome::without_batch(CommitEvent::PrimaryUncertain(error));
        let (region, response) = match sent {
            Ok(Ok(served)) => served,
            Ok(Err(failure)) if failure.may_be_applied => return uncertain(failure.error),
            Ok(Err(failure)) => return failed(failure.error),
            Err(Error::Closed) => return failed(Error::Closed),
            // No request is in flight. Unless one has failed, the region is being looked up.
            Err(_) => {
                let timeout = call.deadline_exceeded(Why::Response, None);
                return failed(timeout.or_last(|| self.input.cluster.pd.outage_cause()));
            }
        };
        let Some(error) = response.error else {
            let batch = self.primary_batch(&region, items, batch_bytes);
            let event = CommitEvent::PrimaryCommitted;
            return PrimaryOutcome { event, batch };
        };
        PrimaryOutcome::without_batch(self.on_rejection(&call, &part, commit_ts, error).await)
    }

    /// Returns the event for a rejected commit of the primary. The rejection is final only if it
    /// proves that no earlier attempt without a response was executed.
    async fn on_rejection(
        &self,
        call: &Call<'_>,
        part: &CommitParts,
        commit_ts: Timestamp,
        error: Box<kvrpcpb::KeyError>,
    ) -> CommitEvent {
        report_rejected_commit(call.io(), self.start_ts, commit_ts, &error);
        let proof = phase::proof(&error, self.point.may_be_applied(part));
        let may_be_collected =
            proof == Proof::NoRecord && boxed(self.may_be_collected(call, commit_ts)).await;
        let event = phase::rejection((*error).into(), proof, may_be_collected);
        if matches!(event, CommitEvent::PrimaryRefused(_)) {
            self.point.prove_missing(part);
        }
        event
    }

    /// Whether GC may have removed the record of a commit at `commit_ts` or later.
    pub(super) async fn may_be_collected(&self, call: &Call<'_>, commit_ts: Timestamp) -> bool {
        let mut call = call.step(budget::TSO_MS);
        let state = self.input.cluster.pd.gc_state(&mut call).await;
        !state.is_ok_and(|state| commit_ts > state.txn_safe_point)
    }

    /// The items that are committed with the primary: those in its region that fit the batch.
    fn primary_batch<'a>(
        &'a self,
        region: &CachedRegion,
        items: &'a [usize],
        batch_bytes: usize,
    ) -> &'a [usize] {
        let primary = self.input.mutations.primary();
        let key = |item: usize| &self.input.mutations.items()[item].key;
        let from = items.partition_point(|item| !region.range().starts_at_or_before(key(*item)));
        let rest = &items[from..];
        let in_region = &rest[..rest.partition_point(|item| region.contains(key(*item)))];
        let mut batches =
            BatchLimit::of_writes(batch_bytes, 0).cut(in_region, |item| key(item).len());
        let batch = batches.find(|batch| batch.binary_search(&primary).is_ok());
        batch.unwrap_or(self.input.mutations.primary_alone())
    }
}
