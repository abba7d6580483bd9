//! The builder of range tasks. `dispatch::over_range` runs them.

use std::fmt;
use std::future::IntoFuture;

use futures_util::future::BoxFuture;

use super::regions::Regions;
use crate::base::{KeyRange, Result, boxed};
use crate::dispatch::{
    ClientHandle, OnProgress, PartOptions, PartTask, Progress, REGIONS_PER_PART, RangeTimeout,
    for_each_part,
};

/// The default of [`RangeTask::concurrency`].
const DEFAULT_CONCURRENCY: usize = 8;

/// Runs a task on each part of a range, from [`Regions::for_each`]. It begins when it is awaited,
/// and returns the number of regions processed. (client-go: `rangetask.Runner`)
///
/// The parts cover the range and do not overlap. They are cut at the region boundaries known when
/// each part starts. Regions may split and merge while a task runs.
///
/// The tasks run within the future that is awaited, not on threads of their own.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let snapshot = &client.snapshot().await?;
/// let task = client.regions().for_each("order/".."order0", |part| async move {
///     let rows = snapshot.scan(part.clone()).count().await?;
///     println!("{part:?} has {rows} rows");
///     Ok(())
/// });
/// let region_count = task.concurrency(4).regions_per_task(1).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// The first error of a task, or of a region lookup. No other task starts after it, and the running
/// tasks are dropped. The client's timeout covers all tasks together; see
/// [`on_progress`](Self::on_progress) for resuming.
///
/// Tasks return this crate's [`Error`](crate::Error). To stop for an error of your own, keep it in
/// a variable, and return any `Error`.
///
/// # Dropping the future
///
/// Drops the running tasks.
#[must_use = "no task runs until this is awaited"]
pub struct RangeTask<'t> {
    handle: ClientHandle,
    range: KeyRange,
    task: PartTask<'t>,
    on_progress: OnProgress<'t>,
    concurrency: usize,
    regions_per_task: usize,
    /// The name in metrics.
    name: &'static str,
    timeout: RangeTimeout,
}

impl Regions {
    /// Runs a task on each part of a range, several at once; a part is a number of whole regions.
    /// See [`RangeTask`].
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// let regions = client.regions();
    /// let delete = regions.for_each("log/".."log0", |part| client.delete_range(part));
    /// let count = delete.concurrency(4).regions_per_task(16).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn for_each<'t, F, Fut>(&self, range: impl Into<KeyRange>, task: F) -> RangeTask<'t>
    where
        F: Fn(KeyRange) -> Fut + Send + Sync + 't,
        Fut: Future<Output = Result<()>> + Send + 't,
    {
        let task: PartTask<'t> = Box::new(move |part, _| boxed(task(part)));
        RangeTask::new(
            self.handle.clone(),
            "for_each",
            RangeTimeout::DropsTasks,
            range.into(),
            task,
        )
    }
}

impl<'t> RangeTask<'t> {
    /// Sets the maximum number of concurrent tasks. Default 8; at most `stores.max_in_flight`,
    /// which suffices if each task has one request in flight. If tasks make calls that send several
    /// at once, choose fewer tasks.
    pub fn concurrency(mut self, tasks: usize) -> Self {
        self.concurrency = tasks;
        self
    }

    /// Sets the number of regions per task. The last task may get fewer. Up to 128 regions are
    /// loaded ahead, so a part has more if they have split since. Default 128 (client-go:
    /// `SetRegionsPerTask`).
    pub fn regions_per_task(mut self, regions: usize) -> Self {
        self.regions_per_task = regions;
        self
    }

    /// Calls `report` whenever a part is done.
    ///
    /// A part has 128 regions by default, so a smaller range reports nothing before its end. The
    /// client's timeout covers all parts: if the first one takes longer, resuming makes no
    /// progress. Lower [`regions_per_task`](Self::regions_per_task) then, or raise the timeout.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// let mut rest = KeyRange::prefix("log/");
    /// while !rest.is_empty() {
    ///     let before = rest.clone();
    ///     let delete = client.gc().delete_range(rest.clone()).regions_per_task(1);
    ///     let ended = delete.on_progress(|progress| rest = progress.checkpoint()).await;
    ///     match ended {
    ///         // Without progress, the next attempt would probably end the same way.
    ///         Err(error) if error.is_temporary() && rest != before => continue,
    ///         ended => return ended.map(drop),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn on_progress(mut self, report: impl FnMut(&Progress) + Send + Sync + 't) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    /// Creates a range task with the default options, and this name in metrics.
    pub(crate) fn new(
        handle: ClientHandle,
        name: &'static str,
        timeout: RangeTimeout,
        range: KeyRange,
        task: PartTask<'t>,
    ) -> Self {
        RangeTask {
            handle,
            range,
            task,
            on_progress: Box::new(|_| ()),
            concurrency: DEFAULT_CONCURRENCY,
            regions_per_task: REGIONS_PER_PART,
            name,
            timeout,
        }
    }

    async fn run(self) -> Result<usize> {
        let options = PartOptions {
            name: self.name,
            timeout: self.timeout,
            concurrency: self.concurrency,
            regions_per_part: self.regions_per_task,
        };
        for_each_part(
            &self.handle,
            options,
            self.range,
            self.task,
            self.on_progress,
        )
        .await
    }
}

impl<'t> IntoFuture for RangeTask<'t> {
    type Output = Result<usize>;
    type IntoFuture = BoxFuture<'t, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        boxed(self.run())
    }
}

impl fmt::Debug for RangeTask<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RangeTask")
            .field("range", &self.range)
            .field("concurrency", &self.concurrency)
            .field("regions_per_task", &self.regions_per_task)
            .finish_non_exhaustive()
    }
}
