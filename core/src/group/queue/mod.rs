//! The members and the groups of one queue. `members` has the steps of a call, and `groups` those
//! of a group's task.
//!
//! A key belongs to one group at a time, so that groups do not conflict with each other. Its later
//! calls wait for the next group. The keys with the oldest calls go first.

mod groups;
mod invariants;
mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

pub(crate) use self::members::{GroupWait, MemberStep};
use super::draft::Draft;
use super::rules::{GroupKind, GroupLimits, MemberWork, SLOTS, kind_after};
use crate::base::invariants::{CheckInterval, expected};
use crate::base::{Committed, Error, Key, Result};
use crate::commit::SharedCommit;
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
    last_id: u64,
    effects: QueueEffects,
    checks: CheckInterval,
}

/// The work that is done after the queue's lock is released.
#[derive(Default)]
pub(crate) struct QueueEffects {
    pub(crate) woken: Vec<Waker>,
    /// The groups that need a task.
    pub(crate) started: Vec<(GroupId, GroupKind)>,
}

struct GroupMember {
    key: Key,
    work: MemberWork,
    /// The size of its write. For an update, that of its last decision, or else of its key.
    bytes: usize,
    schedule: Schedule,
    /// The times that it has left a group without a result.
    failures: u8,
    state: MemberState,
    group: Option<GroupId>,
    waker: Option<Waker>,
}

#[derive(Debug)]
enum MemberState {
    /// It waits for a group.
    Waiting,
    /// It is in a group, whose attempt has nothing of it yet.
    Admitted,
    /// Its closure may run, but it has not been polled since.
    Offered,
    /// It waits while another closure runs on its key.
    Blocked,
    /// Its closure is running.
    Running,
    /// The attempt has its write.
    Written,
    /// It writes nothing, but its closure has seen a write of the attempt.
    Dependent,
    /// It was not polled in time. Only its next poll queues it again, so that it delays no further
    /// groups.
    Missed,
    /// It joins no more groups: it is too close to its deadline, or is leaving.
    Excluded,
    /// It is to run without a group.
    Alone,
    Done(Result<Committed>),
}

impl MemberState {
    fn is_in_group(&self) -> bool {
        self.is_undecided() || matches!(self, Self::Admitted | Self::Written | Self::Dependent)
    }

    /// Whether the attempt of its group waits for its closure.
    fn is_undecided(&self) -> bool {
        matches!(self, Self::Offered | Self::Blocked | Self::Running)
    }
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
    /// The number of its next groups that have no other key.
    separate_groups: u8,
    /// Its last conflict since a commit, for the errors of calls that time out.
    conflict: Option<Error>,
}

#[derive(Default)]
struct CommitGroup {
    /// The keys whose later calls wait for it.
    keys: Vec<Key>,
    members: BTreeSet<MemberId>,
    /// `None` until the attempt has a timestamp.
    attempt: Option<GroupAttempt>,
    /// The waker of its task.
    waker: Option<Waker>,
}

#[derive(Default)]
struct GroupAttempt {
    draft: Draft,
    /// The members whose closures it waits for.
    undecided: BTreeSet<MemberId>,
    /// The keys on which a closure is running, each with the members that it blocks.
    running: BTreeMap<Key, Vec<MemberId>>,
    commit: Arc<SharedCommit>,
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
        self.last_id += 1;
        let id = GroupId(self.last_id);
        self.groups.entry(id).or_default().keys = keys;
        self.effects.started.push((id, kind));
        id
    }

    /// Changes the calls of a key. If some then wait and it has no group, it gets one of its own or
    /// becomes ready.
    fn change_key(&mut self, key: &Key, change: impl FnOnce(&mut KeyCalls)) {
        let calls = self.keys.entry(key.clone()).or_default();
        change(calls);
        if let Some(entry) = calls.ready_as.take() {
            self.ready.remove(&entry);
        }
        match calls.waiting.first().copied() {
            _ if calls.owner.is_some() => {}
            Some(_) if calls.separate_groups > 0 => {
                calls.separate_groups -= 1;
                let id = self.start_group(GroupKind::Key, vec![key.clone()]);
                self.keys.entry(key.clone()).or_default().owner = Some(id);
            }
            Some(oldest) => {
                calls.ready_as = Some(oldest);
                self.ready.insert(oldest, key.clone());
            }
            None if calls.count == 0 => _ = self.keys.remove(key),
            None => {}
        }
    }

    /// Changes the state of a member, and wakes the tasks that have waited for that. The member
    /// leaves its group unless the state is one within a group. A group ends with its last member.
    fn set_state(&mut self, id: MemberId, state: MemberState) {
        use MemberState::{Alone, Done, Missed, Offered, Running};
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let is_undecided = state.is_undecided();
        let leaves = !state.is_in_group();
        if matches!(state, Offered | Missed | Alone | Done(_)) {
            self.effects.woken.extend(member.waker.take());
        }
        let was_running = matches!(std::mem::replace(&mut member.state, state), Running);
        let Some(group_id) = member.group.take_if(|_| leaves).or(member.group) else {
            return;
        };
        let Some(group) = expected(
            self.groups.get_mut(&group_id),
            "a group outlives its members",
        ) else {
            return;
        };
        if let Some(attempt) = &mut group.attempt {
            if is_undecided {
                attempt.undecided.insert(id);
            } else if attempt.undecided.remove(&id) && attempt.undecided.is_empty() {
                self.effects.woken.extend(group.waker.take());
            }
            if was_running {
                let blocked = attempt.running.remove(&member.key).unwrap_or_default();
                let waker = |id| self.members.get_mut(id)?.waker.take();
                self.effects.woken.extend(blocked.iter().filter_map(waker));
            }
        }
        if leaves && group.members.remove(&id) && group.members.is_empty() {
            self.remove_group(group_id);
        }
    }

    /// Makes a member wait for a group, at the position of its arrival.
    fn enqueue(&mut self, id: MemberId) {
        let Some(member) = self.members.get(&id) else {
            return;
        };
        let Some(kind) = kind_after(member.failures) else {
            return self.set_state(id, MemberState::Alone);
        };
        self.change_key(&member.key.clone(), |calls| {
            calls.waiting.insert(id);
            calls.separate_groups = calls.separate_groups.max((kind == GroupKind::Key).into());
        });
        self.set_state(id, MemberState::Waiting);
    }

    /// Counts a failure of a member, and makes it wait for another group.
    fn requeue(&mut self, id: MemberId) {
        if let Some(member) = self.members.get_mut(&id) {
            member.failures += 1;
        }
        self.enqueue(id);
    }

    /// Lets later calls go ahead without waiting for a group.
    pub(crate) fn release(&mut self, id: GroupId) {
        self.slots.remove(&id);
        self.starting.take_if(|starting| *starting == id);
        let keys = self
            .groups
            .get_mut(&id)
            .map(|it| std::mem::take(&mut it.keys));
        for key in keys.unwrap_or_default() {
            self.change_key(&key, |calls| calls.owner = None);
        }
    }

    /// Makes all members of a group run alone, if its attempt can be stopped.
    ///
    /// # Errors
    ///
    /// Its commit goes on, and is undetermined.
    pub(crate) fn dissolve(&mut self, id: GroupId) -> Result<()> {
        if let Some(attempt) = self.attempt_of(id) {
            attempt.commit.withdraw(&Error::Closed)?;
        }
        for member in self.select(id, |_| true) {
            self.set_state(member, MemberState::Alone);
        }
        Ok(())
    }

    /// Removes a group without members, which stops its task.
    fn remove_group(&mut self, id: GroupId) {
        self.release(id);
        let waker = self.groups.remove(&id).and_then(|group| group.waker);
        self.effects.woken.extend(waker);
    }

    /// The members of a group, oldest first.
    fn members_of(&self, id: GroupId) -> impl Iterator<Item = (MemberId, &GroupMember)> + Clone {
        let ids = self.groups.get(&id).into_iter().flat_map(|it| &it.members);
        ids.filter_map(|id| Some((*id, self.members.get(id)?)))
    }

    /// The ids of those members of a group that meet a condition.
    fn select(&self, id: GroupId, condition: impl Fn(&GroupMember) -> bool) -> Vec<MemberId> {
        let selected = self.members_of(id).filter(|(_, member)| condition(member));
        selected.map(|(id, _)| id).collect()
    }

    fn attempt_of(&mut self, id: GroupId) -> Option<&mut GroupAttempt> {
        self.groups.get_mut(&id)?.attempt.as_mut()
    }
}
