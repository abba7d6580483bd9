//! Sends the prewrites of a commit, and determines the effect of those without a response.

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::{Committer, planted};
use crate::backoff::budget;
use crate::base::{
    BackoffKind, CommitMode, Error, Instant, Key, Mutex, Result, Timestamp, Why, boxed,
};
use crate::call::{Call, TxnStage};
use crate::commit::lock_wait::{find_busy_key_lock, is_too_late_to_resend};
use crate::commit::mode::{AllowedModes, PrewriteOutcome, PrewriteProgress};
use crate::commit::mutation::Mutations;
use crate::commit::phase::CommitEvent;
use crate::commit::prewrite::{LockConflicts, PrewriteParams};
use crate::commit::{point, prewrite};
use crate::dispatch::{
    Batch, BatchOutcome, BatchWork, CommitGuard, FanOutPolicy, RequestKind, SendOptions, fan_out,
};
use crate::plant;
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::{LockCaller, TxnOutcome};
use crate::txn::lock::{TxnLock, locked};

impl Committer {
    /// Prewrites all batches concurrently. The first error stops the others, unless it is a failed
    /// assertion of a pessimistic transaction. Returns the event and the commit mode.
    pub(super) async fn prewrite(
        &self,
        call: &Call<'_>,
        params: PrewriteParams,
        modes: AllowedModes,
    ) -> (CommitEvent, CommitMode) {
        let mut call = call.step(budget::PREWRITE_MS).in_stage(TxnStage::Prewrite);
        let policy = self.prewrite_policy(&call, modes);

        let mut is_resend = false;
        let progress = loop {
            let work = Prewrite::new(self, params, modes, is_resend);
            let all = (0..self.input.mutations.len()).collect();
            let sent = fan_out(&self.input.cluster, &mut call, &work, all, policy).await;
            let progress = work.progress.into_inner();
            let failure = sent.err().map(|failed| failed.error);
            let failed_assertion = work.failed_assertion.into_inner();
            let Some(error) = self.prewrite_error(failure, failed_assertion) else {
                break progress;
            };

            let is_past_deadline = self.deadline.is_some_and(|deadline| call.now() >= deadline);
            let may_be_committed = self.point.forbid().is_err();
            if may_be_committed && is_past_deadline && !is_resend {
                // The caller has stopped waiting with an undetermined commit. This task finishes
                // the commit, because its locks would otherwise stay until they expire. As
                // unattended work, the task has a time limit.
                call = call.step(budget::PREWRITE_MS).with_deadline(None);
                is_resend = true;
                self.point.repeat_prewrites();
                continue;
            }

            let event = if may_be_committed {
                boxed(self.outcome_after_failure(&call, error)).await
            } else {
                CommitEvent::PrewriteFailed(error)
            };
            let ended = (event, progress.modes.mode());
            return plant!(FailAfterLostOnePhase => planted::definite(ended), else ended);
        };

        match progress.outcome() {
            PrewriteOutcome::Locked => (CommitEvent::Prewritten, CommitMode::TwoPhase),
            PrewriteOutcome::Committed(ts, mode) => (CommitEvent::CommittedByPrewrites(ts), mode),
            // A one-phase attempt without a response may have committed. The primary shows that.
            PrewriteOutcome::LockedOrCommitted => {
                let resolver = &self.input.resolver;
                let primary = self.input.mutations.primary_key();
                let status = resolver.commit_ts_of(&mut call, &primary, self.start_ts);
                let event = match boxed(status).await {
                    Ok(Some(commit_ts)) => CommitEvent::CommittedByPrewrites(commit_ts),
                    Ok(None) => CommitEvent::Prewritten,
                    Err(error) => CommitEvent::PrewriteUncertain(error),
                };
                (event, CommitMode::TwoPhase)
            }
        }
    }

    fn prewrite_policy(&self, call: &Call<'_>, modes: AllowedModes) -> FanOutPolicy {
        let mutations = &self.input.mutations;
        let primary_len = mutations.items()[mutations.primary()].key.len();
        let mut policy = FanOutPolicy::of_writes(&call.config().txn, primary_len);
        let is_primary_first = self.as_waiting_commit(call, modes).locks_primary_first();
        policy.first = is_primary_first.then(|| mutations.primary());
        policy
    }

    /// Chooses the error of a round of prewrites: a retryable failure, else a failed assertion,
    /// else any other failure. See [`Prewrite::failed_assertion`] for the reason.
    fn prewrite_error(
        &self,
        failure: Option<Error>,
        failed_assertion: Option<Error>,
    ) -> Option<Error> {
        if failure.as_ref().is_some_and(Error::is_retryable) {
            return failure;
        }
        // If a key is both inserted and asserted to exist, only TiKV knows which of them is false.
        let refuted = self.refuted_assertion();
        if let (Some(Error::KeyExists { key }), Some(Error::AssertionFailed(failed))) =
            (&failure, &refuted)
            && failed.key == *key
        {
            return failure;
        }
        failed_assertion.or(refuted).or(failure)
    }

    /// Determines the outcome of failed prewrites whose lost attempts may have committed, from the
    /// record of one key. The lookup writes a rollback record if the key has none.
    async fn outcome_after_failure(&self, call: &Call<'_>, error: Error) -> CommitEvent {
        let Some(key) = self.deciding_key(&error) else {
            return CommitEvent::PrewriteUncertain(error);
        };
        let lookup = {
            let resolver = &self.input.resolver;
            let mut call = call.step(budget::CLEANUP_MS);
            resolver.outcome_on(&mut call, &key, self.start_ts).await
        };
        match lookup {
            Ok(Some(TxnOutcome::Committed(commit_ts))) => {
                CommitEvent::CommittedByPrewrites(commit_ts)
            }
            Ok(Some(TxnOutcome::RolledBack))
                if self.input.respects_rollback_on(&key)
                    && !self.may_be_collected(call, self.start_ts).await =>
            {
                CommitEvent::PrewriteFailed(error)
            }
            Ok(_) | Err(_) => CommitEvent::PrewriteUncertain(error),
        }
    }

    /// The key whose record can decide the outcome after `error`; `None` if no store has refused a
    /// prewrite.
    fn deciding_key(&self, error: &Error) -> Option<Key> {
        match prewrite::refused_key(error) {
            Some(key) if self.input.respects_rollback_on(key) => Some(key.clone()),
            // A lost attempt could still write that key. But if the primary is rolled back, the
            // transaction cannot commit.
            Some(_) => Some(self.input.mutations.primary_key()),
            // The error for a lost lock names no key.
            None => {
                matches!(error, Error::Restart { .. }).then(|| self.input.mutations.primary_key())
            }
        }
    }
}

/// One round of prewrites, which locks all mutations.
struct Prewrite<'a> {
    committer: &'a Committer,
    params: PrewriteParams,
    /// The modes that were allowed when the prewrites began.
    modes: AllowedModes,
    /// Whether all mutations were sent before.
    is_resend: bool,
    progress: Mutex<PrewriteProgress>,
    /// The first failed assertion of a pessimistic transaction. A retryable error of another batch
    /// takes precedence: after the loss of a lock, others may have written the key.
    /// (client-go: `batchExecutor.process`)
    failed_assertion: Mutex<Option<Error>>,
}

/// The state of a batch that has met locks.
#[derive(Default)]
struct Blocked {
    /// The locks that were reported as resolved after the last request.
    cleared: Vec<TxnLock>,
    /// The time at which the batch first met a lock.
    since: Option<Instant>,
    /// The time at which its last wait ended.
    resent_at: Option<Instant>,
    /// The first lock that the last request met.
    last: Option<TxnLock>,
}

impl<'a> Prewrite<'a> {
    fn new(
        committer: &'a Committer,
        params: PrewriteParams,
        modes: AllowedModes,
        is_resend: bool,
    ) -> Self {
        Prewrite {
            committer,
            params,
            modes,
            is_resend,
            progress: Mutex::new(PrewriteProgress::new(modes, is_resend)),
            failed_assertion: Mutex::default(),
        }
    }

    /// Records the timestamps in the response to a successful prewrite, zero for none. If TiKV has
    /// fallen back to two-phase commit, this may also move the commit point to the primary.
    fn on_locked(
        &self,
        batch: &Batch<Blocked>,
        one_phase_commit_ts: Timestamp,
        min_commit_ts: Timestamp,
    ) -> Result<()> {
        self.committer.lock_waits.lock().has_locks = true;
        let mut progress = self.progress.lock();
        let is_retry = self.is_resend || batch.is_retry;
        progress.on_locked(one_phase_commit_ts, min_commit_ts, is_retry)?;

        // Lost prewrites may have committed the transaction, and GC may have removed its
        // records. Only the safe point check rules that out.
        if progress.needs_primary() && !self.committer.point.has_lost_prewrites() {
            self.committer.point.decide_by_primary();
        }
        Ok(())
    }

    /// As [`find_busy_key_lock`], unless that lock has expired. The client of an expired lock may
    /// have crashed, so the lock is resolved instead.
    fn find_live_busy_key_lock<'l>(
        &self,
        call: &Call<'_>,
        locks: &'l [TxnLock],
        last: Option<&TxnLock>,
    ) -> Option<&'l TxnLock> {
        let lock = find_busy_key_lock(locks, last, call.config().txn.lock_ttl)?;
        let oracle = &self.committer.input.cluster.oracle;
        let age = oracle.age_of(lock.txn, call.now());
        (millis(age) < lock.ttl_ms).then_some(lock)
    }
}

impl BatchWork for Prewrite<'_> {
    type Request = kvrpcpb::PrewriteRequest;
    type Blocker = Vec<TxnLock>;
    type State = Blocked;

    fn key(&self, item: usize) -> &[u8] {
        &self.committer.input.mutations.items()[item].key
    }

    fn weight(&self, item: usize) -> usize {
        Mutations::weight(&self.committer.input.mutations.items()[item])
    }

    /// Stops a commit of unrelated keys if its region has split. It continues if a lost request may
    /// have completed it.
    fn check(&self, batch: &Batch<Blocked>) -> Result<()> {
        plant!(GroupSpansRegions => Ok(()));
        let all = self.committer.input.mutations.len();
        let has_split = batch.items.len() < all && batch.region_items != Some(all);
        if !has_split || !self.committer.has_unrelated_keys {
            return Ok(());
        }
        match self.committer.point.forbid() {
            Ok(()) => {
                let message = "the region of a group commit has split".into();
                Err(Error::Restart { message })
            }
            // The transaction may be committed already, so its prewrites must go on.
            Err(_) => Ok(()),
        }
    }

    fn request(&self, batch: &Batch<Blocked>) -> kvrpcpb::PrewriteRequest {
        // After a split, the number of keys in the region is unknown, so send the maximum.
        let txn_size = batch.region_items.map_or(u64::MAX, |items| items as u64);
        let mutations = &self.committer.input.mutations;
        let is_whole = batch.items.len() == mutations.len();
        let modes = self.progress.lock().on_request(is_whole);
        prewrite::request(mutations, &batch.items, self.params, modes, txn_size)
    }

    fn options(&self, batch: &mut Batch<Blocked>) -> SendOptions {
        let point = &self.committer.point;
        let commits = || (point.clone() as _, point::prewrites(&batch.items));
        SendOptions {
            is_retry: self.is_resend || batch.is_retry,
            commits: self.modes.by_prewrites().then(commits),
            ..SendOptions::new(RequestKind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        self.committer.sent.add(items);
    }

    fn on_response(
        &self,
        batch: &mut Batch<Blocked>,
        response: kvrpcpb::PrewriteResponse,
    ) -> Result<BatchOutcome<Vec<TxnLock>>> {
        let input = &self.committer.input;
        let is_optimistic = !input.is_pessimistic();
        let conflicts = if input.locks_conflict {
            LockConflicts::All
        } else if is_optimistic {
            LockConflicts::Newer
        } else {
            LockConflicts::None
        };

        let verdict = prewrite::judge(response.errors, self.params.start_ts, conflicts);
        if matches!(verdict, Ok(BatchOutcome::Done)) {
            let one_phase_commit_ts = response.one_pc_commit_ts.into();
            self.on_locked(batch, one_phase_commit_ts, response.min_commit_ts.into())?;
            return Ok(BatchOutcome::Done);
        }

        // The store has rejected this attempt, so it does not count towards the commit.
        if self.modes.by_prewrites() {
            let parts = point::prewrites(&batch.items);
            self.committer.point.on_failure(&parts, false);
        }
        match verdict {
            Err(Error::AssertionFailed(failed)) if input.mutations.asserts_insert(&failed.key) => {
                Err(Error::KeyExists { key: failed.key })
            }
            Err(error @ Error::AssertionFailed(_)) if !is_optimistic => {
                self.failed_assertion.lock().get_or_insert(error);
                Ok(BatchOutcome::Done)
            }
            verdict => verdict,
        }
    }

    /// Waits until the locks of other transactions may be gone. Fails if the rules of `lock_wait`
    /// end the wait.
    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        blocked: &'a mut Blocked,
        locks: Vec<TxnLock>,
    ) -> BoxFuture<'a, Result<()>> {
        let resolver = &self.committer.input.resolver;
        let start_ts = self.params.start_ts;
        let caller = LockCaller::Writer { start_ts };
        boxed(async move {
            let last = std::mem::replace(&mut blocked.last, locks.first().cloned());
            let busy = self.find_live_busy_key_lock(call, &locks, last.as_ref());
            if let Some(lock) = busy {
                let commit = self.committer.as_waiting_commit(call, self.modes);
                self.committer.lock_waits.lock().on_busy_key(commit, lock)?;
            }
            if let Some(lock) = busy.or(locks.first()) {
                let since = *blocked.since.get_or_insert(call.now());
                self.committer
                    .on_blocked(call, self.modes, lock, since)
                    .await?;
            }

            let round_trip = blocked.resent_at.map(|at| call.now().since(at));
            let cause = locked(&locks);
            resolver
                .wait_for_locks(call, caller, locks, &mut blocked.cleared)
                .await?;
            let now = call.now();
            blocked.resent_at = Some(now);

            if let Some(deadline) = call.deadline()
                && is_too_late_to_resend(deadline.since(now), round_trip)
            {
                let why = Why::Backoff(BackoffKind::TxnLockFast);
                call.io().sleep_until(deadline, why).await;
                return Err(call.deadline_exceeded(why, Some(cause)));
            }
            Ok(())
        })
    }
}
