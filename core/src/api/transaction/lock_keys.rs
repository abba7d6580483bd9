//! `LockKeys`, a call that locks keys without writing them, and its result.

use std::collections::BTreeMap;
use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Transaction;
use super::call::txn_call;
use super::read_options::ReadPurpose;
use crate::base::{Error, Key, Result, Timestamp, boxed};
use crate::txn::pessimistic::{LockOptions, LockedKey};

/// A call that locks keys, from [`Transaction::lock_keys`]. It runs when it is awaited, and returns
/// [`LockedKeys`]. (client-go: `kv.LockCtx`)
///
/// In a pessimistic transaction the keys are locked in TiKV until the transaction ends. Keys that
/// it has already locked cost no request, unless their values are requested. In an optimistic one
/// nothing is sent, and the options below are rejected: the commit fails if another transaction
/// writes one of the keys in the meantime.
///
/// Concurrent lock calls of a transaction and its clones run together, up to
/// [`commit_concurrency`](crate::config::TxnConfig::commit_concurrency) keys in total. They take
/// effect in no particular order, even on the same key: if the order matters, await each call
/// before the next. The call that takes the transaction's first lock runs alone, as do calls during
/// [fair locking](crate::FairLocking). A call whose keys are all locked does not wait. Only the
/// transaction's timeout limits the wait for other calls;
/// [`no_wait`](Self::no_wait) and [`lock_timeout`](Self::lock_timeout) do not.
///
/// Once the transaction has a lock, ten joined puts thus take one round trip, and ten awaited puts
/// take ten. A call locks its regions concurrently, in no fixed order.
///
/// If a request times out and TiKV still grants its lock, the client removes the lock when the late
/// response arrives. If no response arrives, the lock expires.
///
/// ```
/// # use tikv_core::{Error, Result, Transaction};
/// # async fn example(txn: Transaction) -> Result<bool> {
/// match txn.lock_keys(["seat/12a"]).no_wait().await {
///     Ok(_) => txn.put("seat/12a", "Ada").await?,
///     Err(Error::Locked(lock)) => {
///         println!("another transaction has locked it: {}", lock.held_by);
///         return Ok(false);
///     }
///     Err(error) => return Err(error),
/// }
/// # Ok(true)
/// # }
/// ```
///
/// # Errors
///
/// If the call fails, the transaction may continue, and the locks that the call took are removed in
/// the background. [`Transaction::wait_for_release`] waits for their removal. There is one
/// exception: if the call locks all its keys, and then fails to read the value of a key that an
/// earlier call had locked, all locks stay.
///
/// - [`Error::Locked`]: another transaction held a lock for longer than this call may wait;
/// - [`Error::Deadlock`]: the lock holder waits for this transaction; the error contains the cycle.
///   One of the transactions must restart, unless the [call is
///   retryable](crate::error::Deadlock::is_call_retryable). TiKV detects only cycles of pessimistic
///   transactions. In a cycle with an optimistic commit of this library, that commit normally
///   removes its locks. Otherwise the wait ends when a lock expires, or at its timeout;
/// - [`Error::WriteConflict`]: a key is newer than [`for_update_ts`](Self::for_update_ts), or was
///   written repeatedly for as long as this call may wait;
/// - [`Error::KeyExists`]: a key that was inserted through the buffer has a value;
/// - [`Error::Restart`]: the transaction has lost its locks and must restart;
/// - [`Error::InvalidArgument`]: the key is locked in share mode, and would have to be locked
///   exclusively; or the options are incompatible;
/// - a region was unavailable until the timeout or the end of the backoff budget, or the
///   transaction has ended.
///
/// # Dropping the future
///
/// The keys may be locked. They are released when the transaction ends.
#[must_use = "nothing is locked until this is awaited"]
pub struct LockKeys {
    txn: Transaction,
    keys: Vec<Key>,
    options: LockOptions,
    /// The name of an option that was set and needs a pessimistic transaction.
    needs_pessimistic: Option<&'static str>,
}

/// The result of [`Transaction::lock_keys`], for each key.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let txn = client.begin_pessimistic().await?;
/// let locked = txn.lock_keys(["user/7", "cart/7"]).return_values().await?;
/// if locked.get("user/7").is_some_and(|user| user.exists) {
///     println!("the cart holds {:?}", locked.into_value("cart/7"));
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedKeys(BTreeMap<Key, LockedKey>);

impl LockKeys {
    pub(super) fn new(txn: &Transaction, keys: Vec<Key>) -> Self {
        LockKeys {
            txn: txn.clone(),
            options: LockOptions {
                // If the call names several distinct keys, its locks belong to the transaction and
                // not to a fair-locking statement, even if some of the keys are already locked.
                is_permanent: keys.iter().any(|key| *key != keys[0]),
                reports_conflicts: true,
                ..txn.permanent_locks()
            },
            keys,
            needs_pessimistic: None,
        }
    }

    fn with(mut self, name: &'static str, change: impl FnOnce(&mut LockOptions)) -> Self {
        change(&mut self.options);
        self.needs_pessimistic = Some(name);
        self
    }

    /// Fails with [`Error::Locked`] instead of waiting for the lock of another transaction.
    /// (client-go: `LockNoWait`)
    pub fn no_wait(self) -> Self {
        self.with("no_wait", |options| options.timeout = Duration::ZERO)
    }

    /// Sets how long the call may wait for other transactions, instead of the [transaction's
    /// limit](crate::TransactionOptions::lock_timeout). Zero does not wait.
    /// (client-go: `LockWaitTime`)
    pub fn lock_timeout(self, wait: Duration) -> Self {
        self.with("lock_timeout", |options| options.timeout = wait)
    }

    /// Also reads the newest values, in the same request. (client-go: `ReturnValues`)
    pub fn return_values(self) -> Self {
        self.with("return_values", |options| options.return_values = true)
    }

    /// Locks only keys that have a value, and reads the values. If the transaction has no locks
    /// yet, pass a single key. (client-go: `LockOnlyIfExists`)
    ///
    /// If another lock request of this transaction was lost or had a higher
    /// [`for_update_ts`](Self::for_update_ts), and another transaction has inserted one of the
    /// keys, the call can fail with [`Error::WriteConflict`].
    pub fn only_if_exists(self) -> Self {
        self.with("only_if_exists", |options| {
            options.only_if_exists = true;
            options.return_values = true;
        })
    }

    /// Takes shared locks, which other transactions can also take.
    ///
    /// Until all holders have ended, no transaction can write the keys or lock them exclusively,
    /// not even this one. For rows that a write depends on, such as those that a foreign key
    /// references. (client-go: `InShareMode`)
    ///
    /// The transaction must already have locked another key, as each write does. A transaction with
    /// shared locks uses two-phase commit. If a store is older than TiKV 8.5.6, the call fails with
    /// [`Error::Unsupported`].
    ///
    /// If a statement with [fair locking](crate::FairLocking) is retried, and its previous attempt
    /// has locked one of this call's keys, the call takes exclusive locks instead of shared ones.
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// txn.put("order/7", "customer/3").await?;
    /// let customer = txn.lock_keys(["customer/3"]).shared().await?;
    /// assert!(customer.get("customer/3").is_some_and(|row| row.exists));
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn shared(self) -> Self {
        self.with("shared", |options| {
            options.shared = true;
            options.is_permanent = true;
        })
    }

    /// Fails with [`Error::WriteConflict`] if a key was written after `at`, for callers that have
    /// read at this timestamp. By default the newest version is locked, regardless of its
    /// timestamp. (client-go: `ForUpdateTS`)
    ///
    /// The call waits for a lock holder as usual. There is no conflict if the holder rolls back.
    /// TiKV does report one if the holder commits without writing the key, and in rare cases if its
    /// commit has failed.
    ///
    /// Keys that the transaction has already locked are not checked, so call this before writing
    /// them. With fair locking, [`max_conflict_ts`](LockedKeys::max_conflict_ts) reports the
    /// conflict instead, and after a retry `at` must not be below the statement's timestamp.
    ///
    /// A [stale](Transaction::set_stale_read) or [`ReadCommitted`](crate::Isolation::ReadCommitted)
    /// read may miss a commit before `at`. So after such a read, the call fails as
    /// [invalid](Error::InvalidArgument) unless `at` is above the timestamp of that read. Reads of
    /// a [`Snapshot`](crate::Snapshot) are not checked.
    pub fn for_update_ts(self, at: Timestamp) -> Self {
        self.with("for_update_ts", |options| options.for_update_ts = Some(at))
    }

    async fn run(self) -> Result<LockedKeys> {
        let txn = &self.txn;
        let keys = &self.keys;
        let options = self.options;
        if !txn.is_pessimistic() {
            if let Some(name) = self.needs_pessimistic {
                let message = format!("`{name}` applies to pessimistic transactions only");
                return Err(Error::invalid_argument(message));
            }
            txn.protect(ReadPurpose::ForUpdate, keys)?;
            return Ok(LockedKeys::default());
        }

        let lock = txn_call!(txn, "lock_keys", |call| {
            call.io.set_variant(options.shared);
            if options.shared && options.only_if_exists {
                return Err(Error::invalid_argument(
                    "`only_if_exists` applies to exclusive locks only: TiKV also locks keys without a value in share mode",
                ));
            }
            if let Some(at) = options.for_update_ts {
                txn.check_exact_at(at)?;
                // If the caller read before the transaction began, a retry would only fail again.
                call.is_retryable = at >= txn.inner.start_ts;
            }
            let mut locked = call.lock(keys, options).await?;
            if options.return_values {
                call.read_locked(&mut locked, keys.clone()).await?;
            }
            Ok(LockedKeys(locked))
        });
        lock.await
    }
}

impl IntoFuture for LockKeys {
    type Output = Result<LockedKeys>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        boxed(self.run())
    }
}

impl LockedKeys {
    /// Returns the result for a key. `None` if the key was not in the call, or the transaction is
    /// optimistic.
    pub fn get(&self, key: impl Into<Key>) -> Option<&LockedKey> {
        self.0.get(&key.into())
    }

    /// Returns the newest commit timestamp of these keys that is above the call's `for_update_ts`,
    /// by default [`for_update_timestamp`](Transaction::for_update_timestamp). `None` means that
    /// there was no conflict. For statements with [fair locking](crate::FairLocking). (client-go:
    /// `MaxLockedWithConflictTS`)
    pub fn max_conflict_ts(&self) -> Option<Timestamp> {
        self.0.values().filter_map(|key| key.conflict_ts).max()
    }

    /// Returns the newest value of a key, if values were requested and the key exists.
    pub fn into_value(mut self, key: impl Into<Key>) -> Option<Bytes> {
        self.0.remove(&key.into())?.value
    }
}

impl fmt::Debug for LockKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockKeys")
            .field("keys", &self.keys)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
