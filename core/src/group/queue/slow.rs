//! The checks of a slow group, and the ways in which a group is stopped before its result.

use std::time::Duration;

use super::{CommitGroup, GroupId, GroupMember, GroupQueue, KEY_STAYS, MemberId, MemberState};
use crate::base::invariants::expected;
use crate::base::{Error, Instant, Key, LastCause, Result};
use crate::group::rules::{
    BackoffCause, GROUP_CALLS_MAX, GroupOrigin, SlowGroup, SlowVerdict, is_lock,
};

impl GroupQueue {
    /// Frees the slot of a group whose task has run for `task_age`, and carries out the decisions
    /// of [`SlowGroup`].
    pub(crate) fn check_slow(&mut self, id: GroupId, task_age: Duration, now: Instant) {
        self.slots.remove(&id);
        self.note_backoff(id);
        if let Some(server) = self.live_group(id).and_then(CommitGroup::awaited_server) {
            self.slow_server = Some(server);
        }
        let Some(slow) = self.describe(id, task_age, now) else {
            return;
        };
        // First, since the calls that then go ahead need not read alone.
        if slow.releases_keys() {
            self.release(id);
        }
        if slow.is_stuck() {
            self.note_stuck(id);
        }
        match slow.verdict() {
            SlowVerdict::Continue => {}
            SlowVerdict::Dissolve => self.dissolve(id),
            SlowVerdict::Restart => {
                if self.stop_attempt(id).is_ok() {
                    self.restart(id, GroupOrigin::Backoff);
                }
            }
        }
    }

    fn describe(&self, id: GroupId, task_age: Duration, now: Instant) -> Option<SlowGroup> {
        let group = self.live_group(id)?;
        let members = self.members_of(id).map(|(_, member)| member);
        let calls_of = |key| expected(self.keys.get(key), KEY_STAYS);
        let waiting = group.keys.iter().filter_map(calls_of);
        let waiting = waiting.flat_map(|calls| calls.waiting.iter().rev());
        let waiters = waiting.filter_map(|id| self.members.get(id));
        let keys = members.clone().filter_map(|member| calls_of(&member.key));
        let last_commit = keys.filter_map(|calls| calls.committed_at).max();
        let attempt = group.attempt.as_ref();
        Some(SlowGroup {
            kind: group.kind,
            origin: group.origin,
            age: now.since(group.began?),
            task_age,
            backoff: group.backoff_cause.get().map(|cause| {
                if is_lock(&cause) {
                    BackoffCause::Lock
                } else {
                    BackoffCause::Store
                }
            }),
            member_timeout: shortest_timeout(members),
            waiter_timeout: shortest_timeout(waiters),
            is_overtaken: attempt.is_some_and(|attempt| last_commit > Some(attempt.began)),
        })
    }

    /// Keeps the cause of a group's backoff for the errors of other calls.
    fn note_backoff(&mut self, id: GroupId) {
        let group = self.live_group(id);
        if let Some(cause) = group.and_then(|group| group.backoff_cause.get()) {
            // A store that reports a lock is working.
            self.store_failure = Some(cause).filter(|cause| !is_lock(cause));
        }
    }

    /// Lets the updates that may write nothing stop waiting for a group: its members, and the calls
    /// that wait for its keys.
    pub(super) fn note_stuck(&mut self, id: GroupId) {
        let keys = self.live_group(id).map(|group| group.keys.clone());
        for key in keys.unwrap_or_default() {
            self.note_stuck_key(&key);
        }
        for member in self.select(id, GroupMember::may_read_alone) {
            self.set_state(member, MemberState::Reading);
        }
    }

    /// The same for the calls that wait for a key, and for those that arrive before its next
    /// commit. Of a long queue it takes only the newest, so that the work for each group is
    /// bounded.
    pub(super) fn note_stuck_key(&mut self, key: &Key) {
        // The calls of a conflict's key may all have left.
        let Some(calls) = self.keys.get_mut(key) else {
            return;
        };
        calls.is_stuck = true;
        let newest = Vec::from_iter(calls.waiting.iter().rev().take(GROUP_CALLS_MAX).copied());
        for id in newest {
            if self
                .member_mut(id)
                .is_some_and(|member| member.may_read_alone())
            {
                self.set_state(id, MemberState::Reading);
            }
        }
    }

    /// The lowest and the highest key of a group, unless it has ended.
    pub(crate) fn bounds_of(&self, id: GroupId) -> Option<(Key, Key)> {
        let keys = self.members_of(id).map(|(_, member)| &member.key);
        Some((keys.clone().min()?.clone(), keys.max()?.clone()))
    }

    /// Gives each key a group of its own from now on, because the region has split.
    pub(crate) fn note_split(&mut self) {
        self.has_split = true;
        for key in Vec::from_iter(self.ready.values().cloned()) {
            self.change_key(&key, |_| {});
        }
    }

    /// Makes the members of a group wait for other groups, if its attempt can be stopped.
    pub(crate) fn dissolve(&mut self, id: GroupId) {
        if self.stop_attempt(id).is_ok() {
            for member in self.all_members(id) {
                self.enqueue(member);
            }
        }
    }

    /// Forbids the commit of a group's attempt, if it has one.
    ///
    /// # Errors
    ///
    /// The commit goes on, and is undetermined.
    fn stop_attempt(&self, id: GroupId) -> Result<()> {
        match self.live_group(id).and_then(|group| group.attempt.as_ref()) {
            Some(attempt) => attempt.commit.withdraw(&Error::Closed),
            None => Ok(()),
        }
    }

    /// Moves the members, the keys and the slot of a group whose commit is forbidden to a new
    /// group. With a new id, the remaining steps of the previous task do nothing.
    pub(super) fn restart(&mut self, id: GroupId, origin: GroupOrigin) {
        self.note_backoff(id);
        let members = self.all_members(id);
        for member in &members {
            self.set_state(*member, MemberState::Admitted);
        }
        // It has ended if the member that timed out was the last.
        let Some(mut previous) = self.groups.remove(&id) else {
            return;
        };
        self.effects.woken.extend(previous.waker.take());
        let keys = previous.keys.clone();
        let next = self.add_group(CommitGroup {
            origin,
            attempt: None,
            has_lost: false,
            backoff_cause: LastCause::default(),
            ..previous
        });
        if self.slots.remove(&id) {
            self.slots.insert(next);
        }
        for key in &keys {
            self.change_key(key, |calls| calls.owner = Some(next));
        }
        for member in members {
            if let Some(member) = self.member_mut(member) {
                member.group = Some(next);
            }
        }
    }

    /// Ends a group whose task is gone, unless it has ended. The driver has then stopped, so the
    /// calls that wait for it run alone and get their own errors.
    pub(crate) fn abandon(&mut self, id: GroupId) {
        let Some(group) = self.live_group(id) else {
            return;
        };
        let keys = group.keys.iter().chain(self.ready.values());
        let calls = keys.filter_map(|key| expected(self.keys.get(key), KEY_STAYS));
        let waiting: Vec<MemberId> = calls.flat_map(|calls| &calls.waiting).copied().collect();
        for member in waiting {
            self.set_state(member, MemberState::Alone);
        }
        if let Err(undetermined) = self.stop_attempt(id) {
            for member in self.select(id, |member| matches!(member.state, MemberState::Written)) {
                self.set_state(member, MemberState::Done(Err(undetermined.clone())));
            }
        }
        for member in self.all_members(id) {
            self.set_state(member, MemberState::Alone);
        }
        self.remove_group(id);
    }
}

/// The shortest timeout of the first calls; as many as a group can have.
fn shortest_timeout<'a>(calls: impl Iterator<Item = &'a GroupMember>) -> Duration {
    let timeouts = calls
        .take(GROUP_CALLS_MAX)
        .map(|call| call.schedule.timeout());
    timeouts.min().unwrap_or(Duration::MAX)
}
