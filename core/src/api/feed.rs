//! The change feed as a builder and a stream. Its protocol is in `crate::feed`.

use std::fmt;
use std::future::IntoFuture;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::{AbortHandle, AbortRegistration, Abortable, BoxFuture, join, select};
use futures_util::{FutureExt, StreamExt};

use super::feed_barrier::FeedBarrier;
use super::transaction_client::TransactionClient;
use crate::backoff::budget;
use crate::base::{Error, KeyRange, OnDrop, Random, Result, Timestamp, boxed};
use crate::call::{Call, counted};
use crate::cluster::Background;
use crate::dispatch::ClientHandle;
use crate::driver::{FeedMeasure, Io, Measure, Span};
use crate::feed::{ChangeBatch, FeedLimits, FeedLookups, FeedMachine, FeedScope, SharedFeed};
use crate::task::{AbortOnDrop, OnClose, attached};

const DEFAULT_MAX_BYTES: usize = 256 << 20;
/// The memory for the changes of one commit timestamp, unless the application has set a limit.
const DEFAULT_COMMIT_BYTES: usize = 1 << 30;

/// # The change feed
impl TransactionClient {
    /// Watches a range: returns every change that is committed in it, in commit order. The feed
    /// starts when this is awaited. See [`ChangeFeed`] for its promise, and **for its limits**.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// let mut feed = client.watch(KeyRange::prefix("stock/")).await?;
    /// loop {
    ///     match feed.try_next().await {
    ///         Ok(Some(batch)) => println!("{:?}", batch.changes),
    ///         Ok(None) => return Ok(()),
    ///         Err(error) if error.is_temporary() => eprintln!("the feed goes on: {error}"),
    ///         Err(error) => return Err(error),
    ///     }
    /// }
    /// # }
    /// ```
    #[doc(alias("cdc", "subscribe", "change_feed"))]
    pub fn watch(&self, range: impl Into<KeyRange>) -> WatchRange {
        WatchRange {
            client: self.clone(),
            range: range.into(),
            after: None,
            old_values: false,
            barrier: None,
            max_bytes: None,
            spill: None,
            may_split: true,
        }
    }
}

/// The options of a [`ChangeFeed`], from [`TransactionClient::watch`]. Await it to start the feed.
///
/// ```
/// # use std::time::Duration;
/// # use tikv_core::{KeyRange, Result, Timestamp, TransactionClient};
/// # async fn example(client: TransactionClient, saved: Timestamp) -> Result<()> {
/// // Resumes at a saved checkpoint, and may be down for an hour.
/// let orders = client.watch(KeyRange::prefix("order/")).after(saved);
/// let feed = orders.barrier("order index", Duration::from_secs(3600)).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// - [`Error::InvalidArgument`]: the range is empty, the start is in the future, or an option is
///   zero or empty. Without a keyspace also: the range has keys that begin with `r`, or one of its
///   regions has raw data.
/// - [`Error::SnapshotTooOld`]: GC has passed the start. Read a new snapshot, and watch from there.
/// - [`Error::Unsupported`]: a store is older than 8.5.4, or the keyspace is not in the default
///   group of the timestamp service.
/// - The keyspace is [disabled](Error::is_keyspace_disabled).
/// - PD or a region was not available within the budget or the client's timeout. That timeout does
///   not apply to the feed itself.
///
/// If some regions have not been reached after half of the client's timeout, the feed starts
/// anyway, even if it has reached none. Errors of those regions are then returned by the feed.
///
/// # Dropping the future
///
/// No feed starts. PD may keep the barrier for its time to live.
#[must_use = "nothing is watched until this is awaited"]
pub struct WatchRange {
    client: TransactionClient,
    range: KeyRange,
    after: Option<Timestamp>,
    old_values: bool,
    barrier: Option<BarrierOption>,
    max_bytes: Option<usize>,
    spill: Option<SpillOption>,
    may_split: bool,
}

/// The arguments of [`WatchRange::barrier`].
struct BarrierOption {
    name: String,
    ttl: Duration,
}

/// The arguments of [`WatchRange::spill_to`].
struct SpillOption {
    folder: PathBuf,
    limit: u64,
}

impl WatchRange {
    /// Starts with the changes that were committed after `checkpoint`: that of an earlier batch, or
    /// the timestamp of a snapshot. Default: a new timestamp.
    pub fn after(mut self, checkpoint: Timestamp) -> Self {
        self.after = Some(checkpoint);
        self
    }

    /// Fills in [`Change::old_value`](crate::Change::old_value). Old values count against
    /// [`max_bytes`](Self::max_bytes).
    pub fn old_values(mut self) -> Self {
        self.old_values = true;
        self
    }

    /// Keeps GC from passing the feed, with a [`Barrier`] of this name. Use one if the feed can be
    /// behind, or your program down, for longer than GC's retention time.
    ///
    /// **Asking for a batch confirms the one before it**, and the barrier moves to the confirmed
    /// checkpoint. So save each checkpoint first. If you pass batches to another task, leave this
    /// option out, and let that task move a [`Gc::barrier`] of its own.
    ///
    /// The feed moves its barrier every 10 s. If the client has more than 50 barriers, the interval
    /// is longer, so that about seven barriers move each second.
    ///
    /// Each consumer needs its own name. When the feed ends or is dropped, the barrier stays for
    /// `ttl`, and up to a third longer, so that a restarted program can resume. To remove it
    /// earlier, set a [`Gc::barrier`] with its name, and drop that. **Until then, and while a feed
    /// is kept but not read, the barrier holds back GC for the whole cluster.**
    ///
    /// Each start renews the barrier, so a program that fails and is restarted holds it for ever.
    /// To limit that, leave this option out, and set and [`leave`](crate::Barrier::leave) a
    /// [`Gc::barrier`] only after you have saved a new checkpoint.
    ///
    /// [`Barrier`]: crate::Barrier
    /// [`Gc::barrier`]: crate::Gc::barrier
    pub fn barrier(mut self, name: &str, ttl: Duration) -> Self {
        self.barrier = Some(BarrierOption {
            name: name.to_owned(),
            ttl,
        });
        self
    }

    /// Limits the memory for changes that you have not taken, and for uncommitted writes. Each
    /// change or write counts with its key, its values and 384 bytes. The changes of one commit
    /// timestamp must fit: see [`Error::ChangesTooLarge`]. Default: 256 MiB, and up to 1 GiB while
    /// one commit needs that, which is about 2.5 million small rows.
    ///
    /// In addition to this limit, the feed needs memory for two messages from each store, and for
    /// the driver's buffer (2 MiB with tokio). A message is usually at most 10 MB. But a store
    /// sends all rows of a write request in one message, **with their old values**, even without
    /// [`old_values`](Self::old_values). If one request deletes 200 values of 1 MB, its message
    /// takes 200 MB.
    ///
    /// At the limit, a feed without [`spill_to`](Self::spill_to) drops its newest changes and ends
    /// its subscriptions. Once you have taken the batches, it scans the range again from the
    /// checkpoint. A backlog of *n* times the limit takes about 2*n* such scans, and the stores
    /// send the rest of the backlog in each one. So if the backlog is too large, the feed never
    /// catches up.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = Some(bytes);
        self
    }

    /// Keeps the changes beyond [`max_bytes`](Self::max_bytes) in a temporary file in `folder`, of
    /// up to `limit` bytes. So the stores send a backlog only once. Use it, and a
    /// [`barrier`](Self::barrier), for every feed that can fall behind.
    ///
    /// The folder is not created, and should be on a disk: `/tmp` is often in memory. The file has
    /// no name, only its owner can read it, and it is not encrypted. It vanishes when the feed has
    /// caught up, and when the process ends in any way. A change takes its key, its values and
    /// about 25 bytes there. Buffers and an index take up to 64 MiB of memory. With the tokio
    /// driver, the file also counts as full when it has taken nine tenths of the free disk space.
    ///
    /// If the file can't be created, or is full, fails or hangs, nothing is lost. The feed
    /// logs a warning, and reads the remaining changes from the stores again.
    ///
    /// ```
    /// # use tikv_core::{KeyRange, Result, Timestamp, TransactionClient};
    /// # async fn example(client: TransactionClient, saved: Timestamp) -> Result<()> {
    /// let orders = client.watch(KeyRange::prefix("order/")).after(saved);
    /// let feed = orders.spill_to("/var/tmp", 20 << 30).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn spill_to(mut self, folder: impl Into<PathBuf>, limit: u64) -> Self {
        self.spill = Some(SpillOption {
            folder: folder.into(),
            limit,
        });
        self
    }

    /// Keeps the feed from splitting regions. By default it does so in two cases, and logs it:
    ///
    /// - Without a keyspace, writes of keys that begin with `r` keep interrupting all feeds of
    ///   their region, until that is split at `r` and `s`. With this option, the feed ends with
    ///   [`Error::InvalidArgument`].
    /// - A store tracks a lock that is gone, and the feed can't find its key. With this option, the
    ///   feed waits and logs a warning, until the region's leader is transferred.
    pub fn without_splits(mut self) -> Self {
        self.may_split = false;
        self
    }

    fn check_options(&self) -> Result<()> {
        if self.max_bytes == Some(0) {
            return Err(Error::invalid_argument("`max_bytes` of a change feed is 0"));
        }
        if let Some(barrier) = &self.barrier
            && (barrier.name.is_empty() || barrier.ttl.is_zero())
        {
            return Err(Error::invalid_argument(
                "the barrier of a change feed needs a name, and a time to live above zero",
            ));
        }
        if let Some(spill) = &self.spill
            && (spill.limit == 0 || spill.folder.as_os_str().is_empty())
        {
            return Err(Error::invalid_argument(
                "`spill_to` of a change feed needs a folder, and a limit above zero",
            ));
        }
        Ok(())
    }

    async fn start(self, call: &Call<'_>) -> Result<ChangeFeed> {
        self.check_options()?;
        let handle = &self.client.handle;
        let services = &self.client.shared.read_services;
        let pd = &handle.cluster.pd;
        let limits = FeedLimits {
            memory: self.max_bytes.unwrap_or(DEFAULT_MAX_BYTES),
            commit: self.max_bytes.unwrap_or(DEFAULT_COMMIT_BYTES),
            disk: self.spill.as_ref().map(|spill| spill.limit),
        };
        let mut scope = FeedScope::new(self.range, pd.codec(), pd.cluster_id())?;
        scope.old_values = self.old_values;
        scope.may_split = self.may_split;
        scope.spill_folder = self.spill.map(|spill| Arc::from(spill.folder));

        let feeds = self.client.shared.feeds.clone();
        let lookups = FeedLookups::new(handle, services.clone(), scope.clone(), feeds);
        let lookups = Arc::new(lookups);
        // The lookups take slots that the client's other feeds need.
        let starting = attached(call.io(), OnClose::Drop, |io| {
            let lookups = lookups.clone();
            let options = handle.call_options.clone();
            async move {
                let call = Call::new(&io, &options, budget::UNLIMITED);
                lookups.start(&call, self.after).await
            }
        });
        let (start, leaders) = starting.await?;
        // The barrier is set last, so that a failed start leaves the barrier of an earlier run as
        // it is.
        let mut barrier = None;
        if let Some(BarrierOption { name, ttl }) = self.barrier {
            barrier = Some(boxed(FeedBarrier::set(&self.client, call, name, start, ttl)).await?);
        }

        let random = Random::new(call.options().random().draw());
        let weight = call.config().backoff_weight;
        let machine = FeedMachine::new(scope, start, leaders, limits, weight, random, call.now());
        let (task, registration) = AbortHandle::new_pair();
        let feed = ChangeFeed {
            shared: Arc::new(SharedFeed::new(machine)),
            checkpoint: start,
            confirmed: Arc::new(AtomicU64::new(start.as_u64())),
            handle: handle.clone(),
            task: Some(AbortOnDrop(task)),
            span: call.io().span().and_then(|span| span.span_of_feed()),
        };

        let work = FeedWork {
            shared: feed.shared.clone(),
            confirmed: feed.confirmed.clone(),
            background: handle.cluster.background.clone(),
            lookups,
            barrier,
        };
        work.spawn(call, registration);
        Ok(feed)
    }
}

impl IntoFuture for WatchRange {
    type Output = Result<ChangeFeed>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let handle = self.client.handle.clone();
        boxed(counted!(handle, "watch_range", UNLIMITED, |call| self
            .start(call)
            .await))
    }
}

impl fmt::Debug for WatchRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchRange")
            .field("range", &self.range)
            .field("after", &self.after)
            .finish_non_exhaustive()
    }
}

/// A stream of the committed changes of a range, from [`TransactionClient::watch`].
///
/// Each batch has exactly the changes after the previous checkpoint, up to its own, in commit
/// order. So no transaction is split, and [`after`](WatchRange::after) a checkpoint nothing is lost
/// or repeated. A snapshot, and the feed after its timestamp, are a complete copy. The feed follows
/// splits, merges, leader changes and restarts.
///
/// ```
/// # use std::collections::BTreeMap;
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::KeyRange;
/// let range = KeyRange::prefix("stock/");
/// let mut feed = client.watch(range.clone()).await?;
/// let rows = client.snapshot_at(feed.checkpoint()).scan(range).into_vec().await?;
/// let mut copy: BTreeMap<_, _> = rows.into_iter().map(|row| row.into_parts()).collect();
/// while let Some(batch) = feed.try_next().await? {
///     for change in batch.changes {
///         match change.value {
///             Some(value) => copy.insert(change.key, value.into_bytes()),
///             None => copy.remove(&change.key),
///         };
///     }
///     // `copy` now equals a snapshot at `batch.checkpoint`.
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Limits
///
/// - **Never watch a cluster with API v1 that takes raw writes.** A raw put in a watched region can
///   crash the store. The feed refuses the regions in which it finds raw data, but it reads only 16
///   keys of each.
/// - A change arrives up to a second after its commit, or after three to four seconds with API v2.
/// - A transaction that has prewritten or flushed a key of the range delays all later changes until
///   it ends. So does a region without a leader. The feed removes expired locks.
/// - Waiting is no error. A feed that is behind, and does not catch up, logs the
///   [cause](crate::driver::Event::FeedBehind) every 30 s.
/// - A rollback delays the feed by about 6 s if its transaction began at the commit timestamp of
///   one of its keys, which is common with client-go, and rare with this client. **It can crash the
///   store** if that key is locked again in the moment in which the first feed of its region
///   starts.
/// - The stores' `cdc.min-ts-interval` (default 1 s) must be below 10 s.
/// - TiKV does not report [range deletions](crate::Gc::delete_range), transactions with a
///   [`txn_source`](crate::TransactionOptions::txn_source) of 256 or more, or imported SST files.
///
/// # Errors
///
/// After a [temporary](Error::is_temporary) error, which means that a region or PD was unavailable
/// for 40 s or more, the feed goes on, and can be polled further. **`?` and combinators such as
/// `try_for_each` stop there**; the example of [`watch`](TransactionClient::watch) does not. Any
/// other error ends the feed, after the batches that are ready:
///
/// - [`Error::SnapshotTooOld`]: GC has passed the feed. See [`barrier`](WatchRange::barrier).
/// - [`Error::ChangesTooLarge`]: one commit exceeds [`max_bytes`](WatchRange::max_bytes).
/// - Those of [`WatchRange`], if the cluster changes; [`Error::Unsupported`] also if the client's
///   driver has no change feeds.
/// - [`Error::Protocol`]: a commit came after its checkpoint, so an earlier batch lacks it. Look
///   for a writer whose timestamps are not from this cluster's PD, and copy the range again.
///
/// When the client is closed, the feed ends without an error. Dropping the feed ends its
/// subscriptions.
///
/// The feeds of a client share one stream to each store, but a feed with
/// [`spill_to`](WatchRange::spill_to) can have its own streams. A feed that is not read does not
/// delay the other feeds. If one feed saturates a slow link, the other feeds move to a new stream.
#[must_use = "dropping the feed ends it"]
pub struct ChangeFeed {
    shared: Arc<SharedFeed>,
    checkpoint: Timestamp,
    /// The checkpoint before the application's last request for a batch.
    confirmed: Arc<AtomicU64>,
    handle: ClientHandle,
    /// `None` once the feed has ended.
    task: Option<AbortOnDrop>,
    /// Receives the results, in a simulation.
    span: Option<Arc<dyn Span>>,
}

impl ChangeFeed {
    /// Waits for the next batch. Returns `None` once the feed has ended. An idle range has an empty
    /// batch about every second.
    ///
    /// # Errors
    ///
    /// See [`ChangeFeed`].
    ///
    /// # Dropping the future
    ///
    /// Loses no change.
    pub async fn try_next(&mut self) -> Result<Option<ChangeBatch>> {
        self.next().await.transpose()
    }

    /// Returns the checkpoint of the last batch; before the first one, the start of the feed.
    pub fn checkpoint(&self) -> Timestamp {
        self.checkpoint
    }
}

impl Stream for ChangeFeed {
    type Item = Result<ChangeBatch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let confirmed = self.checkpoint.as_u64();
        self.confirmed.store(confirmed, Ordering::Relaxed);
        let next = if self.handle.cluster.background.is_closed() {
            None
        } else {
            ready!(self.shared.poll_batch(cx))
        };
        let next = next.filter(|result| !matches!(result, Err(Error::Closed)));
        if let Some(Err(error)) = &next {
            let is_temporary = error.is_temporary();
            let measure = Measure::Feed(FeedMeasure::Error { is_temporary });
            self.handle.driver.measure(&measure);
        }
        if let (Some(span), Some(result)) = (&self.span, &next) {
            let changes = result.iter().flat_map(|batch| &batch.changes);
            let mut changes = changes.map(|change| (&change.key, change.value.as_ref()));
            span.on_feed_result(&mut changes, result.as_ref().err());
        }
        match &next {
            Some(Ok(batch)) => self.checkpoint = batch.checkpoint,
            Some(Err(error)) if error.is_temporary() => {}
            Some(Err(_)) | None => self.task = None,
        }
        Poll::Ready(next)
    }
}

impl fmt::Debug for ChangeFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeFeed")
            .field("checkpoint", &self.checkpoint)
            .finish_non_exhaustive()
    }
}

/// The background work of a feed.
struct FeedWork {
    shared: Arc<SharedFeed>,
    confirmed: Arc<AtomicU64>,
    background: Arc<Background>,
    lookups: Arc<FeedLookups>,
    barrier: Option<FeedBarrier>,
}

impl FeedWork {
    /// Starts the background task, which ends when the feed aborts it or the client is closed.
    fn spawn(self, call: &Call<'_>, registration: AbortRegistration) {
        // The guard ends the feed even if the driver drops the task before its first poll.
        let shared = self.shared.clone();
        let end_on_drop = OnDrop(move || shared.end(Error::Closed));
        call.io().spawn("change_feed", async move |io| {
            let _end_on_drop = end_on_drop;
            let _ = Abortable::new(self.run(&io), registration).await;
        });
    }

    /// Runs the protocol and moves the barrier, until the client is closed. The barrier keeps
    /// moving after the protocol has ended, since the application may still take the last batches.
    async fn run(mut self, io: &Io<'_>) {
        let move_barrier = async {
            if let Some(barrier) = &mut self.barrier {
                barrier.follow(io, &self.confirmed).await;
            }
        };
        let read_changes = async {
            let protocol = AssertUnwindSafe(boxed(self.shared.run(io, &self.lookups)));
            if let Err(payload) = protocol.catch_unwind().await {
                self.shared.end(Error::panicked(&*payload));
                resume_unwind(payload);
            }
        };
        select(
            pin!(self.background.closed()),
            pin!(join(read_changes, move_barrier)),
        )
        .await;
    }
}
