//! The errors that each call may return, and how often metrics count them. No I/O.
//!
//! The workloads make no wrong calls, and the servers send no wrong responses. So faults and other
//! transactions are the only causes of errors, unless a workload says otherwise with [`Given`].
//! `reasons` checks that the cause of an error has happened.

use std::ops::RangeInclusive;

use tikv_core::{Error, ErrorKind, Mode};

/// A call of a method of the client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Called {
    /// The name of the type, without its path and parameters.
    pub(super) receiver: &'static str,
    pub(super) name: &'static str,
    pub(super) given: Given,
}

/// The option or circumstance that changes the documented errors of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Given {
    #[default]
    Nothing,
    /// The transaction is optimistic.
    Optimistic,
    /// The transaction is pipelined.
    Pipelined,
    /// `LockKeys::shared`.
    SharedLocks,
    /// `Isolation::ReadCommittedCheck`.
    CheckedReads,
    /// The watch is that of `watch_gc_safe_points`.
    SafePointWatch,
    /// The watch is that of `watch_metadata`.
    MetadataWatch,
    /// A keyspace has keyspace-level GC.
    KeyspaceGc,
    /// The value exceeds `txn.max_entry_bytes`.
    OversizedValue,
    /// The request is for a kind of replica that the cluster does not have.
    MissingReplica,
    /// A clone of the transaction may end it, and the workload checks that it has.
    EndedTransaction,
    /// The call is wrong on purpose, and the workload compares its error.
    Mistake,
}

impl From<Mode> for Given {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Optimistic => Given::Optimistic,
            Mode::Pipelined => Given::Pipelined,
            _ => Given::Nothing,
        }
    }
}

impl Called {
    pub(super) fn new((receiver, name): (&'static str, &'static str), given: Given) -> Self {
        let path = receiver.split('<').next().unwrap_or(receiver);
        let receiver = path.rsplit("::").next().unwrap_or(path);
        Called {
            receiver,
            name,
            given,
        }
    }

    /// Whether the call may fail with this error. [`refusals`](super::refusals) decides about
    /// `Unsupported`.
    pub(super) fn may_fail_with(self, error: &Error) -> bool {
        match error {
            Error::TransactionEnded if self.given == Given::EndedTransaction => true,
            Error::TransactionEnded | Error::AssertionFailed(_) => self.given == Given::Mistake,
            Error::Unsupported(_)
            | Error::Panicked { .. }
            | Error::Protocol { .. }
            | Error::ClusterIdMismatch { .. } => false,
            _ => match error.kind() {
                ErrorKind::TooLarge if self.given == Given::OversizedValue => true,
                // The workload `feed` checks their causes.
                ErrorKind::InvalidArgument | ErrorKind::TooLarge => {
                    self.given == Given::Mistake || self.receiver == "ChangeFeed"
                }
                ErrorKind::Undetermined => self.may_be_undetermined(),
                ErrorKind::Conflict => self.may_conflict() || self.given == Given::CheckedReads,
                ErrorKind::Constraint => self.may_conflict(),
                _ => true,
            },
        }
    }

    /// The number of failures that metrics count during the call.
    pub(super) fn counted_failures(self, has_failed: bool) -> RangeInclusive<u64> {
        let own = u64::from(has_failed);
        match (self.receiver, self.name, self.given) {
            // These send no request.
            ("Transaction", _, Given::Optimistic) if WRITES.contains(&self.name) => 0..=0,
            ("Transaction", "lock_keys", Given::Optimistic | Given::Pipelined) => 0..=0,
            // A watch counts only when it begins.
            ("Watch" | "ChangeFeed", ..) | (_, "connect_on", _) | (.., Given::Mistake) => 0..=own,
            // The calls inside them count, too.
            ("RangeTask", ..) => own..=u64::MAX,
            _ if self.is_whole_transaction() => own..=u64::MAX,
            _ => own..=own,
        }
    }

    /// Whether the call commits a transaction.
    pub(super) fn commits(self) -> bool {
        (self.receiver, self.name) == ("Transaction", "commit") || self.is_whole_transaction()
    }

    /// Whether the call may return the error of an earlier flush or lock call of its transaction, or
    /// that of a read which an earlier step of its scan has begun.
    pub(super) fn reports_earlier_errors(self) -> bool {
        self.given == Given::Pipelined || matches!(self.receiver, "Scan" | "ScanForUpdate")
    }

    fn is_whole_transaction(self) -> bool {
        self.receiver == "TransactionClient"
            && (WRITES.contains(&self.name)
                || self.name.starts_with("transact")
                || self.name == "delete_range_in_batches"
                || self.name.ends_with("update"))
    }

    fn may_be_undetermined(self) -> bool {
        match (self.receiver, self.name) {
            ("Transaction", "commit") | (_, "send") | ("Request" | "Replies", _) => true,
            ("RawClient", name) => ["put", "delete", "swap"].iter().any(|it| name.contains(it)),
            _ => self.is_whole_transaction(),
        }
    }

    fn may_conflict(self) -> bool {
        match (self.receiver, self.name) {
            ("Transaction", "rollback" | "rollback_checked" | "wait_for_release") => false,
            // A pipelined transaction reports the error of a flush with its next call.
            ("Transaction", name) => !READS.contains(&name) || self.given == Given::Pipelined,
            ("LockKeys" | "ScanForUpdate", _) => true,
            _ => self.is_whole_transaction(),
        }
    }
}

const WRITES: [&str; 5] = ["put", "insert", "delete", "batch_put", "batch_delete"];
const READS: [&str; 5] = [
    "get",
    "key_exists",
    "batch_get",
    "get_with_commit_ts",
    "batch_get_with_commit_ts",
];

#[cfg(test)]
mod tests {
    use super::Given::{Mistake, Nothing, Optimistic, Pipelined};
    use super::*;

    #[test]
    fn a_call_may_return_only_the_errors_of_its_method_and_mode() {
        let exists = || Error::KeyExists { key: "k".into() };
        let invalid = || Error::invalid_argument("wrong");
        for (receiver, name, given, error, expected) in [
            ("a::Transaction", "commit", Nothing, exists(), true),
            ("&a::Transaction", "get", Nothing, exists(), false),
            ("Transaction", "get", Pipelined, exists(), true),
            ("TransactionClient", "insert", Nothing, exists(), true),
            ("RawClient", "put", Nothing, exists(), false),
            ("Snapshot", "get", Nothing, Error::Closed, true),
            ("Snapshot", "get", Nothing, invalid(), false),
            ("Snapshot", "get", Mistake, invalid(), true),
            ("Snapshot", "get", Mistake, Error::protocol("x"), false),
            ("Scan", "count", Nothing, Error::TransactionEnded, false),
        ] {
            let call = Called::new((receiver, name), given);
            assert_eq!(call.may_fail_with(&error), expected, "{call:?}: {error}");
        }
    }

    #[test]
    fn a_failure_counts_once_if_the_call_may_send() {
        for (receiver, name, given, has_failed, expected) in [
            ("Transaction", "insert", Nothing, true, 1..=1),
            ("Transaction", "insert", Optimistic, true, 0..=0),
            ("Transaction", "get", Optimistic, true, 1..=1),
            ("ScanForUpdate", "try_next", Nothing, false, 0..=0),
            ("TransactionClient", "transact", Nothing, true, 1..=u64::MAX),
        ] {
            let call = Called::new((receiver, name), given);
            assert_eq!(call.counted_failures(has_failed), expected, "{call:?}");
        }
    }
}
