//! A call with group commit: finds its queue, and waits there until its own deadline.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;

use super::task::change_queue;
use crate::api::transaction_client::TransactionClient;
use crate::backoff::budget;
use crate::base::{
    Committed, DeadlineExceeded, Error, Instant, Key, Mutex, Result, Value, Why, boxed,
};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::driver::{Driver, Io, TxnMeasure};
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
    /// Set when it joins a queue.
    deadline: Option<Instant>,
    /// The client with that deadline, once the call runs alone after all.
    continued: OnceLock<TransactionClient>,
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
            deadline: None,
            continued: OnceLock::new(),
        }))
    }

    /// The driver on which the call is counted as a member; `None` if it runs alone.
    pub(in crate::api::transact) fn member_driver(&self) -> Option<&'a Arc<dyn Driver>> {
        let has_others = self.registration.queue.is_some();
        has_others.then_some(&self.client.handle.driver)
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
            let (client, options) = (self.client, &self.client.handle.call_options);
            options.mark_internal(io);
            client.handle.check_open()?;
            self.deadline = options.deadline(io.began());
            if !self.registration.has_region() {
                let call = &mut Call::new(io, options, budget::PREWRITE_MS);
                let region = client
                    .shared
                    .cluster
                    .regions
                    .locate(call, LookupKey::At(self.key));
                if let Some(located) =
                    register(client, self.key, Some(boxed(region).await?.ver_id()))
                {
                    self.registration = located;
                }
            }
            let Some(queue) = &self.registration.queue else {
                self.continue_alone(io);
                return Ok(None);
            };
            let schedule = Schedule::new(io.began(), self.deadline);
            let id = change_queue(client, queue, |it| it.join(self.key, work, schedule));
            Ok(Some(QueuedCall {
                call: self,
                queue,
                io,
                id,
            }))
        })
    }

    /// Leaves the rest of its time, and its count in the metrics, to an ordinary call.
    fn continue_alone(&self, io: &Io<'_>) {
        io.mark_step();
        self.continued
            .get_or_init(|| self.client.with(|it| it.until = self.deadline));
    }

    /// The client with which the call runs alone.
    pub(in crate::api::transact) fn client(&self) -> &TransactionClient {
        self.continued.get().unwrap_or(self.client)
    }

    /// Counts the commit of a call that has run alone as a group of one.
    pub(in crate::api::transact) fn count_alone(&self, committed: Committed) {
        if committed.commit_ts.is_some() {
            self.client
                .handle
                .driver
                .measure(&TxnMeasure::GroupCommit(1).into());
        }
    }
}

/// A member of a queue. Dropping it leaves the queue, also if its closure has panicked.
pub(in crate::api::transact) struct QueuedCall<'a> {
    call: &'a GroupedCall<'a>,
    queue: &'a Arc<Mutex<GroupQueue>>,
    io: &'a Io<'a>,
    id: MemberId,
}

impl QueuedCall<'_> {
    /// Waits for the next step. After the deadline, that is always a result.
    pub(in crate::api::transact) fn next_step(&self) -> BoxFuture<'_, MemberStep> {
        boxed(async move {
            let step = poll_fn(|cx| self.change(|queue| queue.poll_member(self.id, cx.waker())));
            let cause = match until(self.io, self.call.deadline, Why::Response, step).await {
                Ok(MemberStep::Alone) => {
                    self.call.continue_alone(self.io);
                    return MemberStep::Alone;
                }
                Ok(step) => return step,
                Err(error) => self.explain(error),
            };
            MemberStep::Done(self.change(|queue| queue.give_up(self.id, cause)))
        })
    }

    /// Reports the decision of the closure: a write, or none.
    pub(in crate::api::transact) fn decide(&self, write: Option<Option<Value>>) {
        let now = self.io.now();
        self.change(|queue| queue.decide(self.id, write, now));
    }

    /// Adds to a timeout what the call has waited for.
    fn explain(&self, error: Error) -> Error {
        let (cluster, key) = (&self.call.client.shared.cluster, self.call.key);
        let store_loss = cluster.regions.cached(key).and_then(|it| it.leader_loss());
        if let Some(loss) = store_loss.or_else(|| cluster.pd.is_lost().then(|| cluster.pd.loss())) {
            return error.or_last(|| loss);
        }
        match (self.change(|queue| queue.wait_of(self.id)), error) {
            (Some(GroupWait::Key(conflict)), Error::DeadlineExceeded(_)) => {
                Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(Why::Turn, 0, conflict)))
            }
            (Some(GroupWait::Timestamp), error) => error.or_last(|| cluster.pd.loss()),
            (Some(GroupWait::Store(commit)), error) => commit
                .explain(error, self.io.now())
                .or_last(|| cluster.no_response_at(Some(LookupKey::At(key)))),
            (_, error) => error,
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut GroupQueue) -> T) -> T {
        change_queue(self.call.client, self.queue, change)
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
    Some(
        client
            .shared
            .groups
            .register((region, options), key, limits_of(client)),
    )
}

fn limits_of(client: &TransactionClient) -> GroupLimits {
    let (config, regions) = (
        &client.handle.call_options.config,
        &client.shared.cluster.regions,
    );
    let key_max = regions.codec().key_len_max(config.requests.max_key_bytes);
    GroupLimits::new(&config.txn, key_max.min(KEY_SIZE_MAX))
}
