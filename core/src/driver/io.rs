//! Connects async functions to the driver: each awaits an [`Action`] and nothing else.
//!
//! An [`Io`] belongs to one call. It passes an action and a `Responder` to the driver, whose reply
//! wakes the waiting task. (client-go: none; its functions block)

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use super::action::{Action, Endpoint, Payload, Reply, ResponseStream, Rpc};
use super::contract::{Driver, LossCause, Span};
use super::task_progress::TaskProgress;
use super::tso_request::TsoRequest;
use crate::backoff::Backoffer;
use crate::base::error::limit;
use crate::base::{
    BackoffKind, Error, Instant, Mutex, OnDrop, Timestamp, TransportError, Why, boxed_with,
};
use crate::health::Signal;
use crate::telemetry::event::{Event, SLOW_CALL, SLOW_CALL_FAILURES};
use crate::telemetry::metrics::{CallResult, EndedCall, Measure, ResultCell};
use crate::telemetry::trace::{TraceCategories, TraceEvent};
use crate::wire::Response;
use crate::wire::command::Decoding;

/// The access to the driver for one call or one background task.
///
/// ```
/// # use std::sync::Arc;
/// # use tikv_core::driver::{Driver, Instant, Io, Why};
/// async fn wait_until(driver: &Arc<dyn Driver>, until: Instant) {
///     let io = Io::new(driver, "wait");
///     io.sleep_until(until, Why::CallerDeadline).await;
/// }
/// ```
///
/// # Dropping a future
///
/// Cancels the action that it waits for. A request that was sent may still be executed.
pub struct Io<'d> {
    driver: DriverRef<'d>,
    pub(crate) label: &'static str,
    began: Instant,
    /// Set once the call has been reported as slow, or if it must never be reported.
    pub(super) reported_slow: AtomicBool,
    /// Whether this `Io` belongs to a whole call of the application, whose time is measured.
    is_call: AtomicBool,
    result: ResultCell,
    is_internal: AtomicBool,
    /// See [`expect_wait`](Self::expect_wait).
    pub(super) expects_wait: AtomicBool,
    /// Whether metrics count the call as the shared or reverse form of its label.
    is_variant: AtomicBool,
    /// Whether the call fetches a page of a scan, which the application may stop polling.
    is_scan: AtomicBool,
    span: Option<SpanRef>,
    /// The trace events that were wanted when the call began.
    traced: TraceCategories,
}

/// The kind of work that an [`Io`] begins with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IoScope {
    /// A whole call of the application, which has a span and a duration metric.
    Call,
    /// A part of a call, or a background task.
    Unmeasured,
}

enum SpanRef {
    /// The span ends with this call.
    Owned(Arc<dyn Span>),
    /// A task that a call has spawned reports to its span, but does not keep it open.
    Spawned(Weak<dyn Span>),
}

enum DriverRef<'d> {
    /// The caller keeps the driver alive.
    Borrowed(&'d Arc<dyn Driver>),
    /// The call keeps the driver alive.
    Owned(Arc<dyn Driver>),
    /// A background task does not keep the driver alive, and ends with the last client.
    Task(Arc<TaskDriver>),
}

/// The driver of one background task.
pub(super) struct TaskDriver {
    weak: Weak<dyn Driver>,
    /// The cached result of [`Driver::measures`], because each upgrade of `weak` writes to a
    /// counter that all threads share.
    measures: bool,
    pub(super) progress: TaskProgress,
    /// The number and total time of the task's backoffs, if metrics are collected.
    backoffs: Mutex<(u64, Duration)>,
}

impl<'d> Io<'d> {
    /// Begins a call of the application. The label names it in logs and metrics.
    pub fn new(driver: &'d Arc<dyn Driver>, label: &'static str) -> Self {
        Io::begin(
            DriverRef::Borrowed(driver),
            label,
            driver.now(),
            IoScope::Call,
        )
    }

    /// Begins a call that keeps its driver alive.
    pub fn owned(driver: Arc<dyn Driver>, label: &'static str) -> Io<'static> {
        let began = driver.now();
        Io::begin(DriverRef::Owned(driver), label, began, IoScope::Call)
    }

    /// Begins a part of a call, which has no duration metric of its own.
    pub(crate) fn unmeasured(driver: &'d Arc<dyn Driver>, label: &'static str) -> Self {
        Io::begin(
            DriverRef::Borrowed(driver),
            label,
            driver.now(),
            IoScope::Unmeasured,
        )
    }

    fn begin(driver: DriverRef<'d>, label: &'static str, began: Instant, scope: IoScope) -> Self {
        let is_call = scope == IoScope::Call;
        let mut io = Io {
            driver,
            label,
            began,
            reported_slow: AtomicBool::new(false),
            is_call: AtomicBool::new(is_call),
            result: ResultCell::default(),
            is_internal: AtomicBool::new(false),
            expects_wait: AtomicBool::new(false),
            is_variant: AtomicBool::new(false),
            is_scan: AtomicBool::new(false),
            span: None,
            traced: TraceCategories::NONE,
        };
        io.traced = io.with_driver(|driver| driver.traces()).unwrap_or_default();
        if is_call {
            let span = io.with_driver(|driver| driver.span(label));
            io.span = span.flatten().map(SpanRef::Owned);
        }
        io
    }

    /// Begins a part of this call that borrows nothing, so that a task can poll it.
    pub(crate) fn begin_part(&self) -> Io<'static> {
        let copy = |flag: &AtomicBool| AtomicBool::new(flag.load(Ordering::Relaxed));
        let span = self.span();
        Io {
            driver: match &self.driver {
                DriverRef::Borrowed(driver) => DriverRef::Owned(Arc::clone(driver)),
                DriverRef::Owned(driver) => DriverRef::Owned(driver.clone()),
                DriverRef::Task(task) => DriverRef::Task(task.clone()),
            },
            label: self.label,
            began: self.began,
            reported_slow: copy(&self.reported_slow),
            is_call: AtomicBool::new(false),
            result: ResultCell::default(),
            is_internal: copy(&self.is_internal),
            expects_wait: copy(&self.expects_wait),
            is_variant: copy(&self.is_variant),
            is_scan: copy(&self.is_scan),
            span: span.map(|span| SpanRef::Spawned(Arc::downgrade(&span))),
            traced: self.traced,
        }
    }

    /// Takes over the marks of a [part](Self::begin_part) that has ended, or is dropped.
    pub(crate) fn end_part(&self, part: &Io<'_>) {
        let expects_wait = part.expects_wait.load(Ordering::Relaxed);
        self.expects_wait.store(expects_wait, Ordering::Relaxed);
        if part.reported_slow.load(Ordering::Relaxed) {
            self.never_report_slow();
        }
    }

    /// The span of the call, if it is traced and has not ended.
    pub(crate) fn span(&self) -> Option<Arc<dyn Span>> {
        match self.span.as_ref()? {
            SpanRef::Owned(span) => Some(span.clone()),
            SpanRef::Spawned(span) => span.upgrade(),
        }
    }

    /// As [`span`](Self::span), but `None` in a task that only assists the call, such as a check of
    /// its route: the application has not asked for those requests.
    pub(crate) fn span_of_own_requests(&self) -> Option<Arc<dyn Span>> {
        let span = self.span()?;
        let is_own =
            self.task().is_none() || matches!(self.label, "commit" | "lock_keys" | "flush");
        is_own.then_some(span)
    }

    pub(super) fn with_driver<T>(&self, act: impl FnOnce(&Arc<dyn Driver>) -> T) -> Option<T> {
        match &self.driver {
            DriverRef::Borrowed(driver) => Some(act(driver)),
            DriverRef::Owned(driver) => Some(act(driver)),
            DriverRef::Task(task) => task.weak.upgrade().map(|driver| act(&driver)),
        }
    }

    /// The progress of this background task, even if recording has not started. `None` for a call
    /// of the application.
    pub(crate) fn task_progress(&self) -> Option<&TaskProgress> {
        self.task().map(|task| &task.progress)
    }

    pub(super) fn task(&self) -> Option<&Arc<TaskDriver>> {
        match &self.driver {
            DriverRef::Task(task) => Some(task),
            _ => None,
        }
    }

    /// The progress of this background task, if it is recorded.
    pub(crate) fn progress(&self) -> Option<&TaskProgress> {
        self.task_progress()
            .filter(|progress| progress.is_started())
    }

    /// Records that a batch is complete, if progress is recorded.
    pub(crate) fn advance(&self) {
        self.advance_at(self.now());
    }

    /// As [`advance`](Self::advance), for a caller that has just read the clock.
    pub(crate) fn advance_at(&self, now: Instant) {
        if let Some(progress) = self.progress() {
            progress.advance(now);
        }
    }

    /// The start time of the call.
    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    /// Returns the current time. After the driver is dropped, every deadline has passed.
    pub fn now(&self) -> Instant {
        self.with_driver(|driver| driver.now())
            .unwrap_or(Instant::FAR_FUTURE)
    }

    /// Sends one request and waits for the response.
    ///
    /// # Errors
    ///
    /// No response arrived, or it can't be decoded.
    pub async fn send(&self, rpc: Rpc<'_>) -> Result<Response, TransportError> {
        let reply = self.perform(Action::Send(rpc)).await;
        self.response(&rpc, reply, Decoding::FULL)
    }

    /// Decodes the response in the driver's reply. If a response has arrived, also marks the
    /// contacted server as reached, and passes any slow score to the store's health state.
    pub(crate) fn response(
        &self,
        rpc: &Rpc<'_>,
        reply: Option<Reply>,
        decoding: Decoding,
    ) -> Result<Response, TransportError> {
        let address = rpc.to.address();
        let Some(Reply::Response(received)) = reply else {
            return Err(no_reply(address));
        };
        let received = received?;
        rpc.via.unwrap_or(rpc.to).on_reached();
        match received.payload {
            Payload::Decoded(response) => Ok(*response),
            Payload::Encoded(encoded) => {
                if let Some(score) = encoded.slow_score {
                    rpc.to.health().on(Signal::Score(score.get()), self.now());
                }
                encoded.decode_with(rpc.command, address, decoding)
            }
        }
    }

    /// Sends one request with a streamed response.
    ///
    /// # Errors
    ///
    /// The server did not accept the request.
    pub async fn open(&self, rpc: Rpc<'_>) -> Result<ResponseStream, TransportError> {
        stream_reply(self.perform(Action::Open(rpc)).await, rpc.to)
    }

    /// Gets one timestamp from PD.
    ///
    /// # Errors
    ///
    /// PD did not grant a timestamp in time.
    pub async fn timestamp(&self, request: &TsoRequest) -> Result<Timestamp, TransportError> {
        timestamp_reply(self.perform(Action::Timestamp(request)).await, request)
    }

    /// Waits until a point in time.
    pub async fn sleep_until(&self, until: Instant, why: Why) {
        self.perform(Action::Sleep { until, why }).await;
    }

    /// Runs work in the background. It continues after this call has ended, until it is done or the
    /// last client of the driver is dropped.
    pub fn spawn<F, Fut>(&self, label: &'static str, work: F)
    where
        F: FnOnce(Io<'static>) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let span = self
            .span()
            .map(|span| SpanRef::Spawned(Arc::downgrade(&span)));
        let traced = self.traced;
        let work = move |mut io: Io<'static>| {
            io.span = span;
            io.traced = io.traced | traced;
            work(io)
        };
        self.with_driver(|driver| spawn(driver, label, work));
    }

    /// See [`Driver::spaces_timestamps`].
    pub(crate) fn spaces_timestamps(&self) -> bool {
        self.with_driver(|driver| driver.spaces_timestamps()) == Some(true)
    }

    /// See [`Driver::reconnect`].
    pub(crate) fn reconnect(&self, store: &Endpoint) {
        self.with_driver(|driver| driver.reconnect(store));
    }

    /// Reports a log event.
    pub fn report(&self, event: &Event) {
        self.with_driver(|driver| match self.span() {
            Some(span) => span.in_scope(&|| driver.report(event)),
            None => driver.report(event),
        });
    }

    /// Whether trace events of one of these categories are wanted.
    pub(crate) fn traces(&self, categories: TraceCategories) -> bool {
        self.traced.intersects(categories)
    }

    /// Reports a trace event, which is built only if its category is wanted.
    pub(crate) fn trace(&self, category: TraceCategories, event: impl FnOnce() -> TraceEvent) {
        if self.traces(category) {
            self.report(&Event::Trace(event()));
        }
    }

    /// Passes a metric event to the driver. In a background task, a backoff is also added to
    /// [`task_backoffs`](Self::task_backoffs).
    pub(crate) fn measure(&self, measure: &Measure<'_>) {
        if let (Measure::Backoff { pause, .. }, DriverRef::Task(task)) = (measure, &self.driver) {
            let mut backoffs = task.backoffs.lock();
            let (count, time) = &mut *backoffs;
            *count += 1;
            *time += *pause;
        }
        self.with_driver(|driver| driver.measure(measure));
    }

    /// As [`measure`](Self::measure), for an event of any subject.
    pub(crate) fn note<'m>(&self, measure: impl Into<Measure<'m>>) {
        self.measure(&measure.into());
    }

    /// Returns a guard that, when dropped, records the event that `to_measure` builds from the time
    /// for which the guard was held. Returns `None` if the driver collects no metrics.
    pub(crate) fn note_on_drop<F: Fn(Duration) -> Measure<'static>>(
        &self,
        to_measure: F,
    ) -> Option<impl Sized + use<'_, 'd, F>> {
        let began = self.measures().then(|| self.now())?;
        Some(OnDrop(move || {
            self.measure(&to_measure(self.now().since(began)))
        }))
    }

    /// The number and total time of the backoffs of this background task.
    pub(crate) fn task_backoffs(&self) -> (u64, Duration) {
        match &self.driver {
            DriverRef::Task(task) => *task.backoffs.lock(),
            _ => (0, Duration::ZERO),
        }
    }

    /// Counts the call as internal work of the application.
    pub(crate) fn mark_internal(&self) {
        self.is_internal.store(true, Ordering::Relaxed);
    }

    /// Counts the call as a shared lock or a reverse scan if `is_variant`.
    pub(crate) fn set_variant(&self, is_variant: bool) {
        self.is_variant.store(is_variant, Ordering::Relaxed);
    }

    /// The label, or that of its [variant](Self::set_variant).
    fn variant_label(&self) -> &'static str {
        match (self.label, self.is_variant.load(Ordering::Relaxed)) {
            ("lock_keys", true) => "shared_lock_keys",
            ("raw_scan", true) => "raw_reverse_scan",
            (label, _) => label,
        }
    }

    /// Marks the call as a scan, whose reads do not count against `requests.max_queued_bytes`.
    pub(crate) fn mark_scan(&self) {
        self.is_scan.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_scan(&self) -> bool {
        self.is_scan.load(Ordering::Relaxed)
    }

    /// Leaves the call out of the metrics, as a step of another one.
    pub(crate) fn mark_step(&self) {
        self.is_call.store(false, Ordering::Relaxed);
    }

    /// Whether the driver collects metrics.
    pub(crate) fn measures(&self) -> bool {
        match self.task() {
            Some(task) => task.measures,
            None => self.with_driver(|driver| driver.measures()) == Some(true),
        }
    }

    /// Records the result of the call for metrics, unless a result is already recorded. A call
    /// without a result counts as dropped. Also passes the result to the call's span, and counts a
    /// refusal by a load limit.
    pub(crate) fn end<T>(&self, result: &Result<T, Error>) {
        let error = result.as_ref().err();
        self.end_as(error.map_or(CallResult::Ok, CallResult::of));
        if let Some(SpanRef::Owned(span)) = &self.span {
            span.on_call_result(self.result.get(), error);
        }
        let Some(error) = error else {
            return;
        };
        if let Some(limit) = limit::name(error)
            && self.is_call.load(Ordering::Relaxed)
        {
            let call = self.label;
            self.note(Measure::Overload { call, limit });
        }
    }

    /// See [`Span::on_attempt_lost`].
    pub(crate) fn on_attempt_lost(&self, version: Option<Timestamp>, cause: LossCause<'_>) {
        if let Some(SpanRef::Owned(span)) = &self.span {
            span.on_attempt_lost(version, cause);
        }
    }

    /// As [`end`](Self::end), but only records a result for the metrics.
    pub(crate) fn end_as(&self, result: CallResult) {
        if self.result.get() == CallResult::Dropped {
            self.result.set(result);
        }
    }

    /// Reports a retry after a backoff of length `pause`. If the task's progress is recorded,
    /// `cause` becomes its last failure.
    pub(crate) fn report_retry(&self, kind: BackoffKind, pause: Duration, cause: &Error) {
        if let Some(progress) = self.progress() {
            progress.on_failure(cause);
        }
        self.report(&Event::Retry {
            call: self.label,
            kind,
            pause,
            cause: cause.clone(),
        });
    }

    /// Reports and counts the error if locks could not be rolled back.
    pub(crate) fn report_cleanup(&self, start_ts: Timestamp, result: Result<(), impl Into<Error>>) {
        self.report_locks_left(start_ts, false, result.map_err(Into::into));
    }

    /// Reports and counts the error if locks were left behind. The locks were to be committed if
    /// `is_committed`, and rolled back otherwise.
    pub(crate) fn report_locks_left(
        &self,
        start_ts: Timestamp,
        is_committed: bool,
        result: Result<(), Error>,
    ) {
        if let Err(cause) = result {
            self.note(super::TxnMeasure::CleanupFailed { is_committed });
            self.report(&Event::LocksLeft { start_ts, cause });
        }
    }

    /// Marks background work that a caller waits for. Only such work is reported as slow.
    pub(crate) fn awaited(self) -> Self {
        self.reported_slow.store(false, Ordering::Relaxed);
        self
    }

    /// Keeps this work from being reported as slow.
    pub(crate) fn never_report_slow(&self) {
        self.reported_slow.store(true, Ordering::Relaxed);
    }

    /// Whether this call is slow and has not been reported yet.
    pub(crate) fn is_slow(&self, now: Instant) -> bool {
        now.since(self.began) >= SLOW_CALL && !self.reported_slow.load(Ordering::Relaxed)
    }

    /// Reports a slow call once, with the region and store that it waits for, and its last error.
    pub(crate) fn report_if_slow(
        &self,
        failures: u32,
        attempts: u32,
        (region, store): (Option<u64>, Option<u64>),
        queued: Duration,
        cause: Option<&Error>,
    ) {
        let elapsed = self.now().since(self.began);
        let is_slow = elapsed >= SLOW_CALL || failures >= SLOW_CALL_FAILURES;
        if !is_slow {
            return;
        }
        let was_reported = self.reported_slow.swap(true, Ordering::Relaxed);
        if was_reported {
            return;
        }
        self.report(&Event::SlowCall {
            call: self.label,
            region,
            store,
            elapsed,
            attempts,
            queued,
            cause: cause.cloned(),
        });
    }

    /// Reports a slow call once. `cause` defaults to the last error of `retries`. If the region or
    /// the store is not given, it is taken from the cause.
    pub(crate) fn report_slow_wait(
        &self,
        retries: &Backoffer,
        (region, store): (Option<u64>, Option<u64>),
        queued: Duration,
        cause: Option<&Error>,
    ) {
        let cause = cause.or(retries.last_cause());
        let (failed_region, failed_store) = cause.map(Error::region_and_store).unwrap_or_default();
        let target = (region.or(failed_region), store.or(failed_store));
        self.report_if_slow(0, retries.attempts(), target, queued, cause);
    }
}

impl Drop for Io<'_> {
    /// Records the duration and the result of a call of the application.
    fn drop(&mut self) {
        if !*self.is_call.get_mut() {
            return;
        }
        self.with_driver(|driver| {
            if driver.measures() {
                let label = self.label;
                let time = driver.now().since(self.began);
                driver.measure(&Measure::Call { call: label, time });
                let call = self.variant_label();
                let expects_wait = self.expects_wait.load(Ordering::Relaxed);
                let result = match self.result.get() {
                    CallResult::Dropped => CallResult::of_dropped(call, time, expects_wait),
                    result => result,
                };
                driver.measure(&Measure::CallEnded(&EndedCall {
                    call,
                    time,
                    result,
                    is_internal: self.is_internal.load(Ordering::Relaxed),
                }));
            }
        });
    }
}

impl fmt::Debug for Io<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Io({})", self.label)
    }
}

/// Runs work in the background of a driver.
pub(crate) fn spawn<F, Fut>(driver: &Arc<dyn Driver>, label: &'static str, work: F)
where
    F: FnOnce(Io<'static>) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    let task = Arc::new(TaskDriver {
        weak: Arc::downgrade(driver),
        measures: driver.measures(),
        progress: TaskProgress::default(),
        backoffs: Mutex::default(),
    });
    let io = Io::begin(
        DriverRef::Task(task.clone()),
        label,
        driver.now(),
        IoScope::Unmeasured,
    );
    // Periodic work runs as long as its client, which does not make it slow.
    io.never_report_slow();
    driver.spawn(boxed_with(move || async move {
        let mut work = pin!(work(io));
        poll_fn(|cx| match task.weak.upgrade() {
            // Keeps the driver alive during the poll.
            Some(_driver) => work.as_mut().poll(cx),
            // Every action of the task would fail.
            None => Poll::Ready(()),
        })
        .await;
    }));
}

/// The timestamp in the driver's reply.
pub(crate) fn timestamp_reply(
    reply: Option<Reply>,
    request: &TsoRequest,
) -> Result<Timestamp, TransportError> {
    match reply {
        Some(Reply::Timestamp(result)) => result,
        // The request was withdrawn.
        Some(Reply::Response(Err(error))) => Err(error),
        _ => Err(no_reply(&request.url)),
    }
}

/// The stream in the driver's reply.
pub(crate) fn stream_reply(
    reply: Option<Reply>,
    to: &Endpoint,
) -> Result<ResponseStream, TransportError> {
    match reply {
        Some(Reply::Stream(responses)) => responses,
        _ => Err(no_reply(to.address())),
    }
}

fn no_reply(address: &Arc<str>) -> TransportError {
    TransportError::Broken {
        address: address.clone(),
        message: "the driver dropped the request".into(),
        sent: true,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    use crate::driver::{Responder, Task, Ticket};

    /// A driver that only records its actions and tasks.
    #[derive(Default)]
    struct Queue {
        started: Mutex<Vec<Responder>>,
        cancelled: Mutex<Vec<Ticket>>,
        tasks: Mutex<Vec<Task>>,
    }

    impl Driver for Queue {
        fn start(&self, _: Action<'_>, reply: Responder) -> Ticket {
            let mut started = self.started.lock();
            started.push(reply);
            Ticket(started.len() as u64, 0)
        }

        fn cancel(&self, ticket: Ticket) {
            self.cancelled.lock().push(ticket);
        }

        fn spawn(&self, task: Task) {
            self.tasks.lock().push(task);
        }

        fn now(&self) -> Instant {
            Instant::from_millis(1)
        }

        fn seed(&self) -> u64 {
            0
        }
    }

    fn queue() -> (Arc<Queue>, Arc<dyn Driver>) {
        let queue = Arc::new(Queue::default());
        (queue.clone(), queue)
    }

    fn request() -> TsoRequest {
        TsoRequest {
            url: "pd".into(),
            cluster_id: 1,
            group: None,
            deadline: Instant::FAR_FUTURE,
        }
    }

    #[test]
    fn a_reply_ends_the_wait_and_a_dropped_responder_too() {
        let (queue, driver) = queue();
        let io = Io::new(&driver, "test");
        let request = request();
        let mut completed = pin!(io.timestamp(&request));
        let mut dropped = pin!(io.timestamp(&request));
        let mut of_another_kind = pin!(io.timestamp(&request));
        assert!(completed.as_mut().now_or_never().is_none());
        assert!(dropped.as_mut().now_or_never().is_none());
        assert!(of_another_kind.as_mut().now_or_never().is_none());
        let replies = [
            Some(Reply::Timestamp(Ok(7.into()))),
            None,
            Some(Reply::Woke),
        ];
        for (responder, reply) in queue.started.lock().drain(..).zip(replies) {
            assert_eq!(responder.label(), "test");
            match reply {
                Some(reply) => responder.complete(reply),
                None => drop(responder),
            }
        }
        assert_eq!(completed.now_or_never(), Some(Ok(7.into())));
        for failed in [dropped, of_another_kind] {
            let error = failed.now_or_never().unwrap().unwrap_err();
            assert!(error.may_have_been_sent(), "{error}");
        }
        assert!(queue.cancelled.lock().is_empty());
    }

    #[test]
    fn dropping_a_future_cancels_its_action_only_if_it_has_started() {
        let (queue, driver) = queue();
        let io = Io::new(&driver, "test");
        drop(io.sleep_until(Instant::ZERO, Why::Heartbeat));
        assert!(queue.started.lock().is_empty(), "never polled");
        let sleep = io.sleep_until(Instant::ZERO, Why::Heartbeat);
        assert!(sleep.now_or_never().is_none());
        assert_eq!(*queue.cancelled.lock(), [Ticket(1, 0)]);
        // The reply comes too late.
        let late = queue.started.lock().pop().unwrap();
        late.complete(Reply::Woke);
    }

    #[test]
    fn background_work_ends_with_its_driver() {
        let (queue, driver) = queue();
        let io = Io::new(&driver, "parent");
        io.spawn("child", move |io| async move {
            io.sleep_until(Instant::ZERO, Why::Heartbeat).await;
        });
        let mut task = queue.tasks.lock().pop().unwrap();
        assert!(task.as_mut().now_or_never().is_none());
        assert_eq!(queue.started.lock()[0].label(), "child");
        queue.started.lock().clear();
        drop(io);
        drop(driver);
        drop(queue);
        assert_eq!(task.now_or_never(), Some(()));
    }
}
