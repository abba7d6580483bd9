//! The replicas at which requests have failed.

use std::collections::BTreeMap;
use std::fmt;

/// The number of failures that are listed one by one.
const LISTED_MAX: usize = 5;
/// The number of pairs of peer and error that are counted, since a `Stats` may live for long.
const COUNTED_MAX: usize = 64;

/// The failed attempts of requests to regions (client-go: `ReplicaAccessStats`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaFailures {
    /// The first five failed attempts, in order.
    pub first: Vec<FailedAttempt>,
    /// The number of later failed attempts by peer and error, for at most 64 such pairs.
    pub later: BTreeMap<(u64, &'static str), u64>,
}

/// An attempt that ended with a region error or a transport error (client-go: `ReplicaAccessInfo`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// The id of the replica.
    pub peer: u64,
    /// Its store.
    pub store: u64,
    /// Whether it was a replica read.
    pub is_replica_read: bool,
    /// Whether it was a stale read.
    pub is_stale_read: bool,
    /// The name of the error, such as `not_leader`.
    pub error: &'static str,
}

impl ReplicaFailures {
    pub(crate) fn add(&mut self, attempt: FailedAttempt) {
        if self.first.len() < LISTED_MAX {
            self.first.push(attempt);
        } else {
            self.count_later(attempt.peer, attempt.error, 1);
        }
    }

    /// Counts failures that are not listed one by one. A new pair is dropped at the limit.
    fn count_later(&mut self, peer: u64, error: &'static str, count: u64) {
        let pair = (peer, error);
        if self.later.len() < COUNTED_MAX || self.later.contains_key(&pair) {
            *self.later.entry(pair).or_default() += count;
        }
    }

    pub(super) fn merge(&mut self, other: &ReplicaFailures) {
        for attempt in &other.first {
            self.add(*attempt);
        }
        for (&(peer, error), &count) in &other.later {
            self.count_later(peer, error, count);
        }
    }
}

/// Prints `{stale_read, peer:1, store:2, err:data_is_not_ready}, ..`, then the later counts.
impl fmt::Display for ReplicaFailures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, attempt) in self.first.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            let kind = if attempt.is_stale_read {
                "stale_read, "
            } else if attempt.is_replica_read {
                "replica_read, "
            } else {
                ""
            };
            let FailedAttempt {
                peer, store, error, ..
            } = attempt;
            write!(
                f,
                "{comma}{{{kind}peer:{peer}, store:{store}, err:{error}}}"
            )?;
        }
        for ((peer, error), count) in &self.later {
            write!(f, ", {{peer:{peer}, {error}:{count}}}")?;
        }
        Ok(())
    }
}
