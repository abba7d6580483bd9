//! The commit point: once it is passed, the transaction may be committed, even if the call returns
//! an error. The [parent module](super) has the diagram.
//!
//! Each request that may commit is marked before it is sent. A caller that times out can forbid the
//! rest, so every error but `Undetermined` is definite.
//!
//! The commit of the primary is idempotent. So it is retried, and a response also decides the
//! earlier attempts; a transport error decides nothing.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use smallvec::{SmallVec, smallvec};

use super::safe_point_check::SafePointCheck;
use crate::base::{Instant, Mutex, Result, Timestamp};
use crate::call::Call;
use crate::dispatch::{CommitGuard, CommitParts, OpenEnd};
use crate::driver::perform::SharedRequest;
use crate::plant;

/// The parts that must be executed to commit a transaction: the commit of its primary or, with
/// async commit and one-phase commit, the prewrites of all its mutations.
///
/// Shared by the commit and its caller, who may stop waiting at any moment: either every part may
/// have been executed, or the caller forbids the missing ones and knows that nothing is committed.
pub(super) struct CommitPoint {
    state: Mutex<PointState>,
    /// `None` in tests only.
    check: Option<SafePointCheck>,
}

impl fmt::Debug for CommitPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

#[derive(Debug)]
struct PointState {
    /// The commit of the primary, then the prewrite of each mutation if prewrites may commit.
    parts: SmallVec<[PartState; 16]>,
    /// The attempts that are in flight beside later ones. Their parts count as lost meanwhile.
    open: Vec<Arc<CommitParts>>,
    /// The stalled attempts to which some parts owe the state `Sent`. An entry must go before
    /// another attempt can give a part that state, which its withdrawal would then undo.
    stalled: Vec<StalledAttempt>,
    forbidden: bool,
    /// Whether no more requests are sent, although earlier ones may commit.
    is_stopping: bool,
    /// The commit timestamp of the last attempt.
    commit_ts: Timestamp,
}

struct StalledAttempt {
    parts: CommitParts,
    request: SharedRequest,
    is_withdrawn: bool,
}

impl fmt::Debug for StalledAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.fmt(f)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartState {
    /// The transaction commits without this part.
    NotNeeded,
    /// Certainly not executed.
    Missing,
    /// In flight, or executed.
    Sent,
    /// An attempt may have been executed, or may still be: it had no response, or a region error
    /// that leaves this open.
    Lost,
}

/// The index of the primary's commit among the parts.
const PRIMARY: usize = 0;

/// The part that a request to commit the primary executes.
pub(super) fn primary(commit_ts: Timestamp) -> CommitParts {
    let indexes = smallvec![PRIMARY];
    CommitParts { indexes, commit_ts }
}

/// The parts that a prewrite of these mutations executes.
pub(super) fn prewrites(mutations: &[usize]) -> CommitParts {
    CommitParts {
        indexes: mutations.iter().map(|mutation| mutation + 1).collect(),
        commit_ts: Timestamp::ZERO,
    }
}

impl CommitPoint {
    /// Creates the commit point of a two-phase commit.
    pub(super) fn new(check: Option<SafePointCheck>) -> Self {
        let state = Mutex::new(PointState {
            parts: smallvec![PartState::Missing],
            open: Vec::new(),
            stalled: Vec::new(),
            forbidden: false,
            is_stopping: false,
            commit_ts: Timestamp::ZERO,
        });
        CommitPoint { state, check }
    }

    /// Lets the prewrites of all mutations commit the transaction.
    pub(super) fn decide_by_prewrites(&self, mutations: usize) {
        let mut parts = smallvec![PartState::Missing; mutations + 1];
        parts[PRIMARY] = PartState::NotNeeded;
        self.state.lock().parts = parts;
    }

    /// Falls back to two-phase commit: the commit of the primary is needed too.
    pub(super) fn decide_by_primary(&self) {
        let primary = &mut self.state.lock().parts[PRIMARY];
        if *primary == PartState::NotNeeded {
            *primary = PartState::Missing;
        }
    }

    /// Prepares to resend all prewrites. A rejection then proves nothing about the earlier ones.
    pub(super) fn repeat_prewrites(&self) {
        for part in &mut self.state.lock().parts[PRIMARY + 1..] {
            if *part == PartState::Sent {
                *part = PartState::Lost;
            }
        }
    }

    /// Whether a prewrite that counts towards the commit may have been executed with an unknown
    /// result.
    pub(super) fn has_lost_prewrites(&self) -> bool {
        let state = self.state.lock();
        (PRIMARY + 1..state.parts.len()).any(|part| state.part_state(part) == PartState::Lost)
    }

    /// Whether an attempt at these parts may have been executed with an unknown result.
    pub(super) fn may_be_applied(&self, parts: &CommitParts) -> bool {
        let state = self.state.lock();
        (parts.indexes.iter()).any(|part| state.part_state(*part) == PartState::Lost)
    }

    /// Records that no attempt at these parts was executed, or ever will be.
    pub(super) fn prove_missing(&self, parts: &CommitParts) {
        let mut state = self.state.lock();
        state.open.retain(|open| open.indexes != parts.indexes);
        state.change(parts, |_| PartState::Missing);
    }

    /// Whether an attempt waits for its connection.
    pub(super) fn is_connecting(&self) -> bool {
        let state = self.state.lock();
        (state.stalled.iter()).any(|attempt| attempt.request.is_connecting())
    }

    /// Forbids the commit. If necessary, this withdraws an attempt that was not sent yet.
    ///
    /// # Errors
    ///
    /// The transaction may already be committed, at this timestamp if it is not zero.
    pub(super) fn forbid(&self) -> Result<(), Timestamp> {
        let mut state = self.state.lock();
        // The lock is held meanwhile, so that no later attempt can replace the withdrawn one.
        state.forbidden = state.forbidden || state.is_incomplete() || state.withdraw_one();
        if state.forbidden {
            Ok(())
        } else {
            Err(state.commit_ts)
        }
    }

    /// As [`forbid`](Self::forbid). Even if that fails, no part is sent again.
    pub(super) fn stop(&self) -> Result<(), Timestamp> {
        self.state.lock().is_stopping = true;
        self.forbid()
    }
}

impl CommitGuard for CommitPoint {
    fn before_send<'a>(
        &'a self,
        parts: &CommitParts,
        call: &'a Call<'_>,
        now: Instant,
    ) -> Option<BoxFuture<'a, Result<()>>> {
        let check = self.check.as_ref()?;
        // A prewrite that may commit is checked again if it is a resend or its transaction is old.
        let is_due =
            *parts.indexes != [PRIMARY] && (self.may_be_applied(parts) || check.is_old(now));
        is_due.then(|| check.before_prewrite(call))
    }

    fn try_start(&self, parts: &CommitParts) -> bool {
        let mut state = self.state.lock();
        if state.forbidden || state.is_stopping {
            return false;
        }
        state.commit_ts = parts.commit_ts;
        state.remove_stalled(parts);
        state.change(parts, |part| match part {
            PartState::Missing => PartState::Sent,
            other => other,
        });
        true
    }

    fn on_stalled(&self, parts: &CommitParts, request: SharedRequest) {
        self.state.lock().stalled.push(StalledAttempt {
            parts: parts.clone(),
            request,
            is_withdrawn: false,
        });
    }

    fn has_withdrawn(&self, parts: &CommitParts) -> bool {
        let state = self.state.lock();
        (state.stalled.iter()).any(|it| it.is_withdrawn && it.parts.indexes == parts.indexes)
    }

    fn on_failure(&self, parts: &CommitParts, may_be_applied: bool) {
        let mut state = self.state.lock();
        state.remove_stalled(parts);
        state.change(parts, |part| match part {
            PartState::Sent if may_be_applied => PartState::Lost,
            PartState::Sent => PartState::Missing,
            other => other,
        });
    }

    fn on_kept_open(&self, attempt: &Arc<CommitParts>) {
        self.state.lock().open.push(attempt.clone());
        // `open` accounts for this attempt now, so `PointState::parts` must not count it as sent.
        self.on_failure(attempt, false);
    }

    fn on_open_ended(&self, attempt: &Arc<CommitParts>, end: OpenEnd) {
        let mut state = self.state.lock();
        let Some(index) = state.open.iter().position(|it| Arc::ptr_eq(it, attempt)) else {
            return;
        };
        state.open.swap_remove(index);
        if end == OpenEnd::Used {
            state.remove_stalled(attempt);
        }
        state.change(attempt, |part| match (end, part) {
            (OpenEnd::Refused, _) | (_, PartState::NotNeeded) => part,
            (OpenEnd::Used, PartState::Missing) => PartState::Sent,
            (OpenEnd::Used | OpenEnd::Lost, _) => PartState::Lost,
        });
    }
}

impl PointState {
    /// The state of a part, including the attempts that are kept open.
    fn part_state(&self, part: usize) -> PartState {
        if self.open.iter().any(|open| open.indexes.contains(&part)) {
            return PartState::Lost;
        }
        self.parts[part]
    }

    fn is_incomplete(&self) -> bool {
        plant!(UnansweredIsFailed => true);
        (0..self.parts.len()).any(|part| self.part_state(part) == PartState::Missing)
    }

    #[inline]
    fn remove_stalled(&mut self, parts: &CommitParts) {
        if !self.stalled.is_empty() {
            let is_meant = |index: &usize| parts.indexes.contains(index);
            (self.stalled).retain(|it| !it.parts.indexes.iter().any(is_meant));
        }
    }

    /// Withdraws an attempt at parts that no other attempt may have executed. Returns whether it has
    /// found one, so that the commit is incomplete.
    fn withdraw_one(&mut self) -> bool {
        let is_only_attempt = |attempt: &StalledAttempt| {
            (attempt.parts.indexes.iter()).all(|part| self.part_state(*part) == PartState::Sent)
        };
        let mut attempts = self.stalled.iter();
        let Some(index) = attempts.position(|it| is_only_attempt(it) && it.request.withdraw())
        else {
            return false;
        };
        self.stalled[index].is_withdrawn = true;
        let parts = self.stalled[index].parts.clone();
        self.change(&parts, |_| PartState::Missing);
        true
    }

    /// Replaces the state of each of these parts with its `next_state`.
    fn change(&mut self, parts: &CommitParts, next_state: impl Fn(PartState) -> PartState) {
        for part in &parts.indexes {
            self.parts[*part] = next_state(self.parts[*part]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sent_commit_cannot_be_forbidden_and_a_forbidden_one_cannot_be_sent() {
        let point = CommitPoint::new(None);
        let first = primary(7.into());
        let second = primary(8.into());
        assert!(point.try_start(&first) && point.try_start(&second));
        assert_eq!(point.forbid(), Err(8.into()));
        point.prove_missing(&second);
        assert_eq!(point.forbid(), Ok(()));
        assert!(!point.try_start(&second), "forbidden for good");

        let point = CommitPoint::new(None);
        assert_eq!((point.forbid(), point.forbid()), (Ok(()), Ok(())));
        assert!(!point.try_start(&primary(7.into())));
    }

    #[test]
    fn a_commit_stays_undetermined_when_the_retry_of_a_lost_attempt_is_refused() {
        let point = CommitPoint::new(None);
        let commit = primary(7.into());
        assert!(point.try_start(&commit));
        point.on_failure(&commit, true);
        assert!(point.may_be_applied(&commit) && point.try_start(&commit));
        point.on_failure(&commit, false);
        assert_eq!(point.forbid(), Err(7.into()));
        // Proof that nothing was committed settles both.
        point.prove_missing(&commit);
        assert!(point.try_start(&commit));
        point.on_failure(&commit, false);
        assert_eq!(point.forbid(), Ok(()));
    }

    #[test]
    fn prewrites_commit_once_none_is_missing() {
        let begin = || {
            let point = CommitPoint::new(None);
            point.decide_by_prewrites(3);
            let some = prewrites(&[0, 2]);
            let rest = prewrites(&[1]);
            assert!(point.try_start(&some));
            (point, some, rest)
        };
        let (point, _, rest) = begin();
        assert_eq!(point.forbid(), Ok(()), "one was not sent");
        assert!(!point.try_start(&rest));

        let (point, some, rest) = begin();
        assert!(point.try_start(&rest));
        assert_eq!(point.forbid(), Err(Timestamp::ZERO));
        point.on_failure(&rest, false);
        assert_eq!(point.forbid(), Ok(()), "one was refused");
        assert!(!point.try_start(&some));

        let (point, some, rest) = begin();
        assert!(point.try_start(&rest));
        // A lost request stays so although its mutations are sent again in other requests.
        point.on_failure(&some, true);
        let again = prewrites(&[0]);
        assert!(point.try_start(&again));
        point.on_failure(&again, false);
        assert_eq!(point.forbid(), Err(Timestamp::ZERO));

        let (point, _, rest) = begin();
        assert!(point.try_start(&rest));
        point.decide_by_primary();
        point.decide_by_primary();
        assert!(point.try_start(&primary(9.into())));
        assert_eq!(point.forbid(), Err(9.into()));
    }

    #[test]
    fn after_a_fallback_the_prewrites_do_not_commit() {
        let point = CommitPoint::new(None);
        point.decide_by_prewrites(1);
        assert!(point.try_start(&prewrites(&[0])));
        assert!(point.forbid().is_err());
        point.decide_by_primary();
        assert_eq!(point.forbid(), Ok(()));
    }

    #[test]
    fn a_lost_commit_of_the_primary_does_not_count_as_a_lost_prewrite() {
        let point = CommitPoint::new(None);
        let commit = primary(7.into());
        assert!(point.try_start(&commit));
        point.repeat_prewrites();
        assert!(!point.may_be_applied(&commit));
        point.on_failure(&commit, true);
        assert!(point.may_be_applied(&commit) && !point.has_lost_prewrites());
    }

    #[test]
    fn a_commit_with_open_attempts_can_be_forbidden_only_once_all_are_refused() {
        use OpenEnd::{Lost, Refused, Used};
        // The ends of two open attempts, whether a third one is refused, and the part's state.
        for (ends, is_refused, expected) in [
            ([Refused, Refused], true, PartState::Missing),
            ([Refused, Refused], false, PartState::Sent),
            ([Lost, Refused], true, PartState::Lost),
            ([Refused, Used], true, PartState::Sent),
            ([Refused, Used], false, PartState::Lost),
        ] {
            let point = CommitPoint::new(None);
            let commit = primary(7.into());
            let open = ends.map(|_| Arc::new(commit.clone()));
            for attempt in &open {
                assert!(point.try_start(attempt));
                point.on_kept_open(attempt);
            }
            assert!(point.try_start(&commit));
            if is_refused {
                point.on_failure(&commit, false);
            }
            for (attempt, end) in open.iter().zip(ends) {
                assert!(point.forbid().is_err() && point.may_be_applied(&commit));
                point.on_open_ended(attempt, end);
            }
            assert_eq!(point.state.lock().part_state(PRIMARY), expected, "{ends:?}");
            assert_eq!(point.forbid().is_ok(), expected == PartState::Missing);
        }
    }

    #[test]
    fn after_a_stop_no_part_is_sent_again() {
        for may_be_applied in [false, true] {
            let point = CommitPoint::new(None);
            let commit = primary(7.into());
            assert!(point.try_start(&commit));
            assert_eq!(point.stop(), Err(7.into()));
            point.on_failure(&commit, may_be_applied);
            assert!(!point.try_start(&commit));
            assert_eq!(point.forbid().is_err(), may_be_applied);
        }
    }
}
