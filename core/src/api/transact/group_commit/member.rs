//! A call with group commit: finds its queue, and waits there until its own deadline.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::task::change_queue;
use crate::api::transaction_client::TransactionClient;
use crate::backoff::budget;
use crate::base::{
    Committed, DeadlineExceeded, Error, Instant, Key, Mutex, Result, Value, Why, boxed,
};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::driver::{Io, TxnMeasure};
use crate::group::{
    GroupLimits, GroupQueue, MemberId, MemberStep, MemberWork, RegisteredCall, TimeoutCause,
};
use crate::routing::RegionVerId;
use crate::task::until;
use crate::txn::buffer::KEY_SIZE_MAX;
use crate::txn::contention::Schedule;

/// A call that may share a commit. It stays registered until it is dropped, also while it runs
/// alone, so that later calls can detect that they are concurrent with it.
pub(in crate::api::transact) struct GroupedCall<'a> {
    client: &'a TransactionClient,
    key: &'a Key,
    registration: RegisteredCall<'a>,
}

impl<'a> GroupedCall<'a> {
    /// Returns `None` if the options or the size of the call rule out a group.
    pub(in crate::api::transact) fn begin(
        client: &'a TransactionClient,
        key: &'a Key,
        value: Option<&Value>,
    ) -> Option<Box<Self>> {
        if !client.handle.call_options.group_commit || !limits_of(client).allow(key, value) {
            return None;
        }
        let region = client.shared.cluster.regions.cached(key);
        let registration = register(client, key, region.map(|region| region.ver_id()))?;
        Some(Box::new(GroupedCall {
            registration,
            client,
            key,
        }))
    }

    /// Whether the call has met concurrent calls. If not, it runs alone.
    pub(in crate::api::transact) fn has_queue(&self) -> bool {
        self.registration.queue.is_some()
    }

    /// Joins the queue of the key's region. Returns `None` if the call is alone there.
    ///
    /// # Errors
    ///
    /// The client is closed, or the region could not be loaded.
    pub(in crate::api::transact) fn join<'m>(
        &'m mut self,
        io: &'m Io<'m>,
        work: MemberWork,
    ) -> BoxFuture<'m, Result<Option<QueuedCall<'m>>>> {
        boxed(async move {
            let client = self.client;
            let key = self.key;
            let options = &client.handle.call_options;
            options.mark_internal(io);
            client.handle.check_open()?;
            if !self.registration.has_region() {
                let call = &mut Call::new(io, options, budget::PREWRITE_MS);
                let regions = &client.shared.cluster.regions;
                let region = boxed(regions.locate(call, LookupKey::At(key))).await?;
                if let Some(located) = register(client, key, Some(region.ver_id())) {
                    self.registration = located;
                }
            }

            let Some(queue) = &self.registration.queue else {
                return Ok(None);
            };
            let deadline = options.deadline(io.began());
            let schedule = Schedule::new(io.began(), deadline);
            let id = change_queue(client, queue, |locked| locked.join(key, work, schedule));
            Ok(Some(QueuedCall {
                id,
                client,
                key,
                queue,
                io,
                deadline,
            }))
        })
    }

    /// Counts the commit of a call that has run alone as a group of one.
    pub(in crate::api::transact) fn count_alone(&self, committed: Committed) {
        if committed.commit_ts.is_some() {
            let driver = &self.client.handle.driver;
            driver.measure(&TxnMeasure::GroupCommit(1).into());
        }
    }
}

/// A member of a queue. Dropping it leaves the queue, also if its closure has panicked.
pub(in crate::api::transact) struct QueuedCall<'a> {
    client: &'a TransactionClient,
    key: &'a Key,
    queue: &'a Arc<Mutex<GroupQueue>>,
    io: &'a Io<'a>,
    id: MemberId,
    deadline: Option<Instant>,
}

type ReadFuture<'a> = BoxFuture<'a, Result<Option<Bytes>>>;

impl QueuedCall<'_> {
    /// Waits for the next step. After the deadline, that is always a result.
    pub(in crate::api::transact) fn next_step(&self) -> BoxFuture<'_, MemberStep> {
        boxed(async move {
            let mut own_read = None;
            let step = poll_fn(|cx| self.poll_step(cx, &mut own_read));
            let cause = match until(self.io, self.deadline, Why::Response, step).await {
                Ok(step) => return step,
                Err(error) => self.explain(error),
            };
            let result = self.with_queue(|queue| queue.give_up(self.id, cause));
            MemberStep::Done(result)
        })
    }

    /// Polls for the next step from the queue, and for the call's own read if it has one.
    fn poll_step<'a>(
        &'a self,
        cx: &mut Context<'_>,
        own_read: &mut Option<ReadFuture<'a>>,
    ) -> Poll<MemberStep> {
        let now = self.io.now();
        let mut begins_read = false;
        let step = self.with_queue(|queue| {
            let step = queue.poll_member(self.id, cx.waker(), now);
            if step.is_pending() {
                begins_read = queue.begin_own_read(self.id);
            }
            step
        });
        if begins_read {
            *own_read = Some(self.read());
        }
        if step.is_ready() {
            return step;
        }

        let Some(read) = own_read else {
            return Poll::Pending;
        };
        let read_result = ready!(read.as_mut().poll(cx));
        *own_read = None;
        match read_result {
            Ok(value) => Poll::Ready(MemberStep::Run {
                value,
                is_committed: true,
            }),
            // The call's own read has failed, but a group may still read the key for it.
            Err(_) => Poll::Pending,
        }
    }

    /// Reads the newest committed value of its key, as `get` does.
    fn read(&self) -> ReadFuture<'_> {
        boxed(async move {
            let call = &mut Call::new(self.io, &self.client.handle.call_options, budget::READ_MS);
            let services = &self.client.shared.read_services;
            services.get_latest(call, self.key).await
        })
    }

    /// Reports the decision of the closure: `None` for no write, `Some(None)` for a deletion.
    pub(in crate::api::transact) fn decide(&self, write: Option<Option<Value>>) {
        let now = self.io.now();
        self.with_queue(|queue| queue.decide(self.id, write, now));
    }

    /// Adds its cause to a timeout. Returns other errors unchanged.
    fn explain(&self, error: Error) -> Error {
        let now = self.io.now();
        let wait = self.with_queue(|queue| queue.describe_wait(self.id, now));
        if !matches!(error, Error::DeadlineExceeded(_)) {
            return error;
        }
        let Some((mut facts, commit)) = wait else {
            return error;
        };

        let cluster = &self.client.shared.cluster;
        let region = cluster.regions.cached(self.key);
        let lost_leader = region.and_then(|region| region.leader_outage_cause());
        facts.lost_server =
            lost_leader.or_else(|| cluster.pd.is_lost().then(|| cluster.pd.outage_cause()));
        facts.turn_cause = self.client.shared.key_turns.last_cause(self.key);

        match facts.cause() {
            TimeoutCause::Key(conflict) => {
                Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(Why::Turn, 0, conflict)))
            }
            TimeoutCause::Failure(failure) => error.or_last(|| failure),
            TimeoutCause::Pd => error.or_last(|| cluster.pd.outage_cause()),
            TimeoutCause::Store => {
                // A commit knows which of its requests is overdue.
                let error = match commit {
                    Some(commit) => commit.explain(error, now),
                    None => error,
                };
                error.or_last(|| cluster.no_response_at(Some(LookupKey::At(self.key))))
            }
        }
    }

    /// Locks the queue for `change`, and then carries out the effects. See [`change_queue`].
    fn with_queue<T>(&self, change: impl FnOnce(&mut GroupQueue) -> T) -> T {
        change_queue(self.client, self.queue, change)
    }
}

impl Drop for QueuedCall<'_> {
    fn drop(&mut self) {
        self.with_queue(|queue| queue.leave(self.id));
    }
}

fn register<'a>(
    client: &'a TransactionClient,
    key: &Key,
    region: Option<RegionVerId>,
) -> Option<RegisteredCall<'a>> {
    let options = client.handle.call_options.for_sharing()?;
    let groups = &client.shared.groups;
    Some(groups.register((region, options), key, limits_of(client)))
}

fn limits_of(client: &TransactionClient) -> GroupLimits {
    let config = &client.handle.call_options.config;
    let codec = client.shared.cluster.regions.codec();
    let key_max = codec.key_len_max(config.requests.max_key_bytes);
    GroupLimits::new(&config.txn, key_max.min(KEY_SIZE_MAX))
}
