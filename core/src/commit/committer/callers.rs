//! The errors of the calls that stop waiting for a commit.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;

use futures_util::future::{Either, select};

use super::{ABORT_GRACE, Committer};
use crate::base::{DeadlineExceeded, Error, Instant, Result, Timestamp, Why};
use crate::commit::input::token_of;
use crate::commit::phase::undetermined;
use crate::commit::shared::{AwaitedCommit, SharedCommit};
use crate::driver::Io;
use crate::task::{QueuePermit, until};
use crate::txn::unattended::Abandoned;

/// Signals to a commit that its caller has stopped waiting before the end.
pub(super) struct CallerGuard {
    pub(super) committer: Arc<Committer>,
    pub(super) has_result: bool,
}

impl Drop for CallerGuard {
    fn drop(&mut self) {
        if !self.has_result {
            self.committer.input.reads.free_cache();
            self.committer.abandoned.set();
        }
    }
}

impl Committer {
    /// Lets further calls wait for this commit, before it runs. It counts as awaited until the
    /// result is dropped.
    pub(super) fn share(self: &Arc<Self>, shared: &SharedCommit) -> QueuePermit {
        let awaited = shared.all.enter(self.start_ts);
        if !shared.begin(self.clone()) {
            // It still runs, to remove the pessimistic locks that it has taken over.
            _ = self.point.forbid();
        }
        awaited
    }

    /// Runs `work` until the signal. If requests in flight may commit then, it waits briefly for
    /// their responses, so that a healthy commit leaves no locks.
    pub(super) async fn unless_stopped<T>(
        &self,
        io: &Io<'_>,
        signal: &Abandoned,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match select(pin!(signal.wait()), pin!(work)).await {
            Either::Left(((), work)) if self.point.stop().is_err() => {
                until(io, Some(io.now() + ABORT_GRACE), Why::Response, work).await?
            }
            Either::Left(_) => {
                let exceeded = DeadlineExceeded::new(Why::CallerDeadline, 0, None);
                Err(Error::DeadlineExceeded(exceeded.into()))
            }
            Either::Right((ended, _)) => ended,
        }
    }

    /// Adds the token to an undetermined error. Returns other errors unchanged.
    pub(super) fn with_token(&self, mut error: Error) -> Error {
        if let Error::Undetermined(commit) = &mut error {
            let primary = self.input.mutations.primary_key();
            let token = token_of(&self.input.cluster, self.start_ts, &primary);
            let token = commit.token.insert(token);
            if self.input.ignores_rollbacks() {
                token.max_commit_ts = self.max_commit_ts.load(Acquire).into();
            }
        }
        error
    }
}

impl AwaitedCommit for Committer {
    fn withdraw(&self, cause: &Error) -> Result<()> {
        let is_healthy = self
            .task
            .oldest()
            .is_some_and(|task| task.last_cause.is_none());
        // A healthy commit goes on for the other calls, even if it could still be forbidden.
        let commit_ts = match (!is_healthy).then(|| self.point.forbid()) {
            Some(Ok(())) => return Ok(()),
            Some(Err(tried)) => tried,
            None => Timestamp::ZERO,
        };
        Err(self.with_token(undetermined(self.start_ts, commit_ts, cause.clone())))
    }

    fn explain(&self, timeout: Error, now: Instant) -> Error {
        self.input.cluster.explain(timeout, &self.task, now)
    }
}
