//! A call with group commit: finds its queue, and waits there until its own deadline.

use std::future::poll_fn;
use std::sync::Arc;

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
    GroupLimits, GroupQueue, GroupWait, MemberId, MemberStep, MemberWork, RegisteredCall,
};
use crate::routing::RegionVerId;
use crate::task::until;
use crate::txn::buffer::KEY_SIZE_MAX;
use crate::txn::contention::Schedule;

/// A call that may share a commit. Later calls find it until it is dropped, also while it runs
/// alone.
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
        Some(Box::new(GroupedCall {
            registration: register(client, key, region.map(|region| region.ver_id()))?,
            client,
            key,
        }))
    }

    /// Whether it has met other calls. If not, it runs alone.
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
            Ok(Some(QueuedCall {
                id: change_queue(client, queue, |queue| queue.join(key, work, schedule)),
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

impl QueuedCall<'_> {
    /// Waits for the next step. After the deadline, that is always a result.
    pub(in crate::api::transact) fn next_step(&self) -> BoxFuture<'_, MemberStep> {
        boxed(async move {
            let step = poll_fn(|cx| {
                let now = self.io.now();
                self.change(|queue| queue.poll_member(self.id, cx.waker(), now))
            });
            let cause = match until(self.io, self.deadline, Why::Response, step).await {
                Ok(step) => return step,
                Err(error) => self.explain(error),
            };
            MemberStep::Done(self.change(|queue| queue.give_up(self.id, cause)))
        })
    }

    /// Reads the newest committed value of its key, as `get` does.
    pub(in crate::api::transact) fn read(&self) -> BoxFuture<'_, Result<Option<Bytes>>> {
        boxed(async move {
            let call = &mut Call::new(self.io, &self.client.handle.call_options, budget::READ_MS);
            let services = &self.client.shared.read_services;
            services.get_latest(call, self.key).await
        })
    }

    /// Reports the decision of the closure: a write, or none.
    pub(in crate::api::transact) fn decide(&self, write: Option<Option<Value>>) {
        let now = self.io.now();
        self.change(|queue| queue.decide(self.id, write, now));
    }

    /// Adds to a timeout what the call has waited for.
    fn explain(&self, error: Error) -> Error {
        let cluster = &self.client.shared.cluster;
        let region = cluster.regions.cached(self.key);
        if let Some(loss) = region.and_then(|region| region.leader_loss()) {
            return error.or_last(|| loss);
        }
        if cluster.pd.is_lost() {
            return error.or_last(|| cluster.pd.loss());
        }
        let now = self.io.now();
        let no_response = || cluster.no_response_at(Some(LookupKey::At(self.key)));
        match (self.change(|queue| queue.wait_of(self.id, now)), error) {
            (Some(GroupWait::Key(conflict)), Error::DeadlineExceeded(_)) => {
                Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(Why::Turn, 0, conflict)))
            }
            (Some(GroupWait::Failure(failure)), error) => error.or_last(|| failure),
            (Some(GroupWait::Timestamp), error) => error.or_last(|| cluster.pd.loss()),
            (Some(GroupWait::Store(None)), error) => error.or_last(no_response),
            (Some(GroupWait::Store(Some(commit))), error) => {
                commit.explain(error, now).or_last(no_response)
            }
            (_, error) => error,
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut GroupQueue) -> T) -> T {
        change_queue(self.client, self.queue, change)
    }
}

impl Drop for QueuedCall<'_> {
    fn drop(&mut self) {
        self.change(|queue| queue.leave(self.id));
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
