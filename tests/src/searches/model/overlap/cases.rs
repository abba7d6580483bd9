//! The random cases: tasks that begin one after the other, without waiting for earlier ones.

use std::fmt;
use std::time::Duration;

use tikv_mock::sim::SimRng;

use crate::searches::model::calls::*;

/// The number of transactions that a case begins at its start.
pub(super) const TXNS: usize = 3;
pub(super) const USED_KEYS: [Key; 5] = ['a', 'b', 'c', 'd', 'e'];
/// Each pause allows the other calls to wait for another second.
const PAUSES_MAX: u64 = 3;

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) setup: Setup,
    pub(super) timeout: Option<Duration>,
    pub(super) lock_timeout: Duration,
    pub(super) has_latches: bool,
    pub(super) commit_concurrency: usize,
    pub(super) modes: [Mode; TXNS],
    pub(super) steps: Vec<Step>,
    /// The time from the end of all polled tasks until the paused ones continue.
    pub(super) idle: Duration,
}

#[derive(Clone, Debug)]
pub(super) struct Step {
    /// The time since the previous step.
    pub(super) delay: Duration,
    pub(super) task: Task,
    pub(super) pause: Option<Pause>,
}

/// Calls that run one after the other, until one fails.
#[derive(Clone, Debug)]
pub(super) enum Task {
    /// Calls on a clone of the transaction with this index.
    InTxn(usize, Vec<Call>),
    Alone(Call),
    Transact(Mode, Vec<Call>),
}

/// A time in which the future of a task is not polled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pause {
    /// The number of polls after the first one, before the pause begins.
    pub(super) polls: u64,
    pub(super) end: PauseEnd,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum PauseEnd {
    After(Duration),
    /// The future is polled again when all other tasks have ended.
    Last,
    /// The future is dropped when all other tasks have ended.
    Never,
}

impl Case {
    pub(super) fn draw(seed: u64) -> Case {
        use Mode::*;
        let mut draw = Draw {
            rng: SimRng::stream(seed, "overlap"),
            last_byte: b'@',
        };
        let first = draw.one_of(&[Pessimistic, Pessimistic, Optimistic, Pipelined]);
        let modes = [first, draw.one_of(&[first, Pessimistic]), draw.mode()];
        // Some cases have mostly calls of the client, which wait for turns and latches.
        let alone = draw.one_of(&[1, 2, 8]);
        let mut steps = Vec::new();
        for _ in 0..draw.rng.range(4..=20) {
            let task = match draw.rng.below(10) < alone {
                true => draw.task_of_client(),
                false => {
                    let txn = draw.one_of(&[0, 0, 0, 1, 1, 2]);
                    Task::InTxn(txn, draw.calls(modes[txn]))
                }
            };
            steps.push(draw.step(task));
        }
        for txn in 0..TXNS {
            let task = Task::InTxn(txn, vec![draw.end()]);
            steps.push(draw.step(task));
        }
        // Most calls take a few milliseconds, so they meet in a queue only if they begin together.
        if draw.rng.below(3) == 0 {
            steps
                .iter_mut()
                .for_each(|it| it.delay = it.delay.min(Duration::from_millis(1)));
        }
        for _ in 0..draw.one_of(&[0, 1, 2, PAUSES_MAX, PAUSES_MAX]) {
            let index = draw.rng.index(steps.len());
            steps[index].pause = Some(draw.pause());
        }
        // These wait for whatever a paused call still holds.
        for key in USED_KEYS {
            let task = Task::Alone(Call::ClientWrite(Write::Put(key, draw.value())));
            steps.push(draw.step(task));
        }
        Case {
            setup: draw.setup(),
            timeout: draw.one_of(&[None, Some(Duration::from_secs(8))]),
            lock_timeout: Duration::from_millis(draw.one_of(&[500, 10_000, 10_000])),
            has_latches: draw.rng.bool(),
            commit_concurrency: draw.one_of(&[1, 2, 128]),
            idle: Duration::from_secs(draw.one_of(&[0, 0, 30])),
            modes,
            steps,
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = Vec::new();
        writeln!(
            f,
            "{:?}",
            Case {
                steps,
                ..self.clone()
            }
        )?;
        self.steps.iter().try_for_each(|it| writeln!(f, "{it:?}"))
    }
}

struct Draw {
    rng: SimRng,
    last_byte: u8,
}

impl Draw {
    fn one_of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.rng.index(all.len())].clone()
    }

    fn setup(&mut self) -> Setup {
        Setup {
            version: self.one_of(&[Version::Master, Version::V8_5_7]),
            borders: self.one_of(&[vec![], vec!['c'], vec!['b', 'd']]),
            page_size: self.one_of(&[1, 256]),
            page_sizing: 0,
            max_bytes: 1 << 20,
            has_short_queue: false,
            flushes_early: self.rng.below(4) > 0,
            sends_single_keys: self.rng.below(4) == 0,
            has_group_commit: self.rng.below(4) == 0,
        }
    }

    fn mode(&mut self) -> Mode {
        use Mode::*;
        self.one_of(&[
            Optimistic,
            Optimistic,
            Pessimistic,
            Pessimistic,
            Pipelined,
            Serializable,
        ])
    }

    fn key(&mut self) -> Key {
        self.one_of(&['a', 'a', 'a', 'b', 'b', 'c', 'd', 'e'])
    }

    fn keys(&mut self) -> Vec<Key> {
        let mut keys = vec![self.key(), self.key()];
        keys.dedup();
        keys
    }

    /// Each write has a value of its own, which identifies it.
    fn value(&mut self) -> Val {
        self.last_byte += 1;
        Val {
            byte: self.last_byte,
            len: 1,
        }
    }

    fn step(&mut self, task: Task) -> Step {
        let delay = self.one_of(&[0, 0, 0, 0, 1, 2, 3, 5, 20, 20, 200, 1_500]);
        Step {
            delay: Duration::from_millis(delay),
            task,
            pause: None,
        }
    }

    fn pause(&mut self) -> Pause {
        let time = Duration::from_millis(self.one_of(&[3, 300, 2_500, 9_000]));
        Pause {
            polls: self.one_of(&[0, 0, 0, 0, 1, 1, 2, 3, 4, 6]),
            end: self.one_of(&[PauseEnd::After(time), PauseEnd::Last, PauseEnd::Never]),
        }
    }

    fn end(&mut self) -> Call {
        let keeps_clone = false;
        match self.rng.below(3) {
            0 => Call::Rollback { keeps_clone },
            _ => Call::Commit { keeps_clone },
        }
    }

    fn write(&mut self) -> Call {
        Call::Write(match self.rng.below(6) {
            0 => Write::Delete(self.key()),
            1 => Write::BatchPut(
                self.keys()
                    .into_iter()
                    .map(|it| (it, self.value()))
                    .collect(),
            ),
            _ => Write::Put(self.key(), self.value()),
        })
    }

    fn lock_keys(&mut self) -> Call {
        let opts = self.one_of(&[
            vec![LockOpt::ReturnValues],
            vec![LockOpt::Wait(Wait::Zero)],
            vec![LockOpt::ForUpdateTs(At::Start)],
            vec![LockOpt::ForUpdateTs(At::Start)],
        ]);
        let (key, keys) = (vec![self.key()], self.keys());
        Call::LockKeys(self.one_of(&[key, keys]), opts)
    }

    fn statement(&mut self) -> Vec<Call> {
        let mut calls = vec![
            Call::FairLocking,
            Call::LockKeys(vec![self.key()], Vec::new()),
        ];
        if self.rng.bool() {
            calls.extend([Call::Retry, Call::LockKeys(vec![self.key()], Vec::new())]);
        }
        calls.push(self.one_of(&[Call::Finish, Call::Finish, Call::Drop(Handle::Statement)]));
        calls
    }

    /// Draws the calls of a task, which are valid in this mode.
    fn calls(&mut self, mode: Mode) -> Vec<Call> {
        let from = vec![ScanOpt::From(self.key())];
        match (self.rng.below(20), mode) {
            (0, _) => vec![self.end()],
            (1, _) => vec![Call::Read(Source::Txn, Read::BatchGet(self.keys()))],
            (2..7, Mode::Pipelined) => vec![Call::Flush],
            (_, Mode::Pipelined) => vec![self.write()],
            (2, _) => vec![Call::Scan(Source::Txn, from), Call::Take(Take::IntoVec)],
            (3, _) => vec![Call::ScanForUpdate(from), Call::TakeLocked(Take::IntoVec)],
            (4, _) => vec![Call::DeleteRange(from)],
            (5..8, _) => vec![Call::GetForUpdate(self.key())],
            (8, _) => vec![Call::BatchGetForUpdate(self.keys())],
            (9..13, Mode::Pessimistic) => vec![self.lock_keys()],
            (13, Mode::Pessimistic) => self.statement(),
            (14, Mode::Pessimistic) => vec![Call::SendHeartbeat],
            _ => vec![self.write()],
        }
    }

    fn task_of_client(&mut self) -> Task {
        let key = self.key();
        Task::Alone(match self.rng.below(10) {
            0 => Call::Read(Source::Client, Read::Get(key)),
            1..3 => Call::ClientWrite(Write::Put(key, self.value())),
            3..6 => Call::Update(key, Decision::Put(self.value())),
            _ => {
                let mode = self.mode();
                let middle = match mode {
                    Mode::Pipelined => Call::Flush,
                    _ => Call::GetForUpdate(key),
                };
                return Task::Transact(mode, vec![self.write(), middle, self.write()]);
            }
        })
    }
}
