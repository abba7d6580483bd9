//! The reader with which a serializable commit validates its reads, and its waits for locks.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::{EncounteredLocks, SnapshotReader};
use crate::base::{BackoffKind, Instant, Result, Timestamp};
use crate::call::Call;
use crate::txn::lock::verdict::{LockCaller, ReadScope};
use crate::txn::lock::{TxnLock, locked};

/// Lock holders are checked in groups, each this many times as large as the one before.
const GROUP_GROWTH: usize = 8;

/// The lock waits of a commit that reads while it holds locks, and so may not wait for every other
/// transaction.
pub(crate) trait ValidationWaits: Send + Sync {
    /// Fails if the commit does not resolve the lock.
    fn before_resolution(&self, lock: &TxnLock) -> Result<()>;

    /// Fails if the commit must not wait for a lock that it can't bypass, or has waited too long.
    fn before_wait<'a>(
        &'a self,
        call: &'a Call<'_>,
        lock: &'a TxnLock,
        since: Instant,
    ) -> BoxFuture<'a, Result<()>>;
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

    /// Resolves the locks that blocked a validation, and backs off if the commit may wait for them.
    pub(super) async fn resolve_for_validation(
        &self,
        validator: &dyn ValidationWaits,
        call: &mut Call<'_>,
        met: &mut EncounteredLocks,
        mut locks: Vec<TxnLock>,
    ) -> Result<()> {
        for lock in &locks {
            validator.before_resolution(lock)?;
        }

        let caller = LockCaller::Reader {
            ts: self.version,
            scope: ReadScope::ManyKeys,
        };
        // One live lock is enough to end the checks, and the youngest transaction is the most
        // likely to be alive. If each of many concurrent commits checked all the others, the number
        // of requests would be quadratic.
        locks.sort_by_key(|lock| Reverse(lock.txn));
        let mut rest = &locks[..];
        let mut group_len = 1;
        let mut can_bypass_more = false;
        let mut wait_ms = None;
        while !rest.is_empty() && wait_ms.is_none() {
            let transactions = rest.chunk_by(|one, other| one.txn == other.txn);
            let lock_count = transactions.take(group_len).map(<[_]>::len).sum();
            let (group, later) = rest.split_at(lock_count);
            rest = later;
            group_len *= GROUP_GROWTH;

            let resolver = &self.shared.resolver;
            let resolved = resolver.resolve(call, caller, group.to_vec()).await?;
            for lock in group.iter().filter(|it| resolved.live.contains(&it.txn)) {
                let since = *met.blocked_since.get_or_insert(call.now());
                validator.before_wait(call, lock, since).await?;
            }
            wait_ms = resolved.wait_ms;
            can_bypass_more |= self.record_resolution(met, resolved);
        }

        if can_bypass_more && wait_ms.is_none() {
            return Ok(());
        }
        let kind = BackoffKind::TxnLockFast;
        let limit = call.options().commit_lock_timeout.unwrap_or(Duration::MAX);
        let time_left = limit.saturating_sub(call.backed_off(kind));
        let cap = wait_ms.map(|ms| Duration::from_millis(ms).min(time_left));
        call.back_off_at_most(cap, kind, locked(&locks)).await
    }
}
