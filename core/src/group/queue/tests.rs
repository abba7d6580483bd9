//! Random steps of calls and of the tasks of groups, against a plain model of the store.
//!
//! Each write appends the number of its call to the value of its key. So the final values show
//! which calls have taken effect, and how often.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Wake};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::base::invariants::{CheckInterval, seeded_cases};
use crate::base::{Committed, TxnConfig, WriteConflict};
use crate::commit::SharedCommits;
use crate::txn::buffer::KeyWrite;
use crate::txn::lock::locked;

#[derive(Clone, Debug)]
enum Operation {
    /// A call on one of three keys arrives. A put gets a key of its own instead.
    Join {
        key: u8,
        is_put: bool,
        timeout_ms: Option<u64>,
    },
    /// A call takes its next step. A closure that ends writes or not.
    Poll {
        call: Index,
        writes: bool,
    },
    TimeOut(Index),
    Drop(Index),
    /// A task takes its next step.
    Step(Index),
    /// The commit of a task meets a lock.
    MeetLock(Index),
    /// A task backs off, or else is only slow, and is checked.
    Check {
        task: Index,
        backs_off: bool,
    },
    /// A task finds that other calls take turns on its first key.
    Separate(Index),
    Split(Index),
    Wait {
        millis: u64,
    },
}

fn operations() -> impl Strategy<Value = Operation> {
    let index = any::<Index>;
    let timeout = prop::option::of(20..3_000_u64);
    prop_oneof![
        12 => (0..3_u8, prop::bool::weighted(0.3), timeout)
            .prop_map(|(key, is_put, timeout_ms)| Operation::Join { key, is_put, timeout_ms }),
        40 => (index(), prop::bool::weighted(0.7))
            .prop_map(|(call, writes)| Operation::Poll { call, writes }),
        3 => index().prop_map(Operation::TimeOut),
        1 => index().prop_map(Operation::Drop),
        16 => index().prop_map(Operation::Step),
        2 => index().prop_map(Operation::MeetLock),
        4 => (index(), any::<bool>())
            .prop_map(|(task, backs_off)| Operation::Check { task, backs_off }),
        1 => index().prop_map(Operation::Separate),
        1 => index().prop_map(Operation::Split),
        4 => prop_oneof![0..10_u64, 0..1_200_u64].prop_map(|millis| Operation::Wait { millis }),
    ]
}

/// A flag that is set when its task is woken.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Call {
    id: MemberId,
    number: u8,
    key: Key,
    woken: Arc<Woken>,
    /// The value with which its closure is running, and whether that is committed.
    running: Option<(Bytes, bool)>,
    /// The value for which its last closure has written nothing.
    kept: Option<Bytes>,
}

impl Call {
    /// Returns whether a poll does anything.
    fn can_proceed(&self) -> bool {
        self.running.is_some() || self.woken.0.load(Ordering::Relaxed)
    }
}

struct Task {
    group: StartedGroup,
    began: Instant,
    stage: Stage,
    /// The snapshot of its attempt.
    snapshot: Store,
}

enum Stage {
    Spawned,
    Admitted,
    Reading(Vec<Key>),
    Offered,
    Sealed(Vec<KeyWrite>),
}

#[derive(PartialEq)]
enum Obstacle {
    Lock,
    Turn,
}

type Store = BTreeMap<Key, Bytes>;

struct World {
    queue: GroupQueue,
    store: Store,
    calls: Vec<Call>,
    tasks: Vec<Task>,
    now: Instant,
    last_number: u8,
    /// The calls that have ended, each with whether it has written. Dropped ones are missing.
    results: Vec<(u8, bool)>,
    /// The values that calls without a write have returned.
    returned: Vec<(Key, Bytes)>,
}

impl World {
    fn new() -> Self {
        World {
            queue: GroupQueue::new(GroupLimits::new(&TxnConfig::default(), 100)),
            store: Store::new(),
            calls: Vec::new(),
            tasks: Vec::new(),
            now: Instant::ZERO,
            last_number: 0,
            results: Vec::new(),
            returned: Vec::new(),
        }
    }

    fn apply(&mut self, operation: Operation) {
        let calls = self.calls.len();
        let tasks = self.tasks.len();
        match operation {
            Operation::Join {
                key,
                is_put,
                timeout_ms,
            } => self.join(key, is_put, timeout_ms),
            Operation::Wait { millis } => self.now = self.now + Duration::from_millis(millis),
            Operation::Poll { call, writes } if calls > 0 => {
                let index = call.index(calls);
                if !self.calls[index].can_proceed() {
                    return;
                }
                self.poll(index, writes);
            }
            Operation::TimeOut(call) if calls > 0 => self.time_out(call.index(calls)),
            Operation::Drop(call) if calls > 0 => {
                let call = self.calls.remove(call.index(calls));
                self.queue.leave(call.id);
            }
            Operation::Step(task) if tasks > 0 => self.step(task.index(tasks), None),
            Operation::MeetLock(task) if tasks > 0 => {
                self.step(task.index(tasks), Some(Obstacle::Lock))
            }
            Operation::Check { task, backs_off } if tasks > 0 => {
                let task = task.get(&self.tasks);
                if backs_off {
                    task.group.backoff_cause.set(Error::Closed);
                }
                if !matches!(task.stage, Stage::Spawned) {
                    let age = self.now.since(task.began);
                    self.queue.check_slow(task.group.id, age, false, self.now);
                }
            }
            Operation::Separate(task) if tasks > 0 => {
                self.step(task.index(tasks), Some(Obstacle::Turn))
            }
            Operation::Split(task) if tasks > 0 => {
                let task = task.get(&self.tasks);
                if !matches!(task.stage, Stage::Spawned) {
                    self.queue
                        .check_slow(task.group.id, Duration::ZERO, true, self.now);
                }
            }
            _ => {}
        }
        self.carry_out_effects();
    }

    fn carry_out_effects(&mut self) {
        let effects = self.queue.take_effects();
        // `take_effects` checks a small queue each time, and a large one only at intervals.
        let is_checked = CheckInterval::default().is_due(self.queue.members.len());
        if !is_checked {
            self.queue.check_invariants();
        }
        effects.woken.into_iter().for_each(Waker::wake);
        self.tasks
            .extend(effects.started.into_iter().map(|group| Task {
                group,
                began: self.now,
                stage: Stage::Spawned,
                snapshot: Store::new(),
            }));
    }

    fn join(&mut self, key: u8, is_put: bool, timeout_ms: Option<u64>) {
        self.last_number += 1;
        let number = self.last_number;
        let mut key = Key::from([key]);
        let mut work = MemberWork::Update;
        if is_put {
            key = Key::from([b'p', number]);
            work = MemberWork::Write(Some(vec![number].into()));
        }
        let deadline = timeout_ms.map(|millis| self.now + Duration::from_millis(millis));
        self.calls.push(Call {
            id: self
                .queue
                .join(&key, work, Schedule::new(self.now, deadline)),
            number,
            key,
            woken: Arc::new(Woken(AtomicBool::new(true))),
            running: None,
            kept: None,
        });
    }

    /// Polls a call if it was woken, so that a lost wake-up keeps it waiting.
    fn poll(&mut self, index: usize, writes: bool) {
        let call = &mut self.calls[index];
        if let Some((value, is_committed)) = call.running.take() {
            let write = writes.then(|| Some([&value[..], &[call.number]].concat().into()));
            call.kept = (!writes).then_some(value);
            if is_committed && !writes {
                return self.finish(index, true);
            }
            self.queue.decide(call.id, write, self.now);
            call.woken.0.store(true, Ordering::Relaxed);
            return;
        }
        if !call.woken.0.swap(false, Ordering::Relaxed) {
            return;
        }
        let waker = Waker::from(call.woken.clone());
        match self.queue.poll_member(call.id, &waker, self.now) {
            Poll::Pending => {
                if self.queue.begin_own_read(call.id) {
                    let value = self.store.get(&call.key).cloned();
                    call.running = Some((value.unwrap_or_default(), true));
                }
            }
            Poll::Ready(MemberStep::Run {
                value,
                is_committed,
            }) => {
                call.running = Some((value.unwrap_or_default(), is_committed));
            }
            Poll::Ready(MemberStep::Alone) => self.finish(index, false),
            Poll::Ready(MemberStep::Done(ended)) => self.finish(index, ended.is_ok()),
        }
    }

    fn time_out(&mut self, index: usize) {
        let id = self.calls[index].id;
        self.queue.describe_wait(id, self.now);
        let ended = self.queue.give_up(id, Error::Closed);
        self.carry_out_effects();
        self.finish(index, ended.is_ok());
    }

    fn finish(&mut self, index: usize, is_ok: bool) {
        let call = self.calls.remove(index);
        self.queue.leave(call.id);
        self.results
            .push((call.number, is_ok && call.kept.is_none()));
        if is_ok && let Some(value) = call.kept {
            self.returned.push((call.key, value));
        }
    }

    fn step(&mut self, index: usize, obstacle: Option<Obstacle>) {
        let task = &mut self.tasks[index];
        let id = task.group.id;
        if self.queue.poll_ended(id, Waker::noop()).is_ready() {
            self.tasks.remove(index);
            return self.queue.abandon(id);
        }
        task.stage = match std::mem::replace(&mut task.stage, Stage::Spawned) {
            Stage::Spawned => {
                self.queue.start(id, self.now);
                Stage::Admitted
            }
            Stage::Admitted => {
                task.snapshot = self.store.clone();
                let commit = SharedCommits::default().create(false);
                Stage::Reading(self.queue.begin_attempt(id, commit, self.now))
            }
            Stage::Reading(keys) => {
                let values = keys.iter().map(|key| task.snapshot.get(key).cloned());
                let values = values.collect();
                let busy = keys
                    .first()
                    .filter(|_| obstacle == Some(Obstacle::Turn))
                    .cloned();
                self.queue.offer(id, keys, values, busy.as_slice());
                Stage::Offered
            }
            Stage::Offered => Stage::Sealed(self.queue.seal(id, self.now).unwrap_or_default()),
            Stage::Sealed(writes) => {
                return self.commit(index, writes, obstacle == Some(Obstacle::Lock));
            }
        };
    }

    fn commit(&mut self, index: usize, writes: Vec<KeyWrite>, meets_lock: bool) {
        let task = &mut self.tasks[index];
        let id = task.group.id;
        task.stage = Stage::Admitted;
        let has_changed = |key| self.store.get(key) != task.snapshot.get(key);
        let mut keys = writes.iter().map(|(key, _)| key);
        let lost_key = keys.find(|key| meets_lock || has_changed(*key)).cloned();
        let Some(key) = lost_key else {
            for (key, value) in writes {
                self.store.insert(key, value.unwrap().into_bytes());
            }
            return self
                .queue
                .end(id, &Ok(Committed::default()), false, self.now);
        };
        let error = if meets_lock {
            let lock = tikv_proto::kvrpcpb::LockInfo {
                key: key.as_bytes().clone(),
                ..Default::default()
            };
            locked(&[lock.into()])
        } else {
            let mut conflict = WriteConflict::new(key, 1.into(), 2.into());
            conflict.conflict_commit_ts = 3.into();
            Error::WriteConflict(Box::new(conflict))
        };
        match task.group.kind {
            GroupKind::Region => self.queue.end(id, &Err(error), false, self.now),
            GroupKind::Key => {
                self.queue.discard_attempt(id, Some(&error));
                self.queue.admit_to_only_key(id, self.now);
            }
        }
    }

    /// Lets all calls and tasks run without trouble. Only the calls that are too late remain, and
    /// time out.
    fn drain(&mut self) {
        for _ in 0..200 {
            if self.tasks.is_empty() && !self.calls.iter().any(Call::can_proceed) {
                break;
            }
            for _ in 0..3 {
                for index in (0..self.calls.len()).rev() {
                    if self.calls[index].can_proceed() {
                        self.poll(index, true);
                        self.carry_out_effects();
                    }
                }
            }
            for index in (0..self.tasks.len()).rev() {
                self.step(index, None);
                self.carry_out_effects();
            }
        }
        while let Some(call) = self.calls.first() {
            let member = &self.queue.members[&call.id];
            assert!(
                matches!(member.state, MemberState::TooLate),
                "{:?}",
                member.state
            );
            assert!(!member.schedule.may_commit(self.now));
            self.time_out(0);
        }
    }
}

proptest! {
    #![proptest_config(seeded_cases())]

    #[test]
    fn each_call_ends_with_a_result_that_matches_the_store(
        operations in prop::collection::vec(operations(), 0..250),
    ) {
        let mut world = World::new();
        for operation in operations {
            world.apply(operation);
        }
        world.drain();
        let applied = Vec::from_iter(world.store.values().flatten());
        for (number, has_written) in &world.results {
            let count = applied.iter().filter(|other| **other == number).count();
            prop_assert_eq!(count, usize::from(*has_written), "call {}", number);
        }
        for (key, value) in &world.returned {
            let committed = world.store.get(key).cloned().unwrap_or_default();
            prop_assert!(committed.starts_with(value), "{:?} was never committed", value);
        }
        let queue = &world.queue;
        prop_assert!(queue.members.is_empty() && queue.keys.is_empty() && queue.groups.is_empty());
    }
}
