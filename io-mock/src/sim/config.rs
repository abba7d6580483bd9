//! The configuration that a seed draws before the run starts: the cluster, the network and the
//! faults. One seed always draws the same.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::sim::fault_plan::events::FaultEvent;
use crate::sim::fault_plan::list::{EnabledFaults, Faults};
use crate::sim::rng::{Ppm, SimRng};

/// The configuration of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimConfig {
    /// The seed that it was drawn from.
    pub seed: u64,
    /// The number of stores.
    pub stores: u64,
    /// The number of PD members.
    pub pd_members: u64,
    /// The number of regions at the start.
    pub regions: u64,
    /// The network latency.
    pub latency: Latency,
    /// Whether messages between a client and a node arrive in order.
    pub in_order_delivery: bool,
    /// Whether requests to stores travel in `BatchCommands` streams. Otherwise each is a unary
    /// call.
    pub batch_commands: bool,
    /// Whether clients reach leaders through other stores, and look up regions at PD's followers.
    pub indirect_routes: bool,
    /// Whether the commits of a client take local latches.
    pub latches: bool,
    /// The size limit of a client's prewrite and commit requests.
    pub commit_batch_bytes: usize,
    /// The number of rows that a client's scans fetch at a time.
    pub scan_page_size: u32,
    /// The TTL of locks that a client keeps alive.
    pub managed_lock_ttl: Duration,
    /// The number of keys that a pipelined transaction keeps in memory before it writes them to
    /// TiKV.
    pub flush_keys: usize,
    /// The duration of the fault phase.
    pub fault_duration: Duration,
    /// The time limit of a call after faults have ended.
    pub call_deadline_after_faults: Duration,
    /// The time limit of the run after faults have ended.
    pub time_limit: Duration,
    /// The largest number of clients; `None` leaves it to the workload.
    pub clients_max: Option<u32>,
    /// The largest number of operations of each client; `None` leaves it to the workload.
    pub operations_max: Option<u64>,
    /// The only fault events that may happen; `None` allows all.
    pub fault_events: Option<BTreeSet<FaultEvent>>,
    /// The enabled faults.
    pub faults: EnabledFaults,
}

/// The distribution of the one-way network latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// The minimum latency.
    pub min: Duration,
    /// The upper bound for most messages.
    pub typical: Duration,
    /// The probability that a message takes longer than `typical`, in millionths.
    pub slow: Ppm,
    /// The maximum latency.
    pub max: Duration,
}

impl Latency {
    /// Messages arrive at the instant at which they are sent.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) const NONE: Latency = Latency {
        min: Duration::ZERO,
        typical: Duration::ZERO,
        slow: 0,
        max: Duration::ZERO,
    };

    pub(crate) fn draw(&self, rng: &mut SimRng) -> Duration {
        if rng.with_probability(self.slow) {
            return rng.duration(self.typical..=self.max);
        }
        rng.duration(self.min..=self.typical)
    }
}

/// Longer than all timeouts of one client call together.
const PATIENCE: Duration = Duration::from_secs(180);
const TIME_LIMIT: Duration = Duration::from_secs(24 * 3_600);

impl SimConfig {
    /// Draws the configuration of a seed. Faults outside of `allowed` are disabled.
    pub fn of(seed: u64, allowed: Faults) -> Self {
        let rng = &mut SimRng::stream(seed, "config");
        let min = Duration::from_micros(rng.log_uniform(50..=5_000));
        let typical = min * rng.range(1..=10) as u32;
        let (stores, pd_members) = (rng.range(1..=5), if rng.bool() { 3 } else { 1 });
        let regions = rng.log_uniform(1..=16);
        let latency = Latency {
            min,
            typical,
            slow: rng.log_uniform(100..=20_000) as Ppm,
            max: typical * rng.range(2..=20) as u32,
        };
        SimConfig {
            seed,
            stores,
            pd_members,
            regions,
            latency,
            in_order_delivery: rng.bool(),
            batch_commands: rng.bool(),
            indirect_routes: false,
            latches: false,
            commit_batch_bytes: rng.log_uniform(1..=16_384) as usize,
            // Often the default, with which pages are sized by bytes.
            scan_page_size: rng.log_uniform(1..=4_096).min(256) as u32,
            // No client can keep a lock alive that expires before a heartbeat arrives.
            managed_lock_ttl: Duration::from_millis(rng.log_uniform(200..=20_000))
                .max(latency.max * 8),
            fault_duration: Duration::from_millis(rng.log_uniform(2_000..=20_000)),
            flush_keys: rng.log_uniform(1..=40) as usize,
            call_deadline_after_faults: PATIENCE,
            time_limit: TIME_LIMIT,
            clients_max: None,
            operations_max: None,
            fault_events: None,
            faults: EnabledFaults::draw(allowed, seed),
        }
    }

    /// Multiplies the duration of the fault phase and the intervals between faults. For
    /// applications that take minutes over one step.
    pub fn slow_faults_down(&mut self, times: u32) {
        self.fault_duration *= times;
        self.faults.slow_down(times);
    }
}

impl fmt::Display for SimConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency {
            min,
            typical,
            slow,
            max,
        } = self.latency;
        writeln!(
            f,
            "{} stores · {} PD · {} regions · latency {min:?}–{typical:?}, {}.{:02} % up to {max:?} \
             · {} · {} · commits by {} bytes, flushes by {} keys, scans by {} rows, locks for {:?} \
             · faults for {:?}",
            self.stores,
            self.pd_members,
            self.regions,
            slow / 10_000,
            slow / 100 % 100,
            if self.in_order_delivery {
                "in order"
            } else {
                "reordered"
            },
            if self.batch_commands {
                "framed"
            } else {
                "one by one"
            },
            self.commit_batch_bytes,
            self.flush_keys,
            self.scan_page_size,
            self.managed_lock_ttl,
            self.fault_duration,
        )?;
        if self.indirect_routes {
            writeln!(f, "forwarding, and reads from followers of PD")?;
        }
        if self.latches {
            writeln!(f, "local latches")?;
        }
        write!(f, "{}", self.faults)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_draws_the_same_configuration() {
        for seed in 0..20 {
            assert_eq!(
                SimConfig::of(seed, Faults::all()),
                SimConfig::of(seed, Faults::all())
            );
        }
    }

    #[test]
    fn excluding_faults_changes_nothing_else() {
        for seed in 0..20 {
            let all = SimConfig::of(seed, Faults::all());
            let none = SimConfig::of(seed, Faults::none());
            assert_eq!(
                SimConfig {
                    faults: none.faults.clone(),
                    ..all
                },
                none
            );
        }
    }
}
