//! One batch of a lock call: builds its request, handles the response, and decides on a retry.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::call::LockCall;
use super::request::request;
use super::response::{Blocker, LockResponseVerdict, judge};
use crate::base::{BackoffKind, Error, Instant, Result, Timestamp, boxed};
use crate::call::Call;
use crate::dispatch::{Batch, BatchOutcome, BatchWork, RequestKind, SendOptions};
use crate::driver::Io;
use crate::txn::lock::TxnLock;
use crate::txn::lock::verdict::LockCaller;

/// TiKV normally waits before it reports a blocker. If responses repeatedly arrive sooner than
/// this, the client backs off.
const EARLY: Duration = Duration::from_millis(10);
/// The number of write conflicts at which a call fails once its wait is over.
const NEWER_VERSIONS_MAX: u32 = 3;

/// Locks do not have to commit later because of a request that waits for them.
const CALLER: LockCaller = LockCaller::Writer {
    start_ts: Timestamp::ZERO,
};

/// The requests of a call.
pub(super) struct Locking<'a> {
    pub(super) call: &'a LockCall,
    pub(super) io: &'a Io<'a>,
}

/// The state of a batch across its attempts.
#[derive(Default)]
pub(super) struct LockAttempts {
    /// The send time of the last request.
    sent_at: Instant,
    /// The `for_update_ts` of the last request.
    for_update_ts: AtomicU64,
    /// The number of consecutive responses that came [early](EARLY).
    early: u32,
    /// The number of write conflicts so far.
    newer: u32,
    /// The locks that were resolved after the last request.
    cleared: Vec<TxnLock>,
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
        // The first request has to find out whether there is anything that the statement has not
        // read.
        let read_ts = call.options.read_ts;
        let read_ts = read_ts.filter(|_| call.newest.lock().is_zero());
        let for_update_ts = call.options.for_update_ts.or(read_ts);
        let for_update_ts = for_update_ts.unwrap_or_else(|| *call.for_update_ts.lock());
        *call.sent.lock() = (for_update_ts, now);
        let last = &batch.state.for_update_ts;
        last.store(for_update_ts.as_u64(), Ordering::Relaxed);
        request(call, &batch.items, for_update_ts, now)
    }

    fn options(&self, batch: &mut Batch<LockAttempts>) -> SendOptions {
        batch.state.sent_at = self.io.now();
        SendOptions {
            is_retry: batch.is_retry,
            ..SendOptions::new(RequestKind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        self.call.sent_keys.add(items);
    }

    fn on_response(
        &self,
        batch: &mut Batch<LockAttempts>,
        response: kvrpcpb::PessimisticLockResponse,
    ) -> Result<BatchOutcome<Blocker>> {
        let call = self.call;
        call.note_lost_request(batch.is_retry);
        match judge(response, batch.items.len(), &call.options) {
            LockResponseVerdict::Locked(locked) => {
                let sent_ts = Timestamp::from(batch.state.for_update_ts.load(Ordering::Relaxed));
                let keys = batch.items.iter().map(|item| &call.keys[*item]);
                match &locked[..] {
                    [locked] if call.is_forced() => call.note_forced(locked)?,
                    _ if call.locks.may_have_lock_above(sent_ts) => {
                        call.may_have_missed_commit.store(true, Ordering::Release);
                        for (key, _) in keys.zip(&locked).filter(|(_, it)| call.locks_key(it)) {
                            call.locks.note_forced(key, sent_ts);
                        }
                    }
                    _ => call.locks.remove_forced(keys),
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
            LockResponseVerdict::Fail(mut error) => {
                call.cancel();
                if let Error::Deadlock(deadlock) = &mut error {
                    deadlock.is_call_retryable = deadlock.cycle.iter().any(|wait| {
                        wait.held_by == call.locks.start_ts
                            && call.keys.binary_search(&wait.key).is_ok()
                    });
                }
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
            let waited = self.wait(call, attempts, blocker).await;
            waited.inspect_err(|_| self.call.cancel())
        })
    }
}

impl Locking<'_> {
    /// Decides whether to retry, and backs off if needed. The wait for a lock happens in TiKV.
    async fn wait(
        &self,
        call: &mut Call<'_>,
        attempts: &mut LockAttempts,
        blocker: Blocker,
    ) -> Result<()> {
        let (locks, wait) = (&self.call.locks, self.call.wait);
        let is_early = call.now() - attempts.sent_at < EARLY;
        attempts.early = if is_early { attempts.early + 1 } else { 0 };
        let mut backoff = (attempts.early > 1).then_some(BackoffKind::LockTaken);
        let cause = match blocker {
            // TiKV also reports a conflict, with commit timestamp 0, when the awaited lock was
            // rolled back. The next request is sent at once, or the restarted owner would lock the
            // key first.
            Blocker::NewerVersion(conflict) => {
                locks.raise_for_update_ts(conflict.conflict_commit_ts);
                self.call.reach_for_update_ts(call).await?;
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
            Blocker::Locks {
                held,
                mut to_resolve,
            } => {
                if self.call.options.skips_held {
                    to_resolve.retain(|lock| !locks.is_held(lock, call.now()));
                }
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
                    // Locks that reappear were not removed, although the store reported success.
                    if to_resolve == attempts.cleared {
                        backoff = Some(BackoffKind::TxnLockFast);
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
        match backoff {
            Some(kind) => call.back_off(kind, cause).await,
            None => Ok(()),
        }
    }
}
