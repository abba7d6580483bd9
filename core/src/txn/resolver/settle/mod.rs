//! Decides a transaction at once, without waiting for its locks to expire.
//!
//! Each request that finds no commit also leaves a protected rollback record, so that no late
//! request of the transaction can change the outcome. `late_prewrites` handles the one exception.

mod planted;

use std::sync::Arc;

use tikv_proto::kvrpcpb::CheckTxnStatusRequest;

use super::LockResolver;
use super::cleanup::Cleanups;
use super::status::status_error;
use crate::base::{BackoffKind, CommitToken, Error, Key, Result, Timestamp, boxed};
use crate::call::Call;
use crate::plant;
use crate::routing::CachedRegion;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::TxnLock;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::TxnOutcome;

impl LockResolver {
    /// The final outcome of a transaction. It is rolled back unless it is committed.
    ///
    /// # Errors
    ///
    /// [`Error::SnapshotTooOld`] if GC may have removed the record of its commit.
    pub(crate) async fn settle(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        token: &CommitToken,
    ) -> Result<TxnOutcome> {
        plant!(boxed(planted::settle(self, call, &token.primary, token.start_ts)).await);
        let txn = token.start_ts;
        let (decided, locked_keys) = self.decide(call, token).await?;
        // TiKV also reports a rollback if GC has removed the commit record. GC advances the safe
        // point before it removes records. So a safe point that is loaded after the response shows
        // whether GC may have removed this record.
        if decided == TxnOutcome::RolledBack {
            let safe_point = self.cluster.pd.gc_state(call).await?.txn_safe_point;
            if safe_point >= txn {
                return Err(Error::SnapshotTooOld {
                    start_ts: txn,
                    safe_point,
                });
            }
        }

        let mut cleanups = Cleanups::default();
        for key in locked_keys {
            cleanups.add_key(txn, decided, key);
        }
        self.clean_up_later(call, "resolve_async_commit", cleanups);
        Ok(decided)
    }

    /// The outcome according to the stores, with the keys that are known to be still locked.
    async fn decide(
        &self,
        call: &mut Call<'_>,
        token: &CommitToken,
    ) -> Result<(TxnOutcome, Vec<Key>)> {
        let lock = match self
            .end_on_primary(call, status_request(&token.primary, token.start_ts))
            .await?
        {
            PrimaryState::Ended(decided) => return Ok((decided, Vec::new())),
            PrimaryState::AsyncLock(lock) => lock,
        };
        if !token.max_commit_ts.is_zero() {
            // Both steps must precede the check of the secondaries: see `late_prewrites`.
            self.wait_for_safe_window(call, &lock, token.max_commit_ts)
                .await?;
            self.raise_max_ts(call, &lock).await?;
        }
        let decided = match self.check_secondaries(call, &lock).await? {
            Some((committed @ TxnOutcome::Committed(_), mut keys)) => {
                keys.push(token.primary.clone());
                return Ok((committed, keys));
            }
            // A secondary has no lock. A late prewrite of that key may still fall back to two-phase
            // commit, so the primary decides: see `late_prewrites`.
            Some((TxnOutcome::RolledBack, _)) => self.end_as_two_phase(call, &lock).await?,
            None => self.end_after_fallback(call, &lock).await?,
        };
        Ok((decided, lock.secondaries))
    }

    /// Decides a transaction with an async lock on its primary, and an ordinary one on another key.
    async fn end_after_fallback(&self, call: &mut Call<'_>, lock: &TxnLock) -> Result<TxnOutcome> {
        plant!(SettleIgnoresFallback => Ok(TxnOutcome::Committed(lock.min_commit_ts)));
        self.end_as_two_phase(call, lock).await
    }

    /// Decides by its primary a transaction that its prewrites can no longer commit.
    pub(super) async fn end_as_two_phase(
        &self,
        call: &mut Call<'_>,
        lock: &TxnLock,
    ) -> Result<TxnOutcome> {
        let request = CheckTxnStatusRequest {
            force_sync_commit: true,
            ..status_request(&lock.key, lock.txn)
        };
        match self.end_on_primary(call, request).await? {
            PrimaryState::Ended(decided) => Ok(decided),
            PrimaryState::AsyncLock(_) => Err(still_locked(lock.txn)),
        }
    }

    async fn end_on_primary(
        &self,
        call: &mut Call<'_>,
        request: CheckTxnStatusRequest,
    ) -> Result<PrimaryState> {
        let primary = Key::from(request.primary_key.clone());
        let txn = request.lock_ts.into();
        let reply = loop {
            let mut reply = self
                .send(call, &primary, |_: &CachedRegion| request.clone())
                .await?;
            match reply.error.take().map(|error| KeyFailure::from(*error)) {
                None => break reply,
                // TiKV checks no status on a key whose lock other transactions share.
                Some(failure @ KeyFailure::PrimaryMismatch { is_shared: true }) => {
                    if let Some(decided) = self.outcome_on(call, &primary, txn).await? {
                        return Ok(PrimaryState::Ended(decided));
                    }
                    // The transaction has locked the key since.
                    let cause = status_error(failure, txn, &primary);
                    call.back_off(BackoffKind::TxnLockFast, cause).await?;
                }
                Some(failure) => return Err(status_error(failure, txn, &primary)),
            }
        };

        Ok(match LockHolderStatus::from_reply(reply)? {
            LockHolderStatus::Committed(at) => PrimaryState::Ended(TxnOutcome::Committed(at)),
            LockHolderStatus::RolledBack | LockHolderStatus::Unknown => {
                PrimaryState::Ended(TxnOutcome::RolledBack)
            }
            LockHolderStatus::Alive {
                primary: Some(lock),
                ..
            } if lock.use_async_commit => PrimaryState::AsyncLock(lock),
            LockHolderStatus::Alive { .. } => return Err(still_locked(txn)),
        })
    }
}

/// The result of a request that ends a transaction on its primary key.
enum PrimaryState {
    Ended(TxnOutcome),
    /// TiKV leaves the lock of an async commit, whose secondaries decide.
    AsyncLock(Box<TxnLock>),
}

/// The request that treats the primary lock as expired. With `resolving_pessimistic_lock`, TiKV
/// would leave no rollback record, and a late prewrite could still commit.
fn status_request(primary: &Key, txn: Timestamp) -> CheckTxnStatusRequest {
    CheckTxnStatusRequest {
        primary_key: primary.as_bytes().clone(),
        lock_ts: txn.as_u64(),
        current_ts: Timestamp::MAX.as_u64(),
        rollback_if_not_exist: true,
        verify_is_primary: true,
        ..Default::default()
    }
}

fn still_locked(txn: Timestamp) -> Error {
    Error::protocol(format!(
        "TiKV has kept the primary lock of transaction {txn} after a forced rollback"
    ))
}
