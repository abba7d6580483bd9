//! The locks that let an optimistic attempt of `transact` win against other clients.
//!
//! A pessimistic transaction, the holder, locks the keys of the last attempt. The closure gets an
//! ordinary optimistic transaction, whose snapshot is at the holder's `for_update_ts`, and so has
//! the newest version of these keys. Its writes are committed by the holder, which first locks any
//! other keys at the same timestamp. The conflicts are those of an optimistic transaction that
//! began at that snapshot.
//!
//! The holder of a [range's key](crate::txn::contention::key_of_range) commits nothing. The
//! closure then gets a new transaction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable};

use super::locking::LockResults;
use super::{Mode, Transaction, TransactionOptions};
use crate::api::shared::Shared;
use crate::backoff::budget;
use crate::base::{
    BackoffKind, ConflictReason, Error, Instant, Key, Result, Timestamp, Why, WriteConflict,
    earliest,
};
use crate::call::{Call, CallOptions};
use crate::commit::CommitInput;
use crate::dispatch::ClientHandle;
use crate::driver::Io;
use crate::plant;
use crate::task::{AbortOnDrop, POLL_WAIT, PollCheck, sleep, until};
use crate::txn::contention::tuning::{
    FIRST_LOCK_CHECK, LOCK_TTL, LOCKED_VALUES_MAX, RENEWAL_INTERVAL,
};
use crate::txn::contention::{AwaitedHolders, LockPlan, stuck_lock_age};
use crate::txn::pessimistic::{LockOptions, StuckLocks, TxnLocks};

/// The time by which a commit may seem to be ahead of PD, whose clock advances in steps of 50 ms.
const PD_TICKS: Duration = Duration::from_millis(100);
/// A request with a shorter timeout does not wait in TiKV, and would be repeated at once.
const LOCK_WAIT_MIN: Duration = Duration::from_millis(1);

/// The locks of one attempt. Dropping it removes them, unless a commit has taken them over.
pub(crate) struct Reservation {
    holder: Transaction,
    /// Set once the first key is locked.
    expiry: Option<ReservationExpiry>,
    /// Whether the next lock call waits for other transactions.
    may_wait: bool,
    limits: LockLimits,
    /// Whether a request has stopped waiting because of [`LockLimits::holders`].
    has_left_queue: AtomicBool,
    /// The values of keys at the snapshot, as far as the lock requests have returned them.
    values: LockResults,
}

/// The limits of a reservation's waits, and of the time for which it blocks others.
pub(crate) struct LockLimits {
    /// All locks [expire](Reservation::has_expired) this long after the first is taken.
    pub(crate) hold: Duration,
    /// They expire sooner if the call is not polled.
    pub(crate) polls: Arc<PollCheck>,
    /// For a call with a timeout, the time from which another transaction's lock is a conflict.
    pub(crate) end_of_wait: Option<Instant>,
    /// In [`Reservation::lock`], the lock of any other transaction is an error once it
    /// [seems stuck](stuck_lock_age). The commit waits for all locks: its closure needs the keys.
    pub(crate) holders: AwaitedHolders,
    /// The key of the call's last such error, with the time for which the call has waited for it.
    pub(crate) earlier_wait: Option<(Key, Duration)>,
}

/// The removal of a reservation's locks at the end of their hold.
struct ReservationExpiry {
    at: Instant,
    /// A task removes the locks, since the attempt itself may not be polled at that time.
    _task: AbortOnDrop,
}

impl Reservation {
    /// Creates a holder with an unused `start_ts`, whose snapshot is at `now` or later. The lock
    /// requests get the call options of the last attempt.
    pub(in crate::api) fn new(
        client: &ClientHandle,
        shared: Arc<Shared>,
        start_ts: Timestamp,
        now: Timestamp,
        options: &TransactionOptions,
        last_call_options: Option<&CallOptions>,
        limits: LockLimits,
    ) -> Self {
        let mut options = options.clone();
        options.mode = Mode::Pessimistic;
        let holder = Transaction::new(client, shared, start_ts, options);
        if let Some(locks) = holder.inner.written.locks() {
            locks.raise_to(now);
        }

        if let Some(mut inherited) = last_call_options.cloned() {
            // A timeout that the closure has set is for one call, and not for all attempts. So it
            // limits only the retries of the lock requests, which keep the client's timeout.
            if inherited.timeout != client.call_options.timeout {
                inherited.retry_timeout = earliest(inherited.retry_timeout, inherited.timeout);
                inherited.timeout = client.call_options.timeout;
            }
            *holder.inner.call_options.lock() = Arc::new(inherited);
        }
        // The short TTL limits how long the locks of a crashed client block other transactions.
        if holder.options().heartbeats {
            let mut call_options = holder.inner.call_options.lock();
            let config = Arc::make_mut(&mut Arc::make_mut(&mut call_options).config);
            config.txn.lock_ttl = config.txn.lock_ttl.min(LOCK_TTL);
        }
        Reservation {
            holder,
            expiry: None,
            may_wait: true,
            limits,
            has_left_queue: AtomicBool::new(false),
            values: LockResults::new(),
        }
    }

    /// Locks the keys of each step.
    ///
    /// # Errors
    ///
    /// As a lock call, or the locks have expired.
    pub(crate) async fn lock(&mut self, io: &Io<'_>, plan: &LockPlan) -> Result<()> {
        let Some((first, others)) = plan.steps.split_first() else {
            return Ok(());
        };
        let stuck_locks = match self.limits.holders {
            AwaitedHolders::All => None,
            AwaitedHolders::Only(except) => Some(StuckLocks {
                min_age: stuck_lock_age(self.limits.hold),
                except,
            }),
        };
        let options = LockOptions {
            stuck_locks,
            return_values: plan.steps.iter().map(Vec::len).sum::<usize>() <= LOCKED_VALUES_MAX,
            ..LockOptions::default()
        };
        let mut values = {
            // TiKV may grant the lock while this future is not polled. The lock must then expire
            // too, so a task watches for it until the request has returned.
            let _expiry = self.spawn_expiry(io);
            self.request(io, first, options).await?
        };
        self.expiry = Some(ReservationExpiry {
            at: io.now() + self.limits.hold,
            _task: self.spawn_expiry(io),
        });
        self.may_wait = plan.waits_for_all;

        let version = self.holder.for_update_timestamp();
        // A closure that reads only the locked values needs no timestamp from PD. Any other read
        // checks by itself that PD has reached the snapshot.
        let is_ahead_of_pd = self.snapshot_age(io.now() + PD_TICKS).is_zero();
        if !others.is_empty() || is_ahead_of_pd {
            self.reach_snapshot(io).await?;
        }
        for keys in others {
            values.extend(self.request(io, keys, options).await?);
        }

        // If the snapshot has moved, a lock may have been lost and its key written in between.
        if self.holder.for_update_timestamp() == version && options.return_values {
            self.values = values;
        }
        Ok(())
    }

    /// Starts the task that removes the locks at the end of their hold, or at a missed poll.
    fn spawn_expiry(&self, io: &Io<'_>) -> AbortOnDrop {
        let holder = self.holder.clone();
        let hold = self.limits.hold;
        let polls = self.limits.polls.clone();
        let (abort, registration) = AbortHandle::new_pair();
        io.spawn("pessimistic_rollback", move |io| async move {
            let expiry = async {
                // After an error the driver is closed, and the locks are given up at once.
                _ = wait_for_expiry(&io, &holder, hold, &polls).await;
                holder.abandon();
            };
            let _ = Abortable::new(expiry, registration).await;
        });
        AbortOnDrop(abort)
    }

    /// Checks that PD has reached the holder's `for_update_ts`, which a store may have calculated.
    async fn reach_snapshot(&self, io: &Io<'_>) -> Result<()> {
        let call_options = self.holder.options();
        let shared = &self.holder.inner.shared;
        let mut call = Call::new(io, &call_options, budget::TSO_MS);
        shared
            .read_services
            .reach_calculated(&mut call, self.holder.for_update_timestamp())
            .await
    }

    /// Whether a key was committed after the holder's start. The closure's snapshot is then not at
    /// the start timestamp that TiKV sees.
    pub(crate) fn has_newer_commit(&self) -> bool {
        self.holder.has_newer_commit()
    }

    /// The time since the newest commit of the keys, or since their request if that is later.
    pub(crate) fn snapshot_age(&self, now: Instant) -> Duration {
        let oracle = &self.holder.inner.shared.cluster.oracle;
        oracle.age_of(self.holder.for_update_timestamp(), now)
    }

    /// Whether the time for which the locks may block others is over, or a task has removed them.
    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.expiry.as_ref().is_some_and(|expiry| now >= expiry.at)
            || self.holder.inner.is_rolled_back.load(Ordering::Acquire)
    }

    /// Whether [`lock`](Self::lock) has failed with [`Error::Locked`] before the end of its wait.
    pub(crate) fn has_left_queue(&self) -> bool {
        self.has_left_queue.load(Ordering::Relaxed)
    }

    /// The holder's start timestamp, if it has never had a lock. No rollback is sent for it then,
    /// so another holder can use it.
    pub(crate) fn unused_start_ts(&self) -> Option<Timestamp> {
        self.expiry.is_none().then_some(self.holder.inner.start_ts)
    }

    /// Begins the transaction for the closure, once the keys are locked.
    pub(crate) fn begin(
        &mut self,
        client: &ClientHandle,
        options: &TransactionOptions,
    ) -> Transaction {
        let shared = self.holder.inner.shared.clone();
        let version = self.holder.for_update_timestamp();
        let txn = Transaction::new(client, shared, version, options.clone());
        txn.reader().set_calculated();
        for (key, locked) in std::mem::take(&mut self.values) {
            txn.reader().cache_value(&key, locked.value);
        }
        txn
    }

    /// Turns the commit of the closure's transaction into that of the holder.
    ///
    /// # Errors
    ///
    /// A key without a lock was written after the snapshot, or can't be locked; an inserted key
    /// exists; or the locks have expired.
    pub(super) async fn take_over(
        &self,
        io: &Io<'_>,
        mut input: Box<CommitInput>,
    ) -> Result<Box<CommitInput>> {
        let keys = self.unlocked_keys(&input);
        if !keys.is_empty() {
            self.reach_snapshot(io).await?;
            // The request fails if one of these keys was written after the snapshot.
            let options = LockOptions {
                for_update_ts: plant!(TrustUnreservedKeys => None, else Some(input.start_ts)),
                ..LockOptions::default()
            };
            self.request(io, &keys, options).await?;
        }

        let holder = &self.holder.inner;
        let locks = self.locks()?;
        input.mutations = input.mutations.under_locks(&self.holder.lock_buffer())?;
        let primary = locks.primary().ok_or_else(expired)?;
        input.mutations.set_primary(&primary)?;
        if holder.ended.swap(true, Ordering::AcqRel) {
            return Err(expired());
        }

        input.take_locks(locks.hand_over());
        input.start_ts = holder.start_ts;
        input.began = holder.began;
        Ok(input)
    }

    /// The keys of a commit that the holder has not locked.
    fn unlocked_keys(&self, input: &CommitInput) -> Vec<Key> {
        let items = input.mutations.items().iter();
        let keys = items.map(|item| Key::from(item.key.clone()));
        keys.filter(|key| self.holder.lock_buffer().flags(key).is_none())
            .collect()
    }

    /// Makes a lock call, which ends when the locks expire.
    async fn request(
        &self,
        io: &Io<'_>,
        keys: &[Key],
        options: LockOptions,
    ) -> Result<LockResults> {
        let expires_at = self.expiry.as_ref().map(|expiry| expiry.at);
        let locking = until(
            io,
            expires_at,
            Why::Turn,
            self.wait_for_locks(io, keys, options),
        );
        match locking.await.and_then(|lock_result| lock_result) {
            Err(_) if self.has_expired(io.now()) || self.holder.has_ended() => Err(expired()),
            result => result,
        }
    }

    /// Locks keys. Another transaction's lock is a conflict if the holder may not wait for it, and
    /// [`Error::Locked`] after as long a wait as an optimistic commit would allow. That error comes
    /// sooner for the [stuck locks](LockOptions::stuck_locks) of `options`.
    async fn wait_for_locks(
        &self,
        io: &Io<'_>,
        keys: &[Key],
        mut options: LockOptions,
    ) -> Result<LockResults> {
        let call_options = self.holder.options();
        options.is_unpushable = self.holder.is_serializable();
        let began = io.now();
        let start_ts = self.holder.inner.start_ts;
        let conflicts_at = if self.may_wait {
            self.limits.end_of_wait
        } else {
            Some(began)
        };
        let earlier_wait = match &self.limits.earlier_wait {
            Some((key, waited)) if keys.contains(key) => *waited,
            _ => Duration::ZERO,
        };
        let time_left = |limit: Duration| limit.saturating_sub(earlier_wait);
        let fails_at = self.wait_limit(io).map(|limit| began + time_left(limit));
        let end = earliest(conflicts_at, fails_at).unwrap_or(Instant::FAR_FUTURE);

        let has_locks = self.expiry.is_some();
        loop {
            options.timeout = end.since(io.now());
            if let Some(expiry) = &self.expiry {
                // The request waits only as long as the call has waited so far, so that a cycle of
                // waits is found early. It ends with the locks, whose removal would wait for it.
                let waited = io.now().since(began).max(FIRST_LOCK_CHECK);
                let until_expiry = expiry.at.since(io.now()).max(LOCK_WAIT_MIN);
                options.timeout = options.timeout.min(waited).min(until_expiry);
            }
            let reaches_end = io.now() + options.timeout >= end;
            let lock = match self.locks()?.lock(io, &call_options, keys, options).await {
                Err(Error::Locked(lock)) => lock,
                ended => return ended,
            };
            let now = io.now();
            let waited = now.since(began);
            // Only a lock that seems stuck ends a lock call long before its timeout.
            let stuck_locks = options.stuck_locks;
            let is_early = stuck_locks.is_some_and(|stuck| lock.waited >= stuck.min_age)
                && end.since(now) >= LOCK_WAIT_MIN;
            let is_last = reaches_end && !is_early;

            // A younger optimistic commit may be waiting for the holder. If that commit is from
            // another client library, it does not give up, and TiKV does not detect the deadlock.
            let may_be_cycle = has_locks && lock.for_update_ts.is_none() && lock.held_by > start_ts;
            let ends_in_conflict = Some(end) == conflicts_at;
            if is_last && !ends_in_conflict {
                return Err(Error::Locked(lock).after_waiting(earlier_wait + waited));
            } else if is_last || may_be_cycle {
                return Err(Error::WriteConflict(Box::new(WriteConflict {
                    reason: ConflictReason::Optimistic,
                    ..WriteConflict::new(lock.key, start_ts, lock.held_by)
                })));
            }

            let age_of = |ts| self.holder.inner.shared.cluster.oracle.age_of(ts, now);
            if stuck_locks.is_some_and(|stuck| stuck.contains(&lock, waited, age_of)) {
                self.has_left_queue.store(true, Ordering::Relaxed);
                return Err(Error::Locked(lock).after_waiting(earlier_wait + waited));
            }
        }
    }

    /// The time for which an optimistic commit waits for a lock; `None` if until its deadline.
    fn wait_limit(&self, io: &Io<'_>) -> Option<Duration> {
        let call_options = self.holder.options();
        let call = Call::new(io, &call_options, budget::UNLIMITED);
        let own = self
            .holder
            .inner
            .options
            .lock()
            .lock_wait_limit(&call_options);
        let default =
            Duration::from_millis(budget::PREWRITE_MS.into()) * call.config().backoff_weight.get();
        let has_default =
            call.deadline().is_none() || call.uses_default_limits(BackoffKind::TxnLock);
        own.or(has_default.then_some(default))
    }

    fn locks(&self) -> Result<&Arc<TxnLocks>> {
        self.holder.inner.written.locks().ok_or_else(expired)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.holder.abandon();
    }
}

/// Waits until `holder` has had locks for `hold`, or has locks while its call is not polled.
async fn wait_for_expiry(
    io: &Io<'_>,
    holder: &Transaction,
    hold: Duration,
    polls: &PollCheck,
) -> Result<()> {
    while holder.key_count() == 0 {
        sleep(io, RENEWAL_INTERVAL, Why::Application).await?;
    }
    let end = io.now() + hold;
    while io.now() < end {
        sleep(io, POLL_WAIT.min(end.since(io.now())), Why::Application).await?;
        // A commit that has taken the locks over has ended the holder. That commit is slow but not
        // stuck, so the other calls go on waiting for it.
        if holder.has_ended() {
            return Ok(());
        }
        let mut woken = Vec::new();
        let has_missed_poll = polls.check(io.now(), &mut woken);
        woken.into_iter().for_each(Waker::wake);
        if has_missed_poll {
            return Ok(());
        }
    }
    // The calls that wait for these locks may get stuck in the same way.
    if let Some(key) = holder.primary_lock() {
        holder.inner.shared.key_turns.release(&key, io.now());
    }
    Ok(())
}

fn expired() -> Error {
    Error::Restart {
        message: "the attempt took much longer than earlier ones, and has released its keys".into(),
    }
}
