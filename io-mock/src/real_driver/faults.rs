//! The faults that only real connections have, and when they happen. Each seed enables a random
//! part of them.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::driver::Instant;

use crate::sim::{Faults, SimConfig, SimRng};

/// A fault of one connection, or of the way between its client and its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NetworkFault {
    // These end after some time.
    LostPackets,
    StoppedReader,
    HighLatency,
    LowBandwidth,
    // These reset the connection, and hit the next ones for some time.
    RefusedConnects,
    LostConnects,
    SlowHandshakes,
    // Nothing repairs these. The client has to.
    GoAway,
    ResetStreams,
    ErrorTrailers,
    MalformedTrailers,
    /// A proxy that responds only to pings.
    Mute,
}

impl NetworkFault {
    /// Whether a client that does not notice it never recovers.
    pub(super) fn is_lasting(self) -> bool {
        matches!(self, NetworkFault::MalformedTrailers | NetworkFault::Mute)
    }
}

const ALL: [NetworkFault; 12] = [
    NetworkFault::LostPackets,
    NetworkFault::StoppedReader,
    NetworkFault::HighLatency,
    NetworkFault::LowBandwidth,
    NetworkFault::RefusedConnects,
    NetworkFault::LostConnects,
    NetworkFault::SlowHandshakes,
    NetworkFault::GoAway,
    NetworkFault::ResetStreams,
    NetworkFault::ErrorTrailers,
    NetworkFault::MalformedTrailers,
    NetworkFault::Mute,
];

/// The mean number of times that an enabled fault happens in a run.
const TIMES: RangeInclusive<u64> = 1..=12;

/// A lasting fault happens so many more times at the end of the faults, where no reset hides it.
const TIMES_AT_END: usize = 3;

/// The enabled faults of a run.
pub(super) struct Schedule {
    faults: Vec<Recurring>,
    duration: Duration,
}

struct Recurring {
    fault: NetworkFault,
    mean: Duration,
    /// `None` before faults start.
    next: Option<Instant>,
    /// The additional times at the end.
    at_end: Vec<Instant>,
    rng: SimRng,
}

impl Schedule {
    /// Draws the faults of a seed. A run without faults of the simulator has none of these either.
    pub(super) fn draw(config: &SimConfig) -> Self {
        let has_faults = config.faults.faults() != Faults::none();
        let enabled = ALL.into_iter().filter_map(|fault| {
            let mut rng = SimRng::stream(config.seed, &format!("network fault {fault:?}"));
            let mean = config.fault_duration / rng.log_uniform(TIMES) as u32;
            (has_faults && rng.below(3) == 0).then_some(Recurring {
                fault,
                mean,
                next: None,
                at_end: Vec::new(),
                rng,
            })
        });
        Schedule {
            faults: enabled.collect(),
            duration: config.fault_duration,
        }
    }

    /// Takes a fault that is due, with the random stream for its details. The first call starts the
    /// schedule.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(NetworkFault, &mut SimRng)> {
        for Recurring {
            fault,
            mean,
            next,
            at_end,
            rng,
        } in &mut self.faults
        {
            if next.is_none() && fault.is_lasting() {
                let end = now + self.duration.saturating_sub(Duration::from_millis(2));
                *at_end = vec![end; TIMES_AT_END];
            }
            if at_end.pop_if(|at| *at <= now).is_some() {
                return Some((*fault, rng));
            }
            let next = next.get_or_insert_with(|| now + rng.duration_with_mean(*mean));
            if *next <= now {
                *next = now + rng.duration_with_mean(*mean);
                return Some((*fault, rng));
            }
        }
        None
    }

    pub(super) fn next_time(&self) -> Option<Instant> {
        let faults = self.faults.iter();
        faults
            .flat_map(|it| it.next.iter().chain(&it.at_end))
            .copied()
            .min()
    }
}
