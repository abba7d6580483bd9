//! Commits or rolls back the locks of a transaction whose outcome is decided, in the background.
//!
//! The task holds keys only, no values. Other transactions resolve any lock that it fails to
//! remove.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb::{self, BatchRollbackResponse, CommitResponse};

use super::flushed::FlushedLocks;
use crate::backoff::budget;
use crate::base::{Key, Result, Timestamp, boxed};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::dispatch::{
    FanOutMetrics, FanOutPolicy, KeyWork, RequestKind, SendOptions, fan_out, key_of, to_bytes,
};
use crate::driver::Io;
use crate::task::QueuePermit;
use crate::txn::debug_info::check_outcome_applied;
use crate::txn::key_error::check_key_error;
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::removals::{Removals, Unlock};
use crate::txn::rollback_records::complete_rollback;
use crate::txn::unattended;

/// The remaining locks of a transaction.
pub(super) struct RemainingLocks {
    pub(super) cluster: Arc<Cluster>,
    pub(super) start_ts: Timestamp,
    pub(super) primary: Key,
    /// Sorted.
    pub(super) keys: Vec<Key>,
    /// The locks of a pipelined transaction, instead of `keys`.
    pub(super) flushed: Option<FlushedLocks>,
    pub(super) outcome: TxnOutcome,
    /// Whether another transaction may have committed at `start_ts`.
    pub(super) may_share_start_ts: bool,
}

impl RemainingLocks {
    /// Starts the task. Until it ends, the permit delays the removal of locks that late requests
    /// have taken.
    pub(super) fn spawn(
        self,
        io: &Io<'_>,
        call_options: Arc<CallOptions>,
        removals: Arc<Removals>,
        late_rollback_permit: Option<QueuePermit>,
    ) {
        let label = match self.outcome {
            TxnOutcome::Committed(_) => "commit_secondaries",
            TxnOutcome::RolledBack => "roll_back",
        };
        // Only a rollback is registered, so that calls such as `rollback_checked` can wait for it.
        let pending = match self.outcome {
            TxnOutcome::Committed(_) => None,
            TxnOutcome::RolledBack => Some(removals.begin()),
        };
        let running = self.cluster.background.enter();
        let locks = Arc::new(self);
        io.spawn(label, move |io| async move {
            let _guards = (running, removals, late_rollback_permit);
            let cluster = &locks.cluster;
            let removed = match pending {
                Some(pending) => {
                    boxed(pending.run(&io, cluster, &call_options, locks.clone())).await
                }
                None => {
                    let call = Call::new(&io, &call_options, budget::COMMIT_SECONDARIES_MS);
                    let work = std::pin::pin!(locks.run(call.in_background()));
                    let limited = unattended::limit(&io, cluster, work).await;
                    limited.and_then(|commit_result| commit_result)
                }
            };
            let is_committed = locks.outcome != TxnOutcome::RolledBack;
            io.report_locks_left(locks.start_ts, is_committed, removed);
        });
    }

    /// Sends all batches concurrently, and an error stops only its own batch. The exception is a
    /// rollback's primary batch: it goes first, and its error stops the others.
    async fn run(&self, mut call: Call<'_>) -> Result<()> {
        let io = call.io();
        let cluster = &self.cluster;
        if let Some(locks) = &self.flushed {
            return locks.end(&call, cluster, self.outcome).await;
        }

        let policy = self.policy(&call);
        let all = || (0..self.keys.len()).collect();
        match self.outcome {
            TxnOutcome::Committed(commit_ts) => {
                let work = KeyWork {
                    items: &self.keys,
                    key: key_of,
                    weight: |key| key.len(),
                    options: SendOptions::new(RequestKind::Write),
                    request: |keys: Vec<&Key>| {
                        let primary = self.primary.clone();
                        commit_request(to_bytes(keys), primary, self.start_ts, commit_ts)
                    },
                    on_response: |_, response: CommitResponse| {
                        check_outcome_applied(io, self.start_ts, self.outcome, response.error)
                    },
                };
                fan_out(cluster, &mut call, &work, all(), policy).await?;
            }
            TxnOutcome::RolledBack => {
                let work = KeyWork {
                    items: &self.keys,
                    key: key_of,
                    weight: |key| key.len(),
                    options: SendOptions::new(RequestKind::Write),
                    request: |keys: Vec<&Key>| rollback_request(to_bytes(keys), self.start_ts),
                    on_response: |_, response: BatchRollbackResponse| {
                        check_key_error(response.error)
                    },
                };
                fan_out(cluster, &mut call, &work, all(), policy).await?;

                // A failed prewrite does not wait for the other batches, so this rollback may have
                // overtaken them.
                if self.may_share_start_ts && self.keys != std::slice::from_ref(&self.primary) {
                    let completion =
                        complete_rollback(cluster, call.split(), self.start_ts, self.keys.clone());
                    let must_repeat = boxed(completion).await;
                    if must_repeat {
                        fan_out(cluster, &mut call, &work, all(), policy).await?;
                    }
                }
            }
        }
        Ok(())
    }

    fn policy(&self, call: &Call<'_>) -> FanOutPolicy {
        let mut policy = FanOutPolicy::of_writes(&call.config().txn, 0);
        policy.continue_on_error = true;
        match self.outcome {
            TxnOutcome::Committed(_) => policy.metrics = FanOutMetrics::WaitOnly,
            // The transaction can no longer commit, so rolling back the primary first is only a
            // second safeguard, and the other keys do not wait long for it. The primary is not
            // among the keys if its prewrite was never sent.
            TxnOutcome::RolledBack => policy.first = self.keys.binary_search(&self.primary).ok(),
        }
        policy
    }
}

impl Unlock for RemainingLocks {
    fn unlock<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<()>> {
        boxed(self.run(call))
    }
}

fn rollback_request(keys: Vec<Bytes>, start_ts: Timestamp) -> kvrpcpb::BatchRollbackRequest {
    kvrpcpb::BatchRollbackRequest {
        start_version: start_ts.as_u64(),
        keys,
        ..Default::default()
    }
}

pub(super) fn commit_request(
    keys: Vec<Bytes>,
    primary: Key,
    start_ts: Timestamp,
    commit_ts: Timestamp,
) -> kvrpcpb::CommitRequest {
    let role = if keys.contains(primary.as_bytes()) {
        kvrpcpb::CommitRole::Primary
    } else {
        kvrpcpb::CommitRole::Secondary
    };
    kvrpcpb::CommitRequest {
        start_version: start_ts.as_u64(),
        keys,
        commit_version: commit_ts.as_u64(),
        commit_role: role.into(),
        primary_key: primary.into_bytes(),
        ..Default::default()
    }
}
