//! The background task that commits one group, with ordinary transactions.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, select};

use crate::api::transact::attempts::AttemptMembers;
use crate::api::transaction::{Transaction, TransactionOptions, WriteIntent};
use crate::api::transaction_client::TransactionClient;
use crate::base::{Committed, Error, Instant, Key, Mutex, Result, Why, boxed};
use crate::driver::io::spawn;
use crate::driver::{Io, TxnMeasure};
use crate::group::{
    CLOSURE_WAIT, GROUP_BYTES_MAX, GroupId, GroupKind, GroupQueue, StartedGroup, next_check,
};
use crate::plant;
use crate::task::until;
use crate::txn::contention::{CallKind, Lane, Schedule};

/// Changes a queue, then wakes its tasks and starts its new groups. `client` is that of any of its
/// members.
pub(super) fn change_queue<T>(
    client: &TransactionClient,
    queue: &Arc<Mutex<GroupQueue>>,
    change: impl FnOnce(&mut GroupQueue) -> T,
) -> T {
    let mut locked = queue.lock();
    let output = change(&mut locked);
    let effects = locked.take_effects();
    // The effects run without the lock: woken tasks lock the queue, and so does a `GroupTask` that
    // the driver drops at once.
    drop(locked);
    for waker in effects.woken {
        waker.wake();
    }
    for group in effects.started {
        GroupTask::spawn(client, queue.clone(), group);
    }
    output
}

/// The work of one group. It keeps the driver alive, but stops when the last member has left.
struct GroupTask {
    client: TransactionClient,
    queue: Arc<Mutex<GroupQueue>>,
    id: GroupId,
    kind: GroupKind,
}

impl GroupTask {
    fn spawn(client: &TransactionClient, queue: Arc<Mutex<GroupQueue>>, group: StartedGroup) {
        let task = GroupTask {
            client: client.with(|options| {
                // Each member keeps its own deadline, and its own limit for settling.
                options.timeout = None;
                options.auto_settle = None;
                options.backoff_cause = Some(group.backoff_cause);
                // Only a transaction in one request can commit in one phase.
                if options.config.txn.commit_batch_bytes < GROUP_BYTES_MAX {
                    Arc::make_mut(&mut options.config).txn.commit_batch_bytes = GROUP_BYTES_MAX;
                }
            }),
            queue,
            id: group.id,
            kind: group.kind,
        };
        spawn(&client.handle.driver, "group_commit", move |io| {
            boxed(async move { task.commit_and_watch(&io).await })
        });
    }

    /// Commits the group unless it ends first, and checks it at intervals while that takes long.
    async fn commit_and_watch(&self, io: &Io<'_>) {
        let began = io.now();
        self.with_queue(|queue| queue.start(self.id, began));
        let ended = poll_fn(|cx| self.with_queue(|queue| queue.poll_ended(self.id, cx.waker())));
        let commit = pin!(self.commit(io));
        let mut work = select(ended, commit);
        let mut age = Duration::ZERO;
        loop {
            age = next_check(age);
            match until(io, Some(began + age), Why::Response, &mut work).await {
                Ok(_) => return,
                Err(Error::DeadlineExceeded(_)) => {}
                // The driver is closed, and has no timers any more.
                Err(_) => break,
            }
            let now = io.now();
            let spans_regions = self.spans_regions();
            self.with_queue(|queue| queue.check_slow(self.id, age, spans_regions, now));
        }
        self.with_queue(|queue| queue.release_keys(self.id));
        work.await;
    }

    async fn commit(&self, io: &Io<'_>) {
        let result = match self.kind {
            GroupKind::Region => boxed(self.commit_once(io)).await,
            GroupKind::Key => boxed(self.commit_with_retries(io)).await,
        };
        if result.is_ok() {
            let size = self.with_queue(|queue| queue.size_of(self.id));
            io.note(TxnMeasure::GroupCommit(size));
        }
        let now = io.now();
        let spans_regions = result.is_err() && self.spans_regions();
        self.with_queue(|queue| queue.end(self.id, &result, spans_regions, now));
    }

    fn spans_regions(&self) -> bool {
        let regions = &self.client.shared.cluster.regions;
        let bounds = self.with_queue(|queue| queue.bounds_of(self.id));
        bounds.is_some_and(|(first, last)| regions.are_cached_apart(&first, &last))
    }

    /// Makes the only attempt of a region group.
    async fn commit_once(&self, io: &Io<'_>) -> Result<Committed> {
        // A lock fails the attempt at once, so that the other keys can go on without that one.
        let options = base_options().fail_on_locks(true).resolve_locks(false);
        let options = plant!(GroupWaitsForLocks => base_options(), else options);
        let txn = self.begin_first(&options).await?;
        self.prepare(io, &txn).await?;
        txn.commit().await
    }

    /// Makes the attempts of a key group, with the loop and the rule of a single call.
    async fn commit_with_retries(&self, io: &Io<'_>) -> Result<Committed> {
        let options = base_options();
        let kind = self.call_kind();
        let mut body = |txn: Transaction| async move { self.prepare(io, &txn).await };
        let attempts = self
            .client
            .run_attempts(io, &options, kind, Some(self), &mut body);
        let body_result = attempts.await?;
        let ((), committed) = body_result?;
        Ok(committed)
    }

    /// Reads the keys of the updates, lets their closures run, and buffers all writes.
    async fn prepare(&self, io: &Io<'_>, txn: &Transaction) -> Result<()> {
        let shared_commits = &self.client.shared.shared_commits;
        let has_unrelated_keys = self.kind == GroupKind::Region;
        let shared_commit = shared_commits.create(has_unrelated_keys);
        let now = io.now();
        let keys =
            self.with_queue(|queue| queue.begin_attempt(self.id, shared_commit.clone(), now));
        if !keys.is_empty() {
            self.run_closures(io, txn, keys).await?;
        }
        let now = io.now();
        let writes = self.with_queue(|queue| queue.seal(self.id, now));
        // The group has no members left, so no call gets this error.
        let writes = writes.ok_or(Error::TransactionEnded)?;
        let deadline = self.schedule().and_then(|schedule| schedule.deadline);
        txn.share_commit(shared_commit, deadline);
        txn.write(&writes, WriteIntent::Overwrite).await
    }

    /// Reads `keys`, offers their values to the updates, and waits briefly for the decisions.
    async fn run_closures(&self, io: &Io<'_>, txn: &Transaction, keys: Vec<Key>) -> Result<()> {
        let values = match &keys[..] {
            [key] => vec![txn.get(key).await?],
            keys => txn.batch_get(keys.to_vec()).await?,
        };
        let key_turns = &self.client.shared.key_turns;
        let busy = key_turns.busy_keys(Lane::Exclusive, &keys, keys.len());
        self.with_queue(|queue| queue.offer(self.id, keys, values, &busy));
        let decided =
            poll_fn(|cx| self.with_queue(|queue| queue.poll_decided(self.id, cx.waker())));
        let end = plant!(GroupWaitsForPolls => None, else Some(io.now() + CLOSURE_WAIT));
        _ = until(io, end, Why::Application, decided).await;
        Ok(())
    }

    /// Locks the queue for `change`, and then carries out the effects. See [`change_queue`].
    fn with_queue<T>(&self, change: impl FnOnce(&mut GroupQueue) -> T) -> T {
        change_queue(&self.client, &self.queue, change)
    }
}

impl AttemptMembers for GroupTask {
    /// A group that updates one key admits the calls that arrive during its first request for a
    /// timestamp, and then needs a newer one. Such a group begins when the previous group on its
    /// key ends, just before the previous group's callers make their next calls. Without this step,
    /// each group would have only half of the callers.
    fn begin_first<'a>(
        &'a self,
        options: &'a TransactionOptions,
    ) -> BoxFuture<'a, Result<Transaction>> {
        boxed(async move {
            let txn = self.client.begin_with(options.clone()).await?;
            let now = self.client.handle.driver.now();
            let has_admitted = self.with_queue(|queue| {
                if !queue.has_updates(self.id) {
                    return false;
                }
                queue.admit_to_only_key(self.id, now)
            });
            if plant!(GroupKeepsOldTimestamp => false, else has_admitted) {
                return self.client.begin_with(options.clone()).await;
            }
            Ok(txn)
        })
    }

    fn on_lost(&self, cause: Option<&Error>) {
        self.with_queue(|queue| queue.discard_attempt(self.id, cause));
    }

    fn admit(&self, now: Instant) {
        self.with_queue(|queue| queue.admit_to_only_key(self.id, now));
    }

    fn remove_too_late(&self, now: Instant) {
        self.with_queue(|queue| queue.remove_too_late(self.id, now));
    }

    fn call_kind(&self) -> CallKind {
        if self.with_queue(|queue| queue.has_updates(self.id)) {
            CallKind::Optimistic
        } else {
            CallKind::Blind
        }
    }

    fn schedule(&self) -> Option<Schedule> {
        self.with_queue(|queue| queue.schedule_of(self.id))
    }
}

impl Drop for GroupTask {
    fn drop(&mut self) {
        self.with_queue(|queue| queue.abandon(self.id));
    }
}

/// The options of a group's transactions.
///
/// All members began before the request for the start timestamp, and depend only on its snapshot.
/// So the commit needs no second timestamp.
fn base_options() -> TransactionOptions {
    TransactionOptions::optimistic().causal_consistency(true)
}
