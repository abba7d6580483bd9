//! The API of garbage collection. The protocol is in `txn::gc`.
//!
//! | File | Content |
//! |---|---|
//! | `mod` | safe points, range deletion |
//! | `barrier` | barriers and their renewal |
//! | `round` | single rounds |
//! | `status` | the safe points and barriers, for operators |
//! | `worker` | periodic rounds |

mod barrier;
mod round;
mod status;
mod worker;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

pub use self::barrier::Barrier;
pub use self::round::GcRun;
pub use self::status::GcStatus;
pub use self::worker::GcWorker;
use super::admin::range_task::RangeTask;
use super::admin::regions::Regions;
use super::send::Request;
use super::transaction_client::TransactionClient;
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Instant, KeyRange, Result, Timestamp, boxed};
use crate::call::{Call, RequestSource, counted};
use crate::dispatch::{PartTask, RangeTimeout};
use crate::routing::Engine;
use crate::task::join_all;
use crate::telemetry::metrics::AdminMeasure;
use crate::txn::gc::Collector;
use crate::txn::gc::barriers::BarrierOwner;

/// The timeout for a store to destroy a range (client-go: `UnsafeDestroyRangeTimeout`).
const DESTROY_TIMEOUT: Duration = Duration::from_secs(300);

/// Garbage collection, from [`TransactionClient::gc`].
///
/// TiKV keeps every version of every value until a client advances the GC safe point. TiDB does so
/// for its clusters. In a cluster without TiDB, let one or more processes run a
/// [`worker`](Self::worker):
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
/// The safe point of the cluster applies to all [keyspaces](crate::Keyspace). Clients in one can
/// set barriers, but rounds need a client without a keyspace, or [`GcRun::all_keyspaces`]. Only
/// next-generation clusters ([`next_gen`](crate::ProtocolConfig::next_gen)) can collect a keyspace
/// by its own safe point. On other clusters, do not create a keyspace with
/// `gc_management_type = keyspace_level`: TiKV ignores its safe point, and would remove versions
/// there while locks are unresolved, which can lose committed writes. So with PD `master`, rounds
/// are refused until that keyspace is archived, and no old versions are removed in the whole
/// cluster. PD 8.5 does not know the setting, so the refusals begin when PD is upgraded.
///
/// A client without a keyspace lists and resolves the locks of all keyspaces, but cannot delete
/// their data.
#[derive(Clone)]
pub struct Gc {
    collector: Collector,
}

/// # Garbage collection
impl TransactionClient {
    /// Garbage collection: the removal of old versions.
    pub fn gc(&self) -> Gc {
        let client = self.with_request_source(RequestSource::internal("gc"));
        let collector = Collector {
            handle: client.handle,
            services: self.shared.read_services.clone(),
            barriers: self.shared.barriers.clone(),
            owner: BarrierOwner::Application,
        };
        Gc { collector }
    }
}

impl Gc {
    /// A clone for the barrier of a change feed, whose calls are steps with only this deadline.
    pub(super) fn for_feed(&self, owner: BarrierOwner, deadline: Option<Instant>) -> Gc {
        let mut collector = self.collector.for_steps().without_deadline();
        collector.owner = owner;
        collector.handle.options_mut().until = deadline;
        Gc { collector }
    }

    /// Returns the safe point for transactions. Snapshots below it may read incomplete data, so
    /// their reads fail with [`Error::SnapshotTooOld`].
    ///
    /// ```
    /// # use tikv_core::{Result, Timestamp, TransactionClient};
    /// # async fn example(client: TransactionClient, version: Timestamp) -> Result<()> {
    /// if version < client.gc().safe_point().await? {
    ///     println!("version {version} can no longer be read");
    /// }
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
    pub async fn safe_point(&self) -> Result<Timestamp> {
        Ok(self.collector.state().await?.txn_safe_point)
    }

    /// Returns the safe point of the last complete round, up to which TiKV may remove old versions;
    /// zero before the first one.
    ///
    /// A round advances [`safe_point`](Self::safe_point) first, even if it fails later. So alert on
    /// the age of the collected safe point.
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
        Ok(self.collector.state().await?.gc_safe_point)
    }

    /// Sets a barrier that protects all versions that a snapshot at `at` needs. `ttl` is rounded up
    /// to seconds. See [`Barrier`].
    ///
    /// The safe point stops at [`at.previous()`](Timestamp::previous), so that a transaction that
    /// began at `at` can commit. If the safe point has reached `at` already, the barrier protects
    /// reads only.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// // Protects a long transaction until it has ended.
    /// let txn = client.begin().await?;
    /// let at = txn.start_timestamp();
    /// let ttl = Duration::from_secs(600);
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
    /// [`Error::SnapshotTooOld`]: the safe point is above `at` already. [`Error::Pd`]: the name is
    /// empty or `gc_worker`, or `ttl` is zero. [`Error::Unsupported`]: PD 8.5 can't store a name
    /// with an empty, `.` or `..` part between slashes. Others: PD did not respond.
    ///
    /// PD 8.5 refuses a barrier as soon as a round has claimed a later safe point, which can be
    /// before [`safe_point`](Self::safe_point) shows it.
    ///
    /// # Dropping the future
    ///
    /// PD may keep the barrier until `ttl` is over.
    pub async fn barrier(&self, name: &str, at: Timestamp, ttl: Duration) -> Result<Barrier> {
        let gc = self.collector.for_steps().with_one_deadline();
        let set = counted!(self.collector.handle, "set_gc_barrier", UNLIMITED, |call| {
            let result = Barrier::set(call.io(), gc.clone(), name, at, ttl).await;
            // If PD has refused a barrier below the safe point, the error names that safe point.
            if let Err(Error::Pd { .. }) = result
                && let Ok(safe_point) = gc.state().await.map(|state| state.txn_safe_point)
                && safe_point > at
            {
                return Err(Error::SnapshotTooOld {
                    start_ts: at,
                    safe_point,
                });
            }
            result
        });
        set.await
    }

    /// Deletes all versions of all keys in a range, region by region. Snapshots of the past lose
    /// them, too, and open transactions do not notice; so this is for data that nobody uses any
    /// more. [Change feeds](crate::ChangeFeed) do not report it. It returns the number of regions
    /// in the range (client-go: `DeleteRange`).
    ///
    /// **`KeyRange::prefix("")` and `KeyRange::default()` delete all keys**, so check a prefix that
    /// comes from a variable. `"a"..""` deletes nothing; write `"a"..` for a range without an end.
    /// **With API v1, raw data in the range is removed, too**: only keyspaces separate the two
    /// kinds.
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
        let gc = self.collector.for_steps();
        let handle = self.collector.handle.clone();
        let task: PartTask<'t> = Box::new(move |part, deadline| {
            let mut handle = gc.handle.clone();
            handle.options_mut().until = deadline;
            let message = kvrpcpb::DeleteRangeRequest::default();
            let request = Request::new(handle, gc.services.clone(), message);
            let mut replies = request.over([part]).concurrency(1).stream();
            boxed(async move {
                while let Some(reply) = replies.try_next().await? {
                    reply.refusal.map_or(Ok(()), Err)?;
                }
                Ok(())
            })
        });
        RangeTask::new(
            handle,
            "delete-range",
            RangeTimeout::EndsTasks,
            range.into(),
            task,
        )
    }

    /// As [`delete_range`](Self::delete_range), but on all stores at once and bypassing Raft: it is
    /// much faster, and frees the disk at once. Replicas may differ afterwards, so the range must
    /// never be read or written again (client-go: `UnsafeDestroyRange`). Without a keyspace, the
    /// empty key is not removed.
    ///
    /// **`KeyRange::prefix("")` and `KeyRange::default()` destroy all keys**, so check a prefix
    /// that comes from a variable. `"a"..""` destroys nothing; write `"a"..` for a range without an
    /// end. **With API v1, raw data in the range is removed, too**: only keyspaces separate the two
    /// kinds.
    ///
    /// [Change feeds](crate::ChangeFeed) do not report it.
    ///
    /// The client first checks the API version of each store with a `RawBatchPut` that has no keys
    /// and that TiKV always refuses. Operators see one such refusal for each store.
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
    /// - [`Error::Aborted`]: the cluster has API v2, the client has no keyspace, and the range has
    ///   other keys than TiDB's, which begin with `m` or `t`; or the cluster has API v1, and the
    ///   client has a keyspace. Nothing was destroyed.
    /// - A store failed; the others may have destroyed the range. The call can be retried.
    ///
    /// # Dropping the future
    ///
    /// Some stores may destroy the range.
    pub async fn unsafe_destroy_range(&self, range: impl Into<KeyRange>) -> Result<()> {
        self.destroy(range.into()).await
    }

    /// Has no type parameters, so it is compiled once.
    fn destroy(&self, range: KeyRange) -> BoxFuture<'_, Result<()>> {
        let handle = &self.collector.handle;
        let label = "unsafe_destroy_range";
        boxed(counted!(handle, label, UNLIMITED, |call| {
            self.destroy_on_all_stores(call, range).await
        }))
    }

    async fn destroy_on_all_stores(&self, call: &Call<'_>, range: KeyRange) -> Result<()> {
        // TiKV crashes if one of the two bounds is empty. In a keyspace, both bounds get a prefix.
        let range = match self.collector.handle.cluster.pd.codec().keyspace() {
            Some(_) => range,
            None => range.intersect(&("\0"..).into()),
        };
        if range.is_empty() {
            return Ok(());
        }

        let mut gc = self.collector.for_steps().with_one_deadline();
        let driver = gc.handle.driver.clone();
        let count_failure = |step| driver.measure(&AdminMeasure::DestroyRangeFailed(step).into());
        let listed = Regions::new(gc.handle.clone()).stores().await;
        if listed.is_err() {
            count_failure("get_stores");
        }
        let stores = listed?;
        let tikv_stores = stores.iter().filter(|store| store.engine == Engine::Tikv);

        let config = &mut gc.handle.options_mut().config;
        Arc::make_mut(config).requests.range_timeout = DESTROY_TIMEOUT;
        let requests = tikv_stores.map(|store| destroy_on(&gc, call, store.id, &range));
        let results = join_all(requests).await;
        for result in &results {
            if result.is_err() {
                count_failure("send");
            }
        }
        results.into_iter().collect()
    }
}

/// Destroys a range on one store. The request is idempotent, so a call with a timeout retries it.
async fn destroy_on(gc: &Collector, call: &Call<'_>, store: u64, range: &KeyRange) -> Result<()> {
    let mut call = call.step(budget::READ_MS);
    loop {
        let (start_key, end_key) = range.wire_bounds_with_end();
        let message = kvrpcpb::UnsafeDestroyRangeRequest {
            start_key,
            end_key,
            ..Default::default()
        };
        let request = Request::new(gc.handle.clone(), gc.services.clone(), message);
        match request.to_store(store).await {
            Err(cause @ Error::Transport(_))
                if cause.is_temporary() && call.tries_until_deadline() =>
            {
                call.back_off(BackoffKind::TikvRpc, cause).await?;
            }
            reply => return reply?.refusal.map_or(Ok(()), Err),
        }
    }
}

impl fmt::Debug for Gc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gc").finish_non_exhaustive()
    }
}
