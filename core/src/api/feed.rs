//! The change feed as a builder and a stream. Its protocol is in `crate::feed`.

use std::fmt;
use std::future::IntoFuture;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, join, select};
use futures_util::{FutureExt, StreamExt};

use super::gc::{Barrier, Gc};
use super::transaction_client::TransactionClient;
use crate::base::{Error, KeyRange, OnDrop, Random, Result, Timestamp, Why, boxed};
use crate::call::{Call, counted};
use crate::cluster::Background;
use crate::dispatch::ClientHandle;
use crate::driver::{FeedMeasure, Io, Measure};
use crate::feed::{ChangeBatch, FeedLookups, FeedMachine, FeedScope, SharedFeed};
use crate::task::{AbortOnDrop, sleep};

const DEFAULT_MAX_BYTES: usize = 256 << 20;
/// The least time between two moves of a barrier.
const BARRIER_INTERVAL: Duration = Duration::from_secs(10);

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
            max_bytes: DEFAULT_MAX_BYTES,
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
/// # Dropping the future
///
/// No feed starts. PD may keep the barrier for its time to live.
#[must_use = "nothing is watched until this is awaited"]
pub struct WatchRange {
    client: TransactionClient,
    range: KeyRange,
    after: Option<Timestamp>,
    old_values: bool,
    barrier: Option<(String, Duration)>,
    max_bytes: usize,
    may_split: bool,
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
    /// checkpoint every 10 s. So save each checkpoint first. If you pass batches to another task,
    /// leave this option out, and let that task move a [`Gc::barrier`] of its own.
    ///
    /// Each consumer needs its own name. When the feed ends or is dropped, the barrier stays for
    /// `ttl`, and up to a third longer, so that a restarted program can resume. To remove it
    /// earlier, set a [`Gc::barrier`] with its name, and drop that. **Until then, and while a feed
    /// is kept but not read, it holds back GC for the whole cluster.**
    pub fn barrier(mut self, name: &str, ttl: Duration) -> Self {
        self.barrier = Some((name.to_owned(), ttl));
        self
    }

    /// Limits the memory for changes that you have not taken, and for uncommitted writes. Each
    /// counts with its key, its values and 384 bytes. One message of each store, about 10 MB, and
    /// the driver's buffer for it (2 MiB with tokio) come on top. Default: 256 MiB.
    ///
    /// At the limit, the feed drops its newest changes and closes its calls, so a slow consumer
    /// costs the stores nothing. Once you have taken the batches, it scans the range again from the
    /// checkpoint. A backlog of *n* times the limit takes about 2*n* such scans, of at least a
    /// second each, and the stores send the rest of the backlog in each one. So give a feed that
    /// can fall behind a higher limit, and a [`barrier`](Self::barrier).
    ///
    /// The changes of one commit timestamp must fit: see [`Error::ChangesTooLarge`].
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Ends the feed with [`Error::InvalidArgument`] where it would split a region.
    ///
    /// Without a keyspace, writes of keys that begin with `r` keep interrupting all feeds of their
    /// region. By default the feed then splits that region at `r` and `s`, and logs it.
    pub fn without_splits(mut self) -> Self {
        self.may_split = false;
        self
    }

    async fn start(self, call: &Call<'_>) -> Result<ChangeFeed> {
        let (handle, services) = (&self.client.handle, &self.client.shared.read_services);
        let pd = &handle.cluster.pd;
        if self.max_bytes == 0 {
            return Err(Error::invalid_argument("`max_bytes` of a change feed is 0"));
        }
        if self
            .barrier
            .as_ref()
            .is_some_and(|(name, ttl)| name.is_empty() || ttl.is_zero())
        {
            return Err(Error::invalid_argument(
                "the barrier of a change feed needs a name, and a time to live above zero",
            ));
        }
        let mut scope = FeedScope::new(self.range, pd.codec(), pd.cluster_id())?;
        (scope.old_values, scope.may_split) = (self.old_values, self.may_split);
        let limit = self.client.shared.feed_limit.clone();
        let lookups = FeedLookups::new(handle, services.clone(), scope.clone(), limit);
        let (start, leaders) = lookups.start(call, self.after).await?;
        // Last, so that a failed start leaves the barrier of an earlier run as it is.
        let mut barrier = None;
        if let Some((name, ttl)) = self.barrier {
            let gc = self.client.gc().for_feed(call.deadline());
            barrier = Some(FeedBarrier {
                barrier: Some(gc.barrier(&name, start, ttl).await?),
                gc: gc.for_feed(None),
                name,
                ttl,
            });
        }
        let random = Random::new(call.options().random().draw());
        let backoff = (call.config().backoff_weight, random);
        let machine = FeedMachine::new(scope, start, leaders, self.max_bytes, backoff, call.now());
        let (task, registration) = AbortHandle::new_pair();
        let feed = ChangeFeed {
            shared: Arc::new(SharedFeed::new(machine)),
            checkpoint: start,
            confirmed: Arc::new(AtomicU64::new(start.as_u64())),
            handle: handle.clone(),
            task: Some(AbortOnDrop(task)),
        };
        let work = FeedWork {
            shared: feed.shared.clone(),
            confirmed: feed.confirmed.clone(),
            background: handle.cluster.background.clone(),
            lookups,
            barrier,
        };
        // Also if the driver drops the task before its first poll.
        let shared = feed.shared.clone();
        let stopped = OnDrop(move || shared.end(Error::Closed));
        call.io().spawn("change_feed", async move |io| {
            let _stopped = stopped;
            let _ = Abortable::new(work.run(&io), registration).await;
        });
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
/// - A change arrives up to a second after its commit, with API v2 after three to four.
/// - A transaction that has prewritten or flushed a key of the range delays all later changes until
///   it ends. So does a region without a leader. The feed removes expired locks. Waiting for an
///   open transaction is no error: the feed logs its region and key every 30 s.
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
/// It ends without an error when the client is closed. Dropping it cancels its calls.
#[must_use = "dropping the feed ends it"]
pub struct ChangeFeed {
    shared: Arc<SharedFeed>,
    checkpoint: Timestamp,
    /// The checkpoint before the application's last request for a batch.
    confirmed: Arc<AtomicU64>,
    handle: ClientHandle,
    /// `None` once the feed has ended.
    task: Option<AbortOnDrop>,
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
        let next = match self.handle.cluster.background.is_closed() {
            true => None,
            false => ready!(self.shared.poll_batch(cx)),
        };
        let next = next.filter(|next| !matches!(next, Err(Error::Closed)));
        if let Some(Err(error)) = &next {
            let is_temporary = error.is_temporary();
            let measure = Measure::Feed(FeedMeasure::Error { is_temporary });
            self.handle.driver.measure(&measure);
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
    lookups: FeedLookups,
    barrier: Option<FeedBarrier>,
}

impl FeedWork {
    /// Runs until the client is closed. The barrier is held while the last batches are taken.
    async fn run(mut self, io: &Io<'_>) {
        let barrier = async {
            if let Some(barrier) = &mut self.barrier {
                barrier.follow(io, &self.confirmed).await;
            }
        };
        let read = async {
            let read = AssertUnwindSafe(boxed(self.shared.run(io, &self.lookups)));
            if let Err(payload) = read.catch_unwind().await {
                self.shared.end(Error::panicked(&*payload));
                resume_unwind(payload);
            }
        };
        select(pin!(self.background.closed()), pin!(join(read, barrier))).await;
    }
}

/// The barrier of a feed. It is left in PD when this is dropped.
struct FeedBarrier {
    gc: Gc,
    name: String,
    ttl: Duration,
    barrier: Option<Barrier>,
}

impl FeedBarrier {
    /// Moves the barrier to the confirmed checkpoint, until the driver is closed.
    async fn follow(&mut self, io: &Io<'_>, confirmed: &AtomicU64) {
        while sleep(io, BARRIER_INTERVAL, Why::ChangeFeed).await.is_ok() {
            let at = Timestamp::from(confirmed.load(Ordering::Relaxed));
            // After a failure the barrier stays where it is, and reports if it is lost.
            if self.barrier.as_ref().is_some_and(|it| it.timestamp() < at)
                && let Ok(moved) = boxed(self.gc.barrier(&self.name, at, self.ttl)).await
            {
                self.barrier = Some(moved);
            }
        }
    }
}

impl Drop for FeedBarrier {
    fn drop(&mut self) {
        self.barrier.take().into_iter().for_each(Barrier::leave);
    }
}
