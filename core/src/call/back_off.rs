//! The backoffs of a call: checks its limits, sleeps, and wakes early after a recovery.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};

use super::Call;
use crate::backoff::{Awaited, awaited_services, is_requested_wait};
use crate::base::{BackoffKind, Error, Instant, Result, TransportError, Why, boxed, earliest};
use crate::driver::Action;
use crate::telemetry::metrics::{Measure, is_lock_wait};

impl Call<'_> {
    /// Whether a failure is retried after a backoff. Background work has no caller who could retry.
    pub(crate) fn may_back_off(&self) -> bool {
        self.call_options.retries || self.is_background
    }

    /// Backs off before a retry because of `cause`. Fails if the budget is used up, or the deadline
    /// has passed, or will have passed by the end of the backoff.
    pub(crate) fn back_off(
        &mut self,
        kind: BackoffKind,
        cause: Error,
    ) -> BoxFuture<'_, Result<()>> {
        self.back_off_at_most(None, kind, cause)
    }

    /// As [`back_off`](Self::back_off), for no longer than `cap` if there is one. Fails as
    /// [`back_off`](Self::back_off).
    pub(crate) fn back_off_at_most(
        &mut self,
        cap: Option<Duration>,
        kind: BackoffKind,
        cause: Error,
    ) -> BoxFuture<'_, Result<()>> {
        boxed(async move {
            let io = self.io;
            let now = self.now();
            let time_left = self.retry_time_left(kind, &cause, now);
            if time_left == Some(Duration::ZERO) {
                return Err(self.backoff.give_up(kind, cause, now));
            }

            let cap = earliest(cap, time_left);
            io.expect_wait(is_lock_wait(kind));
            // `next` consumes the cause, so these are read from it first.
            let (region, store) = cause.region_and_store();
            let awaited = awaited_services(kind, &cause);
            let random = self.call_options.random();
            self.backoff.has_budget = self.uses_default_limits(kind);
            let delay = self.backoff.next(kind, cause, cap, now, random)?;
            self.report_backoff(kind, delay, region, store);

            let timer = self.timer();
            let woke_at = self.sleep(kind, awaited, now, delay).await;
            timer.stop(self, |pause| Measure::Backoff { kind, pause });
            self.backoff.slept(kind, woke_at.since(now));
            let planned_end = now + delay;
            if woke_at < planned_end {
                self.backoff.on_ended_early(kind, planned_end);
            }
            if self.backoff.is_past_deadline(io.now()) {
                return Err(self.deadline_exceeded(Why::Backoff(kind), None));
            }
            Ok(())
        })
    }

    /// Records the cause of a retry that may need no backoff, so that a timeout can report it.
    pub(crate) fn record_cause(&mut self, cause: Error) {
        let now = self.now();
        self.backoff.record_cause(cause, now);
    }

    /// Reports a backoff to the log, and its cause to the calls that wait for this one.
    fn report_backoff(
        &self,
        kind: BackoffKind,
        delay: Duration,
        region: Option<u64>,
        store: Option<u64>,
    ) {
        let Some(cause) = self.backoff.last_cause() else {
            return;
        };
        let io = self.io;
        io.report_retry(kind, delay, cause);
        if let Some(shared) = &self.call_options.backoff_cause
            && !self.is_background
        {
            shared.set(cause.clone());
        }
        let failures = self.backoff.failures();
        let attempts = self.backoff.attempts();
        let target = (region, store);
        io.report_if_slow(failures, attempts, target, Duration::ZERO, Some(cause));
    }

    /// Sleeps for `delay`, or until the call may retry after a recovery of an `awaited` service.
    /// Returns the end of the sleep.
    async fn sleep(
        &mut self,
        kind: BackoffKind,
        awaited: Awaited,
        now: Instant,
        delay: Duration,
    ) -> Instant {
        let mut until = now + delay;
        let why = Why::Backoff(kind);
        if !awaited.is_empty() && !delay.is_zero() {
            // After an early retry has failed, only a newer recovery ends the next backoff early.
            // `scheduled_end` is read first, because `schedule` moves it to this backoff.
            let attempted_at = self.backoff.scheduled_end().max(self.io.began());
            let earliest_end = self.backoff.schedule(now, delay);
            let recoveries = self.call_options.recoveries();
            let waiting = recoveries.wait_for(awaited, attempted_at, now, until);
            let timer = self.watched(Action::Sleep { until, why });
            match select(pin!(waiting.retry_at()), timer).await {
                Either::Left((retry_at, _)) => until = retry_at.max(earliest_end).min(until),
                Either::Right(_) => return until,
            }
        }
        if until > now {
            self.watched(Action::Sleep { until, why }).await;
        }
        until
    }

    /// The time for which the options still allow retries after `cause`; `None` for no limit.
    fn retry_time_left(
        &mut self,
        kind: BackoffKind,
        cause: &Error,
        now: Instant,
    ) -> Option<Duration> {
        if self.is_background || is_requested_wait(kind) {
            return None;
        }
        if !self.call_options.retries {
            return Some(Duration::ZERO);
        }
        let mut limit = self.call_options.retry_timeout?;
        if let Error::Transport(failure) = cause
            && let TransportError::Deadline { .. } = failure.error
        {
            // The failure began when the request was sent. An attempt with a shorter timeout of its
            // own was not sent before the call began.
            let call_age = now.since(self.io.began());
            let waited = self.config().requests.timeout.min(call_age);
            limit = limit.saturating_sub(waited);
        }
        let until = self.backoff.retries_until(is_lock_wait(kind), now + limit);
        Some(until.since(now))
    }

    /// Notes that a request was served, so a later failure has the whole retry timeout again. The
    /// retry timeout for locks is not reset, since each attempt that meets a lock is served.
    pub(crate) fn on_served(&mut self) {
        self.backoff.on_served();
    }

    /// Moves the end of a retry timeout that has begun.
    pub(crate) fn extend_retry_timeout(&mut self, by: Duration) {
        self.backoff.extend_retry_timeout(by);
    }

    /// The time that the call has spent in backoffs of this kind.
    pub(crate) fn backed_off(&self, kind: BackoffKind) -> Duration {
        self.backoff.waited_for(kind)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ProtocolConfig;
    use crate::call::CallOptions;
    use crate::driver::test_driver::TestDriver;
    use crate::driver::{Driver, Io};

    #[test]
    fn a_backoff_sleeps_once_with_its_reason_and_stops_at_the_deadline() {
        let driver = TestDriver::idle();
        let on: Arc<dyn Driver> = driver.clone();
        let io = Io::new(&on, "test");
        let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
        call_options.timeout = Some(Duration::from_millis(3));
        let cause = || Error::protocol("test");
        let mut call = Call::new(&io, &call_options, crate::backoff::budget::UNLIMITED);
        let none = Some(Duration::ZERO);
        let late = driver.block_on(async {
            call.back_off_at_most(none, BackoffKind::TxnLock, cause())
                .await?;
            call.back_off(BackoffKind::RegionMiss, cause()).await?;
            call.back_off(BackoffKind::RegionMiss, cause()).await
        });
        assert!(matches!(late, Err(Error::DeadlineExceeded(_))), "{late:?}");
        let why = Why::Backoff(BackoffKind::RegionMiss);
        assert_eq!(driver.sleeps(), [(2, why), (3, why)]);
    }
}
