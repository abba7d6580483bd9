//! Garbage collection: the removal of versions that no snapshot needs.
//!
//! A round has four steps. PD lets no new snapshot begin below a safe point; the locks of older
//! transactions are resolved; every client learns of the safe point; then TiKV may collect.
//! (client-go: `KVStore.GC`; TiDB: `gcworker`)

mod barrier;
mod worker;

use std::fmt;
use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, join_all, select};
use tikv_proto::kvrpcpb;

pub use self::barrier::Barrier;
pub(super) use self::barrier::Barriers;
pub use self::worker::GcWorker;
use super::admin::range_task::OnProgress;
use super::transaction_client::before;
use super::{Progress, RangeTask, TransactionClient};
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::{Key, KeyRange};
use crate::base::keyspace::{KeyMode, Keyspace};
use crate::base::planted_bug::{Bug, planted};
use crate::base::time::Timestamp;
use crate::call::{Call, RequestSource};
use crate::pd::{Advanced, GcAdvance, GcState};
use crate::routing::store::Engine;

/// After so long every client knows of a new safe point (client-go: `gcSafePointCacheInterval`).
const KNOWN_AFTER: Duration = Duration::from_secs(100);
/// How often a round announces its safe point while another collector, such as TiDB, lowers it.
const ROUND_ATTEMPTS_MAX: usize = 3;
/// How often a round checks that its safe point is still in effect.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// How long a store may take to destroy a range (client-go: `UnsafeDestroyRangeTimeout`).
const DESTROY_TIMEOUT: Duration = Duration::from_secs(300);

/// Garbage collection, from [`TransactionClient::gc`].
///
/// TiKV keeps every version of every value until a client advances the GC safe point. TiDB does so for
/// its clusters. In a cluster without TiDB, let one or more processes run a [`worker`](Self::worker):
///
/// ```
/// # use std::time::Duration;
/// # fn example(client: tikv_core::TransactionClient) {
/// // Versions stay readable for an hour.
/// let worker = client.gc().worker(Duration::from_secs(3600));
/// // .. and as long as the worker is not dropped, older ones are removed.
/// # drop(worker);
/// # }
/// ```
///
/// All [keyspaces](crate::Keyspace) share the safe point of the cluster. Clients in a keyspace can set barriers, but
/// rounds need a client without a keyspace. Only next-generation clusters
/// ([`next_gen`](crate::ProtocolConfig::next_gen)) can collect a keyspace by its own safe point. On others, do not
/// create a keyspace with `gc_management_type = keyspace_level`: TiKV ignores its safe point, and with PD `master`,
/// rounds are refused until it is archived.
#[derive(Clone)]
pub struct Gc {
    client: TransactionClient,
}

impl Gc {
    pub(super) fn new(client: &TransactionClient) -> Self {
        let source = RequestSource::internal("gc");
        Gc {
            client: client.with_request_source(source),
        }
    }

    /// Collects garbage every ten minutes until the worker is dropped. See [`GcWorker`].
    pub fn worker(&self, keep: Duration) -> GcWorker {
        GcWorker::start(self.clone(), keep)
    }

    /// Collects garbage once, which takes at least 100 s. See [`GcRun`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let report = client.gc().run(Duration::from_secs(3600)).await?;
    /// assert!(client.gc().safe_point().await? >= report.safe_point);
    /// # Ok(())
    /// # }
    /// ```
    pub fn run(&self, keep: Duration) -> GcRun {
        GcRun {
            gc: self.clone(),
            keep,
            concurrency: 8,
            on_progress: Box::new(|_| ()),
        }
    }

    /// Below this timestamp snapshots are no longer valid: what they read may be incomplete, so it fails with
    /// [`Error::SnapshotTooOld`].
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient, version: tikv_core::Timestamp) -> tikv_core::Result<()> {
    /// if version < client.gc().safe_point().await? {
    ///     println!("version {version} can no longer be read");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not answer.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn safe_point(&self) -> Result<Timestamp> {
        Ok(self.state().await?.txn_safe_point)
    }

    /// The safe point of the last complete round, up to which TiKV may remove old versions; zero before the first one.
    ///
    /// A round advances [`safe_point`](Self::safe_point) first, even if it fails later. So alert on the age of this one.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let collected = client.gc().collected_safe_point().await?;
    /// let now = client.current_timestamp().await?;
    /// println!("GC lags by {} ms", now.physical_ms() - collected.physical_ms());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn collected_safe_point(&self) -> Result<Timestamp> {
        Ok(self.state().await?.gc_safe_point)
    }

    /// Keeps all versions that a snapshot at `at` needs. `ttl` is rounded up to seconds. See [`Barrier`].
    ///
    /// The safe point stops at [`at.previous()`](Timestamp::previous), so that a transaction that began at `at` can commit.
    /// If it has reached `at` already, the barrier protects reads only.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// // Protects a long transaction until it has ended.
    /// let txn = client.begin().await?;
    /// let (at, ttl) = (txn.start_timestamp(), Duration::from_secs(600));
    /// let barrier = client.gc().barrier(&format!("report at {at}"), at, ttl).await?;
    /// let orders = txn.scan("order/".."order0").count().await?;
    /// txn.put("report/orders", orders.to_string()).await?;
    /// txn.commit().await?;
    /// drop(barrier);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::SnapshotTooOld`]: the safe point is above `at` already. [`Error::Pd`]: the name is empty or
    /// `gc_worker`, or `ttl` is zero. [`Error::Unsupported`]: PD 8.5 can't store a name with an empty, `.` or `..` part
    /// between slashes. Others: PD did not answer.
    ///
    /// # Dropping the future
    ///
    /// PD may keep the barrier until `ttl` is over.
    pub async fn barrier(&self, name: &str, at: Timestamp, ttl: Duration) -> Result<Barrier> {
        let gc = self.with_one_deadline();
        let set = Barrier::set(gc.clone(), name, at, ttl).await;
        if let Err(Error::Pd { .. }) = set
            && let Ok(safe_point) = gc.safe_point().await
            && safe_point > at
        {
            return Err(Error::SnapshotTooOld {
                start_ts: at,
                safe_point,
            });
        }
        set
    }

    /// Deletes all versions of all keys in a range, region by region. Snapshots of the past lose them, too, and
    /// open transactions do not notice; so this is for data that nobody uses any more. It returns the number of regions
    /// in the range (client-go: `DeleteRange`).
    ///
    /// **`KeyRange::prefix("")` and `KeyRange::default()` delete all keys**, so check a prefix that comes from a variable.
    /// `"a"..""` deletes nothing; write `"a"..` for a range without an end. **With API v1, raw data in the range is
    /// removed, too**: only keyspaces separate the two kinds.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// let dropped_table = KeyRange::prefix("t7/");
    /// let region_count = client.gc().delete_range(dropped_table).concurrency(4).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_range<'t>(&self, range: impl Into<KeyRange>) -> RangeTask<'t> {
        let client = self.client.clone();
        let regions = client.regions();
        regions.for_each(range, move |part| {
            let request = client.send(kvrpcpb::DeleteRangeRequest::default());
            let mut replies = request.over([part]).concurrency(1).stream();
            async move {
                while let Some(reply) = replies.try_next().await? {
                    reply.refusal.map_or(Ok(()), Err)?;
                }
                Ok(())
            }
        })
    }

    /// As [`delete_range`](Self::delete_range), but on all stores at once and bypassing Raft: it is much faster, and
    /// frees the disk at once. Replicas may differ afterwards, so the range must never be read or written
    /// again (client-go: `UnsafeDestroyRange`). Without a keyspace, the empty key is not removed.
    ///
    /// **`KeyRange::prefix("")` and `KeyRange::default()` destroy all keys**, so check a prefix that comes from a variable.
    /// `"a"..""` destroys nothing; write `"a"..` for a range without an end. **With API v1, raw data in the range is
    /// removed, too**: only keyspaces separate the two kinds.
    ///
    /// The client first checks the API version of each store with a `RawBatchPut` that has no keys and that TiKV always
    /// refuses. Operators see one such refusal for each store.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// // Table 7 was dropped, and its id is never used again.
    /// # use tikv_core::KeyRange;
    /// client.gc().unsafe_destroy_range(KeyRange::prefix("t7/")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Aborted`]: the cluster has API v2, the client has no keyspace, and the range has other keys than
    ///   TiDB's, which begin with `m` or `t`; or the cluster has API v1, and the client has a keyspace. Nothing was
    ///   destroyed.
    /// - A store did not do it; the others may have. It can be repeated.
    ///
    /// # Dropping the future
    ///
    /// Some stores may do it.
    pub async fn unsafe_destroy_range(&self, range: impl Into<KeyRange>) -> Result<()> {
        self.destroy(range.into()).await
    }
}

/// The calls themselves, without type parameters: compiled once.
impl Gc {
    /// For work that goes on after the call that began it: without the client's timeout.
    fn without_deadline(mut self) -> Self {
        let call_options = Arc::make_mut(&mut self.client.call_options);
        (call_options.timeout, call_options.until) = (None, None);
        self
    }

    /// For a call with several steps, which share one timeout. It begins now.
    fn with_one_deadline(&self) -> Self {
        let mut gc = self.clone();
        Arc::make_mut(&mut gc.client.call_options).until = self.client.deadline();
        gc
    }

    fn destroy(&self, range: KeyRange) -> BoxFuture<'_, Result<()>> {
        boxed(async move {
            // TiKV crashes if one of the two bounds is empty. In a keyspace none is.
            let range = match self.client.regions().cluster.pd.codec().keyspace() {
                Some(_) => range,
                None => range.intersect(&("\0"..).into()),
            };
            if range.is_empty() {
                return Ok(());
            }
            let mut client = self.with_one_deadline().client;
            let stores = client.regions().stores().await?;
            let stores = stores.iter().filter(|store| store.engine == Engine::Tikv);
            let config = &mut Arc::make_mut(&mut client.call_options).config;
            Arc::make_mut(config).requests.range_timeout = DESTROY_TIMEOUT;
            let destroyed = stores.map(|store| {
                let (start_key, end_key) = range.wire_bounds_with_end();
                let request = client.send(kvrpcpb::UnsafeDestroyRangeRequest {
                    start_key,
                    end_key,
                    ..Default::default()
                });
                let request = request.to_store(store.id);
                async move { request.await?.refusal.map_or(Ok(()), Err) }
            });
            join_all(destroyed).await.into_iter().collect()
        })
    }

    /// Resolves the locks of all transactions that began before a safe point, and lets TiKV collect.
    async fn collect(
        &self,
        ranges: &[KeyRange],
        advanced: Advanced,
        concurrency: usize,
        mut report: OnProgress<'_>,
    ) -> Result<GcReport> {
        let (runtime, safe_point) = (self.client.runtime(), advanced.new);
        let resolved = AtomicU64::new(0);
        for _ in 0..ROUND_ATTEMPTS_MAX {
            let attempt = async {
                let known = runtime.now() + KNOWN_AFTER;
                let resolving =
                    self.resolve_locks(ranges, safe_point, concurrency, &mut report, &resolved);
                let regions = resolving.await?;
                // Prewrites that were sent before may still arrive; see `ResolveLocks::roll_back_open`.
                let settled = runtime.now() + self.client.call_options.config.txn.safe_window;
                runtime.sleep(known.max(settled) - runtime.now()).await;
                Ok::<_, Error>(regions)
            };
            let regions = match select(boxed(attempt), boxed(self.until_lowered(safe_point))).await
            {
                Either::Left((regions, _)) => Some(regions?),
                Either::Right((lowered, _)) => lowered.map(|()| None)?,
            };
            if let Some(regions) = regions
                && self.advance_gc_safe_point(safe_point).await? == GcAdvance::Done
            {
                return Ok(GcReport {
                    safe_point,
                    blocker: Some(advanced.blocker).filter(|text| !text.is_empty()),
                    resolved_locks: resolved.into_inner(),
                    regions,
                });
            }
            match self.advance(safe_point).await {
                // Another round has raised it further.
                Err(Error::Pd { .. }) if self.state().await?.txn_safe_point > safe_point => {}
                restored => drop(restored?),
            }
        }
        Err(Error::Pd {
            call: "UpdateGCSafePoint",
            message: "not sent: another collector keeps lowering the safe point".into(),
        })
    }

    /// Returns once the transactions' safe point is below that of a round. TiDB lowers it on a PD that keeps it as
    /// metadata. A check at the end alone would miss that if a third collector has raised it again.
    async fn until_lowered(&self, safe_point: Timestamp) -> Result<()> {
        loop {
            self.client.runtime().sleep(WATCH_INTERVAL).await;
            match self.state().await {
                Ok(state) if state.txn_safe_point < safe_point => return Ok(()),
                Err(Error::Closed) => return Err(Error::Closed),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Resolves the locks of all transactions that began before a safe point. Counts them in `resolved`,
    /// and returns the number of regions.
    async fn resolve_locks(
        &self,
        ranges: &[KeyRange],
        safe_point: Timestamp,
        concurrency: usize,
        report: &mut OnProgress<'_>,
        resolved: &AtomicU64,
    ) -> Result<usize> {
        // A barrier holds the safe point just below the start of the transaction that it protects.
        let valid_from = match planted(Bug::RollBackAtBarrier) {
            false => safe_point,
            true => safe_point.next().next(),
        };
        let locks = self.client.locks();
        // The timeout applies to each page of locks, not to the search of a whole range.
        let untimed = self.clone().without_deadline().client.regions();
        let mut regions = 0;
        let mut ranges = ranges.iter().cloned().peekable();
        while let Some(range) = ranges.next() {
            let resolving = untimed.for_each(range, |part| {
                let part = locks.resolve(part).started_before(valid_from);
                async move {
                    resolved.fetch_add(part.roll_back_open().await?, Ordering::Relaxed);
                    Ok(())
                }
            });
            let before = regions;
            let resolving = resolving.on_progress(|progress| {
                report(&Progress {
                    regions: before + progress.regions,
                    remaining: progress.remaining.as_ref().or(ranges.peek()).cloned(),
                })
            });
            regions += resolving.concurrency(concurrency).await?;
        }
        Ok(regions)
    }

    /// The keys to which the safe point of a round applies. Fails if this client must not run one, so it is called
    /// before the safe point is advanced.
    async fn ranges(&self) -> Result<Vec<KeyRange>> {
        let regions = self.client.regions();
        let io = regions.io("gc_keyspaces")?;
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        let left_out = regions.cluster.pd.plan_gc_round(&mut call).await?;
        Ok(ranges_without(&left_out))
    }

    async fn state(&self) -> Result<GcState> {
        let regions = self.client.regions();
        let io = regions.io("gc_state")?;
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        regions.cluster.pd.gc_state(&mut call).await
    }

    /// Lets no snapshot begin below `target`, if nothing needs older ones.
    async fn advance(&self, target: Timestamp) -> Result<Advanced> {
        let regions = self.client.regions();
        let io = regions.io("advance_txn_safe_point")?;
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        // Closing the client waits for this.
        let running = Arc::new(regions.cluster.background.enter());
        let pd = &regions.cluster.pd;
        pd.advance_txn_safe_point(&mut call, target, running).await
    }

    /// Lets TiKV remove what is not visible at `safe_point` or later.
    async fn advance_gc_safe_point(&self, safe_point: Timestamp) -> Result<GcAdvance> {
        let regions = self.client.regions();
        let io = regions.io("advance_gc_safe_point")?;
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        let pd = &regions.cluster.pd;
        match pd.advance_gc_safe_point(&mut call, safe_point).await {
            // A later round has ended before.
            Err(Error::Pd { .. }) if self.state().await?.gc_safe_point >= safe_point => {
                Ok(GcAdvance::Done)
            }
            other => other,
        }
    }
}

/// One round of garbage collection, from [`Gc::run`]. It begins when it is awaited.
///
/// Snapshots and transactions older than `keep` fail from then on; open transactions are rolled back. A
/// [`Barrier`] keeps what is needed for longer. The round takes at least 100 s, until all clients know of the
/// new safe point; TiKV removes the old versions in the time after it. The client's timeout applies to each
/// step, not to the round. Test it in the simulator, where these 100 s take no time.
///
/// Beside TiDB it is not needed: TiDB's rounds cover all keys. If both run, the shorter retention applies to all data,
/// TiDB's too; a round stays below TiDB's open transactions.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// // Keeps the versions of the last hour.
/// let round = client.gc().run(Duration::from_secs(3600)).concurrency(4);
/// let report = round.on_progress(|done| println!("{} regions", done.regions)).await?;
/// if let Some(blocker) = &report.blocker {
///     println!("the safe point stopped at {}: {blocker}", report.safe_point);
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// PD did not answer, or a region was not available within the budget. The next round does what this one has
/// left. [`Error::Pd`]: an earlier round has advanced the safe point further than `keep` allows.
/// [`Error::Unsupported`], or [`Error::Pd`] from PD `master`: the round would need a safe point for one keyspace; see
/// [`Gc`].
///
/// # Dropping the future
///
/// As after an error.
#[must_use = "nothing is collected until this is awaited"]
pub struct GcRun {
    gc: Gc,
    keep: Duration,
    concurrency: usize,
    on_progress: OnProgress<'static>,
}

impl GcRun {
    /// In how many parts of the key space locks are resolved at the same time. Default 8; at most
    /// `stores.max_in_flight`.
    pub fn concurrency(mut self, parts: usize) -> Self {
        self.concurrency = parts;
        self
    }

    /// Calls `report` whenever a part of the keys has been searched for locks.
    pub fn on_progress(mut self, report: impl FnMut(&Progress) + Send + Sync + 'static) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    async fn run(self) -> Result<GcReport> {
        if self.concurrency == 0 {
            return Err(Error::invalid_argument(
                "the concurrency of GC is 0, the minimum is 1",
            ));
        }
        let now = self.gc.client.current_timestamp().await?;
        let target = before(now, self.keep)?;
        let ranges = self.gc.ranges().await?;
        let advanced = self.gc.advance(target).await?;
        self.gc
            .collect(&ranges, advanced, self.concurrency, self.on_progress)
            .await
    }
}

impl IntoFuture for GcRun {
    type Output = Result<GcReport>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        boxed(self.run())
    }
}

/// What a round of garbage collection has done.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GcReport {
    /// Versions that are not visible at this timestamp, or later, are removed.
    pub safe_point: Timestamp,
    /// PD's description of what blocked the safe point from advancing further, usually a barrier.
    pub blocker: Option<String>,
    /// How many locks of old transactions were removed.
    pub resolved_locks: u64,
    /// How many regions were searched for them.
    pub regions: usize,
}

/// All keys but those of these keyspaces, whose ids must be in order.
fn ranges_without(keyspaces: &[u32]) -> Vec<KeyRange> {
    let (mut ranges, mut rest) = (Vec::new(), KeyRange::all());
    let keyspaces = keyspaces.iter().map(|id| Keyspace::Id(*id));
    for keyspace in keyspaces.filter_map(|keyspace| keyspace.range(KeyMode::Txn)) {
        let before = KeyRange::new(Key::EMPTY, Some(keyspace.start().clone()));
        ranges.push(rest.intersect(&before));
        if let Some(end) = keyspace.end() {
            rest = KeyRange::new(end.clone(), None);
        }
    }
    ranges.push(rest);
    ranges.retain(|range| !range.is_empty());
    ranges
}

impl fmt::Debug for Gc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gc").finish_non_exhaustive()
    }
}

impl fmt::Debug for GcRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GcRun")
            .field("keep", &self.keep)
            .field("concurrency", &self.concurrency)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_keyspaces_can_be_left_out() {
        let key = |id: u8| Key::from(vec![b'x', 0, 0, id]);
        let all = KeyRange::all();
        let before_and_after = |first, end| {
            vec![
                KeyRange::new(Key::EMPTY, Some(key(first))),
                KeyRange::new(key(end), None),
            ]
        };
        assert_eq!(ranges_without(&[]), [all]);
        assert_eq!(ranges_without(&[1]), before_and_after(1, 2));
        assert_eq!(ranges_without(&[1, 2]), before_and_after(1, 3));
        let mut expected = before_and_after(1, 6);
        expected.insert(1, KeyRange::new(key(2), Some(key(5))));
        assert_eq!(ranges_without(&[1, 5]), expected);
    }
}
