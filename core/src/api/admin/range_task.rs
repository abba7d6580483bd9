//! Tasks over a range: each on a number of whole regions, several at once.

use std::collections::BTreeMap;
use std::fmt;
use std::future::IntoFuture;
use std::pin::pin;

use futures_util::future::BoxFuture;
use futures_util::{TryFutureExt, TryStreamExt, stream};

use super::regions::Regions;
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::{Key, KeyRange};
use crate::base::wait_reason::Why;
use crate::call::Call;
use crate::cluster::RangePart;
use crate::dispatch::concurrency;
use crate::routing::remaining;
use crate::task::singleflight::until;

/// What is done to a part of the range.
type RangeHandler<'t> = Box<dyn Fn(KeyRange) -> BoxFuture<'t, Result<()>> + Send + Sync + 't>;

/// Receives the progress of a task over a range.
pub(crate) type OnProgress<'t> = Box<dyn FnMut(&Progress) + Send + Sync + 't>;

/// How far a task over a range has come (client-go: `rangetask.TaskStat`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// How many regions are done.
    pub regions: usize,
    /// The keys from the first part that is not done; `None` if all are. Parts end in any order, so some of these
    /// keys may be done already.
    ///
    /// To resume, use [`checkpoint`](Self::checkpoint). `remaining.unwrap_or_default()` would turn a finished task into
    /// one on **all keys**.
    pub remaining: Option<KeyRange>,
}

impl Progress {
    /// The range on which to run the task to resume it: [`remaining`](Self::remaining), or [`KeyRange::empty`] if all
    /// parts are done. See [`RangeTask::on_progress`] for an example.
    ///
    /// Store both of its bounds. With the start alone, a resumed task would run to the end of all keys.
    ///
    /// ```
    /// # use tikv_core::{Key, KeyRange};
    /// # fn example(progress: &tikv_core::Progress) {
    /// let rest = progress.checkpoint();
    /// let stored: (Vec<u8>, Option<Vec<u8>>) = (rest.start().to_vec(), rest.end().map(|end| end.to_vec()));
    /// // After a restart:
    /// assert_eq!(KeyRange::new(stored.0, stored.1.map(Key::from)), rest);
    /// # }
    /// ```
    pub fn checkpoint(&self) -> KeyRange {
        self.remaining.clone().unwrap_or_else(KeyRange::empty)
    }
}

/// Runs a task on each part of a range, from [`Regions::for_each`]. It begins when it is awaited, and
/// returns the number of regions processed. (client-go: `rangetask.Runner`)
///
/// The parts cover the range and do not overlap. They are cut at the region boundaries known when each part starts.
/// Regions may split and merge while a task runs.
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
/// The first error of a task, or of the look-up of a region. No other task begins after it, and those that
/// run are dropped. The client's timeout covers all tasks together; see [`on_progress`](Self::on_progress) for resuming.
///
/// Tasks return this crate's [`Error`]. To stop for an error of your own, keep it in a variable, and return any `Error`.
///
/// # Dropping the future
///
/// Drops the tasks that run.
#[must_use = "no task runs until this is awaited"]
pub struct RangeTask<'t> {
    regions: Regions,
    range: KeyRange,
    task: RangeHandler<'t>,
    on_progress: OnProgress<'t>,
    concurrency: usize,
    regions_per_task: usize,
}

impl<'t> RangeTask<'t> {
    pub(crate) fn new(regions: Regions, range: KeyRange, task: RangeHandler<'t>) -> Self {
        RangeTask {
            regions,
            range,
            task,
            on_progress: Box::new(|_| ()),
            concurrency: 8,
            regions_per_task: 128,
        }
    }

    /// How many tasks may run at once. Default 8; at most `stores.max_in_flight`, which suffices if each task has one
    /// request in flight. If tasks make calls that send several at once, choose fewer tasks.
    pub fn concurrency(mut self, tasks: usize) -> Self {
        self.concurrency = tasks;
        self
    }

    /// How many regions a task is given, the last one fewer. Default 128 (client-go:
    /// `SetRegionsPerTask`).
    pub fn regions_per_task(mut self, regions: usize) -> Self {
        self.regions_per_task = regions;
        self
    }

    /// Calls `report` whenever a part is done.
    ///
    /// A part has 128 regions by default, so a smaller range reports nothing before its end. The client's timeout
    /// covers all parts: if the first one takes longer, resuming makes no progress. Lower
    /// [`regions_per_task`](Self::regions_per_task) then, or raise the timeout.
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

    async fn run(mut self) -> Result<usize> {
        if self.concurrency == 0 || self.regions_per_task == 0 {
            let message = "concurrency and regions_per_task of a range task must not be zero";
            return Err(Error::invalid_argument(message));
        }
        let io = self.regions.io("for_each")?;
        let deadline = self.regions.call_options.deadline(io.began());
        let range = Some(self.range).filter(|range| !range.is_empty());
        let (regions, limit) = (&self.regions, self.regions_per_task);
        let mut progress = Progress {
            regions: 0,
            remaining: range.clone(),
        };
        let parts = stream::try_unfold(range, |rest| next_part(regions.clone(), rest, limit));
        let tasks = parts.map_ok(|part| (self.task)(part.range.clone()).map_ok(move |()| part));
        let at_once = concurrency(&regions.call_options.config, self.concurrency);
        let mut done = pin!(tasks.try_buffer_unordered(at_once));
        let count = async {
            // Parts that have ended before an earlier one, by their start.
            let mut ahead: BTreeMap<Key, KeyRange> = BTreeMap::new();
            while let Some(part) = done.try_next().await? {
                progress.regions += part.regions;
                ahead.insert(part.range.start().clone(), part.range);
                while let Some(rest) = &progress.remaining
                    && let Some(first) = ahead.remove(rest.start())
                {
                    progress.remaining = remaining(std::slice::from_ref(rest), first.end()).pop();
                }
                (self.on_progress)(&progress);
            }
            Ok(progress.regions)
        };
        until(&io, deadline, Why::RangeTask, count).await?
    }
}

/// The next part of what is left of a range, and what is left after it.
async fn next_part(
    regions: Regions,
    rest: Option<KeyRange>,
    limit: usize,
) -> Result<Option<(RangePart, Option<KeyRange>)>> {
    let Some(rest) = rest else {
        return Ok(None);
    };
    let io = regions.unmeasured_io("for_each")?;
    let mut call = Call::new(&io, &regions.call_options, budget::LOCATE_MS);
    let found = regions.cluster.regions.first_part(&mut call, rest, limit);
    found.await.map(Some)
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
