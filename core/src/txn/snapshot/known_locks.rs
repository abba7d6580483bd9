//! The transactions whose locks a read may bypass, and the bounds on their number.
//!
//! TiKV reports the lock of a transaction that a request does not list, and the read resolves it
//! again, with the same outcome. A snapshot can therefore drop a transaction at the cost of a
//! retry. A single read keeps all transactions that it has met. Otherwise a read that meets the
//! locks of many transactions would never end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::Timestamp;
use crate::txn::resolver::Resolved;

/// The maximum number of resolved transactions that a snapshot keeps for later reads.
const RECENT_MAX: usize = 64;

/// A transaction whose locks do not block a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bypass {
    /// Reads ignore its locks (`resolved_locks`).
    Ignore(Timestamp),
    /// Reads return the values of its locks (`committed_locks`).
    Access(Timestamp),
}

impl Bypass {
    pub(super) fn all_of(resolved: &Resolved) -> impl Iterator<Item = Bypass> {
        let ignore = resolved.ignore.iter().copied().map(Bypass::Ignore);
        ignore.chain(resolved.access.iter().copied().map(Bypass::Access))
    }
}

/// The transactions that all reads of a snapshot bypass.
#[derive(Default)]
pub(super) struct KnownLocks {
    own: Option<OwnTxn>,
    /// Oldest first.
    recent: VecDeque<Bypass>,
}

/// The pipelined transaction that reads.
struct OwnTxn {
    start_ts: Timestamp,
    /// Ends the bypass: from then on, the commit timestamp may be below the version of a read.
    is_committing: Arc<AtomicBool>,
}

impl KnownLocks {
    pub(super) fn set_own(&mut self, start_ts: Timestamp, is_committing: Arc<AtomicBool>) {
        self.own = Some(OwnTxn {
            start_ts,
            is_committing,
        });
    }

    pub(super) fn add(&mut self, txn: Bypass) {
        self.recent.retain(|other| *other != txn);
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(txn);
    }
}

/// The transactions that one read bypasses.
#[derive(Default)]
pub(super) struct ReadLocks {
    /// The transactions that the read has resolved.
    met: BTreeSet<Bypass>,
    /// The transactions that the snapshot had recorded at the last request.
    of_snapshot: Vec<Bypass>,
}

impl ReadLocks {
    /// Copies the snapshot's current transactions, for the next request.
    pub(super) fn update(&mut self, known: &KnownLocks) {
        self.of_snapshot.clear();
        if let Some(own) = &known.own
            && !own.is_committing.load(Ordering::SeqCst)
        {
            self.of_snapshot.push(Bypass::Ignore(own.start_ts));
        }
        if !known.recent.is_empty() {
            self.of_snapshot.extend(&known.recent);
        }
    }

    /// Adds a transaction. Returns whether it is new to this read.
    pub(super) fn add(&mut self, txn: Bypass) -> bool {
        let is_inserted = self.met.insert(txn);
        is_inserted && !self.of_snapshot.contains(&txn)
    }

    /// The `resolved_locks` and `committed_locks` of the next request, ascending.
    pub(super) fn lists(&self) -> (Vec<u64>, Vec<u64>) {
        let mut ignore = Vec::new();
        let mut access = Vec::new();
        if self.met.is_empty() && self.of_snapshot.is_empty() {
            return (ignore, access);
        }
        for txn in self
            .met
            .iter()
            .chain(&self.of_snapshot)
            .collect::<BTreeSet<_>>()
        {
            match txn {
                Bypass::Ignore(ts) => ignore.push(ts.as_u64()),
                Bypass::Access(ts) => access.push(ts.as_u64()),
            }
        }
        (ignore, access)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ignore(ts: u64) -> Bypass {
        Bypass::Ignore(ts.into())
    }

    #[test]
    fn a_request_bypasses_its_own_the_recent_and_the_resolved_transactions() {
        let mut known = KnownLocks::default();
        let mut read = ReadLocks::default();
        known.set_own(1.into(), Arc::default());
        for ts in 100..1_000 {
            known.add(ignore(ts));
            // A transaction that is met again counts as new.
            known.add(Bypass::Access(2.into()));
        }
        (10..200).for_each(|ts| assert!(read.add(ignore(ts))));
        read.update(&known);
        let expected = [1].into_iter().chain(10..200).chain(937..1_000);
        assert_eq!(read.lists(), (expected.collect(), vec![2]));
    }

    #[test]
    fn only_a_transaction_that_the_last_request_did_not_list_is_new() {
        let mut known = KnownLocks::default();
        let mut read = ReadLocks::default();
        known.add(ignore(1));
        read.update(&known);
        known.add(ignore(2));
        for (ts, is_new) in [(1, false), (2, true), (3, true), (3, false)] {
            assert_eq!(read.add(ignore(ts)), is_new, "{ts}");
        }
    }
}
