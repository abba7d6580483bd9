//! Repeats a commit that has failed, as programs for `tikv-client` may.
//!
//! A native transaction ends with its commit, and a rollback record may keep its start timestamp
//! from ever committing. So a new one takes over its writes. That one locks their keys, and fails
//! if any was committed since the failed one began, which is the rule of an optimistic commit.

use tikv::buffer::merge::Overlay;
use tikv::error::{ConflictReason, WriteConflict};
use tikv::{Error, Key, Result, Timestamp, Transaction, TransactionClient};

use super::options::TransactionOptions;

/// Gives the writes and locks of `failed`, which is rolled back, to the pessimistic `new`.
pub(super) async fn take_over(
    client: &TransactionClient,
    failed: &Transaction,
    new: &Transaction,
) -> Result<()> {
    let keys = keys_of(failed);
    let start_ts = failed.start_timestamp();
    let locked = match new.lock_keys(&keys).for_update_ts(start_ts).await {
        Err(Error::WriteConflict(mut conflict)) => {
            conflict.start_ts = start_ts;
            conflict.reason = ConflictReason::Optimistic;
            return Err(Error::WriteConflict(conflict));
        }
        locked => locked?,
    };
    // This fails if GC may have removed a deletion, which the locks would then have missed.
    client.snapshot_at(start_ts).batch_get(keys.first()).await?;
    // After this read, no async commit of the keys can get a timestamp below the start of `new`. So
    // a further attempt looks for conflicts only from there on, above the rollback record of `new`.
    new.snapshot().batch_get(&keys).await?;
    for key in keys {
        let flags = failed.buffer().flags(&key).unwrap_or_default();
        if flags.presumes_not_exists() && locked.get(&key).is_some_and(|it| it.exists) {
            return Err(Error::KeyExists { key });
        }
        let write = failed.buffer().lookup(&key)?;
        match write {
            Overlay::Value(value) => new.put(key, value).await?,
            Overlay::Deleted => new.delete(key).await?,
            Overlay::Unknown => {}
        }
    }
    Ok(())
}

/// Turns the errors that only the locks of a new attempt can cause into write conflicts. A program
/// does not expect them from the commit of `first`, and would stop retrying.
pub(super) fn as_error_of_commit(
    error: Error,
    first: &Transaction,
    options: &TransactionOptions,
) -> Error {
    let (key, other) = match &error {
        Error::Deadlock(deadlock) => (deadlock.key.clone(), deadlock.held_by),
        // A lock was lost, and another transaction has written its key. TiKV does not say which.
        Error::Restart { message }
            if message.contains("PessimisticLock") && !options.is_pessimistic() =>
        {
            (keys_of(first).pop().unwrap_or_default(), Timestamp::ZERO)
        }
        _ => return error,
    };
    let mut conflict = WriteConflict::new(key, first.start_timestamp(), other);
    conflict.reason = ConflictReason::Optimistic;
    Error::WriteConflict(conflict.into())
}

/// The keys that a transaction writes or locks.
pub(super) fn keys_of(txn: &Transaction) -> Vec<Key> {
    let buffer = txn.buffer();
    buffer.iter_with_flags(..).map(|it| it.to_key()).collect()
}
