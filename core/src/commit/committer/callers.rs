//! The wait of calls for a commit, and the errors of those that stop waiting.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::Committer;
use crate::base::{Committed, DeadlineExceeded, Error, Instant, Result, Timestamp, Why};
use crate::commit::control::{CommitControl, CommitSignal, PAUSE_MAX};
use crate::commit::input::token_of;
use crate::commit::phase::undetermined;
use crate::commit::shared::{AwaitedCommit, ForbidOutcome, SharedCommit};
use crate::driver::Io;
use crate::health::Liveness;
use crate::task::{Dropped, QueuePermit, until};

/// The wait, after the deadline, for the commit task's error, which names the last failure.
const ABORT_GRACE: Duration = Duration::from_millis(500);

/// Signals to a commit that its caller has stopped waiting before the end.
pub(super) struct CallerGuard {
    pub(super) committer: Arc<Committer>,
    has_result: bool,
}

impl CallerGuard {
    pub(super) fn new(committer: Arc<Committer>) -> Self {
        CallerGuard {
            committer,
            has_result: false,
        }
    }

    /// Waits for the commit task until the caller's deadline.
    ///
    /// Without a result, the caller must forbid the commit before it returns a definite error. If
    /// it is too late for that, the commit is undetermined.
    pub(super) async fn wait_for_result(
        &mut self,
        io: &Io<'_>,
        mut task: Pin<&mut impl Future<Output = Result<Result<Committed>, Dropped>>>,
    ) -> Result<Committed> {
        let committer = &*self.committer;
        let joined = match until(io, committer.deadline, Why::Response, task.as_mut()).await {
            Ok(joined) => joined,
            Err(timeout) => {
                if let Err(commit_ts) = committer.point.forbid() {
                    let cause = committer.explain(timeout, io.now());
                    return Err(committer.undetermined(commit_ts, cause));
                }
                // The commit task ends soon, with an error that names the last failure.
                until(io, Some(io.now() + ABORT_GRACE), Why::Response, task)
                    .await
                    .map_err(|_| committer.explain(timeout, io.now()))?
            }
        };

        let ended = match joined {
            Ok(task_result) => task_result.map_err(|error| committer.with_token(error)),
            Err(Dropped) => match committer.point.forbid() {
                Ok(()) => Err(Error::Closed),
                Err(commit_ts) => Err(committer.undetermined(commit_ts, Error::Closed)),
            },
        };
        self.has_result = true;
        ended
    }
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
    /// Lets further calls wait for this commit, before it runs. The commit counts as awaited until
    /// the returned permit is dropped.
    pub(super) fn share(self: &Arc<Self>, shared: &SharedCommit) -> QueuePermit {
        let awaited = shared.all.enter(self.start_ts);
        let is_allowed = shared.begin(self.clone());
        if !is_allowed {
            // A forbidden commit still runs, to remove the pessimistic locks that it has taken
            // over.
            _ = self.point.forbid();
        }
        awaited
    }

    /// Runs `work` until it is stopped. If requests in flight may commit then, it waits briefly for
    /// their responses, so that a healthy commit leaves no locks.
    pub(super) async fn unless_stopped<T>(
        &self,
        io: &Io<'_>,
        control: &CommitControl,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut work = pin!(work);
        loop {
            let signal = pin!(control.other_than(CommitSignal::Run));
            if let Either::Right((ended, _)) = select(signal, work.as_mut()).await {
                return ended;
            }
            // During a pause, `work` is not polled, and so sends nothing.
            let signal = pin!(control.other_than(CommitSignal::Pause));
            let pause_end = io.now() + PAUSE_MAX;
            let signal = until(io, Some(pause_end), Why::CallerDeadline, signal).await;
            if !matches!(signal, Ok(CommitSignal::Run)) {
                break;
            }
        }

        let may_be_committed = self.point.stop().is_err();
        if may_be_committed {
            return until(io, Some(io.now() + ABORT_GRACE), Why::Response, work).await?;
        }
        let exceeded = DeadlineExceeded::new(Why::CallerDeadline, 0, None);
        Err(Error::DeadlineExceeded(exceeded.into()))
    }

    /// Whether the store of the primary key is lost, so that the commit is unlikely
    /// to succeed soon even if it has had no failure yet.
    fn has_failing_store(&self) -> bool {
        let primary = self.input.mutations.primary_key();
        let region = self.input.cluster.regions.cached(&primary);
        let is_lost = region.is_some_and(|it| it.leader_store().liveness() != Liveness::Reachable);
        is_lost && !self.input.call_options.config.forwarding
    }

    /// Adds the token to an undetermined error. Returns other errors unchanged.
    fn with_token(&self, mut error: Error) -> Error {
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
    fn try_forbid(&self) -> ForbidOutcome {
        let is_healthy = self
            .task
            .oldest()
            .is_some_and(|task| task.last_cause.is_none());
        if is_healthy && !self.point.is_connecting() && !self.has_failing_store() {
            return ForbidOutcome::Healthy;
        }
        match self.point.forbid() {
            Ok(()) => ForbidOutcome::Forbidden,
            Err(commit_ts) => ForbidOutcome::MayBeCommitted(commit_ts),
        }
    }

    fn undetermined(&self, commit_ts: Timestamp, cause: Error) -> Error {
        self.with_token(undetermined(self.start_ts, commit_ts, cause))
    }

    fn explain(&self, timeout: Error, now: Instant) -> Error {
        self.input.cluster.explain(timeout, &self.task, now)
    }
}
