//! Transactions, with the life cycle that they have in `tikv-client`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::vec::IntoIter;

use futures_util::FutureExt;
use tikv::ErrorKind;
use tikv::buffer::merge::Overlay;

use super::drop_check;
use super::ending::{Context, Ending};
use super::options::TransactionOptions;
use super::read_check::{CheckTimeouts, ReadCheck};
use super::read_set::Detail;
use super::reader::{LockRetries, Reader};
use super::reads::reads;
use super::start_timestamps::StartTimestamps;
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
/// others before it fails; if another region had locked its keys, the error may not be wrapped.
///
/// # Plain reads in a pessimistic transaction
///
/// [`get`](Self::get) and scans take no lock, so a later write can overwrite a commit that they
/// have not seen. Read with [`get_for_update`](Self::get_for_update) to prevent that.
///
/// In `tikv-client`, a lock call fails with a conflict if it has waited for another transaction, or
/// if another commits its key first. The program then begins again. Here the call repeats the
/// transaction's plain reads in a new snapshot. If their results are unchanged, it continues, and
/// later reads use that snapshot. It fails as in `tikv-client` in these cases:
///
/// - A result has changed.
/// - The program may have read in other ways. That is assumed once it has called
///   [`start_timestamp`](Self::start_timestamp), or has read through [`native`](Self::native).
/// - The reads cannot be repeated within the request timeout, or have half a million keys or more.
/// - PD returns no timestamp for the new snapshot, in spite of retries.
///
/// The cause is logged with `tracing`, at the debug level. If the call was dropped, the next call
/// that locks a key returns its conflict, even for another key.
///
/// The layer does not see reads in other transactions, at other timestamps or outside of TiKV. If a
/// write depends on such a read, lock its key before the read. To get every conflict of
/// `tikv-client` instead, call `start_timestamp` before the first lock call.
#[derive(Debug)]
pub struct Transaction {
    context: Context,
    ending: Ending,
    /// Set if the transaction is pessimistic.
    read_check: Option<Arc<ReadCheck>>,
    lock_retries: Option<LockRetries>,
    /// Whether a lock call was dropped or its region has failed it, so that a removal may hang.
    may_removal_hang: AtomicBool,
}

impl Transaction {
    pub(super) fn new(
        native: tikv::Transaction,
        client: Arc<tikv::TransactionClient>,
        options: TransactionOptions,
        request_timeout: Duration,
        start_timestamps: &Arc<StartTimestamps<ReadCheck>>,
    ) -> Self {
        drop_check::on_begin();
        native.make_unpushable();
        let timeouts = CheckTimeouts {
            timestamp: options.retry_timeout(request_timeout),
            comparison: request_timeout,
        };
        let check_reads =
            || ReadCheck::install(&native, client.clone(), timeouts, start_timestamps.clone());
        Self {
            ending: Ending::new(&native),
            read_check: options.is_pessimistic().then(check_reads),
            lock_retries: LockRetries::of(&options, &client),
            context: Context {
                native,
                client,
                options,
                request_timeout,
                is_native_used: AtomicBool::new(false),
            },
            may_removal_hang: AtomicBool::new(false),
        }
    }

    reads!();

    /// Returns the native transaction. Its reads and writes are part of this one; to end it, use
    /// this one or [`into_native`](Self::into_native).
    ///
    /// Once the program has made a plain read with it, or has taken its snapshot or timestamps, a
    /// [lock call that waits](Self#plain-reads-in-a-pessimistic-transaction) fails with a conflict.
    /// The exception is `set_read_timestamp`: the program then chooses what its later reads see, and
    /// those are neither checked nor moved. [`start_timestamp`](Self::start_timestamp) ignores it.
    ///
    /// After this call, a [commit](Self::commit) that has failed cannot be repeated.
    ///
    /// Its `start_timestamp` identifies the transaction in TiKV, and **may be older than its reads**
    /// after such a wait. To read what the transaction reads, use its `snapshot` or `read_timestamp`.
    pub fn native(&self) -> &tikv::Transaction {
        self.context.is_native_used.store(true, Relaxed);
        match &self.read_check {
            Some(check) => check.native_for_program(),
            None => &self.context.native,
        }
    }

    /// Converts into the native transaction, which has no drop check.
    ///
    /// **Its lock calls report no conflict after a wait**, so a write that depends on a plain read
    /// can overwrite the holder's commit. Read with `get_for_update`.
    ///
    /// A check of the reads that has already begun finishes, and a rollback waits for it. If its
    /// lock call was dropped, a later one can fail with its conflict.
    pub fn into_native(mut self) -> tikv::Transaction {
        self.ending.hand_over();
        // Taken, so that the drop of `self` does not stop a running check.
        if let Some(check) = self.read_check.take() {
            check.hand_over();
        }
        self.context.native.clone()
    }

    /// Returns the timestamp at which it reads.
    ///
    /// That is the one at which it began, unless a lock call has already waited and
    /// [taken a new snapshot](Self#plain-reads-in-a-pessimistic-transaction). It does not change
    /// after this call: a lock call that waits then fails with a conflict, as in `tikv-client`.
    /// So if you only log it, call this after the last lock call. The `lock_version` of the
    /// transaction's locks is always the timestamp at which it began.
    pub fn start_timestamp(&self) -> Timestamp {
        match &self.read_check {
            Some(check) => check.timestamp_for_program().into(),
            None => self.context.native.start_timestamp().into(),
        }
    }

    /// Fetches a new timestamp from PD, as in SurrealDB's fork of `tikv-client`.
    pub async fn current_timestamp(&mut self) -> Result<Timestamp> {
        self.ensure_open()?;
        let now = self.context.client.current_timestamp().await;
        now.map(Into::into).map_err(pd_error)
    }

    /// Reads a key and protects it against other writers. A pessimistic transaction locks it and
    /// returns its newest value; a later [`get`](Self::get) still reads from the snapshot.
    pub async fn get_for_update(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
        if !self.context.options.is_pessimistic() {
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
        if !self.context.options.is_pessimistic() {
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
    /// Fails with [`Error::DuplicateKeyInsertion`] if the transaction has written a value for the
    /// key, or has one in its [read cache](tikv::Snapshot::cache_len). If only TiKV has a value,
    /// the error is a key error with `already_exist`. A pessimistic transaction returns that error
    /// from this call, and an optimistic transaction from its commit.
    pub async fn insert(&mut self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        let (native, key) = (self.ensure_open()?, native_key(key));
        let own_write = native.buffer().lookup(&key)?;
        let has_value = match own_write {
            Overlay::Value(_) => true,
            Overlay::Deleted => false,
            Overlay::Unknown => native.snapshot().has_cached_value(&key),
        };
        if has_value {
            return Err(Error::DuplicateKeyInsertion);
        }
        let inserted = self.run_lock_call(native.insert(key, value.into())).await;
        if let (Err(tikv::Error::KeyExists { key }), Some(check)) = (&inserted, &self.read_check) {
            check.record_duplicate(key);
        }
        self.map_lock_error(inserted)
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
        if self.context.options.is_pessimistic() {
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
    /// [`Error::UndeterminedError`], the transaction may be committed now or later. After any other
    /// error nothing is written, and its locks are removed.
    ///
    /// If the future is dropped, the commit stops. A request that it has sent may still commit. A
    /// pessimistic transaction keeps its locks for another second, unless it is dropped or rolled
    /// back, and a call within that time resumes the commit.
    ///
    /// After a drop, an undetermined outcome or a temporary failure, the call can be repeated. The
    /// writes take effect at most once, after about four more round trips. It then fails with a
    /// conflict if one of its keys was written since the transaction began. Other errors are
    /// returned again.
    pub async fn commit(&mut self) -> Result<Option<Timestamp>> {
        self.check_writable()?;
        // Otherwise its type would count towards the compiler's depth limit in each caller.
        let commit = self.ending.commit(&self.context).boxed();
        Ok(commit.await?.map(Into::into))
    }

    /// Discards the writes, and waits until the locks are removed, also those of a failed commit.
    ///
    /// A commit that was dropped or is undetermined is aborted if it is still undecided. The call
    /// returns [`Error::UndeterminedError`] if that commit has taken effect, or may do so. After
    /// any other error a lock may have stayed, and the call can be repeated.
    pub async fn rollback(&mut self) -> Result<()> {
        self.check_writable()?;
        self.stop_checks();
        self.ending.rollback(&self.context).boxed().await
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
        if !self.ending.is_open() {
            return Err(Error::OperationAfterCommitError);
        }
        Ok(&self.context.native)
    }

    /// Ends the check of a dropped lock call, which would keep the locks while PD is down.
    fn stop_checks(&self) {
        if let Some(check) = &self.read_check {
            check.stop();
        }
    }

    fn check_writable(&self) -> Result<()> {
        if self.context.options.is_read_only {
            return Err(Error::OperationAfterCommitError);
        }
        Ok(())
    }

    fn reader(&self) -> Result<(&tikv::Transaction, Reader<'_>)> {
        let reader = Reader {
            check: self.read_check.as_deref(),
            owner: None,
            lock_retries: self.lock_retries.as_ref(),
        };
        Ok((self.ensure_open()?, reader))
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
            Err(error) if keys.len() > 1 && self.context.options.is_pessimistic() => error,
            result => return self.map_lock_error(result),
        };
        // It stays set if this future is dropped during one of the waits.
        let may_earlier_removal_hang = self.may_removal_hang.swap(true, Relaxed);
        if !is_about_key(&error) {
            // The region that has failed the call will hardly confirm a removal. The others need
            // one request, and the first error says more than a second one.
            let _ = self
                .context
                .native
                .wait_for_release(self.context.request_timeout)
                .await;
            return self.map_lock_error(Err(error));
        }
        let is_partial = self.has_locked_other_region(&keys[0], &error);
        if may_earlier_removal_hang {
            // The wait includes that removal, whose failure is not this call's.
            let released = self
                .context
                .native
                .wait_for_release(self.context.request_timeout)
                .await;
            self.may_removal_hang.store(released.is_err(), Relaxed);
        } else {
            let released = self.context.native.wait_for_release(Duration::MAX).await;
            released.map_err(|error| Call::LockMaintenance.error(error))?;
            self.may_removal_hang.store(false, Relaxed);
        }
        // `tikv-client` does not wrap the error if it has released the keys of other regions.
        Err(if is_partial { Call::Txn } else { Call::Lock }.error(error))
    }

    /// Whether a failed call is known to have locked its `first` key, in another region than the
    /// key of its error. In doubt the error is wrapped, since every program must expect that form.
    fn has_locked_other_region(&self, first: &tikv::Key, error: &tikv::Error) -> bool {
        let refused = match error {
            tikv::Error::Locked(lock) => &lock.key,
            tikv::Error::Deadlock(deadlock) => &deadlock.key,
            _ => return false,
        };
        let region = self.context.client.regions().cached(first);
        let buffer = self.context.native.buffer();
        // The first key of a transaction is locked before all others.
        let was_locked = buffer.is_empty() || buffer.flags(first).is_some_and(|it| it.is_locked());
        was_locked && region.is_some_and(|it| !it.range.contains(refused))
    }

    /// Maps the result of a call that takes locks if the transaction is pessimistic.
    fn map_lock_error<T>(&self, result: tikv::Result<T>) -> Result<T> {
        result.map_err(|error| match self.context.options.is_pessimistic() {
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
        self.stop_checks();
        if self.ensure_open().is_ok() && !self.context.options.is_read_only {
            drop_check::on_drop(&self.context.options.on_drop);
        }
    }
}
