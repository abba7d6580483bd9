//! Any request to TiKV or TiFlash that the rest of the API does not make: to the region of a key, to a
//! store, or to every region of some ranges.
//!
//! What is sent is a [`Command`], so the code is compiled once for all messages.

mod destination;
mod hazards;
mod properties;
mod ranges;
mod reads;

use std::collections::VecDeque;
use std::future::{IntoFuture, poll_fn};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use prost::Message;
use tikv_proto::{kvrpcpb, metapb};

use self::destination::{Destination, check};
use self::hazards::{check_content, check_engine, need_of};
use self::properties::{kind_of, newest_of, undetermined_of, version_of};
use self::ranges::{ranges_max, take, with_ranges};
use super::admin::regions::{Peer, Region, Regions};
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::refusal::rejection;
use crate::base::error::{Error, Result, Undetermined};
use crate::base::key::{Key, KeyRange};
use crate::base::time::Timestamp;
use crate::base::wait_reason::{BackoffKind, Why};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::dispatch::{Failed, SendOptions, SendOutcome, concurrency, require, send, send_to};
use crate::driver::action::Endpoint;
use crate::driver::io::Io;
use crate::routing;
use crate::routing::{RegionError, in_order};
use crate::task::singleflight::until;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::lock::{TxnLock, locked};
use crate::txn::resolver::LockResolver;
use crate::txn::safe_point::SafePoint;
use crate::wire::command::{Command, Response, TikvRequest};

/// A request that is described by its message, from `send` of a client. It needs a destination, and is then
/// awaited for one [`Reply`] or read as a [`stream`](Request::stream). (client-go: `RegionRequestSender`)
///
/// The client sets the region, store, cluster and keyspace fields of the message. Pass keys without the keyspace
/// prefix. Other context fields, such as the isolation level or resource group, are sent with the request.
///
/// ```
/// # mod tikv { pub use tikv_core::wire as request; }
/// use tikv::request::proto::coprocessor;
/// # use tikv_core::{KeyRange, Result, TransactionClient};
/// /// Runs a plan on every region of a table.
/// async fn run(client: TransactionClient, plan: Vec<u8>, table: KeyRange) -> Result<Vec<Vec<u8>>> {
///     let request = coprocessor::Request {
///         tp: 103,
///         data: plan.into(),
///         start_ts: client.current_timestamp().await?.into(),
///         ..Default::default()
///     };
///     let mut replies = client.send(request).over([table]).concurrency(15).stream();
///     let mut parts = Vec::new();
///     while let Some(reply) = replies.try_next().await? {
///         parts.push(reply.message.data.to_vec());
///     }
///     Ok(parts)
/// }
/// ```
///
/// # Errors
///
/// - the region was not available within the budget, or refused;
/// - the destination does not fit the message, or the message would crash TiKV, as a timestamp in the future or a
///   request for TiFlash does: nothing was sent;
/// - [`Error::Aborted`] for `UnsafeDestroyRange` or a flashback outside TiDB's keys, from a client without a keyspace in
///   a cluster with API v2; for either from a client with a keyspace in a cluster with API v1; and for `RawGetKeyTtl`
///   in a cluster without TTLs. TiKV checks none of these, so the client first probes the store with a `RawBatchPut`
///   that TiKV always refuses, and does not send the message;
/// - [`Error::SnapshotTooOld`]: the read timestamp is below the GC safe point;
/// - [undetermined](Error::is_undetermined) if no response arrived for a commit, a prewrite with async or one-phase
///   commit, a compare-and-swap, a raw write with `for_cas`, or a raw coprocessor request. Other writes may be
///   applied despite any error.
///
/// An error inside the response, such as a key error, does not fail the call. See [`Reply::refusal`].
///
/// # Dropping the future
///
/// The request may be executed or not.
#[must_use = "nothing is sent until this is awaited or streamed"]
pub struct Request<M> {
    sender: Sender,
    message: PhantomData<fn() -> M>,
}

/// The response to a [`Request`], and where it comes from (client-go: `ResponseExt`, `RPCContext`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply<T> {
    /// The response.
    pub message: T,
    /// The region that it is about, `None` if the request went to a store.
    pub region: Option<u64>,
    /// The store that sent it.
    pub store: u64,
    /// The address of that store.
    pub address: Arc<str>,
    /// The number of requests sent, without those that resolved locks.
    pub attempts: u32,
    /// The error that other calls return for the refusal in `message`, if it has one. Locks, conflicts and other key
    /// errors with a field of their own are only in `message`.
    pub refusal: Option<Error>,
}

/// The responses to a [`Request`], as they come. After an error there are no more.
///
/// Dropped, it cancels the requests that are under way.
///
/// ```
/// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
/// # mod tikv { pub use tikv_core::wire as request; }
/// use tikv::request::proto::kvrpcpb::RawChecksumRequest;
///
/// let mut replies = client.send(RawChecksumRequest::default()).over(["a".."z"]).stream();
/// while let Some(reply) = replies.try_next().await? {
///     reply.refusal.map_or(Ok(()), Err)?;
///     println!("region {:?} has {} keys", reply.region, reply.message.total_kvs);
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent until this is polled"]
pub struct Replies<T> {
    replies: BoxStream<'static, Result<Reply<Response>>>,
    message: fn(Response) -> Option<T>,
}

impl<M: TikvRequest> Request<M> {
    pub(super) fn new(
        regions: Regions,
        resolver: Arc<LockResolver>,
        safe_point: Arc<SafePoint>,
        message: M,
    ) -> Self {
        Request {
            sender: Sender {
                regions,
                resolver,
                safe_point,
                command: message.into(),
                to: Destination::Missing,
                concurrency: CONCURRENCY,
                call: "send",
            },
            message: PhantomData,
        }
    }

    /// To the region that holds a key. It is sent again if the region has changed, and if a lock keeps a
    /// coprocessor request from reading.
    pub fn to_key(self, key: impl Into<Key>) -> Self {
        self.to(Destination::Key(key.into()))
    }

    /// Sends the request to this version of the region. The call fails if the region has changed since it was looked
    /// up.
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::kvrpcpb::RawGetRequest;
    ///
    /// let region = client.regions().locate("user/7").await?;
    /// let request = RawGetRequest { key: "user/7".into(), ..Default::default() };
    /// let reply = client.send(request).to_region(&region).await?;
    /// assert_eq!(reply.region, Some(region.id));
    /// # Ok(())
    /// # }
    /// ```
    pub fn to_region(self, region: &Region) -> Self {
        self.to(Destination::Region(Box::new(region.clone())))
    }

    /// To a store, whatever its regions. It is sent once, and may take as long as `requests.range_timeout`
    /// says. Resource control and `stores.max_in_flight` do not apply.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient, store: u64) -> tikv_core::Result<()> {
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::kvrpcpb::StoreSafeTsRequest;
    ///
    /// let request = StoreSafeTsRequest { key_range: Some(Default::default()) };
    /// let safe_ts = client.send(request).to_store(store).await?.message.safe_ts;
    /// # Ok(())
    /// # }
    /// ```
    pub fn to_store(self, store: u64) -> Self {
        self.to(Destination::Store(store))
    }

    /// To one of the [replicas](Region::peers) of a region, such as one on TiFlash. It is sent once, as by
    /// [`to_store`](Self::to_store). A region error is returned in the response: [invalidate](Regions::invalidate)
    /// the region then, and look it up again (client-go: `GetTiFlashRPCContext`).
    ///
    /// Read options are refused. To read from a follower or a learner of TiKV, set `replica_read` in the context of
    /// the message.
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient, request: tikv_core::wire::proto::kvrpcpb::RawGetRequest) -> tikv_core::Result<()> {
    /// # use tikv_core::wire::proto::kvrpcpb::{Context, RawGetRequest};
    /// let region = client.regions().locate("user/7").await?;
    /// if let Some(learner) = region.peers.iter().find(|peer| peer.is_learner) {
    ///     let context = Context { replica_read: true, ..Default::default() };
    ///     let request = RawGetRequest { context: Some(context.into()), ..request };
    ///     let reply = client.send(request).to_peer(&region, learner).await;
    ///     // After an error, too: the store may have left the cluster.
    ///     if !reply.is_ok_and(|reply| reply.message.region_error.is_none()) {
    ///         client.regions().invalidate(&region);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn to_peer(mut self, region: &Region, peer: &Peer) -> Self {
        let role = match peer.is_learner {
            true => metapb::PeerRole::Learner,
            false => metapb::PeerRole::Voter,
        };
        Arc::make_mut(&mut self.sender.regions.call_options).set_context(|context| {
            context.region_id = region.id;
            context.region_epoch = Some(region.ver_id().epoch());
            context.peer = Some(metapb::Peer {
                id: peer.id,
                store_id: peer.store,
                role: role.into(),
                ..Default::default()
            });
        });
        self.to_store(peer.store)
    }

    /// To every region that has keys in these ranges, each time with the part of the ranges that the region
    /// holds. Where regions have changed, and where a lock keeps a coprocessor request from reading, it is
    /// sent again, so each key is covered once. Read the responses as a [`stream`](Self::stream).
    ///
    /// For messages that have ranges: coprocessor requests, checksums, deletions of ranges and flashbacks.
    /// A coprocessor request with paging or `max_keys_read` is refused, as a response
    /// does not cover what it was sent for.
    ///
    /// These ranges replace those in the message. If it has any, reaching beyond them is
    /// [invalid](Error::InvalidArgument). Before a deletion, read the warning at [`KeyRange`].
    pub fn over<R: Into<KeyRange>>(self, ranges: impl IntoIterator<Item = R>) -> Self {
        let ranges = ranges.into_iter().map(Into::into).collect();
        self.to(Destination::Ranges(ranges))
    }

    /// The call fails if it takes longer, retries included. With [`over`](Self::over), the timeout applies to each
    /// region separately. For a response that is a stream, it applies until the stream is open.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        Arc::make_mut(&mut self.sender.regions.call_options).timeout = Some(timeout);
        self
    }

    /// How many requests of [`over`](Self::over) may be in flight at once. Default 16; at most
    /// `stores.max_in_flight`. With one, responses come in the order of the keys.
    pub fn concurrency(mut self, requests: usize) -> Self {
        self.sender.concurrency = requests;
        self
    }

    /// The responses, as they come: one from each region of [`over`](Self::over), or those of a call that
    /// the server answers by a stream, such as `BatchCoprocessor` and `EstablishMPPConnection`, which go to
    /// a TiFlash store. **`BatchCoprocessor` crashes a TiKV store**, and the client does not check that.
    ///
    /// The timeout applies to each region, retries included. Each response of a server's stream may
    /// take as long as `requests.range_timeout` says.
    pub fn stream(self) -> Replies<M::Response> {
        Replies {
            replies: self.sender.stream(),
            message: M::response,
        }
    }

    /// Names the call in logs and metrics.
    pub(super) fn of_call(mut self, name: &'static str) -> Self {
        self.sender.call = name;
        self
    }

    fn to(mut self, destination: Destination) -> Self {
        self.sender.to = destination;
        self
    }
}

call_options!(request Request);

impl<M: TikvRequest> IntoFuture for Request<M> {
    type Output = Result<Reply<M::Response>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let reply = self.sender.one();
        boxed(async move { reply.await?.read(M::response) })
    }
}

impl<T> Replies<T> {
    /// The next response, `None` after the last.
    ///
    /// # Errors
    ///
    /// As for the [`Request`]. The responses that are missing do not come any more.
    ///
    /// # Dropping the future
    ///
    /// Loses no response.
    pub async fn try_next(&mut self) -> Result<Option<Reply<T>>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx))
            .await
            .transpose()
    }
}

impl<T> Stream for Replies<T> {
    type Item = Result<Reply<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let message = self.message;
        self.replies.poll_next_unpin(cx).map(|next| {
            let reply = next?.and_then(|reply| reply.read(message));
            if reply.is_err() {
                self.replies = stream::empty().boxed();
            }
            Some(reply)
        })
    }
}

impl Reply<Response> {
    fn read<T>(self, message: fn(Response) -> Option<T>) -> Result<Reply<T>> {
        let label = self.message.label();
        let Some(message) = message(self.message) else {
            let message = format!("{} answered with {label}", self.address);
            return Err(Error::protocol(message));
        };
        Ok(Reply {
            message,
            region: self.region,
            store: self.store,
            address: self.address,
            attempts: self.attempts,
            refusal: self.refusal,
        })
    }
}

/// How many requests over ranges may be under way at once.
const CONCURRENCY: usize = 16;

/// A request without the type of its message.
#[derive(Clone)]
struct Sender {
    regions: Regions,
    resolver: Arc<LockResolver>,
    safe_point: Arc<SafePoint>,
    command: Command,
    to: Destination,
    concurrency: usize,
    /// The name of the call in logs and metrics.
    call: &'static str,
}

impl Sender {
    fn has_keyspace(&self) -> bool {
        self.regions.cluster.regions.codec().keyspace().is_some()
    }

    /// Checks the request, and moves what its context says to the options of the call.
    fn prepare(mut self, as_stream: bool) -> Result<Self> {
        check(&self.command, &self.to, as_stream)?;
        let has_keyspace = self.has_keyspace();
        check_content(&self.command, has_keyspace)?;
        self.check_read_options()?;
        if self.concurrency == 0 {
            return Err(Error::invalid_argument(
                "the concurrency of a request must not be zero",
            ));
        }
        if let Some(mut context) = self.command.take_context() {
            (context.region_id, context.cluster_id) = (0, 0);
            (context.region_epoch, context.peer) = (None, None);
            if has_keyspace {
                context.api_version = 0;
                context.keyspace = None;
                context.keyspace_name.clear();
            }
            if !matches!(self.to, Destination::Region(_)) {
                // Whole regions are asked, however they are cut into buckets.
                context.buckets_version = 0;
            }
            let given = context.encode_to_vec();
            let call_options = Arc::make_mut(&mut self.regions.call_options);
            if !context.request_source.is_empty() {
                // It is sent as it is.
                call_options.source = None;
            }
            call_options.set_context(|own| {
                // What was encoded here can be decoded.
                let _ = own.merge(&*given);
            });
        }
        Ok(self)
    }

    /// Sends the request and waits for its one response.
    fn one(self) -> BoxFuture<'static, Result<Reply<Response>>> {
        boxed(async move {
            let sender = self.prepare(false)?;
            let io = sender.regions.io(sender.call)?;
            let mut call = Call::new(&io, &sender.regions.call_options, budget::READ_MS);
            sender.check_store(&call).await?;
            let exact;
            let to = match &sender.to {
                Destination::Key(key) => To::RegionOf(key),
                Destination::Region(region) => {
                    exact = sender.exactly(&mut call, region).await?;
                    To::Region(&exact)
                }
                Destination::Store(store) => return sender.ask_store(&mut call, *store).await,
                Destination::Missing | Destination::Ranges(_) => {
                    return Err(Error::invalid_argument("no single destination"));
                }
            };
            let request = |_: &routing::CachedRegion| sender.command.clone();
            Ok(sender.ask(&mut call, to, request).await?.1)
        })
    }

    fn stream(self) -> BoxStream<'static, Result<Reply<Response>>> {
        match (&self.to, self.command.is_streamed()) {
            (Destination::Ranges(_), _) => match self.prepare(true) {
                Ok(sender) => sender.over(),
                Err(error) => stream::once(async { Err(error) }).boxed(),
            },
            (_, true) => stream::once(self.open()).try_flatten().boxed(),
            (_, false) => stream::once(self.one()).boxed(),
        }
    }

    /// Sends the request to each region of its ranges.
    fn over(self) -> BoxStream<'static, Result<Reply<Response>>> {
        let at_once = concurrency(&self.regions.call_options.config, self.concurrency);
        // The call ends with the stream.
        let call = Io::owned(self.regions.driver.clone(), self.call);
        let sender = Arc::new(self);
        let parts = stream::once(sender.clone().parts());
        let parts = parts.map_ok(|parts| stream::iter(parts).map(Ok));
        let replies = parts.try_flatten().map_ok(move |part| {
            let (sender, _call) = (sender.clone(), &call);
            async move { sender.ask_part(part).await }
        });
        let replies = replies.try_buffer_unordered(at_once);
        let replies = replies.map_ok(|replies| stream::iter(replies).map(Ok));
        replies.try_flatten().boxed()
    }

    /// The ranges, cut where regions end.
    async fn parts(self: Arc<Self>) -> Result<Vec<VecDeque<KeyRange>>> {
        let Destination::Ranges(ranges) = &self.to else {
            return Ok(Vec::new());
        };
        let ranges = in_order(ranges.clone())?;
        let io = self.regions.unmeasured_io(self.call)?;
        let mut call = Call::new(&io, &self.regions.call_options, budget::LOCATE_MS);
        self.check_store(&call).await?;
        let regions = self.regions.cluster.regions.cover(&mut call, &ranges);
        let (regions, mut rest) = (regions.await?, VecDeque::from(ranges));
        let parts = regions.iter().map(|region| region.end());
        // The last part is for regions that could not be used when they were loaded.
        let parts = parts
            .chain([None])
            .map(|end| take(&mut rest, end, usize::MAX));
        Ok(parts.filter(|part| !part.is_empty()).collect())
    }

    /// Sends the request for a part of the ranges: once, unless its region has been split.
    async fn ask_part(&self, mut rest: VecDeque<KeyRange>) -> Result<Vec<Reply<Response>>> {
        let max = ranges_max(&self.command);
        let mut replies = Vec::new();
        while let Some(start) = rest.front().map(|range| range.start().clone()) {
            let io = self.regions.unmeasured_io(self.call)?;
            let mut call = Call::new(&io, &self.regions.call_options, budget::READ_MS);
            let request = |region: &routing::CachedRegion| {
                let held = take(&mut rest.clone(), region.end(), max);
                with_ranges(self.command.clone(), &held)
            };
            let asked = self.ask(&mut call, To::RegionOf(&start), request);
            let (region, reply) = asked.await?;
            take(&mut rest, region.end(), max);
            replies.push(reply);
        }
        Ok(replies)
    }

    /// Sends a request to a region until it answers and no lock is in the way.
    async fn ask(
        &self,
        call: &mut Call<'_>,
        to: To<'_>,
        request: impl Fn(&routing::CachedRegion) -> Command + Sync,
    ) -> Result<(Arc<routing::CachedRegion>, Reply<Response>)> {
        let cluster = &self.regions.cluster;
        let mut options = SendOptions::new(kind_of(&self.command));
        options.is_batched =
            matches!(&self.command, Command::Coprocessor(request) if !request.tasks.is_empty());
        call.keep_details();
        self.check_reached(call).await?;
        loop {
            let answered = match to {
                To::RegionOf(key) => {
                    send_to(cluster, call, LookupKey::At(key), &options, &request).await
                }
                To::Region(region) => {
                    let sent = send(cluster, call, region, request(region), &options).await;
                    let may_be_applied = sent.may_be_applied;
                    let message = sent.outcome.and_then(|outcome| match outcome {
                        SendOutcome::Answer(message) => Ok(message),
                        SendOutcome::Relocate(relocate) => Err(relocate.into_cause()),
                    });
                    let answered = message.map(|message| (region.clone(), message));
                    answered.map_err(|error| Failed {
                        error,
                        may_be_applied,
                    })
                }
            };
            let (region, mut message) = answered.map_err(|failed| self.error(failed))?;
            if let Response::Coprocessor(response) = &mut message {
                let latest = response.latest_buckets_version;
                cluster.regions.refresh_buckets(call.io(), &region, latest);
                if let Some(lock) = response.locked.take() {
                    boxed(self.pass(call, &mut options, *lock)).await?;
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
        let need = need_of(&self.command, &self.to, self.has_keyspace());
        let Some((need, probe)) = need.zip(self.to.probe()) else {
            return Ok(());
        };
        // A call of its own, so that the attempts of the reply are those of the caller's request.
        let mut call = call.step(budget::READ_MS);
        boxed(require(&self.regions.cluster, &mut call, need, probe)).await
    }

    /// Checks that GC has not passed the version that was read. TiKV does not check it.
    async fn check_safe_point(&self, call: &mut Call<'_>) -> Result<()> {
        match version_of(&self.command) {
            Some(version) => self
                .safe_point
                .check(call, &self.regions.cluster, version)
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// Checks that no timestamp in the request is in the future.
    async fn check_reached(&self, call: &mut Call<'_>) -> Result<()> {
        let (oracle, newest) = (&self.regions.cluster.oracle, newest_of(&self.command));
        match oracle.has_reached(newest) {
            true => Ok(()),
            false => boxed(oracle.check_reached(call, newest)).await,
        }
    }

    /// Gets a coprocessor request past a lock, or waits for it.
    async fn pass(
        &self,
        call: &mut Call<'_>,
        options: &mut SendOptions,
        lock: kvrpcpb::LockInfo,
    ) -> Result<()> {
        let ts = match &self.command {
            Command::Coprocessor(request) => request.start_ts.into(),
            _ => Timestamp::MAX,
        };
        options.met_lock = true;
        let locks = TxnLock::expand(lock);
        let cause = locked(&locks);
        let caller = LockCaller::Reader { ts, lite: false };
        let resolved = self.resolver.resolve(call, caller, locks).await?;
        let mut has_learned = false;
        for (known, found) in [
            (&mut options.resolved_locks, resolved.ignore),
            (&mut options.committed_locks, resolved.access),
        ] {
            for txn in found.into_iter().map(Timestamp::as_u64) {
                if !known.contains(&txn) {
                    known.push(txn);
                    has_learned = true;
                }
            }
        }
        match resolved.wait_ms.map(Duration::from_millis) {
            None if has_learned => Ok(()),
            pause => {
                let kind = BackoffKind::TxnLockFast;
                call.back_off_at_most(pause, kind, cause).await
            }
        }
    }

    fn error(&self, failed: Failed) -> Error {
        match undetermined_of(&self.command).filter(|_| failed.may_be_applied) {
            Some((start_ts, commit_ts)) => {
                let undetermined = Undetermined::new(start_ts, commit_ts, failed.error);
                Error::Undetermined(Box::new(undetermined))
            }
            None => failed.error,
        }
    }

    /// The cached region that is the one that the caller knows.
    async fn exactly(
        &self,
        call: &mut Call<'_>,
        region: &Region,
    ) -> Result<Arc<routing::CachedRegion>> {
        let place = LookupKey::At(region.range.start());
        let found = self.regions.cluster.regions.locate(call, place).await?;
        match found.ver_id() == region.ver_id() {
            true => Ok(found),
            false => {
                let store = found.peers()[found.leader_index()].store.id();
                Err(RegionError::EpochNotMatch {
                    current: Vec::new(),
                }
                .to_error(region.id, store))
            }
        }
    }

    /// The checks before a request to a store that is resolved. Requests to regions pass those of the cluster with
    /// each attempt.
    async fn preflight(&self, call: &Call<'_>, id: u64, to: &Endpoint) -> Result<()> {
        let engine = self.regions.cluster.stores.table.get_or_add(id).engine();
        check_engine(&self.command, to, engine)?;
        match self.regions.cluster.preflight(call, &self.command) {
            Some(checks) => checks.await,
            None => Ok(()),
        }
    }

    /// Sends the request to a store, once.
    async fn ask_store(&self, call: &mut Call<'_>, id: u64) -> Result<Reply<Response>> {
        self.check_reached(call).await?;
        call.keep_details();
        let stores = &self.regions.cluster.stores;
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
                // It may have moved.
                stores.resolve_later(call.io(), vec![id]);
                Err(self.error(Failed {
                    may_be_applied: error.may_have_been_sent(),
                    error: to.failure(error),
                }))
            }
        }
    }

    /// Sends the request to a store that answers it by a stream.
    async fn open(self) -> Result<impl Stream<Item = Result<Reply<Response>>> + Send + 'static> {
        let sender = self.prepare(true)?;
        let Destination::Store(id) = sender.to else {
            return Err(Error::invalid_argument(
                "a streaming request needs `to_store`",
            ));
        };
        sender.regions.check_open()?;
        let io = Io::owned(sender.regions.driver.clone(), sender.call);
        let mut call = Call::new(&io, &sender.regions.call_options, budget::READ_MS);
        sender.check_reached(&mut call).await?;
        let to = sender.regions.cluster.stores.endpoint(&call, id).await?;
        sender.preflight(&call, id, &to).await?;
        let timeout = call.config().requests.range_timeout;
        let deadline = call.request_deadline(call.now(), timeout)?;
        let stores = &sender.regions.cluster.stores;
        let responses = stores.open(&mut call, &to, sender.command.clone(), deadline);
        let responses = responses.await.map_err(|error| to.failure(error))?;
        let attempts = call.attempts();
        drop(call);
        let responses = stream::try_unfold(
            (sender, io, responses),
            move |(sender, io, mut responses)| async move {
                let next = until(
                    &io,
                    Some(io.now() + timeout),
                    Why::Response,
                    responses.next(),
                );
                let next = next.await?.transpose();
                let next = next.map_err(|error| error.at(Some(id)))?;
                let mut call = Call::new(&io, &sender.regions.call_options, budget::READ_MS)
                    .with_deadline(None);
                sender.check_safe_point(&mut call).await?;
                drop(call);
                Ok(next.map(|message| (message, (sender, io, responses))))
            },
        );
        Ok(responses.map_ok(move |message| Reply {
            refusal: message.refusal_text().map(rejection),
            message,
            region: None,
            store: id,
            address: to.address().clone(),
            attempts,
        }))
    }

    fn reply(&self, call: &Call<'_>, region: Option<u64>, message: Response) -> Reply<Response> {
        let store = call.last_store();
        let known = self.regions.cluster.stores.table.get(store);
        Reply {
            refusal: message.refusal_text().map(rejection),
            message,
            region,
            store,
            address: known.and_then(|it| it.address()).unwrap_or_default(),
            attempts: call.attempts(),
        }
    }
}

/// Which region a request is for.
#[derive(Clone, Copy)]
enum To<'a> {
    /// Whichever holds the key.
    RegionOf(&'a Key),
    /// This one.
    Region(&'a Arc<routing::CachedRegion>),
}
