//! Continues work after a timeout, in steps that fit a slow link.
//!
//! A timeout does not show whether a store hangs, or a step had too many bytes. So the next step
//! has one row, runs alone, and gets half of the time. If it fails too, the command fails. Otherwise
//! the steps grow again while they are fast.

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
/// A [`Ceiling`] lasts this many times as long as the step that has failed.
const CEILING_TIMEOUTS: u32 = 4;
/// The locks of a write that has timed out expire within this time.
const LOCKS_TIME: Duration = Duration::from_secs(30);
/// A page of a scan has one row after at most so many timeouts.
const PAGE_TIMEOUTS_MAX: u32 = 8;

/// The size of the steps after a timeout. No I/O, no clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepLimit {
    bytes: usize,
    /// A step of twice the size still fits if a step takes less than this.
    fast: Duration,
    ceiling: Option<Ceiling>,
}

/// Stops the growth for a while after it has led to a timeout. The time of a step does not show
/// that a proxy will reset the stream of a longer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ceiling {
    bytes: usize,
    /// The time of the steps after which it ends.
    time_left: Duration,
}

impl StepLimit {
    pub(crate) fn after_timeout(waited: Duration) -> Self {
        StepLimit {
            bytes: 0,
            fast: FAST_STEP_MAX.min(waited / 4),
            ceiling: None,
        }
    }

    /// As [`after_timeout`](Self::after_timeout), for a step of so many bytes under `earlier`.
    pub(crate) fn after_failed_step(earlier: Option<Self>, bytes: usize, waited: Duration) -> Self {
        let ceiling = earlier.map(|_| Ceiling {
            bytes: bytes / 4,
            time_left: CEILING_TIMEOUTS * waited,
        });
        StepLimit {
            ceiling,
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
        let ceiling = self.ceiling.and_then(|ceiling| {
            let time_left = ceiling.time_left.checked_sub(took)?;
            Some(Ceiling {
                time_left,
                ..ceiling
            })
        });
        let bytes = ceiling.map_or(bytes, |ceiling| bytes.min(ceiling.bytes));
        (bytes < LIMIT_BYTES_MAX).then_some(StepLimit {
            bytes,
            ceiling,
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

/// The limit of the steps that share one direction of a link. Its clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Throttle(Rc<State>);

#[derive(Default)]
struct State {
    limit: Cell<Option<StepLimit>>,
    /// While there is a limit, steps run one at a time.
    turns: RwLock<()>,
    /// The end of the last step that has timed out, and may have left locks.
    timed_out_at: Cell<Option<Instant>>,
    /// The timeout that has ended the work. Each waiting step would otherwise add its own.
    failure: OnceCell<Error>,
}

type Turn<'a> = Either<RwLockReadGuard<'a, ()>, RwLockWriteGuard<'a, ()>>;

impl Throttle {
    /// Passes the first items to `step`, and returns their number and its result.
    ///
    /// `step` must be safe to repeat. It also gets the timeout that replaces its own, if any.
    pub(crate) async fn next_step<I, T, E: ClientFailure>(
        &self,
        items: &[I],
        size: impl Fn(&I) -> usize,
        step: impl AsyncFn(&[I], Option<Duration>) -> Result<Done<T>, E>,
    ) -> Result<(usize, T), E> {
        let mut undetermined = None;
        let mut timeout = None;
        let failure = loop {
            let _turn = match self.turn().await {
                Ok(turn) => turn,
                Err(error) => break error.into(),
            };
            let limit = self.0.limit.get();
            let len = match timeout {
                Some(_) => items.len().min(1),
                None => step_len(limit, items.iter().map(&size)),
            };
            let started = Instant::now();
            let failure = match step(&items[..len], timeout).await {
                Ok(Done { result, bytes }) => {
                    self.on_step(bytes, started.elapsed());
                    return Ok((len, result));
                }
                Err(failure) => failure,
            };
            // Under a ceiling, larger steps have succeeded. So the cause is a region that hangs.
            let is_final = limit.is_some_and(|it| len == 1 || it.ceiling.is_some());
            let timed_out_at = self.0.timed_out_at.get();
            let may_have_locks = timed_out_at.is_some_and(|at| started < at + LOCKS_TIME);
            match failure.client_error() {
                Some(error) if may_have_locks && is_wait_for_lock(error) => {
                    undetermined = undetermined.or(Some(failure).filter(E::may_be_applied));
                    continue;
                }
                Some(error) if may_be_too_large(error) && !is_final && timeout.is_none() => {}
                Some(error) if error.is_temporary() || error.is_undetermined() => {
                    self.give_up(error.clone());
                    break failure;
                }
                _ => return Err(failure),
            }
            let waited = started.elapsed();
            let bytes = items[..len].iter().map(&size).sum();
            self.0
                .limit
                .set(Some(StepLimit::after_failed_step(limit, bytes, waited)));
            self.0.timed_out_at.set(Some(Instant::now()));
            timeout = Some(waited / 2);
            undetermined = undetermined.or(Some(failure).filter(E::may_be_applied));
        };
        // The exit status must report a write whose result is unknown.
        Err(undetermined.unwrap_or(failure))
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
        let mut turn = self.turn().await?;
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
            // Only the message shows that the page had one row.
            let is_smallest = timeouts == PAGE_TIMEOUTS_MAX
                || error.to_string().contains("the call needs more time");
            if is_smallest && matches!(turn, Either::Right(_)) {
                return Err(self.give_up(error));
            }
            timeouts += 1;
            self.0.limit.set(Some(StepLimit::after_timeout(waited)));
            drop(turn);
            turn = self.turn().await?;
            if tokio::time::timeout(waited / 2, responds(scan)).await != Ok(true) {
                return Err(self.give_up(error));
            }
        }
    }

    async fn turn(&self) -> tikv::Result<Turn<'_>> {
        let shared = self.0.turns.read().await;
        let turn = if self.0.limit.get().is_none() {
            Either::Left(shared)
        } else {
            drop(shared);
            Either::Right(self.0.turns.write().await)
        };
        self.0.failure.get().cloned().map_or(Ok(turn), Err)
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
    fn a_limit_that_has_grown_into_a_timeout_stays_lower_for_four_timeouts() {
        let waited = Duration::from_secs(8);
        let earlier = Some(StepLimit::after_timeout(waited));
        let mut limit = StepLimit::after_failed_step(earlier, 4000, waited);
        for second in 1..=33 {
            limit = limit.after_step(1000, Duration::from_secs(1)).unwrap();
            assert_eq!(limit.bytes, if second <= 32 { 1000 } else { 2000 });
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
