//! The keys and values of the workload, and how often a run makes each call.
//!
//! Each run leaves some calls out and makes others often, so rare combinations are as likely as
//! common ones (swarm testing).

use std::time::Duration;

use tikv_core::{Key, Mode, Value};

use crate::sim::{Latency, Sim, SimRng};
use crate::workload::tuning;

pub(super) const KEYS: u64 = 8;

/// The longest timeout, and the longest wait for a lock.
const WAIT_MAX: Duration = Duration::from_secs(3);

pub(super) fn key(number: u64) -> Key {
    Key::from(format!("combined/{number}"))
}

/// A value that no other write has, or an empty one.
pub(super) fn value(rng: &mut SimRng) -> Value {
    let unique = format!("{:x}", rng.next_u64());
    match rng.below(12) {
        0 | 1 => Value::from(""),
        // Too long for a write record.
        2 => unique.repeat(20).into(),
        _ => unique.into(),
    }
}

/// A duration between two others, drawn by magnitude.
pub(super) fn time(rng: &mut SimRng, least: Duration, most: Duration) -> Duration {
    let micros = |time: Duration| time.as_micros() as u64;
    Duration::from_micros(rng.log_uniform(micros(least)..=micros(most)))
}

/// A part of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Read,
    SnapshotRead,
    ReadForUpdate,
    Lock,
    Write,
    Insert,
    Savepoint,
    Undo,
    Flush,
    Pause,
    Scan,
    ScanForUpdate,
    Statement,
    /// Several steps at the same time.
    Concurrent,
}

impl Step {
    const ALL: [Step; 14] = [
        Step::Read,
        Step::SnapshotRead,
        Step::ReadForUpdate,
        Step::Lock,
        Step::Write,
        Step::Insert,
        Step::Savepoint,
        Step::Undo,
        Step::Flush,
        Step::Pause,
        Step::Scan,
        Step::ScanForUpdate,
        Step::Statement,
        Step::Concurrent,
    ];

    fn is_possible_in(self, mode: Mode) -> bool {
        match self {
            Step::ReadForUpdate | Step::Lock | Step::Scan | Step::ScanForUpdate => {
                mode != Mode::Pipelined
            }
            Step::Flush => mode == Mode::Pipelined,
            Step::Statement => mode == Mode::Pessimistic,
            _ => true,
        }
    }
}

/// Choices with their weights.
#[derive(Debug)]
struct Weights<T>(Vec<(T, u64)>);

impl<T: Copy> Weights<T> {
    /// One of the allowed choices; `None` if none has a weight.
    fn choose(&self, rng: &mut SimRng, is_allowed: impl Fn(T) -> bool) -> Option<T> {
        let allowed = || self.0.iter().filter(|(choice, _)| is_allowed(*choice));
        let total: u64 = allowed().map(|(_, weight)| weight).sum();
        let mut left = rng.below(total.max(1));
        allowed().find_map(|&(choice, weight)| match left.checked_sub(weight) {
            Some(rest) => {
                left = rest;
                None
            }
            None => Some(choice),
        })
    }
}

/// The parameters that a run draws before it begins.
#[derive(Debug)]
pub(super) struct Mix {
    pub(super) clients: u32,
    /// The transactions of each client before faults begin.
    pub(super) before_faults: u64,
    /// The transactions of each client from then on.
    pub(super) under_faults: u64,
    /// Most calls use only so many keys.
    pub(super) hot: u64,
    /// The largest number of steps in a transaction.
    pub(super) steps_max: u64,
    /// The share of calls that are dropped if they take long, in percent.
    pub(super) drops: u64,
    /// The share of transactions with a timeout, in percent.
    pub(super) timeouts: u64,
    /// The share of transactions whose application fails, in percent.
    pub(super) failures: u64,
    /// The share of transactions that begin with a stale read, in percent.
    pub(super) hints: u64,
    /// The probability of each rare option and of a survivor, in percent. Zero in half of the runs.
    pub(super) extras: u64,
    pub(super) latency: Latency,
    pub(super) lock_ttl: Duration,
    modes: Weights<Mode>,
    steps: Weights<Step>,
}

impl Mix {
    pub(super) fn draw(sim: &Sim) -> Self {
        let rng = &mut sim.rng("combined");
        let share = |rng: &mut SimRng, most| match rng.below(4) {
            0 => 0,
            _ => rng.log_uniform(most / 10..=most),
        };
        let weight = |step| match step {
            // Without writes all reads agree.
            Step::Write => (step, rng.range(4..=12)),
            _ => (step, share(rng, 10)),
        };
        let steps = Weights(Step::ALL.map(weight).into());
        let modes = Weights(vec![
            (Mode::Optimistic, rng.log_uniform(1..=16)),
            (Mode::Pessimistic, rng.log_uniform(2..=16)),
            (Mode::Pipelined, rng.below(3)),
        ]);
        Mix {
            clients: sim.limit_clients(rng.range(2..=4) as u32),
            before_faults: sim.limit_operations(rng.log_uniform(5..=20)),
            under_faults: sim.limit_operations(rng.log_uniform(2..=8)),
            hot: rng.range(2..=KEYS).min(rng.range(2..=KEYS)),
            steps_max: rng.range(3..=8),
            drops: share(rng, 50),
            timeouts: share(rng, 80),
            failures: rng.range(5..=40),
            hints: share(rng, 80),
            extras: match tuning::is_tuned(sim.config().seed) {
                true => sim.rng("extras").range(10..=40),
                false => 0,
            },
            latency: sim.config().latency,
            lock_ttl: sim.config().managed_lock_ttl,
            modes,
            steps,
        }
    }

    pub(super) fn mode(&self, rng: &mut SimRng) -> Mode {
        self.modes.choose(rng, |_| true).unwrap_or_default()
    }

    /// One of the allowed steps that a transaction of this mode can make.
    pub(super) fn step(
        &self,
        rng: &mut SimRng,
        mode: Mode,
        is_allowed: impl Fn(Step) -> bool,
    ) -> Step {
        let is_allowed = |step: Step| step.is_possible_in(mode) && is_allowed(step);
        self.steps.choose(rng, is_allowed).unwrap_or(Step::Write)
    }

    pub(super) fn key(&self, rng: &mut SimRng) -> Key {
        let among = if rng.below(8) == 0 { KEYS } else { self.hot };
        key(rng.below(among))
    }

    /// A timeout, from too short for one request to enough for a wait in TiKV.
    pub(super) fn timeout(&self, rng: &mut SimRng) -> Duration {
        time(rng, self.latency.typical * 2, WAIT_MAX)
    }

    /// How long a call may wait for the locks of other transactions.
    pub(super) fn lock_timeout(&self, rng: &mut SimRng) -> Duration {
        match rng.below(8) {
            0 => Duration::ZERO,
            1..4 => self.timeout(rng),
            _ => WAIT_MAX,
        }
    }

    /// A time in which other clients make some requests.
    pub(super) fn pause(&self, rng: &mut SimRng) -> Duration {
        time(rng, self.latency.min, self.latency.typical * 20)
    }
}
