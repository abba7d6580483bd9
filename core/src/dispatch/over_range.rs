//! Work over the regions of key ranges, with bounded concurrency.
//!
//! The ranges are cut into parts. [`run_parts`] works on several at once, and `store_queues` does
//! so with a limit for each store. Requests over ranges and pipelined transactions use one
//! [`RegionPart`] per region, which follows later splits.
//! Range tasks and GC use [`for_each_part`], whose parts have many regions and are cut on demand.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_core::Stream;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};

use super::concurrency::concurrency;
use super::handle::ClientHandle;
use super::measure::RangeTaskMeter;
use crate::backoff::budget;
use crate::base::{Error, Gauge, Instant, Key, KeyRange, ProtocolConfig, Result, Why};
use crate::call::{Call, counted};
use crate::cluster::RangePart;
use crate::routing::{CachedRegion, remaining};
use crate::task::until;

/// The default number of regions in a part of [`for_each_part`].
pub(crate) const REGIONS_PER_PART: usize = 128;

/// The work on one part of a range, given the deadline of all parts.
pub(crate) type PartTask<'t> =
    Box<dyn Fn(KeyRange, Option<Instant>) -> BoxFuture<'t, Result<()>> + Send + Sync + 't>;

/// A callback for the progress of a range task.
pub(crate) type OnProgress<'t> = Box<dyn FnMut(&Progress) + Send + Sync + 't>;

/// The progress of a range task (client-go: `rangetask.TaskStat`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of finished regions.
    pub regions: usize,
    /// The keys from the first unfinished part onward; `None` if all parts are done. Parts finish
    /// in any order, so some of these keys may be done already.
    ///
    /// To resume, use [`checkpoint`](Self::checkpoint). `remaining.unwrap_or_default()` would turn
    /// a finished task into one on **all keys**.
    pub remaining: Option<KeyRange>,
}

impl Progress {
    /// Returns the range with which to resume the task: [`remaining`](Self::remaining), or
    /// [`KeyRange::empty`] if all parts are done. See
    /// [`RangeTask::on_progress`](crate::RangeTask::on_progress) for an example.
    ///
    /// Store both of its bounds. With the start alone, a resumed task would run to the end of all
    /// keys.
    ///
    /// ```
    /// # use tikv_core::{Key, KeyRange};
    /// # fn example(progress: &tikv_core::Progress) {
    /// let rest = progress.checkpoint();
    /// let start: Vec<u8> = rest.start().to_vec();
    /// let end: Option<Vec<u8>> = rest.end().map(|end| end.to_vec());
    /// // After a restart:
    /// assert_eq!(KeyRange::new(start, end.map(Key::from)), rest);
    /// # }
    /// ```
    pub fn checkpoint(&self) -> KeyRange {
        self.remaining.clone().unwrap_or_else(KeyRange::empty)
    }

    /// Records a finished part. `ahead` has the parts that have finished before an earlier one, by
    /// their start.
    fn add(&mut self, part: RangePart, ahead: &mut BTreeMap<Key, KeyRange>) {
        self.regions += part.regions;
        ahead.insert(part.range.start().clone(), part.range);
        while let Some(rest) = &self.remaining
            && let Some(first) = ahead.remove(rest.start())
        {
            self.remaining = remaining(std::slice::from_ref(rest), first.end()).pop();
        }
    }
}

/// Runs `work` on each part, at most `wanted` at once, and yields the results as they complete.
/// Dropping the stream cancels the work in flight.
pub(crate) fn run_parts<P, T, S, W, F>(
    config: &ProtocolConfig,
    wanted: usize,
    parts: S,
    work: W,
) -> impl Stream<Item = Result<T>> + use<P, T, S, W, F>
where
    S: Stream<Item = Result<P>>,
    W: FnMut(P) -> F,
    F: Future<Output = Result<T>>,
{
    parts
        .map_ok(work)
        .try_buffer_unordered(concurrency(config, wanted))
}

/// The meaning of a client's timeout for a range task.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeTimeout {
    /// The timeout covers all tasks together, which are dropped at the deadline.
    DropsTasks,
    /// The timeout covers all tasks together. Each task gets the deadline and ends by itself, with
    /// an error that names the cause.
    EndsTasks,
    /// The timeout covers each step.
    EachStep,
}

impl RangeTimeout {
    /// The deadline that all tasks and region lookups share, if there is one.
    fn shared_deadline(self, call: &Call<'_>) -> Option<Instant> {
        match self {
            RangeTimeout::DropsTasks | RangeTimeout::EndsTasks => call.deadline(),
            RangeTimeout::EachStep => None,
        }
    }

    /// The time at which running tasks are dropped, given their shared `deadline`.
    fn drops_tasks_at(self, deadline: Option<Instant>) -> Option<Instant> {
        match self {
            RangeTimeout::DropsTasks => deadline,
            RangeTimeout::EndsTasks | RangeTimeout::EachStep => None,
        }
    }
}

/// The options of [`for_each_part`].
#[derive(Clone, Copy)]
pub(crate) struct PartOptions {
    /// The name of the range task in metrics.
    pub(crate) name: &'static str,
    pub(crate) timeout: RangeTimeout,
    /// The most parts that run at once.
    pub(crate) concurrency: usize,
    /// The most regions in one part.
    pub(crate) regions_per_part: usize,
}

impl PartOptions {
    fn check(&self) -> Result<()> {
        if self.concurrency == 0 || self.regions_per_part == 0 {
            let message = "concurrency and regions_per_task of a range task must not be zero";
            return Err(Error::invalid_argument(message));
        }
        Ok(())
    }
}

/// Runs `task` on each part of `range`, and returns the number of regions. The first error drops
/// the running tasks.
pub(crate) async fn for_each_part(
    handle: &ClientHandle,
    options: PartOptions,
    range: KeyRange,
    task: PartTask<'_>,
    mut on_progress: OnProgress<'_>,
) -> Result<usize> {
    let run = counted!(handle, "for_each", UNLIMITED, |call| {
        options.check()?;
        let range = (!range.is_empty()).then_some(range);
        let mut progress = Progress {
            regions: 0,
            remaining: range.clone(),
        };
        let meter = RangeTaskMeter::new(call.io(), options.name);
        let deadline = options.timeout.shared_deadline(call);

        let lookups = Gauge::default();
        let next = |rest| {
            let lookup = next_part(handle, rest, options.regions_per_part, deadline, &lookups);
            meter.next_part(lookup)
        };
        let parts = stream::try_unfold(Unstarted::new(range), next);
        let work = |part: RangePart| {
            let ended = meter.part(part.regions, task(part.range.clone(), deadline));
            ended.map_ok(move |()| part)
        };
        let config = &handle.call_options.config;
        // Boxed, since the compiler can't prove `Send` for this stream inside an async function.
        let mut finished = run_parts(config, options.concurrency, parts, work).boxed();

        let all_parts = async {
            let mut ahead = BTreeMap::new();
            while let Some(part) = finished.try_next().await? {
                progress.add(part, &mut ahead);
                on_progress(&progress);
            }
            Ok(progress.regions)
        };
        let drop_at = options.timeout.drops_tasks_at(deadline);
        // `finished` outlives the wait, so `lookups` still counts a lookup that the deadline has
        // interrupted.
        match until(call.io(), drop_at, Why::RangeTask, all_parts).await {
            Ok(Ok(regions)) => Ok(regions),
            Ok(Err(error)) => Err(error_of_part(call, options.timeout, error)),
            Err(error) => Err(error_of_wait(handle, &lookups, error)),
        }
    });
    run.await
}

/// The error of a range task, after one of its parts or region lookups has failed with `error`.
///
/// With [`RangeTimeout::EndsTasks`], a timeout names the step that happened to be running. The
/// deadline is that of the whole range task, so the new error names that, and keeps the cause.
fn error_of_part(call: &Call<'_>, timeout: RangeTimeout, error: Error) -> Error {
    match error {
        Error::DeadlineExceeded(exceeded) if timeout == RangeTimeout::EndsTasks => {
            call.deadline_exceeded(Why::RangeTask, exceeded.last)
        }
        error => error,
    }
}

/// The error of a range task, after the wait for its parts has ended early with `error`.
///
/// A timeout from [`until`] has no cause. If a region lookup is still in flight, the range task was
/// waiting for PD, so PD's last error becomes the cause.
fn error_of_wait(handle: &ClientHandle, lookups: &Gauge, error: Error) -> Error {
    if lookups.count() > 0 {
        error.or_last(|| handle.cluster.pd.outage_cause())
    } else {
        error
    }
}

/// The parts that are cut but not started, and the range behind them.
struct Unstarted {
    parts: VecDeque<RangePart>,
    rest: Option<KeyRange>,
}

impl Unstarted {
    fn new(range: Option<KeyRange>) -> Self {
        Unstarted {
            parts: VecDeque::new(),
            rest: range,
        }
    }
}

/// Returns the next part of up to `limit` regions, and the remainder. While it loads regions, it is
/// counted in `lookups`.
async fn next_part(
    handle: &ClientHandle,
    mut unstarted: Unstarted,
    limit: usize,
    deadline: Option<Instant>,
    lookups: &Gauge,
) -> Result<Option<(RangePart, Unstarted)>> {
    if unstarted.parts.is_empty()
        && let Some(range) = unstarted.rest.take()
    {
        let io = handle.begin_step("for_each")?;
        let call = Call::new(&io, &handle.call_options, budget::LOCATE_MS);
        let deadline = deadline.or(call.deadline());
        let _counted = lookups.add(1);
        let mut call = call.with_deadline(deadline);
        // A request to PD for each small part would limit the concurrency.
        let regions = limit * (REGIONS_PER_PART / limit).max(1);
        let cache = &handle.cluster.regions;
        let (loaded, after) = cache.first_part(&mut call, range, regions).await?;
        unstarted.parts = subdivide(loaded, limit);
        unstarted.rest = after;
    }
    Ok(unstarted.parts.pop_front().map(|part| (part, unstarted)))
}

/// Cuts a part into parts of up to `limit` regions.
fn subdivide(mut whole: RangePart, limit: usize) -> VecDeque<RangePart> {
    let mut parts = VecDeque::new();
    let split_keys = std::mem::take(&mut whole.split_keys);
    for split_key in split_keys.into_iter().skip(limit - 1).step_by(limit) {
        // Regions that have changed during the load may overlap, or exceed the range.
        if split_key > *whole.range.start() && whole.range.contains(&split_key) {
            parts.push_back(RangePart {
                range: KeyRange::new(whole.range.start(), Some(split_key.clone())),
                regions: limit,
                split_keys: Vec::new(),
            });
            whole.range = KeyRange::new(split_key, whole.range.end().cloned());
            whole.regions -= limit;
        }
    }
    parts.push_back(whole);
    parts
}

/// The unfinished ranges of what was one region when they were cut. If the region has split since,
/// the part takes several requests.
pub(crate) struct RegionPart(VecDeque<KeyRange>);

impl RegionPart {
    /// Cuts sorted, disjoint ranges at the ends of `regions`.
    pub(crate) fn cut(ranges: Vec<KeyRange>, regions: &[Arc<CachedRegion>]) -> Vec<Self> {
        let mut rest = VecDeque::from(ranges);
        // The last part is for regions that could not be used when they were loaded.
        let ends = regions.iter().map(|region| region.end()).chain([None]);
        let parts = ends.map(|end| take_ranges_before(&mut rest, end, usize::MAX));
        parts.filter(|part| !part.is_empty()).map(Self).collect()
    }

    pub(crate) fn into_ranges(self) -> VecDeque<KeyRange> {
        self.0
    }

    /// The key whose region gets the next request, or `None` if the part is done.
    pub(crate) fn next_key(&self) -> Option<Key> {
        self.0.front().map(|range| range.start().clone())
    }

    /// The first `max` ranges that `region` holds.
    pub(crate) fn ranges_in(&self, region: &CachedRegion, max: usize) -> VecDeque<KeyRange> {
        take_ranges_before(&mut self.0.clone(), region.end(), max)
    }

    /// Marks the ranges that [`ranges_in`](Self::ranges_in) returns as done, and returns them.
    pub(crate) fn advance(&mut self, region: &CachedRegion, max: usize) -> VecDeque<KeyRange> {
        take_ranges_before(&mut self.0, region.end(), max)
    }
}

/// Removes and returns at most `max` ranges before `end`. `None` is the end of all keys.
fn take_ranges_before(
    rest: &mut VecDeque<KeyRange>,
    end: Option<&Key>,
    max: usize,
) -> VecDeque<KeyRange> {
    // Most parts have one range, and there is a part for each region.
    let mut taken = VecDeque::with_capacity(1);
    while taken.len() < max
        && let Some(range) = rest.pop_front()
    {
        let part = range.intersect(&KeyRange::new(Key::EMPTY, end.cloned()));
        if part.is_empty() {
            rest.push_front(range);
            break;
        }
        if part.end() != range.end() {
            rest.push_front(KeyRange::new(part.wire_end(), range.end().cloned()));
        }
        taken.push_back(part);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(text: &str) -> Vec<KeyRange> {
        let range = |word: &str| {
            let (start, end) = word.split_once('-').unwrap();
            KeyRange::new(start, Some(Key::from(end)).filter(|end| !end.is_empty()))
        };
        text.split_whitespace().map(range).collect()
    }

    #[test]
    fn a_part_is_subdivided_at_the_boundaries_of_its_regions() {
        for (split_keys, limit, expected, regions) in [
            ("", 1, "b-y", &[1][..]),
            ("c d", 1, "b-c c-d d-y", &[1, 1, 1]),
            ("c d", 2, "b-d d-y", &[2, 1]),
            ("c d", 3, "b-y", &[3]),
            ("a d c z", 1, "b-d d-y", &[1, 4]),
        ] {
            let split_keys: Vec<Key> = split_keys.split_whitespace().map(Key::from).collect();
            let whole = RangePart {
                range: ("b".."y").into(),
                regions: split_keys.len() + 1,
                split_keys,
            };
            let parts = subdivide(whole, limit).into_iter();
            let found: (Vec<_>, Vec<_>) = parts.map(|part| (part.range, part.regions)).unzip();
            assert_eq!(found, (ranges(expected), regions.to_vec()));
        }
    }

    #[test]
    fn a_part_ends_where_its_region_does() {
        for (before, end, max, taken, after) in [
            ("a-c e-g", Some("z"), 9, "a-c e-g", ""),
            ("a-c e-g", Some("g"), 9, "a-c e-g", ""),
            ("a-c e-g", Some("f"), 9, "a-c e-f", "f-g"),
            ("a-c e-g", Some("e"), 9, "a-c", "e-g"),
            ("a-c e-g", Some("d"), 9, "a-c", "e-g"),
            ("a-c e-g", Some("b"), 9, "a-b", "b-c e-g"),
            ("a-c e-", Some("f"), 9, "a-c e-f", "f-"),
            ("a-c e-", None, 9, "a-c e-", ""),
            ("a-c e-g", None, 1, "a-c", "e-g"),
            ("a-c e-g", Some("b"), 1, "a-b", "b-c e-g"),
            ("e-g", Some("c"), 9, "", "e-g"),
        ] {
            let mut rest = VecDeque::from(ranges(before));
            let end = end.map(Key::from);
            let what = format!("{before} to {end:?}");
            assert_eq!(
                take_ranges_before(&mut rest, end.as_ref(), max),
                ranges(taken),
                "{what}"
            );
            assert_eq!(rest, ranges(after), "{what}");
        }
    }
}
