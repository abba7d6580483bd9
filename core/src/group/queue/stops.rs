//! The ways in which a group is stopped before its result, or passes members to a new group.

use std::collections::BTreeSet;

use super::member_state::MemberState;
use super::{CommitGroup, GroupId, GroupQueue, KEY_STAYS, MemberId};
use crate::base::invariants::expected;
use crate::base::{Error, Result};
use crate::group::rules::GroupOrigin;

impl GroupQueue {
    /// Gives each key a group of its own from now on, because the region has split.
    pub(super) fn note_split(&mut self) {
        self.has_split = true;
        for key in Vec::from_iter(self.ready.values().cloned()) {
            self.change_key(&key, |_| {});
        }
    }

    /// Makes the members of a group wait for other groups, if its attempt can be stopped.
    pub(super) fn dissolve(&mut self, id: GroupId) {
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
    /// The commit goes on. The error is for its members if the driver has stopped.
    pub(super) fn stop_attempt(&self, id: GroupId) -> Result<()> {
        match self.live_group(id).and_then(|group| group.attempt.as_ref()) {
            Some(attempt) => attempt.commit.withdraw(&Error::Closed),
            None => Ok(()),
        }
    }

    /// Starts a group again whose attempt can't commit any more. With a new id, the remaining steps
    /// of the previous task do nothing.
    pub(super) fn restart(&mut self, id: GroupId, origin: GroupOrigin) {
        self.note_backoff(id);
        self.move_to_new_group(id, self.all_members(id), origin);
    }

    /// Moves members to a new group, with the keys that the others do not have. No commit that may
    /// still succeed has their writes. If none remains, the new group also gets the slot.
    pub(super) fn move_to_new_group(
        &mut self,
        id: GroupId,
        members: Vec<MemberId>,
        origin: GroupOrigin,
    ) {
        for member in &members {
            self.set_state(*member, MemberState::Admitted);
        }
        let Some(group) = self.live_group_mut(id).filter(|_| !members.is_empty()) else {
            return;
        };
        let mut next = CommitGroup::new(group.kind, origin);
        next.began = group.began;
        next.members = BTreeSet::from_iter(members.iter().copied());
        group
            .members
            .retain(|member| !next.members.contains(member));
        let kept = self.keys_of_members(id);
        if let Some(group) = self.live_group_mut(id) {
            next.keys = group
                .keys
                .extract_if(.., |key| !kept.contains(key))
                .collect();
        }
        let keys = next.keys.clone();
        let next = self.add_group(next);
        for key in &keys {
            self.change_key(key, |calls| calls.owner = Some(next));
        }
        for member in members {
            if let Some(member) = self.member_mut(member) {
                member.group = Some(next);
            }
        }
        if kept.is_empty() {
            if self.slots.contains(&id) {
                self.slots.insert(next);
            }
            self.remove_group(id);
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
