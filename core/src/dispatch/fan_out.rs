//! Requests to all regions that hold some keys: grouped by region, cut into batches, sent
//! concurrently.
//!
//! Only this file retries a batch because its region has changed or its keys were locked. A
//! [`BatchWork`] builds the requests and handles the responses. (client-go: `batchExecutor`)

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::batch::cut;
use super::concurrency::concurrency;
use super::store_queues::FairQueues;
use super::to_key::Failed;
use super::to_region::{Relocate, SendOptions, SendOutcome, send};
use crate::base::config::TxnConfig;
use crate::base::{Error, Instant, Key, Mutex, Result, Why, boxed};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::plant;
use crate::routing::CachedRegion;
use crate::task::until;
use crate::telemetry::metrics::TxnMeasure;
use crate::wire::{RegionResponse, TikvRequest};

/// The longest wait of a clean-up for its first batch.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(1);

/// An operation on many keys. Its items are indexes into a sorted list.
pub(crate) trait BatchWork: Sync {
    type Request: TikvRequest<Response: RegionResponse + Send>;
    /// The cause of a blocked request: the locks of other transactions, or `Infallible`.
    type Blocker: Send;
    /// The state that a batch carries across retries.
    type State: Default + Send;

    fn key(&self, item: usize) -> &[u8];

    /// The item's contribution to the size of its batch.
    fn weight(&self, item: usize) -> usize;

    /// Whether the item needs no request, given its region.
    fn is_done(&self, _item: usize, _region: &CachedRegion) -> bool {
        false
    }

    fn request(&self, batch: &Batch<Self::State>) -> Self::Request;

    fn options(&self, batch: &mut Batch<Self::State>) -> SendOptions;

    /// Called when a request that locks these items has ended or was dropped, if it may have left
    /// the process.
    fn on_locks_sent(&self, _items: &[usize]) {}

    /// Handles the response to a batch. Any error fails the batch.
    fn on_response(
        &self,
        batch: &mut Batch<Self::State>,
        response: <Self::Request as TikvRequest>::Response,
    ) -> Result<BatchOutcome<Self::Blocker>>;

    /// Called at the failure that ends the work while other batches are in flight. Returns how long
    /// to wait for them; by default they are dropped.
    fn on_failure(&self, _error: &Error) -> Option<Duration> {
        None
    }

    /// Waits until the batch can be sent again. Boxed, since it is rare.
    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        state: &'a mut Self::State,
        blocker: Self::Blocker,
    ) -> BoxFuture<'a, Result<()>>;
}

/// The outcome of a response to a batch.
#[derive(Debug, PartialEq)]
pub(crate) enum BatchOutcome<O> {
    /// The whole batch is done.
    Done,
    /// The remaining items of the batch must be retried once this blocker is gone.
    Blocked(O),
}

/// The items of one request.
#[derive(Debug)]
pub(crate) struct Batch<S> {
    pub(crate) region: Arc<CachedRegion>,
    /// In order, at least one.
    pub(crate) items: Vec<usize>,
    /// The number of items in its region at the first grouping. `None` if the region has split or
    /// merged since.
    pub(crate) region_items: Option<usize>,
    /// Whether a request with these items was sent before.
    pub(crate) is_retry: bool,
    /// Whether a request without a response may have been executed.
    may_be_applied: bool,
    /// The time at which it was queued again after a region error.
    requeued_at: Option<Instant>,
    pub(crate) state: S,
}

/// The size, order and concurrency of batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FanOutPolicy {
    /// The weight at which a batch is full.
    pub(crate) batch_limit: usize,
    /// The maximum number of requests in flight.
    pub(crate) concurrency: usize,
    /// An item whose batch must succeed before the others are sent.
    pub(crate) first: Option<usize>,
    /// Whether the other batches continue after one has failed, as in a clean-up. A store that
    /// hangs does not hold them up either: `first` is awaited for [`FIRST_WAIT_MAX`], and each
    /// store gets a share of the requests in flight.
    pub(crate) continue_on_error: bool,
    pub(crate) metrics: FanOutMetrics,
}

impl FanOutPolicy {
    /// Sends the batches in any order, ends at the first failure, and records all metrics.
    pub(crate) fn new(batch_limit: usize, concurrency: usize) -> Self {
        FanOutPolicy {
            batch_limit,
            concurrency,
            first: None,
            continue_on_error: false,
            metrics: FanOutMetrics::All,
        }
    }

    /// As [`new`](Self::new), with the limits of a transaction's writes.
    pub(crate) fn of_writes(config: &TxnConfig) -> Self {
        FanOutPolicy::new(config.commit_batch_bytes, config.commit_concurrency)
    }
}

/// The metrics of transactions that a fan-out records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FanOutMetrics {
    /// The number of regions, and the time until the last batch is sent.
    All,
    /// Only the time. A commit counts its regions itself, since it sends the primary's batch first.
    WaitOnly,
    /// Neither: the requests are raw.
    Off,
}

/// Does the work on all items. Fails with the first failure of a batch, at once unless the others
/// continue. Batches that are in flight then may be executed anyway.
pub(crate) async fn fan_out<W: BatchWork>(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    work: &W,
    items: Vec<usize>,
    policy: FanOutPolicy,
) -> Result<(), Failed> {
    let fan_out = FanOut {
        cluster,
        work,
        policy,
        served_at: Mutex::new(Instant::ZERO),
    };
    fan_out.run(call, items).await
}

struct FanOut<'a, W> {
    cluster: &'a Arc<Cluster>,
    work: &'a W,
    policy: FanOutPolicy,
    /// The last time at which a batch had succeeded, or had waited for a blocker.
    served_at: Mutex<Instant>,
}

/// Batches that wait to be sent, each with its part of the call.
type BatchQueue<'c, S> = VecDeque<(Call<'c>, Batch<S>)>;

impl<W: BatchWork> FanOut<'_, W> {
    async fn run(&self, call: &mut Call<'_>, items: Vec<usize>) -> Result<(), Failed> {
        let (batches, regions) = self.group(call, items).await.map_err(Failed::unsent)?;
        if self.policy.metrics == FanOutMetrics::All {
            call.note_regions(W::Request::LABEL, || regions);
        }
        let queued = batches.into_iter().map(|batch| (call.split(), batch));
        let mut queue: BatchQueue<'_, W::State> = queued.collect();
        // Most calls have one batch. It needs no `FuturesUnordered`, which makes two large
        // allocations.
        while queue.len() <= 1 {
            let Some((part, batch)) = queue.pop_front() else {
                return Ok(());
            };
            let (part, moved) = self.finish(part, batch).await;
            call.merge(&part);
            queue.extend(moved?.into_iter().map(|batch| (part.split(), batch)));
        }
        self.run_together(call, queue).await
    }

    async fn run_together<'c>(
        &self,
        call: &mut Call<'c>,
        mut queue: BatchQueue<'c, W::State>,
    ) -> Result<(), Failed> {
        let is_cleanup = self.policy.continue_on_error;
        let first_until = is_cleanup.then(|| call.now() + FIRST_WAIT_MAX);
        let (mut first, mut by_store) = (self.policy.first, FairQueues::new());
        first = first.filter(|item| to_front(&mut queue, *item));
        let mut sent = FuturesUnordered::new();
        let mut failure = None;
        let mut waiting = (self.policy.metrics != FanOutMetrics::Off).then(|| call.timer());
        loop {
            let at_once = match first {
                Some(_) => 1,
                None => concurrency(call.config(), self.policy.concurrency),
            };
            if is_cleanup && first.is_none() && sent.len() + queue.len() > at_once {
                for (part, batch) in queue.drain(..) {
                    let leader = &batch.region.peers()[batch.region.leader_index()];
                    by_store.push(leader.store.id(), (part, batch));
                }
            }
            // Batches that have not waited count for store 0, which does not exist.
            while sent.len() < at_once
                && let Some((store, (mut part, batch))) =
                    by_store.begin().or_else(|| Some((0, queue.pop_front()?)))
            {
                // The wait behind batches that are served is no time of failure. That behind
                // failing ones is, or the retry timeout would grow with their number.
                if let Some(requeued_at) = batch.requeued_at {
                    part.extend_retry_timeout(self.served_at.lock().since(requeued_at));
                }
                let holds = |item: usize| batch.items.binary_search(&item).is_ok();
                let is_first = self.policy.first.is_some_and(holds);
                let ended = self.finish(part, batch);
                sent.push(ended.map(move |ended| (store, is_first, ended)));
            }
            if let Some(timer) = waiting.take_if(|_| queue.is_empty() && by_store.is_empty()) {
                timer.stop(call, |time| TxnMeasure::BatchesWaited(time).into());
            }
            let next = match first.and(first_until) {
                None => Ok(sent.next().await),
                end => boxed(until(call.io(), end, Why::Response, sent.next())).await,
            };
            let Ok(next) = next else {
                first = None;
                continue;
            };
            let Some((store, is_first, (part, ended))) = next else {
                return failure.map_or(Ok(()), Err);
            };
            by_store.on_end(store);
            call.merge(&part);
            match ended {
                Ok(moved) => {
                    if moved.is_empty() {
                        *self.served_at.lock() = call.now();
                    }
                    queue.extend(moved.into_iter().map(|batch| (part.split(), batch)));
                    first = first.filter(|item| to_front(&mut queue, *item));
                }
                Err(failed) if is_cleanup && !is_first => {
                    failure.get_or_insert(failed);
                }
                Err(mut failed) => {
                    failed.may_be_applied |= !sent.is_empty();
                    if let Some(limit) = self.work.on_failure(&failed.error) {
                        let (limit, ended) = (Some(call.now() + limit), sent.count());
                        let _ = boxed(until(call.io(), limit, Why::Response, ended)).await;
                    }
                    return Err(failed);
                }
            }
        }
    }

    /// Cuts items into batches of one region each. Returns them with the number of regions.
    async fn group(
        &self,
        call: &mut Call<'_>,
        items: Vec<usize>,
    ) -> Result<(Vec<Batch<W::State>>, usize)> {
        let keys: Vec<&[u8]> = items.iter().map(|item| self.work.key(*item)).collect();
        let mut batches = Vec::new();
        let groups = self.cluster.regions.group(call, &keys).await?;
        let regions = groups.len();
        call.count_regions(W::Request::LABEL, regions);
        for (region, indexes) in groups {
            let of_region = items.get(indexes).unwrap_or_default();
            let weight = |item| self.work.weight(item);
            for items in cut(of_region, self.policy.batch_limit, weight) {
                let mut items = items.to_vec();
                items.retain(|item| !self.work.is_done(*item, &region));
                if items.is_empty() {
                    continue;
                }
                batches.push(Batch {
                    region: region.clone(),
                    items,
                    region_items: Some(of_region.len()),
                    is_retry: false,
                    may_be_applied: false,
                    requeued_at: None,
                    state: W::State::default(),
                });
            }
        }
        Ok((batches, regions))
    }

    /// Sends a batch until it is done. Returns its replacement batches if its region has changed.
    async fn finish<'c>(
        &self,
        mut call: Call<'c>,
        mut batch: Batch<W::State>,
    ) -> (Call<'c>, Result<Vec<Batch<W::State>>, Failed>) {
        let ended = self.send(&mut call, &mut batch).await;
        let ended = ended.map_err(|error| Failed {
            error,
            may_be_applied: batch.may_be_applied,
        });
        (call, ended)
    }

    async fn send(
        &self,
        call: &mut Call<'_>,
        batch: &mut Batch<W::State>,
    ) -> Result<Vec<Batch<W::State>>> {
        loop {
            let (request, options) = (self.work.request(batch), self.work.options(batch));
            let sent = {
                let (work, items) = (self.work, &batch.items);
                let sending = Sending { call, work, items };
                send(self.cluster, sending.call, &batch.region, request, &options).await
            };
            batch.is_retry |= sent.sends > 1 || sent.may_be_applied;
            batch.may_be_applied |= sent.may_be_applied;
            match sent.outcome? {
                SendOutcome::Response(response) => match self.work.on_response(batch, response)? {
                    BatchOutcome::Done => {
                        call.io().advance();
                        return Ok(Vec::new());
                    }
                    BatchOutcome::Blocked(blocker) => {
                        self.work
                            .wait_for_blocker(call, &mut batch.state, blocker)
                            .await?;
                        *self.served_at.lock() = call.now();
                    }
                },
                SendOutcome::Relocate(relocate) => {
                    return boxed(self.regroup(call, batch, relocate)).await;
                }
            }
        }
    }

    /// Backs off after a region error, and groups the items of a batch by region again.
    async fn regroup(
        &self,
        call: &mut Call<'_>,
        batch: &mut Batch<W::State>,
        relocate: Relocate,
    ) -> Result<Vec<Batch<W::State>>> {
        plant!(OmitMovedKeys => Ok(Vec::new()));
        relocate.back_off(call).await?;
        let (mut moved, _) = self.group(call, std::mem::take(&mut batch.items)).await?;
        // A region that was split or merged holds another number of the items.
        let range = batch.region.range();
        let is_same = moved.iter().all(|one| one.region.range() == range);
        for one in &mut moved {
            one.requeued_at = Some(call.now());
            one.is_retry = batch.is_retry;
            one.may_be_applied = batch.may_be_applied;
            one.region_items = batch.region_items.filter(|_| is_same);
        }
        Ok(moved)
    }
}

/// Calls [`BatchWork::on_locks_sent`] when it is dropped: the failure of one batch drops the
/// others.
struct Sending<'a, 'c, W: BatchWork> {
    call: &'a mut Call<'c>,
    work: &'a W,
    items: &'a [usize],
}

impl<W: BatchWork> Drop for Sending<'_, '_, W> {
    fn drop(&mut self) {
        if self.call.take_sent_locks() {
            self.work.on_locks_sent(self.items);
        }
    }
}

/// Moves the batch that holds an item to the front. Returns whether there is one.
fn to_front<S>(queue: &mut BatchQueue<'_, S>, item: usize) -> bool {
    let holds = |(_, batch): &(_, Batch<S>)| batch.items.binary_search(&item).is_ok();
    let Some(index) = queue.iter().position(holds) else {
        return false;
    };
    queue.swap(0, index);
    true
}

/// Work whose requests are never blocked by locks.
pub(crate) struct KeyWork<'a, K, R, A> {
    /// Sorted.
    pub(crate) items: &'a [K],
    pub(crate) key: fn(&K) -> &[u8],
    pub(crate) weight: fn(&K) -> usize,
    pub(crate) options: SendOptions,
    /// Builds the request for some of the items.
    pub(crate) request: R,
    /// Handles the response to a request.
    pub(crate) on_response: A,
}

/// The request that a response of [`KeyWork`] belongs to.
#[derive(Clone, Copy)]
pub(crate) struct KeyRequest {
    /// The number of its items.
    pub(crate) len: usize,
    /// Its first and its last item.
    pub(crate) bounds: (usize, usize),
    /// Whether it was sent before. That copy may still arrive.
    pub(crate) is_retry: bool,
}

impl<K, C, R, A> BatchWork for KeyWork<'_, K, R, A>
where
    K: Sync,
    C: TikvRequest<Response: RegionResponse + Send>,
    R: Fn(Vec<&K>) -> C + Sync,
    A: Fn(KeyRequest, C::Response) -> Result<()> + Sync,
{
    type Request = C;
    type Blocker = Infallible;
    type State = ();

    fn key(&self, item: usize) -> &[u8] {
        (self.key)(&self.items[item])
    }

    fn weight(&self, item: usize) -> usize {
        (self.weight)(&self.items[item])
    }

    fn request(&self, batch: &Batch<()>) -> C {
        (self.request)(batch.items.iter().map(|item| &self.items[*item]).collect())
    }

    fn options(&self, _: &mut Batch<()>) -> SendOptions {
        self.options.clone()
    }

    fn on_response(
        &self,
        batch: &mut Batch<()>,
        response: C::Response,
    ) -> Result<BatchOutcome<Infallible>> {
        let (len, is_retry) = (batch.items.len(), batch.is_retry);
        let bounds = (batch.items[0], batch.items[len - 1]);
        (self.on_response)(
            KeyRequest {
                len,
                bounds,
                is_retry,
            },
            response,
        )?;
        Ok(BatchOutcome::Done)
    }

    fn wait_for_blocker<'a>(
        &'a self,
        _: &'a mut Call<'_>,
        (): &'a mut (),
        blocker: Infallible,
    ) -> BoxFuture<'a, Result<()>> {
        match blocker {}
    }
}

pub(crate) fn key_of(key: &Key) -> &[u8] {
    key
}

/// The index of a response's key among the sorted `keys`. Stores return keys in order, so `likely`
/// is tried first.
pub(crate) fn index_of(keys: &[Key], key: &[u8], likely: usize) -> Result<usize> {
    if keys.get(likely).is_some_and(|known| **known == *key) {
        return Ok(likely);
    }
    let found = keys.binary_search_by(|known| (**known).cmp(key));
    found.map_err(|_| Error::protocol("a store returned a key that was not requested"))
}

/// Converts keys for a request.
pub(crate) fn to_bytes(keys: Vec<&Key>) -> Vec<Bytes> {
    keys.into_iter().map(|key| key.as_bytes().clone()).collect()
}

#[cfg(test)]
mod tests {
    use tikv_proto::{errorpb, kvrpcpb};

    use super::*;
    use crate::base::{KeyMode, Mutex, ProtocolConfig};
    use crate::call::CallOptions;
    use crate::dispatch::RequestKind;
    use crate::driver::test_driver::{TestDriver, region_per_letter};
    use crate::driver::{Driver, Io};
    use crate::pd::PdClient;
    use crate::wire::{Command, Response};

    /// Deletes keys, a region for each letter. The first request with a key named here gets this
    /// error instead. Returns the keys of each request, and how it ended.
    fn delete(
        keys: &[&'static str],
        policy: FanOutPolicy,
        refused: &'static str,
        error: fn() -> kvrpcpb::RawBatchDeleteResponse,
    ) -> (Vec<String>, Result<(), Failed>) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (log, mut refused) = (requests.clone(), Some(refused));
        let driver = TestDriver::new(move |command| {
            let Command::RawBatchDelete(request) = command else {
                return region_per_letter(command);
            };
            let keys = request.keys.iter().map(|key| String::from_utf8_lossy(key));
            let keys = keys.collect::<Vec<_>>().join(" ");
            let is_refused = refused.take_if(|refused| keys.contains(*refused)).is_some();
            log.lock().push(keys);
            Response::RawBatchDelete(match is_refused {
                true => error(),
                false => Default::default(),
            })
        });
        let call_options = Arc::new(CallOptions::new(ProtocolConfig::default(), 7));
        let endpoints = vec!["pd:1".to_owned()];
        let pd = PdClient::new(endpoints, false, KeyMode::Raw, call_options.clone()).unwrap();
        let cluster = Cluster::new(Arc::new(pd), call_options.clone());
        let keys: Vec<Key> = keys.iter().map(|key| Key::from(*key)).collect();
        let work = KeyWork {
            items: &keys,
            key: key_of,
            weight: |_: &Key| 1,
            options: SendOptions::new(RequestKind::Write),
            request: |keys: Vec<&Key>| kvrpcpb::RawBatchDeleteRequest {
                keys: to_bytes(keys),
                ..Default::default()
            },
            on_response: |_, reply: kvrpcpb::RawBatchDeleteResponse| match reply.error.is_empty() {
                true => Ok(()),
                false => Err(Error::protocol(reply.error)),
            },
        };
        let on: Arc<dyn Driver> = driver.clone();
        let io = Io::new(&on, "test");
        let mut call = Call::new(&io, &call_options, 1_000);
        let (cluster, items) = (Arc::new(cluster), (0..keys.len()).collect());
        let ended = driver.block_on(fan_out(&cluster, &mut call, &work, items, policy));
        let requests = requests.lock().clone();
        (requests, ended)
    }

    const POLICY: FanOutPolicy = FanOutPolicy {
        batch_limit: 2,
        concurrency: 8,
        first: None,
        continue_on_error: false,
        metrics: FanOutMetrics::Off,
    };

    fn failed() -> kvrpcpb::RawBatchDeleteResponse {
        kvrpcpb::RawBatchDeleteResponse {
            error: "refused".into(),
            ..Default::default()
        }
    }

    fn region_lost() -> kvrpcpb::RawBatchDeleteResponse {
        let lost = errorpb::Error {
            region_not_found: Some(Default::default()),
            ..Default::default()
        };
        kvrpcpb::RawBatchDeleteResponse {
            region_error: Some(Box::new(lost)),
            ..Default::default()
        }
    }

    #[test]
    fn keys_travel_by_region_and_size_and_again_when_their_region_is_lost() {
        let keys = ["a1", "a2", "a3", "b1", "c1"];
        let (requests, ended) = delete(&keys, POLICY, "none", failed);
        assert_eq!(requests, ["a1 a2", "a3", "b1", "c1"]);
        assert!(ended.is_ok());
        let (requests, ended) = delete(&keys, POLICY, "b1", region_lost);
        assert_eq!(requests, ["a1 a2", "a3", "b1", "c1", "b1"]);
        assert!(ended.is_ok());
    }

    #[test]
    fn the_first_batch_goes_alone_and_its_failure_stops_the_others() {
        let keys = ["a1", "b1", "c1"];
        let policy = FanOutPolicy {
            first: Some(2),
            continue_on_error: true,
            ..POLICY
        };
        let (requests, ended) = delete(&keys, policy, "none", failed);
        assert_eq!((requests.len(), &*requests[0]), (3, "c1"));
        assert!(ended.is_ok());
        let (requests, ended) = delete(&keys, policy, "c1", region_lost);
        assert_eq!(requests.len(), 4);
        assert_eq!(requests[..2], ["c1", "c1"]);
        assert!(ended.is_ok());
        let (requests, ended) = delete(&keys, policy, "c1", failed);
        assert_eq!(requests, ["c1"]);
        assert!(ended.is_err_and(|failed| !failed.may_be_applied));
    }

    #[test]
    fn a_failure_stops_what_is_not_sent_unless_the_others_go_on() {
        let keys = ["a1", "b1", "c1"];
        let one_by_one = FanOutPolicy {
            concurrency: 1,
            ..POLICY
        };
        let (requests, ended) = delete(&keys, one_by_one, "b1", failed);
        assert_eq!((requests.len(), ended.is_err()), (2, true));
        let policy = FanOutPolicy {
            continue_on_error: true,
            ..one_by_one
        };
        let (requests, ended) = delete(&keys, policy, "b1", failed);
        assert_eq!((requests.len(), ended.is_err()), (3, true));
    }
}
