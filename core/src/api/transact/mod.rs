//! `transact`: the loop that retries a transaction after conflicts. `queue` decides whether and
//! when an attempt is retried. `closure` adapts closures that have state. `update` runs the loop
//! for one key.

mod backoff;
mod closure;
mod queue;
mod update;

use std::borrow::Cow;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;

pub use self::closure::share_closure;
pub use self::update::{Update, Updated};

use self::backoff::HeadBackoff;
use self::queue::{QueuePolicy, Retry, end_of_wait};
use super::transaction::{Transaction, TransactionOptions};
use super::transaction_client::TransactionClient;
use crate::base::{
    BackoffKind, Committed, DeadlineExceeded, Error, Instant, OnDrop, Result, Why, boxed,
};
use crate::call::{SharedDeadline, counted};
use crate::commit::Purpose;
use crate::driver::Io;
use crate::plant;
use crate::task::{QueuePermit, until};
use crate::telemetry::event::{Event, SLOW_CALL, SLOW_CALL_FAILURES};
use crate::txn::buffer::KeyWrite;

/// The longest time that a call may block others at the head of a queue. It may be waiting for
/// something else.
const TURN_MAX: Duration = Duration::from_secs(1);

/// The time after the deadline in which a pending call of the closure may return. It has the same
/// deadline, so it only needs to be scheduled.
const PENDING_CALL_GRACE: Duration = Duration::from_millis(20);

/// The time limit for checking a failed closure's locks after a temporary error.
const CHECK_IN_OUTAGE_MAX: Duration = Duration::from_secs(1);

/// The conflicts that one call has met so far.
struct Conflicts {
    label: &'static str,
    began: Instant,
    count: u32,
    last: Option<Error>,
    is_reported: bool,
}

impl Conflicts {
    fn new(label: &'static str, began: Instant) -> Self {
        Conflicts {
            label,
            began,
            count: 0,
            last: None,
            is_reported: false,
        }
    }

    /// Records and reports a conflict.
    fn add(&mut self, io: &Io<'_>, cause: Error) {
        let elapsed = io.now().since(self.began);
        self.count += 1;
        self.last = Some(cause.clone());
        io.report_retry(BackoffKind::TxnLockFast, Duration::ZERO, &cause);
        let is_slow = elapsed >= SLOW_CALL || self.count >= SLOW_CALL_FAILURES;
        if is_slow && !std::mem::replace(&mut self.is_reported, true) {
            io.report(&Event::SlowCall {
                call: self.label,
                region: None,
                store: None,
                elapsed,
                attempts: self.count,
                queued: Duration::ZERO,
                cause: Some(cause),
            });
        }
    }

    /// Adds the last conflict to the error if the deadline passed after conflicts.
    fn add_to_timeout(&self, error: Error) -> Error {
        match (error, &self.last) {
            (Error::DeadlineExceeded(exceeded), Some(conflict)) => {
                let (waiting_for, attempts) = (exceeded.waiting_for, self.count + 1);
                let exceeded = DeadlineExceeded::new(waiting_for, attempts, Some(conflict.clone()));
                Error::DeadlineExceeded(Box::new(exceeded))
            }
            (error, _) => error,
        }
    }
}

/// # Transactions that are retried
impl TransactionClient {
    /// Runs `body` in an optimistic transaction and commits it.
    ///
    /// Retries the whole transaction after a conflict, until it commits, `body` fails for another
    /// reason, or the client's [timeout](Self::with_timeout) expires. The timeout covers all
    /// attempts.
    ///
    /// A conflict is detected even if `body` converts it to another error type. Since `body` may
    /// run several times, its side effects must be safe to repeat. An
    /// [undetermined](Error::is_undetermined) commit is never retried. The commit starts when
    /// `body` returns: it does not include later writes of tasks that `body` has spawned.
    ///
    /// If the compiler cannot infer the error type, end `body` with `Ok::<_, tikv::Error>(())`.
    ///
    /// Optimistic calls of one client that conflict on a key wait in a local queue, so that they do
    /// not starve each other. So `body` can run again even after it returned `Ok` without a
    /// conflict, if other calls are waiting for one of its keys. A call leaves the queue shortly
    /// before its timeout, and tries anyway. Pessimistic transactions do not wait in these queues
    /// and can starve them: use one mode for a busy key. If many clients write one key, choose the
    /// [pessimistic](Self::transact_with) one, which waits in TiKV's queue.
    ///
    /// [`causal_consistency`](TransactionOptions::causal_consistency) saves a round trip. It is
    /// safe if `body` learns of other commits only through its own transaction.
    ///
    /// ```
    /// # use tikv_core::TransactionClient;
    /// #[derive(Debug, thiserror::Error)]
    /// enum ShopError {
    ///     #[error("sold out")]
    ///     SoldOut,
    ///     #[error(transparent)]
    ///     Store(#[from] tikv_core::Error),
    /// }
    ///
    /// # async fn example(client: TransactionClient) -> Result<(), ShopError> {
    /// client
    ///     .transact(async |txn| {
    ///         let stock = txn.get("stock/7").await?.ok_or(ShopError::SoldOut)?;
    ///         txn.put("sold/7", stock).await?;
    ///         txn.delete("stock/7").await?;
    ///         Ok(())
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Closures
    ///
    /// | closure | pass it |
    /// |---|---|
    /// | `async` that only borrows variables immutably | as it is |
    /// | not `async`, and returns an `async move` block | as it is |
    /// | `async move` that uses an owned value | in [`transact_fn!`](crate::transact_fn) |
    /// | `async` that changes a variable | in [`transact_fn!`](crate::transact_fn) |
    ///
    /// All of them can be spawned. Without the macro, the last two fail with:
    ///
    /// ```text
    /// async closure does not implement `FnMut` because it captures state from its environment
    /// ```
    ///
    /// Give a wrapper the bounds of this function. It then takes the same closures:
    ///
    /// ```
    /// # use tikv_core::{Result, Transaction, TransactionClient};
    /// async fn logged<T, Fut>(
    ///     client: &TransactionClient,
    ///     mut body: impl FnMut(Transaction) -> Fut,
    /// ) -> Result<T>
    /// where
    ///     Fut: Future<Output = Result<T>>,
    /// {
    ///     let attempt = |txn| {
    ///         println!("an attempt begins");
    ///         body(txn)
    ///     };
    ///     client.transact(attempt).await
    /// }
    /// ```
    ///
    /// With a bound of `AsyncFn` or `AsyncFnMut`, `tokio::spawn` rejects the wrapper's future as
    /// soon as the closure borrows a variable:
    ///
    /// ```text
    /// implementation of `Send` is not general enough
    /// implementation of `std::marker::Send` is not general enough
    /// ```
    ///
    /// # Errors
    ///
    /// The error of [`begin`](Self::begin), of `body` or of the commit. [`Error::DeadlineExceeded`]
    /// if the timeout expires. If `body` is then waiting for a call of the transaction, that call
    /// returns the error. If it is waiting for anything else, it is dropped.
    ///
    /// # Dropping the future
    ///
    /// A commit that has begun continues. Before that, the transaction is rolled back, even if a
    /// clone of it still exists.
    pub async fn transact<T, E, F, Fut>(&self, body: F) -> Result<T, E>
    where
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.transact_with(TransactionOptions::optimistic(), body)
            .await
    }

    /// Runs `body` like [`transact`](Self::transact), in a transaction with the given options.
    ///
    /// A pessimistic transaction is retried after a deadlock, and if it has lost its locks. The
    /// locks are also checked if `body` fails, since its error may come from a value that a lost
    /// lock did not protect. The check prewrites the locked keys and rolls them back. That takes
    /// one more round trip, and in an outage as long as a commit.
    ///
    /// If the check itself fails, its error is returned instead, unless the last call of `body` had
    /// failed with a [temporary](Error::is_temporary) error. Locks that a dropped
    /// [statement](crate::FairLocking) has released are not checked: finish the statement before
    /// you return an error that depends on them.
    ///
    /// In a pessimistic transaction, use [`get_for_update`](Transaction::get_for_update) for every
    /// value that the decisions of `body` depend on, such as whether an earlier call has done the
    /// work already.
    ///
    /// ```
    /// # use tikv_core::{Result, TransactionClient, TransactionOptions};
    /// # async fn example(client: TransactionClient) -> Result<()> {
    /// let options = TransactionOptions::pessimistic();
    /// client
    ///     .transact_with(options, async |txn| {
    ///         if let Some(value) = txn.get_for_update("from").await? {
    ///             txn.put("to", value).await?;
    ///         }
    ///         txn.delete("from").await
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`transact`](Self::transact). [`Error::InvalidArgument`]: the options set
    /// [`start_ts`](TransactionOptions::start_ts) or
    /// [`fail_on_locks`](TransactionOptions::fail_on_locks), or turn
    /// [`resolve_locks`](TransactionOptions::resolve_locks) off.
    ///
    /// # Dropping the future
    ///
    /// As [`transact`](Self::transact).
    pub async fn transact_with<T, E, F, Fut>(
        &self,
        options: TransactionOptions,
        mut body: F,
    ) -> Result<T, E>
    where
        // Not an `AsyncFnMut` of a reference: its future could not be spawned
        // (rust-lang/rust#96865). An `async |txn| { .. }` satisfies this bound too.
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let ended = self.run("transact", &options, false, &mut body).await?;
        ended.map(|(output, _)| output)
    }

    /// Commits writes that depend on no read, and retries after conflicts.
    pub(super) fn write_blindly<'a>(
        &'a self,
        label: &'static str,
        writes: &'a [KeyWrite],
        is_insert: bool,
    ) -> BoxFuture<'a, Result<Committed>> {
        boxed(async move {
            // The writes were fixed before the start timestamp was requested, so that timestamp is
            // not below any commit that they can depend on.
            let options = TransactionOptions::optimistic().causal_consistency(true);
            let mut body = |txn: Transaction| async move { txn.write(writes, is_insert).await };
            Ok(self.run(label, &options, true, &mut body).await??.1)
        })
    }

    /// Runs a whole call. The inner result is that of `body`.
    fn run<T, E, Fut: Future<Output = Result<T, E>>>(
        &self,
        label: &'static str,
        options: &TransactionOptions,
        is_blind: bool,
        body: &mut impl FnMut(Transaction) -> Fut,
    ) -> impl Future<Output = Result<Result<(T, Committed), E>>> {
        counted!(self.handle.driver, label, |io| {
            self.handle.call_options.mark_internal(io);
            options.check_for_transact()?;
            let mut client = Cow::Borrowed(self);
            let deadline = self.deadline().map(SharedDeadline::new);
            if deadline.is_some() {
                client.to_mut().handle.options_mut().transact = deadline.clone();
            }
            let _lift = OnDrop(|| deadline.iter().for_each(|it| it.lift()));
            let mut conflicts = Conflicts::new(label, io.began());
            let queue = QueuePolicy::new(&self.shared.key_queues, is_blind);
            let ended = client.run_attempts(io, options, body, queue, &mut conflicts);
            let ended = ended.await;
            ended.map_err(|error| conflicts.add_to_timeout(error))
        })
    }

    /// Runs attempts until one ends without a conflict. The inner result is that of `body`.
    async fn run_attempts<T, E, Fut: Future<Output = Result<T, E>>>(
        &self,
        io: &Io<'_>,
        options: &TransactionOptions,
        body: &mut impl FnMut(Transaction) -> Fut,
        mut queue: QueuePolicy<'_>,
        conflicts: &mut Conflicts,
    ) -> Result<Result<(T, Committed), E>> {
        loop {
            let began = io.now();
            let txn = &self.begin_with(options.clone()).await?;
            // The transaction ends with its attempt, even if the closure has kept a clone.
            let _end = OnDrop(|| txn.abandon());
            let cause = match self.run_body(io, body(txn.clone().managed())).await? {
                Ok(output) => {
                    if let Some(turn) = queue.before_commit(txn.mode(), |key| txn.touches(key)) {
                        txn.abandon();
                        self.wait_for_turn(io, turn, io.now() - began).await?;
                        queue.after_wait();
                        continue;
                    }
                    match txn.end(Purpose::Commit, None).await {
                        Err(error) if error.is_retryable() => error,
                        committed => return committed.map(|it| Ok((output, it))),
                    }
                }
                Err(failed) => match end_failed(txn, io.now()).await? {
                    Some(cause) => cause,
                    None => {
                        io.end_as(txn.errors().result_of_closure());
                        return Ok(Err(failed));
                    }
                },
            };
            let key = match &cause {
                Error::WriteConflict(conflict) => Some(conflict.key.clone()),
                _ => None,
            };
            let Some(retry) = queue.retry() else {
                return Err(cause);
            };
            conflicts.add(io, cause);
            self.handle
                .call_options
                .update_stats(|it| it.commit.retries += 1);
            if retry == Retry::AtOnce {
                continue;
            }
            let took = io.now() - began;
            match queue.after_conflict(key) {
                Some(turn) => self.wait_for_turn(io, turn, took).await?,
                None => {
                    let backoff = queue.next_backoff(took);
                    boxed(self.back_off_as_head(io, &mut queue, backoff, took)).await?;
                }
            }
        }
    }

    /// The deadline of a call that begins now.
    fn deadline(&self) -> Option<Instant> {
        self.handle.call_options.deadline(self.handle.driver.now())
    }

    /// Runs one attempt of the closure until the deadline.
    async fn run_body<F: Future>(&self, io: &Io<'_>, body: F) -> Result<F::Output> {
        let mut body = pin!(body);
        let timeout = match until(io, self.deadline(), Why::Application, body.as_mut()).await {
            Err(timeout @ Error::DeadlineExceeded(_)) => timeout,
            ended => return ended,
        };
        // The error of a pending call says which server it was waiting for.
        let pending = self.handle.call_options.transact.as_ref();
        let returned = poll_fn(|cx| match body.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if pending.is_some_and(|it| it.pending.count() > 0) => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
        });
        let grace = Some(io.now() + PENDING_CALL_GRACE);
        let returned = until(io, grace, Why::Application, returned).await;
        returned.ok().flatten().ok_or(timeout)
    }

    /// Backs off when no call of this client is ahead.
    async fn back_off_as_head(
        &self,
        io: &Io<'_>,
        queue: &mut QueuePolicy<'_>,
        backoff: HeadBackoff,
        took: Duration,
    ) -> Result<()> {
        if backoff.lets_blind_writes_pass {
            queue.let_blind_writes_pass();
        }
        if let Some(window) = backoff.outside {
            let key = queue.leave();
            self.back_off(io, window).await?;
            if let Some(turn) = queue.after_conflict(key) {
                return self.wait_for_turn(io, turn, took).await;
            }
        }
        self.back_off(io, backoff.at_head).await
    }

    /// Waits until `turn` is at the head of its queue, after an attempt that lasted `took`. Skips a
    /// head that takes too long, and leaves the queue in time for a last attempt.
    async fn wait_for_turn(&self, io: &Io<'_>, turn: &QueuePermit, took: Duration) -> Result<()> {
        let deadline = self.deadline();
        let end = deadline.map_or(Instant::FAR_FUTURE, |at| end_of_wait(io.now(), at, took));
        loop {
            let (head, latest) = (turn.head(), end.min(io.now() + TURN_MAX));
            match until(io, Some(latest), Why::Turn, turn.wait()).await {
                Err(Error::DeadlineExceeded(_)) if latest < end => {
                    head.into_iter().for_each(|head| turn.pass_over(head));
                }
                Err(Error::DeadlineExceeded(_)) if Some(io.now()) < deadline => {
                    turn.leave();
                    return Ok(());
                }
                ended => return ended,
            }
        }
    }

    /// Backs off after a conflict, for a random part of `window`.
    async fn back_off(&self, io: &Io<'_>, window: Duration) -> Result<()> {
        let micros = window.as_micros() as u64;
        let micros = micros / 10 + self.handle.call_options.random().below(micros.max(1));
        let why = Why::Backoff(BackoffKind::TxnLockFast);
        let end = io.now() + Duration::from_micros(micros);
        until(io, self.deadline(), why, io.sleep_until(end, why)).await
    }
}

/// Ends an attempt whose closure has failed. Returns the cause for a retry, if any. Fails if it is
/// unknown whether the transaction had kept its locks.
async fn end_failed(txn: &Transaction, now: Instant) -> Result<Option<Error>> {
    let cause = txn.errors().retryable();
    if cause.is_some() || !needs_lock_check(txn) {
        txn.abandon();
        return Ok(cause);
    }
    let is_outage = txn.errors().is_in_outage();
    let until = is_outage.then(|| now + CHECK_IN_OUTAGE_MAX);
    match txn.end(Purpose::CheckLocks, until).await {
        Ok(_) => Ok(None),
        Err(error) if error.is_retryable() => Ok(Some(error)),
        // The closure has probably returned the first error of the same outage. Keep that one.
        Err(_) if is_outage => Ok(None),
        // The closure has left a statement open.
        Err(Error::InvalidArgument { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the error of a failed closure may come from a value that a lost lock did not protect.
fn needs_lock_check(txn: &Transaction) -> bool {
    plant!(TrustFailedBody => false);
    txn.is_pessimistic()
}
