//! The kinds of run that `simulate` makes of its seeds.
//!
//! Many faults at once test the client's retries, but an application hardly advances under them.
//! So most of its runs are calm, apart from a few faults.

use std::time::Duration;

use super::fault_plan::aims::Aim;
use super::fault_plan::list::{EnabledFaults, Fault, Faults, Intensity, draw_intensity};
use crate::sim::config::SimConfig;
use crate::sim::rng::{ALWAYS, Ppm, SimRng};

/// The longest fault phase, unless a test sets another.
pub(crate) const FAULT_DURATION: Duration = Duration::from_secs(20);

/// The main faults of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Profile {
    /// Most kinds of fault at once, as in the built-in workloads.
    Dense,
    /// A few kinds, with calm stretches between their events.
    Sparse,
    Aimed(Aim),
}

/// Seeds take these in turn, so that 20 runs have all of them. Their number is prime, since a test
/// may also vary by the remainder of its seed.
const PROFILES: [Profile; 19] = [
    Profile::Aimed(Aim::PartitionAtCommit),
    Profile::Dense,
    Profile::Aimed(Aim::Pause),
    Profile::Aimed(Aim::PartitionAtWrite),
    Profile::Aimed(Aim::PartitionAtCall),
    Profile::Sparse,
    Profile::Aimed(Aim::LateWrite),
    Profile::Aimed(Aim::PartitionAtCommit),
    Profile::Dense,
    Profile::Aimed(Aim::Pause),
    Profile::Aimed(Aim::LongOutage),
    Profile::Aimed(Aim::PartitionAtWrite),
    Profile::Aimed(Aim::PartitionAtCall),
    Profile::Sparse,
    Profile::Aimed(Aim::LateWrite),
    Profile::Aimed(Aim::PartitionAtCommit),
    Profile::Dense,
    Profile::Aimed(Aim::Pause),
    Profile::Aimed(Aim::PartitionAtWrite),
];

/// The faults of a run that are not in its [`SimConfig`].
#[derive(Debug, Default)]
pub(crate) struct ApplicationPlan {
    pub(crate) aims: Vec<Aim>,
    /// The probability that a key of the application starts a region.
    pub(crate) split_probability: Ppm,
}

impl ApplicationPlan {
    /// Draws the plan of a run whose faults end within `duration`, and changes its `config`.
    pub(crate) fn draw(config: &mut SimConfig, allowed: Faults, duration: Duration) -> Self {
        let rng = &mut SimRng::stream(config.seed, "profile");
        let mut plan = ApplicationPlan::default();
        config.regions = 1;
        if allowed.contains(Fault::Split) {
            plan.split_probability = [0, ALWAYS / 3, ALWAYS, ALWAYS][rng.index(4)];
        }
        match profile_of(config.seed, allowed) {
            Profile::Dense => {
                let times = duration.as_secs().div_ceil(FAULT_DURATION.as_secs());
                config.slow_faults_down(times.max(1) as u32);
                config.fault_duration = config.fault_duration.min(duration);
                return plan;
            }
            Profile::Sparse => config.faults = draw_sparse(allowed, rng),
            Profile::Aimed(aim) => {
                config.faults = EnabledFaults::default();
                plan.aims.push(aim);
            }
        }
        config.fault_duration = duration;

        // These faults affect only some applications, so they are added to a share of all runs.
        let often = Intensity::Probability(rng.log_uniform(100_000..=400_000) as Ppm);
        let interval = Duration::from_millis(rng.log_uniform(500..=8_000));
        for (fault, one_run_in, intensity) in [
            (Fault::ClientCrash, 2, often),
            (Fault::DropFuture, 2, often),
            (Fault::Gc, 5, Intensity::MeanInterval(interval)),
            (
                Fault::KeyspaceDisabled,
                5,
                Intensity::MeanInterval(interval),
            ),
        ] {
            if rng.below(one_run_in) == 0 && allowed.contains(fault) {
                config.faults.set(fault, intensity);
            }
        }
        for (aim, one_run_in) in [(Aim::Conflict, 4), (Aim::LongPause, 3), (Aim::LateWrite, 6)] {
            if rng.below(one_run_in) == 0 && allowed.contains(aim.fault()) {
                plan.aims.push(aim);
            }
        }
        if rng.below(4) == 0 && allowed.contains(Fault::UndeterminedCommit) {
            config.faults.set(Fault::UndeterminedCommit, often);
        }
        plan
    }
}

/// The profile of a seed. A test that allows only some faults gets no runs without them.
fn profile_of(seed: u64, allowed: Faults) -> Profile {
    match PROFILES[(seed % PROFILES.len() as u64) as usize] {
        Profile::Aimed(aim) if !allowed.contains(aim.fault()) => Profile::Dense,
        profile => profile,
    }
}

fn draw_sparse(allowed: Faults, rng: &mut SimRng) -> EnabledFaults {
    // That fault has its own share of the runs. As a candidate here, it would change the other
    // faults of the seeds that tests have passed with.
    let allowed = Vec::from_iter(allowed.without(Fault::UndeterminedCommit).iter());
    let mut enabled = EnabledFaults::default();
    for _ in 0..rng.range(2..=8) {
        if let Some(&fault) = rng.choose(&allowed) {
            enabled.set(fault, draw_intensity(fault, rng));
        }
    }
    enabled.slow_down(rng.log_uniform(1..=4) as u32);
    enabled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_only_allowed_faults_and_ends_them_in_time() {
        let single = Fault::ALL.iter().map(|fault| Faults::none().with(*fault));
        for allowed in single.chain([Faults::none(), Faults::all()]) {
            for (seed, seconds) in (0..76).zip([0, 3, 20, 90].into_iter().cycle()) {
                let duration = Duration::from_secs(seconds);
                let mut config = SimConfig::of(seed, allowed);
                let plan = ApplicationPlan::draw(&mut config, allowed, duration);
                let aimed = plan.aims.iter().map(|aim| aim.fault());
                let split = (plan.split_probability > 0).then_some(Fault::Split);
                for fault in config.faults.faults().iter().chain(aimed).chain(split) {
                    assert!(allowed.contains(fault), "{fault} in seed {seed}");
                }
                assert!(config.fault_duration <= duration, "seed {seed}");
            }
        }
    }
}
