//! The internal steps by which a transaction locks keys and reads the locked values.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::lock_keys::LockedKeys;
use super::read_options::ReadPurpose;
use super::{Mode, Transaction};
use crate::api::read::point::batch_get;
use crate::api::read::scan::Scan;
use crate::backoff::budget;
use crate::base::{Error, Instant, Key, KeyRange, Result, Timestamp};
use crate::call::Call;
use crate::commit::pipelined::LOCKS_IN_PIPELINE;
use crate::driver::Io;
use crate::plant;
use crate::txn::buffer::FlagOp;
use crate::txn::buffer::merge::{Overlay, unwritten};
use crate::txn::lock::heartbeat::lost_locks;
use crate::txn::pessimistic::{LockOptions, LockedKey};
use crate::txn::snapshot::{LockedRows, SnapshotReader, ValueRequest};

impl Transaction {
    /// Locks keys and reads their newest values.
    pub(super) fn lock_and_read(
        &self,
        keys: Vec<Key>,
    ) -> BoxFuture<'_, Result<Vec<Option<Bytes>>>> {
        Box::pin(async move {
            let own = self.buffered(&keys)?;
            let has_own = own.iter().any(|own| *own != Overlay::Unknown);
            let deadline = self.deadline().filter(|_| has_own);
            let txn = self.with_deadline(deadline);
            let locking = txn.lock_permanently(unwritten(&keys, &own));
            let locked = locking.return_values().await?;
            self.merge_locked(keys, own, locked, deadline).await
        })
    }

    /// Merges the transaction's `own` writes with the values of the keys that were just `locked`.
    async fn merge_locked(
        &self,
        keys: Vec<Key>,
        own: Vec<Overlay>,
        locked: LockedKeys,
        deadline: Option<Instant>,
    ) -> Result<Vec<Option<Bytes>>> {
        plant!(ReadBeforeLock => self.batch_get(keys).await);
        if own.iter().any(|own| *own != Overlay::Unknown) {
            // Buffered keys are already locked, unless they were written through `buffer()`.
            self.with_deadline(deadline).lock_permanently(&keys).await?;
        }
        let visible = |(key, own)| match own {
            Overlay::Value(value) => Some(value),
            Overlay::Deleted => None,
            Overlay::Unknown => locked.get(key)?.value.clone(),
        };
        Ok(keys.iter().zip(own).map(visible).collect())
    }

    /// A reader of the newest version, if the transaction is pessimistic.
    pub(super) async fn newest_reader(&self) -> Result<Option<Arc<SnapshotReader>>> {
        let Some(locks) = self.inner.written.locks() else {
            return Ok(None);
        };
        let io = Io::unmeasured(&self.inner.driver, "scan_for_update");
        let call_options = self.options();
        let _pending = call_options.enter();
        let mut call = Call::new(&io, &call_options, budget::TSO_MS);
        let oracle = &self.inner.shared.cluster.oracle;
        let newest = self.errors().note(oracle.timestamp(&mut call).await)?;
        // The versions that the scan reads must not count as conflicts.
        locks.raise_for_update_ts(newest);
        Ok(Some(Arc::new(self.inner.shared.reads(newest))))
    }

    /// Scans the rows that can be locked: with the [`newest_reader`](Self::newest_reader), or else
    /// at the read timestamp.
    pub(super) fn scan_to_lock(
        &self,
        newest: Option<Arc<SnapshotReader>>,
        range: KeyRange,
    ) -> Scan {
        let Some(reads) = newest else {
            return self.scan_for(ReadPurpose::ForUpdate, range);
        };
        // Lock requests do the waiting: `lock_timeout` and the deadlock detector apply to them.
        let without_deadline = self.inner.call_options.lock().clone();
        self.scan_of(reads, without_deadline, range, LockedRows::ReturnKeys)
    }

    /// Locks keys: now if the transaction is pessimistic, else when it commits.
    pub(crate) async fn lock_now(
        &self,
        keys: &[Key],
        options: LockOptions,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        let Some(locks) = self.inner.written.locks() else {
            self.lock_at_commit(keys)?;
            return Ok(BTreeMap::new());
        };
        self.check_open()?;
        let fails_early = self.inner.options.lock().fail_on_expired_locks;
        if fails_early && locks.have_expired(self.inner.driver.now()) {
            return self.errors().note(Err(lost_locks()));
        }
        {
            let buffer = self.lock();
            keys.iter().try_for_each(|key| buffer.check_key(key))?;
        }
        let (io, call_options) = (Io::new(&self.inner.driver, "lock_keys"), self.options());
        let io = io.with_variant(options.shared);
        call_options.mark_internal(&io);
        let _pending = call_options.enter();
        let locked = locks.lock(&io, &call_options, keys, options).await;
        let locked = locked.inspect_err(|error| io.fail(error));
        // If the caller read before the transaction began, a retry would only fail again.
        let is_old = |at: Timestamp| at < self.start_timestamp();
        // The scan tries the keys again one by one, and reports the errors of those calls.
        let is_handled =
            options.skips_held && keys.len() > 1 && matches!(locked, Err(Error::WriteConflict(_)));
        let mut locked = match is_handled || options.for_update_ts.is_some_and(is_old) {
            true => locked?,
            false => self.errors().note(locked)?,
        };
        if options.return_values && locked.values().any(|key| key.already_locked) {
            let txn = self.with_deadline(call_options.deadline(io.began()));
            let read = txn.read_locked(&mut locked, locks.for_update_ts()).await;
            self.errors().note(io.end(read))?;
        }
        io.end(Ok(locked))
    }

    /// Reads the values of keys that were locked before. They are not locked again, which would
    /// hide from the commit that a lock was lost.
    async fn read_locked(
        &self,
        locked: &mut BTreeMap<Key, LockedKey>,
        at: Timestamp,
    ) -> Result<()> {
        let keys = locked.iter().filter(|(_, key)| key.already_locked);
        let keys: Vec<Key> = keys.map(|(key, _)| key.clone()).collect();
        let (reads, call_options) = (self.inner.shared.reads(at), self.options());
        let io = Io::unmeasured(&self.inner.driver, "lock_keys");
        let list = keys.iter().collect();
        let found = batch_get(io, &reads, &call_options, list, ValueRequest::Value).await?;
        for (key, found) in keys.iter().zip(found) {
            if let Some(locked) = locked.get_mut(key) {
                locked.value = found.map(|found| found.value);
            }
        }
        Ok(())
    }

    /// Makes the commit fail if another transaction writes one of these keys in the meantime.
    pub(super) fn lock_at_commit(&self, keys: &[Key]) -> Result<()> {
        if self.mode() == Mode::Pipelined {
            return Err(Error::invalid_argument(LOCKS_IN_PIPELINE));
        }
        self.change(|buffer| {
            let lock = |key: &Key| buffer.update_flags(key, &[FlagOp::SetKeyLocked]);
            keys.iter().try_for_each(lock)
        })
    }
}
