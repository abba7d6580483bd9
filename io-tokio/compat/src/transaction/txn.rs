//! Transactions, with the life cycle that they have in `tikv-client`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::vec::IntoIter;

use tikv::ErrorKind;
use tikv::buffer::merge::Overlay;
use tikv::error::Undetermined;

use super::drop_check;
use super::options::TransactionOptions;
use super::reads::reads;
use crate::error::{Call, Error, Result, pd_error};
use crate::kv::{Key, KvPair, Value, found, native_key, native_keys, owned};
use crate::proto::{ProtoKeyError, TxnNotFound};
use crate::range::{BoundRange, native_range};
use crate::scan;
use crate::timestamp::Timestamp;

/// A write of [`Transaction::batch_mutate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Writes a value.
    Put(Key, Value),
    /// Deletes a key.
    Delete(Key),
}

impl Mutation {
    /// Returns the key that it writes.
    pub fn key(&self) -> &Key {
        let (Self::Put(key, _) | Self::Delete(key)) = self;
        key
    }
}

/// A transaction, over a [`tikv::Transaction`]. Reads see its own writes.
///
/// It must end with [`commit`](Self::commit) or [`rollback`](Self::rollback), unless it is
/// read-only: by default, [dropping](crate::CheckLevel) it earlier panics. Calls after its end fail
/// with [`Error::OperationAfterCommitError`]. In a pessimistic one, each write first locks its key,
/// and fails with [`Error::PessimisticLockError`] if it cannot. A call on several keys releases the
/// others before it fails; if they span regions, the error for a key is not wrapped.
#[derive(Debug)]
pub struct Transaction {
    native: tikv::Transaction,
    client: Arc<tikv::TransactionClient>,
    options: TransactionOptions,
    request_timeout: Duration,
    state: State,
    /// Whether a lock call was dropped or its region has failed it, so that a removal may hang.
    may_removal_hang: AtomicBool,
}

#[derive(Debug)]
enum State {
    Open,
    /// The commit is running, or its future was dropped.
    Committing,
    CommitFailed(tikv::Error),
    /// The commit had nothing to write.
    Discarded,
    /// A rollback is running, has failed, or its future was dropped.
    RollingBack,
    Ended,
}

impl Transaction {
    pub(super) fn new(
        native: tikv::Transaction,
        client: Arc<tikv::TransactionClient>,
        options: TransactionOptions,
        request_timeout: Duration,
    ) -> Self {
        drop_check::on_begin();
        Self {
            native,
            client,
            options,
            request_timeout,
            state: State::Open,
            may_removal_hang: AtomicBool::new(false),
        }
    }

    reads!();

    /// Returns the native transaction. Its reads and writes are part of this one; to end it, use
    /// this one or [`into_native`](Self::into_native).
    pub fn native(&self) -> &tikv::Transaction {
        &self.native
    }

    /// Converts into the native transaction, which has no drop check.
    pub fn into_native(mut self) -> tikv::Transaction {
        self.state = State::Ended;
        self.native.clone()
    }

    /// Returns the timestamp at which it reads.
    pub fn start_timestamp(&self) -> Timestamp {
        self.native.start_timestamp().into()
    }

    /// Fetches a new timestamp from PD, as in SurrealDB's fork of `tikv-client`.
    pub async fn current_timestamp(&mut self) -> Result<Timestamp> {
        self.ensure_open()?;
        let now = self.client.current_timestamp().await;
        now.map(Into::into).map_err(pd_error)
    }

    /// Reads a key and protects it against other writers. A pessimistic transaction locks it and
    /// returns its newest value; a later [`get`](Self::get) still reads at the start timestamp.
    pub async fn get_for_update(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
        if !self.options.is_pessimistic() {
            let key = key.into();
            self.lock_keys([key.clone()]).await?;
            return self.get(key).await;
        }
        let value = self.ensure_open()?.get_for_update(native_key(key));
        self.lock(value).await.map(owned)
    }

    /// Reads many keys like [`get_for_update`](Self::get_for_update). Returns those that have a
    /// value, in key order.
    pub async fn batch_get_for_update(
        &mut self,
        keys: impl IntoIterator<Item = impl Into<Key>>,
    ) -> Result<Vec<KvPair>> {
        if !self.options.is_pessimistic() {
            let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
            self.lock_keys(keys.clone()).await?;
            return Ok(self.batch_get(keys).await?.collect());
        }
        let keys = native_keys(keys);
        let values = self.ensure_open()?.batch_get_for_update(&keys);
        Ok(found(&keys, self.lock_batch(&keys, values).await?))
    }

    /// Protects keys against other writers, without writing them.
    pub async fn lock_keys(
        &mut self,
        keys: impl IntoIterator<Item = impl Into<Key>>,
    ) -> Result<()> {
        let keys = native_keys(keys);
        let locked = self.ensure_open()?.lock_keys(&keys);
        self.lock_batch(&keys, locked).await.map(drop)
    }

    /// Writes a value.
    pub async fn put(&mut self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        let written = self.ensure_open()?.put(native_key(key), value.into());
        self.lock(written).await
    }

    /// Writes a value for a key that must have none.
    ///
    /// Fails with [`Error::DuplicateKeyInsertion`] if the transaction has written a value of the
    /// key, or the [cache](tikv::Snapshot::cache_len) of its gets has one. Any other value is a key
    /// error with `already_exist`: of this call if the transaction is pessimistic, otherwise of the
    /// commit.
    pub async fn insert(&mut self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        let (native, key) = (self.ensure_open()?, native_key(key));
        let own_write = native.buffer().lookup(&key)?;
        let has_value = match own_write {
            Overlay::Value(_) => true,
            Overlay::Deleted => false,
            Overlay::Unknown => native.snapshot().has_cached_value(&key),
        };
        match has_value {
            true => Err(Error::DuplicateKeyInsertion),
            false => self.lock(native.insert(key, value.into())).await,
        }
    }

    /// Deletes a key, whether or not it exists.
    pub async fn delete(&mut self, key: impl Into<Key>) -> Result<()> {
        let deleted = self.ensure_open()?.delete(native_key(key));
        self.lock(deleted).await
    }

    /// Applies writes in their order, all or none. A pessimistic transaction first locks all their
    /// keys.
    pub async fn batch_mutate(
        &mut self,
        mutations: impl IntoIterator<Item = Mutation>,
    ) -> Result<()> {
        let mutations: Vec<_> = mutations.into_iter().collect();
        let native = self.ensure_open()?;
        if self.options.is_pessimistic() {
            let keys = native_keys(mutations.iter().map(|mutation| mutation.key().clone()));
            self.lock_batch(&keys, native.lock_keys(&keys)).await?;
        }
        let before = native.savepoint();
        for mutation in mutations {
            let written = match mutation {
                Mutation::Put(key, value) => native.put(key, value).await,
                Mutation::Delete(key) => native.delete(key).await,
            };
            self.map_lock_error(
                written.or_else(|error| native.rollback_to(before).and(Err(error))),
            )?;
        }
        Ok(())
    }

    /// Commits all writes atomically. Returns the commit timestamp, or `None` if nothing was
    /// written or locked.
    ///
    /// A write conflict is a key error with `conflict`, in [`Error::MultipleKeyErrors`]. After
    /// [`Error::UndeterminedError`], or if the future is dropped, the transaction may be committed
    /// now or later. After any other error it is rolled back. Another commit repeats the error.
    pub async fn commit(&mut self) -> Result<Option<Timestamp>> {
        self.check_can_end()?;
        match &self.state {
            State::CommitFailed(error) => return Err(Call::Commit.error(error.clone())),
            State::Discarded if self.native.key_count() == 0 => return Ok(None),
            _ => self.ensure_open()?,
        };
        self.state = State::Committing;
        let committed = self.native.clone().commit().await.map(|it| it.commit_ts);
        self.state = match &committed {
            Ok(Some(_)) => State::Ended,
            Ok(None) => State::Discarded,
            Err(error) => State::CommitFailed(error.clone()),
        };
        let committed = committed.map_err(|error| Call::Commit.error(error))?;
        Ok(committed.map(Into::into))
    }

    /// Discards the writes, and waits until the locks are removed, also those of a failed commit.
    /// Returns [`Error::UndeterminedError`] if that may have taken effect. After any other error a
    /// lock may have stayed, and the call can be repeated.
    pub async fn rollback(&mut self) -> Result<()> {
        self.check_can_end()?;
        self.state = State::RollingBack;
        let removed = self.native.rollback_checked().await;
        removed.map_err(|error| Call::LockMaintenance.error(error))?;
        self.state = State::Ended;
        Ok(())
    }

    /// Extends the primary lock to 20 s from now. Returns its TTL in milliseconds, which counts
    /// from the start timestamp.
    pub async fn send_heart_beat(&mut self) -> Result<u64> {
        let native = self.ensure_open()?;
        let sent = native.send_heartbeat().await;
        if let Some(ttl) = sent.map_err(|error| Call::LockMaintenance.error(error))? {
            return Ok(ttl.as_millis() as u64);
        }
        let buffer = native.buffer();
        let first = buffer.iter_with_flags(..).next();
        let txn_not_found = Some(TxnNotFound {
            start_ts: native.start_timestamp().into(),
            primary_key: first.ok_or(Error::NoPrimaryKey)?.key().to_vec(),
        });
        let error = ProtoKeyError {
            txn_not_found,
            ..Default::default()
        };
        Err(Error::ExtractedErrors(vec![error.into()]))
    }

    fn ensure_open(&self) -> Result<&tikv::Transaction> {
        match self.state {
            State::Open => Ok(&self.native),
            _ => Err(Error::OperationAfterCommitError),
        }
    }

    fn check_can_end(&self) -> Result<()> {
        match &self.state {
            _ if self.options.is_read_only => Err(Error::OperationAfterCommitError),
            State::Ended => Err(Error::OperationAfterCommitError),
            State::Committing => {
                let cause = tikv::Error::invalid_argument("the future of the commit was dropped");
                let outcome = Undetermined::new(self.native.start_timestamp(), 0.into(), cause);
                Err(tikv::Error::Undetermined(outcome.into()).into())
            }
            State::CommitFailed(error) if error.is_undetermined() => Err(error.clone().into()),
            State::Open | State::CommitFailed(_) | State::Discarded | State::RollingBack => Ok(()),
        }
    }

    /// Runs a call that may lock one key.
    async fn lock<T>(&self, call: impl IntoFuture<Output = tikv::Result<T>>) -> Result<T> {
        self.map_lock_error(self.run_lock_call(call).await)
    }

    /// Runs a call that may lock keys. If it is dropped, their removal may hang.
    async fn run_lock_call<T>(&self, call: impl IntoFuture<Output = T>) -> T {
        let before = self.may_removal_hang.swap(true, Relaxed);
        let result = call.await;
        self.may_removal_hang.store(before, Relaxed);
        result
    }

    /// Runs a call that may lock many keys. If it fails, waits until the locks that it took are
    /// removed.
    async fn lock_batch<T>(
        &self,
        keys: &[tikv::Key],
        call: impl IntoFuture<Output = tikv::Result<T>>,
    ) -> Result<T> {
        let error = match self.run_lock_call(call).await {
            Err(error) if keys.len() > 1 && self.options.is_pessimistic() => error,
            result => return self.map_lock_error(result),
        };
        // It stays set if this future is dropped during one of the waits.
        let may_earlier_removal_hang = self.may_removal_hang.swap(true, Relaxed);
        if !is_about_key(&error) {
            // The region that has failed the call will hardly confirm a removal. The others need
            // one request, and the first error says more than a second one.
            let _ = self.native.wait_for_release(self.request_timeout).await;
            return self.map_lock_error(Err(error));
        }
        let region = self.client.regions().cached(&keys[0]);
        let spans_regions = region.is_some_and(|it| !keys.iter().all(|key| it.range.contains(key)));
        if may_earlier_removal_hang {
            // The wait includes that removal, whose failure is not this call's.
            let released = self.native.wait_for_release(self.request_timeout).await;
            self.may_removal_hang.store(released.is_err(), Relaxed);
        } else {
            let released = self.native.wait_for_release(Duration::MAX).await;
            released.map_err(|error| Call::LockMaintenance.error(error))?;
            self.may_removal_hang.store(false, Relaxed);
        }
        // `tikv-client` does not wrap the error if it has released the keys of other regions.
        Err(if spans_regions { Call::Txn } else { Call::Lock }.error(error))
    }

    /// Maps the result of a call that takes locks if the transaction is pessimistic.
    fn map_lock_error<T>(&self, result: tikv::Result<T>) -> Result<T> {
        result.map_err(|error| match self.options.is_pessimistic() {
            true => {
                self.may_removal_hang
                    .fetch_or(!is_about_key(&error), Relaxed);
                Call::Lock.error(error)
            }
            false => error.into(),
        })
    }
}

/// Whether a store has refused a key, as opposed to a failure of its region.
fn is_about_key(error: &tikv::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Conflict | ErrorKind::Constraint | ErrorKind::LockTimeout
    )
}

impl Drop for Transaction {
    fn drop(&mut self) {
        if self.ensure_open().is_ok() && !self.options.is_read_only {
            drop_check::on_drop(&self.options.on_drop);
        }
    }
}
