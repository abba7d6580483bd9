//! The steps of a call in a queue.

use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::{GroupMember, GroupQueue, MemberId, MemberState};
use crate::base::{Committed, Error, Instant, Key, Result, Value};
use crate::commit::SharedCommit;
use crate::group::rules::{MemberWork, size_of_write};
use crate::plant;
use crate::txn::contention::Schedule;

/// The next step of a call.
#[derive(Debug)]
pub(crate) enum MemberStep {
    /// It runs its closure, and [reports](GroupQueue::decide) the decision. If it writes nothing
    /// and the value is committed, it returns at once instead.
    Run {
        value: Option<Bytes>,
        is_committed: bool,
    },
    /// It runs without a group. No group has written for it, or will.
    Alone,
    /// It returns. After a commit, the last run of its closure counts.
    Done(Result<Committed>),
}

/// The subject of a member's wait, for the error of its timeout.
pub(crate) enum GroupWait {
    /// An earlier group or another transaction uses its key. The latter has caused a conflict.
    Key(Option<Error>),
    /// Its group, or the one before it, waits for PD.
    Timestamp,
    /// That group reads or commits.
    Store(Arc<SharedCommit>),
}

impl GroupQueue {
    /// Adds a call, which stays until it [leaves](Self::leave).
    pub(crate) fn join(&mut self, key: &Key, work: MemberWork, schedule: Schedule) -> MemberId {
        self.last_id += 1;
        let id = MemberId(self.last_id);
        let member = GroupMember {
            bytes: match &work {
                MemberWork::Write(value) => size_of_write(key, value.as_ref()),
                MemberWork::Update => key.len(),
            },
            key: key.clone(),
            work,
            schedule,
            failures: 0,
            state: MemberState::Waiting,
            group: None,
            waker: None,
        };
        self.members.insert(id, member);
        self.change_key(key, |calls| {
            calls.count += 1;
            calls.waiting.insert(id);
        });
        id
    }

    /// Returns the next step of a call, or wakes it when it has one.
    pub(crate) fn poll_member(&mut self, id: MemberId, waker: &Waker) -> Poll<MemberStep> {
        let Some(member) = self.members.get_mut(&id) else {
            return Poll::Ready(MemberStep::Done(Err(Error::Closed)));
        };
        member.waker = Some(waker.clone());
        match (&member.state, member.group) {
            (MemberState::Done(ended), _) => return Poll::Ready(MemberStep::Done(ended.clone())),
            (MemberState::Alone, _) => return Poll::Ready(MemberStep::Alone),
            (MemberState::Missed, _) => self.requeue(id),
            (MemberState::Offered | MemberState::Blocked, Some(group)) => {
                let key = member.key.clone();
                let Some(attempt) = self.attempt_of(group) else {
                    return Poll::Pending;
                };
                if let Some(blocked) = attempt.running.get_mut(&key) {
                    blocked.push(id);
                    self.set_state(id, MemberState::Blocked);
                    return Poll::Pending;
                }
                let step = MemberStep::Run {
                    value: attempt.draft.value(&key),
                    is_committed: attempt.draft.is_committed(&key),
                };
                attempt.running.insert(key, Vec::new());
                self.set_state(id, MemberState::Running);
                return Poll::Ready(step);
            }
            _ => {}
        }
        Poll::Pending
    }

    /// Records the decision of a closure: a write, or none. It is ignored if the attempt has
    /// stopped waiting for it.
    pub(crate) fn decide(&mut self, id: MemberId, write: Option<Option<Value>>, now: Instant) {
        match (self.members.get(&id).map(|it| &it.state), write) {
            (Some(MemberState::Running), Some(value)) => self.write(id, value, now),
            (Some(MemberState::Running), None) => self.set_state(id, MemberState::Dependent),
            _ => {}
        }
    }

    /// Adds the write of a member to the attempt of its group, if it is in time and fits.
    pub(super) fn write(&mut self, id: MemberId, value: Option<Value>, now: Instant) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let (key, group, limits) = (member.key.clone(), member.group, self.limits);
        if member.schedule.deadline.is_some_and(|at| now >= at) {
            return self.set_state(id, MemberState::Excluded);
        }
        if !limits.allow(&key, value.as_ref()) {
            return self.set_state(id, MemberState::Alone);
        }
        member.bytes = size_of_write(&key, value.as_ref());
        let attempt = group.and_then(|group| self.attempt_of(group));
        match attempt.is_some_and(|it| it.draft.write(&key, value, limits.group)) {
            true => self.set_state(id, MemberState::Written),
            false => self.requeue(id),
        }
    }

    /// The subject of a member's wait, if it is known.
    pub(crate) fn wait_of(&self, id: MemberId) -> Option<GroupWait> {
        let member = self.members.get(&id)?;
        let calls = self.keys.get(&member.key)?;
        if calls.conflict.is_some() || member.group.is_none() && calls.ready_as.is_none() {
            return Some(GroupWait::Key(calls.conflict.clone()));
        }
        let awaited = member.group.or(self.slots.first().copied())?;
        Some(match &self.groups.get(&awaited)?.attempt {
            Some(attempt) => GroupWait::Store(attempt.commit.clone()),
            None => GroupWait::Timestamp,
        })
    }

    /// Ends the wait of a call because of `cause`, unless it has a result by now. Its error is
    /// undetermined if a commit with its write goes on. If that commit is stopped instead, the
    /// other members wait for another group.
    pub(crate) fn give_up(&mut self, id: MemberId, cause: Error) -> Result<Committed> {
        let written_in = match self.members.get(&id).map(|it| (&it.state, it.group)) {
            Some((MemberState::Done(ended), _)) => return ended.clone(),
            Some((state, group)) => group.filter(|_| has_write_in_attempt(state)),
            None => None,
        };
        let commit = written_in.and_then(|group| Some(self.attempt_of(group)?.commit.clone()));
        // In the same step, so that no attempt takes its write after a definite error.
        self.leave(id);
        if let Some((group, commit)) = written_in.zip(commit) {
            commit.withdraw(&cause)?;
            for other in self.select(group, |_| true) {
                self.requeue(other);
            }
        }
        Err(cause)
    }

    /// Removes a call. The current attempt keeps a write that it has already.
    pub(crate) fn leave(&mut self, id: MemberId) {
        self.set_state(id, MemberState::Excluded);
        if let Some(member) = self.members.remove(&id) {
            self.change_key(&member.key, |calls| {
                calls.count -= 1;
                calls.waiting.remove(&id);
            });
        }
    }
}

fn has_write_in_attempt(state: &MemberState) -> bool {
    plant!(GroupTimeoutIsDefinite => false);
    matches!(state, MemberState::Written)
}
