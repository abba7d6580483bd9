//! Validates the reads of a serializable transaction: once its keys are locked, it reads them again
//! at the commit timestamp, and a difference is a conflict.
//!
//! A read at that timestamp is final. It meets every lock that could commit at or below it, and it
//! raises `max_ts`, so that later async and one-phase commits land above it. The transaction must
//! then commit at exactly that timestamp, so its locks have no `min_commit_ts`: readers can't push
//! such locks, and wait for them.

use std::sync::Arc;

use futures_util::TryStreamExt;
use futures_util::future::{BoxFuture, try_join3};

use super::{Committer, planted};
use crate::backoff::budget;
use crate::base::{BackoffKind, Instant, Key, Result, Timestamp, boxed};
use crate::call::Call;
use crate::commit::mode::AllowedModes;
use crate::commit::validation::{read_changed, waits_for};
use crate::dispatch::{ScanCursor, concurrency};
use crate::driver::Io;
use crate::plant;
use crate::task::unordered;
use crate::txn::lock::{TxnLock, locked};
use crate::txn::read_set::{ExpectedRange, ExpectedRow};
use crate::txn::snapshot::{LockedRows, SnapshotReader, ValidationWaits, ValueRequest};
use crate::txn::unattended::progress_timeout;

/// The most scan requests in flight.
const SCAN_CONCURRENCY: usize = 128;

impl Committer {
    /// Whether the commit should let its locks expire. Otherwise one slow store would make its keys
    /// on all other stores unreadable, for as long as it retries.
    pub(super) fn blocks_readers_without_progress(&self, io: &Io<'_>) -> bool {
        if self.validation.is_none() {
            return false;
        }
        let Some(progress) = io.task_progress() else {
            return false;
        };
        let idle = io.now().since(progress.state().advanced_at.max(io.began()));
        idle >= progress_timeout(&self.input.call_options.config)
    }

    /// Fails with a write conflict if a read has changed by the commit timestamp `at`.
    pub(super) async fn validate(self: &Arc<Self>, call: &Call<'_>, at: Timestamp) -> Result<()> {
        plant!(boxed(planted::validate(self, call, at)).await);
        // The validation needs a new reader. The old reader bypasses the locks of the transactions
        // that it has pushed, and such a transaction may have committed below `at`.
        let reader = self
            .input
            .reads
            .for_validation(at, self.start_ts, self.clone());
        self.reread(call, &reader).await
    }

    /// Repeats all reads of the validation with `reader`. Fails at the first difference.
    pub(super) async fn reread(&self, call: &Call<'_>, reader: &SnapshotReader) -> Result<()> {
        let Some(plan) = self.validation.as_deref() else {
            return Ok(());
        };

        let check_values = self.reread_keys(call, reader, &plan.values, ValueRequest::Value);
        let check_versions = self.reread_keys(call, reader, &plan.versions, ValueRequest::CommitTs);
        let scans = plan
            .ranges
            .iter()
            .map(|it| self.reread_range(call, reader, it));
        let scans_max = concurrency(call.config(), SCAN_CONCURRENCY);
        let check_ranges = unordered(scans, scans_max).try_collect::<()>();
        if call.config().stores.max_in_flight.is_none() {
            return try_join3(check_values, check_versions, check_ranges)
                .await
                .map(drop);
        }
        // One after the other, since each may use the whole limit of requests in flight.
        check_values.await?;
        check_versions.await?;
        check_ranges.await
    }

    async fn reread_keys(
        &self,
        call: &Call<'_>,
        reader: &SnapshotReader,
        rows: &[ExpectedRow],
        wanted: ValueRequest,
    ) -> Result<()> {
        let keys: Vec<Key> = rows.iter().map(|row| row.key.clone()).collect();
        let found = reader
            .batch_get(&mut call.step(budget::READ_MS), &keys, wanted)
            .await?;
        for (row, current) in rows.iter().zip(found) {
            if !row.matches(current.as_ref()) {
                return Err(read_changed(&self.input, row.key.clone(), Timestamp::ZERO));
            }
        }
        Ok(())
    }

    fn reread_range<'a>(
        &'a self,
        call: &'a Call<'_>,
        reader: &'a SnapshotReader,
        expected: &'a ExpectedRange,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let mut cursor = ScanCursor::new(expected.range.clone(), false, expected.keys_only);
            let mut pages = 0;
            while !cursor.done {
                let before = cursor.clone();
                let call = &mut call.step(budget::READ_MS);
                let page = reader
                    .scan_page(
                        call,
                        &mut cursor,
                        expected.row_limit(pages),
                        LockedRows::Wait,
                    )
                    .await?;
                let is_locked = |key: &[u8]| self.input.mutations.locks(key);
                if let Some(key) =
                    expected.changed_key(&cursor.covered_since(&before), &page, is_locked)
                {
                    return Err(read_changed(&self.input, key, Timestamp::ZERO));
                }
                pages += 1;
                call.io().advance();
            }
            Ok(())
        })
    }
}

impl ValidationWaits for Committer {
    fn before_resolution(&self, lock: &TxnLock) -> Result<()> {
        if self.input.locks_conflict {
            Err(read_changed(&self.input, lock.key.clone(), lock.txn))
        } else {
            Ok(())
        }
    }

    fn before_wait<'a>(
        &'a self,
        call: &'a Call<'_>,
        lock: &'a TxnLock,
        since: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            if !waits_for(self.start_ts, lock.txn) {
                return Err(read_changed(&self.input, lock.key.clone(), lock.txn));
            }

            let waited = call.backed_off(BackoffKind::TxnLockFast);
            if call
                .options()
                .commit_lock_timeout
                .is_some_and(|limit| waited >= limit)
            {
                return Err(locked(std::slice::from_ref(lock)).after_waiting(waited));
            }

            match self.on_blocked(call, AllowedModes::NONE, lock, since).await {
                Err(error) if error.is_conflict() => {
                    Err(read_changed(&self.input, lock.key.clone(), lock.txn))
                }
                result => result,
            }
        })
    }
}
