//! Classifies the key errors that TiKV returns.
//!
//! A server may fill several fields of one `KeyError` (a conflict comes with a text, too); the
//! first field that is checked here takes precedence. (client-go: `ExtractKeyErr`)

use tikv_proto::kvrpcpb::{self, write_conflict::Reason};

use super::lock::{TxnLock, locked};
use crate::base::error::refusal::{Refusal, locks_lost, rejection, summary};
use crate::base::{
    AssertionFailed, ConflictReason, Deadlock, Error, Key, Result, Timestamp, WaitFor,
    WriteConflict, codec,
};

/// The size of the timestamp at the end of an MVCC key.
const TIMESTAMP_BYTES: usize = 8;
/// The size of a group in an encoded key: eight bytes and a marker.
const ENCODED_GROUP_BYTES: usize = 9;

/// One key's failure.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum KeyFailure {
    /// Another transaction holds a lock, or several share one.
    Locked(Vec<TxnLock>),
    /// A key exists although it must not.
    AlreadyExists(Key),
    /// A commit must take a higher timestamp.
    CommitTsExpired {
        key: Key,
        attempted: Timestamp,
        min_commit_ts: Timestamp,
    },
    /// The lock on the checked key names another key as its primary.
    PrimaryMismatch {
        /// Whether the lock is shared. If so, TiKV has not checked whether it belongs to this
        /// transaction.
        is_shared: bool,
    },
    /// A transaction was not found, and the request did not allow a rollback record.
    TxnNotFound,
    /// An error after which the request is not sent again. The application may still be able to
    /// retry in a new transaction, as after a write conflict.
    Fatal(Error),
}

impl From<kvrpcpb::KeyError> for KeyFailure {
    fn from(error: kvrpcpb::KeyError) -> Self {
        if let Some(info) = error.locked {
            return KeyFailure::Locked(TxnLock::expand(*info));
        }
        if let Some(exists) = error.already_exist {
            return KeyFailure::AlreadyExists(exists.key.into());
        }
        if let Some(expired) = error.commit_ts_expired {
            return KeyFailure::CommitTsExpired {
                key: expired.key.into(),
                attempted: expired.attempted_commit_ts.into(),
                min_commit_ts: expired.min_commit_ts.into(),
            };
        }
        if let Some(mismatch) = error.primary_mismatch {
            let lock = mismatch.lock_info.unwrap_or_default();
            let is_shared = lock.lock_type() == kvrpcpb::Op::SharedLock;
            return KeyFailure::PrimaryMismatch { is_shared };
        }
        if error.txn_not_found.is_some() {
            return KeyFailure::TxnNotFound;
        }
        KeyFailure::Fatal(fatal(error))
    }
}

impl KeyFailure {
    /// The failure as an error, for callers that cannot handle it.
    pub(crate) fn into_error(self) -> Error {
        match self {
            KeyFailure::Fatal(error) => error,
            KeyFailure::AlreadyExists(key) => Error::KeyExists { key },
            KeyFailure::Locked(locks) => Error::protocol(format!(
                "unexpected lock in a response: {:?}",
                locks.first().map(|lock| &lock.key)
            )),
            KeyFailure::CommitTsExpired {
                key,
                attempted,
                min_commit_ts,
            } => Error::protocol(format!(
                "key {key} must be committed above {min_commit_ts}, not at {attempted}"
            )),
            KeyFailure::PrimaryMismatch { .. } => {
                Error::protocol("the lock's primary is not its transaction's")
            }
            KeyFailure::TxnNotFound => Error::txn_not_found(),
        }
    }
}

impl Error {
    /// Converts the key error in the response to a [`Request`](crate::Request) to the error that
    /// other calls return for it. A lock becomes [`Error::Locked`] (client-go: `ExtractKeyErr`).
    ///
    /// ```
    /// # use tikv_core::Error;
    /// # use tikv_core::wire::proto::kvrpcpb::KeyError;
    /// let error = KeyError { conflict: Some(Default::default()), ..Default::default() };
    /// assert!(Error::from_key_error(error).is_retryable());
    /// ```
    pub fn from_key_error(error: kvrpcpb::KeyError) -> Self {
        match KeyFailure::from(error) {
            KeyFailure::Locked(locks) => locked(&locks),
            failure => failure.into_error(),
        }
    }
}

/// Fails with the key error of a response, if it has one.
pub(crate) fn check_key_error(error: Option<Box<kvrpcpb::KeyError>>) -> Result<()> {
    error.map_or(Ok(()), |error| Err(KeyFailure::from(*error).into_error()))
}

/// Whether a commit has found neither its lock nor its record. Released servers say so only in the
/// text.
pub(crate) fn is_lock_not_found(error: &kvrpcpb::KeyError) -> bool {
    error.txn_lock_not_found.is_some() || Refusal::of(&error.retryable) == Refusal::LockNotFound
}

/// Decodes the user key from an MVCC key (encoded key and timestamp). TiKV names such a key if a
/// read finds a newer version.
fn decode_mvcc_key(stored: &[u8]) -> Option<Key> {
    let (encoded, _timestamp) = stored.split_last_chunk::<TIMESTAMP_BYTES>()?;
    // The first group is short if a keyspace prefix was removed from the response.
    let removed = encoded.len().next_multiple_of(ENCODED_GROUP_BYTES) - encoded.len();
    let mut padded = vec![0; removed];
    padded.extend_from_slice(encoded);
    let decoded = codec::decode(&padded).ok()?;
    decoded.get(removed..).map(Key::from)
}

/// Converts a key error that has no variant of its own in [`KeyFailure`].
fn fatal(error: kvrpcpb::KeyError) -> Error {
    if let Some(conflict) = error.conflict {
        return conflict_error(conflict);
    }
    if let Some(deadlock) = error.deadlock {
        return deadlock_error(deadlock);
    }
    if !error.retryable.is_empty() {
        if is_lock_not_found(&error) {
            return locks_lost(&error.retryable);
        }
        let message = summary(&error.retryable).into();
        return Error::Restart { message };
    }
    if let Some(failed) = error.assertion_failed {
        let asserted_exists = failed.assertion() == kvrpcpb::Assertion::Exist;
        let key = failed.key.into();
        return Error::AssertionFailed(Box::new(AssertionFailed {
            existing_start_ts: failed.existing_start_ts.into(),
            existing_commit_ts: failed.existing_commit_ts.into(),
            ..AssertionFailed::new(key, failed.start_ts.into(), asserted_exists)
        }));
    }
    if !error.abort.is_empty() {
        return rejection(&error.abort);
    }
    if let Some(lost) = error.shared_lock_lost {
        let key = Key::from(lost.key);
        return Error::Restart {
            message: format!("the shared lock on key {key} is lost").into(),
        };
    }
    if let Some(too_large) = error.commit_ts_too_large {
        return Error::commit_ts_too_large(too_large.commit_ts.into());
    }
    Error::protocol("TiKV answered with a key error that this client does not know")
}

fn conflict_error(conflict: kvrpcpb::WriteConflict) -> Error {
    let reason = conflict_reason(conflict.reason());
    let has_mvcc_key =
        reason == ConflictReason::ReadCommittedCheck && conflict.conflict_commit_ts != 0;
    let decoded = if has_mvcc_key {
        decode_mvcc_key(&conflict.key)
    } else {
        None
    };
    Error::WriteConflict(Box::new(WriteConflict {
        key: decoded.unwrap_or(conflict.key.into()),
        primary: conflict.primary.into(),
        start_ts: conflict.start_ts.into(),
        conflict_start_ts: conflict.conflict_ts.into(),
        conflict_commit_ts: conflict.conflict_commit_ts.into(),
        reason,
    }))
}

fn deadlock_error(deadlock: kvrpcpb::Deadlock) -> Error {
    let cycle = deadlock
        .wait_chain
        .into_iter()
        .map(|wait| WaitFor {
            txn: wait.txn.into(),
            held_by: wait.wait_for_txn.into(),
            key: wait.key.into(),
            resource_tag: wait.resource_group_tag,
        })
        .collect();
    let held_by = deadlock.lock_ts.into();
    let deadlock = Deadlock::new(deadlock.lock_key.into(), held_by, cycle);
    Error::Deadlock(Box::new(deadlock))
}

fn conflict_reason(reason: Reason) -> ConflictReason {
    match reason {
        Reason::Unknown | Reason::NotLockedKeyConflict => ConflictReason::Unknown,
        Reason::Optimistic => ConflictReason::Optimistic,
        Reason::PessimisticRetry => ConflictReason::PessimisticRetry,
        Reason::SelfRolledBack => ConflictReason::SelfRolledBack,
        Reason::RcCheckTs => ConflictReason::ReadCommittedCheck,
        Reason::LazyUniquenessCheck => ConflictReason::LazyUniquenessCheck,
    }
}

/// The error for writing or exclusively locking a key that is locked in share mode.
pub(crate) fn lock_upgrade_error(key: &Key) -> Error {
    Error::invalid_argument(format!(
        "key {key} is locked in share mode, so that a pessimistic transaction can read it but \
         not write it: upgrading a shared lock to an exclusive lock is not supported"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tikv_proto::kvrpcpb::{KeyError, LockInfo};

    #[test]
    fn a_specific_error_field_takes_precedence_over_the_text() {
        let text = || "debug text".to_string();
        let conflict = KeyError {
            conflict: Some(kvrpcpb::WriteConflict {
                key: "k".into(),
                reason: Reason::Optimistic.into(),
                ..Default::default()
            }),
            retryable: text(),
            ..Default::default()
        };
        let KeyFailure::Fatal(Error::WriteConflict(conflict)) = conflict.into() else {
            panic!("no conflict");
        };
        assert_eq!(conflict.reason, ConflictReason::Optimistic);

        let lost = KeyError {
            retryable: text(),
            txn_lock_not_found: Some(Default::default()),
            ..Default::default()
        };
        assert_eq!(
            KeyFailure::from(lost),
            KeyFailure::Fatal(Error::Restart {
                message: "its locks expired or were lost (debug text)".into()
            })
        );
        let refused = KeyError {
            abort: text(),
            ..Default::default()
        };
        assert!(matches!(
            KeyFailure::from(refused).into_error(),
            Error::Aborted { .. }
        ));
        let lost = KeyError {
            shared_lock_lost: Some(Default::default()),
            ..Default::default()
        };
        assert!(KeyFailure::from(lost).into_error().is_retryable());
        let nothing = KeyFailure::from(KeyError::default());
        assert!(matches!(nothing.into_error(), Error::Protocol { .. }));
    }

    #[test]
    fn error_texts_omit_encoded_keys() {
        let text = "Error(Txn(Error(Mvcc(Error(PessimisticLockNotFound { start_ts: TimeStamp(7), key: [120, 0, 0, 7, 97], \
                    reason: LockMissingAmendFail })))))";
        let aborted = KeyError {
            abort: text.into(),
            ..Default::default()
        };
        let retryable = KeyError {
            retryable: text.into(),
            ..Default::default()
        };
        let unknown = KeyError {
            lock_upgrade_conflict: Some(kvrpcpb::LockUpgradeConflict {
                key: "key".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        for (error, is_lost) in [(aborted, true), (retryable, true), (unknown, false)] {
            let error = KeyFailure::from(error).into_error();
            assert_eq!(error.is_retryable(), is_lost, "{error}");
            for text in [error.to_string(), format!("{error:?}")] {
                assert_eq!(text.contains("PessimisticLockNotFound"), is_lost, "{text}");
                assert!(!text.contains("120") && !text.contains("key:"), "{text}");
            }
        }
    }

    #[test]
    fn a_shared_lock_expands_to_the_locks_of_its_holders() {
        let member = |txn| LockInfo {
            lock_version: txn,
            ..Default::default()
        };
        let shared = KeyError {
            locked: Some(Box::new(LockInfo {
                key: "k".into(),
                shared_lock_infos: vec![member(5), member(6)],
                ..Default::default()
            })),
            ..Default::default()
        };
        let KeyFailure::Locked(locks) = shared.into() else {
            panic!("no locks")
        };
        let found: Vec<_> = locks
            .iter()
            .map(|lock| (lock.key.clone(), lock.txn))
            .collect();
        assert_eq!(found, [("k".into(), 5.into()), ("k".into(), 6.into())]);
    }

    #[test]
    fn debug_output_becomes_the_name_of_the_error() {
        for (name, text) in [
            (
                "PessimisticLockNotFound",
                "its locks expired or were lost (PessimisticLockNotFound)",
            ),
            (
                "Committed",
                "the transaction is committed already (Committed)",
            ),
            ("Newer", "TiKV rejected the request: Newer"),
        ] {
            let abort = format!("Error(Txn(Error({name} {{ key: [1] }})))");
            let error = fatal(KeyError {
                abort,
                ..Default::default()
            });
            assert!(error.to_string().contains(text), "{error}");
        }
    }
}
