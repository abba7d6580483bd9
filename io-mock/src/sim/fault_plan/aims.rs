//! Faults that are aimed at the steps of an application, and the choice of the steps that they hit.
//!
//! Most bugs need one fault in one short step, such as the response to a commit. A fault at a
//! random time rarely hits that step.

use std::collections::BTreeMap;

use super::list::{Fault, Faults};
use crate::sim::rng::{Ppm, SimRng};

/// A step of an application at which a fault can begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Moment {
    /// A call begins.
    Call,
    /// A read or a lock request is about to be sent.
    Read,
    /// A write is about to be sent.
    Write,
    /// A store has applied a write that commits, and is about to respond.
    Committed,
    /// A call that has written returns its success.
    Confirmed,
    /// A process is about to continue after an await.
    Await,
}

/// An aimed fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Aim {
    /// The client can't reach the cluster, so that a call fails without an effect.
    PartitionAtCall,
    /// A write is lost, and so are its retries.
    PartitionAtWrite,
    /// The response that confirms a commit is lost, and so are the retries.
    PartitionAtCommit,
    /// No client reaches the cluster until the faults end.
    LongOutage,
    /// A write arrives late, perhaps after its call has failed.
    LateWrite,
    /// Another transaction commits a key first.
    Conflict,
    /// A client is paused, with its process if it has one.
    Pause,
    /// The same until the faults end, after a write that may have taken a lease or a job.
    LongPause,
    /// A process crashes.
    Crash,
}

impl Aim {
    /// The fault that must be allowed, and as whose events the hits are numbered.
    pub(crate) fn fault(self) -> Fault {
        match self {
            Aim::PartitionAtCall
            | Aim::PartitionAtWrite
            | Aim::PartitionAtCommit
            | Aim::LongOutage => Fault::LinkPartition,
            Aim::LateWrite => Fault::Delay,
            Aim::Conflict => Fault::CompetingTxns,
            Aim::Pause | Aim::LongPause => Fault::ClientPause,
            Aim::Crash => Fault::ClientCrash,
        }
    }

    fn applies_at(self, moment: Moment, is_process: bool) -> bool {
        match self {
            Aim::PartitionAtCall => matches!(moment, Moment::Call | Moment::Read),
            Aim::PartitionAtWrite | Aim::LateWrite | Aim::Conflict => moment == Moment::Write,
            Aim::PartitionAtCommit => moment == Moment::Committed,
            Aim::LongPause => moment == Moment::Confirmed,
            Aim::LongOutage | Aim::Pause => true,
            // A call may return without waiting, and a process ends only at an await.
            Aim::Crash => is_process && !matches!(moment, Moment::Call | Moment::Confirmed),
        }
    }

    /// The range of the probability with which it hits the first step of a class. It is lower for
    /// the faults that apply at more moments.
    fn probabilities(self) -> std::ops::RangeInclusive<u64> {
        match self {
            Aim::LongPause => 300_000..=600_000,
            Aim::PartitionAtWrite | Aim::PartitionAtCommit | Aim::LateWrite | Aim::Conflict => {
                150_000..=600_000
            }
            Aim::PartitionAtCall => 75_000..=300_000,
            Aim::LongOutage | Aim::Pause | Aim::Crash => 40_000..=160_000,
        }
    }
}

/// Steps that are alike: their moment, and the start of the name of their call or their key.
type StepClass = (Moment, Vec<u8>);

/// The aimed faults of one run.
pub(crate) struct Aims {
    seed: u64,
    enabled: Vec<(Aim, Ppm)>,
    /// The number of steps of each class so far.
    steps: BTreeMap<StepClass, u32>,
}

impl Aims {
    /// Enables `aims`, and crashes if they are among the run's `faults`.
    pub(crate) fn new(seed: u64, faults: Faults, aims: &[Aim]) -> Self {
        let crash = faults.contains(Fault::ClientCrash).then_some(Aim::Crash);
        let with_probability = |aim: Aim| {
            let mut rng = SimRng::stream(seed, &format!("intensity of {aim:?}"));
            (aim, rng.log_uniform(aim.probabilities()) as Ppm)
        };
        let enabled = aims.iter().copied().chain(crash);
        Aims {
            seed,
            enabled: enabled.map(with_probability).collect(),
            steps: BTreeMap::new(),
        }
    }

    /// Draws whether a fault hits a step, whose `subject` is its key or the name of its call.
    /// Returns the fault, and the random stream for its details.
    ///
    /// The probability falls with the square root of the number of such steps. So a rare write is
    /// as likely to be hit beside a loop that polls as without one.
    pub(crate) fn draw(
        &mut self,
        moment: Moment,
        subject: &[u8],
        is_process: bool,
    ) -> Option<(Aim, SimRng)> {
        let applies = |(aim, _): &&(Aim, Ppm)| aim.applies_at(moment, is_process);
        let mut candidates = self.enabled.iter().filter(applies).peekable();
        candidates.peek()?;
        let class = class_of(subject);
        let count = self.steps.entry((moment, class.to_vec())).or_default();
        *count += 1;
        // A stream for each step, so that a run without an earlier fault hits the same later steps.
        let name = format!("{moment:?} {} {count}", class.escape_ascii());
        let mut rng = SimRng::stream(self.seed, &name);
        let (aim, _) = candidates.find(|(_, first)| rng.with_probability(first / count.isqrt()))?;
        Some((*aim, rng))
    }
}

/// The start of a key, up to its first digit: `order/7` and `order/8` are alike.
fn class_of(subject: &[u8]) -> &[u8] {
    const BYTES_MAX: usize = 12;
    let start = subject.iter().take(BYTES_MAX);
    &subject[..start.take_while(|byte| !byte.is_ascii_digit()).count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_differ_in_a_number_are_alike() {
        for (key, class) in [
            ("order/7/line", "order/"),
            ("7", ""),
            ("customers/annabelle", "customers/an"),
        ] {
            assert_eq!(class_of(key.as_bytes()), class.as_bytes());
        }
    }

    #[test]
    fn frequent_steps_do_not_change_the_hits_of_a_rare_one() {
        let seeds_that_hit = |heartbeats: u32| {
            let hits = |seed: &u64| {
                let mut aims = Aims::new(*seed, Faults::none(), &[Aim::LateWrite]);
                for _ in 0..heartbeats {
                    aims.draw(Moment::Write, b"heartbeat", false);
                }
                aims.draw(Moment::Write, b"order/1", false).is_some()
            };
            (0..40).filter(hits).collect::<Vec<_>>()
        };
        assert!(!seeds_that_hit(0).is_empty());
        assert_eq!(seeds_that_hit(100), seeds_that_hit(0));
    }

    #[test]
    fn only_a_process_crashes() {
        for is_process in [false, true] {
            let mut aims = Aims::new(1, Faults::all(), &[]);
            let crashes = (0..10_000).any(|_| aims.draw(Moment::Write, b"k", is_process).is_some());
            assert_eq!(crashes, is_process);
        }
    }
}
