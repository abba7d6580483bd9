//! What travels with a call: the options of its client, the driver, and how long it may go on.

mod late;
mod observe;
mod pending;
mod source;
mod trace;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use prost::Message;
use tikv_proto::kvrpcpb;

use crate::backoff::Backoffer;
use crate::base::boxed::boxed;
use crate::base::config::{Priority, ProtocolConfig};
use crate::base::error::{Error, Result, TransportError, Unavailable};
use crate::base::random::Random;
use crate::base::time::{Instant, Timestamp};
use crate::base::wait_reason::{BackoffKind, Why};
use crate::driver::action::{Action, Reply, ResponseStream, Rpc, TsoRequest};
use crate::driver::io::Io;
use crate::replica::{Isolation, ReadOptions};
use crate::task::singleflight::until;
use crate::telemetry::metrics::Measure;
use crate::wire::batch_commands::mux::PRIORITY_HIGH;
use crate::wire::command::{Command, Decoding, Response};

pub(crate) use self::late::LateRequests;
pub use self::observe::Interceptor;
pub(crate) use self::observe::Observers;
pub(crate) use self::pending::{PendingCall, PendingCalls};
pub use self::source::RequestSource;
pub(crate) use self::source::{ReadTarget, label_of_read};
pub use self::trace::TraceContext;

/// The options that all calls of a client, snapshot or transaction have in common.
///
/// A new option is a field here, or one of the request context, and its setter.
#[derive(Clone, Debug)]
pub(crate) struct CallOptions {
    pub(crate) config: Arc<ProtocolConfig>,
    random: Arc<Random>,
    /// How long each call may take.
    pub(crate) timeout: Option<Duration>,
    /// When all of them must have ended.
    pub(crate) until: Option<Instant>,
    /// Set by `transact`, which waits for these calls at `until`.
    pub(crate) pending: Option<PendingCalls>,
    /// What reads want. Nothing else looks at it.
    pub(crate) reads: ReadOptions,
    /// The source of reads, which are also labelled with the replica that is asked. Other requests have it
    /// in their context.
    pub(crate) source: Option<Arc<str>>,
    priority: Priority,
    /// The resource group whose request units are used. It is in `context`, too.
    pub(crate) resource_group: Option<Arc<kvrpcpb::ResourceControlContext>>,
    /// What looks at the requests, if anything does.
    observers: Option<Arc<Observers>>,
    /// A part of each request's context, encoded.
    context: Bytes,
}

impl CallOptions {
    pub(crate) fn new(config: ProtocolConfig, seed: u64) -> Self {
        CallOptions {
            config: Arc::new(config),
            random: Arc::new(Random::new(seed)),
            timeout: None,
            until: None,
            pending: None,
            reads: ReadOptions::default(),
            source: None,
            priority: Priority::Normal,
            resource_group: None,
            observers: None,
            context: Bytes::new(),
        }
    }

    /// A clone with its own copy of `context`, so that its requests do not contend on that reference count.
    pub(crate) fn unshared(&self) -> Self {
        CallOptions {
            context: Bytes::copy_from_slice(&self.context),
            ..self.clone()
        }
    }

    /// When a call has to end that begins now.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let own = self.timeout.map(|timeout| now + timeout);
        own.into_iter().chain(self.until).min()
    }

    /// Counts a call of the application as pending until the result is dropped.
    pub(crate) fn enter(&self) -> Option<PendingCall> {
        self.pending.as_ref().map(PendingCalls::enter)
    }

    pub(crate) fn set_priority(&mut self, priority: Priority) {
        self.priority = priority;
        self.set_context(|context| context.priority = priority.to_wire().into());
    }

    pub(crate) fn set_source(&mut self, source: &RequestSource) {
        let label = source.to_string();
        self.source = Some(label.as_str().into());
        self.set_context(|context| context.request_source = label);
    }

    /// Changes the resource group; an empty name for none.
    pub(crate) fn set_resource_group(&mut self, name: String) {
        self.set_context(|context| {
            context.resource_control_context = Some(kvrpcpb::ResourceControlContext {
                resource_group_name: name,
                ..Default::default()
            });
        });
    }

    /// Changes what looks at the requests.
    pub(crate) fn set_observers(&mut self, change: impl FnOnce(&mut Observers)) {
        change(Arc::make_mut(self.observers.get_or_insert_default()));
    }

    pub(crate) fn set_isolation(&mut self, isolation: Isolation) {
        self.reads.isolation = isolation;
        self.set_context(|context| context.isolation_level = isolation.to_wire().into());
    }

    /// Changes what requests to stores say of themselves.
    pub(crate) fn set_context(&mut self, change: impl FnOnce(&mut kvrpcpb::Context)) {
        // What was encoded here can be decoded.
        let mut context = kvrpcpb::Context::decode(self.context.clone()).unwrap_or_default();
        change(&mut context);
        let group = &context.resource_control_context;
        let group = group
            .as_ref()
            .filter(|it| !it.resource_group_name.is_empty());
        self.resource_group = group.cloned().map(Arc::new);
        self.context = context.encode_to_vec().into();
    }

    pub(crate) fn context(&self) -> &Bytes {
        &self.context
    }

    pub(crate) fn random(&self) -> &Random {
        &self.random
    }
}

/// A call of a user, or a part of one that runs beside others, or a piece of background work.
pub(crate) struct Call<'a> {
    io: &'a Io<'a>,
    call_options: &'a CallOptions,
    backoff: Backoffer,
    /// Whether reads no longer go to another replica when one takes long.
    attempt_timeout_disabled: bool,
    /// Whether nobody waits for it.
    is_background: bool,
    /// Whether a request that takes locks may have left the process.
    has_sent_locks: bool,
    decoding: Decoding,
    /// When the last request ended, or the call began.
    ended_at: Instant,
    /// The store that got the last request, 0 for PD.
    last_store: u64,
    /// Takes the lock requests that time out.
    late: Option<&'a LateRequests>,
    /// Dropped when the call ends.
    kept: Option<Box<dyn Send + Sync>>,
}

impl<'a> Call<'a> {
    /// Begins a call that may pause for `budget_ms` in all (see `backoff::budget`) and has the timeout
    /// of its call options.
    pub(crate) fn new(io: &'a Io<'a>, call_options: &'a CallOptions, budget_ms: u32) -> Self {
        let backoff = Backoffer::new(budget_ms, call_options.config.backoff_weight);
        Call {
            io,
            call_options,
            backoff: backoff.with_deadline(call_options.deadline(io.began())),
            attempt_timeout_disabled: false,
            is_background: false,
            has_sent_locks: false,
            decoding: Decoding {
                details: call_options.observers.is_some() || call_options.resource_group.is_some(),
                pages: false,
            },
            ended_at: io.began(),
            last_store: 0,
            late: None,
            kept: None,
        }
    }

    /// The same call, which nobody waits for. It has no deadline, and its budget counts only backoff: an open
    /// transaction or `txn::unattended` has to limit its time.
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

    /// The same call, whose lock requests stay open in `late` when they time out.
    pub(crate) fn with_late_requests(mut self, late: &'a LateRequests) -> Self {
        self.late = Some(late);
        self
    }

    /// The next step of the same call, with a budget of its own.
    pub(crate) fn step(&self, budget_ms: u32) -> Self {
        let step = Call::new(self.io, self.call_options, budget_ms).with_deadline(self.deadline());
        Call {
            is_background: self.is_background,
            ..step
        }
    }

    /// A part of this call that runs beside others. It knows what was waited so far.
    pub(crate) fn split(&self) -> Self {
        Call {
            backoff: self.backoff.split(),
            kept: None,
            ..*self
        }
    }

    /// Takes over what a part has waited. The last part to end counts, which is the slowest.
    pub(crate) fn merge(&mut self, part: &Call<'_>) {
        self.backoff.merge(&part.backoff);
    }

    /// Keeps `guard` until this call ends or another guard replaces it. Calls from [`split`](Self::split) have their own.
    pub(crate) fn keep(&mut self, guard: impl Send + Sync + 'static) {
        self.kept = Some(Box::new(guard));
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

    /// How long a replica may take to answer a read before another one is asked; `None` for as long as
    /// the client's options say.
    pub(crate) fn attempt_timeout(&self) -> Option<Duration> {
        let own = self.call_options.reads.attempt_timeout;
        own.filter(|_| !self.attempt_timeout_disabled)
    }

    /// No replica has answered within the [`attempt_timeout`](Self::attempt_timeout): the next attempts
    /// may take as long as others.
    pub(crate) fn end_attempt_timeout(&mut self) {
        self.attempt_timeout_disabled = true;
    }

    /// When the last request of this very call ended, not of its parts. Right after it, cheaper than
    /// [`now`](Self::now).
    pub(crate) fn ended_at(&self) -> Instant {
        self.ended_at
    }

    /// The store that got the last request of this very call, not of its parts; 0 for PD.
    pub(crate) fn last_store(&self) -> u64 {
        self.last_store
    }

    /// Whether a request of this very call that takes locks may have left the process, since this was last called.
    pub(crate) fn take_sent_locks(&mut self) -> bool {
        std::mem::take(&mut self.has_sent_locks)
    }

    /// How many requests this call has sent, without those of its parts.
    pub(crate) fn attempts(&self) -> u32 {
        self.backoff.attempts()
    }

    /// When to give up one request that is sent `now` and may take `timeout`: no later than the caller
    /// does.
    ///
    /// # Errors
    ///
    /// The caller's deadline has passed.
    pub(crate) fn request_deadline(&self, now: Instant, timeout: Duration) -> Result<Instant> {
        self.backoff.check(now, None)?;
        Ok(self.backoff.request_deadline(now, timeout))
    }

    /// Whether there is time left, after `last` went wrong.
    ///
    /// # Errors
    ///
    /// The deadline has passed.
    pub(crate) fn check(&self, last: &Error) -> Result<()> {
        self.backoff.check(self.now(), Some(last))
    }

    /// The deadline passed while waiting for `waiting_for`, after `last` went wrong.
    pub(crate) fn deadline_exceeded(&self, waiting_for: Why, last: Option<Error>) -> Error {
        self.backoff.deadline_exceeded(waiting_for, last)
    }

    /// Counts an attempt that is not a request by [`send`](Self::send).
    pub(crate) fn count_attempt(&mut self) {
        self.backoff.count_attempt();
    }

    /// Sends a request once. All requests are sent here: those to regions, to stores and to PD.
    ///
    /// # Errors
    ///
    /// No response came, or none that can be read.
    #[expect(clippy::manual_async_fn, reason = "it would keep the request twice")]
    pub(crate) fn send(
        &mut self,
        mut rpc: Rpc<'_>,
    ) -> impl Future<Output = Result<Response, TransportError>> + Send {
        async move {
            rpc = self.count(rpc);
            if let Some(observers) = self.observers() {
                return boxed(self.send_observed(observers, rpc)).await;
            }
            let reply = self.perform(rpc).await;
            self.on_reply(&rpc, reply)
        }
    }

    /// Hands a request to the driver, and waits for the reply.
    fn perform<'r>(
        &'r mut self,
        rpc: Rpc<'r>,
    ) -> impl Future<Output = Option<Reply>> + Send + use<'a, 'r>
    where
        'a: 'r,
    {
        let io: &'r Io<'r> = self.io;
        let sent = &mut self.has_sent_locks;
        let sent = match (self.late, rpc.command) {
            (Some(late), Command::PessimisticLock(lock)) => {
                return Either::Left(boxed(late.send(io, rpc, lock, sent)));
            }
            (_, Command::PessimisticLock(_) | Command::Prewrite(_) | Command::Flush(_)) => {
                Some(sent)
            }
            _ => None,
        };
        Either::Right(io.perform(Action::Send(rpc)).noting_sent(sent))
    }

    /// Ends a request, and returns its response.
    fn on_reply(
        &mut self,
        rpc: &Rpc<'_>,
        reply: Option<Reply>,
    ) -> Result<Response, TransportError> {
        self.ended_at = self.now();
        if self.io.is_slow(self.ended_at) {
            let (region, store) = (rpc.region(), rpc.to.store_id());
            let cause = match &reply {
                Some(Reply::Response(Err(error))) => Some(error.clone().at(store)),
                _ => None,
            };
            self.report_slow((region, store), queued(reply.as_ref()), cause);
        }
        self.io.response(rpc, reply, self.decoding)
    }

    /// The application gets the responses of this call as they are, execution details included.
    pub(crate) fn keep_details(&mut self) {
        self.decoding.details = true;
    }

    /// Scans of this call may get [`Response::ScanPage`] and [`Response::RawScanPage`].
    pub(crate) fn keep_rows_encoded(&mut self) {
        self.decoding.pages = true;
    }

    /// Sends a request that is answered by a stream, once. The server has to accept it before its deadline.
    ///
    /// # Errors
    ///
    /// The server did not accept it.
    pub(crate) async fn open(&mut self, rpc: Rpc<'_>) -> Result<ResponseStream, TransportError> {
        let rpc = self.count(rpc);
        match self.observers() {
            None => self.io.open(rpc).await,
            Some(observers) => boxed(self.open_observed(observers, rpc)).await,
        }
    }

    /// The request with its priority, which counts as an attempt.
    fn count<'r>(&mut self, mut rpc: Rpc<'r>) -> Rpc<'r> {
        self.backoff.count_attempt();
        self.last_store = rpc.to.store_id().unwrap_or_default();
        rpc.priority = self.call_options.priority.in_queue().max(rpc.priority);
        if rpc.command.ignores_limit() {
            rpc.priority = rpc.priority.max(PRIORITY_HIGH);
        }
        rpc
    }

    /// Gets a timestamp from a member of PD, once. `via` is the member that forwards the request.
    ///
    /// # Errors
    ///
    /// PD did not grant one in time.
    pub(crate) async fn timestamp(
        &mut self,
        request: &TsoRequest,
        via: Option<&Arc<str>>,
    ) -> Result<Timestamp, TransportError> {
        self.backoff.count_attempt();
        let timer = self.timer();
        let granted = match via {
            None => self.io.timestamp(request).await,
            Some(via) => boxed(self.io.forwarded_timestamp(request, via)).await,
        };
        timer.stop(self, Measure::Timestamp);
        self.ended_at = self.now();
        if self.io.is_slow(self.ended_at) {
            self.report_slow((None, None), Duration::ZERO, None);
        }
        granted
    }

    /// Reports this call if it is slow by now, after a wait for something that is no request of its own.
    pub(crate) fn report_if_slow(&self) {
        if self.io.is_slow(self.now()) {
            self.report_slow((None, None), Duration::ZERO, None);
        }
    }

    fn report_slow(
        &self,
        place: (Option<u64>, Option<u64>),
        queued: Duration,
        cause: Option<Error>,
    ) {
        let cause = cause.as_ref().or(self.backoff.last_cause());
        let known = cause.map(Error::place).unwrap_or_default();
        let place = (place.0.or(known.0), place.1.or(known.1));
        let attempts = self.backoff.attempts();
        self.io.report_if_slow(0, attempts, place, queued, cause);
    }

    /// Waits because of `cause`, before something is tried again.
    ///
    /// # Errors
    ///
    /// The budget is used up, or the deadline has passed, or will have passed by the end of the pause.
    pub(crate) fn back_off(
        &mut self,
        kind: BackoffKind,
        cause: Error,
    ) -> BoxFuture<'_, Result<()>> {
        self.back_off_at_most(None, kind, cause)
    }

    /// As [`back_off`](Self::back_off), for no longer than `cap` if there is one.
    ///
    /// # Errors
    ///
    /// As [`back_off`](Self::back_off).
    pub(crate) fn back_off_at_most(
        &mut self,
        cap: Option<Duration>,
        kind: BackoffKind,
        cause: Error,
    ) -> BoxFuture<'_, Result<()>> {
        boxed(async move {
            let (io, now) = (self.io, self.now());
            let place = cause.place();
            let random = self.call_options.random();
            let pause = self.backoff.next(kind, cause, cap, now, random)?;
            if let Some(cause) = self.backoff.last_cause() {
                io.report_retry(kind, pause, cause);
                let (failures, attempts) = (self.backoff.failures(), self.backoff.attempts());
                io.report_if_slow(failures, attempts, place, Duration::ZERO, Some(cause));
            }
            let timer = self.timer();
            if !pause.is_zero() {
                io.sleep_until(now + pause, Why::Backoff(kind)).await;
            }
            timer.stop(self, |pause| Measure::Backoff { kind, pause });
            self.backoff.slept(kind, pause);
            match self.backoff.is_past_deadline(io.now()) {
                true => Err(self.deadline_exceeded(Why::Backoff(kind), None)),
                false => Ok(()),
            }
        })
    }

    /// Counts the time since `began` as backoff, after a shared load ran out of retries. Returns whether
    /// some of the budget is left. The next load is then awaited whole, so it may overshoot the budget.
    pub(crate) fn charge(&mut self, gave_up: &Unavailable, began: Instant) -> bool {
        let now = self.now();
        self.backoff.remember(gave_up.last.clone(), now);
        self.backoff.slept(gave_up.reason, now.since(began));
        !self.backoff.is_exhausted(gave_up.reason)
    }

    /// Waits for something that others may wait for too, but no longer than to the call's deadline.
    ///
    /// # Errors
    ///
    /// The deadline has passed, or the driver was closed.
    pub(crate) async fn wait<F: Future>(&self, waiting_for: Why, future: F) -> Result<F::Output> {
        let ended = until(self.io, self.deadline(), waiting_for, future).await;
        ended.map_err(|error| match error {
            Error::DeadlineExceeded(_) => self.deadline_exceeded(waiting_for, None),
            error => error,
        })
    }
}

/// How long a request waited in this process.
fn queued(reply: Option<&Reply>) -> Duration {
    match reply {
        Some(Reply::Response(Ok(received))) => received.queued,
        _ => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Driver;
    use crate::driver::test_driver::TestDriver;

    #[test]
    fn backing_off_is_one_sleep_that_says_why() {
        let driver = TestDriver::idle();
        let on: Arc<dyn Driver> = driver.clone();
        let io = Io::new(&on, "test");
        let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
        call_options.timeout = Some(Duration::from_millis(3));
        let cause = || Error::protocol("test");
        let mut call = Call::new(&io, &call_options, 0);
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

    #[test]
    fn the_earlier_of_two_limits_is_the_deadline() {
        let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
        let now = Instant::from_millis(10);
        assert_eq!(call_options.deadline(now), None);
        call_options.timeout = Some(Duration::from_millis(5));
        assert_eq!(call_options.deadline(now), Some(Instant::from_millis(15)));
        call_options.until = Some(Instant::from_millis(12));
        assert_eq!(call_options.deadline(now), call_options.until);
    }

    #[test]
    fn a_setting_of_the_context_keeps_the_others() {
        let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
        call_options.set_context(|context| context.not_fill_cache = true);
        call_options.set_context(|context| context.request_source = "test".into());
        let context = kvrpcpb::Context::decode(call_options.context().clone()).unwrap();
        assert!(context.not_fill_cache && context.request_source == "test");
    }
}
