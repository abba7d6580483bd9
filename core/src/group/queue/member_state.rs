//! The states of a member. Debug builds check each change against this diagram.
//!
//! A put passes `Waiting`, `Admitted`, `Written` and `Done`. An update also runs its closure,
//! between `Offered` and `Written`.
//!
//! ```text
//! Joining ────────► Waiting
//! Waiting ────────► Admitted | TooLate | Alone
//! Admitted ───────► Offered | Written
//! Offered ────────► Running | BehindClosure | Missed
//! BehindClosure ──► Running | BehindClosure | Missed
//! Running ────────► Written | Dependent | Missed
//! Missed ─────────► Waiting
//! ```
//!
//! Two kinds of changes are not drawn. A call can leave in any state, and is then `Leaving`. And an
//! attempt can end or lose a member at any step. From each state in a group, a member can so become
//! `Admitted` to the next attempt, `Waiting`, `TooLate`, `Alone` or `Done`. It only gets the
//! success of a commit if it is `Written` or `Dependent`.

use crate::base::{Committed, Instant, Result};

#[derive(Debug)]
pub(super) enum MemberState {
    /// It has just been added.
    Joining,
    /// It waits for a group.
    Waiting,
    /// The member is in a group, whose attempt has neither offered it a value nor taken its write.
    Admitted,
    /// Its closure may run, but the call has not been polled since.
    Offered,
    /// It waits while another closure runs on its key.
    BehindClosure,
    /// Its closure has been running since this time.
    Running(Instant),
    /// The attempt has its write.
    Written,
    /// It writes nothing, but its closure has seen a write of the attempt.
    Dependent,
    /// Its closure has not ended in time. Only its next poll queues it again, so that a call that
    /// is not polled delays no further groups.
    Missed,
    /// It is too close to its deadline for a commit, and waits to time out.
    TooLate,
    /// It is to run without a group.
    Alone,
    /// It is to return this result.
    Done(Result<Committed>),
    /// Its call has timed out, has returned or is dropped.
    Leaving,
}

impl MemberState {
    /// Changes the state, and returns the previous one.
    pub(super) fn change(&mut self, next: MemberState) -> MemberState {
        debug_assert!(self.may_become(&next), "{self:?} to {next:?}");
        std::mem::replace(self, next)
    }

    fn may_become(&self, next: &MemberState) -> bool {
        use MemberState::*;
        match (self, next) {
            (_, Leaving)
            | (Joining | Missed, Waiting)
            | (Waiting, Admitted | TooLate | Alone)
            | (Admitted, Offered | Written)
            | (Offered | BehindClosure, Running(_) | BehindClosure | Missed)
            | (Running(_), Written | Dependent | Missed)
            | (Written | Dependent, Done(Ok(_))) => true,
            (_, Admitted | Waiting | TooLate | Alone | Done(Err(_))) => self.is_in_group(),
            _ => false,
        }
    }

    pub(super) fn is_in_group(&self) -> bool {
        self.is_undecided() || matches!(self, Self::Admitted | Self::Written | Self::Dependent)
    }

    /// Whether the attempt of its group waits for its closure.
    pub(super) fn is_undecided(&self) -> bool {
        matches!(self, Self::Offered | Self::BehindClosure | Self::Running(_))
    }

    /// Whether the call has to be polled for its next step.
    pub(super) fn needs_poll(&self) -> bool {
        matches!(
            self,
            Self::Offered | Self::Missed | Self::Alone | Self::Done(_)
        )
    }
}

/// The read that an update makes itself while it waits behind a stuck key. If its closure then
/// writes nothing, it needs no group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnRead {
    /// The read may help: the closure has not run, or has written nothing.
    Possible,
    /// The call begins the read at its next poll.
    Due,
    /// The call is known to write, or has begun that read.
    Unneeded,
}

#[cfg(test)]
mod tests {
    use super::MemberState::*;
    use super::*;
    use crate::base::Error;

    fn name(state: &MemberState) -> String {
        let text = format!("{state:?}");
        text.split('(').next().unwrap().to_owned()
    }

    #[test]
    fn the_allowed_changes_are_those_of_the_diagram_and_its_text() {
        let states = [
            Joining,
            Waiting,
            Admitted,
            Offered,
            BehindClosure,
            Running(Instant::ZERO),
            Written,
            Dependent,
            Missed,
            TooLate,
            Alone,
            Done(Err(Error::Closed)),
            Leaving,
        ];
        let diagram = include_str!("member_state.rs").split("```").nth(1).unwrap();
        for from in &states {
            let start = format!("//! {} ─", name(from));
            let line = diagram.lines().find(|line| line.starts_with(&start));
            let drawn = line.map_or("", |line| line.split_once('►').unwrap().1);
            for to in &states {
                let ends_attempt = matches!(to, Admitted | Waiting | TooLate | Alone | Done(_));
                let expected = drawn.split_whitespace().any(|word| word == name(to))
                    || matches!(to, Leaving)
                    || (from.is_in_group() && ends_attempt);
                assert_eq!(from.may_become(to), expected, "{from:?} to {to:?}");
            }
            let may_succeed = from.may_become(&Done(Ok(Committed::default())));
            assert_eq!(may_succeed, matches!(from, Written | Dependent));
        }
    }
}
