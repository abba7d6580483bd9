//! Carries out one lock call.
//!
//! The requests are sent in the background, so that each has ended before its locks are removed. If the caller
//! leaves, the call ends as soon as TiKV responds: what was locked then stays locked until the transaction ends. A
//! request that times out is rolled back at once, and again when its response arrives.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::locks::TxnLocks;
use super::plan::{LockOptions, LockedKey, Plan, plan};
use super::request::{LockParams, request};
use super::response::{Blocker, LockResponseVerdict, LockedValue, judge};
use super::statement::Held;
use super::wait::LockWait;
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::{ConflictReason, Error, Feature, Result, WriteConflict};
use crate::base::key::Key;
use crate::base::planted_bug::{Bug, planted};
use crate::base::sync::Mutex;
use crate::base::time::{Instant, Timestamp};
use crate::base::wait_reason::BackoffKind;
use crate::call::{Call, CallOptions, LateRequests};
use crate::dispatch::{
    Batch, BatchOutcome, BatchWork, Failed, Kind, Policy, SendOptions, SentItems, fan_out, key_of,
    presplit,
};
use crate::driver::io::Io;
use crate::replica::Isolation;
use crate::task::key_queue::Turn;
use crate::task::singleflight::detached;
use crate::txn::buffer::FlagOp;
use crate::txn::lock::TxnLock;
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::snapshot::{self, ReadServices, SnapshotReader, ValueRequest};
use crate::txn::unattended::{self, Abandoned};

/// An answer that blocks comes after a wait in TiKV. If it comes sooner than this again and again, the client
/// waits.
const EARLY: Duration = Duration::from_millis(10);
/// How many newer versions a call meets that does not wait.
const NEWER_VERSIONS_MAX: u32 = 3;

/// Locks do not have to commit later because of a request that waits for them.
const CALLER: LockCaller = LockCaller::Writer {
    start_ts: Timestamp::ZERO,
};

impl TxnLocks {
    /// Locks keys, and says what is known of each.
    ///
    /// # Errors
    ///
    /// The locks that this call took are removed in the background. Another transaction holds a lock for too long,
    /// or waits for one of this transaction; a key exists that must not; a region was not available. Or the lock is to
    /// be shared, and the transaction has no other.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        keys: &[Key],
        options: LockOptions,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        let known = self.plan(keys, &options)?;
        if known.ask.is_empty() {
            return Ok(known.known);
        }
        let deadline = call_options.deadline(io.began());
        if options.shared {
            // Before the call changes the transaction.
            let call = Call::new(io, call_options, 0).with_deadline(deadline);
            let stores = &self.cluster.stores;
            boxed(stores.require(&call, Feature::SharedLocks)).await?;
        }
        let turn = self.enter(io, deadline).await?;
        // The calls before may have locked some of the keys.
        let Plan { ask, mut known } = self.plan(keys, &options)?;
        let Some(first) = ask.first() else {
            return Ok(known);
        };
        let lock_ttl = call_options.config.txn.lock_ttl;
        let is_presumed_absent = self.buffer.lock().presumes_not_exists(first);
        let (options, has_locks) = {
            let mut state = self.state.lock();
            if ask.len() == 1
                && !is_presumed_absent
                && let Some(locked) = state.take_over(first, &options, io.now(), lock_ttl)
            {
                known.insert(first.clone(), locked);
                return Ok(known);
            }
            let asked: Vec<Key> = ask.iter().cloned().collect();
            (state.for_statement(&asked, options)?, state.has_locks())
        };
        let background = &self.cluster.background;
        if !has_locks {
            background.admit_transaction()?;
        }
        let running = background.begin().ok_or(Error::Closed)?;
        let queued = background.queue(ask.iter().map(|key| key.len()).sum());
        if options.shared && self.primary().is_none() {
            return Err(Error::invalid_argument(
                "the first lock of a transaction can't be shared: write a key or lock one exclusively first",
            ));
        }
        // Before a primary is chosen: the caller may leave meanwhile.
        if let Some(for_update_ts) = options.for_update_ts.or(options.read_ts) {
            let oracle = &self.cluster.oracle;
            if !oracle.has_reached(for_update_ts) {
                let call = Call::new(io, call_options, budget::TSO_MS);
                let mut call = call.with_deadline(deadline);
                oracle.check_reached(&mut call, for_update_ts).await?;
            }
            self.raise_for_update_ts(for_update_ts);
        }
        let (primary, is_first) = self.primary_or(first)?;
        if is_first && options.only_if_exists && ask.len() > 1 {
            self.unset_primary();
            return Err(Error::invalid_argument(
                "`only_if_exists` takes one key, as long as the transaction has locked none",
            ));
        }
        let is_only_lock = !has_locks && ask.len() == 1;
        let call = Arc::new(LockCall {
            locks: self.clone(),
            call_options: call_options.clone(),
            found: Mutex::new(vec![None; ask.len()]),
            sent_keys: SentItems::none_of(ask.len()),
            keys: ask.into_iter().collect(),
            abandoned: Abandoned::default(),
            options,
            wait: LockWait::new(io.began(), options.timeout, deadline),
            deadline,
            primary,
            is_first,
            is_only_lock,
            sent: Mutex::default(),
            newest: Mutex::default(),
            may_have_missed_commit: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
            late: LateRequests::new(lock_ttl, self.cluster.late_requests.clone()),
        });
        let caller = CancelOnDrop(call.clone());
        let locked = detached(io, "lock_keys", move |io| async move {
            let (_running, _queued) = (running, queued);
            call.run(&io, turn).await
        });
        locked.await??;
        known.extend(caller.0.results());
        Ok(known)
    }

    fn plan(&self, keys: &[Key], options: &LockOptions) -> Result<Plan> {
        let of_attempt = {
            let mut state = self.state.lock();
            state.locked_by_attempt(keys, options.is_permanent)
        };
        let buffer = self.buffer.lock();
        let flags = |key: &Key| match of_attempt.get(key) {
            Some(held) => held.flags(),
            None => buffer.flags(key).unwrap_or_default(),
        };
        let mut plan = plan(keys, flags, options)?;
        let existing = plan.known.iter().filter(|(_, known)| known.exists);
        let mut existing = existing.map(|(key, _)| key);
        let refuted = existing
            .rfind(|key| buffer.presumes_not_exists(key))
            .cloned();
        drop(buffer);
        // After the flags: a call on another thread notes its conflict before it sets them.
        let conflict_ts = self.state.lock().conflict_of_attempt();
        let conflict_ts = conflict_ts.filter(|_| !options.is_permanent || options.shared);
        for (key, known) in &mut plan.known {
            let own = of_attempt.get(key).and_then(|held| held.found.conflict());
            known.conflict_ts = own.max(conflict_ts);
        }
        match refuted {
            Some(key) => {
                self.presume_nothing(keys);
                Err(Error::KeyExists { key })
            }
            None => Ok(plan),
        }
    }
}

struct LockCall {
    locks: Arc<TxnLocks>,
    call_options: Arc<CallOptions>,
    /// Sorted.
    keys: Vec<Key>,
    options: LockOptions,
    wait: LockWait,
    /// Until when the caller waits.
    deadline: Option<Instant>,
    primary: Key,
    /// Whether the first key is the primary because of this call.
    is_first: bool,
    /// Whether the transaction has no lock besides the one that is asked for: then it can't be part of a deadlock.
    is_only_lock: bool,
    /// The `for_update_ts` of the last request, and when it was sent.
    sent: Mutex<(Timestamp, Instant)>,
    /// What is known of each key, once it is locked.
    found: Mutex<Vec<Option<LockedValue>>>,
    /// The newest commit that its requests have met.
    newest: Mutex<Timestamp>,
    /// Whether a delayed lock may have hidden a newer version from any batch.
    may_have_missed_commit: AtomicBool,
    /// Whether the caller has left, or a part of the call has failed.
    is_cancelled: AtomicBool,
    abandoned: Abandoned,
    /// The keys that its requests may have locked.
    sent_keys: SentItems,
    late: LateRequests,
}

/// Cancels a call when its caller leaves.
struct CancelOnDrop(Arc<LockCall>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
        self.0.abandoned.set();
    }
}

impl LockCall {
    async fn run(&self, io: &Io<'_>, turn: Turn) -> Result<()> {
        let locked = {
            let (abandoned, work) = (self.abandoned.wait(), pin!(self.lock_all(io)));
            unattended::limit_after(io, &self.locks.cluster, abandoned, work).await
        };
        self.roll_back_late_requests(io);
        let (error, may_be_applied) = match locked {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failed)) => (failed.error, failed.may_be_applied),
            Err(stopped) => (stopped, true),
        };
        self.note_lost_request(may_be_applied);
        if self.is_first {
            self.locks.unset_primary();
        }
        self.locks.presume_nothing(&self.keys);
        // If TiKV refused the only key, there is no lock but one of the attempt before.
        let was_locked = self.locks.state.lock().remove_previous(&self.keys);
        if self.keys.len() > 1 || may_be_applied || was_locked {
            // The `for_update_ts` of such a lock is not known if the answer was lost.
            let up_to = match self.is_forced() {
                true => Timestamp::MAX,
                false => self.locks.for_update_ts(),
            };
            if self.is_first && self.keys.len() > 1 {
                self.locks.protect_later_locks(&mut self.locks.state.lock());
            }
            self.roll_back(io, turn, up_to, was_locked);
        }
        Err(error)
    }

    async fn lock_all(&self, io: &Io<'_>) -> Result<(), Failed> {
        let call = Call::new(io, &self.call_options, budget::PESSIMISTIC_LOCK_MS);
        let mut call = call
            .with_deadline(self.deadline)
            .with_late_requests(&self.late);
        let cluster = &self.locks.cluster;
        presplit(cluster, &call, &self.keys, key_of, |key| key.len()).await;
        let reached = self.locks.reach_for_update_ts(&mut call).await;
        reached.map_err(Failed::unsent)?;
        let policy = Policy {
            batch_limit: call.config().txn.commit_batch_bytes,
            concurrency: call.config().txn.commit_concurrency,
            // The others name it, so it has to be locked, and kept alive while they wait.
            first: self.is_first.then_some(0),
            // All are answered before the locks are removed.
            continue_on_error: true,
        };
        let (work, all) = (Locking { call: self, io }, (0..self.keys.len()).collect());
        fan_out(cluster, &mut call, &work, all, policy).await?;
        self.finish(&mut call).await.map_err(|error| Failed {
            error,
            may_be_applied: true,
        })
    }

    /// Removes the locks of this call in the background: those that were requested, or `all`.
    fn roll_back(&self, io: &Io<'_>, turn: Turn, up_to: Timestamp, all: bool) {
        let items = self.sent_keys.take(|_| all);
        if items.is_empty() {
            return;
        }
        let keys = items
            .iter()
            .map(|item| unattended::copy_key(&self.keys[*item]));
        let (keys, locks, call_options) = (
            keys.collect(),
            self.locks.clone(),
            self.call_options.clone(),
        );
        let running = locks.cluster.background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let (_running, _turn) = (running, turn);
            locks.remove(&io, &call_options, keys, up_to).await;
        });
    }

    /// Removes the locks that late requests take, in the background.
    fn roll_back_late_requests(&self, io: &Io<'_>) {
        let Some(late) = self
            .late
            .take()
            .filter(|_| !planted(Bug::UndoBeforeResponse))
        else {
            return;
        };
        self.locks.state.lock().after_commit.get_or_insert_default();
        let (locks, call_options) = (self.locks.clone(), self.call_options.clone());
        let running = locks.cluster.background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let _running = running;
            let prefix = locks
                .cluster
                .regions
                .codec()
                .prefix()
                .map_or(0, |it| it.len());
            while let Some(keys) = late.next().await {
                let keys = keys.iter().map(|key| Key::from(key.slice(prefix..)));
                locks
                    .remove_unwanted(&io, &call_options, keys.collect())
                    .await;
            }
        });
    }

    /// Completes what is known of the keys, all of which are locked.
    async fn finish(&self, call: &mut Call<'_>) -> Result<()> {
        if self.options.shared {
            boxed(self.complete_shared(call)).await?;
        } else if self.options.only_if_exists && self.may_have_missed_commit.load(Ordering::Acquire)
        {
            boxed(self.check_skipped(call)).await?;
        }
        self.record()
    }

    /// Checks the keys that were skipped as absent. If a delayed request has locked one, TiKV reads it at the
    /// `for_update_ts` and reports no newer commit. For keys that are not skipped, the commit detects that.
    async fn check_skipped(&self, call: &mut Call<'_>) -> Result<()> {
        let Some((key, row)) = self.read_absent(call, ValueRequest::CommitTs).await?.pop() else {
            return Ok(());
        };
        // Raise `for_update_ts` to at least that of the delayed lock, so that this call's rollback removes the lock.
        let now = self.locks.cluster.oracle.timestamp(call).await?;
        self.locks.raise_for_update_ts(now);
        Err(Error::WriteConflict(Box::new(WriteConflict {
            reason: ConflictReason::PessimisticRetry,
            conflict_commit_ts: row.commit_ts,
            ..WriteConflict::new(key, self.locks.start_ts, Timestamp::ZERO)
        })))
    }

    /// TiKV also answers "absent" for a key whose lock the transaction shares already, as after a lost response.
    async fn complete_shared(&self, call: &mut Call<'_>) -> Result<()> {
        // Nobody else can commit to the keys now.
        let rows = self.read_absent(call, ValueRequest::Value).await?;
        let mut found = self.found.lock();
        for (key, row) in rows {
            if let Ok(place) = self.keys.binary_search(&key) {
                let met = found[place].as_ref().map(|found| found.conflict_ts);
                found[place] = Some(LockedValue {
                    value: self.options.return_values.then_some(row.value),
                    exists: true,
                    conflict_ts: met.unwrap_or_default(),
                });
            }
        }
        Ok(())
    }

    /// Reads the newest version of the keys that TiKV reported as absent. Returns those that have a value.
    async fn read_absent(
        &self,
        call: &Call<'_>,
        wanted: ValueRequest,
    ) -> Result<Vec<(Key, snapshot::ReadValue)>> {
        let absent: Vec<Key> = {
            let found = self.found.lock();
            let is_absent =
                |found: &Option<LockedValue>| found.as_ref().is_none_or(|found| !found.exists);
            let keys = self.keys.iter().zip(found.iter());
            let absent = keys.filter(|(_, found)| is_absent(found));
            absent.map(|(key, _)| key.clone()).collect()
        };
        if absent.is_empty() {
            return Ok(Vec::new());
        }
        let (cluster, resolver) = (self.locks.cluster.clone(), self.locks.resolver.clone());
        let shared = ReadServices {
            cluster,
            resolver,
            safe_point: Arc::default(),
        };
        let newest = SnapshotReader::new(Arc::new(shared), Timestamp::MAX);
        // Only keys that this transaction has locked matter, so the read does not wait for the locks of others.
        let mut call_options = CallOptions::clone(&self.call_options);
        call_options.set_isolation(Isolation::ReadCommitted);
        let mut call = Call::new(call.io(), &call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline);
        let rows = newest.batch_get(&mut call, &absent, wanted).await?;
        let rows = absent.into_iter().zip(rows);
        Ok(rows.filter_map(|(key, row)| Some((key, row?))).collect())
    }

    /// Notes in the buffer which keys are locked.
    fn record(&self) -> Result<()> {
        if self.options.only_if_exists {
            self.locks.state.lock().note_rewritten(&self.keys);
        }
        let mode = match self.options.shared {
            true => FlagOp::SetKeyLockedInShareMode,
            false => FlagOp::SetKeyLockedInExclusiveMode,
        };
        let found = self.found.lock();
        let is_for_statement = self.options.read_ts.is_some() && !self.options.is_permanent;
        if let ([key], [Some(found)]) = (&self.keys[..], &found[..])
            && is_for_statement
        {
            self.record_for_statement(key, found);
            return Ok(());
        }
        // The caller may have left, and ask for the same keys again. Or it does not know of conflicts, and a
        // statement asks later.
        let met = found
            .iter()
            .flatten()
            .filter_map(LockedValue::conflict)
            .max();
        let met = met.unwrap_or_default().max(*self.newest.lock());
        self.locks.state.lock().note_conflict(met);
        let mut buffer = self.locks.buffer.lock();
        for (key, found) in self.keys.iter().zip(found.iter()) {
            let exists = found.as_ref().is_some_and(|found| found.exists);
            if self.options.only_if_exists && !exists {
                continue;
            }
            let value = match exists {
                true => FlagOp::SetKeyLockedValueExists,
                false => FlagOp::SetKeyLockedValueNotExists,
            };
            buffer.update_flags(key, &[FlagOp::SetKeyLocked, mode, value])?;
        }
        drop(buffer);
        let kept = self.keys.iter().zip(found.iter());
        let kept =
            kept.filter(|(_, found)| found.as_ref().is_some_and(|found| self.locks_key(found)));
        self.locks.state.lock().keep(kept.map(|(key, _)| key));
        let is_locked =
            |found: &Option<LockedValue>| found.as_ref().is_some_and(|found| found.exists);
        if self.is_first && self.options.only_if_exists && !found.iter().any(is_locked) {
            self.locks.unset_primary();
        }
        Ok(())
    }

    /// Notes that the only key is locked for the statement that is running.
    fn record_for_statement(&self, key: &Key, found: &LockedValue) {
        if self.locks_key(found) {
            let held = Held {
                found: found.clone(),
                primary: self.primary.clone(),
                sent_at: self.sent.lock().1,
                is_permanent: false,
                is_rewritten: false,
            };
            self.locks.state.lock().add(key, held);
        } else if self.is_first {
            self.locks.unset_primary();
        }
    }

    /// Whether a key is locked that was found so.
    fn locks_key(&self, found: &LockedValue) -> bool {
        found.exists || !self.options.only_if_exists
    }

    /// What was found out about each key. Leaves nothing.
    fn results(&self) -> BTreeMap<Key, LockedKey> {
        let found = std::mem::take(&mut *self.found.lock());
        let result = |(key, found): (&Key, Option<LockedValue>)| {
            let found = found?;
            let is_reported = self.options.read_ts.is_some() && !planted(Bug::HideConflicts);
            let locked = LockedKey {
                conflict_ts: found.conflict().filter(|_| is_reported),
                value: found.value,
                exists: found.exists,
                already_locked: false,
            };
            Some((key.clone(), locked))
        };
        self.keys.iter().zip(found).filter_map(result).collect()
    }

    /// Notes at which timestamp its only key was locked.
    ///
    /// # Errors
    ///
    /// TiKV reports a conflict with a commit that is none.
    fn note_forced(&self, locked: &LockedValue) -> Result<()> {
        let (asked, _) = *self.sent.lock();
        let locked_at = match locked.conflict() {
            Some(newer) if newer <= asked => {
                return Err(Error::protocol(format!(
                    "a key was locked at {asked}, in conflict with a commit at {newer}"
                )));
            }
            newer => newer.unwrap_or(asked),
        };
        self.locks.raise_for_update_ts(locked_at);
        if self.locks_key(locked) {
            self.locks.note_forced(&self.keys[0], locked_at);
        }
        Ok(())
    }

    fn note_lost_request(&self, is_lost: bool) {
        if is_lost && self.is_forced() {
            self.locks.state.lock().has_lost_forced_request = true;
        }
    }

    /// Whether it locks by `WakeUpModeForceLock` (client-go: only with `StartAggressiveLocking`).
    fn is_forced(&self) -> bool {
        self.keys.len() == 1
            && self.options.for_update_ts.is_none()
            && !self.options.shared
            && !self.call_options.config.next_gen
    }

    fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
    }

    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Acquire) || self.locks.has_ended()
    }
}

/// The requests of a call.
struct Locking<'a> {
    call: &'a LockCall,
    io: &'a Io<'a>,
}

/// What a batch remembers.
#[derive(Default)]
struct LockAttempts {
    /// When the last request was sent.
    sent_at: Instant,
    /// The `for_update_ts` of the last request.
    asked_at: AtomicU64,
    /// How many answers in a row came [early](EARLY).
    early: u32,
    /// How many newer versions it has met.
    newer: u32,
    /// The locks that were said to be gone after the last request.
    cleared: Vec<TxnLock>,
}

impl LockAttempts {
    fn for_update_ts(&self) -> Timestamp {
        self.asked_at.load(Ordering::Relaxed).into()
    }
}

impl BatchWork for Locking<'_> {
    type Request = kvrpcpb::PessimisticLockRequest;
    type Blocker = Blocker;
    type State = LockAttempts;

    fn key(&self, item: usize) -> &[u8] {
        &self.call.keys[item]
    }

    fn weight(&self, item: usize) -> usize {
        self.call.keys[item].len()
    }

    fn request(&self, batch: &Batch<LockAttempts>) -> kvrpcpb::PessimisticLockRequest {
        let (call, now) = (self.call, self.io.now());
        let ttl = call.locks.age(now) + call.call_options.config.txn.lock_ttl;
        // The first request has to find out whether there is anything that the statement has not read.
        let read_ts = call.options.read_ts;
        let read_ts = read_ts.filter(|_| call.newest.lock().is_zero());
        let for_update_ts = call.options.for_update_ts.or(read_ts);
        let for_update_ts = for_update_ts.unwrap_or_else(|| call.locks.for_update_ts());
        *call.sent.lock() = (for_update_ts, now);
        batch
            .state
            .asked_at
            .store(for_update_ts.as_u64(), Ordering::Relaxed);
        let params = LockParams {
            start_ts: call.locks.start_ts,
            primary: call.primary.as_bytes().clone(),
            for_update_ts,
            lock_ttl_ms: millis(ttl),
            wait_timeout: call.wait.on_the_wire(now),
            is_first_lock: call.is_only_lock,
            is_forced: call.is_forced(),
        };
        let keys = batch.items.iter().map(|item| &call.keys[*item]);
        let mut request = request(
            keys.map(|key| key.as_bytes().clone()),
            params,
            &call.options,
        );
        let buffer = call.locks.buffer.lock();
        for mutation in &mut request.mutations {
            if buffer.presumes_not_exists(&mutation.key) {
                mutation.set_assertion(kvrpcpb::Assertion::NotExist);
            }
        }
        drop(buffer);
        request
    }

    fn options(&self, batch: &mut Batch<LockAttempts>) -> SendOptions {
        batch.state.sent_at = self.io.now();
        SendOptions {
            is_retry: batch.is_retry,
            ..SendOptions::new(Kind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        self.call.sent_keys.add(items);
    }

    fn on_answer(
        &self,
        batch: &mut Batch<LockAttempts>,
        answer: kvrpcpb::PessimisticLockResponse,
    ) -> Result<BatchOutcome<Blocker>> {
        let call = self.call;
        call.note_lost_request(batch.is_retry);
        match judge(answer, batch.items.len(), &call.options) {
            LockResponseVerdict::Locked(locked) => {
                match &locked[..] {
                    [locked] if call.is_forced() => call.note_forced(locked)?,
                    _ if call.locks.may_have_lock_above(batch.state.for_update_ts()) => {
                        call.may_have_missed_commit.store(true, Ordering::Release);
                        let items = batch.items.iter().zip(&locked);
                        for (item, _) in items.filter(|(_, found)| call.locks_key(found)) {
                            call.locks
                                .note_forced(&call.keys[*item], batch.state.for_update_ts());
                        }
                    }
                    _ => call
                        .locks
                        .remove_forced(batch.items.iter().map(|item| &call.keys[*item])),
                }
                let (mut found, newest) = (call.found.lock(), *call.newest.lock());
                for (item, mut locked) in batch.items.iter().zip(locked) {
                    locked.conflict_ts = locked.conflict_ts.max(newest);
                    found[*item] = Some(locked);
                }
                drop(found);
                if call.is_first && batch.items.first() == Some(&0) {
                    let (call_options, sent_at) = (call.call_options.clone(), batch.state.sent_at);
                    call.locks.start_heartbeats(self.io, call_options, sent_at);
                }
                Ok(BatchOutcome::Done)
            }
            LockResponseVerdict::Blocked(blocker) => Ok(BatchOutcome::Blocked(blocker)),
            LockResponseVerdict::Fail(error) => {
                call.cancel();
                Err(error)
            }
        }
    }

    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        attempts: &'a mut LockAttempts,
        blocker: Blocker,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let passed = self.wait(call, attempts, blocker).await;
            if passed.is_err() {
                self.call.cancel();
            }
            passed
        })
    }
}

impl Locking<'_> {
    /// Finds out whether the keys are worth another request. It is TiKV that waits for a lock.
    async fn wait(
        &self,
        call: &mut Call<'_>,
        attempts: &mut LockAttempts,
        blocker: Blocker,
    ) -> Result<()> {
        let (locks, wait) = (&self.call.locks, self.call.wait);
        let is_early = call.now() - attempts.sent_at < EARLY;
        attempts.early = if is_early { attempts.early + 1 } else { 0 };
        let mut pause = (attempts.early > 1).then_some(BackoffKind::LockTaken);
        let cause = match blocker {
            // TiKV also reports a conflict, with commit timestamp 0, when the awaited lock was rolled back. The next
            // request is sent at once, or the restarted owner would lock the key first.
            Blocker::NewerVersion(conflict) => {
                locks.raise_for_update_ts(conflict.conflict_commit_ts);
                locks.reach_for_update_ts(call).await?;
                attempts.newer += 1;
                {
                    let mut newest = self.call.newest.lock();
                    *newest = newest.max(conflict.conflict_commit_ts);
                }
                if wait.is_over(call.now()) && attempts.newer >= NEWER_VERSIONS_MAX {
                    return Err(Error::WriteConflict(conflict));
                }
                Error::WriteConflict(conflict)
            }
            Blocker::Locks { held, to_resolve } => {
                locks.resolver.list_wait(call, locks.start_ts, &to_resolve);
                let is_alive = to_resolve.is_empty() || {
                    let resolved = locks.resolver.resolve(call, CALLER, to_resolve.clone());
                    resolved.await?.wait_ms.is_some()
                };
                if is_alive {
                    attempts.cleared.clear();
                    let now = call.now();
                    if wait.is_over(now) {
                        return Err(held.after_waiting(wait.waited(now)));
                    }
                } else {
                    // Locks that were cleared and are there again did not go, whatever the store said.
                    if to_resolve == attempts.cleared {
                        pause = Some(BackoffKind::TxnLockFast);
                    }
                    attempts.cleared = to_resolve;
                }
                held
            }
        };
        if locks.cluster.background.is_closed() {
            return Err(Error::Closed);
        }
        if self.call.is_cancelled() {
            return Err(cause);
        }
        match pause {
            Some(kind) => call.back_off(kind, cause).await,
            None => Ok(()),
        }
    }
}
