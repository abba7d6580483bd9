//! A commit for which several calls wait, each until its own deadline.

use std::sync::Arc;

use crate::base::{Error, Instant, Mutex, Result, Timestamp};
use crate::plant;
use crate::task::{KeyQueues, QueuePermit};

/// The view of a running commit for a call that stops waiting.
pub(super) trait AwaitedCommit: Send + Sync {
    /// Forbids the commit, unless it has to continue.
    fn try_forbid(&self) -> ForbidOutcome;

    /// The error, with the token, of a call that ends with `cause` while the commit continues.
    fn undetermined(&self, commit_ts: Timestamp, cause: Error) -> Error;

    /// Adds to a timeout what the commit waits for.
    fn explain(&self, timeout: Error, now: Instant) -> Error;
}

/// The result of [`AwaitedCommit::try_forbid`].
pub(super) enum ForbidOutcome {
    /// The transaction is not committed, and will not be.
    Forbidden,
    /// The commit has had no failure, and can reach its store. It continues for the other
    /// calls, even if it could still be forbidden.
    Healthy,
    /// The transaction may be committed already, at this timestamp if it is not zero.
    MayBeCommitted(Timestamp),
}

/// The result of [`SharedCommit::stop`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum StopOutcome {
    /// The transaction is not committed, and will not be.
    Stopped,
    /// The commit may have taken effect, or it has had no failure and will soon succeed.
    Continuing,
}

/// The shared commits of one client for which calls are waiting.
#[derive(Clone, Default)]
pub(crate) struct SharedCommits(Arc<KeyQueues>);

impl SharedCommits {
    /// Creates the handle of a commit. See [`SharedCommit::has_unrelated_keys`].
    pub(crate) fn create(&self, has_unrelated_keys: bool) -> Arc<SharedCommit> {
        Arc::new(SharedCommit {
            state: Mutex::default(),
            all: self.clone(),
            has_unrelated_keys,
        })
    }

    /// Joins the queue of a start timestamp. A commit is at the head of its queue while calls wait
    /// for it, so a later permit waits until no call does.
    pub(crate) fn enter(&self, start_ts: Timestamp) -> QueuePermit {
        self.0.enter(start_ts.as_u64().to_be_bytes().into())
    }
}

/// A handle to a commit that may not have begun yet.
pub(crate) struct SharedCommit {
    state: Mutex<SharedCommitState>,
    pub(super) all: SharedCommits,
    /// Whether its keys need not commit together, so that none may delay the others. The commit
    /// then takes no latches, and fails instead of sending requests to several regions.
    pub(crate) has_unrelated_keys: bool,
}

#[derive(Clone, Default)]
enum SharedCommitState {
    #[default]
    NotBegun,
    Forbidden,
    Begun(Arc<dyn AwaitedCommit>),
}

impl SharedCommit {
    /// Links the commit, before its first request. Returns `false` if it is forbidden.
    pub(super) fn begin(&self, commit: Arc<dyn AwaitedCommit>) -> bool {
        let mut state = self.state.lock();
        let is_allowed = matches!(*state, SharedCommitState::NotBegun);
        if is_allowed {
            *state = SharedCommitState::Begun(commit);
        }
        is_allowed
    }

    /// Whether the commit has its latches and its locks, and sends requests.
    pub(crate) fn has_begun(&self) -> bool {
        matches!(*self.state.lock(), SharedCommitState::Begun(_))
    }

    /// Forbids the commit, unless it has to continue.
    pub(crate) fn stop(&self) -> StopOutcome {
        match self.forbid(|_, _| ()) {
            Ok(()) => StopOutcome::Stopped,
            Err(()) => StopOutcome::Continuing,
        }
    }

    /// As [`stop`](Self::stop), for a call that ends with `cause` and has a write in the commit.
    ///
    /// # Errors
    ///
    /// [`Error::Undetermined`] with the token, if the commit continues.
    pub(crate) fn withdraw(&self, cause: &Error) -> Result<()> {
        self.forbid(|commit, commit_ts| commit.undetermined(commit_ts, cause.clone()))
    }

    /// Forbids the commit. If it continues instead, `to_error` gets the commit and its timestamp,
    /// which is zero if unknown.
    fn forbid<E>(
        &self,
        to_error: impl FnOnce(&dyn AwaitedCommit, Timestamp) -> E,
    ) -> Result<(), E> {
        plant!(GroupCommitsWithdrawn => Ok(()));
        let mut state = self.state.lock();
        if let SharedCommitState::Begun(commit) = &*state {
            return match commit.try_forbid() {
                ForbidOutcome::Forbidden => Ok(()),
                ForbidOutcome::Healthy => Err(to_error(&**commit, Timestamp::ZERO)),
                ForbidOutcome::MayBeCommitted(commit_ts) => Err(to_error(&**commit, commit_ts)),
            };
        }
        *state = SharedCommitState::Forbidden;
        Ok(())
    }

    /// Adds to a timeout what the commit waits for, if it has begun.
    pub(crate) fn explain(&self, timeout: Error, now: Instant) -> Error {
        let state = self.state.lock().clone();
        match state {
            SharedCommitState::Begun(commit) => commit.explain(timeout, now),
            SharedCommitState::NotBegun | SharedCommitState::Forbidden => timeout,
        }
    }
}
