//! The ways in which a group is stopped before its result, or passes members to a new group.

use super::member_state::MemberState;
use super::{CommitGroup, GroupId, GroupQueue, KEY_STAYS, MemberId};
use crate::base::Error;
use crate::base::invariants::expected;
use crate::commit::{SharedCommit, StopOutcome};
use crate::group::rules::GroupOrigin;

impl GroupQueue {
    /// Gives each key a group of its own from now on, because the region has split.
    pub(super) fn note_split(&mut self) {
        self.has_split = true;
        for key in Vec::from_iter(self.ready.values().cloned()) {
            // Even without a change, this starts a key group now that `has_split` is set.
            self.change_key(&key, |_| {});
        }
    }

    /// Makes the members of a group wait for other groups, if its attempt can be stopped.
    pub(super) fn dissolve(&mut self, id: GroupId) {
        if self.stop_attempt(id) == StopOutcome::Stopped {
            for member in self.all_members(id) {
                self.enqueue(member);
            }
        }
    }

    /// Forbids the commit of a group's attempt, unless it has to continue.
    pub(super) fn stop_attempt(&self, id: GroupId) -> StopOutcome {
        self.commit_of(id)
            .map_or(StopOutcome::Stopped, SharedCommit::stop)
    }

    /// The commit of a group's attempt, if it has one.
    fn commit_of(&self, id: GroupId) -> Option<&SharedCommit> {
        let group = self.live_group(id)?;
        Some(&group.state.attempt()?.commit)
    }

    /// Starts a group again whose attempt can't commit any more. With a new id, the remaining steps
    /// of the previous task do nothing.
    pub(super) fn restart(&mut self, id: GroupId, origin: GroupOrigin) {
        self.note_backoff(id);
        self.move_to_new_group(id, self.all_members(id), origin);
    }

    /// Moves members to a new group, with the keys that the remaining members do not use. No commit
    /// that may still succeed has the writes of the moved members. If no member remains, the new
    /// group also gets the slot.
    pub(super) fn move_to_new_group(
        &mut self,
        id: GroupId,
        members: Vec<MemberId>,
        origin: GroupOrigin,
    ) {
        if members.is_empty() {
            return;
        }
        let Some(group) = self.live_group(id) else {
            return;
        };
        let mut new_group = CommitGroup::new(group.kind, origin);
        if let Some(began) = group.state.began() {
            new_group.state.start(began);
        }
        let new_id = self.add_group(new_group);

        for member in members {
            self.move_member(member, id, new_id);
        }
        self.move_unused_keys(id, new_id);

        if self.size_of(id) == 0 {
            if self.slots.contains(&id) {
                self.slots.insert(new_id);
            }
            self.remove_group(id);
        }
    }

    /// Gives the new group `to` those keys of `from` on which `from` has no member.
    fn move_unused_keys(&mut self, from: GroupId, to: GroupId) {
        let used = self.keys_of_members(from);
        let Some(group) = self.live_group_mut(from) else {
            return;
        };
        let unused = Vec::from_iter(group.keys.extract_if(.., |key| !used.contains(key)));
        for key in &unused {
            self.change_key(key, |calls| calls.owner = Some(to));
        }
        if let Some(group) = self.live_group_mut(to) {
            group.keys = unused;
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

        // A write that may be committed must not be repeated. Its call fails, with the closed
        // driver as the cause.
        if let Some(commit) = self.commit_of(id)
            && let Err(undetermined) = commit.withdraw(&Error::Closed)
        {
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
