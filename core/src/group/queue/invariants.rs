//! The invariants of a queue, which debug builds check after each change.

use super::member_state::MemberState;
use super::{CommitGroup, GroupId, GroupMember, GroupQueue, KeyCalls, MemberId};
use crate::base::Key;
use crate::group::rules::{GROUP_CALLS_MAX, SLOTS};

impl GroupQueue {
    pub(super) fn check_invariants(&self) {
        for (id, member) in &self.members {
            self.check_member(*id, member);
        }
        for (key, calls) in &self.keys {
            self.check_key(key, calls);
        }
        for (id, group) in &self.groups {
            self.check_group(*id, group);
        }
        let counted = self.keys.values().map(|calls| calls.count);
        debug_assert_eq!(counted.sum::<usize>(), self.members.len());
        let ready = self.keys.values().filter(|calls| calls.ready_as.is_some());
        debug_assert_eq!(ready.count(), self.ready.len());
        debug_assert!(self.slots.len() <= SLOTS);
        debug_assert!(self.slots.iter().all(|id| self.groups.contains_key(id)));
        debug_assert!(self.starting.is_none_or(|id| self.slots.contains(&id)));
        debug_assert!(
            self.ready.is_empty() || !self.slots.is_empty(),
            "a group starts or ends for the ready keys"
        );
    }

    fn check_member(&self, id: MemberId, member: &GroupMember) {
        let calls = self.keys.get(&member.key);
        debug_assert_eq!(
            calls.map(|calls| calls.waiting.contains(&id)),
            Some(matches!(member.state, MemberState::Waiting)),
            "{id:?} is {:?}",
            member.state
        );
        debug_assert_eq!(member.group.is_some(), member.state.is_in_group());
        let Some(group) = member.group else {
            return;
        };
        let group = self.groups.get(&group);
        debug_assert!(group.is_some_and(|group| group.members.contains(&id)));
        let attempt = group.and_then(|group| group.state.attempt());
        debug_assert_eq!(
            attempt.is_some_and(|attempt| attempt.undecided.contains(&id)),
            member.state.is_undecided()
        );
    }

    fn check_key(&self, key: &Key, calls: &KeyCalls) {
        debug_assert!(
            calls.count > 0 || calls.owner.is_some(),
            "an unused key is removed"
        );
        let has_key = |id| {
            self.members
                .get(id)
                .is_some_and(|member| member.key == *key)
        };
        debug_assert!(calls.waiting.iter().all(has_key));
        if let Some(owner) = calls.owner {
            let group = self.groups.get(&owner);
            debug_assert!(group.is_some_and(|group| group.keys.contains(key)));
            debug_assert_eq!(calls.ready_as, None);
        } else {
            debug_assert_eq!(
                calls.ready_as,
                calls.waiting.first().copied(),
                "each waiting call will get a group"
            );
        }
        debug_assert!(
            calls
                .ready_as
                .is_none_or(|id| self.ready.get(&id) == Some(key))
        );
    }

    fn check_group(&self, id: GroupId, group: &CommitGroup) {
        debug_assert!(group.members.len() <= GROUP_CALLS_MAX);
        for member in &group.members {
            let member = self.members.get(member);
            debug_assert_eq!(member.and_then(|member| member.group), Some(id));
        }
        for key in &group.keys {
            debug_assert_eq!(self.keys.get(key).and_then(|calls| calls.owner), Some(id));
        }
        let Some(attempt) = group.state.attempt() else {
            return;
        };
        debug_assert!(attempt.undecided.is_subset(&group.members));
        let running = self.select(id, |member| matches!(member.state, MemberState::Running(_)));
        debug_assert_eq!(
            running.len(),
            attempt.running.len(),
            "one closure runs on each key"
        );
    }
}
