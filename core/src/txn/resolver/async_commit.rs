//! Recovers an async commit whose primary lock has expired: its secondaries decide the outcome.

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::cleanup::{Cleanups, copy_keys, count_task};
use super::late_prewrites::may_ignore_rollbacks;
use super::status::{AsyncPrimary, PrimaryRecord};
use super::{LockResolver, SecondaryCheckKey};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Key, Mutex, Result, Timestamp, Why, boxed};
use crate::call::Call;
use crate::dispatch::{KeyRequest, to_bytes};
use crate::driver::Io;
use crate::task::{Dropped, until};
use crate::telemetry::metrics::TxnMeasure;
use crate::txn::key_error::check_key_error;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::{LockCaller, TxnOutcome};
use crate::txn::lock::{TxnLock, locked};
use crate::txn::unattended;

/// Callers within one interval of this many milliseconds share requests, and at first wait only
/// that long for them, so that one lost response does not block all callers.
const SHARED_MS: u64 = 2_000;
/// The longest time for which a caller waits for shared requests.
const WAIT_MAX: Duration = Duration::from_millis(4 * SHARED_MS);

/// The result of the task that checks the secondaries. `None`: the primary decides after all.
type RecoveryResult = Result<Option<LockHolderStatus>>;

/// The next step of a caller that has waited for the shared check of the secondaries.
enum RecoveryStep {
    /// The check has found this outcome.
    Return(LockHolderStatus),
    /// The check has not ended in time, so the caller backs off and waits again.
    Retry,
    /// The primary and a secondary have no record, so the key of the caller's lock decides.
    CheckLockedKey,
    /// A secondary was prewritten without async commit, so the primary decides.
    CheckPrimary,
}

impl RecoveryStep {
    /// Chooses the step from the result of a wait for the shared task.
    ///
    /// # Errors
    ///
    /// The task has failed or was dropped, or the wait has failed other than by its timeout.
    fn after(waited: Result<Result<RecoveryResult, Dropped>>) -> Result<Self> {
        let status = match waited {
            Ok(Ok(recovery)) => recovery?,
            Ok(Err(dropped)) => return Err(dropped.into()),
            Err(Error::DeadlineExceeded(_)) => return Ok(RecoveryStep::Retry),
            Err(error) => return Err(error),
        };
        Ok(match status {
            Some(LockHolderStatus::Unknown) => RecoveryStep::CheckLockedKey,
            Some(status) => RecoveryStep::Return(status),
            None => RecoveryStep::CheckPrimary,
        })
    }
}

impl LockResolver {
    /// Determines the outcome of an async commit with an expired primary from its secondaries.
    /// Concurrent callers share the requests. All keys of the transaction are cleaned up in the
    /// background.
    pub(super) async fn end_async_commit(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        lock: &TxnLock,
        status: &LockHolderStatus,
        caller: LockCaller,
    ) -> Result<LockHolderStatus> {
        let LockHolderStatus::Alive {
            primary: Some(primary),
            ..
        } = status
        else {
            return Ok(status.clone());
        };
        // The timeout doubles. The result that the primary decides is not cached, so with a fixed
        // timeout, a slow check with that result would never be used.
        let mut timeout = Duration::from_millis(SHARED_MS);
        loop {
            if let Some(status) = self.ended.lock().get(lock.txn) {
                return Ok(status.clone());
            }

            let step = self.wait_for_recovery(call, lock, primary, timeout).await?;
            match step {
                RecoveryStep::Return(status) => return Ok(status),
                RecoveryStep::CheckLockedKey => return boxed(self.status_by_key(call, lock)).await,
                RecoveryStep::CheckPrimary => {
                    return self
                        .status_of(call, lock, caller, AsyncPrimary::TreatAsTwoPhase)
                        .await;
                }
                RecoveryStep::Retry => {
                    let cause = locked(std::slice::from_ref(lock));
                    call.back_off(BackoffKind::TxnLock, cause).await?;
                }
            }
            timeout = (timeout * 2).min(WAIT_MAX);

            // The owner may have ended the transaction meanwhile.
            let status = boxed(self.status_of(call, lock, caller, AsyncPrimary::Keep)).await?;
            if !matches!(status, LockHolderStatus::Alive { .. }) {
                return Ok(status);
            }
        }
    }

    /// Starts or joins the shared check of the secondaries, and waits up to `timeout` for it.
    async fn wait_for_recovery(
        self: &Arc<Self>,
        call: &Call<'_>,
        lock: &TxnLock,
        primary: &TxnLock,
        timeout: Duration,
    ) -> Result<RecoveryStep> {
        let mut primary = primary.clone();
        primary.is_txn_file |= lock.is_txn_file;
        let resolver = self.clone();
        let work = move |io| resolver.run_recovery(io, primary);
        let io = call.io();
        let now = call.now();
        let key = SecondaryCheckKey {
            txn: lock.txn,
            interval: now.as_millis() / SHARED_MS,
        };
        let shared = self.secondaries.join(io, "check_secondaries", key, work);
        let limited = until(io, Some(now + timeout), Why::Response, shared);

        // Only the call's own limits fail here. The expiry of `timeout` is in the inner result.
        let waited = call.wait(Why::Response, limited).await;
        let cause = || locked(std::slice::from_ref(lock));
        let waited = waited.map_err(|error| error.or_last(cause))?;
        RecoveryStep::after(waited)
    }

    /// Runs the task that the callers of [`end_async_commit`](Self::end_async_commit) share.
    async fn run_recovery(
        self: Arc<Self>,
        io: Io<'static>,
        mut primary: TxnLock,
    ) -> RecoveryResult {
        io.note(TxnMeasure::Resolver("resolve_async_commit"));
        let _counted = count_task(&io, "check_secondaries");
        copy_keys(&mut primary);

        // By then the last caller has stopped waiting. Later callers may still use the result.
        let abandoned_at = io.now() + Duration::from_millis(SHARED_MS) + WAIT_MAX;
        let abandoned = io.sleep_until(abandoned_at, Why::CallerDeadline);
        let work = boxed(self.end_by_secondaries(&io, &primary));
        unattended::limit_after(&io, &self.cluster, abandoned, work).await?
    }

    /// Reads the status of a transaction from the key of `lock`. Used if the primary and a
    /// secondary have no record of the transaction.
    async fn status_by_key(&self, call: &mut Call<'_>, lock: &TxnLock) -> Result<LockHolderStatus> {
        Ok(match self.outcome_on(call, &lock.key, lock.txn).await? {
            // The key is still locked. GC collects no record of a transaction that still has a
            // lock, so the missing records were never written, and the transaction did not commit.
            None => LockHolderStatus::RolledBack,
            // The lock is gone, so GC may have collected a commit record. TiKV reports a rollback
            // for any key without a record, which therefore proves nothing.
            Some(TxnOutcome::RolledBack) => LockHolderStatus::Unknown,
            Some(committed) => committed.status(),
        })
    }

    /// Checks the secondaries of `primary` for the outcome, and cleans up all keys of the
    /// transaction in the background. `None`: the primary decides after all.
    async fn end_by_secondaries(
        self: &Arc<Self>,
        io: &Io<'_>,
        primary: &TxnLock,
    ) -> RecoveryResult {
        let mut call = Call::new(io, &self.cluster.call_options, budget::ASYNC_RESOLVE_MS);
        if may_ignore_rollbacks(primary) {
            // This must precede the check of the secondaries: see `late_prewrites`.
            self.raise_max_ts(&mut call, primary).await?;
        }
        let Some((mut outcome, keys)) = self.check_secondaries(&mut call, primary).await? else {
            return Ok(None);
        };
        if outcome == TxnOutcome::RolledBack {
            // A missing record may also mean that GC has removed a commit record. In that case the
            // primary is no longer locked, so check it.
            let record =
                self.primary_record(&mut call, &primary.key, primary.txn, primary.is_txn_file);
            match record.await? {
                PrimaryRecord::Committed(commit_ts) => outcome = TxnOutcome::Committed(commit_ts),
                // A late prewrite of the missing key may still succeed, as a two-phase lock.
                PrimaryRecord::NotCommitted if may_ignore_rollbacks(primary) => {
                    outcome = self.end_as_two_phase(&mut call, primary).await?;
                }
                PrimaryRecord::NotCommitted => {}
                PrimaryRecord::Missing => return Ok(Some(LockHolderStatus::Unknown)),
            }
        }

        // An earlier check may have seen a commit record that GC has removed since. That commit
        // counts, and the remaining keys must be committed too.
        let status = self.cache(&mut call, primary.txn, outcome.status()).await?;
        if let LockHolderStatus::Committed(commit_ts) = status {
            outcome = TxnOutcome::Committed(commit_ts);
        }

        let mut cleanups = Cleanups::default();
        if primary.is_txn_file {
            cleanups.txn_files.insert(primary.txn);
        }
        for key in keys.into_iter().chain([primary.key.clone()]) {
            cleanups.add_key(primary.txn, outcome, key);
        }
        self.clean_up_later(&call, "resolve_async_commit", cleanups);
        Ok(Some(status))
    }

    /// The outcome according to the secondaries of `primary`, with the keys that are
    /// still locked. `None` if one of them was prewritten without async commit.
    pub(super) async fn check_secondaries(
        &self,
        call: &mut Call<'_>,
        primary: &TxnLock,
    ) -> Result<Option<(TxnOutcome, Vec<Key>)>> {
        let secondaries = Mutex::new(Some(Secondaries::new(primary.min_commit_ts)));
        let mut keys = primary.secondaries.clone();
        keys.sort();
        let request = |keys: Vec<&Key>| kvrpcpb::CheckSecondaryLocksRequest {
            keys: to_bytes(keys),
            start_version: primary.txn.as_u64(),
            ..Default::default()
        };
        let on_response = |sent: KeyRequest, reply: kvrpcpb::CheckSecondaryLocksResponse| {
            check_key_error(reply.error)?;
            let locks = reply.locks.into_iter().map(TxnLock::from).collect();
            let mut secondaries = secondaries.lock();
            if let Some(so_far) = &mut *secondaries {
                let is_async_commit =
                    so_far.add(primary.txn, sent.len, locks, reply.commit_ts.into())?;
                if !is_async_commit {
                    *secondaries = None;
                }
            }
            Ok(())
        };
        self.for_each_region(call, &keys, request, on_response)
            .await?;
        Ok(secondaries.into_inner().map(Secondaries::end))
    }
}

/// The results so far of checking the secondaries of an async commit.
/// (client-go: `asyncResolveData`)
struct Secondaries {
    /// The highest `min_commit_ts` while all keys are locked. Once a lock was missing, the commit
    /// timestamp that TiKV has reported, or zero for a rollback.
    commit_ts: Timestamp,
    /// Set once a lock was missing. From then on only a commit record changes the outcome: GC may
    /// have collected the records of other keys.
    has_missing_lock: bool,
    locked: Vec<Key>,
}

impl Secondaries {
    fn new(min_commit_ts: Timestamp) -> Self {
        Secondaries {
            commit_ts: min_commit_ts,
            has_missing_lock: false,
            locked: Vec::new(),
        }
    }

    /// Adds the response for `key_count` keys. Returns `false` if a key was prewritten without
    /// async commit.
    fn add(
        &mut self,
        txn: Timestamp,
        key_count: usize,
        locks: Vec<TxnLock>,
        commit_ts: Timestamp,
    ) -> Result<bool> {
        if locks.len() < key_count {
            // TiKV stops at the first key that is committed or rolled back. It then returns fewer
            // locks than keys, and the outcome of that key in `commit_ts`.
            self.add_missing_lock(txn, commit_ts)?;
            return Ok(true);
        }

        for lock in locks {
            if lock.txn != txn {
                return Err(Error::protocol(format!(
                    "asked for the locks of transaction {txn}, got one of {}",
                    lock.txn
                )));
            }
            if !lock.use_async_commit {
                return Ok(false);
            }
            if !self.has_missing_lock {
                self.commit_ts = self.commit_ts.max(lock.min_commit_ts);
            }
            self.locked.push(lock.key);
        }
        Ok(true)
    }

    /// Records that a key is not locked. It is committed at `commit_ts`. If that is zero, it is
    /// rolled back or has no record.
    ///
    /// # Errors
    ///
    /// The commit timestamp contradicts an earlier response or the primary lock.
    fn add_missing_lock(&mut self, txn: Timestamp, commit_ts: Timestamp) -> Result<()> {
        let is_committed = self.has_missing_lock && !self.commit_ts.is_zero();
        if is_committed && commit_ts.is_zero() {
            // Another key has a commit record, so GC has collected the record of this one.
            return Ok(());
        }
        if is_committed && self.commit_ts != commit_ts {
            return Err(Error::protocol(format!(
                "secondaries of transaction {txn} disagree: committed at {} and at {commit_ts}",
                self.commit_ts
            )));
        }
        if !commit_ts.is_zero() && commit_ts < self.commit_ts && !self.has_missing_lock {
            return Err(Error::protocol(format!(
                "transaction {txn} committed at {commit_ts}, below its lowest possible {}",
                self.commit_ts
            )));
        }
        self.has_missing_lock = true;
        self.commit_ts = commit_ts;
        Ok(())
    }

    /// Returns the outcome, and the keys that are known to be still locked.
    fn end(self) -> (TxnOutcome, Vec<Key>) {
        let outcome = if self.commit_ts.is_zero() {
            TxnOutcome::RolledBack
        } else {
            TxnOutcome::Committed(self.commit_ts)
        };
        (outcome, self.locked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(key: &str, min_commit_ts: u64, use_async_commit: bool) -> TxnLock {
        TxnLock {
            key: key.into(),
            txn: 5.into(),
            use_async_commit,
            min_commit_ts: min_commit_ts.into(),
            ..kvrpcpb::LockInfo::default().into()
        }
    }

    /// Adds a response about transaction 5.
    fn add(to: &mut Secondaries, keys: usize, locks: &[TxnLock], commit_ts: u64) -> Result<bool> {
        to.add(5.into(), keys, locks.to_vec(), commit_ts.into())
    }

    #[test]
    fn with_all_secondaries_locked_the_commit_is_at_the_highest_min_commit_ts() {
        let mut state = Secondaries::new(7.into());
        let locks = vec![lock("a", 6, true), lock("b", 9, true)];
        assert_eq!(add(&mut state, 2, &locks, 0), Ok(true));
        let keys = vec!["a".into(), "b".into()];
        assert_eq!(state.end(), (TxnOutcome::Committed(9.into()), keys));
    }

    #[test]
    fn a_missing_lock_decides_the_outcome_and_commit_records_must_agree() {
        for (commit_ts, outcome) in [
            (8, TxnOutcome::Committed(8.into())),
            (0, TxnOutcome::RolledBack),
        ] {
            let mut state = Secondaries::new(7.into());
            assert_eq!(
                add(&mut state, 2, &[lock("a", 99, true)], commit_ts),
                Ok(true)
            );
            assert_eq!(add(&mut state, 1, &[lock("b", 99, true)], 0), Ok(true));
            assert_eq!(add(&mut state, 1, &[], 0), Ok(true));
            assert_eq!(state.end(), (outcome, vec!["b".into()]));
        }
        let mut state = Secondaries::new(7.into());
        assert!(add(&mut state, 1, &[], 6).is_err());

        // A commit record counts more than a missing one, but two must agree.
        assert_eq!(add(&mut state, 1, &[], 0), Ok(true));
        assert_eq!(add(&mut state, 1, &[], 8), Ok(true));
        assert!(add(&mut state, 1, &[], 77).is_err());
        assert_eq!(state.end().0, TxnOutcome::Committed(8.into()));
    }

    #[test]
    fn the_primary_decides_if_a_secondary_has_a_two_phase_lock() {
        let mut state = Secondaries::new(7.into());
        assert_eq!(add(&mut state, 1, &[lock("a", 0, false)], 0), Ok(false));
        let mut other = lock("a", 0, true);
        other.txn = 6.into();
        assert!(add(&mut state, 1, &[other], 0).is_err());
    }
}
