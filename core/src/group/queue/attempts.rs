//! The steps of a group's attempt, in their order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::member_state::MemberState;
use super::{GroupId, GroupMember, GroupQueue, MemberId};
use crate::base::{Committed, Error, Instant, Key, Result};
use crate::commit::SharedCommit;
use crate::group::draft::Draft;
use crate::group::rules::{
    EndedMember, GroupKind, GroupOrigin, MemberVerdict, MemberWork, SEPARATE_GROUPS, contended_key,
    is_lock, is_long_for_closure, is_rolled_back, member_verdict,
};
use crate::txn::buffer::KeyWrite;

impl GroupQueue {
    /// Begins an attempt that has its timestamp. Returns the keys to read, sorted.
    pub(crate) fn begin_attempt(
        &mut self,
        id: GroupId,
        commit: Arc<SharedCommit>,
        now: Instant,
    ) -> Vec<Key> {
        if let Some(group) = self.live_group_mut(id) {
            group.state.begin_attempt(commit, now);
        }
        let updates = self.members_of(id).filter(|(_, member)| member.is_update());
        let keys = BTreeSet::from_iter(updates.map(|(_, member)| member.key.clone()));
        Vec::from_iter(keys)
    }

    /// Offers the `values` that the attempt has read for `keys` to the closures of the updates.
    ///
    /// `busy` has the keys on which other calls of the client take turns. A region group passes
    /// these keys to key groups first.
    pub(crate) fn offer(
        &mut self,
        id: GroupId,
        keys: Vec<Key>,
        values: Vec<Option<Bytes>>,
        busy: &[Key],
    ) {
        let kind = self.live_group(id).map(|group| group.kind);
        if kind == Some(GroupKind::Region) && !busy.is_empty() {
            self.separate(id, busy);
        }
        if let Some(draft) = self.draft_of(id) {
            *draft = Draft::new(keys.into_iter().zip(values));
        }
        for member in self.select(id, GroupMember::is_update) {
            self.set_state(member, MemberState::Offered);
        }
    }

    /// Returns `Ready` once all closures have run, or the group has ended.
    pub(crate) fn poll_decided(&mut self, id: GroupId, waker: &Waker) -> Poll<()> {
        match self.attempt_of(id) {
            Some(attempt) if attempt.undecided.is_empty() => Poll::Ready(()),
            _ => self.poll_ended(id, waker),
        }
    }

    /// Returns `Ready` once the group has ended.
    pub(crate) fn poll_ended(&mut self, id: GroupId, waker: &Waker) -> Poll<()> {
        let Some(group) = self.live_group_mut(id) else {
            return Poll::Ready(());
        };
        group.waker = Some(waker.clone());
        Poll::Pending
    }

    /// Stops waiting for closures, and adds the puts and deletes. Returns the writes, or `None` if
    /// no member is left.
    pub(crate) fn seal(&mut self, id: GroupId, now: Instant) -> Option<Vec<KeyWrite>> {
        // `seal_member` counts the time since `closure_ran_at` against a member whose closure has
        // not begun. A running closure delays the others, so that time must not count.
        if !self.attempt_of(id)?.running.is_empty() {
            self.closure_ran_at = now;
        }
        for member in self.all_members(id) {
            self.seal_member(member, now);
        }
        let draft = self.live_group_mut(id)?.state.seal()?;
        Some(draft.into_writes())
    }

    /// Adds the write of a put or delete to the attempt. An update whose closure has not ended is
    /// taken out of the attempt.
    fn seal_member(&mut self, id: MemberId, now: Instant) {
        let idle = now.since(self.closure_ran_at);
        let Some(member) = self.member_mut(id) else {
            return;
        };
        match (&member.state, &member.work) {
            (MemberState::Admitted, MemberWork::Write(value)) => {
                let value = value.clone();
                self.write(id, value, now);
            }
            // This closure is slow, and would delay each later group too. So its call runs alone.
            (MemberState::Running(since), _) if is_long_for_closure(now.since(*since)) => {
                self.set_state(id, MemberState::Alone);
            }
            (state, _) if state.is_undecided() => {
                member.misses.record(idle);
                if member.misses.are_too_many() {
                    self.set_state(id, MemberState::Alone);
                } else {
                    self.set_state(id, MemberState::Missed);
                }
            }
            _ => {}
        }
    }

    /// Discards the attempt of a key group, and admits all its members to the next attempt.
    ///
    /// The attempt must be known not to be committed. `cause` is the error with which it failed, or
    /// `None` if it was given up because another call of the client had the turn on its key.
    pub(crate) fn discard_attempt(&mut self, id: GroupId, cause: Option<&Error>) {
        let Some(group) = self.live_group_mut(id) else {
            return;
        };
        group.state.discard_attempt(cause);
        group.backoff_cause.clear();
        if cause.is_some_and(is_rolled_back) {
            group.origin = GroupOrigin::RestartAfterStop;
        } else if let Some(cause) = cause {
            self.note_conflict(cause);
        }
        for member in self.all_members(id) {
            self.set_state(member, MemberState::Admitted);
        }
        // The next attempt has to wait for a turn or a lock. Mark the keys as stuck, so that each
        // update reads its key itself: one that writes nothing then need not wait for the group.
        if cause.is_none_or(is_lock) {
            self.note_stuck(id);
        }
    }

    /// Ends a group with the result of its last attempt. `spans_regions` is set if the attempt has
    /// failed, and the group's keys are in several regions by now.
    pub(crate) fn end(
        &mut self,
        id: GroupId,
        ended: &Result<Committed>,
        spans_regions: bool,
        now: Instant,
    ) {
        let Some(group) = self.live_group(id) else {
            return;
        };
        let kind = group.kind;
        match ended {
            Ok(_) => self.note_commit(id, now),
            Err(_) if spans_regions => self.note_split(),
            // Another call has rolled the commit back, as `settle` does. A group that has already
            // been restarted does not start again, or repeated rollbacks could keep it running.
            Err(error) if is_rolled_back(error) && group.origin == GroupOrigin::Queue => {
                return self.restart(id, GroupOrigin::RestartAfterStop);
            }
            Err(error) => self.note_conflict(error),
        }
        for member_id in self.all_members(id) {
            let Some(member) = self.member_mut(member_id) else {
                continue;
            };
            let facts = EndedMember {
                has_written: matches!(member.state, MemberState::Written),
                has_deadline: member.schedule.deadline.is_some(),
            };
            match member_verdict(ended, kind, facts) {
                MemberVerdict::Return => {
                    self.set_state(member_id, MemberState::Done(ended.clone()));
                }
                MemberVerdict::Requeue => self.requeue(member_id),
                MemberVerdict::Alone => self.set_state(member_id, MemberState::Alone),
            }
        }
    }

    /// Records a commit on the keys of a group, which ends their earlier conflicts and waits.
    fn note_commit(&mut self, id: GroupId, now: Instant) {
        self.note_served();
        for key in self.keys_of_members(id) {
            self.change_key(&key, |calls| {
                calls.conflict = None;
                calls.is_stuck = false;
                calls.committed_at = Some(now);
            });
        }
    }

    /// If the error is a write conflict or a lock, keeps its key apart from other keys for a while.
    /// Otherwise that key would make their groups fail too.
    pub(super) fn note_conflict(&mut self, error: &Error) {
        let Some(key) = contended_key(error) else {
            return;
        };
        self.note_served();
        self.change_key(key, |calls| {
            calls.separate_groups = SEPARATE_GROUPS;
            calls.conflict = Some(error.clone());
            calls.is_stuck |= is_lock(error);
        });
    }

    /// Records that the servers have responded to a group. Their earlier failures and delays then
    /// no longer explain the timeout of a member.
    fn note_served(&mut self) {
        self.store_failure = None;
        self.slow_stage = None;
    }
}
