//! The timestamp stream of one member of PD, or of one server of the timestamp microservice.
//!
//! [`TsoBatcher`] forms the batches and assigns the timestamps; this file gives it a lock, a
//! clock and a task. The task exists while a caller waits or the stream is in use: it owns the
//! stream and watches the deadlines and the time of the next batch.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use tikv_core::driver::{
    Endpoint, Instant, Reply, Responder, SlowCallWatch, TransportError, TsoRequest,
};
use tikv_core::tso::{TsoBatcher, TsoConfig, TsoDone, TsoGrant, TsoRejected, TsoTicket};
use tokio::sync::Notify;

use super::connection::Connection;
use super::raw_codec::RawCodec;
use super::unary::UnaryChannel;
use crate::net::status;
use crate::runtime::clock::Clock;
use crate::runtime::deadlines::Deadlines;
use crate::runtime::sync::lock;
use crate::runtime::tasks::{Tasks, catch_panic};
use crate::runtime::writer::{StreamGuard, Writer};

/// The timestamp stream of one server.
#[derive(Debug)]
pub(crate) struct TsoStream {
    id: u64,
    channel: Arc<UnaryChannel>,
    /// The first request. Later requests differ from it only in their deadlines.
    template: TsoRequest,
    /// The leader of PD, if the member at the other end forwards the stream to it.
    forward_to: Option<Arc<Endpoint>>,
    clock: Clock,
    tasks: Tasks,
    idle_timeout: Duration,
    /// The time without a response after which the stream is closed.
    batch_timeout: Duration,
    state: Mutex<TsoState>,
    /// Notified when a deadline or the next batch is earlier than `wake_at`.
    earlier: Notify,
}

#[derive(Debug)]
struct TsoState {
    batcher: TsoBatcher<TimestampWaiter>,
    deadlines: Deadlines<TsoTicket>,
    /// The next wake-up of the task.
    wake_at: Instant,
    /// Whether there is a task.
    has_task: bool,
    /// Whether the task waits for a connection. No request has been sent then.
    is_connecting: bool,
    /// The stream that the task has open, or will have.
    writer: Arc<Writer>,
    last_used: Instant,
}

/// A call that waits for a timestamp.
#[derive(Debug)]
struct TimestampWaiter {
    reply: Responder,
    /// The request's slot in [`TsoState::deadlines`].
    slot: u32,
}

/// The progress of one stream, which the task needs after the stream has ended.
#[derive(Default)]
struct StreamProgress {
    /// The connection, once it is open.
    connection: Option<Connection>,
    /// Whether a response has arrived.
    has_received: bool,
}

/// The reason that the task gives up a stream that has not failed by itself.
enum TsoStop {
    /// A batch has had no response within its timeout.
    TimedOut(TransportError),
    /// No request is pending, and the idle timeout has passed.
    Idle,
}

impl TsoStream {
    pub(crate) fn new(
        id: u64,
        channel: Arc<UnaryChannel>,
        request: &TsoRequest,
        clock: Clock,
        tasks: Tasks,
        batch_timeout: Duration,
    ) -> Arc<Self> {
        let is_forwarded = *channel.address() != request.url;
        let config = TsoConfig {
            batch_timeout,
            ..TsoConfig::default()
        };
        Arc::new(TsoStream {
            id,
            state: Mutex::new(TsoState {
                batcher: TsoBatcher::paced(channel.address().clone(), config).spaced(),
                deadlines: Deadlines::new(),
                wake_at: Instant::FAR_FUTURE,
                has_task: false,
                is_connecting: false,
                writer: Arc::default(),
                last_used: Instant::ZERO,
            }),
            idle_timeout: channel.dialer().config().idle_timeout,
            channel,
            template: request.clone(),
            forward_to: is_forwarded.then(|| Endpoint::pd(request.url.clone())),
            clock,
            tasks,
            batch_timeout,
            earlier: Notify::new(),
        })
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Whether this is the stream for a request that is sent to `to`.
    pub(crate) fn serves(&self, request: &TsoRequest, to: &Arc<str>) -> bool {
        self.template.cluster_id == request.cluster_id
            && self.template.group == request.group
            && self.template.url == request.url
            && self.channel.address() == to
    }

    /// Requests a timestamp. The reply comes at the request's deadline at the latest.
    pub(crate) fn push(
        self: &Arc<Self>,
        request: &TsoRequest,
        reply: Responder,
    ) -> Option<TsoTicket> {
        let mut state = lock(&self.state);
        let slot = state.deadlines.next_slot();
        let caller_waker = if state.is_connecting {
            reply.set_connecting(true)
        } else {
            None
        };
        let waiter = TimestampWaiter { reply, slot };
        let ticket = match state.batcher.push(request.deadline, waiter) {
            Ok(ticket) => ticket,
            Err(TsoRejected(waiter, error)) => {
                drop(state);
                waiter.complete(Err(error));
                return None;
            }
        };
        state.deadlines.insert(request.deadline, ticket);
        let is_earliest = request.deadline < state.wake_at;
        state.wake_at = state.wake_at.min(request.deadline);
        let needs_task = !state.has_task;
        state.has_task = true;
        let writer = self
            .should_wake_writer(&state)
            .then(|| state.writer.clone());
        drop(state);
        if let Some(waker) = caller_waker {
            waker.wake();
        }
        if needs_task {
            self.tasks.spawn(self.clone().run());
        } else {
            if let Some(writer) = writer {
                writer.wake();
            }
            if is_earliest {
                self.earlier.notify_one();
            }
        }
        Some(ticket)
    }

    /// Whether the request that has just been queued must wake the writer.
    fn should_wake_writer(&self, state: &TsoState) -> bool {
        let Some(due_at) = state.batcher.next_batch_at() else {
            return false;
        };
        // The first request of a batch wakes the writer for all of them.
        if state.batcher.queued() == 1 {
            return true;
        }
        // A batch that was held back need not wait for its timer, which may be a millisecond late.
        let was_held_back = due_at > Instant::ZERO;
        was_held_back && due_at <= self.clock.now()
    }

    pub(crate) fn cancel(&self, ticket: TsoTicket) {
        self.cancel_if(ticket, |_| true);
    }

    /// Cancels a request if it waits for a connection, and returns whether it did.
    pub(crate) fn withdraw(&self, ticket: TsoTicket) -> bool {
        self.cancel_if(ticket, |state| state.is_connecting)
    }

    fn cancel_if(&self, ticket: TsoTicket, condition: impl FnOnce(&TsoState) -> bool) -> bool {
        let mut state = lock(&self.state);
        if !condition(&state) {
            return false;
        }
        let cancelled = state.batcher.cancel(ticket);
        if let Some(cancelled) = &cancelled {
            state.deadlines.remove(cancelled.slot);
        }
        drop(state);
        // The waiter is dropped outside of the lock, because that may wake a task.
        cancelled.is_some()
    }

    /// Reports whether the queued requests, and those that follow, wait for a connection.
    fn set_connecting(&self, is_connecting: bool) {
        let mut state = lock(&self.state);
        state.is_connecting = is_connecting;
        let mut wakers = Vec::new();
        for waiter in state.batcher.completions() {
            let waker = waiter.reply.set_connecting(is_connecting);
            wakers.extend(waker);
        }
        drop(state);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Fails all pending requests.
    pub(crate) fn close(&self) {
        self.update_batcher(|batcher, done| batcher.close(done));
    }

    pub(crate) fn add_watches(&self, watches: &mut Vec<SlowCallWatch>) {
        let state = lock(&self.state);
        watches.extend(
            state
                .batcher
                .completions()
                .filter_map(|it| it.reply.watch()),
        );
    }

    /// The number of queued requests and of batches in flight.
    pub(crate) fn pending(&self) -> usize {
        let state = lock(&self.state);
        state.batcher.queued() + state.batcher.outstanding()
    }

    /// Keeps a stream as long as it is needed.
    async fn run(self: Arc<Self>) {
        loop {
            let mut progress = StreamProgress::default();
            let guard = StreamGuard::begin();
            lock(&self.state).writer = guard.writer();
            let error = tokio::select! {
                biased;
                ended = catch_panic(self.run_stream(&guard, &mut progress)) => match ended {
                    Ok(Err(error)) => error,
                    Err(panic) => status::broken(self.channel.address(), panic),
                },
                end = self.watch_deadlines() => match end {
                    TsoStop::TimedOut(error) => error,
                    TsoStop::Idle => return,
                },
            };
            drop(guard);
            if let Some(connection) = progress.connection {
                self.replace_connection(&connection, &error);
            }
            let needs_new_stream = self.fail_requests(&error, progress.has_received);
            if !needs_new_stream {
                return;
            }
        }
    }

    /// Replaces the connection of a stream that has ended, if its error suggests that.
    fn replace_connection(&self, connection: &Connection, error: &TransportError) {
        match error {
            TransportError::Refused(_) => {}
            TransportError::Deadline { .. } => {
                self.channel.on_timeout(connection, self.batch_timeout);
            }
            // The host name may now resolve to another server. All transactions wait for this
            // stream, so this does not call `reconnect_to_pd`, whose interval grows.
            TransportError::Status { .. } => self.channel.reconnect(),
            _ => self.channel.discard(connection),
        }
    }

    /// Fails the requests of a stream that has ended. Returns whether queued requests wait for a
    /// new stream. If none does, `has_task` is cleared, so the task must end.
    fn fail_requests(&self, error: &TransportError, has_received: bool) -> bool {
        let mut done = Vec::new();
        let mut state = lock(&self.state);
        state.batcher.on_broken(error, &mut done);
        if !has_received {
            // A stream without a response counts as a failed connection; the next request tries
            // again.
            state
                .batcher
                .on_connect_failed(&status::reason(error), &mut done);
        }
        state.remove_deadlines(&done);
        let has_queued = state.batcher.queued() > 0;
        state.has_task = has_queued;
        drop(state);
        deliver(done);
        has_queued
    }

    /// Sends and receives until the stream ends. The error is the cause. The caller owns
    /// `progress`, because this future is dropped if a batch times out.
    async fn run_stream(
        self: &Arc<Self>,
        guard: &StreamGuard,
        progress: &mut StreamProgress,
    ) -> Result<Infallible, TransportError> {
        let address = self.channel.address();
        let connecting = self.channel.watch_connection(|it| self.set_connecting(it));
        let connection = &*progress.connection.insert(connecting.await?);
        let path = self.template.path();
        let dialer = self.channel.dialer();
        let metadata = dialer.metadata(connection, path, self.forward_to.as_deref())?;
        let failed = |status: tonic::Status| status::call_failed(address, &status);
        let oracle = self.clone();
        let writer = guard.writer();
        let batches = guard.outgoing(move || oracle.next_batch(&writer));
        let request = tonic::Request::from_parts(metadata, Default::default(), batches);
        let path = PathAndQuery::from_static(path);
        let codec = RawCodec::<Bytes>::new();
        // As on any stream, the headers may arrive only with the first response.
        let opened = connection.client().streaming(request, path, codec).await;
        let mut responses = opened.map_err(failed)?.into_inner();
        while let Some(bytes) = responses.message().await.map_err(failed)? {
            self.receive(bytes)?;
            progress.has_received = true;
            // The batcher limits the batches in flight, so a response may allow the next batch.
            guard.writer().wake();
        }
        Err(status::broken(
            address,
            "the server ended the stream".into(),
        ))
    }

    /// Takes and encodes the next batch, if one is due. Wakes the task if a batch that is held back
    /// is due before `wake_at`.
    fn next_batch(&self, writer: &Writer) -> Option<Bytes> {
        let now = self.clock.now();
        let mut due_at: Option<Instant> = None;
        let batch = self.update_batcher(|batcher, done| {
            // Checked under the lock: a stream that has just broken must not take the batch of its
            // successor.
            if writer.is_over() {
                return None;
            }
            let batch = batcher.poll_batch(now, done);
            due_at = batcher.next_batch_at();
            batch
        });
        if due_at.is_some_and(|at| at < lock(&self.state).wake_at) {
            self.earlier.notify_one();
        }
        let batch = batch?;
        lock(&self.state).last_used = now;
        Some(self.template.encode(batch.count))
    }

    fn receive(&self, bytes: Bytes) -> Result<(), TransportError> {
        let address = self.channel.address();
        let grant = TsoGrant::decode(bytes, address)?;
        let now = self.clock.now();
        self.update_batcher(|batcher, done| batcher.on_reply_at(now, grant, done))
            .map_err(|error| TransportError::Decode {
                address: address.clone(),
                message: error.to_string().into(),
            })
    }

    /// Fails the requests that pass their deadline, and wakes the writer when a batch is due.
    /// Returns when the stream must be closed.
    async fn watch_deadlines(&self) -> TsoStop {
        loop {
            let wake_at = match self.schedule_wake_up(self.clock.now()) {
                ControlFlow::Continue(wake_at) => wake_at,
                ControlFlow::Break(stop) => return stop,
            };
            self.clock.sleep_until(wake_at, &self.earlier).await;
            self.fail_expired();
        }
    }

    /// Sets and returns the next wake-up of the task, and wakes the writer if a batch is due.
    /// Breaks if the stream must be closed. If the stream is idle, `has_task` is cleared, so the
    /// task must end.
    fn schedule_wake_up(&self, now: Instant) -> ControlFlow<TsoStop, Instant> {
        let mut state = lock(&self.state);
        let batch_deadline = state.batcher.next_deadline();
        if batch_deadline.is_some_and(|at| at <= now) {
            let address = self.channel.address().clone();
            let error = TransportError::Deadline {
                address,
                sent: true,
            };
            return ControlFlow::Break(TsoStop::TimedOut(error));
        }
        let idle_at = state.last_used + self.idle_timeout;
        let has_requests = state.batcher.queued() + state.batcher.outstanding() > 0;
        if !has_requests && idle_at <= now {
            state.has_task = false;
            // The task may be waiting for its connection, and will not see the end of that wait.
            state.is_connecting = false;
            return ControlFlow::Break(TsoStop::Idle);
        }

        // Sending a batch does not notify this task of the batch's timeout. So while requests are
        // queued, the task wakes at least once in each `batch_timeout`. A batch that is sent after
        // this point can't time out before that wake-up.
        let check_at = match batch_deadline {
            Some(at) => at,
            None if has_requests => now + self.batch_timeout.min(self.idle_timeout),
            None => idle_at,
        };
        let due_at = state.batcher.next_batch_at().unwrap_or(Instant::FAR_FUTURE);
        let is_batch_due = due_at <= now;
        let mut wake_at = state.deadlines.first().min(check_at);
        if !is_batch_due {
            wake_at = wake_at.min(due_at);
        }
        state.wake_at = wake_at;
        let writer = is_batch_due.then(|| state.writer.clone());
        drop(state);

        if let Some(writer) = writer {
            writer.wake();
        }
        ControlFlow::Continue(wake_at)
    }

    /// Fails the requests that have passed their deadline.
    fn fail_expired(&self) {
        let now = self.clock.now();
        let mut expired = Vec::new();
        {
            let mut state = lock(&self.state);
            for ticket in state.deadlines.scan_expired(now) {
                let queued_before = state.batcher.queued();
                if let Some(waiter) = state.batcher.cancel(ticket) {
                    // If the queue has not shrunk, the request was in a batch in flight.
                    let sent = state.batcher.queued() == queued_before;
                    state.deadlines.remove(waiter.slot);
                    expired.push((waiter, sent));
                }
            }
        }
        for (waiter, sent) in expired {
            let dialer = self.channel.dialer();
            let address = self.channel.address();
            waiter.complete(Err(dialer.timeout_error(address, sent)));
        }
    }

    /// Changes the batcher under the lock, and then completes the requests that have ended.
    fn update_batcher<R>(
        &self,
        change: impl FnOnce(&mut TsoBatcher<TimestampWaiter>, &mut Vec<TsoDone<TimestampWaiter>>) -> R,
    ) -> R {
        let mut done = Vec::new();
        let result = {
            let mut state = lock(&self.state);
            let result = change(&mut state.batcher, &mut done);
            state.remove_deadlines(&done);
            result
        };
        deliver(done);
        result
    }
}

impl TsoState {
    fn remove_deadlines(&mut self, done: &[TsoDone<TimestampWaiter>]) {
        for request in done {
            self.deadlines.remove(request.completion.slot);
        }
    }
}

impl TimestampWaiter {
    fn complete(self, result: Result<tikv_core::Timestamp, TransportError>) {
        self.reply.complete(Reply::Timestamp(result));
    }
}

fn deliver(done: Vec<TsoDone<TimestampWaiter>>) {
    for request in done {
        request.completion.complete(request.result);
    }
}
