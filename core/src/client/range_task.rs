//! Tasks over a range: each on a number of whole regions, several at once.

use std::fmt;
use std::future::IntoFuture;

use futures_util::future::{self, BoxFuture};
use futures_util::{TryFutureExt, TryStreamExt, stream};

use super::regions::Regions;
use crate::backoff::budget;
use crate::boxed::boxed;
use crate::call::Call;
use crate::cluster::Part;
use crate::error::{Error, Result};
use crate::flight::until;
use crate::key::KeyRange;
use crate::why::Why;

/// What is done to a part of the range.
type Task<'t> = Box<dyn Fn(KeyRange) -> BoxFuture<'t, Result<()>> + Send + Sync + 't>;

/// Runs a task on each part of a range, from [`Regions::for_each`]. It begins when it is awaited, and
/// returns in how many regions the parts were. (client-go: `rangetask.Runner`)
///
/// Together the parts are the range; no key is in two of them. Parts end where regions do at the time the
/// part is begun. Regions may split and merge while a task runs.
///
/// The tasks run within the future that is awaited, not on threads of their own.
///
/// # Errors
///
/// The first error of a task, or of the look-up of a region. No other task begins after it, and those that
/// run are dropped. The client's timeout covers all tasks together.
///
/// # Dropping the future
///
/// Drops the tasks that run.
#[must_use = "no task runs until this is awaited"]
pub struct RangeTask<'t> {
    regions: Regions,
    range: KeyRange,
    task: Task<'t>,
    concurrency: usize,
    regions_per_task: usize,
}

impl<'t> RangeTask<'t> {
    pub(super) fn new(regions: Regions, range: KeyRange, task: Task<'t>) -> Self {
        RangeTask {
            regions,
            range,
            task,
            concurrency: 8,
            regions_per_task: 128,
        }
    }

    /// How many tasks may run at once. Default 8.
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

    async fn run(self) -> Result<usize> {
        if self.concurrency == 0 || self.regions_per_task == 0 {
            let message = "concurrency and regions_per_task of a range task must not be zero";
            return Err(Error::invalid_argument(message));
        }
        let io = self.regions.io("for_each")?;
        let deadline = self.regions.profile.deadline(io.began());
        let range = Some(self.range).filter(|range| !range.is_empty());
        let (regions, limit) = (&self.regions, self.regions_per_task);
        let parts = stream::try_unfold(range, |rest| next_part(regions.clone(), rest, limit));
        let tasks = parts.map_ok(|part| (self.task)(part.range).map_ok(move |()| part.regions));
        let done = tasks.try_buffer_unordered(self.concurrency);
        let count = done.try_fold(0, |sum, regions| future::ok(sum + regions));
        until(&io, deadline, Why::RangeTask, count).await?
    }
}

/// The next part of what is left of a range, and what is left after it.
async fn next_part(
    regions: Regions,
    rest: Option<KeyRange>,
    limit: usize,
) -> Result<Option<(Part, Option<KeyRange>)>> {
    let Some(rest) = rest else {
        return Ok(None);
    };
    let io = regions.unmeasured_io("for_each")?;
    let mut call = Call::new(&io, &regions.profile, budget::LOCATE_MS);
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
