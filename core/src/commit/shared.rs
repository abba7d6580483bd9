//! A commit for which several calls wait, each until its own deadline. It changes no request.

use std::sync::Arc;

use crate::base::{Error, Instant, Mutex, Result};
use crate::plant;

/// The view of a running commit for a call that stops waiting.
pub(super) trait AwaitedCommit: Send + Sync {
    /// See [`SharedCommit::withdraw`].
    fn withdraw(&self, cause: &Error) -> Result<()>;

    /// Adds to a timeout what the commit waits for.
    fn explain(&self, timeout: Error, now: Instant) -> Error;
}

/// A handle to a commit that may not have begun yet.
#[derive(Default)]
pub(crate) struct SharedCommit(Mutex<SharedCommitState>);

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
        let mut state = self.0.lock();
        let is_allowed = matches!(*state, SharedCommitState::NotBegun);
        if is_allowed {
            *state = SharedCommitState::Begun(commit);
        }
        is_allowed
    }

    /// Forbids the commit, for a call that ends with `cause` and has a write in it.
    ///
    /// # Errors
    ///
    /// [`Error::Undetermined`] with the token, if the commit goes on: it may have taken effect, or
    /// it has had no failure and will soon succeed for the other calls.
    pub(crate) fn withdraw(&self, cause: &Error) -> Result<()> {
        plant!(GroupCommitsWithdrawn => Ok(()));
        let mut state = self.0.lock();
        if let SharedCommitState::Begun(commit) = &*state {
            return commit.withdraw(cause);
        }
        *state = SharedCommitState::Forbidden;
        Ok(())
    }

    /// Adds to a timeout what the commit waits for, if it has begun.
    pub(crate) fn explain(&self, timeout: Error, now: Instant) -> Error {
        let state = self.0.lock().clone();
        match state {
            SharedCommitState::Begun(commit) => commit.explain(timeout, now),
            SharedCommitState::NotBegun | SharedCommitState::Forbidden => timeout,
        }
    }
}
