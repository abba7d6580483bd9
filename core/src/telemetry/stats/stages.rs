//! The statistics of lock calls, and of the stages of commits.

use std::collections::BTreeMap;

use super::{ReportValue, ServerStats, SlowestRequest, Tally, merge_tallies};
use crate::base::BackoffKind;

/// The requests and waits of one stage of transactions: locking, prewriting, or committing the
/// primary key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StageStats {
    /// The requests of the stage, retries included. Those that resolve locks are not included.
    pub requests: Tally,
    /// The number of regions into which the keys were grouped. Keys whose region has changed are
    /// grouped and counted again. Zero for commits of primary keys.
    pub regions: u64,
    /// Backoffs, by kind.
    pub backoffs: BTreeMap<BackoffKind, Tally>,
    /// Locks of other transactions, and the time spent resolving them.
    pub resolved_locks: Tally,
    /// The slowest request.
    pub slowest: Option<SlowestRequest>,
    /// The execution details that TiKV reported for the slowest request.
    pub slowest_server: ServerStats,
}

impl StageStats {
    /// Keeps a request if it is the slowest. In a tie, the first one stays.
    pub(crate) fn note_request(&mut self, request: SlowestRequest, server: ServerStats) {
        if self
            .slowest
            .is_none_or(|slowest| request.time > slowest.time)
        {
            self.slowest = Some(request);
            self.slowest_server = server;
        }
    }

    pub(super) fn add(&mut self, other: &StageStats) {
        self.requests.merge(other.requests);
        self.regions += other.regions;
        merge_tallies(&mut self.backoffs, &other.backoffs);
        self.resolved_locks.merge(other.resolved_locks);
        if let Some(slowest) = other.slowest {
            self.note_request(slowest, other.slowest_server);
        }
    }

    /// The count and time of the backoffs of all kinds.
    pub fn backoff(&self) -> Tally {
        let mut sum = Tally::default();
        for tally in self.backoffs.values() {
            sum.merge(*tally);
        }
        sum
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [
            ("region_num", self.regions.into()),
            ("backoff", self.backoff().time.into()),
            ("resolve_lock", self.resolved_locks.time.into()),
        ]
        .into_iter()
    }
}

/// The statistics of the lock calls of pessimistic transactions (client-go:
/// `util.LockKeysDetails`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockStats {
    /// The calls that had keys to lock, also those that failed.
    pub calls: Tally,
    /// The keys of the lock calls, except keys that the transaction had locked already.
    pub keys: u64,
    /// The keys that statements with [fair locking](crate::FairLocking) have locked by a request.
    pub fair_new: u64,
    /// The keys whose lock a statement with fair locking has taken over from its previous attempt.
    pub fair_derived: u64,
    /// The keys of `fair_new` that were locked despite a newer commit.
    pub with_conflict: u64,
    /// The [retries](crate::FairLocking::retry) of statements with fair locking.
    pub retries: u64,
    /// The requests and waits of the calls.
    pub stage: StageStats,
}

impl LockStats {
    pub(super) fn add(&mut self, other: &LockStats) {
        self.calls.merge(other.calls);
        self.keys += other.keys;
        self.fair_new += other.fair_new;
        self.fair_derived += other.fair_derived;
        self.with_conflict += other.with_conflict;
        self.retries += other.retries;
        self.stage.add(&other.stage);
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        let own = [
            ("time", self.calls.time.into()),
            ("keys", self.keys.into()),
            ("fair_new", self.fair_new.into()),
            ("fair_derived", self.fair_derived.into()),
            ("locked_with_conflict", self.with_conflict.into()),
            ("retry_count", self.retries.into()),
        ];
        own.into_iter().chain(self.stage.entries())
    }
}
