//! The times and parameters of fault events.
//!
//! Each fault draws from a random stream of its own, named after it: one that is added or forbidden
//! leaves the others as they are. The events of each fault are numbered, so a failing run can be
//! repeated with some of them only, and in the end with the few that it takes to fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use tikv_core::driver::Instant;

use crate::sim::fault_plan::list::{EnabledFaults, Fault, kebab_case};
use crate::sim::rng::{Ppm, SimRng};

/// The n-th event of one fault in a run, from 0, suppressed ones included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FaultEvent {
    /// The fault.
    pub fault: Fault,
    /// The number of earlier events of this fault.
    pub number: u64,
}

impl FaultEvent {
    /// Parses `FAULT:NUMBER,..`, or `none`.
    ///
    /// # Errors
    ///
    /// A description of the syntax error.
    pub fn parse_list(text: &str) -> Result<BTreeSet<Self>, String> {
        match text {
            "none" => Ok(BTreeSet::new()),
            events => events.split(',').map(str::parse).collect(),
        }
    }

    /// Formats events for [`parse_list`](Self::parse_list).
    pub fn format_list(events: &BTreeSet<Self>) -> String {
        let names: Vec<String> = events.iter().map(Self::to_string).collect();
        match names.as_slice() {
            [] => "none".to_owned(),
            names => names.join(","),
        }
    }
}

impl fmt::Display for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", kebab_case(self.fault), self.number)
    }
}

impl FromStr for FaultEvent {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not FAULT:NUMBER");
        let (name, number) = text.split_once(':').ok_or_else(wrong)?;
        let fault = Fault::ALL.iter().find(|fault| kebab_case(**fault) == name);
        Ok(FaultEvent {
            fault: *fault.ok_or_else(wrong)?,
            number: number.parse().map_err(|_| wrong())?,
        })
    }
}

/// The fault events of one run.
pub(crate) struct FaultEvents {
    /// The stream and the probability of each fault, in the order of [`Fault::ALL`].
    faults: Vec<(SimRng, Ppm)>,
    /// Whether faults may happen now.
    active: bool,
    /// Suppress all other events.
    only: Option<BTreeSet<FaultEvent>>,
    counts: BTreeMap<Fault, u64>,
    happened: Vec<(Instant, FaultEvent)>,
    /// The effects of the events, for the reports of `simulate`.
    pub(crate) descriptions: BTreeMap<FaultEvent, String>,
}

impl FaultEvents {
    pub(crate) fn new(
        seed: u64,
        enabled: &EnabledFaults,
        only: Option<BTreeSet<FaultEvent>>,
    ) -> Self {
        let fault = |&fault: &Fault| {
            let rng = SimRng::stream(seed, fault.name());
            (rng, enabled.probability(fault))
        };
        FaultEvents {
            faults: Fault::ALL.iter().map(fault).collect(),
            active: false,
            only,
            counts: BTreeMap::new(),
            happened: Vec::new(),
            descriptions: BTreeMap::new(),
        }
    }

    pub(crate) fn set_active(&mut self, active: bool) {
        self.active = active;
    }

    /// The random stream of a fault.
    pub(crate) fn rng(&mut self, fault: Fault) -> &mut SimRng {
        &mut self.faults[fault as usize].0
    }

    /// Draws whether a fault hits a message, a request or a call. If it does, returns its details.
    pub(crate) fn draw<T>(
        &mut self,
        at: Instant,
        fault: Fault,
        details: impl FnOnce(&mut SimRng) -> T,
    ) -> Option<T> {
        let (rng, probability) = &mut self.faults[fault as usize];
        if !self.active || !rng.with_probability(*probability) {
            return None;
        }
        let details = details(rng);
        self.record(at, fault).then_some(details)
    }

    /// As [`draw`](Self::draw), for a fault without details.
    pub(crate) fn hits(&mut self, at: Instant, fault: Fault) -> bool {
        self.draw(at, fault, |_| ()).is_some()
    }

    /// Counts an event. Returns whether it happens: it may be suppressed.
    pub(crate) fn record(&mut self, at: Instant, fault: Fault) -> bool {
        let count = self.counts.entry(fault).or_default();
        let event = FaultEvent {
            fault,
            number: *count,
        };
        *count += 1;
        let happens = self.only.as_ref().is_none_or(|only| only.contains(&event));
        if happens {
            self.happened.push((at, event));
        }
        happens
    }

    /// Whether any further event of a fault may happen.
    pub(crate) fn has_more(&self, fault: Fault) -> bool {
        let number = self.counts.get(&fault).copied().unwrap_or(0);
        self.only.as_ref().is_none_or(|only| {
            let next = only.range(FaultEvent { fault, number }..).next();
            next.is_some_and(|event| event.fault == fault)
        })
    }

    /// The events that happened, and when.
    pub(crate) fn happened(&self) -> &[(Instant, FaultEvent)] {
        &self.happened
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Faults;

    fn events(allowed: Faults, only: Option<&str>) -> FaultEvents {
        let only = only.map(|only| FaultEvent::parse_list(only).unwrap());
        let mut events = FaultEvents::new(1, &EnabledFaults::draw(allowed, 1), only);
        events.set_active(true);
        events
    }

    #[test]
    fn suppressed_events_are_counted() {
        let only = "link-partition:1,link-partition:3,split:0";
        let mut events = events(Faults::all(), Some(only));
        let partitions = [0; 4].map(|_| events.record(Instant::ZERO, Fault::LinkPartition));
        assert_eq!(partitions, [false, true, false, true]);
        let splits = [0; 2].map(|_| events.record(Instant::ZERO, Fault::Split));
        assert_eq!(splits, [true, false]);
        let happened = events.happened().iter().map(|(_, event)| *event).collect();
        assert_eq!(FaultEvent::format_list(&happened), only);
    }

    #[test]
    fn a_fault_does_not_shift_the_draws_of_another() {
        let draws = |mut events: FaultEvents| {
            let times = 0..1_000;
            let hits = times.map(|_| {
                events.hits(Instant::ZERO, Fault::Duplicate);
                events.draw(Instant::ZERO, Fault::Delay, SimRng::next_u64)
            });
            hits.collect::<Vec<_>>()
        };
        let seed_draws_both = draws(events(Faults::all(), None));
        assert!(seed_draws_both.iter().any(Option::is_some));
        let without = Faults::all().without(Fault::Duplicate);
        assert_eq!(draws(events(without, None)), seed_draws_both);
    }

    #[test]
    fn no_fault_is_injected_while_faults_are_inactive() {
        let mut events = events(Faults::all(), None);
        events.set_active(false);
        assert!((0..1_000).all(|_| !events.hits(Instant::ZERO, Fault::Delay)));
    }

    #[test]
    fn rejects_malformed_fault_event() {
        for wrong in [
            "", "split", "split:", "split:x", "splat:1", ":1", "split:1,",
        ] {
            assert!(FaultEvent::parse_list(wrong).is_err(), "{wrong:?}");
        }
    }
}
