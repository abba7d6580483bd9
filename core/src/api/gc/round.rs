//! The builder of one round of garbage collection.

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};

use super::Gc;
use crate::api::Endpoints;
use crate::api::transaction_client::TransactionClient;
use crate::base::{Error, Result, Timestamp, boxed};
use crate::call::counted;
use crate::dispatch::{OnProgress, Progress};
use crate::txn::gc::GcReport;
use crate::txn::timestamps::before;

/// The default of [`GcRun::concurrency`].
const DEFAULT_CONCURRENCY: usize = 8;

impl Gc {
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
        self.round(Target::Keep(keep))
    }

    /// Collects garbage once, like [`run`](Self::run), up to a given safe point.
    ///
    /// The round fails with [`Error::InvalidArgument`] if `safe_point` is in the future, and with
    /// [`Error::SnapshotTooOld`] if an earlier round has passed it.
    #[doc(alias = "GC")]
    pub fn run_to(&self, safe_point: Timestamp) -> GcRun {
        self.round(Target::At(safe_point))
    }

    fn round(&self, target: Target) -> GcRun {
        GcRun {
            gc: self.clone(),
            target,
            concurrency: DEFAULT_CONCURRENCY,
            in_all_keyspaces: false,
            on_progress: Box::new(|_| ()),
        }
    }

    /// Connects a client without a keyspace on the same driver, with the same timeout.
    async fn without_keyspace(&self) -> Result<Gc> {
        let handle = &self.collector.handle;
        let (urls, has_tls) = handle.cluster.pd.endpoints();
        let mut config = (*handle.call_options.config).clone();
        config.keyspace = None;
        let from = urls.join(",").into();
        let pd = Endpoints::from(urls).with_tls(has_tls);
        let mut client = TransactionClient::connect_on(handle.driver.clone(), pd, config).await?;

        let expected = handle.cluster.pd.cluster_id();
        let got = client.cluster_id();
        if got != expected {
            return Err(Error::ClusterIdMismatch {
                expected,
                got,
                from,
            });
        }
        client.handle.options_mut().timeout = handle.call_options.timeout;
        Ok(client.gc())
    }
}

/// One round of garbage collection, from [`Gc::run`] or [`Gc::run_to`]. It begins when it is
/// awaited.
///
/// Snapshots and transactions older than `keep` fail from then on; open transactions are rolled
/// back. A [`Barrier`](super::Barrier) keeps what is needed for longer. The round takes at least
/// 100 s, until all clients know of the new safe point; TiKV removes the old versions in the time
/// after it. The client's timeout applies to each call to PD and to each page of locks, not to the
/// round. Test it in the simulator, where these 100 s take no time.
///
/// Beside TiDB it is not needed: TiDB's rounds cover all keys. If both run, the shorter retention
/// applies to all data, TiDB's too; a round stays below TiDB's open transactions.
/// TiDB's retention time is `tidb_gc_life_time`, and [`Timestamp::from_gc_time`] parses the safe
/// point that it keeps in `mysql.tidb`.
///
/// On PD 8.5, collectors can overwrite each other's safe point. A round starts again if its safe
/// point was lowered, and fails after three attempts. A lowered value that goes unnoticed can make
/// a reader that has lost PD miss rows, so use one kind of collector there.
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
/// PD did not respond, or a region was not available in time. The next round finishes the
/// work. [`Error::Pd`]: an earlier round has advanced the safe point further than `keep` allows.
/// [`Error::Unsupported`], or [`Error::Pd`] from PD `master`: the round would need a safe point for
/// one keyspace; see [`Gc`].
///
/// # Dropping the future
///
/// Has the same effect as an error.
#[must_use = "nothing is collected until this is awaited"]
pub struct GcRun {
    gc: Gc,
    target: Target,
    concurrency: usize,
    in_all_keyspaces: bool,
    on_progress: OnProgress<'static>,
}

/// The safe point that a round tries to reach.
#[derive(Clone, Copy)]
enum Target {
    /// This long before the round begins.
    Keep(Duration),
    At(Timestamp),
}

impl GcRun {
    /// Sets the number of parts of the key space in which locks are resolved concurrently. Default
    /// 8; at most `stores.max_in_flight`.
    pub fn concurrency(mut self, parts: usize) -> Self {
        self.concurrency = parts;
        self
    }

    /// Calls `report` whenever a part of the keys has been searched for locks.
    pub fn on_progress(mut self, report: impl FnMut(&Progress) + Send + Sync + 'static) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    /// Lets a client in a keyspace run the round of the cluster, whose safe point it shares. **The
    /// round then applies to the data and transactions of all other keyspaces, too.**
    ///
    /// A client in a keyspace can't reach the locks of other keyspaces, so the round connects a
    /// second client without a keyspace. The two clients share connections, but not interceptors.
    /// For other clients this has no effect.
    pub fn all_keyspaces(mut self) -> Self {
        self.in_all_keyspaces = true;
        self
    }

    async fn run(mut self) -> Result<GcReport> {
        if self.concurrency == 0 {
            return Err(Error::invalid_argument(
                "the concurrency of GC is 0, the minimum is 1",
            ));
        }
        let cluster = self.gc.collector.handle.cluster.clone();
        if !(self.in_all_keyspaces && cluster.pd.is_in_shared_keyspace()) {
            return self.collect().await;
        }

        let round = async {
            self.gc = self.gc.without_keyspace().await?;
            self.collect().await
        };
        // Closing this client does not close the other one.
        match select(boxed(cluster.background.closed()), boxed(round)).await {
            Either::Left(_) => Err(Error::Closed),
            Either::Right((report, _)) => report,
        }
    }

    async fn collect(self) -> Result<GcReport> {
        let gc = self.gc.collector.for_steps();
        let target = match (self.target, gc.current_timestamp().await?) {
            (Target::Keep(keep), now) => before(now, keep)?,
            (Target::At(at), now) if at <= now => at,
            (Target::At(at), now) => {
                let message = format!("the safe point {at} is in the future; PD is at {now}");
                return Err(Error::invalid_argument(message));
            }
        };

        let ranges = gc.ranges().await?;
        let advanced = gc.advance(target).await;
        if let Err(Error::Pd { .. }) = &advanced
            && let Target::At(start_ts) = self.target
            && let safe_point = gc.state().await?.txn_safe_point
            && safe_point > start_ts
        {
            return Err(Error::SnapshotTooOld {
                start_ts,
                safe_point,
            });
        }
        gc.collect(&ranges, advanced?, self.concurrency, self.on_progress)
            .await
    }
}

impl IntoFuture for GcRun {
    type Output = Result<GcReport>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let handle = self.gc.collector.handle.clone();
        boxed(counted!(handle, "gc_run", UNLIMITED, |_| self.run().await))
    }
}

impl fmt::Debug for GcRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("GcRun");
        match &self.target {
            Target::Keep(keep) => fields.field("keep", keep),
            Target::At(safe_point) => fields.field("safe_point", safe_point),
        };
        fields
            .field("concurrency", &self.concurrency)
            .finish_non_exhaustive()
    }
}
