//! The lock state of a pessimistic transaction: its primary, `for_update_ts` and heartbeats. The
//! locked keys are recorded in the flags of its buffer, and in the [`Statement`] that is running.

mod fair;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use crate::backoff::budget;
use crate::base::{Error, Instant, Key, Mutex, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::dispatch::{
    FanOutMetrics, FanOutPolicy, KeyRequest, KeyWork, RequestKind, SendOptions, concurrency,
    fan_out, key_of, to_bytes,
};
use crate::driver::Io;
use crate::task::{KeyQueues, QueuePermit, until};
use crate::txn::buffer::{FlagOp, KeyFlags, MemBuffer};
use crate::txn::lock::heartbeat::{Heartbeats, PrimaryLock, send_one};
use crate::txn::pessimistic::statement::Statement;
use crate::txn::pessimistic::turn::{Turn, Turns};
use crate::txn::resolver::{LockResolver, rolled_back};
use crate::txn::unattended;

/// The longest wait for the timestamp that limits a rollback.
const ROLLBACK_TS_WAIT_MAX: Duration = Duration::from_secs(1);

/// The locks of one pessimistic transaction.
pub(crate) struct TxnLocks {
    pub(super) cluster: Arc<Cluster>,
    pub(super) resolver: Arc<LockResolver>,
    pub(super) buffer: Arc<Mutex<MemBuffer>>,
    pub(super) start_ts: Timestamp,
    /// The start time of the transaction, on the driver's clock.
    began: Instant,
    /// Orders the calls that take or remove locks, and the commit.
    turns: Arc<Turns>,
    pub(super) state: Mutex<LocksState>,
}

#[derive(Default)]
pub(super) struct LocksState {
    /// The first key that was locked. All locks name it, but for those of an earlier attempt of the
    /// statement.
    primary: Option<Key>,
    /// An upper bound of the `for_update_ts` of all locks.
    for_update_ts: Timestamp,
    /// The highest `for_update_ts` of the rollbacks that may still arrive. Later locks need a
    /// higher one, or such a rollback would remove them.
    late_rollback_ts: Timestamp,
    /// Keys that were locked by `WakeUpModeForceLock`, and the `for_update_ts` of their locks. If
    /// such a lock is lost, a late copy of its request could lock the key again, although others
    /// have written it meanwhile. The commit checks for that.
    forced: BTreeMap<Key, Timestamp>,
    /// Whether such a request got no response. It may lock its key at any timestamp.
    pub(super) has_lost_forced_request: bool,
    /// The statement with fair locking that is running.
    statement: Option<Statement>,
    /// The heartbeats of the primary, or of the previous attempt's primary until a new attempt has
    /// one.
    heartbeats: Option<(Key, Heartbeats)>,
    /// Whether a commit or a rollback has taken over.
    has_ended: bool,
    /// The queue in which the locks of late requests wait for the commit to end. Set by the first
    /// late request.
    pub(super) after_commit: Option<Arc<KeyQueues>>,
}

/// The lock state that a commit takes over.
#[derive(Default)]
pub(crate) struct HandedOver {
    /// The largest `for_update_ts` of any lock.
    pub(crate) for_update_ts: Timestamp,
    /// The `for_update_ts` that some locks must have.
    pub(crate) locked_at: BTreeMap<Key, Timestamp>,
    /// They keep the locks alive until the commit does.
    pub(crate) heartbeats: Option<Heartbeats>,
    /// To be dropped when the commit has ended. Until then, the locks of late requests are not
    /// removed.
    pub(crate) late_rollback_permit: Option<QueuePermit>,
}

impl TxnLocks {
    /// The transaction of this start timestamp and buffer, which has no locks yet.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        resolver: Arc<LockResolver>,
        buffer: Arc<Mutex<MemBuffer>>,
        start_ts: Timestamp,
        began: Instant,
    ) -> Self {
        TxnLocks {
            cluster,
            resolver,
            buffer,
            start_ts,
            began,
            turns: Arc::default(),
            state: Mutex::new(LocksState {
                for_update_ts: start_ts,
                ..LocksState::default()
            }),
        }
    }

    /// Waits until earlier calls have ended, including the rollbacks of failed ones. Later calls
    /// wait until the result is dropped.
    ///
    /// # Errors
    ///
    /// The deadline has passed, or the transaction has ended meanwhile.
    pub(crate) async fn enter(&self, io: &Io<'_>, deadline: Option<Instant>) -> Result<Turn> {
        let turn = self.turns.enter();
        until(io, deadline, Why::EarlierLockCall, turn.wait_exclusive()).await?;
        self.unless_ended(turn)
    }

    /// As [`enter`](Self::enter), for a lock call on these distinct keys. It runs together with
    /// calls on other keys if the primary is locked, and no statement may release it.
    pub(super) async fn enter_for_keys(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: Vec<Key>,
    ) -> Result<Turn> {
        let (config, deadline) = (&call_options.config, call_options.deadline(io.began()));
        let keys_max = concurrency(config, config.txn.commit_concurrency);
        // The call that chooses the primary has an exclusive turn until it has locked or unset it.
        let may_share = || {
            let state = self.state.lock();
            state.primary.is_some() && state.statement.is_none()
        };
        let mut turn = self.turns.enter();
        let wait = turn.wait_for_keys(keys, keys_max, may_share);
        until(io, deadline, Why::EarlierLockCall, wait).await?;
        self.unless_ended(turn)
    }

    fn unless_ended(&self, turn: Turn) -> Result<Turn> {
        match self.has_ended() {
            true => Err(Error::TransactionEnded),
            false => Ok(turn),
        }
    }

    /// Gives the locks to the commit, which ends them whatever its outcome is. To be called in its
    /// [turn](Self::enter).
    pub(crate) fn hand_over(&self) -> HandedOver {
        let mut state = self.state.lock();
        state.has_ended = true;
        HandedOver {
            for_update_ts: state.for_update_ts,
            locked_at: std::mem::take(&mut state.forced),
            heartbeats: state.heartbeats.take().map(|(_, heartbeats)| heartbeats),
            late_rollback_permit: state
                .after_commit
                .as_ref()
                .map(|key_queues| key_queues.enter(Key::EMPTY)),
        }
    }

    /// Ends the transaction. The returned future removes its locks, once the running calls have
    /// ended. `None`: there are none, or it has ended already.
    pub(crate) fn roll_back(
        self: &Arc<Self>,
        call_options: Arc<CallOptions>,
    ) -> Option<impl FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send + use<>> {
        {
            let mut state = self.state.lock();
            if std::mem::replace(&mut state.has_ended, true) || !state.has_locks() {
                return None;
            }
        }
        let (locks, running) = (self.clone(), self.cluster.background.enter());
        let turn = self.turns.enter();
        Some(move |io| -> BoxFuture<'static, ()> {
            boxed(async move {
                let _running = running;
                turn.wait_exclusive().await;
                let keys = locks.take_keys();
                let up_to = locks.for_update_ts();
                locks.remove(&io, &call_options, keys, up_to).await;
            })
        })
    }

    /// Every key that is locked, in order. Their locks are about to be removed.
    fn take_keys(&self) -> Vec<Key> {
        let statement = {
            let mut state = self.state.lock();
            (state.primary, state.heartbeats) = (None, None);
            state.statement.take()
        };
        let buffer = self.buffer.lock();
        let locked = buffer.iter_with_flags(..);
        let locked = locked.filter(|entry| entry.flags().is_locked());
        let mut keys: Vec<Key> = locked.map(|entry| entry.to_key()).collect();
        if let Some(statement) = statement {
            keys.extend(statement.keys().cloned());
            keys.sort();
        }
        keys
    }

    /// Clears the flag of keys that were presumed absent, and could not be locked. With it, a later
    /// write would be an insertion. A value that was inserted already keeps it, and is checked by
    /// the commit.
    pub(super) fn presume_nothing(&self, keys: &[Key]) {
        let mut buffer = self.buffer.lock();
        for key in keys {
            if buffer.presumes_not_exists(key) && matches!(buffer.get(key), Ok(None)) {
                let _ = buffer.update_flags(key, &[FlagOp::DelPresumeKeyNotExists]);
            }
        }
    }

    /// Removes the locks of these keys, which are sorted, up to this `for_update_ts`. After a
    /// failure, other transactions resolve the locks once they have expired.
    /// [`Timestamp::MAX`] stands for all locks that exist now.
    pub(super) async fn remove(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: Vec<Key>,
        for_update_ts: Timestamp,
    ) {
        let mut for_update_ts = for_update_ts;
        if for_update_ts == Timestamp::MAX && !keys.is_empty() && !self.has_ended() {
            for_update_ts = boxed(self.above_all_locks(io, call_options)).await;
        }
        let mut call = Call::new(io, call_options, budget::CLEANUP_MS).in_background();
        let policy = FanOutPolicy {
            batch_limit: call.config().txn.commit_batch_bytes,
            concurrency: call.config().txn.commit_concurrency,
            first: None,
            continue_on_error: true,
            metrics: FanOutMetrics::All,
        };
        let is_repeated = AtomicBool::new(false);
        let work = KeyWork {
            items: &keys,
            key: key_of,
            weight: |key| key.len(),
            options: SendOptions::new(RequestKind::Write),
            request: |keys: Vec<&Key>| kvrpcpb::PessimisticRollbackRequest {
                start_version: self.start_ts.as_u64(),
                for_update_ts: for_update_ts.as_u64(),
                keys: to_bytes(keys),
                ..Default::default()
            },
            on_response: |sent: KeyRequest, response| {
                is_repeated.fetch_or(sent.is_retry, Ordering::Relaxed);
                rolled_back(response)
            },
        };
        let all = (0..keys.len()).collect();
        let removal = pin!(fan_out(&self.cluster, &mut call, &work, all, policy));
        let removed = unattended::limit(io, &self.cluster, removal).await;
        let removed = removed.and_then(|removed| Ok(removed?));
        let may_arrive_late = removed.is_err() || is_repeated.load(Ordering::Relaxed);
        if may_arrive_late && for_update_ts != Timestamp::MAX {
            let mut state = self.state.lock();
            state.late_rollback_ts = state.late_rollback_ts.max(for_update_ts);
        }
        io.report_cleanup(self.start_ts, removed);
    }

    /// A `for_update_ts` that covers all present locks, even forced ones whose response was lost.
    /// Later locks can exceed it, unless PD does not respond.
    async fn above_all_locks(&self, io: &Io<'_>, call_options: &CallOptions) -> Timestamp {
        let mut call = Call::new(io, call_options, budget::TSO_MS).in_background();
        let end = Some(io.now() + ROLLBACK_TS_WAIT_MAX);
        let now = self.cluster.oracle.timestamp(&mut call);
        match until(io, end, Why::Response, now).await {
            Ok(Ok(now)) => now.max(self.for_update_ts()),
            _ => Timestamp::MAX,
        }
    }

    /// Removes the locks that a late request may have taken on these keys, unless the transaction
    /// has locked them since and still needs them.
    pub(super) async fn remove_unwanted(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: BTreeSet<Key>,
    ) {
        let turn = self.turns.enter();
        turn.wait_exclusive().await;
        let mut keys = Vec::from_iter(keys);
        if self.has_ended() {
            drop(turn);
            let queue = self
                .state
                .lock()
                .after_commit
                .get_or_insert_default()
                .clone();
            queue.enter(Key::EMPTY).wait().await;
        } else {
            if let Some(statement) = &self.state.lock().statement {
                keys.retain(|key| statement.current(key).is_none() && !statement.was_locked(key));
            }
            let buffer = self.buffer.lock();
            keys.retain(|key| !buffer.flags(key).is_some_and(KeyFlags::is_locked));
        }
        // A forced lock may have any `for_update_ts`.
        self.remove(io, call_options, keys, Timestamp::MAX).await;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Whether the primary lock is not kept alive, although the transaction has not ended.
    pub(crate) fn have_expired(&self, now: Instant) -> bool {
        let state = self.state.lock();
        // Those of an earlier attempt's primary do not count: the statement locks its keys again.
        (state.heartbeats.as_ref()).is_some_and(|(key, beats)| {
            state.primary.as_ref() == Some(key) && beats.have_expired(now)
        })
    }

    pub(crate) fn for_update_ts(&self) -> Timestamp {
        self.state.lock().for_update_ts
    }

    /// Locks are taken with this `for_update_ts` from now on, unless theirs is larger already.
    pub(crate) fn raise_for_update_ts(&self, to: Timestamp) {
        let mut state = self.state.lock();
        state.for_update_ts = state.for_update_ts.max(to);
    }

    /// Called when locks may remain that name an abandoned primary. A client that finds such a lock
    /// removes all of this transaction's locks in the region, up to that lock's `for_update_ts`. So
    /// later locks get a higher `for_update_ts`, unless that could be above PD's next timestamp,
    /// where reads are refused.
    pub(super) fn protect_later_locks(&self, state: &mut LocksState) {
        if self.cluster.oracle.has_reached(state.for_update_ts) {
            state.for_update_ts = state.for_update_ts.next();
        }
    }

    /// Raises the `for_update_ts` to a timestamp of PD, if it is one that a store has calculated
    /// and that is ahead of PD. With such a one, requests would push later commits ahead of PD too,
    /// where a transaction that begins next does not see them. Returns the timestamp for requests:
    /// a concurrent call may raise that of the transaction again at any time. It is above
    /// that of each rollback that may still arrive.
    pub(super) async fn reach_for_update_ts(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let (oracle, wanted) = (&self.cluster.oracle, self.for_update_ts());
        if wanted <= self.state.lock().late_rollback_ts {
            return boxed(self.renew_for_update_ts(call)).await;
        }
        if oracle.has_reached(wanted) {
            return Ok(wanted);
        }
        let now = oracle.timestamp(call).await?;
        self.raise_for_update_ts(now);
        Ok(now.max(wanted))
    }

    /// Whether a failed call may have left a lock with a higher `for_update_ts`. TiKV responds to a
    /// request for such a key with the old value and no conflict, so the commit has to check the
    /// timestamp of the lock.
    pub(super) fn may_have_lock_above(&self, sent_ts: Timestamp) -> bool {
        let state = self.state.lock();
        state.has_lost_forced_request || sent_ts < state.for_update_ts
    }

    /// The commit has to find the lock of this key with this `for_update_ts`.
    pub(super) fn note_forced(&self, key: &Key, for_update_ts: Timestamp) {
        let mut state = self.state.lock();
        state.forced.insert(key.clone(), for_update_ts);
    }

    /// These keys, which are sorted, were locked in another way.
    pub(super) fn remove_forced<'k>(&self, keys: impl Iterator<Item = &'k Key>) {
        let mut state = self.state.lock();
        for key in keys {
            state.forced.remove(key);
        }
    }

    /// The primary, if any key is locked.
    pub(crate) fn primary(&self) -> Option<Key> {
        self.state.lock().primary.clone()
    }

    /// The primary. If there is none, `first` becomes the primary, and the flag is `true`.
    ///
    /// # Errors
    ///
    /// The transaction has ended: nobody would remove the lock.
    pub(super) fn primary_or(&self, first: &Key) -> Result<(Key, bool)> {
        let mut state = self.state.lock();
        if state.has_ended {
            return Err(Error::TransactionEnded);
        }
        let is_new = state.primary.is_none();
        let primary = state.primary.get_or_insert_with(|| first.clone());
        Ok((primary.clone(), is_new))
    }

    /// The primary is not locked after all.
    pub(super) fn unset_primary(&self) {
        let mut state = self.state.lock();
        let primary = state.primary.take();
        // If it was not locked yet, they keep the primary of the statement's last attempt alive.
        let is_its = |(alive, _): &mut (Key, Heartbeats)| Some(&*alive) == primary.as_ref();
        state.heartbeats.take_if(is_its);
    }

    /// The age of the transaction.
    pub(super) fn age(&self, now: Instant) -> Duration {
        let oracle = &self.cluster.oracle;
        oracle.txn_age(self.start_ts, self.began, now)
    }

    /// Extends the lock of the primary from now on, until the transaction ends.
    pub(super) fn start_heartbeats(
        &self,
        io: &Io<'_>,
        call_options: Arc<CallOptions>,
        sent_at: Instant,
    ) {
        let mut state = self.state.lock();
        let Some(key) = state.primary.clone() else {
            return;
        };
        let lock = self.primary_lock(key.clone(), &call_options);
        // The TTL counts from when the request was sent, which may have waited for another lock
        // since.
        let due = sent_at + call_options.config.txn.lock_ttl / 2;
        let heartbeats = Heartbeats::start(io, call_options, self.cluster.clone(), lock, due);
        state.heartbeats = Some((key, heartbeats));
    }

    /// Extends the lock of the primary once. Returns its TTL, or `None` if there is none to extend.
    pub(crate) async fn send_heartbeat(&self, call: &Call<'_>) -> Result<Option<Duration>> {
        let Some(key) = self.primary() else {
            return Ok(None);
        };
        let lock = self.primary_lock(key, call.options());
        let until = call.now() + call.config().txn.lock_ttl;
        let step = || call.step(budget::HEARTBEAT_MS);
        let ttl = send_one(call, step, &self.cluster, &lock).await?;
        if let Some((key, heartbeats)) = &self.state.lock().heartbeats
            && *key == lock.key
        {
            heartbeats.record(ttl.map(|_| until));
        }
        Ok(ttl)
    }

    fn primary_lock(&self, key: Key, call_options: &CallOptions) -> PrimaryLock {
        PrimaryLock {
            key,
            start_ts: self.start_ts,
            is_locked: true,
            raises_min_commit_ts: false,
            max_life: call_options.config.txn.max_lock_ttl,
            margin: call_options.config.txn.lock_ttl / 2,
        }
    }
}
