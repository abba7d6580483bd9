//! Sends the prewrites of a commit, and finds out what those without an answer have done.

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::Committer;
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::committed::CommitMode;
use crate::base::error::{ConflictReason, Error, Result, WriteConflict};
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::call::Call;
use crate::commit::lock_wait::{Rule, WaitingCommit};
use crate::commit::mode::{Achieved, AllowedModes, PrewriteProgress};
use crate::commit::mutation::Mutations;
use crate::commit::phase::CommitEvent;
use crate::commit::prewrite::{LockConflicts, PrewriteParams, PrewriteVerdict};
use crate::commit::{point, prewrite};
use crate::dispatch::{
    Batch, BatchOutcome, BatchWork, CommitGuard, Kind, Policy, SendOptions, fan_out,
};
use crate::txn::lock::verdict::{LockCaller, TxnOutcome};
use crate::txn::lock::{TxnLock, locked};
use crate::txn::unattended;

impl Committer {
    /// Prewrites all mutations, all batches at once. The first error stops the others, unless it is a failed
    /// assertion of a pessimistic transaction. Returns the event for the phase, and the commit mode.
    pub(super) async fn prewrite(
        &self,
        call: &Call<'_>,
        params: PrewriteParams,
        modes: AllowedModes,
    ) -> (CommitEvent, CommitMode) {
        let mut call = call.step(budget::PREWRITE_MS);
        let is_primary_first = self.waiter(modes).locks_primary_first();
        let policy = Policy {
            batch_limit: call.config().txn.commit_batch_bytes,
            concurrency: call.config().txn.commit_concurrency,
            first: is_primary_first.then(|| self.input.mutations.primary()),
            continue_on_error: false,
        };
        let mut is_again = false;
        let progress = loop {
            let work = Prewrite {
                committer: self,
                params,
                modes,
                is_again,
                progress: Mutex::new(PrewriteProgress::new(modes, is_again)),
                failed_assertion: Mutex::default(),
            };
            let all = (0..self.input.mutations.len()).collect();
            let ended = fan_out(&self.input.cluster, &mut call, &work, all, policy).await;
            let progress = work.progress.into_inner();
            let failed = ended.err().map(|failed| failed.error);
            let asserted = work.failed_assertion.into_inner();
            let asserted = asserted.or_else(|| self.refuted_assertion());
            let failed = failed.filter(|error| asserted.is_none() || error.is_retryable());
            let Some(error) = failed.or(asserted) else {
                break progress;
            };
            let is_late = self.deadline.is_some_and(|deadline| call.now() >= deadline);
            let event = match self.point.forbid() {
                Ok(()) => CommitEvent::PrewriteFailed {
                    error,
                    may_be_committed: false,
                },
                // The caller has left with an undetermined commit. Without its end, its locks would stay until
                // they expire. It is unattended work, which limits its time.
                Err(_) if is_late && !is_again => {
                    call = call.step(budget::PREWRITE_MS).with_deadline(None);
                    is_again = true;
                    self.point.repeat_prewrites();
                    continue;
                }
                Err(_) => boxed(self.settle(&call, error)).await,
            };
            return (event, progress.modes.mode());
        };
        match progress.achieved() {
            Achieved::Locked => (CommitEvent::Prewritten, CommitMode::TwoPhase),
            Achieved::Committed(commit_ts, mode) => {
                (CommitEvent::CommittedByPrewrites(commit_ts), mode)
            }
            Achieved::LockedOrCommitted => {
                let (resolver, primary) =
                    (&self.input.resolver, self.input.mutations.primary_key());
                let status = resolver.commit_ts_of(&mut call, &primary, self.start_ts);
                let event = match boxed(status).await {
                    Ok(Some(commit_ts)) => CommitEvent::CommittedByPrewrites(commit_ts),
                    Ok(None) => CommitEvent::Prewritten,
                    Err(error) => CommitEvent::PrewriteFailed {
                        error,
                        may_be_committed: true,
                    },
                };
                (event, CommitMode::TwoPhase)
            }
        }
    }

    fn waiter(&self, modes: AllowedModes) -> WaitingCommit {
        WaitingCommit {
            is_pessimistic: self.is_pessimistic(),
            is_async: modes.async_commit,
            bytes: self.input.mutations.size(),
        }
    }

    /// Waits until the transaction of a lock has ended. A new attempt before that would only give up again.
    pub(super) async fn wait_until_gone(&self, call: &Call<'_>, lock: TxnLock) -> Result<()> {
        let (mut call, start_ts) = (call.step(budget::PREWRITE_MS), self.start_ts);
        let (resolver, mut cleared) = (&self.input.resolver, Vec::new());
        while cleared.is_empty() {
            let (caller, locks) = (LockCaller::Writer { start_ts }, vec![lock.clone()]);
            resolver
                .wait_for_locks(&mut call, caller, locks, &mut cleared)
                .await?;
        }
        Ok(())
    }

    /// What the failure of the prewrites means if attempts without an answer may have committed the
    /// transaction. The store that has refused a key knows, and forbids those that may still arrive.
    async fn settle(&self, call: &Call<'_>, error: Error) -> CommitEvent {
        // The error for a lost lock does not name the key. Without the primary there is no commit.
        let primary =
            matches!(error, Error::Restart { .. }).then(|| self.input.mutations.primary_key());
        let outcome = match prewrite::refused_key(&error).or(primary.as_ref()) {
            Some(key) => {
                let (resolver, mut call) = (&self.input.resolver, call.step(budget::CLEANUP_MS));
                let outcome = resolver.outcome_on(&mut call, key, self.start_ts).await;
                outcome.unwrap_or(None)
            }
            None => None,
        };
        let may_be_committed = match outcome {
            Some(TxnOutcome::Committed(commit_ts)) => {
                return CommitEvent::CommittedByPrewrites(commit_ts);
            }
            Some(TxnOutcome::RolledBack) => self.may_be_garbage(call, self.start_ts).await,
            None => true,
        };
        CommitEvent::PrewriteFailed {
            error,
            may_be_committed,
        }
    }
}

/// Locks mutations.
struct Prewrite<'a> {
    committer: &'a Committer,
    params: PrewriteParams,
    /// How the prewrites could commit the transaction when they began.
    modes: AllowedModes,
    /// All mutations have been sent before.
    is_again: bool,
    progress: Mutex<PrewriteProgress>,
    /// The first assertion of a pessimistic transaction that did not hold. A retryable error of another batch
    /// counts instead: after the loss of a lock, others may have written what the transaction now finds.
    /// (client-go: `batchExecutor.process`)
    failed_assertion: Mutex<Option<Error>>,
}

/// What a batch remembers of the locks that it has met.
#[derive(Default)]
struct Blocked {
    /// The locks that were said to be gone after the last request.
    cleared: Vec<TxnLock>,
    /// When it first met a lock.
    since: Option<Instant>,
}

impl Prewrite<'_> {
    /// Applies the [`Rule`] for a batch that has met `lock`.
    fn limit_wait(&self, call: &Call<'_>, blocked: &mut Blocked, lock: &TxnLock) -> Result<()> {
        let (committer, now) = (self.committer, call.now());
        let mut waits = committer.lock_waits.lock();
        let waited = now.since(*blocked.since.get_or_insert(now));
        // Before it is stopped: the refusal of this key settles an undetermined commit, so its locks can be removed.
        if committer.abandoned.is_set() && waited >= unattended::progress_timeout(call.config()) / 2
        {
            return Err(locked(std::slice::from_ref(lock)));
        }
        match committer.waiter(self.modes).rule(&waits, waited) {
            Rule::LetExpire => waits.hold_heartbeats(now),
            Rule::GiveUp => {
                waits.given_up_for = Some(lock.clone());
                return Err(Error::WriteConflict(Box::new(WriteConflict {
                    reason: ConflictReason::Optimistic,
                    ..WriteConflict::new(lock.key.clone(), committer.start_ts, lock.txn)
                })));
            }
            Rule::KeepAlive => {}
        }
        Ok(())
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

    fn request(&self, batch: &Batch<Blocked>) -> kvrpcpb::PrewriteRequest {
        // Once its region has been split, nobody knows how many keys of the transaction a region has:
        // as many as can be.
        let txn_size = batch.region_items.map_or(u64::MAX, |items| items as u64);
        let mutations = &self.committer.input.mutations;
        let is_whole = batch.items.len() == mutations.len();
        let modes = self.progress.lock().on_request(is_whole);
        prewrite::request(mutations, &batch.items, self.params, modes, txn_size)
    }

    fn options(&self, batch: &mut Batch<Blocked>) -> SendOptions {
        let commits = || {
            (
                self.committer.point.clone() as _,
                point::prewrites(&batch.items),
            )
        };
        SendOptions {
            is_retry: self.is_again || batch.is_retry,
            commits: self.modes.by_prewrites().then(commits),
            ..SendOptions::new(Kind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        self.committer.sent.add(items);
    }

    fn on_answer(
        &self,
        batch: &mut Batch<Blocked>,
        answer: kvrpcpb::PrewriteResponse,
    ) -> Result<BatchOutcome<Vec<TxnLock>>> {
        let is_optimistic = !self.committer.is_pessimistic();
        let conflicts = match self.committer.input.locks_conflict {
            true => LockConflicts::All,
            false if is_optimistic => LockConflicts::Newer,
            false => LockConflicts::None,
        };
        let verdict = prewrite::judge(answer.errors, self.params.start_ts, conflicts);
        if verdict == PrewriteVerdict::Locked {
            self.committer.lock_waits.lock().has_locks = true;
            let (one_phase, least) = (answer.one_pc_commit_ts, answer.min_commit_ts);
            let mut progress = self.progress.lock();
            let is_retry = self.is_again || batch.is_retry;
            progress.on_locked(one_phase.into(), least.into(), is_retry)?;
            // Lost prewrites may have committed the transaction, and its records may be garbage by now. Only the
            // check of the safe point rules that out.
            if progress.needs_primary() && !self.committer.point.has_lost_prewrites() {
                self.committer.point.decide_by_primary();
            }
            return Ok(BatchOutcome::Done);
        }
        if self.modes.by_prewrites() {
            let parts = point::prewrites(&batch.items);
            self.committer.point.on_failure(&parts, false);
        }
        match verdict {
            PrewriteVerdict::Fail(error @ Error::AssertionFailed(_)) if !is_optimistic => {
                self.failed_assertion.lock().get_or_insert(error);
                Ok(BatchOutcome::Done)
            }
            PrewriteVerdict::Fail(Error::AssertionFailed(failed))
                if self
                    .committer
                    .input
                    .mutations
                    .is_deleted_insert(&failed.key) =>
            {
                Err(Error::KeyExists { key: failed.key })
            }
            verdict => verdict.answer(),
        }
    }

    /// Waits until the locks of others are gone, or may be.
    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        blocked: &'a mut Blocked,
        locks: Vec<TxnLock>,
    ) -> BoxFuture<'a, Result<()>> {
        let start_ts = self.params.start_ts;
        let (resolver, caller) = (
            &self.committer.input.resolver,
            LockCaller::Writer { start_ts },
        );
        boxed(async move {
            if let Some(lock) = locks.first() {
                self.limit_wait(call, blocked, lock)?;
            }
            let cleared = &mut blocked.cleared;
            resolver.wait_for_locks(call, caller, locks, cleared).await
        })
    }
}
