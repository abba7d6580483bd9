//! The reader with which a serializable commit validates its reads, and its waits for locks.

use std::sync::Arc;
use std::time::Duration;

use super::{EncounteredLocks, SnapshotReader};
use crate::base::{BackoffKind, Instant, Result, Timestamp};
use crate::call::Call;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::lock::{TxnLock, locked};

/// The lock waits of a commit that reads while it holds locks, and so may not wait for all others.
pub(crate) trait ValidationWaits: Send + Sync {
    /// Fails if the commit does not resolve the lock.
    fn before_resolution(&self, lock: &TxnLock) -> Result<()>;

    /// Fails if the commit must not wait for a lock that it can't bypass, or has waited too long.
    fn before_wait(&self, call: &Call<'_>, lock: &TxnLock, since: Instant) -> Result<()>;
}

impl SnapshotReader {
    /// Creates a reader at `version` that ignores the locks of the transaction `own`. It has no
    /// cache, and continues while the client closes, as the rest of a commit does.
    pub(crate) fn for_validation(
        &self,
        version: Timestamp,
        own: Timestamp,
        validator: Arc<dyn ValidationWaits>,
    ) -> Self {
        let mut reader = SnapshotReader::new(self.shared.clone(), version);
        reader.ignore_locks_of(own, &Arc::default());
        reader.validator = Some(validator);
        reader
    }

    /// Resolves the locks that blocked a validation, and backs off if it may wait for them.
    pub(super) async fn resolve_for_validation(
        &self,
        validator: &dyn ValidationWaits,
        call: &mut Call<'_>,
        met: &mut EncounteredLocks,
        locks: Vec<TxnLock>,
    ) -> Result<()> {
        locks
            .iter()
            .try_for_each(|lock| validator.before_resolution(lock))?;
        let caller = LockCaller::Reader {
            ts: self.version,
            lite: false,
        };
        let resolved = self
            .shared
            .resolver
            .resolve(call, caller, locks.clone())
            .await?;
        for lock in locks
            .iter()
            .filter(|lock| resolved.live.contains(&lock.txn))
        {
            validator.before_wait(call, lock, *met.blocked_since.get_or_insert(call.now()))?;
        }
        let kind = BackoffKind::TxnLockFast;
        let limit = call.options().commit_lock_timeout.unwrap_or(Duration::MAX);
        let left = limit.saturating_sub(call.backed_off(kind));
        let cap = resolved
            .wait_ms
            .map(|ms| Duration::from_millis(ms).min(left));
        match self.record(met, resolved) && cap.is_none() {
            true => Ok(()),
            false => call.back_off_at_most(cap, kind, locked(&locks)).await,
        }
    }
}
