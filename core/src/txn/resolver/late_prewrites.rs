//! Keeps late prewrites from completing an async commit that another client ends.
//!
//! A rollback record stops a prewrite, with one exception: TiKV does not look for it on a key that
//! a pessimistic transaction writes without a lock. Such a prewrite can't be refused. But once the
//! store's `max_ts` has passed the commit's `max_commit_ts`, it falls back to two-phase commit, and
//! the primary decides. So ending such a commit takes these steps, in this order:
//!
//! 1. PD's time passes `max_commit_ts`. That is the case if the lock has expired.
//! 2. The resolver raises `max_ts`, which can lag by many seconds on a store without reads.
//! 3. It checks the secondaries.
//! 4. If one is missing, it rolls back the primary, which the owner may still commit first.

use std::time::Duration;

use tikv_proto::kvrpcpb::{BatchGetRequest, BatchGetResponse};

use super::{LockResolver, Statuses};
use crate::base::{BackoffKind, Key, Mutex, Result, Timestamp, Why};
use crate::call::Call;
use crate::dispatch::to_bytes;
use crate::txn::key_error::check_key_error;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::{TxnLock, locked};

impl LockResolver {
    /// Waits once for the safe windows of all these transactions, before a forced rollback. A lock
    /// does not show the length of its window, which is taken to be this client's.
    pub(super) async fn wait_for_open_commits(
        &self,
        call: &mut Call<'_>,
        statuses: &Statuses,
    ) -> Result<()> {
        let primaries = statuses
            .values()
            .filter_map(|checked| match &checked.status {
                LockHolderStatus::Alive { primary, .. } => primary.as_deref(),
                _ => None,
            });
        let last_to_expire = primaries
            .filter(|it| may_ignore_rollbacks(it))
            .max_by_key(|it| expiry_ms(it));
        let Some(last_to_expire) = last_to_expire else {
            return Ok(());
        };
        let now_ms = self.cluster.oracle.timestamp(call).await?.physical_ms();
        let window_ms = call.config().txn.safe_window.as_millis() as u64;
        let end = Timestamp::new(now_ms.saturating_add(window_ms), 0);
        self.wait_for_safe_window(call, last_to_expire, end).await
    }

    /// Waits until PD has passed `max_commit_ts`.
    pub(super) async fn wait_for_safe_window(
        &self,
        call: &mut Call<'_>,
        primary: &TxnLock,
        max_commit_ts: Timestamp,
    ) -> Result<()> {
        // A lock outlives the safe window, so its expiry bounds the wait, whatever `max_commit_ts`
        // a commit token has.
        let end_ms = max_commit_ts.physical_ms().min(expiry_ms(primary));
        let cause = || locked(std::slice::from_ref(primary));
        let mut now = self.cluster.oracle.timestamp(call).await?;
        let mut has_slept = false;
        while let Some(remaining_ms) = end_ms.checked_sub(now.physical_ms()) {
            if has_slept {
                // The budget ends the wait if PD's clock stands still.
                call.back_off(BackoffKind::TxnLock, cause()).await?;
            } else {
                has_slept = true;
                let end = call.now() + Duration::from_millis(remaining_ms + 1);
                let why = Why::Backoff(BackoffKind::TxnLock);
                let slept = call.wait(why, call.io().sleep_until(end, why)).await;
                slept.map_err(|error| error.or_last(cause))?;
            }
            now = self.cluster.oracle.timestamp(call).await?;
        }
        Ok(())
    }

    /// Raises the `max_ts` of the stores that lead the secondaries, by reading those keys at a new
    /// timestamp. A later leader takes its `max_ts` from PD.
    pub(super) async fn raise_max_ts(&self, call: &mut Call<'_>, primary: &TxnLock) -> Result<()> {
        let now = self.cluster.oracle.timestamp(call).await?;
        let mut keys = primary.secondaries.clone();
        keys.sort();
        let request = |keys: Vec<&Key>| BatchGetRequest {
            keys: to_bytes(keys),
            version: now.as_u64(),
            ..Default::default()
        };
        loop {
            // A store reports a lock in its memory before it has checked that it is the leader. So
            // such a response does not show that the leader's `max_ts` is raised.
            let refusal = Mutex::new(None);
            let on_response = |_, reply: BatchGetResponse| {
                if let Err(error) = check_key_error(reply.error) {
                    *refusal.lock() = Some(error);
                }
                Ok(())
            };
            self.for_each_region(call, &keys, request, on_response)
                .await?;
            match refusal.into_inner() {
                Some(error) => call.back_off(BackoffKind::TxnLockFast, error).await?,
                None => return Ok(()),
            }
        }
    }
}

/// Whether an async commit may write keys for which it has no pessimistic lock. The primary lock
/// does not show such keys, so this holds for each pessimistic transaction with secondaries.
pub(super) fn may_ignore_rollbacks(primary: &TxnLock) -> bool {
    primary.for_update_ts.is_some() && !primary.secondaries.is_empty()
}

fn expiry_ms(lock: &TxnLock) -> u64 {
    lock.txn.physical_ms().saturating_add(lock.ttl_ms)
}
