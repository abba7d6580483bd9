//! The members and the groups of one queue.
//!
//! A key belongs to one group at a time, so that groups do not conflict with each other. Its later
//! calls wait for the next group. The keys with the oldest calls go first.
//!
//! | file | holds |
//! |---|---|
//! | `member_state` | the states of a call, with their diagram |
//! | `group_state` | the states of a group, with their diagram |
//! | `members` | the steps of a call |
//! | `admission` | the choice of a group's members |
//! | `attempts` | the steps of a group's task, from the reads to the result |
//! | `slow` | the checks of a slow group |
//! | `stops` | the ways in which a group is stopped or restarted |
//! | `invariants` | the relations between the collections |
//!
//! This file has the state, and the changes that keep it consistent: `set_state` and `move_member`
//! for a member, and `change_key` for a key.
//!
//! A member stays until its call leaves, so it is never missing. A group can be: see
//! [`GroupQueue::live_group`].

mod admission;
mod attempts;
mod group_state;
mod invariants;
mod member_state;
mod members;
mod slow;
mod stops;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use self::group_state::{GroupAttempt, GroupState};
use self::member_state::{MemberState, OwnRead};
pub(crate) use self::members::MemberStep;
use super::draft::Draft;
use super::rules::{
    FAILED_GROUPS_MAX, GroupKind, GroupLimits, GroupOrigin, MemberWork, Misses, SLOTS,
};
use super::slow_group::GroupStage;
use crate::base::invariants::{CheckInterval, expected};
use crate::base::{Error, Instant, Key, LastCause};
use crate::txn::contention::Schedule;

/// Ascends with the time of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MemberId(u64);

/// Ascends with the time of creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupId(u64);

/// The calls with equal options on the keys of one region. After each change, its user carries out
/// the [effects](Self::take_effects).
pub(crate) struct GroupQueue {
    limits: GroupLimits,
    members: HashMap<MemberId, GroupMember, FixedState>,
    keys: HashMap<Key, KeyCalls, FixedState>,
    /// The keys that wait for a region group, by their oldest waiting member.
    ready: BTreeMap<MemberId, Key>,
    groups: BTreeMap<GroupId, CommitGroup>,
    /// The groups that have one of the [`SLOTS`].
    slots: BTreeSet<GroupId>,
    /// The region group whose task has not started yet. It will take the ready keys.
    starting: Option<GroupId>,
    /// Whether the region has split. One half may be unavailable, so the remaining calls get key
    /// groups. New calls use the queues of the new regions.
    has_split: bool,
    /// The last failure of the store, unless the store has served a group since. This failure is
    /// the cause of the timeouts of calls that have sent nothing themselves.
    store_failure: Option<Error>,
    /// The request for which a slow group has waited last, unless a group has had a result since.
    slow_stage: Option<GroupStage>,
    /// The last time at which a closure was running.
    closure_ran_at: Instant,
    last_id: u64,
    effects: QueueEffects,
    checks: CheckInterval,
}

/// The work that is done after the queue's lock is released.
#[derive(Default)]
pub(crate) struct QueueEffects {
    pub(crate) woken: Vec<Waker>,
    pub(crate) started: Vec<StartedGroup>,
}

/// A group that needs a task.
pub(crate) struct StartedGroup {
    pub(crate) id: GroupId,
    pub(crate) kind: GroupKind,
    /// Its requests record the cause of each backoff here.
    pub(crate) backoff_cause: LastCause,
}

struct GroupMember {
    key: Key,
    work: MemberWork,
    /// The size of its write. For an update, that of its last decision, or else of its key.
    bytes: usize,
    own_read: OwnRead,
    schedule: Schedule,
    /// The number of groups that have failed, or had no room for its write.
    failed_groups: u8,
    misses: Misses,
    state: MemberState,
    group: Option<GroupId>,
    waker: Option<Waker>,
}

/// The calls on one key.
#[derive(Default)]
struct KeyCalls {
    /// The number of its members in any state.
    count: usize,
    waiting: BTreeSet<MemberId>,
    owner: Option<GroupId>,
    /// Its entry among the ready keys.
    ready_as: Option<MemberId>,
    /// The number of upcoming groups in which this key is kept apart from other keys.
    separate_groups: u8,
    /// Its last conflict or lock since a commit, for the errors of calls that time out.
    conflict: Option<Error>,
    /// Whether a group has had to wait for a lock, a turn or the store since its last commit.
    is_stuck: bool,
    committed_at: Option<Instant>,
}

struct CommitGroup {
    kind: GroupKind,
    origin: GroupOrigin,
    state: GroupState,
    /// The keys whose later calls wait for this group.
    keys: Vec<Key>,
    members: BTreeSet<MemberId>,
    backoff_cause: LastCause,
    /// The waker of its task.
    waker: Option<Waker>,
}

impl CommitGroup {
    fn new(kind: GroupKind, origin: GroupOrigin) -> Self {
        CommitGroup {
            kind,
            origin,
            state: GroupState::Spawned,
            keys: Vec::new(),
            members: BTreeSet::new(),
            backoff_cause: LastCause::default(),
            waker: None,
        }
    }
}

impl GroupQueue {
    pub(super) fn new(limits: GroupLimits) -> Self {
        GroupQueue {
            limits,
            members: HashMap::default(),
            keys: HashMap::default(),
            ready: BTreeMap::new(),
            groups: BTreeMap::new(),
            slots: BTreeSet::new(),
            starting: None,
            has_split: false,
            store_failure: None,
            slow_stage: None,
            closure_ran_at: Instant::ZERO,
            last_id: 0,
            effects: QueueEffects::default(),
            checks: CheckInterval::default(),
        }
    }

    /// Starts a group for the ready keys if a slot is free. Returns the effects of all changes
    /// since the last call.
    pub(crate) fn take_effects(&mut self) -> QueueEffects {
        let has_room = self.slots.len() < SLOTS;
        if has_room && self.starting.is_none() && !self.ready.is_empty() {
            let id = self.start_group(GroupKind::Region, Vec::new());
            self.slots.insert(id);
            self.starting = Some(id);
        }
        if self.checks.is_due(self.members.len()) {
            self.check_invariants();
        }
        std::mem::take(&mut self.effects)
    }

    fn start_group(&mut self, kind: GroupKind, keys: Vec<Key>) -> GroupId {
        let mut group = CommitGroup::new(kind, GroupOrigin::Queue);
        group.keys = keys;
        self.add_group(group)
    }

    /// Gives a group a new id and a task.
    fn add_group(&mut self, group: CommitGroup) -> GroupId {
        self.last_id += 1;
        let id = GroupId(self.last_id);
        self.effects.started.push(StartedGroup {
            id,
            kind: group.kind,
            backoff_cause: group.backoff_cause.clone(),
        });
        self.groups.insert(id, group);
        id
    }

    /// Changes the calls of a key. If calls are then waiting and no group owns the key, the key
    /// gets a group of its own or becomes ready. A key without calls and without a group is
    /// removed.
    fn change_key(&mut self, key: &Key, change: impl FnOnce(&mut KeyCalls)) {
        let calls = self.keys.entry(key.clone()).or_default();
        change(calls);
        if let Some(entry) = calls.ready_as.take() {
            self.ready.remove(&entry);
        }
        if calls.owner.is_some() {
            return;
        }
        let Some(&oldest) = calls.waiting.first() else {
            if calls.count == 0 {
                self.keys.remove(key);
            }
            return;
        };
        if calls.separate_groups > 0 || self.has_split {
            calls.separate_groups = calls.separate_groups.saturating_sub(1);
            let id = self.start_group(GroupKind::Key, vec![key.clone()]);
            self.keys.entry(key.clone()).or_default().owner = Some(id);
        } else {
            calls.ready_as = Some(oldest);
            self.ready.insert(oldest, key.clone());
        }
    }

    /// Changes the state of a member, and wakes the tasks that have waited for that. The member
    /// joins or leaves the waiting calls of its key, and leaves its group, as the new state
    /// requires.
    fn set_state(&mut self, id: MemberId, state: MemberState) {
        let Some(member) = expected(self.members.get_mut(&id), MEMBER_STAYS) else {
            return;
        };
        if state.needs_poll() {
            self.effects.woken.extend(member.waker.take());
        }
        let is_waiting = matches!(state, MemberState::Waiting);
        let previous = member.state.change(state);
        let group = member.group;
        if is_waiting != matches!(previous, MemberState::Waiting) {
            let key = member.key.clone();
            self.change_key(&key, |calls| {
                if is_waiting {
                    calls.waiting.insert(id);
                } else {
                    calls.waiting.remove(&id);
                }
            });
        }
        if let Some(group) = group {
            self.update_group(group, id, &previous);
        }
    }

    /// Applies the new state of a member to its group. A group ends with its last member.
    fn update_group(&mut self, group_id: GroupId, id: MemberId, previous: &MemberState) {
        let member_and_group = self
            .members
            .get_mut(&id)
            .zip(self.groups.get_mut(&group_id));
        let Some((member, group)) = expected(member_and_group, "a group outlives its members")
        else {
            return;
        };
        // The members that have waited for the closure of this one.
        let mut behind = Vec::new();
        if let Some(attempt) = group.state.attempt_mut() {
            if member.state.is_undecided() {
                attempt.undecided.insert(id);
            } else {
                let was_undecided = attempt.undecided.remove(&id);
                if was_undecided && attempt.undecided.is_empty() {
                    self.effects.woken.extend(group.waker.take());
                }
            }
            if matches!(previous, MemberState::Running(_)) {
                behind = attempt.running.remove(&member.key).unwrap_or_default();
            }
        }
        if !member.state.is_in_group() {
            member.group = None;
            group.members.remove(&id);
        }
        if group.members.is_empty() {
            self.remove_group(group_id);
        }
        for waiter_id in &behind {
            // Members that have left meanwhile are still in the list.
            if let Some(waiter) = self.members.get_mut(waiter_id) {
                self.effects.woken.extend(waiter.waker.take());
            }
        }
    }

    /// Takes a member out of the attempt of its group, and admits it to the group `to`. The group
    /// `from` stays even without members, so that it can pass on its keys and its slot.
    fn move_member(&mut self, id: MemberId, from: GroupId, to: GroupId) {
        self.set_state(id, MemberState::Admitted);
        if let Some(group) = self.live_group_mut(from) {
            group.members.remove(&id);
        }
        if let Some(group) = self.live_group_mut(to) {
            group.members.insert(id);
        }
        if let Some(member) = self.member_mut(id) {
            member.group = Some(to);
        }
    }

    /// Makes a member wait for a group, at the position of its arrival.
    fn enqueue(&mut self, id: MemberId) {
        let Some(member) = expected(self.members.get(&id), MEMBER_STAYS) else {
            return;
        };
        let Some(calls) = expected(self.keys.get_mut(&member.key), KEY_STAYS) else {
            return;
        };
        let needs_read = calls.is_stuck && member.own_read == OwnRead::Possible;
        if member.failed_groups >= FAILED_GROUPS_MAX {
            calls.separate_groups = calls.separate_groups.max(1);
        }
        self.set_state(id, MemberState::Waiting);
        if needs_read {
            self.request_read(id);
        }
    }

    /// Makes a member wait for another group after its group has failed, and counts the failure.
    fn requeue(&mut self, id: MemberId) {
        if let Some(member) = self.member_mut(id) {
            member.failed_groups = member.failed_groups.saturating_add(1);
        }
        self.enqueue(id);
    }

    /// Frees the keys and the slot of a group, so that later calls do not wait for it.
    pub(crate) fn release_keys(&mut self, id: GroupId) {
        self.slots.remove(&id);
        if self.starting == Some(id) {
            self.starting = None;
        }
        let Some(group) = self.live_group_mut(id) else {
            return;
        };
        for key in std::mem::take(&mut group.keys) {
            self.change_key(&key, |calls| calls.owner = None);
        }
    }

    /// Removes a group without members, which stops its task.
    fn remove_group(&mut self, id: GroupId) {
        self.release_keys(id);
        if let Some(group) = self.groups.remove(&id) {
            debug_assert!(group.members.is_empty());
            self.effects.woken.extend(group.waker);
        }
    }

    fn member_mut(&mut self, id: MemberId) -> Option<&mut GroupMember> {
        expected(self.members.get_mut(&id), MEMBER_STAYS)
    }

    /// A group, unless it has ended. This is the one permitted race: a group ends when its last
    /// member leaves or it starts again, which can happen between any two steps of its task. The
    /// later steps then do nothing.
    fn live_group(&self, id: GroupId) -> Option<&CommitGroup> {
        self.groups.get(&id)
    }

    /// As [`live_group`](Self::live_group).
    fn live_group_mut(&mut self, id: GroupId) -> Option<&mut CommitGroup> {
        self.groups.get_mut(&id)
    }

    /// The attempt of a live group that has begun one.
    fn attempt_of(&mut self, id: GroupId) -> Option<&mut GroupAttempt> {
        let group = self.live_group_mut(id)?;
        expected(group.state.attempt_mut(), "this step is part of an attempt")
    }

    /// The draft of a live group whose attempt is not sealed.
    fn draft_of(&mut self, id: GroupId) -> Option<&mut Draft> {
        let group = self.live_group_mut(id)?;
        expected(
            group.state.draft_mut(),
            "an attempt reads and writes only until it is sealed",
        )
    }

    /// The members of a group, oldest first.
    fn members_of(&self, id: GroupId) -> impl Iterator<Item = (MemberId, &GroupMember)> + Clone {
        let ids = self
            .live_group(id)
            .into_iter()
            .flat_map(|group| &group.members);
        ids.filter_map(|id| Some((*id, expected(self.members.get(id), MEMBER_STAYS)?)))
    }

    /// The ids of those members of a group that meet a condition.
    fn select(&self, id: GroupId, condition: impl Fn(&GroupMember) -> bool) -> Vec<MemberId> {
        let selected = self.members_of(id).filter(|(_, member)| condition(member));
        selected.map(|(id, _)| id).collect()
    }

    fn keys_of_members(&self, id: GroupId) -> BTreeSet<Key> {
        self.members_of(id)
            .map(|(_, member)| member.key.clone())
            .collect()
    }

    fn all_members(&self, id: GroupId) -> Vec<MemberId> {
        self.select(id, |_| true)
    }
}

impl GroupMember {
    fn is_update(&self) -> bool {
        matches!(self.work, MemberWork::Update)
    }
}

const MEMBER_STAYS: &str = "a member stays until its call leaves";
const KEY_STAYS: &str = "a key stays while it has a member or a group";
