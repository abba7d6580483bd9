//! The context of one call: its options, driver, deadline and backoff budget.
//!
//! | file | holds |
//! |---|---|
//! | `mod` | [`Call`], which sends its requests |
//! | `back_off` | its backoffs |
//! | `options` | [`CallOptions`]: a new option of calls goes here |
//! | `limits` | the limits that end a call, and its waits for shared work |
//! | `shared_deadline` | the deadline of `transact` |
//! | `counted` | the count of calls by their result |
//! | `observe` | interceptors, statistics, metrics and trace events of requests |
//! | `measure` | metric events that statistics do not include |
//! | `first_response` | requests to a region that have a stream of responses |
//! | `late` | lock requests that are still in flight after their timeout |
//! | `resumed` | a request that stays open while it is sent to another store |
//! | `row_limit` | the rows of a read after a request has timed out |
//! | `source`, `trace` | the request source and the trace context |
//!
//! Tests: `cargo test --workspace --lib --test client call::`

mod back_off;
mod counted;
mod first_response;
mod late;
mod limits;
mod measure;
mod observe;
mod options;
mod resumed;
mod row_limit;
mod shared_deadline;
mod source;
mod trace;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;

use crate::backoff::Backoffer;
use crate::base::{
    Error, Instant, LastCause, ProtocolConfig, Result, Timestamp, TransportError, Why, boxed,
};
use crate::driver::io::{stream_reply, timestamp_reply};
use crate::driver::perform::{NoReroute, Perform, Reroute};
use crate::driver::{Action, Io, Reply, ResponseStream, Rpc, TsoRequest};
use crate::telemetry::metrics::Measure;
use crate::telemetry::trace::TraceCategories;
use crate::wire::batch_commands::mux::PRIORITY_HIGH;
use crate::wire::command::Decoding;
use crate::wire::{Command, Response};

pub(crate) use self::counted::{counted, counted_stream};
pub(crate) use self::first_response::StreamRest;
pub(crate) use self::late::LateRequests;
pub use self::observe::{InterceptedRequest, Interceptor};
pub(crate) use self::observe::{Observers, TxnStage};
pub(crate) use self::options::{CallOptions, SharedOptions};
pub(crate) use self::row_limit::{KeptRowLimit, RowLimit};
pub(crate) use self::shared_deadline::{Abandon, SharedDeadline, with_expiry};
pub use self::source::RequestSource;
pub(crate) use self::source::{ReadTarget, is_exempt, label_of_read};
pub use self::trace::{TraceContext, TraceFlags};

/// One API call, a concurrent part of one, or a piece of background work.
pub(crate) struct Call<'a> {
    io: &'a Io<'a>,
    call_options: &'a CallOptions,
    backoff: Backoffer,
    /// Whether the attempt timeout of reads is off, so that a slow replica is awaited.
    attempt_timeout_disabled: bool,
    /// Whether the call runs without a caller.
    is_background: bool,
    /// Whether the backoff budget applies even with a timeout.
    keeps_budget: bool,
    /// Whether a request that takes locks may have left the process.
    has_sent_locks: bool,
    /// The part of a transaction to which the statistics attribute its requests and backoffs.
    stage: Option<TxnStage>,
    decoding: Decoding,
    /// The end of the last request that had a single response, or the start of the call.
    ended_at: Instant,
    /// The arrival of the response to the last request to a store; [`Instant::FAR_FUTURE`] if it is
    /// unknown. The request ends later if the call is polled late.
    arrived_at: Instant,
    /// The store that got the last request; `None` for PD, or before the first request. Requests
    /// for timestamps do not change it.
    last_store: Option<u64>,
    /// The limit on the rows of each scan or batch get request.
    pub(crate) row_limit: RowLimit,
    /// The number of rows that the last such request was for.
    pub(crate) rows_requested: u32,
    /// Keeps the lock requests open that time out.
    late_requests: Option<&'a LateRequests>,
    /// Dropped when the call ends.
    guard: Option<Box<dyn Send + Sync>>,
}

impl<'a> Call<'a> {
    /// Begins a call with the timeout of its call options. Without a timeout, the call may back off
    /// for `budget_ms` in total (see `backoff::budget`).
    pub(crate) fn new(io: &'a Io<'a>, call_options: &'a CallOptions, budget_ms: u32) -> Self {
        call_options.mark_internal(io);
        let backoff = Backoffer::new(budget_ms, call_options.config.backoff_weight)
            .with_lock_base(call_options.config.txn.lock_backoff);
        Call {
            io,
            call_options,
            backoff: backoff.with_deadline(call_options.deadline(io.began())),
            attempt_timeout_disabled: false,
            is_background: false,
            keeps_budget: false,
            has_sent_locks: false,
            stage: None,
            decoding: Decoding {
                details: call_options.observers.is_some()
                    || call_options.resource_group.is_some()
                    || io.traces(TraceCategories::EXECUTION),
                pages: false,
            },
            ended_at: io.began(),
            arrived_at: Instant::FAR_FUTURE,
            last_store: None,
            row_limit: RowLimit::NONE,
            rows_requested: 0,
            late_requests: None,
            guard: None,
        }
    }

    /// Marks the call as background work. It has no deadline, and its budget counts only backoff:
    /// an open transaction or `txn::unattended` has to limit its time.
    pub(crate) fn in_background(mut self) -> Self {
        self.is_background = true;
        self.with_deadline(None)
    }

    pub(crate) fn is_background(&self) -> bool {
        self.is_background
    }

    pub(crate) fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.backoff = self.backoff.with_deadline(deadline);
        self
    }

    /// Records the cause of each retry in `shared`, for the callers that wait for this one.
    pub(crate) fn sharing_causes(mut self, shared: LastCause) -> Self {
        self.backoff.share_causes(shared);
        self
    }

    /// Keeps the call's lock requests open in `requests` when they time out.
    pub(crate) fn with_late_requests(mut self, requests: &'a LateRequests) -> Self {
        self.late_requests = Some(requests);
        self
    }

    /// The next step of this call, with the same deadline and a backoff budget of its own.
    pub(crate) fn step(&self, budget_ms: u32) -> Self {
        self.step_with(self.call_options, budget_ms)
    }

    /// As [`step`](Self::step), with other options.
    pub(crate) fn step_with(&self, call_options: &'a CallOptions, budget_ms: u32) -> Self {
        let step = Call::new(self.io, call_options, budget_ms).with_deadline(self.deadline());
        Call {
            is_background: self.is_background,
            keeps_budget: self.keeps_budget,
            stage: self.stage,
            ..step
        }
    }

    /// A concurrent part of this call, which starts with the backoff time used so far.
    pub(crate) fn split(&self) -> Self {
        Call {
            backoff: self.backoff.split(),
            guard: None,
            ..*self
        }
    }

    /// Takes over the backoff time of a part. The last part to end counts, which is the slowest.
    pub(crate) fn merge(&mut self, part: &Call<'_>) {
        self.backoff.merge(&part.backoff);
    }

    /// Keeps `guard` until this call ends or another guard replaces it. Calls from
    /// [`split`](Self::split) have their own.
    pub(crate) fn keep(&mut self, guard: impl Send + Sync + 'static) {
        self.guard = Some(Box::new(guard));
    }

    pub(crate) fn io(&self) -> &'a Io<'a> {
        self.io
    }

    pub(crate) fn options(&self) -> &'a CallOptions {
        self.call_options
    }

    pub(crate) fn config(&self) -> &'a ProtocolConfig {
        &self.call_options.config
    }

    pub(crate) fn now(&self) -> Instant {
        self.io.now()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.backoff.deadline()
    }

    /// The time after which a read is sent to another replica; `None` for the client's request
    /// timeout.
    pub(crate) fn attempt_timeout(&self) -> Option<Duration> {
        if self.attempt_timeout_disabled {
            return None;
        }
        self.call_options.reads.attempt_timeout
    }

    /// Disables the attempt timeout, after no replica has responded within the
    /// [`attempt_timeout`](Self::attempt_timeout). Later attempts get the normal request timeout.
    pub(crate) fn end_attempt_timeout(&mut self) {
        self.attempt_timeout_disabled = true;
    }

    /// The end of the last request of this call, excluding its parts. Right after a request, this
    /// is cheaper than [`now`](Self::now).
    pub(crate) fn ended_at(&self) -> Instant {
        self.ended_at
    }

    /// The store that got the last request of this call, excluding its parts; `None` for PD.
    pub(crate) fn last_store(&self) -> Option<u64> {
        self.last_store
    }

    /// Whether this call (excluding its parts) may have sent a request that takes locks. Resets the
    /// flag.
    pub(crate) fn take_sent_locks(&mut self) -> bool {
        std::mem::take(&mut self.has_sent_locks)
    }

    /// The number of requests that this call has sent, excluding its parts.
    pub(crate) fn attempts(&self) -> u32 {
        self.backoff.attempts()
    }

    /// The deadline of a request that is sent `now` with `timeout`, capped by the call's deadline.
    /// Fails if the caller's deadline has passed.
    pub(crate) fn request_deadline(&self, now: Instant, timeout: Duration) -> Result<Instant> {
        self.backoff.check(now, None)?;
        Ok(self.backoff.request_deadline(now, timeout))
    }

    /// Checks that there is time left after the error `last`. Fails if the deadline has passed.
    pub(crate) fn check(&self, last: &Error) -> Result<()> {
        self.backoff.check(self.now(), Some(last))
    }

    /// The error for a deadline that passed during `waiting_for`, with `last` as its cause.
    pub(crate) fn deadline_exceeded(&self, waiting_for: Why, last: Option<Error>) -> Error {
        self.backoff.deadline_exceeded(waiting_for, last)
    }

    /// Counts an attempt that is not a request by [`send`](Self::send).
    pub(crate) fn count_attempt(&mut self) {
        self.backoff.count_attempt();
    }

    /// Sends a request once, to a region, a store or PD. For a stream of responses, see
    /// [`open`](Self::open); for a timestamp, see [`timestamp`](Self::timestamp).
    ///
    /// # Errors
    ///
    /// An interceptor refused the request, there was no response, or it could not be decoded.
    pub(crate) fn send(
        &mut self,
        rpc: Rpc<'_>,
    ) -> impl Future<Output = Result<Response, TransportError>> + Send {
        self.send_or_reroute(rpc, None::<&NoReroute>)
    }

    /// As [`send`](Self::send). If the request waits for its connection or is overdue, `reroute`
    /// looks for a better route meanwhile.
    #[expect(clippy::manual_async_fn, reason = "its future would store `rpc` twice")]
    pub(crate) fn send_or_reroute(
        &mut self,
        mut rpc: Rpc<'_>,
        // Not `dyn`, which would make the future of each request larger.
        reroute: Option<&impl Reroute>,
    ) -> impl Future<Output = Result<Response, TransportError>> + Send {
        async move {
            if let Command::CoprocessorStream(_) = rpc.command {
                let in_flight = reroute.and_then(Reroute::take_in_flight);
                return boxed(self.first_response(rpc, in_flight)).await;
            }
            rpc = self.begin_attempt(rpc);
            if let Some(observers) = self.observers() {
                return boxed(self.send_observed(observers, rpc, reroute.map(|it| it as _))).await;
            }
            let reply = self.perform(rpc, reroute.map(|it| it as _)).await;
            self.on_reply(&rpc, reply)
        }
    }

    /// Passes a request to the driver, and waits for the reply.
    fn perform<'r>(
        &'r mut self,
        rpc: Rpc<'r>,
        reroute: Option<&'r dyn Reroute>,
    ) -> impl Future<Output = Option<Reply>> + Send + use<'a, 'r>
    where
        'a: 'r,
    {
        let io: &'r Io<'r> = self.io;
        let backoff = &self.backoff;
        let has_sent_locks = &mut self.has_sent_locks;
        if let Command::PessimisticLock(request) = rpc.command
            && let Some(late_requests) = self.late_requests
        {
            let sending = late_requests.send(io, rpc, request, has_sent_locks, backoff, reroute);
            return Either::Left(boxed(sending));
        }

        let sent_flag = rpc.command.takes_locks().then_some(has_sent_locks);
        let sending = io.perform(Action::Send(rpc)).rerouted_by(reroute);
        Either::Right(sending.noting_sent(sent_flag).watched(backoff))
    }

    /// Starts an action, during which the call is reported if it becomes slow.
    fn watched<'r>(&'r self, action: Action<'r>) -> Perform<'r, 'r> {
        let io: &'r Io<'r> = self.io;
        io.perform(action).watched(&self.backoff)
    }

    /// Ends a request, and returns its response.
    fn on_reply(
        &mut self,
        rpc: &Rpc<'_>,
        reply: Option<Reply>,
    ) -> Result<Response, TransportError> {
        self.ended_at = self.now();
        self.arrived_at = match &reply {
            Some(Reply::Response(Ok(received))) => received.arrived_at,
            _ => Instant::FAR_FUTURE,
        };
        if self.io.is_slow(self.ended_at) {
            self.report_slow(Some(rpc), reply.as_ref());
        }
        let response = self.io.response(rpc, reply, self.decoding);
        // A lock request waits in TiKV, and may be repeated without a backoff. So the response, and
        // not a backoff, has to mark the call as waiting for another transaction.
        if let Ok(Response::PessimisticLock(locked)) = &response {
            self.io.expect_wait(!locked.errors.is_empty());
        }
        response
    }

    /// The time that a store has taken for the last request, which was sent at `sent_at`.
    pub(crate) fn latency_since(&self, sent_at: Instant) -> Duration {
        self.arrived_at.min(self.ended_at).since(sent_at)
    }

    /// Keeps the execution details in the responses, which the application gets unchanged.
    pub(crate) fn keep_details(&mut self) {
        self.decoding.details = true;
    }

    /// Scans of this call may get [`Response::ScanPage`] and [`Response::RawScanPage`].
    pub(crate) fn keep_rows_encoded(&mut self) {
        // Interceptors get the messages of the protocol.
        let observers = self.call_options.observers.as_ref();
        self.decoding.pages = !observers.is_some_and(|observers| observers.intercepts());
    }

    /// Sends a request with a streaming response, once. The server has to accept it before its
    /// deadline. Fails if the server did not accept it.
    pub(crate) async fn open(&mut self, rpc: Rpc<'_>) -> Result<ResponseStream, TransportError> {
        let rpc = self.begin_attempt(rpc);
        match self.observers() {
            None => stream_reply(self.watched(Action::Open(rpc)).await, rpc.to),
            Some(observers) => boxed(self.open_observed(observers, rpc)).await,
        }
    }

    /// Counts the request as an attempt, and sets its priority.
    fn begin_attempt<'r>(&mut self, mut rpc: Rpc<'r>) -> Rpc<'r> {
        self.backoff.count_attempt();
        self.last_store = rpc.to.store_id();
        rpc.priority = self.call_options.priority.in_queue().max(rpc.priority);
        if rpc.command.ignores_limit() {
            rpc.priority = rpc.priority.max(PRIORITY_HIGH);
        }
        rpc
    }

    /// Gets a timestamp from a member of PD, once. `via` is the member that forwards the request.
    /// Fails if PD did not grant one in time.
    pub(crate) async fn timestamp(
        &mut self,
        request: &TsoRequest,
        via: Option<&Arc<str>>,
        reroute: Option<&dyn Reroute>,
    ) -> Result<Timestamp, TransportError> {
        self.backoff.count_attempt();
        let timer = self.timer();
        let mut reply = None;
        if let Some(via) = via {
            let forwarded = Action::ForwardedTimestamp { request, via };
            reply = boxed(self.watched(forwarded)).await;
        }
        // The request is sent directly if there is no member to forward it, or if the driver can't
        // forward. Such a driver drops the responder, so there is no reply.
        if !matches!(reply, Some(Reply::Timestamp(_))) {
            // Dropped before the await, so that the future does not store it.
            drop(reply);
            let sending = self.watched(Action::Timestamp(request));
            reply = sending.rerouted_by(reroute).await;
        }
        let granted = timestamp_reply(reply, request);
        timer.stop(self, Measure::Timestamp);
        self.ended_at = self.now();
        if self.io.is_slow(self.ended_at) {
            self.report_slow(None, None);
        }
        granted
    }

    /// Reports this call if it is slow after a wait for something other than its own request.
    pub(crate) fn report_if_slow(&self) {
        if self.io.is_slow(self.now()) {
            self.report_slow(None, None);
        }
    }

    /// Reports this call as slow, with the request that has just ended and its reply, if any.
    fn report_slow(&self, rpc: Option<&Rpc<'_>>, reply: Option<&Reply>) {
        let region = rpc.and_then(|rpc| rpc.region());
        let store = rpc.and_then(|rpc| rpc.to.store_id());
        let cause = match reply {
            Some(Reply::Response(Err(error))) => Some(error.clone().at(store)),
            _ => None,
        };
        let target = (region, store);
        let queued = queue_time(reply);
        self.io
            .report_slow_wait(&self.backoff, target, queued, cause.as_ref());
    }
}

/// The time for which a request was queued in this process.
fn queue_time(reply: Option<&Reply>) -> Duration {
    match reply {
        Some(Reply::Response(Ok(received))) => received.queued,
        _ => Duration::ZERO,
    }
}
