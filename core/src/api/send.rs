//! The builder of arbitrary requests to TiKV or TiFlash. `txn::send` sends them.

use std::future::IntoFuture;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tikv_proto::{coprocessor, kvrpcpb};

use super::admin::regions::{Peer, Region, Regions, Store};
use crate::base::{Key, KeyRange, Mutex, Result, boxed};
use crate::call::CallOptions;
use crate::dispatch::ClientHandle;
use crate::replica::ReadOptions;
use crate::txn::send::{Destination, Reply, ScanOrder, Sender};
use crate::txn::snapshot::ReadServices;
use crate::wire::{Command, Response, TikvRequest};

/// An arbitrary request to TiKV or TiFlash, from `send` of a client. It needs a destination, and is
/// then awaited for one [`Reply`] or read as a [`stream`](Request::stream). (client-go:
/// `RegionRequestSender`)
///
/// The client sets the region, store, cluster and keyspace fields of the message. Pass keys without
/// the keyspace prefix. Other context fields, such as the isolation level or resource group, are
/// sent with the request.
///
/// # Messages that would crash TiKV
///
/// The client does not send:
///
/// - a message with a timestamp in the future;
/// - `UnsafeDestroyRange` with an empty bound, from a client without a keyspace;
/// - a prewrite, a flush or a pessimistic lock request with a mutation whose `op` does not fit it;
/// - `ResolveLock` with keys but no `start_version`;
/// - `CoprocessorStream` with another `tp` than 103, that of a query plan;
/// - `BatchCoprocessor`, `DispatchMppTask`, `CancelMppTask` or `EstablishMppConnection` to a TiKV
///   store. The exception is `BatchCoprocessor` to a store with the label `batch-coprocessor=true`,
///   such as a mock store with a plugin.
///
/// # Examples
///
/// ```
/// # mod tikv { pub use tikv_core::wire as request; }
/// use tikv::request::proto::coprocessor;
/// # use tikv_core::{KeyRange, Result, TransactionClient};
/// /// Runs a plan on every region of a table.
/// async fn run(client: TransactionClient, plan: Vec<u8>, keys: KeyRange) -> Result<Vec<Vec<u8>>> {
///     let request = coprocessor::Request {
///         tp: 103,
///         data: plan.into(),
///         start_ts: client.current_timestamp().await?.into(),
///         ..Default::default()
///     };
///     let mut replies = client.send(request).over([keys]).concurrency(15).stream();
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
/// - the region was not available in time, or refused;
/// - the destination does not fit the message, or the message would crash TiKV, as a timestamp in
///   the future or a request for TiFlash does: nothing was sent;
/// - [`Error::Aborted`](crate::Error::Aborted) for `UnsafeDestroyRange` or a flashback outside
///   TiDB's keys, from a client without a keyspace in a cluster with API v2; for either from a
///   client with a keyspace in a cluster with API v1; and for `RawGetKeyTtl` in a cluster without
///   TTLs. TiKV checks none of these, so the client first probes the store with a `RawBatchPut`
///   that TiKV always refuses, and does not send the message;
/// - [`Error::SnapshotTooOld`](crate::Error::SnapshotTooOld): the read timestamp is below the GC
///   safe point;
/// - [undetermined](crate::Error::is_undetermined) if no response arrived for a commit, a prewrite
///   with async or one-phase commit, a compare-and-swap, a raw write with `for_cas`, or a raw
///   coprocessor request. Other writes may be applied despite any error.
///
/// An error inside the response, such as a key error, does not fail the call. See
/// [`Reply::refusal`].
///
/// # Dropping the future
///
/// The request may or may not be executed.
#[must_use = "nothing is sent until this is awaited or streamed"]
pub struct Request<M> {
    sender: Sender,
    message: PhantomData<fn() -> M>,
}

/// The responses to a [`Request`], in order of arrival. The stream ends after an error.
///
/// Dropping it cancels the requests in flight.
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
    replies: Mutex<BoxStream<'static, Result<Reply<Response>>>>,
    /// Extracts the message of the expected type from a response.
    extract: fn(Response) -> Option<T>,
}

impl<M: TikvRequest> Request<M> {
    pub(super) fn new(handle: ClientHandle, services: Arc<ReadServices>, message: M) -> Self {
        Request {
            sender: Sender::new(handle, services, message.into()),
            message: PhantomData,
        }
    }

    /// Sends the request to the region that holds a key. It is retried if the region has changed,
    /// or if a lock blocks a coprocessor request.
    pub fn to_key(self, key: impl Into<Key>) -> Self {
        self.to(Destination::Key(key.into()))
    }

    /// Sends the request to this version of the region. The call fails if the region has changed
    /// since it was looked up.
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
    #[doc(alias = "SendReq")]
    pub fn to_region(self, region: &Region) -> Self {
        let start = region.range.start().clone();
        self.to(Destination::Region(region.ver_id(), start))
    }

    /// Sends the request to a store, regardless of regions. It is sent once, with the timeout
    /// `requests.range_timeout`. Resource control and `stores.max_in_flight` do not apply.
    ///
    /// ```
    /// # use tikv_core::{Result, TransactionClient};
    /// # async fn example(client: TransactionClient, store: u64) -> Result<()> {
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

    /// Sends the request to one of the [replicas](Region::peers) of a region, such as one on
    /// TiFlash. It is sent once, as by [`to_store`](Self::to_store). A region error is returned in
    /// the response: [invalidate](crate::Regions::invalidate) the region then, and look it up
    /// again. [`Regions::tiflash_peers`] chooses among the replicas on TiFlash.
    ///
    /// Read options are refused. To read from a follower or a learner of TiKV, set `replica_read`
    /// in the context of the message.
    ///
    /// ```
    /// # use tikv_core::wire::proto::kvrpcpb::{Context, RawGetRequest};
    /// # use tikv_core::{RawClient, Result};
    /// # async fn example(client: RawClient, request: RawGetRequest) -> Result<()> {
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
        self.sender.handle.options_mut().set_context(|context| {
            context.region_id = region.id;
            context.region_epoch = Some(region.ver_id().epoch());
            context.peer = Some(peer.to_wire());
        });
        self.to_store(peer.store)
    }

    /// Sends the request to every region that has keys in these ranges, each time with the part of
    /// the ranges that the region holds. It is retried if a region has changed, or if a lock blocks
    /// a coprocessor request, so each key is covered once. Read the responses as a
    /// [`stream`](Self::stream).
    ///
    /// For messages that have ranges: coprocessor requests, checksums, deletions of ranges and
    /// flashbacks. A coprocessor request with `max_keys_read` is refused, since its response may
    /// cover only a part of the ranges. A request with a page size must be
    /// [`paged`](Request::paged).
    ///
    /// These ranges replace those in the message. If the message has ranges, reaching beyond them
    /// is [invalid](crate::Error::InvalidArgument). Before a deletion, read the warning at
    /// [`KeyRange`].
    pub fn over<R: Into<KeyRange>>(self, ranges: impl IntoIterator<Item = R>) -> Self {
        let ranges = ranges.into_iter().map(Into::into).collect();
        self.to(Destination::Ranges(ranges))
    }

    /// Sets the timeout of the call, retries included. With [`over`](Self::over), the timeout
    /// applies to each region separately, and a slow consumer does not use it up: requests that
    /// have begun continue while the stream is not polled. For a stream of TiFlash, it applies
    /// until the stream is open. For the coprocessor's stream, it applies to the whole stream.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.sender.handle.options_mut().timeout = Some(timeout);
        self
    }

    /// Sets the number of bytes that each coprocessor request is expected to read, such as the size
    /// of the last page. The request waits for their request units before it is sent, and the
    /// difference is settled with its response. Other messages, and requests without a resource
    /// group, ignore it (client-go: `PredictedReadBytes`).
    pub fn predicted_read_bytes(mut self, bytes: u64) -> Self {
        self.sender.handle.options_mut().predicted_read_bytes = bytes;
        self
    }

    /// Sets the maximum number of requests in flight for [`over`](Self::over). Default 16; at most
    /// `stores.max_in_flight`. With one, responses come in the order of the keys.
    pub fn concurrency(mut self, requests: usize) -> Self {
        self.sender.concurrency = requests;
        self
    }

    /// Returns the responses as a stream: one from each region of [`over`](Self::over), or those of
    /// a server-streaming call. `BatchCoprocessor` and `EstablishMPPConnection` go to a TiFlash
    /// store. They would crash TiKV, so they are not sent there.
    ///
    /// The timeout applies to each region, retries included. Each response of a server's stream has
    /// the timeout `requests.range_timeout`.
    ///
    /// # The coprocessor's stream
    ///
    /// For [`Command::CoprocessorStream`], TiKV runs a plan on one region, and sends the rows in
    /// parts as it produces them. The `data` of a part is a `StreamResponse` of TiDB's protocol,
    /// and its `range` has the keys that were scanned for it. A plan without rows has no response.
    ///
    /// With [`to_key`](Self::to_key) and [`to_region`](Self::to_region), the request is retried
    /// like any other until the first response. After that, a lock ends the stream with
    /// [`Error::Locked`](crate::Error::Locked), and a region error or a lost connection with its
    /// own error. Send a new request for the keys that are left; it resolves the lock. The call's
    /// timeout applies to the whole stream, and TiKV also ends one that outlasts
    /// `requests.range_timeout`. An attempt timeout does not apply. A resource group pays only for
    /// the first response. [`paged`](Self::paged) requests have none of these limits.
    ///
    /// Prefer paged requests: TiKV never frees the request tracker of a stream. After 262,144
    /// streams, a store reports no details of RocksDB or of writes to any client, until it
    /// restarts.
    ///
    /// ```
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::{Command, Response};
    /// # use tikv_core::wire::proto::coprocessor;
    /// # use tikv_core::{Region, Result, TransactionClient};
    ///
    /// # async fn example(client: TransactionClient, region: Region) -> Result<()> {
    /// # let plan = coprocessor::Request::default();
    /// // The ranges of `plan` are within the region.
    /// let mut parts = client.send(Command::CoprocessorStream(plan)).to_region(&region).stream();
    /// while let Some(part) = parts.try_next().await? {
    ///     part.refusal.map_or(Ok(()), Err)?;
    ///     if let Response::CoprocessorStream(part) = part.message {
    ///         println!("{} bytes of rows from {:?}", part.data.len(), part.range);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "CmdCopStream")]
    pub fn stream(self) -> Replies<M::Response> {
        Replies {
            replies: Mutex::new(self.sender.stream()),
            extract: M::response,
        }
    }

    /// Names the call in logs and metrics.
    pub(super) fn with_call_label(mut self, name: &'static str) -> Self {
        self.sender.label = name;
        self
    }

    /// Limits the requests in flight to each store.
    pub(super) fn per_store(mut self, requests: usize) -> Self {
        self.sender.per_store = requests;
        self
    }

    fn to(mut self, destination: Destination) -> Self {
        self.sender.to = destination;
        self
    }
}

impl Request<coprocessor::Request> {
    /// Sends the request to one of a region's [replicas on TiFlash](Regions::tiflash_peers) whose
    /// store `filter` accepts. If the store fails or is busy, the request backs off and goes to the
    /// next one (client-go: `GetTiFlashRPCContext`, `OnSendFailForTiFlash`).
    ///
    /// Locks and other region errors are returned in the response. After such a region error, or if
    /// there is no such replica ([`NoReplica`](crate::Error::NoReplica)) or all have failed, the
    /// region is removed from the cache: look it up again. Read options are refused.
    ///
    /// ```
    /// # use tikv_core::wire::proto::coprocessor;
    /// # use tikv_core::{Result, TransactionClient};
    /// # async fn example(client: TransactionClient, plan: coprocessor::Request) -> Result<()> {
    /// let region = client.regions().locate("t7/").await?;
    /// let reply = client.send(plan).to_tiflash(&region, |_| true).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn to_tiflash(self, region: &Region, filter: impl Fn(&Store) -> bool) -> Self {
        let peers = Regions::new(self.sender.handle.clone()).tiflash_peers(region, filter);
        let peers = peers.into_iter().map(Peer::to_wire).collect();
        self.to(Destination::Tiflash(region.ver_id(), peers))
    }

    /// Reads the ranges of [`over`](Self::over) page by page, for a plan that scans in ascending
    /// order. The message sets the size of a page, by `paging_size` or `paging_size_bytes`.
    ///
    /// Each page is one response, and has the [`timeout`](Self::timeout). The next page of a region
    /// is requested when the stream is polled, and begins where the `range` of the last one ends.
    /// With a [`concurrency`](Self::concurrency) of one, all pages come in the order of the scan.
    ///
    /// ```
    /// # use tikv_core::wire::proto::coprocessor;
    /// # use tikv_core::{Result, TransactionClient};
    /// # async fn example(client: TransactionClient, plan: coprocessor::Request) -> Result<()> {
    /// let request = coprocessor::Request { paging_size: 1024, ..plan };
    /// let mut pages = client.send(request).over(["t7/".."t70"]).paged().stream();
    /// while let Some(page) = pages.try_next().await? {
    ///     page.refusal.map_or(Ok(()), Err)?;
    ///     println!("{} bytes of rows", page.message.data.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn paged(mut self) -> Self {
        self.sender.paging = Some(ScanOrder::Ascending);
        self
    }

    /// Reads like [`paged`](Self::paged), for a plan that scans in descending order. The client
    /// does not read the plan: **with the wrong direction, rows are missing**.
    pub fn paged_in_reverse(mut self) -> Self {
        self.sender.paging = Some(ScanOrder::Descending);
        self
    }
}

impl Request<kvrpcpb::RawCoprocessorRequest> {
    /// Sends the request [`over`](Self::over) ranges, with the `data` that `build` returns for each
    /// region and its part of the ranges. `build` is called again if the request is retried, as
    /// after a split.
    pub fn over_with<R: Into<KeyRange>>(
        mut self,
        ranges: impl IntoIterator<Item = R>,
        build: impl Fn(&Region, &[KeyRange]) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        self.sender.for_region = Some(Box::new(move |command, region, ranges| {
            if let Command::RawCoprocessor(request) = command {
                request.data = build(&Region::of(region), ranges).into();
            }
        }));
        self.over(ranges)
    }
}

/// Options. Fields set in the message's context take precedence, except for
/// `max_execution_duration_ms`.
impl<M> Request<M> {
    call_options!(request with);

    fn with(mut self, change: impl FnOnce(&mut CallOptions)) -> Self {
        change(self.sender.handle.options_mut());
        self
    }
}

impl<M: TikvRequest> IntoFuture for Request<M> {
    type Output = Result<Reply<M::Response>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let reply = self.sender.one();
        boxed(async move { reply.await?.read(M::response) })
    }
}

impl<T> Replies<T> {
    /// Returns the next response, or `None` after the last.
    ///
    /// # Errors
    ///
    /// As for the [`Request`]. The stream ends after an error.
    ///
    /// # Dropping the future
    ///
    /// Loses no response.
    pub async fn try_next(&mut self) -> Result<Option<Reply<T>>> {
        self.next().await.transpose()
    }
}

impl<T> Stream for Replies<T> {
    type Item = Result<Reply<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(received) = ready!(self.replies.get_mut().poll_next_unpin(cx)) else {
            return Poll::Ready(None);
        };
        let extract = self.extract;
        let result = received.and_then(|reply| reply.read(extract));
        if result.is_err() {
            // Ends the stream, and cancels the requests in flight.
            *self.replies.get_mut() = stream::empty().boxed();
        }
        Poll::Ready(Some(result))
    }
}

/// Read options. Those that select replicas are for reads that go to regions; other requests with
/// them are [invalid](crate::Error::InvalidArgument).
impl<M> Request<M> {
    read_options!(request with_reads, Duration);

    fn with_reads(self, change: impl FnOnce(&mut ReadOptions)) -> Self {
        self.with(|call_options| call_options.set_reads(change))
    }
}
