//! The background task that commits one group, with ordinary transactions.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;

use futures_util::future::select;

use crate::api::transact::attempts::{AttemptMembers, TxnAttempts};
use crate::api::transaction::{Transaction, TransactionOptions};
use crate::api::transaction_client::TransactionClient;
use crate::base::{Committed, Error, Instant, Mutex, Result, Why, boxed};
use crate::driver::io::spawn;
use crate::driver::{Io, TxnMeasure};
use crate::group::{
    CLOSURE_WAIT, GROUP_BYTES_MAX, GroupId, GroupKind, GroupQueue, SLOT_TIME, STALL_TIME,
};
use crate::plant;
use crate::task::until;
use crate::txn::contention::{CallKind, Schedule};

const LABEL: &str = "group_commit";

/// Changes a queue, then wakes its tasks and starts its new groups. `client` is that of any of its
/// members.
pub(super) fn change_queue<T>(
    client: &TransactionClient,
    queue: &Arc<Mutex<GroupQueue>>,
    change: impl FnOnce(&mut GroupQueue) -> T,
) -> T {
    let mut locked = queue.lock();
    let (output, effects) = (change(&mut locked), locked.take_effects());
    drop(locked);
    effects.woken.into_iter().for_each(Waker::wake);
    for (id, kind) in effects.started {
        GroupTask::spawn(client, queue.clone(), id, kind);
    }
    output
}

/// The work of one group. It keeps the driver alive, but stops when the last member has left.
struct GroupTask {
    client: TransactionClient,
    queue: Arc<Mutex<GroupQueue>>,
    id: GroupId,
}

impl GroupTask {
    fn spawn(
        client: &TransactionClient,
        queue: Arc<Mutex<GroupQueue>>,
        id: GroupId,
        kind: GroupKind,
    ) {
        let task = GroupTask {
            client: client.with(|options| {
                // Each member keeps its own deadline.
                options.timeout = None;
                // Only a transaction in one request can commit in one phase.
                if options.config.txn.commit_batch_bytes < GROUP_BYTES_MAX {
                    Arc::make_mut(&mut options.config).txn.commit_batch_bytes = GROUP_BYTES_MAX;
                }
            }),
            queue,
            id,
        };
        spawn(&client.handle.driver, LABEL, move |io| {
            boxed(async move { task.run(&io, kind).await })
        });
    }

    async fn run(&self, io: &Io<'_>, kind: GroupKind) {
        let began = io.now();
        self.change(|queue| queue.admit(self.id, began));
        let work = pin!(async {
            let ended = match kind {
                GroupKind::Region => boxed(self.commit_once(io)).await,
                GroupKind::Key => boxed(self.commit_with_retries(io)).await,
            };
            if ended.is_ok() {
                io.note(TxnMeasure::GroupCommit(
                    self.change(|it| it.size_of(self.id)),
                ));
            }
            self.change(|queue| queue.end(self.id, kind, &ended));
        });
        let ended = poll_fn(|cx| self.change(|queue| queue.poll_ended(self.id, cx.waker())));
        let (mut work, mut age) = (select(ended, work), SLOT_TIME);
        while age <= STALL_TIME {
            if until(io, Some(began + age), Why::Response, &mut work)
                .await
                .is_ok()
            {
                return;
            }
            self.change(|queue| queue.note_slow(self.id, kind, age));
            // One half of a split region may be unavailable, and must not delay the other.
            if self.spans_regions() {
                _ = self.change(|queue| queue.dissolve(self.id));
            }
            age += SLOT_TIME;
        }
        self.change(|queue| queue.release(self.id));
        work.await;
    }

    fn spans_regions(&self) -> bool {
        let regions = &self.client.shared.cluster.regions;
        matches!(self.change(|queue| queue.bounds_of(self.id)), Some((first, last))
            if regions.cached(&first).is_some_and(|region| !region.contains(&last)))
    }

    /// Makes the only attempt of a region group.
    async fn commit_once(&self, io: &Io<'_>) -> Result<Committed> {
        let options = without_lock_waits(base_options());
        let mut txn = self.client.begin_with(options.clone()).await?;
        if self.admit_again(io.now()) {
            txn = self.client.begin_with(options).await?;
        }
        self.prepare(io, &txn).await?;
        txn.commit().await
    }

    /// Makes the attempts of a key group, by the rules for busy keys.
    async fn commit_with_retries(&self, io: &Io<'_>) -> Result<Committed> {
        let options = base_options();
        let kind = if self.change(|queue| queue.has_updates(self.id)) {
            CallKind::Optimistic
        } else {
            CallKind::Blind
        };
        let mut attempts = TxnAttempts::new(&self.client, io, &options, kind).shared_by(self);
        let mut body = |txn: Transaction| async move { self.prepare(io, &txn).await };
        let ((), committed) = self
            .client
            .run_attempts(io, &mut body, &mut attempts)
            .await??;
        Ok(committed)
    }

    /// Admits the calls that have arrived during the first request for a timestamp, if the group
    /// updates one key. Returns whether it then needs another timestamp.
    ///
    /// A group begins when the last one on its key ends, just before the callers of that one call
    /// again. Without this step, each group would have only half of the callers.
    fn admit_again(&self, now: Instant) -> bool {
        let id = self.id;
        needs_timestamp(self.change(|it| it.has_updates(id) && it.admit_to_only_key(id, now)))
    }

    /// Reads the keys of the updates, lets their closures run, and buffers all writes.
    async fn prepare(&self, io: &Io<'_>, txn: &Transaction) -> Result<()> {
        let keys = self.change(|queue| queue.begin_attempt(self.id));
        if !keys.is_empty() {
            let values = match &keys[..] {
                [key] => vec![txn.get(key).await?],
                keys => txn.batch_get(keys.to_vec()).await?,
            };
            self.change(|queue| queue.offer(self.id, keys, values));
            let decided = poll_fn(|cx| self.change(|it| it.poll_decided(self.id, cx.waker())));
            _ = until(io, end_of_closure_wait(io.now()), Why::Application, decided).await;
        }
        let now = io.now();
        let sealed = self.change(|queue| queue.seal(self.id, now));
        // Without members, no call gets this error.
        let (writes, commit) = sealed.ok_or(Error::TransactionEnded)?;
        let schedule = self.change(|queue| queue.schedule_of(self.id));
        txn.share_commit(commit, schedule.and_then(|it| it.deadline));
        txn.write(&writes, false).await
    }

    fn change<T>(&self, change: impl FnOnce(&mut GroupQueue) -> T) -> T {
        change_queue(&self.client, &self.queue, change)
    }
}

impl AttemptMembers for GroupTask {
    fn admit_to_first(&self, now: Instant) -> bool {
        self.admit_again(now)
    }

    fn on_lost(&self, cause: Option<&Error>) {
        self.change(|queue| queue.restart(self.id, cause));
    }

    fn admit(&self, now: Instant) {
        self.change(|queue| queue.admit(self.id, now));
    }

    fn remove_late(&self, now: Instant) {
        self.change(|queue| queue.remove_late(self.id, now));
    }

    fn schedule(&self) -> Option<Schedule> {
        self.change(|queue| queue.schedule_of(self.id))
    }
}

impl Drop for GroupTask {
    fn drop(&mut self) {
        self.change(|queue| queue.abandon(self.id));
    }
}

/// All members began before the request for the start timestamp, and depend only on its snapshot.
/// So the commit needs no second timestamp.
fn base_options() -> TransactionOptions {
    TransactionOptions::optimistic().causal_consistency(true)
}

/// Makes a lock fail the attempt at once, so that the other keys can go on without the locked one.
fn without_lock_waits(options: TransactionOptions) -> TransactionOptions {
    plant!(GroupWaitsForLocks => options);
    options.fail_on_locks(true).resolve_locks(false)
}

fn needs_timestamp(has_new_members: bool) -> bool {
    plant!(GroupKeepsOldTimestamp => false);
    has_new_members
}

fn end_of_closure_wait(now: Instant) -> Option<Instant> {
    plant!(GroupWaitsForPolls => None);
    Some(now + CLOSURE_WAIT)
}
