//! The commit point: once it is passed, the transaction may be committed, even if the call returns an error.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use smallvec::{SmallVec, smallvec};

use crate::base::error::{Error, Result};
use crate::base::planted_bug::{Bug, planted};
use crate::base::sync::Mutex;
use crate::base::time::{Instant, Timestamp};
use crate::call::Call;
use crate::routing::store::StoreTable;

/// What has to be executed until a transaction is committed: the commit of its primary, or, with async
/// commit and one-phase commit, the prewrites of all its mutations.
///
/// Shared by the commit and by its caller, who may stop waiting at any moment: either every part may have
/// been executed, or the caller forbids the missing ones and knows that nothing is committed.
pub(crate) struct CommitPoint {
    state: Mutex<PointState>,
    prewrite_check: Option<Arc<dyn PrewriteCheck>>,
}

/// Decides whether a prewrite that may commit the transaction can still be sent.
pub(crate) trait PrewriteCheck: Send + Sync {
    /// Whether the next attempt needs the check. `is_resend`: an earlier one may have been executed.
    fn is_due(&self, now: Instant, is_resend: bool) -> bool;

    fn check<'a>(&'a self, call: &'a Call<'_>) -> BoxFuture<'a, Result<()>>;
}

impl fmt::Debug for CommitPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

#[derive(Debug)]
struct PointState {
    /// First the commit of the primary, then the prewrite of each mutation, if that counts.
    parts: SmallVec<[PartState; 16]>,
    forbidden: bool,
    /// The commit timestamp that was tried last.
    commit_ts: Timestamp,
    /// The store that was asked last.
    asked: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartState {
    /// The transaction is committed without it.
    NotNeeded,
    /// It is certainly not executed.
    Missing,
    /// It was sent, and maybe answered.
    Sent,
    /// An attempt without an answer may have been executed, or still be.
    Lost,
}

/// The place of the primary's commit among the parts.
const PRIMARY: usize = 0;

impl Default for CommitPoint {
    /// That of a two-phase commit.
    fn default() -> Self {
        CommitPoint {
            state: Mutex::new(PointState {
                parts: smallvec![PartState::Missing],
                forbidden: false,
                commit_ts: Timestamp::ZERO,
                asked: None,
            }),
            prewrite_check: None,
        }
    }
}

impl CommitPoint {
    pub(crate) fn new(prewrite_check: Arc<dyn PrewriteCheck>) -> Self {
        CommitPoint {
            prewrite_check: Some(prewrite_check),
            ..Self::default()
        }
    }

    /// The prewrites of all mutations commit the transaction.
    pub(crate) fn decide_by_prewrites(&self, mutations: usize) {
        let mut parts = smallvec![PartState::Missing; mutations + 1];
        parts[PRIMARY] = PartState::NotNeeded;
        self.state.lock().parts = parts;
    }

    /// After all, the commit of the primary is needed, too.
    pub(crate) fn decide_by_primary(&self) {
        let primary = &mut self.state.lock().parts[PRIMARY];
        if *primary == PartState::NotNeeded {
            *primary = PartState::Missing;
        }
    }

    /// All prewrites are about to be sent again. A refusal of these says nothing of those that were sent before.
    pub(crate) fn repeat_prewrites(&self) {
        for part in &mut self.state.lock().parts[PRIMARY + 1..] {
            if *part == PartState::Sent {
                *part = PartState::Lost;
            }
        }
    }

    /// What a request to commit the primary contributes.
    pub(crate) fn primary(self: &Arc<Self>, commit_ts: Timestamp) -> CommitParts {
        CommitParts {
            point: self.clone(),
            parts: smallvec![PRIMARY],
            commit_ts,
        }
    }

    /// What a prewrite of these mutations contributes.
    pub(crate) fn prewrites(self: &Arc<Self>, mutations: &[usize]) -> CommitParts {
        CommitParts {
            point: self.clone(),
            parts: mutations.iter().map(|mutation| mutation + 1).collect(),
            commit_ts: Timestamp::ZERO,
        }
    }

    /// Whether a prewrite without an answer may have been executed, if prewrites commit the transaction.
    pub(crate) fn has_lost_prewrites(&self) -> bool {
        self.state.lock().parts[PRIMARY + 1..].contains(&PartState::Lost)
    }

    /// The failure of a caller who stopped waiting, with the store that has not answered.
    pub(crate) fn explain(&self, late: Error, stores: &StoreTable) -> Error {
        let asked = self.state.lock().asked;
        match asked.and_then(|id| stores.get(id)) {
            Some(store) => late.or_last(|| store.no_answer()),
            None => late,
        }
    }

    /// Forbids the commit.
    ///
    /// # Errors
    ///
    /// It is too late: the transaction may be committed, at this timestamp if it is not zero.
    pub(crate) fn forbid(&self) -> Result<(), Timestamp> {
        let mut state = self.state.lock();
        if state.parts.contains(&PartState::Missing) || planted(Bug::UnansweredIsFailed) {
            state.forbidden = true;
        }
        match state.forbidden {
            true => Ok(()),
            false => Err(state.commit_ts),
        }
    }
}

/// The parts of a commit that one request executes.
#[derive(Clone, Debug)]
pub(crate) struct CommitParts {
    point: Arc<CommitPoint>,
    parts: SmallVec<[usize; 2]>,
    commit_ts: Timestamp,
}

impl CommitParts {
    /// The check that the next attempt has to pass, if any.
    pub(crate) fn prewrite_check(&self, now: Instant) -> Option<&dyn PrewriteCheck> {
        let check = self.point.prewrite_check.as_deref()?;
        (*self.parts != [PRIMARY] && check.is_due(now, self.may_be_applied())).then_some(check)
    }

    /// To be called before each attempt, with the store that it goes to. `false`: it must not be sent.
    pub(crate) fn try_start(&self, store: u64) -> bool {
        let mut state = self.point.state.lock();
        if state.forbidden {
            return false;
        }
        state.commit_ts = self.commit_ts;
        state.asked = Some(store);
        self.change(&mut state, |part| match part {
            PartState::Missing => PartState::Sent,
            other => other,
        });
        true
    }

    /// The last attempt has failed, or was refused.
    pub(crate) fn on_failure(&self, may_be_applied: bool) {
        self.change(&mut self.point.state.lock(), |part| match part {
            PartState::Sent if may_be_applied => PartState::Lost,
            PartState::Sent => PartState::Missing,
            other => other,
        });
    }

    /// Whether an attempt without an answer may have been executed.
    pub(crate) fn may_be_applied(&self) -> bool {
        let state = self.point.state.lock();
        self.parts
            .iter()
            .any(|part| state.parts[*part] == PartState::Lost)
    }

    /// What was sent has certainly not been executed, and never will.
    pub(crate) fn prove_missing(&self) {
        self.change(&mut self.point.state.lock(), |_| PartState::Missing);
    }

    fn change(&self, state: &mut PointState, change: impl Fn(PartState) -> PartState) {
        for part in &self.parts {
            let part = &mut state.parts[*part];
            *part = change(*part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: u64 = 1;

    #[test]
    fn a_commit_is_forbidden_or_passed_and_never_both() {
        let point = Arc::new(CommitPoint::default());
        let (first, second) = (point.primary(7.into()), point.primary(8.into()));
        assert!(first.try_start(STORE) && second.try_start(STORE));
        assert_eq!(point.forbid(), Err(8.into()));
        second.prove_missing();
        assert_eq!(point.forbid(), Ok(()));
        assert!(!second.try_start(STORE), "forbidden for good");

        let point = Arc::new(CommitPoint::default());
        assert_eq!((point.forbid(), point.forbid()), (Ok(()), Ok(())));
        assert!(!point.primary(7.into()).try_start(STORE));
    }

    #[test]
    fn an_attempt_that_was_refused_does_not_settle_one_without_an_answer() {
        let point = Arc::new(CommitPoint::default());
        let commit = point.primary(7.into());
        assert!(commit.try_start(STORE));
        commit.on_failure(true);
        assert!(commit.may_be_applied() && commit.try_start(STORE));
        commit.on_failure(false);
        assert_eq!(point.forbid(), Err(7.into()));
        // Proof that nothing was committed settles both.
        commit.prove_missing();
        assert!(commit.try_start(STORE));
        commit.on_failure(false);
        assert_eq!(point.forbid(), Ok(()));
    }

    #[test]
    fn prewrites_commit_once_none_is_missing() {
        let begin = || {
            let point = Arc::new(CommitPoint::default());
            point.decide_by_prewrites(3);
            let (some, rest) = (point.prewrites(&[0, 2]), point.prewrites(&[1]));
            assert!(some.try_start(STORE));
            (point, some, rest)
        };
        let (point, _, rest) = begin();
        assert_eq!(point.forbid(), Ok(()), "one was not sent");
        assert!(!rest.try_start(STORE));

        let (point, some, rest) = begin();
        assert!(rest.try_start(STORE));
        assert_eq!(point.forbid(), Err(Timestamp::ZERO));
        rest.on_failure(false);
        assert_eq!(point.forbid(), Ok(()), "one was refused");
        assert!(!some.try_start(STORE));

        let (point, some, rest) = begin();
        assert!(rest.try_start(STORE));
        // A lost request stays so although its mutations are sent again in other requests.
        some.on_failure(true);
        let again = point.prewrites(&[0]);
        assert!(again.try_start(STORE));
        again.on_failure(false);
        assert_eq!(point.forbid(), Err(Timestamp::ZERO));

        let (point, _, rest) = begin();
        assert!(rest.try_start(STORE));
        point.decide_by_primary();
        point.decide_by_primary();
        assert!(point.primary(9.into()).try_start(STORE));
        assert_eq!(point.forbid(), Err(9.into()));
    }

    #[test]
    fn after_a_fallback_the_prewrites_do_not_commit() {
        let point = Arc::new(CommitPoint::default());
        point.decide_by_prewrites(1);
        assert!(point.prewrites(&[0]).try_start(STORE));
        assert!(point.forbid().is_err());
        point.decide_by_primary();
        assert_eq!(point.forbid(), Ok(()));
    }

    #[test]
    fn the_commit_of_the_primary_is_no_prewrite() {
        let point = Arc::new(CommitPoint::default());
        let commit = point.primary(7.into());
        assert!(commit.try_start(STORE));
        point.repeat_prewrites();
        assert!(!commit.may_be_applied());
        commit.on_failure(true);
        assert!(commit.may_be_applied() && !point.has_lost_prewrites());
    }
}
