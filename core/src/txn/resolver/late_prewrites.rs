//! Keeps late prewrites from completing an async commit that is ended before its locks expire.
//!
//! A rollback record stops a prewrite, with one exception: TiKV does not look for it on a key that
//! a pessimistic transaction writes without a lock. Such a prewrite can't be refused. But once the
//! store's `max_ts` has passed the commit's `max_commit_ts`, it falls back to two-phase commit, and
//! the primary decides.

use std::time::Duration;

use tikv_proto::kvrpcpb::{BatchGetRequest, BatchGetResponse};

use super::LockResolver;
use crate::base::{BackoffKind, Key, Mutex, Result, Timestamp, Why};
use crate::call::Call;
use crate::dispatch::to_bytes;
use crate::txn::key_error::check_key_error;
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::lock::{TxnLock, locked};

impl LockResolver {
    /// Waits until PD has passed `max_commit_ts`, and raises `max_ts` for all secondaries.
    pub(super) async fn end_safe_window(
        &self,
        call: &mut Call<'_>,
        primary: &TxnLock,
        max_commit_ts: Timestamp,
    ) -> Result<()> {
        // A lock outlives the safe window, so no token can cause a longer wait.
        let end_ms = max_commit_ts.physical_ms().min(expiry_ms(primary));
        let cause = || locked(std::slice::from_ref(primary));
        let (mut now, mut has_slept) = (self.cluster.oracle.timestamp(call).await?, false);
        while let Some(left_ms) = end_ms.checked_sub(now.physical_ms()) {
            if std::mem::replace(&mut has_slept, true) {
                // The budget ends the wait if PD's clock stands still.
                call.back_off(BackoffKind::TxnLock, cause()).await?;
            } else {
                let (end, why) = (
                    call.now() + Duration::from_millis(left_ms + 1),
                    Why::Backoff(BackoffKind::TxnLock),
                );
                let slept = call.wait(why, call.io().sleep_until(end, why)).await;
                slept.map_err(|error| error.or_last(cause))?;
            }
            now = self.cluster.oracle.timestamp(call).await?;
        }
        self.raise_max_ts(call, primary.secondaries.clone(), now)
            .await
    }

    /// Reads keys on their leaders. A later leader takes its `max_ts` from PD.
    async fn raise_max_ts(
        &self,
        call: &mut Call<'_>,
        mut keys: Vec<Key>,
        to: Timestamp,
    ) -> Result<()> {
        keys.sort();
        let request = |keys: Vec<&Key>| BatchGetRequest {
            keys: to_bytes(keys),
            version: to.as_u64(),
            ..Default::default()
        };
        loop {
            // A store reports a lock in its memory before it has checked that it is the leader.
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

    /// Whether a forced rollback has to decide an async commit by its primary, since that is
    /// pessimistic, unexpired, and not committed at the end of its safe window.
    ///
    /// The lock shows neither unlocked keys nor the window, which is taken to be this client's.
    pub(super) async fn misses_safe_window(
        &self,
        call: &mut Call<'_>,
        primary: &TxnLock,
    ) -> Result<bool> {
        if primary.for_update_ts.is_none() || primary.secondaries.is_empty() {
            return Ok(false);
        }
        let now_ms = self.cluster.oracle.timestamp(call).await?.physical_ms();
        if now_ms > expiry_ms(primary) {
            return Ok(false);
        }
        let window_ms = call.config().txn.safe_window.as_millis() as u64;
        let end = Timestamp::new(now_ms.saturating_add(window_ms), 0);
        self.end_safe_window(call, primary, end).await?;
        let checked = self.check_secondaries(call, primary).await?;
        Ok(!matches!(checked, Some((TxnOutcome::Committed(_), _))))
    }
}

fn expiry_ms(lock: &TxnLock) -> u64 {
    lock.txn.physical_ms().saturating_add(lock.ttl_ms)
}
