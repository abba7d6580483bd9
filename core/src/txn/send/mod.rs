//! Sends a message that the application has built: to a region, to a store, or to every region of
//! some ranges. The message is a [`Command`], so this code is compiled once for all types.
//!
//! | File | Content |
//! |---|---|
//! | `destination` | the destinations, and the messages that each supports |
//! | `hazards` | checks for messages that crash TiKV or destroy the data of other clients |
//! | `pages` | the position of a paged coprocessor request |
//! | `ranges` | the key ranges in a message |
//! | `streams` | requests that have a stream of responses |
//! | `tiflash` | failover among the replicas on TiFlash |

mod destination;
mod hazards;
mod pages;
mod ranges;
mod streams;
mod tiflash;

use std::collections::VecDeque;
use std::sync::Arc;

use futures_core::Stream;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use prost::Message;
use tikv_proto::kvrpcpb;

pub(crate) use self::destination::Destination;
use self::destination::{check, check_paging};
use self::hazards::{check_content, check_engine, requirement_of};
use self::pages::Pages;
pub(crate) use self::pages::ScanOrder;
use self::ranges::{ranges_max, with_ranges};
use super::lock::TxnLock;
use super::lock::verdict::{LockCaller, ReadScope};
use super::resolver::Resolved;
use super::snapshot::ReadServices;
use crate::backoff::budget;
use crate::base::error::refusal::rejection;
use crate::base::{Error, Key, KeyRange, Result, Timestamp, Undetermined, Why, boxed};
use crate::call::{Call, counted, counted_stream};
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{
    ClientHandle, Failed, RegionPart, SendOptions, SendOutcome, concurrency, require,
    run_parts_per_store, send, send_to,
};
use crate::driver::{Endpoint, Io};
use crate::routing::{CachedRegion, RegionError, RegionVerId, in_order};
use crate::task::{OnClose, Unordered, attached};
use crate::wire::{Command, Response};

/// The response to a [`Request`](crate::Request), with its origin (client-go: `ResponseExt`,
/// `RPCContext`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply<T> {
    /// The response.
    pub message: T,
    /// The id of the region that served the request, `None` if the request went to a store.
    pub region: Option<u64>,
    /// The ranges that this response covers, for a request [over ranges](crate::Request::over)
    /// that is not paged. Empty for other requests.
    pub ranges: Vec<KeyRange>,
    /// The id of the store that responded.
    pub store: u64,
    /// The address of that store.
    pub address: Arc<str>,
    /// The number of requests sent, without those that resolved locks.
    pub attempts: u32,
    /// If `message` reports that the store has refused the request, the error that the client's
    /// other calls return for that refusal. Locks, conflicts and other key errors with a field of
    /// their own are only in `message`.
    pub refusal: Option<Error>,
}

impl Reply<Response> {
    /// Converts the response to the type that the request expects.
    pub(crate) fn read<T>(self, convert: fn(Response) -> Option<T>) -> Result<Reply<T>> {
        let label = self.message.label();
        let Some(message) = convert(self.message) else {
            let problem = format!("{} answered with {label}", self.address);
            return Err(Error::protocol(problem));
        };
        Ok(Reply {
            message,
            region: self.region,
            ranges: self.ranges,
            store: self.store,
            address: self.address,
            attempts: self.attempts,
            refusal: self.refusal,
        })
    }
}

/// The default limit of requests in flight over ranges.
const CONCURRENCY: usize = 16;

/// Completes the message for a region and its part of the ranges.
pub(crate) type ForRegion = Box<dyn Fn(&mut Command, &CachedRegion, &[KeyRange]) + Send + Sync>;

/// A request without the type of its message.
pub(crate) struct Sender {
    pub(crate) handle: ClientHandle,
    services: Arc<ReadServices>,
    command: Command,
    pub(crate) to: Destination,
    pub(crate) concurrency: usize,
    /// The limit of requests in flight to one store, over ranges without pages.
    pub(crate) per_store: usize,
    /// Set if a request over ranges continues after each page.
    pub(crate) paging: Option<ScanOrder>,
    /// Applies to each attempt of a request over ranges that is not paged.
    pub(crate) for_region: Option<ForRegion>,
    /// The name of the call in logs and metrics.
    pub(crate) label: &'static str,
}

impl Sender {
    pub(crate) fn new(handle: ClientHandle, services: Arc<ReadServices>, command: Command) -> Self {
        Sender {
            handle,
            services,
            command,
            to: Destination::Missing,
            concurrency: CONCURRENCY,
            per_store: usize::MAX,
            paging: None,
            for_region: None,
            label: "send",
        }
    }

    fn check_read_options(&self) -> Result<()> {
        let reads = &self.handle.call_options.reads;
        let can_choose_replica = self.command.is_read()
            && !matches!(self.to, Destination::Store(_) | Destination::Tiflash(..));
        if !can_choose_replica && !reads.is_for_leaders() {
            return Err(Error::invalid_argument(format!(
                "{} can't have read options: they apply to reads that are sent by `to_key`, `to_region` or `over`",
                self.command.label()
            )));
        }
        reads.check(self.version().unwrap_or(Timestamp::MAX))
    }

    /// The version that the request reads, unless it is the latest.
    fn version(&self) -> Option<Timestamp> {
        let version = Timestamp::from_u64(self.command.read_version());
        (!version.is_zero() && version != Timestamp::MAX).then_some(version)
    }

    fn has_keyspace(&self) -> bool {
        self.handle.cluster.regions.codec().keyspace().is_some()
    }

    /// Checks the request, and moves the fields of its context to the call options.
    fn prepare(mut self, as_stream: bool) -> Result<Self> {
        check(&self.command, &self.to, as_stream)?;
        check_paging(&self.command, &self.to, self.paging.is_some())?;
        check_content(&self.command, self.has_keyspace())?;
        self.check_read_options()?;
        if self.concurrency == 0 {
            return Err(Error::invalid_argument(
                "the concurrency of a request must not be zero",
            ));
        }
        if let Some(mut context) = self.command.take_context() {
            self.adopt_context(&mut context);
        }
        Ok(self)
    }

    /// Merges the application's context into the call options, except for the fields that the
    /// client sets.
    fn adopt_context(&mut self, context: &mut kvrpcpb::Context) {
        context.region_id = 0;
        context.cluster_id = 0;
        context.region_epoch = None;
        context.peer = None;
        if self.has_keyspace() {
            context.api_version = 0;
            context.keyspace = None;
            context.keyspace_name.clear();
        }
        if !matches!(self.to, Destination::Region(..)) {
            // The request covers whole regions, whatever their buckets are.
            context.buckets_version = 0;
        }

        let given = context.encode_to_vec();
        let call_options = self.handle.options_mut();
        if !context.request_source.is_empty() {
            // The application's source is sent unchanged.
            call_options.source = None;
        }
        call_options.set_context(|own| {
            // Can't fail: it was encoded above.
            let _ = own.merge(&*given);
        });
    }

    /// Sends the request and waits for its one response.
    pub(crate) fn one(self) -> BoxFuture<'static, Result<Reply<Response>>> {
        let driver = self.handle.driver.clone();
        let label = self.label;
        boxed(counted!(driver, label, |io| {
            self.handle.call_options.apply_to(io);
            let sender = self.prepare(false)?;
            sender.handle.check_open()?;
            let mut call = Call::new(io, &sender.handle.call_options, budget::READ_MS);
            sender.check_store(&call).await?;
            sender.send_to_destination(&mut call).await
        }))
    }

    async fn send_to_destination(&self, call: &mut Call<'_>) -> Result<Reply<Response>> {
        let exact;
        let to = match &self.to {
            Destination::Key(key) => To::RegionOf(LookupKey::At(key)),
            Destination::Region(version, start) => {
                exact = self.locate_version(call, *version, start).await?;
                To::Region(&exact)
            }
            Destination::Store(store) => return self.send_to_store(call, *store).await,
            Destination::Tiflash(region, peers) => {
                return self.send_to_tiflash(call, *region, peers).await;
            }
            Destination::Missing | Destination::Ranges(_) => {
                return Err(Error::invalid_argument("no single destination"));
            }
        };
        let request = |_: &CachedRegion| self.command.clone();
        let (_, reply) = self.send_to_region(call, to, request).await?;
        Ok(reply)
    }

    pub(crate) fn stream(self) -> BoxStream<'static, Result<Reply<Response>>> {
        let is_over_ranges = matches!(self.to, Destination::Ranges(_));
        if !is_over_ranges && !self.command.is_streamed() {
            return stream::once(self.one()).boxed();
        }
        let handle = self.handle.clone();
        let label = self.label;
        let open = |io| match self.prepare(true) {
            Ok(sender) if !is_over_ranges => stream::once(sender.open(io)).try_flatten().boxed(),
            Ok(sender) => sender.over(),
            Err(error) => stream::once(async { Err(error) }).boxed(),
        };
        counted_stream(handle.driver, &handle.call_options, label, open)
    }

    /// Runs a step of a stream in a task. Without a task, the step would not be polled while the
    /// consumer works on another region's response, although its timeout would keep running.
    fn in_task<T: Send + 'static>(
        &self,
        step: BoxFuture<'static, Result<T>>,
    ) -> BoxFuture<'static, Result<T>> {
        let driver = self.handle.driver.clone();
        let label = self.label;
        boxed(
            async move { attached(&Io::unmeasured(&driver, label), OnClose::Drop, |_| step).await },
        )
    }

    /// Sends the request to each region of its ranges.
    fn over(self) -> BoxStream<'static, Result<Reply<Response>>> {
        let sender = Arc::new(self);
        let parts = stream::once(sender.in_task(boxed(sender.clone().parts())));
        if let Some(order) = sender.paging {
            // Only polling the stream starts requests, so the stream holds at most one page for
            // each request.
            let replies = parts.map_ok(move |parts| sender.clone().pages_of(parts, order));
            return replies.try_flatten().boxed();
        }
        let replies = parts.map_ok(move |parts| {
            let spawner = sender.clone();
            let limits = (sender.concurrency, sender.per_store);
            run_parts_per_store(&sender.handle.cluster, limits, parts, move |part| {
                let sender = spawner.clone();
                spawner.in_task(boxed(async move { sender.send_part(part).await }))
            })
        });
        replies
            .try_flatten()
            .map_ok(|part_replies| stream::iter(part_replies).map(Ok))
            .try_flatten()
            .boxed()
    }

    /// Reads several parts at once, and the pages of each one after the other.
    fn pages_of(
        self: Arc<Self>,
        mut parts: Vec<RegionPart>,
        order: ScanOrder,
    ) -> impl Stream<Item = Result<Reply<Response>>> {
        if order == ScanOrder::Descending {
            parts.reverse();
        }
        let pages = |part: RegionPart| Pages::new(part.into_ranges(), order);
        let waiting: VecDeque<Pages> = parts.into_iter().map(pages).collect();
        let at_once = concurrency(&self.handle.call_options.config, self.concurrency);
        let state = (self, waiting, Unordered::new());
        stream::try_unfold(
            state,
            move |(sender, mut waiting, mut running)| async move {
                while running.len() < at_once
                    && let Some(pages) = waiting.pop_front()
                {
                    running.push(sender.in_task(sender.clone().send_page(pages)));
                }
                let Some((reply, pages)) = running.try_next().await? else {
                    return Ok(None);
                };
                if pages.lookup_key().is_some() {
                    waiting.push_front(pages);
                }
                Ok(Some((reply, (sender, waiting, running))))
            },
        )
    }

    /// Requests the next page, with its own timeout and backoff budget. Returns the page, and the
    /// position of the remaining pages.
    fn send_page(
        self: Arc<Self>,
        mut pages: Pages,
    ) -> BoxFuture<'static, Result<(Reply<Response>, Pages)>> {
        boxed(async move {
            let Some(at) = pages.lookup_key() else {
                return Err(Error::invalid_argument("no range is left to read"));
            };
            let io = self.handle.begin_step(self.label)?;
            let mut call = Call::new(&io, &self.handle.call_options, budget::READ_MS);
            let request = |region: &CachedRegion| {
                with_ranges(self.command.clone(), &pages.within(region.range()))
            };
            let sent = self.send_to_region(&mut call, To::RegionOf(at), request);
            let (region, reply) = sent.await?;
            let scanned = match &reply.message {
                Response::Coprocessor(response) => response.range.as_ref(),
                _ => None,
            };
            pages.advance(region.range(), scanned)?;
            Ok((reply, pages))
        })
    }

    /// Cuts the ranges at region boundaries.
    async fn parts(self: Arc<Self>) -> Result<Vec<RegionPart>> {
        let Destination::Ranges(ranges) = &self.to else {
            return Ok(Vec::new());
        };
        let ranges = in_order(ranges.clone())?;
        let io = self.handle.begin_step(self.label)?;
        let mut call = Call::new(&io, &self.handle.call_options, budget::LOCATE_MS);
        self.check_store(&call).await?;
        let cluster = &self.handle.cluster;
        let regions = cluster.regions.cover(&mut call, &ranges).await?;
        call.note_regions(self.command.label(), || regions.len());
        Ok(RegionPart::cut(ranges, &regions))
    }

    /// Sends the requests for one part. Each has its own timeout and backoff budget.
    async fn send_part(&self, mut part: RegionPart) -> Result<Vec<Reply<Response>>> {
        let max = ranges_max(&self.command);
        let mut replies = Vec::new();
        while let Some(start) = part.next_key() {
            let io = self.handle.begin_step(self.label)?;
            let mut call = Call::new(&io, &self.handle.call_options, budget::READ_MS);
            let request = |region: &CachedRegion| {
                let mut ranges = part.ranges_in(region, max);
                let mut command = with_ranges(self.command.clone(), &ranges);
                if let Some(complete) = &self.for_region {
                    complete(&mut command, region, ranges.make_contiguous());
                }
                command
            };
            let sent = self.send_to_region(&mut call, To::RegionOf(LookupKey::At(&start)), request);
            let (region, mut reply) = sent.await?;
            reply.ranges = part.advance(&region, max).into();
            replies.push(reply);
        }
        Ok(replies)
    }

    /// Sends a request to a region until it responds and no lock blocks the request.
    async fn send_to_region(
        &self,
        call: &mut Call<'_>,
        to: To<'_>,
        request: impl Fn(&CachedRegion) -> Command + Sync,
    ) -> Result<(Arc<CachedRegion>, Reply<Response>)> {
        let cluster = &self.handle.cluster;
        let mut options = SendOptions::new(self.command.kind());
        options.is_batched =
            matches!(&self.command, Command::Coprocessor(request) if !request.tasks.is_empty());
        call.keep_details();
        self.prepare_timestamps(call).await?;

        loop {
            let result = match to {
                To::RegionOf(at) => send_to(cluster, call, at, &options, &request).await,
                To::Region(region) => {
                    send_to_exact_region(cluster, call, region, request(region), &options).await
                }
            };
            let (region, mut message) = result.map_err(|failed| self.error(failed))?;
            if let Response::Coprocessor(response) | Response::CoprocessorStream(response) =
                &mut message
            {
                let latest = response.latest_buckets_version;
                cluster.regions.refresh_buckets(call.io(), &region, latest);
                if let Some(lock) = response.locked.take() {
                    boxed(self.on_lock(call, &mut options, *lock)).await?;
                    continue;
                }
            }

            self.check_safe_point(call).await?;
            let reply = self.reply(call, Some(region.id()), message);
            return Ok((region, reply));
        }
    }

    /// Checks that the store is one on which the request does no harm.
    async fn check_store(&self, call: &Call<'_>) -> Result<()> {
        let requirement = requirement_of(&self.command, &self.to, self.has_keyspace());
        let Some((requirement, store)) = requirement.zip(self.to.probe()) else {
            return Ok(());
        };
        // A call of its own, so that the attempts of the reply are those of the caller's request.
        let mut call = call.step(budget::READ_MS);
        boxed(require(&self.handle.cluster, &mut call, requirement, store)).await
    }

    /// Checks that PD has reached the timestamps of the request, and requests the safe point.
    async fn prepare_timestamps(&self, call: &mut Call<'_>) -> Result<()> {
        let newest = self.command.newest_timestamp();
        self.services.check_reached(call, newest).await?;
        if let Some(version) = self.version() {
            self.services.prepare_safe_point(call, version);
        }
        Ok(())
    }

    async fn check_safe_point(&self, call: &Call<'_>) -> Result<()> {
        if let Some(version) = self.version() {
            self.services.check_safe_point(call, version).await?;
        }
        Ok(())
    }

    /// Handles a lock that blocked a coprocessor request, before the retry. Adds the transactions
    /// that the retry can bypass to `options`.
    async fn on_lock(
        &self,
        call: &mut Call<'_>,
        options: &mut SendOptions,
        lock: kvrpcpb::LockInfo,
    ) -> Result<()> {
        let ts = match &self.command {
            Command::Coprocessor(request) | Command::CoprocessorStream(request) => {
                request.start_ts.into()
            }
            _ => Timestamp::MAX,
        };
        options.met_lock = true;
        let record = |resolved: Resolved| {
            let ignores_more = add_new(&mut options.resolved_locks, resolved.ignore);
            let accesses_more = add_new(&mut options.committed_locks, resolved.access);
            ignores_more || accesses_more
        };
        let caller = LockCaller::Reader {
            ts,
            scope: ReadScope::ManyKeys,
        };
        self.services
            .resolve_locks_or_back_off(call, caller, TxnLock::expand(lock), record)
            .await
    }

    /// The error of a failed request, which is undetermined if it may have decided a write.
    fn error(&self, failed: Failed) -> Error {
        if failed.may_be_applied
            && let Some((start_ts, commit_ts)) = self.command.undetermined_timestamps()
        {
            let undetermined = Undetermined::new(start_ts, commit_ts, failed.error);
            return Error::Undetermined(Box::new(undetermined));
        }
        failed.error
    }

    /// Locates the region at `start`, and checks that it has the caller's epoch.
    async fn locate_version(
        &self,
        call: &mut Call<'_>,
        version: RegionVerId,
        start: &Key,
    ) -> Result<Arc<CachedRegion>> {
        let regions = &self.handle.cluster.regions;
        let found = regions.locate(call, LookupKey::At(start)).await?;
        if found.ver_id() == version {
            return Ok(found);
        }
        let store = found.peers()[found.leader_index()].store.id();
        let current = Vec::new();
        Err(RegionError::EpochNotMatch { current }.to_error(version.id, store))
    }

    /// Checks a request to a store whose address is resolved. Requests to regions get the cluster's
    /// checks with each attempt.
    async fn preflight(&self, call: &Call<'_>, id: u64, to: &Endpoint) -> Result<()> {
        let stores = &self.handle.cluster.stores;
        let check_store_engine =
            || check_engine(&self.command, to, &stores.table.get_or_add(id).meta());
        if check_store_engine().is_err() {
            // The labels may have changed. If PD does not respond, the cached labels decide.
            let _ = call.wait(Why::Response, stores.list_once(call.io())).await;
            check_store_engine()?;
        }
        match self.handle.cluster.preflight(call, &self.command) {
            Some(checks) => checks.await,
            None => Ok(()),
        }
    }

    /// Sends the request to a store, once.
    async fn send_to_store(&self, call: &mut Call<'_>, id: u64) -> Result<Reply<Response>> {
        self.prepare_timestamps(call).await?;
        call.keep_details();
        let stores = &self.handle.cluster.stores;
        let to = stores.endpoint(call, id).await?;
        self.preflight(call, id, &to).await?;

        let timeout = call.config().requests.range_timeout;
        let deadline = call.request_deadline(call.now(), timeout)?;
        let command = self.command.clone();
        match stores.send(call, &to, command, deadline).await {
            Ok(message) => {
                self.check_safe_point(call).await?;
                Ok(self.reply(call, None, message))
            }
            Err(error) => {
                // The store's address may have changed.
                stores.resolve_later(call.io(), vec![id]);
                Err(self.error(Failed {
                    may_be_applied: error.may_have_been_sent(),
                    error: call.or_timeout(to.failure(error)),
                }))
            }
        }
    }

    fn reply(&self, call: &Call<'_>, region: Option<u64>, message: Response) -> Reply<Response> {
        let store = call.last_store().unwrap_or_default();
        let entry = self.handle.cluster.stores.table.get(store);
        Reply {
            refusal: message.refusal_text().map(rejection),
            message,
            region,
            ranges: Vec::new(),
            store,
            address: entry.and_then(|it| it.address()).unwrap_or_default(),
            attempts: call.attempts(),
        }
    }
}

/// Sends a request to exactly this region. Fails if the region would have to be located again.
async fn send_to_exact_region(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    region: &Arc<CachedRegion>,
    request: Command,
    options: &SendOptions,
) -> Result<(Arc<CachedRegion>, Response), Failed> {
    let sent = send(cluster, call, region, request, options).await;
    let error = match sent.outcome {
        Ok(SendOutcome::Response(response)) => return Ok((region.clone(), response)),
        Ok(SendOutcome::Relocate(relocate)) => relocate.into_cause(),
        Err(error) => error,
    };
    Err(Failed {
        error,
        may_be_applied: sent.may_be_applied,
    })
}

/// Appends the transactions that `listed` lacks. Returns whether there were any.
fn add_new(listed: &mut Vec<u64>, txns: Vec<Timestamp>) -> bool {
    let old_len = listed.len();
    for txn in txns.into_iter().map(Timestamp::as_u64) {
        if !listed.contains(&txn) {
            listed.push(txn);
        }
    }
    listed.len() > old_len
}

/// The target region of a request.
#[derive(Clone, Copy)]
enum To<'a> {
    /// The region that holds a key, or the end of a range.
    RegionOf(LookupKey<'a>),
    /// Exactly this region.
    Region(&'a Arc<CachedRegion>),
}
