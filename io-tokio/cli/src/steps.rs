//! Continues work after a timeout, in steps that fit a slow link.
//!
//! A timeout does not show whether a store hangs, or a step had too many bytes. So the next step
//! runs alone, has one row, and gets half of that time to test the store. If it fails too, the
//! command fails. Otherwise the steps grow again while they are fast.
//!
//! Abandoned requests may still take most of the link. So a step whose row can be large tests the
//! store with a tiny read first, and then gets [more time](time_after_test).

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::Either;
use tikv::Error;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;

use crate::failure::{ClientFailure, may_be_too_large};

/// A limit of this size is removed. It is more than all batches of a command have in flight.
const LIMIT_BYTES_MAX: usize = 16 << 20;
/// Each request has a timeout of its own, so steps stay short even if a call may take minutes.
const FAST_STEP_MAX: Duration = Duration::from_secs(10);
/// The number of steps that stay small after growth has led to a timeout. It is not a time, so that
/// these steps delay a fast link only briefly.
const CAPPED_STEPS: u32 = 16;
/// The locks of a write that has timed out expire within this time.
const LOCKS_TIME: Duration = Duration::from_secs(30);
/// The timeouts in a row that end a scan although its store responds. A page has one row after at
/// most six. The others leave time for the abandoned pages, which the link may still be carrying.
const PAGE_TIMEOUTS_MAX: u32 = 16;

/// A row shares the link with up to this many abandoned requests.
const LONG_TIMEOUT_FACTOR: u32 = 8;
/// A store may serve reads and no writes. This limits the time that is lost then.
const LONG_TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// The time for one row after a timeout, once its store has responded to a test.
pub(crate) fn long_timeout(timeout: Duration) -> Duration {
    let multiple = timeout.saturating_mul(LONG_TIMEOUT_FACTOR);
    multiple.min(LONG_TIMEOUT_MAX).max(timeout)
}

/// Runs the `test` of a store within `test_time`, and returns the timeout for the next row. After a
/// failed test, that is the rest of the time, in which an attempt gets the error to report.
pub(crate) async fn time_after_test(
    test_time: Duration,
    test: impl Future<Output = tikv::Result<()>>,
) -> Duration {
    let started = Instant::now();
    match tokio::time::timeout(test_time * 3 / 4, test).await {
        Ok(Ok(())) => long_timeout(2 * test_time),
        _ => test_time.saturating_sub(started.elapsed()),
    }
}

/// The size of the steps after a timeout. No I/O, no clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepLimit {
    bytes: usize,
    /// A step of twice the size still fits if a step takes less than this.
    fast: Duration,
    /// The next `capped_steps` steps have at most so many bytes. The time of a step does not show
    /// that a proxy will reset the stream of a longer one.
    cap_bytes: usize,
    capped_steps: u32,
}

impl StepLimit {
    pub(crate) fn after_timeout(waited: Duration) -> Self {
        StepLimit {
            bytes: 0,
            fast: FAST_STEP_MAX.min(waited / 4),
            cap_bytes: 0,
            capped_steps: 0,
        }
    }

    /// As [`after_timeout`](Self::after_timeout), for a step of so many bytes under `earlier`.
    pub(crate) fn after_failed_step(earlier: Option<Self>, bytes: usize, waited: Duration) -> Self {
        // If the step was far below its limit, the cause is an outage.
        let has_grown = earlier.is_some_and(|limit| bytes > limit.bytes / 2);
        StepLimit {
            cap_bytes: bytes / 4,
            capped_steps: if has_grown { CAPPED_STEPS } else { 0 },
            ..Self::after_timeout(waited)
        }
    }

    /// Returns `None` once the link is fast enough for steps of any size.
    pub(crate) fn after_step(self, bytes: usize, took: Duration) -> Option<Self> {
        let full_bytes = self.bytes.max(bytes);
        // The rest of a batch may be less than a full step, and says little about a larger one.
        let full_seconds = took.as_secs_f64() * full_bytes as f64 / bytes.max(1) as f64;
        let bytes = if full_seconds < self.fast.as_secs_f64() {
            2 * full_bytes
        } else if took > 2 * self.fast {
            bytes / 2
        } else {
            self.bytes
        };
        let bytes = if self.capped_steps > 0 {
            bytes.min(self.cap_bytes)
        } else {
            bytes
        };
        let capped_steps = self.capped_steps.saturating_sub(1);
        (bytes < LIMIT_BYTES_MAX).then_some(StepLimit {
            bytes,
            capped_steps,
            ..self
        })
    }
}

/// The number of the next items that form a step. It is at least one, if there is an item.
pub(crate) fn step_len(limit: Option<StepLimit>, sizes: impl Iterator<Item = usize>) -> usize {
    let bytes_max = limit.map_or(usize::MAX, |limit| limit.bytes);
    let mut bytes = 0;
    let fitting = sizes.enumerate().take_while(|(index, size)| {
        bytes += size;
        *index == 0 || bytes <= bytes_max
    });
    fitting.count()
}

/// The reaction to a step that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reaction {
    /// The step has met the locks of an earlier one, which will expire.
    Repeat,
    TryOneRow,
    /// The steps that are waiting fail too.
    FailAll,
    Fail,
}

/// A step `is_final` if a timeout of it can't be due to its size.
fn reaction(error: &Error, is_final: bool, may_have_locks: bool) -> Reaction {
    if may_have_locks && is_wait_for_lock(error) {
        Reaction::Repeat
    } else if may_be_too_large(error) && !is_final {
        Reaction::TryOneRow
    } else if error.is_temporary() || error.is_undetermined() {
        Reaction::FailAll
    } else {
        Reaction::Fail
    }
}

/// Runs the steps that share one direction of a link. Its clones share their state.
#[derive(Clone, Default)]
pub(crate) struct StepRunner(Rc<State>);

#[derive(Default)]
struct State {
    limit: Cell<Option<StepLimit>>,
    /// While there is a limit, steps run one at a time.
    permits: RwLock<()>,
    /// The end of the last step that has timed out, and may have left locks.
    timed_out_at: Cell<Option<Instant>>,
    /// The timeout that has ended the work. Each waiting step would otherwise add its own.
    failure: OnceCell<Error>,
}

type Permit<'a> = Either<RwLockReadGuard<'a, ()>, RwLockWriteGuard<'a, ()>>;

impl StepRunner {
    /// Passes the first items to `step`, and returns their number and its result.
    ///
    /// `step` must be safe to repeat. After a timeout, it also gets the time for its test.
    pub(crate) async fn next_step<I, T, E: ClientFailure>(
        &self,
        items: &[I],
        size: impl Fn(&I) -> usize,
        step: impl AsyncFn(&[I], Option<Duration>) -> Result<Done<T>, E>,
    ) -> Result<(usize, T), E> {
        let mut test_time = None;
        loop {
            let _permit = self.acquire().await?;
            let limit = self.0.limit.get();
            let len = match test_time {
                Some(_) => items.len().min(1),
                None => step_len(limit, items.iter().map(&size)),
            };
            let started = Instant::now();
            let failure = match step(&items[..len], test_time).await {
                Ok(Done { result, bytes }) => {
                    self.on_step(bytes, started.elapsed());
                    return Ok((len, result));
                }
                Err(failure) => failure,
            };
            let Some(error) = failure.client_error() else {
                return Err(failure);
            };
            // Under a cap, larger steps have succeeded. So the cause is a region that hangs.
            let is_capped = len > 1 && limit.is_some_and(|it| it.capped_steps > 0);
            let is_final = test_time.is_some() || is_capped;
            let timed_out_at = self.0.timed_out_at.get();
            let may_have_locks = timed_out_at.is_some_and(|at| started < at + LOCKS_TIME);
            match reaction(error, is_final, may_have_locks) {
                Reaction::Repeat => {}
                Reaction::TryOneRow => {
                    let waited = started.elapsed();
                    let bytes = items[..len].iter().map(&size).sum();
                    let limit = StepLimit::after_failed_step(limit, bytes, waited);
                    self.0.limit.set(Some(limit));
                    self.0.timed_out_at.set(Some(Instant::now()));
                    test_time = Some(waited / 2);
                }
                Reaction::FailAll => {
                    self.give_up(error.clone());
                    return Err(failure);
                }
                Reaction::Fail => return Err(failure),
            }
        }
    }

    /// Reads the next page of a scan, which the library makes smaller after each timeout.
    ///
    /// `responds` makes a tiny read of the same store, and `size` returns the bytes of a page.
    pub(crate) async fn next_page<S, T>(
        &self,
        scan: &mut S,
        read: impl AsyncFn(&mut S) -> tikv::Result<T>,
        responds: impl AsyncFn(&S) -> bool,
        size: impl Fn(&T) -> usize,
    ) -> tikv::Result<T> {
        let mut permit = self.acquire().await?;
        let mut timeouts = 0;
        loop {
            let started = Instant::now();
            let error = match read(scan).await {
                Ok(page) => {
                    self.on_step(size(&page), started.elapsed());
                    return Ok(page);
                }
                Err(error) if may_be_too_large(&error) => error,
                Err(error) => return Err(error),
            };
            let waited = started.elapsed();
            timeouts += 1;
            if timeouts == PAGE_TIMEOUTS_MAX {
                return Err(self.give_up(error));
            }
            self.0.limit.set(Some(StepLimit::after_timeout(waited)));
            drop(permit);
            permit = self.acquire().await?;
            // After more timeouts, the abandoned pages may delay even a tiny read.
            if timeouts == 1 && tokio::time::timeout(waited / 2, responds(scan)).await != Ok(true) {
                return Err(self.give_up(error));
            }
        }
    }

    /// Waits until a step may start.
    async fn acquire(&self) -> tikv::Result<Permit<'_>> {
        let shared = self.0.permits.read().await;
        let permit = if self.0.limit.get().is_none() {
            Either::Left(shared)
        } else {
            drop(shared);
            Either::Right(self.0.permits.write().await)
        };
        self.0.failure.get().cloned().map_or(Ok(permit), Err)
    }

    fn on_step(&self, bytes: usize, took: Duration) {
        self.0.limit.update(|limit| limit?.after_step(bytes, took));
    }

    fn give_up(&self, error: Error) -> Error {
        self.0.failure.get_or_init(|| error).clone()
    }
}

fn is_wait_for_lock(error: &Error) -> bool {
    match error {
        Error::DeadlineExceeded(exceeded) => exceeded.last.as_ref().is_some_and(is_wait_for_lock),
        Error::Undetermined(undetermined) => is_wait_for_lock(&undetermined.cause),
        other => matches!(other, Error::Locked(_)),
    }
}

/// A step that has succeeded.
pub(crate) struct Done<T> {
    pub(crate) result: T,
    /// The bytes that it has transferred. A read does not know them in advance.
    pub(crate) bytes: usize,
}

#[cfg(test)]
mod tests {
    use tikv::Timestamp;
    use tikv::driver::Why;
    use tikv::error::{DeadlineExceeded, Undetermined};

    use super::*;

    #[test]
    fn a_limit_doubles_after_a_fast_step_and_halves_after_a_slow_one() {
        let after_timeout = StepLimit::after_timeout(Duration::from_secs(8));
        for (limit, bytes, seconds, expected) in [
            (0, 100, 1, Some(200)),
            (0, 100, 3, Some(0)),
            (1000, 1000, 1, Some(2000)),
            (1000, 1000, 3, Some(1000)),
            (1000, 1000, 5, Some(500)),
            (1000, 10, 1, Some(1000)),
            (8 << 20, 8 << 20, 1, None),
        ] {
            let before = StepLimit {
                bytes: limit,
                ..after_timeout
            };
            let after = before.after_step(bytes, Duration::from_secs(seconds));
            let found = after.map(|it| it.bytes);
            assert_eq!(found, expected, "{limit}, {bytes}, {seconds}");
        }
    }

    #[test]
    fn only_a_limit_that_has_grown_into_a_timeout_stays_lower_for_some_steps() {
        let waited = Duration::from_secs(8);
        for (bytes, capped_steps) in [(4000, CAPPED_STEPS), (100_000, 0)] {
            let earlier = StepLimit {
                bytes,
                ..StepLimit::after_timeout(waited)
            };
            let mut limit = StepLimit::after_failed_step(Some(earlier), 4000, waited);
            for step in 0..=capped_steps {
                limit = limit.after_step(1000, Duration::from_secs(1)).unwrap();
                assert_eq!(limit.bytes, if step < capped_steps { 1000 } else { 2000 });
            }
        }
    }

    #[test]
    fn only_a_timeout_of_a_step_that_can_shrink_leads_to_one_row() {
        let exceeded = |why| Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(why, 1, None)));
        let at = Timestamp::default();
        let lost = Undetermined::new(at, at, exceeded(Why::QueuedReads));
        for (error, is_final, may_have_locks, expected) in [
            (
                Error::Undetermined(Box::new(lost)),
                false,
                false,
                Reaction::TryOneRow,
            ),
            (exceeded(Why::Response), false, false, Reaction::TryOneRow),
            (exceeded(Why::Response), false, true, Reaction::TryOneRow),
            (exceeded(Why::Response), true, true, Reaction::FailAll),
            (exceeded(Why::QueuedReads), false, false, Reaction::FailAll),
            (Error::Closed, false, true, Reaction::Fail),
        ] {
            let found = reaction(&error, is_final, may_have_locks);
            assert_eq!(found, expected, "{error}, {is_final}, {may_have_locks}");
        }
    }

    #[test]
    fn a_long_timeout_is_a_bounded_multiple_and_never_shorter() {
        for (seconds, expected) in [(5, 40), (60, 300), (600, 600)] {
            let long = long_timeout(Duration::from_secs(seconds));
            assert_eq!(long.as_secs(), expected);
        }
    }

    #[test]
    fn a_step_has_the_items_that_fit_and_at_least_one() {
        let empty = StepLimit::after_timeout(Duration::ZERO);
        for (bytes, expected) in [(None, 3), (Some(0), 1), (Some(25), 2)] {
            let limit = bytes.map(|bytes| StepLimit { bytes, ..empty });
            assert_eq!(step_len(limit, [10; 3].into_iter()), expected);
        }
    }
}
