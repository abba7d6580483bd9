//! The reasons for errors. `errors` decides which kinds a method may return; here each error is
//! compared with what has happened in the cluster. The comments quote the documentation of `Error`.

use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::error::{ConflictReason, WriteConflict};
use tikv_core::{Error, ErrorKind, Key, Timestamp};

use super::errors::{Called, Given};
use crate::sim::Sim;

/// A call that has just failed.
pub(super) struct FailedCall<'a> {
    pub(super) sim: &'a Sim,
    pub(super) called: Called,
    pub(super) began: Instant,
    /// The timeout of its client, if the workload has named it.
    pub(super) timeout: Option<Duration>,
    pub(super) retry_timeout: Option<Duration>,
    pub(super) has_retries: bool,
}

impl FailedCall<'_> {
    /// The rule that an error violates if it has no reason.
    pub(super) fn violated_rule(&self, error: &Error) -> Option<&'static str> {
        if !self.sim.knows_reasons() {
            return None;
        }
        let (has_reason, rule) = match error {
            Error::WriteConflict(conflict) => (self.is_true(conflict), "conflict without a cause"),
            // "Another transaction held a lock on a key for longer than the call could wait."
            Error::Locked(lock) => {
                let reported_at = self.sim.last_report_of_lock(&lock.key, lock.held_by);
                let since = if self.called.reports_earlier_errors() {
                    Instant::ZERO
                } else {
                    self.began
                };
                (reported_at >= Some(since), "locked without a cause")
            }
            // "The caller's deadline passed."
            Error::DeadlineExceeded(_) => (!self.is_early(), "call timed out early"),
            // These name a limit of the client, which the workloads that set it check.
            Error::TooManyRequests { .. } | Error::Throttled { .. } | Error::CommitTsLag { .. } => {
                return None;
            }
            Error::NoReplica { .. } if self.called.given == Given::MissingReplica => return None,
            // Without retries, a call gives up at its first error, which its timeout can cause.
            Error::Unavailable(_) if !self.has_retries => return None,
            // "A region, a store or PD could not serve the call within its backoff budget."
            _ if error.kind() == ErrorKind::Unavailable => {
                (!self.sim.is_fault_free(), "unavailable without a cause")
            }
            _ => return None,
        };
        (!has_reason).then_some(rule)
    }

    /// "Another transaction committed a write to a key after this one began, or a newer transaction
    /// holds a lock on the key."
    fn is_true(&self, conflict: &WriteConflict) -> bool {
        let key = &conflict.key;
        match conflict.reason {
            // The workload `serializable` compares these with the reads.
            ConflictReason::ReadChanged => true,
            // "The transaction has been rolled back, by itself or by another transaction."
            ConflictReason::SelfRolledBack => {
                self.has_record(key, |commit_ts| commit_ts >= conflict.start_ts.as_u64())
            }
            _ if conflict.conflict_commit_ts.is_zero() => {
                let holder = conflict.conflict_start_ts;
                holder != conflict.start_ts && self.sim.last_report_of_lock(key, holder).is_some()
            }
            _ => {
                let named = conflict.conflict_commit_ts;
                named >= conflict.start_ts
                    && (self.has_record(key, |it| it == named.as_u64())
                        || self.is_still_locked(key, conflict.conflict_start_ts))
            }
        }
    }

    /// Whether a key has got a write record, of any kind, at a matching commit timestamp. A
    /// one-phase commit can be acknowledged before its records are applied.
    fn has_record(&self, key: &Key, matches: impl Fn(u64) -> bool) -> bool {
        self.sim.with_cluster(|cluster, _| {
            let applied = cluster.applied_writes().iter().rev();
            let applied = applied.map(|write| (&write.key, write.commit_ts));
            let mut records = cluster.pending_records().chain(applied);
            records.any(|(stored, commit_ts)| matches(commit_ts) && stored.decode().ends_with(key))
        })
    }

    /// Local latches know of a commit before its locks have been replaced by records.
    fn is_still_locked(&self, key: &Key, holder: Timestamp) -> bool {
        let mut locks = self.sim.held_locks().into_iter();
        locks.any(|(stored, start_ts)| start_ts == holder && stored.ends_with(key))
    }

    /// The calls of a transaction or a scan can have an earlier deadline than their client gives.
    fn is_early(&self) -> bool {
        let took = self.sim.now().since(self.began);
        matches!(self.called.receiver, "TransactionClient" | "RawClient")
            && self.timeout.is_some_and(|timeout| took < timeout)
            // "At the limit, a call fails [...] with `DeadlineExceeded` if it was waiting."
            && self.retry_timeout.is_none_or(|limit| took < limit)
    }
}
