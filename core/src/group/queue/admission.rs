//! The choice of a group's members.

use super::member_state::MemberState;
use super::{GroupId, GroupQueue, KEY_STAYS, MEMBER_STAYS};
use crate::base::invariants::expected;
use crate::base::{Instant, Key};
use crate::group::rules::{
    GROUP_CALLS_MAX, GroupOrigin, SEPARATE_GROUPS, takes_newest, target_size,
};
use crate::plant;
use crate::txn::contention::Schedule;

impl GroupQueue {
    /// Gives a group whose task has started its members, before the request for a timestamp. A
    /// region group takes as many ready keys as fit.
    pub(crate) fn start(&mut self, id: GroupId, now: Instant) {
        let Some(group) = self.live_group_mut(id) else {
            return;
        };
        group.state.start(now);
        if group.origin != GroupOrigin::Queue {
            // The group has its members from another group, and admits no new ones.
            self.remove_too_late(id, now);
        } else if self.starting == Some(id) {
            self.starting = None;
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
        let Some(group) = self.live_group(id) else {
            return false;
        };
        match &group.keys[..] {
            [key] if group.origin == GroupOrigin::Queue => self.admit_to_key(id, &key.clone(), now),
            _ => false,
        }
    }

    fn take_ready_keys(&mut self, id: GroupId, now: Instant) {
        let target = target_size(self.members.len());
        let mut bytes = 0;
        let mut keys = Vec::new();
        while self.size_of(id) < target
            && let Some((&oldest, key)) = self.ready.first_key_value()
        {
            let key = key.clone();
            // An estimate: only the last write of a key counts, and closures have not run yet.
            let estimate = self.member_mut(oldest).map_or(0, |member| member.bytes);
            if !keys.is_empty() && bytes + estimate > self.limits.group {
                break;
            }
            let is_taken = self.admit_to_key(id, &key, now);
            self.change_key(&key, |calls| calls.owner = is_taken.then_some(id));
            if is_taken {
                keys.push(key);
                bytes += estimate;
            }
        }
        if let Some(group) = self.live_group_mut(id) {
            group.keys = keys;
        }
        // If keys are left, the group is full, and waiting would not give their calls a larger
        // group. So it frees its slot, and the next group starts at once.
        if !self.ready.is_empty() {
            self.slots.remove(&id);
        }
    }

    /// Moves waiting calls of a key into a group, and returns whether there were any. It does not
    /// use `set_state`, which would update the ready keys for each of them.
    fn admit_to_key(&mut self, id: GroupId, key: &Key, now: Instant) -> bool {
        let group_and_calls = self.groups.get_mut(&id).zip(self.keys.get_mut(key));
        let Some((group, calls)) = expected(group_and_calls, KEY_STAYS) else {
            return false;
        };
        let size_before = group.members.len();
        while group.members.len() < GROUP_CALLS_MAX
            && let Some((&oldest, &newest)) = calls.waiting.first().zip(calls.waiting.last())
        {
            let first = expected(self.members.get(&oldest), MEMBER_STAYS);
            let is_overloaded = first.is_some_and(|member| takes_newest(&member.schedule, now));
            let next = if is_overloaded { newest } else { oldest };
            calls.waiting.remove(&next);
            let Some(member) = expected(self.members.get_mut(&next), MEMBER_STAYS) else {
                continue;
            };
            if member.schedule.may_commit(now) {
                member.group = Some(id);
                group.members.insert(next);
                member.state.change(MemberState::Admitted);
            } else {
                member.state.change(MemberState::TooLate);
            }
        }
        group.members.len() > size_before
    }

    /// Removes the members that have come too close to their deadlines before a retry.
    pub(crate) fn remove_too_late(&mut self, id: GroupId, now: Instant) {
        for member_id in self.select(id, |member| !member.schedule.may_commit(now)) {
            self.set_state(member_id, MemberState::TooLate);
        }
    }

    /// Moves these sorted keys from a region group to key groups, because other calls of the client
    /// take turns on them. A region group takes no turns, so it would make those calls lose.
    pub(super) fn separate(&mut self, id: GroupId, keys: &[Key]) {
        plant!(GroupIgnoresTurns => return);
        let is_separated = |key: &Key| keys.binary_search(key).is_ok();
        for key in keys {
            self.change_key(key, |calls| calls.separate_groups = SEPARATE_GROUPS);
        }
        for member in self.select(id, |member| is_separated(&member.key)) {
            self.enqueue(member);
        }
        let Some(group) = self.live_group_mut(id) else {
            return;
        };
        let released = Vec::from_iter(group.keys.extract_if(.., |key| is_separated(key)));
        for key in released {
            self.change_key(&key, |calls| calls.owner = None);
        }
    }

    /// The number of a group's members.
    pub(crate) fn size_of(&self, id: GroupId) -> usize {
        self.live_group(id).map_or(0, |group| group.members.len())
    }

    pub(crate) fn has_updates(&self, id: GroupId) -> bool {
        self.members_of(id).any(|(_, member)| member.is_update())
    }

    /// The times of a group, unless it has ended.
    pub(crate) fn schedule_of(&self, id: GroupId) -> Option<Schedule> {
        Schedule::of_group(self.members_of(id).map(|(_, member)| member.schedule))
    }
}
