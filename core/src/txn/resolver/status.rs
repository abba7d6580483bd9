//! Checks the status of the transactions that hold locks.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::{CLEANUP_CONCURRENCY, CheckedStatus, LockResolver, Statuses, status_query};
use crate::base::{Error, Key, Result, Timestamp, boxed};
use crate::call::Call;
use crate::dispatch::concurrency;
use crate::routing::CachedRegion;
use crate::task::unordered;
use crate::txn::key_error::{KeyFailure, check_key_error};
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::{
    LockCaller, LockCleanup, LowResolution, StatusSource, TxnOutcome, judge,
};
use crate::txn::lock::{LockKind, TxnLock};

/// The record of a transaction on its primary key.
pub(super) enum PrimaryRecord {
    Committed(Timestamp),
    /// A lock or a rollback record.
    NotCommitted,
    /// No lock, and no record that TiKV reports. GC may have collected it.
    Missing,
}

/// The effect of a status check on the primary lock of an async commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AsyncPrimary {
    /// The lock stays even if it has expired, because the secondaries decide the outcome.
    Keep,
    /// The lock is rolled back if it has expired (`force_sync_commit`).
    TreatAsTwoPhase,
}

impl LockResolver {
    /// Checks the transactions of these locks concurrently, each once.
    pub(super) async fn check_primaries(
        &self,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: &[TxnLock],
    ) -> Result<Statuses> {
        let mut seen = BTreeSet::new();
        let mut checks: Vec<BoxFuture<'_, _>> = Vec::new();
        for lock in locks {
            let is_new = seen.insert(status_query(lock));
            if !is_new {
                continue;
            }
            // Each check has a call of its own, which is merged into `call` when it has ended.
            let mut part = call.split();
            checks.push(boxed(async move {
                let source = if self.ended.lock().get(lock.txn).is_some() {
                    StatusSource::Cache
                } else {
                    StatusSource::Primary
                };
                let status = self
                    .status_of(&mut part, lock, caller, AsyncPrimary::Keep)
                    .await;
                let checked = status.map(|status| CheckedStatus { status, source });
                (part, lock, checked)
            }));
        }

        let at_once = concurrency(call.config(), CLEANUP_CONCURRENCY);
        let mut checks = unordered(checks, at_once);
        let mut statuses = Statuses::new();
        while let Some((part, lock, result)) = checks.next().await {
            call.merge(&part);
            statuses.insert(status_query(lock), result?);
        }
        Ok(statuses)
    }

    /// Returns the status of the transaction that holds a lock. Ends the transaction if it has
    /// expired.
    pub(crate) async fn current_status(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        lock: &TxnLock,
    ) -> Result<LockHolderStatus> {
        let caller = LockCaller::Inspector;
        let status = self
            .status_of(call, lock, caller, AsyncPrimary::Keep)
            .await?;
        self.recover_if_expired(call, lock, status).await
    }

    /// Filters out the locks of transactions that have neither ended nor expired.
    pub(crate) async fn without_open(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        mut locks: Vec<TxnLock>,
    ) -> Result<Vec<TxnLock>> {
        let caller = LockCaller::Inspector;
        let mut statuses = self.check_primaries(call, caller, &locks).await?;
        let mut open = BTreeSet::new();
        for lock in &locks {
            // The entry is removed, so that later locks with the same query are skipped.
            let Some((query, checked)) = statuses.remove_entry(&status_query(lock)) else {
                continue;
            };
            let status = self.recover_if_expired(call, lock, checked.status).await?;
            if matches!(status, LockHolderStatus::Alive { .. }) {
                open.insert(query);
            }
        }
        locks.retain(|lock| !open.contains(&status_query(lock)));
        Ok(locks)
    }

    /// Ends an expired async commit, whose secondaries decide the outcome.
    async fn recover_if_expired(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        lock: &TxnLock,
        status: LockHolderStatus,
    ) -> Result<LockHolderStatus> {
        let caller = LockCaller::Inspector;
        let now = self.cluster.oracle.low_resolution(call).await?;
        let clock = LowResolution(now.physical_ms());
        let lite_threshold = call.config().txn.resolve_lock_lite_threshold;
        // Only a live transaction needs a recovery, and its status is never from the cache.
        let source = StatusSource::Primary;
        let (cleanup, _) = judge(lock, &status, caller, clock, source, lite_threshold);
        if cleanup == LockCleanup::CheckSecondaries {
            return self.end_async_commit(call, lock, &status, caller).await;
        }
        Ok(status)
    }

    /// The timestamp by which the age of locks is judged. Most locks that a read meets have ended
    /// or can be bypassed, so a read waits for a recent timestamp only if it is blocked.
    pub(super) async fn time_for(
        &self,
        call: &mut Call<'_>,
        caller: LockCaller,
    ) -> Result<Timestamp> {
        if caller.is_reader() && call.may_back_off() {
            return self.cluster.oracle.cached(call).await;
        }
        self.cluster.oracle.low_resolution(call).await
    }

    /// Checks the status of a lock's transaction on its primary.
    pub(super) async fn status_of(
        &self,
        call: &mut Call<'_>,
        lock: &TxnLock,
        caller: LockCaller,
        async_primary: AsyncPrimary,
    ) -> Result<LockHolderStatus> {
        // A shared lock only stands for the locks of its holders, and has no transaction itself.
        if lock.txn.is_zero() {
            return Err(Error::invalid_argument(format!(
                "the lock on key {} is a shared one: pass the locks in its `shared_lock_infos`",
                lock.key
            )));
        }
        let mut rollback_if_not_exist = false;
        loop {
            if let Some(status) = self.ended.lock().get(lock.txn) {
                return Ok(status.clone());
            }

            let now = self.time_for(call, caller).await?;
            let is_live = LowResolution(now.physical_ms()).until_expired(lock.txn, lock.ttl_ms) > 0;
            let request = |_: &CachedRegion| kvrpcpb::CheckTxnStatusRequest {
                rollback_if_not_exist,
                force_sync_commit: async_primary == AsyncPrimary::TreatAsTwoPhase,
                ..check_request(lock, caller, now)
            };
            let mut reply = self.send(call, &lock.primary, request).await?;

            match reply.error.take().map(|error| KeyFailure::from(*error)) {
                None => {
                    let status = LockHolderStatus::from_reply(reply)?;
                    return self.cache(call, lock.txn, status).await;
                }
                Some(KeyFailure::TxnNotFound) if rollback_if_not_exist => {
                    return Err(Error::not_rolled_back(lock.txn));
                }
                // The primary lock may still be written, so it is only rolled back once this lock
                // has expired. Or the primary was rolled back, and a later rollback has removed the
                // record: then the caller's next request finds that this lock is gone.
                Some(KeyFailure::TxnNotFound) if is_live => return Ok(presumed_alive(lock)),
                Some(KeyFailure::TxnNotFound) => rollback_if_not_exist = true,
                // The owner chose another primary; this lock is a left-over.
                Some(KeyFailure::PrimaryMismatch { .. }) if lock.kind == LockKind::Pessimistic => {
                    return Ok(LockHolderStatus::Unknown);
                }
                // Other transactions share a lock on the primary, so this transaction has no lock
                // there: it has ended, or is about to lock the key. (client-go: an error)
                Some(KeyFailure::PrimaryMismatch { is_shared: true }) => {
                    if is_live {
                        return Ok(presumed_alive(lock));
                    }
                    let outcome = self.outcome_on(call, &lock.primary, lock.txn);
                    if let Some(outcome) = boxed(outcome).await? {
                        return self.cache(call, lock.txn, outcome.status()).await;
                    }
                    // The transaction has locked the primary meanwhile, so check its status again.
                }
                Some(failure) => return Err(status_error(failure, lock.txn, &lock.primary)),
            }
        }
    }

    /// Caches `status` if it is final, and returns the status that counts.
    ///
    /// # Errors
    ///
    /// A concurrent check has found another outcome, and GC does not explain that.
    pub(super) async fn cache(
        &self,
        call: &mut Call<'_>,
        txn: Timestamp,
        status: LockHolderStatus,
    ) -> Result<LockHolderStatus> {
        let Err(contradiction) = self.ended.lock().put(txn, &status) else {
            return Ok(status);
        };
        // TiKV reports a rollback once GC has removed a commit record, so two outcomes may differ
        // below the safe point.
        let gc_state = boxed(self.cluster.pd.gc_state(call)).await?;
        if txn >= gc_state.txn_safe_point {
            return Err(contradiction);
        }
        self.ended.lock().put_collected(txn, status)
    }

    /// The commit timestamp of a transaction, from the record of its primary; `None` if the primary
    /// is still locked, or rolled back. Changes nothing.
    ///
    /// # Errors
    ///
    /// There is neither a lock nor a record: GC may have removed the record.
    pub(crate) async fn commit_ts_of(
        &self,
        call: &mut Call<'_>,
        primary: &Key,
        txn: Timestamp,
    ) -> Result<Option<Timestamp>> {
        match self.primary_record(call, primary, txn, false).await? {
            PrimaryRecord::Committed(commit_ts) => Ok(Some(commit_ts)),
            PrimaryRecord::NotCommitted => Ok(None),
            PrimaryRecord::Missing => Err(status_error(KeyFailure::TxnNotFound, txn, primary)),
        }
    }

    /// Reads the record of a transaction on its primary key. Changes nothing.
    pub(super) async fn primary_record(
        &self,
        call: &mut Call<'_>,
        primary: &Key,
        txn: Timestamp,
        is_txn_file: bool,
    ) -> Result<PrimaryRecord> {
        let request = |_: &CachedRegion| kvrpcpb::CheckTxnStatusRequest {
            primary_key: primary.as_bytes().clone(),
            lock_ts: txn.as_u64(),
            is_txn_file,
            ..Default::default()
        };
        let reply = self.send(call, primary, request).await?;
        match reply.error.map(|error| KeyFailure::from(*error)) {
            None if reply.commit_version == 0 => Ok(PrimaryRecord::NotCommitted),
            None => Ok(PrimaryRecord::Committed(reply.commit_version.into())),
            Some(KeyFailure::TxnNotFound | KeyFailure::PrimaryMismatch { is_shared: true }) => {
                Ok(PrimaryRecord::Missing)
            }
            Some(failure) => Err(status_error(failure, txn, primary)),
        }
    }

    /// The outcome of a transaction, from its record on one of its keys; `None` if it has locked
    /// the key. Without a record, the store forbids the transaction to lock the key, which counts
    /// as rolled back.
    pub(crate) async fn outcome_on(
        &self,
        call: &mut Call<'_>,
        key: &Key,
        txn: Timestamp,
    ) -> Result<Option<TxnOutcome>> {
        let request = |_: &CachedRegion| kvrpcpb::CheckSecondaryLocksRequest {
            keys: vec![key.as_bytes().clone()],
            start_version: txn.as_u64(),
            ..Default::default()
        };
        let reply = self.send(call, key, request).await?;
        check_key_error(reply.error)?;
        Ok(match reply.commit_ts {
            0 if reply.locks.is_empty() => Some(TxnOutcome::RolledBack),
            0 => None,
            commit_ts => Some(TxnOutcome::Committed(commit_ts.into())),
        })
    }
}

/// The request that checks the status of a lock's transaction at the time `now`.
fn check_request(
    lock: &TxnLock,
    caller: LockCaller,
    now: Timestamp,
) -> kvrpcpb::CheckTxnStatusRequest {
    // A lock without a TTL counts as expired, whatever the TTL of its primary is.
    let current_ts = match lock.ttl_ms {
        0 => Timestamp::MAX,
        _ => now,
    };
    kvrpcpb::CheckTxnStatusRequest {
        primary_key: lock.primary.as_bytes().clone(),
        lock_ts: lock.txn.as_u64(),
        caller_start_ts: caller.start_ts().as_u64(),
        current_ts: current_ts.as_u64(),
        resolving_pessimistic_lock: lock.kind == LockKind::Pessimistic,
        verify_is_primary: true,
        is_txn_file: lock.is_txn_file,
        ..Default::default()
    }
}

/// The error for a refused `CheckTxnStatus`.
pub(super) fn status_error(failure: KeyFailure, txn: Timestamp, primary: &Key) -> Error {
    match failure {
        KeyFailure::PrimaryMismatch { .. } => Error::protocol(format!(
            "cannot check the status of transaction {txn}: the lock on its supposed primary key {primary} names another one"
        )),
        KeyFailure::TxnNotFound => Error::status_not_found(txn, primary),
        failure => failure.into_error(),
    }
}

/// The status of a transaction whose primary key has neither its lock nor its record, as long as
/// the lock that was met has not expired.
fn presumed_alive(lock: &TxnLock) -> LockHolderStatus {
    LockHolderStatus::Alive {
        ttl_ms: lock.ttl_ms,
        pushed: false,
        primary: None,
    }
}
