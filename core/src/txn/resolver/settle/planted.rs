//! The wrong outcomes of the planted bugs.

use tikv_proto::kvrpcpb::{Action, BatchRollbackRequest};

use super::{LockResolver, status_request};
use crate::base::planted_bug::{Bug, planted};
use crate::base::{Key, Result, Timestamp};
use crate::call::Call;
use crate::routing::CachedRegion;
use crate::txn::lock::verdict::TxnOutcome;

/// Reports a transaction as not committed after the wrong request, or without the safe point.
/// `None` continues with the right steps.
pub(super) async fn settle(
    resolver: &LockResolver,
    call: &mut Call<'_>,
    primary: &Key,
    txn: Timestamp,
) -> Option<Result<TxnOutcome>> {
    let mut request = status_request(primary, txn);
    let skips_pd = planted(Bug::SettleSkipsSafePoint) || planted(Bug::SettleTrustsRollbackRecord);
    if planted(Bug::SettleLeavesNoRecord) || planted(Bug::SettleByBatchRollback) {
        request.rollback_if_not_exist = false;
    } else if planted(Bug::SettleAsPessimistic) {
        request.resolving_pessimistic_lock = true;
    } else if planted(Bug::SettleForcesAtOnce) {
        request.force_sync_commit = true;
    } else if !skips_pd {
        return None;
    }
    let reply = resolver
        .send(call, primary, |_: &CachedRegion| request.clone())
        .await
        .ok()?;
    let is_new_record =
        planted(Bug::SettleTrustsRollbackRecord) && reply.action() != Action::NoAction;
    if reply.commit_version > 0 || reply.lock_ttl > 0 || is_new_record {
        return None;
    }
    if planted(Bug::SettleByBatchRollback) {
        let rollback = |_: &CachedRegion| BatchRollbackRequest {
            start_version: txn.as_u64(),
            keys: vec![primary.as_bytes().clone()],
            ..Default::default()
        };
        resolver
            .send(call, primary, rollback)
            .await
            .ok()
            .filter(|reply| reply.error.is_none())?;
    }
    let is_above_safe_point = skips_pd
        || resolver
            .cluster
            .pd
            .gc_state(call)
            .await
            .ok()?
            .txn_safe_point
            < txn;
    is_above_safe_point.then_some(Ok(TxnOutcome::RolledBack))
}
