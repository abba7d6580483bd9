//! The internal steps by which a transaction locks keys and reads the locked values.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::call::{TxnCall, txn_call};
use super::read_options::ReadPurpose;
use super::{Mode, Transaction};
use crate::backoff::budget;
use crate::base::{Error, Key, Result, boxed, sorted_keys};
use crate::commit::pipelined::LOCKS_IN_PIPELINE;
use crate::plant;
use crate::txn::buffer::merge::{Overlay, unwritten};
use crate::txn::buffer::{FlagOp, MemBuffer};
use crate::txn::lock::heartbeat::lost_locks;
use crate::txn::pessimistic::{EarlierCommits, LockOptions, LockedKey};
use crate::txn::snapshot::ValueRequest;

/// The result of a lock call for each key.
pub(super) type LockResults = BTreeMap<Key, LockedKey>;

/// The value of each key, if it has one.
type Values = Vec<Option<Bytes>>;

impl Transaction {
    /// The options for keys that the transaction writes or returns to its caller. The locks never
    /// belong to a statement with fair locking.
    pub(super) fn permanent_locks(&self) -> LockOptions {
        LockOptions {
            timeout: self.lock_timeout(),
            is_permanent: true,
            ..LockOptions::default()
        }
    }

    /// Locks keys and reads their newest values.
    pub(super) fn lock_and_read(&self, keys: Vec<Key>) -> BoxFuture<'_, Result<Values>> {
        boxed(txn_call!(self, "lock_keys", |call| {
            call.lock_and_read(&keys, self.permanent_locks()).await
        }))
    }

    /// Checks, before a read at the read timestamp, that [`protect`](Self::protect) can follow.
    pub(super) fn check_purpose(&self, purpose: ReadPurpose, keys: &[Key]) -> Result<()> {
        match purpose {
            ReadPurpose::Plain => Ok(()),
            ReadPurpose::ForUpdate => self.check_lockable(&self.buffer(), keys),
        }
    }

    /// After a read for update, makes the commit fail if another transaction writes the keys.
    pub(super) fn protect(&self, purpose: ReadPurpose, keys: &[Key]) -> Result<()> {
        if purpose == ReadPurpose::ForUpdate {
            let mut buffer = self.buffer();
            self.check_lockable(&buffer, keys)?;
            for key in keys {
                buffer.set_flags(key, &[FlagOp::SetKeyLocked]);
            }
        }
        Ok(())
    }

    fn check_lockable(&self, buffer: &MemBuffer, keys: &[Key]) -> Result<()> {
        buffer.check_open()?;
        match self.mode() {
            Mode::Pipelined => Err(Error::invalid_argument(LOCKS_IN_PIPELINE)),
            _ => keys.iter().try_for_each(|key| buffer.check_key(key)),
        }
    }
}

impl TxnCall<'_> {
    /// Locks keys in TiKV. Returns no values for those that were locked before.
    pub(super) async fn lock(&self, keys: &[Key], mut options: LockOptions) -> Result<LockResults> {
        let txn = self.txn;
        let refusal = || Error::invalid_argument("the transaction is not pessimistic");
        let locks = txn.inner.written.locks().ok_or_else(refusal)?;
        txn.check_lockable(&txn.buffer(), keys)?;
        let fails_early = {
            let of_txn = txn.inner.options.lock();
            options.is_unpushable |= of_txn.hooks.control.is_some();
            of_txn.fail_on_expired_locks
        };
        if fails_early && txn.locks_expired() {
            return Err(lost_locks());
        }

        let conflict_check = locks.conflict_check.get();
        if conflict_check.is_some() {
            options.earlier_commits = if locks.has_dropped_call() {
                EarlierCommits::Concurrent
            } else if txn.reader().has_met_writer() {
                EarlierCommits::Checked
            } else {
                EarlierCommits::Ignored
            };
        }
        let locked = match self.deadline_of_first_lock(locks) {
            Some(deadline) => boxed(self.lock_first(locks, keys, options, deadline)).await,
            None => locks.lock(self.io, &self.options, keys, options).await,
        };
        if let (Some(check), Err(Error::WriteConflict(_))) = (conflict_check, &locked) {
            check.on_reported();
        }
        // A call that has timed out with its `transact` keeps its error, however late it is polled.
        if locked.as_ref().is_err_and(Error::is_temporary) && self.options.has_transact_expired() {
            return locked;
        }
        // If the transaction has ended meanwhile, the call fails with `TransactionEnded`. The
        // exception is a call that succeeded before a commit: the commit has waited for the call,
        // and includes the call's locks.
        if locked.is_err() || locks.is_rolled_back() {
            txn.check_open()?;
        }
        locked
    }

    /// Locks keys, and returns the transaction's own write or the newest value for each.
    pub(super) async fn lock_and_read(
        &self,
        keys: &[Key],
        mut options: LockOptions,
    ) -> Result<Values> {
        // Written keys are locked already, unless they were written through `buffer()`.
        options.return_values = true;
        let mut locked = self.lock(keys, options).await?;
        let own = self.txn.buffered(keys)?;
        self.read_locked(&mut locked, unwritten(keys, &own)).await?;
        self.visible_values(keys, own, locked).await
    }

    /// For each key, the transaction's `own` write, or else the value in `locked`.
    async fn visible_values(
        &self,
        keys: &[Key],
        own: Vec<Overlay>,
        locked: LockResults,
    ) -> Result<Values> {
        plant!(ReadBeforeLock => boxed(self.txn.batch_get(keys.to_vec())).await);
        let visible = |(key, write)| match write {
            Overlay::Value(value) => Some(value),
            Overlay::Deleted => None,
            Overlay::Unknown => locked.get(key)?.value.clone(),
        };
        Ok(keys.iter().zip(own).map(visible).collect())
    }

    /// Reads the values of those `keys` that were locked before. They are not locked again, which
    /// would hide from the commit that a lock was lost.
    pub(super) async fn read_locked(
        &self,
        locked: &mut LockResults,
        mut keys: Vec<Key>,
    ) -> Result<()> {
        keys.retain(|key| locked.get(key).is_some_and(|it| it.already_locked));
        if keys.is_empty() {
            return Ok(());
        }

        let keys = sorted_keys(keys);
        let inner = &self.txn.inner;
        let mut call = self.step(budget::READ_MS);
        let read = async {
            let mut version = self.txn.for_update_timestamp();
            if let Some(locks) = inner.written.locks()
                && !inner.shared.cluster.oracle.has_reached(version)
            {
                version = locks.newest_version(&mut call).await?;
            }
            let reads = inner.shared.reads(version);
            reads.batch_get(&mut call, &keys, ValueRequest::Value).await
        };
        let values = boxed(read).await;

        // The end of the transaction takes precedence over an error of the read.
        self.txn.check_open()?;
        for (key, found) in keys.iter().zip(values?) {
            if let Some(entry) = locked.get_mut(key) {
                entry.value = found.map(|stored| stored.value);
            }
        }
        Ok(())
    }
}
