//! The health of a store: the one owner of its liveness and its slowness.
//!
//! Requests and probes pass their observations here as [`Signal`]s. Nothing here sends a request or
//! reads a clock: `cluster::store_probes` sends the probes that a state needs.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | [`StoreHealth`], which shares the machine between threads |
//! | `machine` | the states, with their diagram |
//! | `read_times` | the mean latency of a round |
//! | `slowness` | the signals that a store is slow |
//!
//! Tests: `cargo test --workspace --lib --test client health::`. The book's "A get that stalls" names
//! those of the checks.

mod machine;
mod read_times;
mod slowness;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use self::machine::HealthMachine;
use self::read_times::ReadTimes;
use crate::base::{Error, Instant, Mutex};

pub use machine::Liveness;
#[cfg(test)]
use machine::State;
pub(crate) use machine::{
    AccessKind, AvoidanceChange, LONG_CHECK_FACTOR, LivenessChange, NeededProbe, Signal,
};
pub(crate) use slowness::{AvoidDescription, AvoidReason};

/// The health of one store, shared by all that send requests to it.
#[derive(Debug, Default)]
pub(crate) struct StoreHealth {
    machine: Mutex<HealthMachine>,
    copy: StateCopy,
    /// The reads in this round that could have gone to another store.
    reads: ReadTimes,
    /// The shortest time in which the store has served such a read, in microseconds; 0 before the
    /// first.
    fastest_us: AtomicU64,
    /// Milliseconds on the driver's clock at which the store last responded to unattended work.
    unattended_ms: AtomicU64,
}

/// The parts of the machine's state that requests read without its lock. Written under that lock.
#[derive(Debug, Default)]
struct StateCopy {
    liveness: AtomicU8,
    is_unresponsive: AtomicBool,
    is_suspected: [AtomicBool; 2],
    /// Nanoseconds on the driver's clock until which the store counts as slow.
    slow_until: AtomicU64,
}

impl StoreHealth {
    /// Records an observation.
    pub(crate) fn on(&self, signal: Signal, now: Instant) -> LivenessChange {
        let mut machine = self.machine.lock();
        let change = machine.on(signal, now);

        let copy = &self.copy;
        let liveness = machine
            .outage
            .as_ref()
            .map_or(Liveness::Reachable, |outage| outage.liveness);
        copy.liveness.store(liveness as u8, Ordering::Release);
        copy.is_unresponsive
            .store(machine.is_unresponsive, Ordering::Relaxed);
        for access in [AccessKind::Read, AccessKind::Write] {
            copy.is_suspected[access as usize]
                .store(machine.is_suspected(access), Ordering::Relaxed);
        }
        let slow_until = machine.slowness.slow_until();
        copy.slow_until
            .store(slow_until.as_nanos(), Ordering::Relaxed);
        change
    }

    #[cfg(test)]
    fn state(&self, now: Instant) -> State {
        self.machine.lock().state(now)
    }

    #[inline]
    pub(crate) fn liveness(&self) -> Liveness {
        match self.copy.liveness.load(Ordering::Acquire) {
            REACHABLE => Liveness::Reachable,
            UNREACHABLE => Liveness::Unreachable,
            _ => Liveness::Unknown,
        }
    }

    /// Whether the newest request of this kind with a known result has got no useful response.
    #[inline]
    pub(crate) fn is_suspected(&self, access: AccessKind) -> bool {
        self.copy.is_suspected[access as usize].load(Ordering::Relaxed)
    }

    /// Whether other stores should be preferred.
    pub(crate) fn is_slow(&self, now: Instant) -> bool {
        now.as_nanos() < self.copy.slow_until.load(Ordering::Relaxed)
            || self.copy.is_unresponsive.load(Ordering::Relaxed)
    }

    /// Whether the store is unresponsive or lost.
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.copy.is_unresponsive.load(Ordering::Relaxed) || self.liveness() != Liveness::Reachable
    }

    /// The cause of the store's outage, if it is not reachable.
    pub(crate) fn outage_cause(&self) -> Option<Error> {
        let machine = self.machine.lock();
        machine.outage.as_ref().map(|outage| outage.cause.clone())
    }

    /// The last slow score that the store has reported.
    pub(crate) fn slow_score(&self) -> Option<u8> {
        self.machine.lock().slowness.score()
    }

    /// Whether the client's own signals mark the store as slow, whatever its score.
    pub(crate) fn is_slow_by_client_signals(&self, now: Instant) -> bool {
        let machine = self.machine.lock();
        machine.is_unresponsive || machine.slowness.is_slow_by_client_signals(now)
    }

    /// The request that can show the store's recovery, if its state needs one.
    pub(crate) fn needed_probe(&self, now: Instant) -> Option<NeededProbe> {
        self.machine.lock().needed_probe(now)
    }

    /// If the store is unresponsive or lost, the time at which that state began.
    pub(crate) fn watched_since(&self) -> Option<Instant> {
        self.machine.lock().watched_since()
    }

    /// Records the start of a probe, if the store is unresponsive or lost, and had no probe within
    /// `gap`. Returns the time since the previous probe.
    pub(crate) fn claim_probe(&self, now: Instant, gap: Duration) -> Option<Duration> {
        self.machine.lock().claim_probe(now, gap)
    }

    /// The time at which the store has last passed a health check.
    pub(crate) fn passed_check_at(&self) -> Option<Instant> {
        self.machine.lock().passed_check_at()
    }

    /// The timeout of a health check. If the store was slow to pass a recent check, the timeout
    /// exceeds `usual`.
    pub(crate) fn check_timeout(&self, usual: Duration, now: Instant) -> Duration {
        self.machine.lock().check_timeout(usual, now)
    }

    /// Returns the change in the store's avoidance since the last call. The caller must report the
    /// change.
    pub(crate) fn take_change(&self, now: Instant) -> Option<AvoidanceChange> {
        self.machine.lock().take_change(now)
    }

    /// Records that the store has responded to work that no caller waits for.
    pub(crate) fn on_unattended_response(&self, now: Instant) {
        // Written rarely, since all threads read this cache line.
        if now.as_millis() >= self.unattended_ms.load(Ordering::Relaxed) + UNATTENDED_PRECISION_MS {
            self.unattended_ms.store(now.as_millis(), Ordering::Relaxed);
        }
    }

    /// The time of the last [`on_unattended_response`](Self::on_unattended_response), up to 100 ms
    /// early.
    pub(crate) fn last_unattended_response(&self) -> Instant {
        Instant::from_millis(self.unattended_ms.load(Ordering::Relaxed))
    }

    /// Records the duration of a read that could have gone to another store.
    pub(crate) fn on_read(&self, elapsed: Duration, ended: Instant) {
        self.reads.add(elapsed, ended);
    }

    /// Records that the store's replica reads wait for their leader. The latency of this round then
    /// says nothing about the store.
    pub(crate) fn on_late_read_index(&self) {
        self.reads.discard_round();
    }

    /// Records that the store has served a read that could have gone to another store. A race may
    /// lose a value, which a later read repairs.
    pub(crate) fn on_read_served(&self, elapsed: Duration) {
        let us = u64::try_from(elapsed.as_micros())
            .unwrap_or(u64::MAX)
            .max(1);
        let fastest = self.fastest_us.load(Ordering::Relaxed);
        if fastest == 0 || us < fastest {
            self.fastest_us.store(us, Ordering::Relaxed);
        }
    }

    /// The shortest time passed to [`on_read_served`](Self::on_read_served); zero before the first
    /// read.
    pub(crate) fn fastest_read(&self) -> Duration {
        Duration::from_micros(self.fastest_us.load(Ordering::Relaxed))
    }
}

/// Compares the mean read latencies of the stores, marks the slow stores, and resets the read
/// counters for the next round.
pub(crate) fn end_latency_round<'a>(stores: impl Iterator<Item = &'a StoreHealth>, now: Instant) {
    let mut latencies = Vec::new();
    for store in stores {
        if let Some(latency) = store.reads.take() {
            latencies.push((store, latency));
        }
    }
    let typical = slowness::median(latencies.iter().map(|(_, it)| it.mean).collect());
    for (store, latency) in latencies {
        store.on(Signal::Latency { latency, typical }, now);
    }
}

/// The precision of the time of a store's last response to unattended work.
const UNATTENDED_PRECISION_MS: u64 = 100;
const REACHABLE: u8 = Liveness::Reachable as u8;
const UNREACHABLE: u8 = Liveness::Unreachable as u8;
