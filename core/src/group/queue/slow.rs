//! The checks of a slow group: they gather the facts for [`SlowGroup`], and carry out its
//! decisions.

use std::collections::BTreeSet;
use std::time::Duration;

use super::member_state::{MemberState, OwnRead};
use super::{GroupId, GroupMember, GroupQueue, KEY_STAYS, MEMBER_STAYS, MemberId};
use crate::base::invariants::expected;
use crate::base::{Instant, Key};
use crate::commit::StopOutcome;
use crate::group::rules::{GROUP_CALLS_MAX, GroupOrigin, is_lock};
use crate::group::slow_group::{BackoffCause, GroupStage, SlowGroup, SlowVerdict};
use crate::plant;

impl GroupQueue {
    /// Frees the slot of a group whose task has run for `task_age`, and carries out the decisions
    /// of [`SlowGroup`]. `spans_regions` is set if the group's keys are in several regions by now.
    pub(crate) fn check_slow(
        &mut self,
        id: GroupId,
        task_age: Duration,
        spans_regions: bool,
        now: Instant,
    ) {
        self.slots.remove(&id);
        let Some(slow) = self.describe(id, task_age, now) else {
            return;
        };
        self.note_delay(id, &slow);
        // The keys are released before any reads are requested. The calls that waited for those
        // keys then get another group, so they need no read of their own.
        if slow.releases_keys() {
            self.release_keys(id);
        }
        if slow.is_stuck() {
            self.note_stuck(id);
        } else {
            self.request_reads(id, |member| slow.is_too_slow_for(member.schedule.timeout()));
        }
        if spans_regions {
            // The attempt may be reading from a half that is unavailable.
            self.note_split();
            return self.dissolve(id);
        }
        match slow.verdict() {
            SlowVerdict::Continue => {}
            SlowVerdict::SplitOffWrites => self.split_off_writes(id),
            SlowVerdict::Dissolve => self.dissolve(id),
            SlowVerdict::Restart => {
                if self.stop_attempt(id) == StopOutcome::Stopped {
                    self.restart(id, GroupOrigin::Remainder);
                }
            }
        }
    }

    fn describe(&self, id: GroupId, task_age: Duration, now: Instant) -> Option<SlowGroup> {
        let group = self.live_group(id)?;
        let calls_of =
            |(_, member): (_, &GroupMember)| expected(self.keys.get(&member.key), KEY_STAYS);
        let keys = self.members_of(id).filter_map(calls_of);
        let last_commit = keys.filter_map(|calls| calls.committed_at).max();
        let attempt = group.state.attempt();
        Some(SlowGroup {
            stage: group.state.stage(),
            origin: group.origin,
            age: now.since(group.state.began()?),
            task_age,
            attempt_age: attempt.map_or(Duration::ZERO, |attempt| now.since(attempt.began)),
            backoff: group.backoff_cause.get().map(|cause| {
                if is_lock(&cause) {
                    BackoffCause::Lock
                } else {
                    BackoffCause::Store
                }
            }),
            waiter_timeout: shortest_timeout(self.waiters_of(id)),
            is_overtaken: attempt.is_some_and(|attempt| last_commit > Some(attempt.began)),
        })
    }

    /// The calls that wait for the keys of a group. If many calls wait, only the newest are
    /// returned, so that the work for each group is bounded.
    fn waiters_of(&self, id: GroupId) -> impl Iterator<Item = (MemberId, &GroupMember)> {
        let keys = self
            .live_group(id)
            .into_iter()
            .flat_map(|group| &group.keys);
        let calls = keys.filter_map(|key| expected(self.keys.get(key), KEY_STAYS));
        let waiting = calls.flat_map(|calls| calls.waiting.iter().rev());
        let newest = waiting.take(GROUP_CALLS_MAX);
        newest.filter_map(|id| Some((*id, expected(self.members.get(id), MEMBER_STAYS)?)))
    }

    /// Keeps the cause of a group's delay for the errors of the calls that time out.
    fn note_delay(&mut self, id: GroupId, slow: &SlowGroup) {
        self.note_backoff(id);
        if slow.backoff.is_none()
            && !matches!(slow.stage, GroupStage::LocalWait | GroupStage::Retry)
        {
            self.slow_stage = Some(slow.stage);
        }
        if slow.is_silent(shortest_timeout(self.members_of(id))) {
            self.store_failure = None;
            for key in self.keys_of_members(id) {
                self.change_key(&key, |calls| calls.conflict = None);
            }
        }
    }

    pub(super) fn note_backoff(&mut self, id: GroupId) {
        let group = self.live_group(id);
        match group.and_then(|group| group.backoff_cause.get()) {
            Some(lock) if is_lock(&lock) => self.note_conflict(&lock),
            Some(failure) => self.store_failure = Some(failure),
            None => {}
        }
    }

    /// Marks the keys of a group as stuck until their next commit.
    pub(super) fn note_stuck(&mut self, id: GroupId) {
        let keys = self.live_group(id).map(|group| group.keys.clone());
        for key in keys.unwrap_or_default() {
            self.change_key(&key, |calls| calls.is_stuck = true);
        }
        self.request_reads(id, |_| true);
    }

    /// Makes those members and waiters of a group that meet a condition read their keys themselves,
    /// if that may help them.
    pub(super) fn request_reads(&mut self, id: GroupId, condition: impl Fn(&GroupMember) -> bool) {
        let calls = self.members_of(id).chain(self.waiters_of(id));
        let selected =
            calls.filter(|(_, call)| call.own_read == OwnRead::Possible && condition(call));
        for member in Vec::from_iter(selected.map(|(id, _)| id)) {
            self.request_read(member);
        }
    }

    /// Wakes a call to read its key itself. The call keeps its position meanwhile, since it may
    /// turn out to write. Only a `Dependent` member leaves its attempt: its closure's next run
    /// replaces that decision.
    pub(super) fn request_read(&mut self, id: MemberId) {
        plant!(GroupDelaysKeep => return);
        let Some(member) = expected(self.members.get_mut(&id), MEMBER_STAYS) else {
            return;
        };
        member.own_read = OwnRead::Due;
        self.effects.woken.extend(member.waker.take());
        if matches!(member.state, MemberState::Dependent) {
            self.enqueue(id);
        }
    }

    /// Moves the puts and deletes of the keys that a group does not read to a new group.
    fn split_off_writes(&mut self, id: GroupId) {
        let updates = self.members_of(id).filter(|(_, member)| member.is_update());
        let read: BTreeSet<&Key> = updates.map(|(_, member)| &member.key).collect();
        let writes = self.select(id, |member| !read.contains(&member.key));
        self.move_to_new_group(id, writes, GroupOrigin::Remainder);
    }

    /// The lowest and the highest key of a group, unless it has ended.
    pub(crate) fn bounds_of(&self, id: GroupId) -> Option<(Key, Key)> {
        let keys = self.members_of(id).map(|(_, member)| &member.key);
        let lowest = keys.clone().min()?;
        let highest = keys.max()?;
        Some((lowest.clone(), highest.clone()))
    }
}

fn shortest_timeout<'a>(calls: impl Iterator<Item = (MemberId, &'a GroupMember)>) -> Duration {
    let timeouts = calls.map(|(_, call)| call.schedule.timeout());
    timeouts.min().unwrap_or(Duration::MAX)
}
