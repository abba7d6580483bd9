//! The steps of a call in a queue.

use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::{GroupId, GroupMember, GroupQueue, MEMBER_STAYS, MemberId, MemberState};
use crate::base::invariants::expected;
use crate::base::{Committed, Error, Instant, Key, Result, Value};
use crate::commit::SharedCommit;
use crate::group::rules::{GroupOrigin, MemberWork, Misses, size_of_write};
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
    /// It reads the newest committed value of its key, and then continues as for `Run`.
    Read,
    /// It runs without a group. No group has written for it, or will.
    Alone,
    /// It returns. After a commit, the last run of its closure counts.
    Done(Result<Committed>),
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
            wants_write: matches!(work, MemberWork::Write(_)),
            key: key.clone(),
            work,
            schedule,
            failed_groups: 0,
            misses: Misses::default(),
            state: MemberState::Excluded,
            group: None,
            waker: None,
        };
        self.members.insert(id, member);
        self.keys.entry(key.clone()).or_default().count += 1;
        self.enqueue(id);
        id
    }

    /// Returns the next step of a call, or wakes it when it has one.
    pub(crate) fn poll_member(
        &mut self,
        id: MemberId,
        waker: &Waker,
        now: Instant,
    ) -> Poll<MemberStep> {
        let Some(member) = self.member_mut(id) else {
            return Poll::Ready(MemberStep::Done(Err(Error::Closed)));
        };
        member.waker = Some(waker.clone());
        match &member.state {
            MemberState::Done(ended) => Poll::Ready(MemberStep::Done(ended.clone())),
            MemberState::Alone => Poll::Ready(MemberStep::Alone),
            MemberState::Reading => Poll::Ready(MemberStep::Read),
            MemberState::Missed => {
                self.enqueue(id);
                Poll::Pending
            }
            MemberState::Offered | MemberState::BehindClosure => self
                .begin_closure(id, now)
                .map_or(Poll::Pending, Poll::Ready),
            MemberState::Waiting
            | MemberState::Admitted
            | MemberState::Running(_)
            | MemberState::Written
            | MemberState::Dependent
            | MemberState::Excluded => Poll::Pending,
        }
    }

    /// Lets the closure of a member run, unless another is running on its key.
    fn begin_closure(&mut self, id: MemberId, now: Instant) -> Option<MemberStep> {
        let member = self.member_mut(id)?;
        let key = member.key.clone();
        let group = expected(member.group, "only the member of a group gets an offer")?;
        let attempt = self.attempt_of(group)?;
        if let Some(behind) = attempt.running.get_mut(&key) {
            behind.push(id);
            self.set_state(id, MemberState::BehindClosure);
            return None;
        }
        let step = MemberStep::Run {
            value: attempt.draft.value(&key),
            is_committed: attempt.draft.is_committed(&key),
        };
        attempt.running.insert(key, Vec::new());
        self.closure_ran_at = now;
        self.set_state(id, MemberState::Running(now));
        Some(step)
    }

    /// Records the decision of a closure: a write, or none.
    pub(crate) fn decide(&mut self, id: MemberId, write: Option<Option<Value>>, now: Instant) {
        self.closure_ran_at = now;
        let Some(member) = self.member_mut(id) else {
            return;
        };
        member.wants_write = write.is_some();
        match (&member.state, write) {
            (MemberState::Running(_), Some(value)) => self.write(id, value, now),
            (MemberState::Running(_), None) => self.set_state(id, MemberState::Dependent),
            // Its closure runs again in a group, whose snapshot may have another value.
            (MemberState::Reading, _) => self.enqueue(id),
            // The attempt has stopped waiting for it.
            _ => {}
        }
    }

    /// Adds the write of a member to the attempt of its group, if it is in time and fits.
    pub(super) fn write(&mut self, id: MemberId, value: Option<Value>, now: Instant) {
        let limits = self.limits;
        let Some(member) = self.member_mut(id) else {
            return;
        };
        let key = member.key.clone();
        if member
            .schedule
            .deadline
            .is_some_and(|deadline| now >= deadline)
        {
            return self.set_state(id, MemberState::Excluded);
        }
        if !limits.allow(&key, value.as_ref()) {
            return self.set_state(id, MemberState::Alone);
        }
        member.bytes = size_of_write(&key, value.as_ref());
        let group = expected(member.group, "only the member of a group writes");
        let attempt = group.and_then(|group| self.attempt_of(group));
        if attempt.is_some_and(|attempt| attempt.draft.write(&key, value, limits.group)) {
            self.set_state(id, MemberState::Written);
        } else {
            // At the latest it fits in a key group, which has only one value.
            self.requeue(id);
        }
    }

    /// Ends the wait of a call because of `cause`, unless it has a result by now. Its error is
    /// undetermined if a commit with its write goes on. If that commit is stopped instead, the
    /// other members start again.
    pub(crate) fn give_up(&mut self, id: MemberId, cause: Error) -> Result<Committed> {
        if let Some(MemberState::Done(ended)) = self.member_mut(id).map(|member| &member.state) {
            return ended.clone();
        }
        let written_in = plant!(GroupTimeoutIsDefinite => None, else self.commit_with_write(id));
        // In the same step, so that no attempt takes its write after a definite error.
        self.set_state(id, MemberState::Excluded);
        if let Some((group, commit)) = written_in {
            commit.withdraw(&cause)?;
            self.restart(group, GroupOrigin::Timeout);
        }
        Err(cause)
    }

    /// The group and the commit that have the write of a member.
    fn commit_with_write(&mut self, id: MemberId) -> Option<(GroupId, Arc<SharedCommit>)> {
        let member = self.member_mut(id)?;
        if !matches!(member.state, MemberState::Written) {
            return None;
        }
        let group = member.group?;
        Some((group, self.attempt_of(group)?.commit.clone()))
    }

    /// Removes a call. The current attempt keeps a write that it has already.
    pub(crate) fn leave(&mut self, id: MemberId) {
        self.set_state(id, MemberState::Excluded);
        if let Some(member) = expected(self.members.remove(&id), MEMBER_STAYS) {
            self.change_key(&member.key, |calls| calls.count -= 1);
        }
    }
}
