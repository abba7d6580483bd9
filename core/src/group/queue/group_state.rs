//! The states of a group. Each arrow names the step of its task that makes the change.
//!
//! ```text
//! Spawned ────────────start─────────────► AwaitingTimestamp
//! AwaitingTimestamp ──begin_attempt─────► Reading
//! Reading ────────────seal──────────────► Sealed
//! Sealed ─────────────discard_attempt───► AwaitingRetry | AwaitingTurn
//! AwaitingRetry ──────begin_attempt─────► Reading
//! AwaitingTurn ───────begin_attempt─────► Reading
//! ```
//!
//! Only a key group discards attempts. It can also do so before the attempt is sealed, and between
//! two attempts if it loses a request for locks.
//!
//! A group that has ended has no state: it is removed from the queue with its last member. That can
//! happen in any state, when all its calls have left or in one of these ways:
//!
//! ```text
//! the task has a result ────────end────────► the members return, wait again or run alone
//! the commit was stopped ───────restart────► the members form a new group, in AwaitingTimestamp
//! overtaken, or region split ───dissolve───► the members wait for other groups
//! the driver drops the task ────abandon────► the members run alone, or are undetermined
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::MemberId;
use crate::base::invariants::expected;
use crate::base::{Error, Instant, Key};
use crate::commit::SharedCommit;
use crate::group::draft::Draft;
use crate::group::slow_group::GroupStage;

/// The state of a group. `began` is the time at which it got its keys, which a restart keeps.
pub(super) enum GroupState {
    /// Its task has not started yet, and it has no members.
    Spawned,
    /// It waits for the timestamp of its first attempt.
    AwaitingTimestamp { began: Instant },
    /// Its attempt reads the keys of the updates, and collects the writes of their closures.
    Reading {
        began: Instant,
        attempt: GroupAttempt,
        draft: Draft,
    },
    /// Its attempt has all writes, and commits them.
    Sealed {
        began: Instant,
        attempt: GroupAttempt,
    },
    /// It has lost an attempt to another transaction.
    AwaitingRetry { began: Instant },
    /// It has given up an attempt because another call of its client had the turn.
    AwaitingTurn { began: Instant },
}

/// An attempt that has its timestamp.
pub(super) struct GroupAttempt {
    pub(super) began: Instant,
    /// The members whose closures it waits for.
    pub(super) undecided: BTreeSet<MemberId>,
    /// The keys on which a closure is running, each with the members that wait behind it.
    pub(super) running: BTreeMap<Key, Vec<MemberId>>,
    pub(super) commit: Arc<SharedCommit>,
}

impl GroupState {
    /// Records that the group has its keys since `began`, unless it has them already.
    pub(super) fn start(&mut self, began: Instant) {
        if matches!(self, Self::Spawned) {
            *self = Self::AwaitingTimestamp { began };
        }
    }

    pub(super) fn begin_attempt(&mut self, commit: Arc<SharedCommit>, now: Instant) {
        let Some(began) = expected(self.began(), STARTS_FIRST) else {
            return;
        };
        let attempt = GroupAttempt {
            began: now,
            undecided: BTreeSet::new(),
            running: BTreeMap::new(),
            commit,
        };
        *self = Self::Reading {
            began,
            attempt,
            draft: Draft::default(),
        };
    }

    /// Closes the attempt to further writes, and returns its draft.
    pub(super) fn seal(&mut self) -> Option<Draft> {
        match std::mem::replace(self, Self::Spawned) {
            Self::Reading {
                began,
                attempt,
                draft,
            } => {
                *self = Self::Sealed { began, attempt };
                Some(draft)
            }
            other => {
                *self = other;
                None
            }
        }
    }

    /// Drops the attempt, if there is one. There is no `cause` if another call had the turn.
    pub(super) fn discard_attempt(&mut self, cause: Option<&Error>) {
        let Some(began) = expected(self.began(), STARTS_FIRST) else {
            return;
        };
        *self = match cause {
            Some(_) => Self::AwaitingRetry { began },
            None => Self::AwaitingTurn { began },
        };
    }

    /// The step for which the group is waiting.
    pub(super) fn stage(&self) -> GroupStage {
        match self {
            Self::Spawned | Self::AwaitingTimestamp { .. } => GroupStage::Timestamp,
            Self::Reading { .. } => GroupStage::Read,
            Self::Sealed { attempt, .. } if attempt.commit.has_begun() => GroupStage::Commit,
            // A commit that has not begun waits for a local latch.
            Self::Sealed { .. } | Self::AwaitingTurn { .. } => GroupStage::LocalWait,
            Self::AwaitingRetry { .. } => GroupStage::Retry,
        }
    }

    pub(super) fn began(&self) -> Option<Instant> {
        match self {
            Self::Spawned => None,
            Self::AwaitingTimestamp { began }
            | Self::Reading { began, .. }
            | Self::Sealed { began, .. }
            | Self::AwaitingRetry { began }
            | Self::AwaitingTurn { began } => Some(*began),
        }
    }

    pub(super) fn attempt(&self) -> Option<&GroupAttempt> {
        match self {
            Self::Reading { attempt, .. } | Self::Sealed { attempt, .. } => Some(attempt),
            _ => None,
        }
    }

    pub(super) fn attempt_mut(&mut self) -> Option<&mut GroupAttempt> {
        match self {
            Self::Reading { attempt, .. } | Self::Sealed { attempt, .. } => Some(attempt),
            _ => None,
        }
    }

    pub(super) fn draft_mut(&mut self) -> Option<&mut Draft> {
        match self {
            Self::Reading { draft, .. } => Some(draft),
            _ => None,
        }
    }
}

const STARTS_FIRST: &str = "a group starts before its attempts";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit::SharedCommits;

    fn name(state: &GroupState) -> &'static str {
        match state {
            GroupState::Spawned => "Spawned",
            GroupState::AwaitingTimestamp { .. } => "AwaitingTimestamp",
            GroupState::Reading { .. } => "Reading",
            GroupState::Sealed { .. } => "Sealed",
            GroupState::AwaitingRetry { .. } => "AwaitingRetry",
            GroupState::AwaitingTurn { .. } => "AwaitingTurn",
        }
    }

    #[test]
    fn the_steps_of_a_task_follow_the_diagram_and_keep_the_start_time() {
        let diagram = include_str!("group_state.rs").split("```").nth(1).unwrap();
        let mut drawn = BTreeSet::new();
        for line in diagram.lines() {
            let words = line.split(|c: char| !c.is_ascii_alphabetic() && c != '_');
            let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
            if let [from, step, targets @ ..] = &words[..] {
                drawn.extend(targets.iter().map(|to| (*from, *step, *to)));
            }
        }

        let mut taken = BTreeSet::new();
        for cause in [Some(Error::Closed), None] {
            let mut state = GroupState::Spawned;
            let steps = [
                "start",
                "begin_attempt",
                "seal",
                "discard_attempt",
                "begin_attempt",
            ];
            for (step, now) in steps.into_iter().zip((1..).map(Instant::from_millis)) {
                let from = name(&state);
                match step {
                    "start" => state.start(now),
                    "begin_attempt" => {
                        state.begin_attempt(SharedCommits::default().create(false), now)
                    }
                    "seal" => assert!(state.seal().is_some()),
                    _ => state.discard_attempt(cause.as_ref()),
                }
                taken.insert((from, step, name(&state)));
                assert_eq!(state.began(), Some(Instant::from_millis(1)));
            }
        }
        assert_eq!(taken, drawn);
    }
}
