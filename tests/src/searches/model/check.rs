//! Compares the client with the reference, and reports the first difference.
//!
//! The documentation allows alternatives whose effect is visible only later, such as whether a
//! dropped call has marked its key. So the checker keeps every state of the reference that matches
//! the results so far.

use std::fmt::{Debug, Write as _};

use super::calls::{Event, Outcome, Records, Settled, Setup};
use super::choices::Choices;
use super::reference::Model;

/// A case that has failed.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The kinds of the difference and of the last call, which identify the fault.
    pub(crate) subject: String,
    pub(crate) report: String,
}

pub(crate) struct Checker<'a> {
    states: Vec<Model<'a>>,
    events: Vec<Event>,
    /// Whether background work had settled before each event.
    is_settled: Vec<bool>,
    has_locks: bool,
    difference: Option<String>,
}

impl<'a> Checker<'a> {
    pub(crate) fn new(setup: &'a Setup) -> Self {
        Checker {
            states: vec![Model::new(setup)],
            events: Vec::new(),
            is_settled: Vec::new(),
            has_locks: false,
            difference: None,
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.difference.is_some()
    }

    /// Whether the cluster had locks at the last check.
    pub(crate) fn has_locks(&self) -> bool {
        self.has_locks
    }

    /// Checks a sequence of calls with no wait between them, and the state after the last call.
    pub(crate) fn check(&mut self, events: Vec<Event>, found: &Settled, records: &Records) {
        self.has_locks = !found.locks.is_empty();
        for (index, event) in events.into_iter().enumerate() {
            if self.has_failed() {
                return;
            }
            self.difference = self.check_call(&event, records).err();
            self.events.push(event);
            self.is_settled.push(index == 0);
        }
        if !self.has_failed() {
            self.difference = self.check_settled(found).err();
        }
    }

    fn check_call(&mut self, event: &Event, records: &Records) -> Result<(), String> {
        let (mut agreeing, mut allowed) = (Vec::new(), Vec::<Outcome>::new());
        for state in &self.states {
            Choices::explore(event, records, |choices| {
                let mut next = state.clone();
                match next.apply(choices, event.slot, &event.call) {
                    outcome if outcome == event.outcome => add(&mut agreeing, next),
                    outcome => add(&mut allowed, outcome),
                }
            });
        }
        self.states = agreeing;
        match self.states.is_empty() {
            true => Err(difference(
                "the result of the last call",
                &event.outcome,
                &allowed,
            )),
            false => Ok(()),
        }
    }

    fn check_settled(&mut self, found: &Settled) -> Result<(), String> {
        let settle = |mut state: Model<'a>| (state.settle(found), state);
        let mut all: Vec<_> = self.states.drain(..).map(settle).collect();
        keep(&mut all, "the data", found, |it| &it.data)?;
        keep(&mut all, "the locks", found, |it| &it.locks)?;
        keep(&mut all, "the count of calls", found, |it| &it.counts)?;
        for (_, state) in all {
            add(&mut self.states, state);
        }
        Ok(())
    }

    /// Returns the events, or the failure of the case. `failure` is a failure of the simulation
    /// itself, such as a panic.
    pub(crate) fn finish(self, failure: Option<String>) -> Result<Vec<Event>, Failure> {
        let Some(difference) = self.difference.or(failure) else {
            return Ok(self.events);
        };
        let mut report = String::new();
        for (event, is_settled) in self.events.iter().zip(self.is_settled) {
            let Event {
                slot,
                call,
                ts,
                outcome,
                message,
            } = event;
            let mark = if is_settled { ' ' } else { '+' };
            let at = if *ts == 0 {
                String::new()
            } else {
                format!(" at {ts}")
            };
            _ = writeln!(
                report,
                "{mark} slot {slot}: {call:?}{at} -> {outcome:?} {message:.200}"
            );
        }
        let heading = difference.lines().next().unwrap_or_default();
        let last = self.events.last().map(Event::summary).unwrap_or_default();
        Err(Failure {
            subject: format!("{heading} {last:?}"),
            report: short_timestamps(&(report + &difference)),
        })
    }
}

fn add<T: PartialEq>(distinct: &mut Vec<T>, item: T) {
    if !distinct.contains(&item) {
        distinct.push(item);
    }
}

/// Keeps the states in which the compared part equals `found`.
fn keep<T: Debug + PartialEq>(
    all: &mut Vec<(Settled, Model<'_>)>,
    name: &str,
    found: &Settled,
    part: fn(&Settled) -> &T,
) -> Result<(), String> {
    if all.iter().all(|it| part(&it.0) != part(found)) {
        let mut allowed = Vec::new();
        all.iter().for_each(|it| add(&mut allowed, part(&it.0)));
        return Err(difference(name, part(found), &allowed));
    }
    all.retain(|it| part(&it.0) == part(found));
    Ok(())
}

fn difference(name: &str, found: &impl Debug, allowed: &[impl Debug]) -> String {
    let allowed = allowed
        .iter()
        .take(8)
        .map(|it| format!("\n  allowed {it:?}"));
    format!(
        "difference in {name}:\n  found   {found:?}{}",
        allowed.collect::<String>()
    )
}

/// Replaces each timestamp by its rank among those in the text: `t1`, `t2` and so on.
pub(crate) fn short_timestamps(text: &str) -> String {
    let numbers = text.split(|letter: char| !letter.is_ascii_digit());
    let mut all: Vec<&str> = numbers.filter(|number| number.len() == 18).collect();
    all.sort_unstable();
    all.dedup();
    let replace = |text: String, (rank, ts)| text.replace(ts, &format!("t{}", rank + 1));
    all.into_iter().enumerate().fold(text.to_owned(), replace)
}
