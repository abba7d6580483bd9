//! The steps of a group's task, in their order. A group ends when its last member leaves, which
//! can happen between any two steps. The later ones then do nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::{GroupAttempt, GroupId, GroupMember, GroupQueue, MemberState};
use crate::base::{Committed, Error, Instant, Key, Result};
use crate::commit::SharedCommit;
use crate::group::draft::Draft;
use crate::group::rules::{
    GROUP_CALLS_MAX, GroupKind, MemberVerdict, MemberWork, SEPARATE_GROUPS, contended_key, judge,
    stops_waiting, takes_newest, target_size,
};
use crate::txn::buffer::KeyWrite;
use crate::txn::contention::Schedule;

impl GroupQueue {
    /// Admits waiting members, before the request for a timestamp. A region group first takes as
    /// many ready keys as fit.
    pub(crate) fn admit(&mut self, id: GroupId, now: Instant) {
        if self.starting.take_if(|starting| *starting == id).is_some() {
            self.take_ready_keys(id, now);
        } else {
            self.admit_to_only_key(id, now);
        }
        if self.size_of(id) == 0 {
            self.remove_group(id);
        }
    }

    /// Admits the waiting members of a group that has one key. Returns whether there were any.
    pub(crate) fn admit_to_only_key(&mut self, id: GroupId, now: Instant) -> bool {
        let size = self.size_of(id);
        if let Some([key]) = self.groups.get(&id).map(|group| &group.keys[..]) {
            self.admit_to_key(id, &key.clone(), now);
        }
        self.size_of(id) > size
    }

    fn take_ready_keys(&mut self, id: GroupId, now: Instant) {
        let (target, mut bytes) = (target_size(self.members.len()), 0);
        while self.size_of(id) < target
            && let Some((oldest, key)) = self.ready.first_key_value()
        {
            // An estimate: only the last write of a key counts, and closures have not run yet.
            let (key, size) = (key.clone(), self.size_of(id));
            let expected = self.members.get(oldest).map_or(0, |member| member.bytes);
            if size > 0 && bytes + expected > self.limits.group {
                break;
            }
            self.admit_to_key(id, &key, now);
            let is_taken = self.size_of(id) > size;
            self.change_key(&key, |calls| calls.owner = is_taken.then_some(id));
            if let Some(group) = self.groups.get_mut(&id).filter(|_| is_taken) {
                group.keys.push(key);
                bytes += expected;
            }
        }
        // It is full. So waiting would not give the other calls a larger group.
        if !self.ready.is_empty() {
            self.slots.remove(&id);
        }
    }

    fn admit_to_key(&mut self, id: GroupId, key: &Key, now: Instant) {
        let (Some(group), Some(calls)) = (self.groups.get_mut(&id), self.keys.get_mut(key)) else {
            return;
        };
        while group.members.len() < GROUP_CALLS_MAX
            && let Some(oldest) = calls.waiting.first().and_then(|id| self.members.get(id))
            && let Some(next) = match takes_newest(&oldest.schedule, now) {
                true => calls.waiting.pop_last(),
                false => calls.waiting.pop_first(),
            }
            && let Some(member) = self.members.get_mut(&next)
        {
            if member.schedule.may_commit(now) {
                (member.state, member.group) = (MemberState::Admitted, Some(id));
                group.members.insert(next);
            } else {
                member.state = MemberState::Excluded;
            }
        }
    }

    /// Removes the members that have come too close to their deadlines before a retry.
    pub(crate) fn remove_late(&mut self, id: GroupId, now: Instant) {
        for late in self.select(id, |it| !it.schedule.may_commit(now)) {
            self.set_state(late, MemberState::Excluded);
        }
    }

    /// The number of a group's members.
    pub(crate) fn size_of(&self, id: GroupId) -> usize {
        self.groups.get(&id).map_or(0, |group| group.members.len())
    }

    pub(crate) fn has_updates(&self, id: GroupId) -> bool {
        self.members_of(id).any(|(_, member)| is_update(member))
    }

    /// The times of a group.
    pub(crate) fn schedule_of(&self, id: GroupId) -> Option<Schedule> {
        Schedule::of_group(self.members_of(id).map(|(_, member)| member.schedule))
    }

    /// Begins an attempt that has its timestamp. Returns the keys to read, sorted.
    pub(crate) fn begin_attempt(&mut self, id: GroupId) -> Vec<Key> {
        if let Some(group) = self.groups.get_mut(&id) {
            group.attempt = Some(GroupAttempt::default());
        }
        let updates = self.members_of(id).filter(|(_, member)| is_update(member));
        Vec::from_iter(BTreeSet::from_iter(updates.map(|(_, it)| it.key.clone())))
    }

    /// Lets the closures run on the values of those keys.
    pub(crate) fn offer(&mut self, id: GroupId, keys: Vec<Key>, values: Vec<Option<Bytes>>) {
        if let Some(attempt) = self.attempt_of(id) {
            attempt.draft = Draft::new(keys.into_iter().zip(values));
        }
        for member in self.select(id, is_update) {
            self.set_state(member, MemberState::Offered);
        }
    }

    /// Is ready once all closures have run.
    pub(crate) fn poll_decided(&mut self, id: GroupId, waker: &Waker) -> Poll<()> {
        match self
            .attempt_of(id)
            .is_some_and(|it| it.undecided.is_empty())
        {
            true => Poll::Ready(()),
            false => self.poll_ended(id, waker),
        }
    }

    /// Is ready once the group has ended.
    pub(crate) fn poll_ended(&mut self, id: GroupId, waker: &Waker) -> Poll<()> {
        let Some(group) = self.groups.get_mut(&id) else {
            return Poll::Ready(());
        };
        group.waker = Some(waker.clone());
        Poll::Pending
    }

    /// Stops waiting for closures, and adds the puts and deletes. Returns the writes and their
    /// commit, or `None` if no member is left.
    pub(crate) fn seal(
        &mut self,
        id: GroupId,
        now: Instant,
    ) -> Option<(Vec<KeyWrite>, Arc<SharedCommit>)> {
        for next in self.select(id, |_| true) {
            let member = self.members.get(&next)?;
            match (&member.state, &member.work) {
                (MemberState::Admitted, MemberWork::Write(value)) => {
                    self.write(next, value.clone(), now)
                }
                (MemberState::Offered, _) => self.set_state(next, MemberState::Missed),
                (MemberState::Blocked, _) => self.requeue(next),
                // A closure this slow would delay each of its groups.
                (MemberState::Running, _) => self.set_state(next, MemberState::Alone),
                _ => {}
            }
        }
        let attempt = self.attempt_of(id)?;
        let writes = std::mem::take(&mut attempt.draft).into_writes();
        Some((writes, attempt.commit.clone()))
    }

    /// Frees the slot of a group that has run for this `age`, and also its keys if a call stops
    /// waiting for them.
    pub(crate) fn note_slow(&mut self, id: GroupId, kind: GroupKind, age: Duration) {
        self.slots.remove(&id);
        let keys = self
            .groups
            .get(&id)
            .into_iter()
            .flat_map(|group| &group.keys);
        let waiting = keys
            .filter_map(|key| self.keys.get(key))
            .flat_map(|calls| &calls.waiting);
        let mut next = waiting
            .take(GROUP_CALLS_MAX)
            .filter_map(|id| self.members.get(id));
        if next.any(|member| stops_waiting(&member.schedule, kind, age)) {
            self.release(id);
        }
    }

    /// The lowest and the highest key of a group.
    pub(crate) fn bounds_of(&self, id: GroupId) -> Option<(Key, Key)> {
        let keys = || self.members_of(id).map(|(_, member)| &member.key);
        keys().min().cloned().zip(keys().max().cloned())
    }

    /// Discards an attempt that is certainly not committed, before the group makes another.
    pub(crate) fn restart(&mut self, id: GroupId, cause: Option<&Error>) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.attempt = None;
        }
        for member in self.select(id, |_| true) {
            self.set_state(member, MemberState::Admitted);
        }
        cause.inspect(|cause| self.note_conflict(cause));
    }

    /// Ends a group with the result of its last attempt.
    pub(crate) fn end(&mut self, id: GroupId, kind: GroupKind, ended: &Result<Committed>) {
        if let Err(error) = ended {
            self.note_conflict(error);
        }
        for next in self.select(id, |_| true) {
            let Some(member) = self.members.get(&next) else {
                continue;
            };
            if let Some(calls) = self.keys.get_mut(&member.key).filter(|_| ended.is_ok()) {
                calls.conflict = None;
            }
            let has_written = matches!(member.state, MemberState::Written);
            match judge(ended, kind, has_written, member.schedule.deadline.is_some()) {
                MemberVerdict::Return => self.set_state(next, MemberState::Done(ended.clone())),
                MemberVerdict::Requeue => self.requeue(next),
                MemberVerdict::Alone => self.set_state(next, MemberState::Alone),
            }
        }
    }

    /// Ends a group whose task is gone, unless it has ended. The driver has then stopped, so the
    /// calls that wait for it run alone and get their own errors.
    pub(crate) fn abandon(&mut self, id: GroupId) {
        let Some(group) = self.groups.get(&id) else {
            return;
        };
        for key in Vec::from_iter(group.keys.iter().chain(self.ready.values()).cloned()) {
            let mut waiting = BTreeSet::new();
            self.change_key(&key, |calls| waiting.append(&mut calls.waiting));
            waiting
                .into_iter()
                .for_each(|it| self.set_state(it, MemberState::Alone));
        }
        if let Err(error) = self.dissolve(id) {
            for member in self.select(id, |it| matches!(it.state, MemberState::Written)) {
                self.set_state(member, MemberState::Done(Err(error.clone())));
            }
        }
        for member in self.select(id, |_| true) {
            self.set_state(member, MemberState::Alone);
        }
        self.remove_group(id);
    }

    /// Keeps the key of a conflict out of the groups of other keys.
    fn note_conflict(&mut self, error: &Error) {
        if let Some(key) = contended_key(error) {
            self.change_key(key, |calls| {
                (calls.separate_groups, calls.conflict) = (SEPARATE_GROUPS, Some(error.clone()));
            });
        }
    }
}

fn is_update(member: &GroupMember) -> bool {
    matches!(member.work, MemberWork::Update)
}
