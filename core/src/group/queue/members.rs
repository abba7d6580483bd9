//! The steps of a call in a queue.

use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::member_state::{MemberState, OwnRead};
use super::{GroupId, GroupMember, GroupQueue, KEY_STAYS, MEMBER_STAYS, MemberId};
use crate::base::invariants::expected;
use crate::base::{Committed, Error, Instant, Key, Result, Value};
use crate::commit::SharedCommit;
use crate::group::rules::{GroupOrigin, MemberWork, Misses, is_lock, size_of_write};
use crate::group::timeout_cause::WaitFacts;
use crate::plant;
use crate::txn::contention::Schedule;

/// The next step of a call.
#[derive(Debug)]
pub(crate) enum MemberStep {
    /// The call runs its closure, and [reports](GroupQueue::decide) the decision. If the closure
    /// writes nothing and the value is committed, the call returns at once instead.
    Run {
        value: Option<Bytes>,
        is_committed: bool,
    },
    /// The call runs without a group. No group has written for it, or will.
    Alone,
    /// The call returns. After a commit, the last run of its closure counts.
    Done(Result<Committed>),
}

/// An attempt that has the write of a member.
struct WritingAttempt {
    group: GroupId,
    commit: Arc<SharedCommit>,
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
            own_read: match work {
                MemberWork::Write(_) => OwnRead::Unneeded,
                MemberWork::Update => OwnRead::Possible,
            },
            key: key.clone(),
            work,
            schedule,
            failed_groups: 0,
            misses: Misses::default(),
            state: MemberState::Joining,
            group: None,
            waker: None,
        };
        self.members.insert(id, member);
        self.keys.entry(key.clone()).or_default().count += 1;
        self.enqueue(id);
        id
    }

    /// Returns the next step of a call, or registers `waker` if there is none yet.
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
            MemberState::Missed => {
                self.enqueue(id);
                Poll::Pending
            }
            MemberState::Offered | MemberState::BehindClosure => self
                .begin_closure(id, now)
                .map_or(Poll::Pending, Poll::Ready),
            MemberState::Joining
            | MemberState::Waiting
            | MemberState::Admitted
            | MemberState::Running(_)
            | MemberState::Written
            | MemberState::Dependent
            | MemberState::TooLate
            | MemberState::Leaving => Poll::Pending,
        }
    }

    /// Returns whether a call is to read its key itself now. It goes on waiting for its next step
    /// meanwhile. If the value comes first, it runs its closure with that committed value.
    pub(crate) fn begin_own_read(&mut self, id: MemberId) -> bool {
        match self.member_mut(id) {
            Some(member) if member.own_read == OwnRead::Due => {
                member.own_read = OwnRead::Unneeded;
                true
            }
            _ => false,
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

        let draft = self.draft_of(group)?;
        let step = MemberStep::Run {
            value: draft.value(&key),
            is_committed: draft.is_committed(&key),
        };
        self.attempt_of(group)?.running.insert(key, Vec::new());
        self.closure_ran_at = now;
        self.set_state(id, MemberState::Running(now));
        Some(step)
    }

    /// Records the decision of a closure. `write` is `None` if the closure leaves the key
    /// unchanged, and `Some(None)` if it deletes the key.
    pub(crate) fn decide(&mut self, id: MemberId, write: Option<Option<Value>>, now: Instant) {
        self.closure_ran_at = now;
        let Some(member) = self.member_mut(id) else {
            return;
        };
        member.own_read = match write {
            Some(_) => OwnRead::Unneeded,
            None => OwnRead::Possible,
        };
        match (&member.state, write) {
            (MemberState::Running(_), Some(value)) => self.write(id, value, now),
            (MemberState::Running(_), None) => self.depend(id),
            // The attempt has stopped waiting for the member, or the value was from the member's
            // own read. The closure runs again with the value of a later attempt.
            _ => {}
        }
    }

    /// Makes a member without a write wait for the commit whose value it has seen, unless that
    /// commit will probably get stuck as the last one did.
    fn depend(&mut self, id: MemberId) {
        self.set_state(id, MemberState::Dependent);
        let member = expected(self.members.get(&id), MEMBER_STAYS);
        let calls = member.and_then(|member| expected(self.keys.get(&member.key), KEY_STAYS));
        if calls.is_some_and(|calls| calls.is_stuck) {
            self.request_read(id);
        }
    }

    /// Adds the write of a member to the attempt of its group, if it is in time and fits.
    pub(super) fn write(&mut self, id: MemberId, value: Option<Value>, now: Instant) {
        let limits = self.limits;
        let Some(member) = self.member_mut(id) else {
            return;
        };
        let key = member.key.clone();
        // Admission has checked that the member had enough time for a commit. So the write is
        // refused here only if the deadline itself has passed.
        if member
            .schedule
            .deadline
            .is_some_and(|deadline| now >= deadline)
        {
            return self.set_state(id, MemberState::TooLate);
        }
        if !limits.allow(&key, value.as_ref()) {
            return self.set_state(id, MemberState::Alone);
        }
        member.bytes = size_of_write(&key, value.as_ref());
        let group = expected(member.group, "only the member of a group writes");
        let is_written = match group.and_then(|group| self.draft_of(group)) {
            Some(draft) => draft.write(&key, value, limits.group),
            None => false,
        };
        if is_written {
            self.set_state(id, MemberState::Written);
        } else {
            // The group is full. After repeated failures the member gets a key group, which writes
            // only one value and so always has room.
            self.requeue(id);
        }
    }

    /// The facts that the queue has about a call's wait, and the commit for which it waits, if any.
    pub(crate) fn describe_wait(
        &self,
        id: MemberId,
        now: Instant,
    ) -> Option<(WaitFacts, Option<Arc<SharedCommit>>)> {
        let member = expected(self.members.get(&id), MEMBER_STAYS)?;
        let calls = expected(self.keys.get(&member.key), KEY_STAYS)?;
        let group_of_key = member
            .group
            .or(calls.owner)
            .and_then(|group| self.live_group(group));
        // Without a group on its key, the call waits for a slot, or was too late for a slow group.
        let awaited = group_of_key.or(self.groups.values().next());
        let failure = awaited.and_then(|group| group.backoff_cause.get());
        let failure = failure.filter(|cause| !is_lock(cause));
        let midpoint = member.schedule.since + now.since(member.schedule.since) / 2;
        let facts = WaitFacts {
            backoff: group_of_key.and_then(|group| group.backoff_cause.get()),
            store_failure: failure.or_else(|| self.store_failure.clone()),
            conflict: calls.conflict.clone(),
            is_overloaded: member.group.is_none() && calls.committed_at >= Some(midpoint),
            slow_stage: self.slow_stage,
            is_stuck: calls.is_stuck,
            stage: awaited.map(|group| group.state.stage()),
            ..WaitFacts::default()
        };
        let attempt = awaited.and_then(|group| group.state.attempt());
        Some((facts, attempt.map(|attempt| attempt.commit.clone())))
    }

    /// Ends the wait of a call because of `cause`, unless it has a result by now. Its error is
    /// undetermined if a commit with its write goes on. If that commit is stopped instead, the
    /// other members start again.
    pub(crate) fn give_up(&mut self, id: MemberId, cause: Error) -> Result<Committed> {
        if let Some(MemberState::Done(ended)) = self.member_mut(id).map(|member| &member.state) {
            return ended.clone();
        }
        let written_in = plant!(GroupTimeoutIsDefinite => None, else self.commit_with_write(id));
        // The member leaves before the queue's lock is released, so that no attempt takes its write
        // after a definite error. Leaving takes the member out of its group, so `written_in` is
        // read first.
        self.set_state(id, MemberState::Leaving);
        if let Some(WritingAttempt { group, commit }) = written_in {
            commit.withdraw(&cause)?;
            self.restart(group, GroupOrigin::RestartAfterStop);
        }
        Err(cause)
    }

    /// The group and the commit that have the write of a member.
    fn commit_with_write(&mut self, id: MemberId) -> Option<WritingAttempt> {
        let member = self.member_mut(id)?;
        if !matches!(member.state, MemberState::Written) {
            return None;
        }
        let group = member.group?;
        let commit = self.attempt_of(group)?.commit.clone();
        Some(WritingAttempt { group, commit })
    }

    /// Removes a call. The current attempt keeps a write that it has already.
    pub(crate) fn leave(&mut self, id: MemberId) {
        self.set_state(id, MemberState::Leaving);
        if let Some(member) = expected(self.members.remove(&id), MEMBER_STAYS) {
            self.change_key(&member.key, |calls| calls.count -= 1);
        }
    }
}
