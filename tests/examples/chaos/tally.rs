//! The counts that show what a run has tested.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tikv_mock::history::Outcome;
use tikv_mock::real_driver::real_cluster::Recording;

/// The numbers of calls and faults, by kind.
#[derive(Default)]
pub(crate) struct Tally(BTreeMap<&'static str, usize>);

/// A tally for several threads.
#[derive(Clone, Default)]
pub(crate) struct SharedTally(Arc<Mutex<Tally>>);

impl SharedTally {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Tally> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tally {
    pub(crate) fn add(&mut self, kind: &'static str, count: usize) {
        if count > 0 {
            *self.0.entry(kind).or_default() += count;
        }
    }

    pub(crate) fn has(&self, kind: &str) -> bool {
        self.0.contains_key(kind)
    }

    pub(crate) fn add_all(&mut self, other: &Tally) {
        other
            .0
            .iter()
            .for_each(|(kind, count)| self.add(kind, *count));
    }

    pub(crate) fn add_calls(&mut self, recording: &Recording) {
        for txn in &recording.history.transactions {
            let kind = match txn.outcome {
                Outcome::Committed(ts) if ts.is_zero() => continue,
                Outcome::Committed(_) if txn.async_commit => "commits (async or one-phase)",
                Outcome::Committed(_) => "commits (two-phase)",
                Outcome::Unknown => "commits (unknown)",
                Outcome::Open | Outcome::Failed(_) => continue,
            };
            self.add(kind, 1);
        }
        let calls = recording.registers.values().map(Vec::len);
        self.add("calls on single keys", calls.sum());
        self.add("changes in the feed", recording.changes);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|(kind, count)| format!("{count} {kind}"));
        f.write_str(&Vec::from_iter(parts).join(", "))
    }
}
