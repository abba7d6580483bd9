//! Connections to one store, and the requests on them.
//!
//! [`Mux`] assigns requests to connections; this file gives it a lock, a clock and tasks. Callers
//! push and cancel, the tasks of the connections (see [`stream`]) take frames and deliver
//! responses, and one task watches deadlines and idleness.

mod measure;
mod probe;
mod stream;

use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tikv_core::batch_commands::frame::{Answer, RequestFrame, SplitFrame};
use tikv_core::batch_commands::mux::{
    ConnectionStatus, Done, Entry, Link, Mux, MuxConfig, Rejected, Silence, Ticket,
};
use tikv_core::driver::{
    Endpoint, Instant, Payload, Received, Reply, Responder, SlowCallWatch, TransportError,
};
use tokio::sync::Notify;

use self::measure::IS_MEASURED;
use crate::grpc::connect::{Dialer, RECONNECT_INTERVAL};
use crate::net::status;
use crate::runtime::clock::Clock;
use crate::runtime::deadlines::Deadlines;
use crate::runtime::sync::lock;
use crate::runtime::tasks::Tasks;
use crate::runtime::writer::Writer;
#[cfg(feature = "metrics")]
use crate::telemetry::metrics::{PoolMeter, Series};
use crate::telemetry::pool_event::{Outcome, PoolEvent};
use crate::telemetry::stats::IoStats;

/// The time for which a cancelled request counts as in flight if no limit depends on it. A store
/// that hangs leaves an entry for each request of this period.
const ABANDONED_TTL_WITHOUT_LIMIT: Duration = Duration::from_secs(20);

/// Connections to one store that share a queue. The connections open with the first request, and
/// close after `idle_timeout` without a request. The pool itself stays.
#[derive(Debug)]
pub(crate) struct Pool {
    id: u64,
    address: Arc<str>,
    /// The store to which the store at `address` forwards all requests.
    forward_to: Option<Arc<Endpoint>>,
    dialer: Arc<Dialer>,
    clock: Clock,
    idle_timeout: Duration,
    tasks: Tasks,
    state: Mutex<PoolState>,
    /// Notified when a deadline is earlier than `wake_at`.
    earlier: Notify,
    #[cfg(feature = "metrics")]
    meter: PoolMeter,
}

#[derive(Debug)]
struct PoolState {
    mux: Mux<ResponseWaiter>,
    deadlines: Deadlines<Ticket>,
    /// One per connection.
    writers: Box<[Arc<Writer>]>,
    /// The next wake-up of the maintenance task.
    wake_at: Instant,
    /// The tasks of the open connections, which stop together. `None` while there are none.
    connections: Option<Tasks>,
    /// The earliest time at which [`Pool::reconnect`] replaces the connections again.
    reconnect_from: Instant,
    /// The unsent requests of the last expiry, sorted. Their replies are delivered outside of the
    /// lock, so a caller with the same deadline may try to withdraw them before that.
    expired_unsent: Vec<u64>,
    closed: bool,
}

/// A request to be sent.
#[derive(Debug)]
pub(crate) struct Submission {
    /// The encoded item of a frame.
    pub(crate) part: Bytes,
    pub(crate) priority: u32,
    pub(crate) deadline: Instant,
    pub(crate) reply: Responder,
}

/// A call that waits for a response.
#[derive(Debug)]
pub(crate) struct ResponseWaiter {
    reply: Responder,
    queued_at: Instant,
    /// The request's slot in [`PoolState::deadlines`].
    slot: u32,
}

/// The work to do once the lock is released.
#[derive(Default)]
struct FollowUps {
    /// Whether to start the maintenance task.
    start_maintenance: bool,
    links_to_connect: SmallVec<[Link; 4]>,
    writers_to_wake: SmallVec<[Arc<Writer>; 4]>,
    /// Whether to wake the maintenance task for an earlier deadline.
    wake_maintenance: bool,
    /// The calls whose requests have begun to wait for a connection.
    callers_to_wake: Vec<Waker>,
}

/// A frame that a writer has taken, and its metric event, to be recorded once the lock is released.
struct TakenFrame {
    frame: RequestFrame,
    taken_at: Instant,
    event: PoolEvent<'static>,
}

/// Requests that have ended, to be completed once the lock is released.
pub(crate) type Ended = Vec<Done<ResponseWaiter>>;

impl Pool {
    /// A pool with no connection yet. The id names it in tickets.
    pub(crate) fn new(
        id: u64,
        to: &Endpoint,
        forward_to: Option<Arc<Endpoint>>,
        dialer: Arc<Dialer>,
        clock: Clock,
        tasks: Tasks,
        #[cfg(feature = "metrics")] series: Arc<Series>,
    ) -> Arc<Self> {
        let config = dialer.config();
        let address = to.address().clone();
        let connection_count = match forward_to {
            // Forwarding is rare, and has a pool for each pair of stores.
            Some(_) => 1,
            None => config.connections,
        };
        let mux_config = MuxConfig {
            connections: connection_count,
            frame_entries_max: config.max_batch_size,
            in_flight_max: config.max_in_flight.unwrap_or(usize::MAX),
            abandoned_ttl: match config.max_in_flight {
                Some(_) => MuxConfig::default().abandoned_ttl,
                None => ABANDONED_TTL_WITHOUT_LIMIT,
            },
            ..MuxConfig::default()
        };

        Arc::new(Pool {
            id,
            #[cfg(feature = "metrics")]
            meter: PoolMeter::new(series, to, forward_to.as_deref(), connection_count),
            state: Mutex::new(PoolState {
                writers: (0..connection_count).map(|_| Arc::default()).collect(),
                mux: Mux::new(address.clone(), mux_config),
                deadlines: Deadlines::new(),
                wake_at: Instant::FAR_FUTURE,
                connections: None,
                reconnect_from: Instant::ZERO,
                expired_unsent: Vec::new(),
                closed: false,
            }),
            address,
            forward_to,
            idle_timeout: config.idle_timeout,
            dialer,
            clock,
            tasks,
            earlier: Notify::new(),
        })
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Queues a request, which ends at its deadline at the latest. An idle pool starts to connect.
    /// If the request is rejected, its responder gets the error at once and there is no ticket.
    pub(crate) fn push(self: &Arc<Self>, submission: Submission) -> Option<Ticket> {
        let now = self.clock.now();
        let mut state = lock(&self.state);
        let is_idle = !state.closed && state.connections.is_none();
        if is_idle {
            state.connections = Some(self.tasks.child());
        }
        let mut caller_waker = None;
        if !state.is_connected() {
            caller_waker = submission.reply.set_connecting(true);
        }
        let pushed = state.enqueue(now, submission);
        let mut follow_ups = state.take_follow_ups(now);
        follow_ups.start_maintenance = is_idle;
        if let Some(waker) = caller_waker {
            follow_ups.callers_to_wake.push(waker);
        }
        let is_head = state.mux.queued() == 1;
        drop(state);

        if is_head {
            self.note(now, PoolEvent::HeadArrived);
        }
        self.run_follow_ups(follow_ups);
        match pushed {
            Ok(ticket) => Some(ticket),
            Err(Rejected(entry, error)) => {
                if matches!(error, TransportError::Connect { .. }) {
                    self.note(now, PoolEvent::NoConnection);
                }
                self.note_ended(now, &entry.completion, None, Outcome::Failed(&error));
                entry.completion.complete(Err(error), now);
                None
            }
        }
    }

    pub(crate) fn cancel(self: &Arc<Self>, ticket: Ticket) {
        self.cancel_if(ticket, |_| true);
    }

    /// Cancels a request if it has not been sent, and returns whether it did.
    pub(crate) fn withdraw(self: &Arc<Self>, ticket: Ticket) -> bool {
        let has_expired = || {
            let expired = &lock(&self.state).expired_unsent;
            expired.binary_search(&ticket.into()).is_ok()
        };
        self.cancel_if(ticket, |mux| mux.is_queued(ticket)) || has_expired()
    }

    fn cancel_if(
        self: &Arc<Self>,
        ticket: Ticket,
        condition: impl FnOnce(&Mux<ResponseWaiter>) -> bool,
    ) -> bool {
        let now = self.clock.now();
        let mut state = lock(&self.state);
        if !condition(&state.mux) {
            return false;
        }
        let sent_at = state.mux.sent_at(ticket);
        let cancelled = state.mux.cancel(now, ticket);
        if let Some(cancelled) = &cancelled {
            state.deadlines.remove(cancelled.completion.slot);
        }
        let follow_ups = state.take_follow_ups(now);
        drop(state);

        if let Some(cancelled) = &cancelled {
            self.note_ended(now, &cancelled.completion, sent_at, Outcome::Cancelled);
        }
        self.run_follow_ups(follow_ups);
        // The waiter is dropped outside of the lock, because that may wake a task.
        cancelled.is_some()
    }

    /// Takes the next frame for the writer of a connection.
    pub(crate) fn poll_frame(self: &Arc<Self>, link: Link) -> Option<RequestFrame> {
        let taken = self.update_mux(&mut Vec::new(), |mux, now, ended| {
            let pending = mux.queued();
            let sent_before = mux.stats().sent;
            let frame = mux.poll_frame(now, link, ended)?;
            let event = PoolEvent::FrameSent {
                conn: link.connection(),
                requests: mux.stats().sent - sent_before,
                pending,
            };
            Some(TakenFrame {
                frame,
                taken_at: now,
                event,
            })
        })?;
        self.note(taken.taken_at, taken.event);
        Some(taken.frame)
    }

    /// Delivers the responses of a frame. `ended` is a reusable buffer.
    pub(crate) fn receive(self: &Arc<Self>, link: Link, frame: &mut SplitFrame, ended: &mut Ended) {
        let conn = link.connection();
        // The send times of the cancelled requests whose responses are in the frame.
        let mut cancelled_sent_at = Vec::new();
        let event = self.update_mux(ended, |mux, at, ended| {
            let mut before = *mux.stats();
            let tikv_send_time_ns = frame.tikv_send_time_ns;
            if IS_MEASURED {
                cancelled_sent_at.extend(mux.cancelled_in(frame));
                // The response to a probe has the id 0, so the multiplexer counts it as outdated.
                // The metric is `after - before`: raising the baseline keeps probes out of it.
                let probes = frame.items.iter().filter(|item| item.id == 0);
                before.outdated += probes.count() as u64;
            }
            mux.handle_frame(at, link, frame, ended);
            PoolEvent::FrameReceived {
                conn,
                at,
                tikv_send_time_ns,
                before,
                after: *mux.stats(),
            }
        });

        let now = self.metrics_now();
        self.note(now, event);
        for sent_at in cancelled_sent_at {
            self.note(now, PoolEvent::LateResponse { conn, sent_at });
        }
    }

    /// Records that a connection has opened, so that queued requests no longer count as connecting.
    /// `writer` is woken when there is a frame to send. Returns `false` if the connection is no
    /// longer wanted.
    pub(crate) fn on_connected(&self, link: Link, writer: Arc<Writer>) -> bool {
        let mut state = lock(&self.state);
        let was_connected = state.is_connected();
        let is_wanted = state.mux.on_connected(link);
        if is_wanted {
            state.writers[link.connection()] = writer;
        }
        if is_wanted && !was_connected {
            // Clearing the flag returns no waker.
            for waiter in state.mux.completions() {
                waiter.reply.set_connecting(false);
            }
        }
        is_wanted
    }

    /// The time since which a connection has been silent with a request in flight.
    fn silence(&self, link: Link) -> Option<Silence> {
        lock(&self.state).mux.silence(link)
    }

    /// Replaces all connections, unless that has just been done: many requests detect a wrong
    /// store at the same time.
    pub(crate) fn reconnect(self: &Arc<Self>) {
        let now = self.clock.now();
        let mut ended = Vec::new();
        let old_connections = {
            let mut state = lock(&self.state);
            if state.connections.is_none() || now < state.reconnect_from {
                return;
            }
            state.reconnect_from = now + RECONNECT_INTERVAL;
            let reason = "closed, because another store has answered at this address";
            let error = status::broken(&self.address, reason.into());
            state.mux.on_all_broken(&error, &mut ended);
            state.connections.replace(self.tasks.child())
        };

        if let Some(old_connections) = old_connections {
            old_connections.stop();
        }
        self.dialer.path(&self.address).skip_address();
        // The empty change completes the failed requests, and reconnects for the queued ones.
        self.update_mux(&mut ended, |_, _, _| ());
        self.note(self.metrics_now(), PoolEvent::Recycled(now));
    }

    pub(crate) fn on_connect_failed(self: &Arc<Self>, link: Link, message: &Arc<str>) {
        self.update_mux(&mut Vec::new(), |mux, now, ended| {
            mux.on_connect_failed(now, link, message, ended);
        });
    }

    pub(crate) fn on_broken(self: &Arc<Self>, link: Link, error: &TransportError) {
        self.update_mux(&mut Vec::new(), |mux, now, ended| {
            mux.on_broken(now, link, error, ended)
        });
    }

    /// Fails all pending and all later requests.
    pub(crate) fn close(&self) {
        let mut ended = Vec::new();
        let connections = {
            let mut state = lock(&self.state);
            state.closed = true;
            state.mux.close(&mut ended);
            state.connections.take()
        };
        if let Some(connections) = connections {
            connections.stop();
        }
        self.note_done(self.metrics_now(), &ended);
        #[cfg(feature = "metrics")]
        self.record_connections(&Default::default());
        complete_all(&mut ended, self.clock.now());
    }

    /// Watches deadlines until the pool has been idle for `idle_timeout`. Then it closes the
    /// connections.
    async fn run_maintenance(self: Arc<Self>) {
        loop {
            let now = self.clock.now();
            let wake_at = {
                let mut state = lock(&self.state);
                let idle_at = state
                    .mux
                    .idle_since()
                    .map(|since| since + self.idle_timeout);
                if idle_at.is_some_and(|at| at <= now) {
                    if let Some(connections) = state.connections.take() {
                        connections.stop();
                    }
                    if !state.closed {
                        state.mux.on_idle_closed();
                    }
                    drop(state);
                    self.note(self.metrics_now(), PoolEvent::Recycled(now));
                    return;
                }
                // While requests are in flight one check per `idle_timeout` is enough.
                let check_at = idle_at.unwrap_or(now + self.idle_timeout);
                state.wake_at = state.next_deadline().min(check_at);
                state.wake_at
            };
            self.clock.sleep_until(wake_at, &self.earlier).await;
            self.fail_expired();
        }
    }

    /// Fails the requests that have passed their deadline.
    fn fail_expired(self: &Arc<Self>) {
        let now = self.clock.now();
        let mut expired = Vec::new();
        let follow_ups = {
            let mut state = lock(&self.state);
            state.mux.tick(now);
            state.expired_unsent = Vec::new();
            for ticket in state.deadlines.scan_expired(now) {
                let sent_at = state.mux.sent_at(ticket);
                if let Some(cancelled) = state.mux.cancel(now, ticket) {
                    state.deadlines.remove(cancelled.completion.slot);
                    if !cancelled.sent {
                        state.expired_unsent.push(ticket.into());
                    }
                    expired.push((cancelled, sent_at));
                }
            }
            state.expired_unsent.sort_unstable();
            state.take_follow_ups(now)
        };
        self.run_follow_ups(follow_ups);
        for (cancelled, sent_at) in expired {
            let error = self.dialer.timeout_error(&self.address, cancelled.sent);
            self.note_ended(now, &cancelled.completion, sent_at, Outcome::Failed(&error));
            cancelled.completion.complete(Err(error), now);
        }
    }

    /// Adds the pool's counters to `stats`. The store counts while its connections are open or
    /// opening.
    pub(crate) fn add_stats(&self, stats: &mut IoStats) {
        let state = lock(&self.state);
        stats.queued += state.mux.queued();
        stats.in_flight += state.mux.in_flight();
        stats.frames += state.mux.stats().frames;
        stats.requests += state.mux.stats().sent;
        stats.answers += state.mux.stats().completed;
        stats.stores += usize::from(state.connections.is_some());
    }

    pub(crate) fn add_watches(&self, watches: &mut Vec<SlowCallWatch>) {
        let state = lock(&self.state);
        watches.extend(state.mux.completions().filter_map(|it| it.reply.watch()));
    }

    /// Changes the multiplexer under the lock. Then runs the follow-up work, and completes and
    /// removes all requests in `ended`.
    fn update_mux<R>(
        self: &Arc<Self>,
        ended: &mut Ended,
        change: impl FnOnce(&mut Mux<ResponseWaiter>, Instant, &mut Ended) -> R,
    ) -> R {
        let now = self.clock.now();
        let mut state = lock(&self.state);
        let result = change(&mut state.mux, now, ended);
        for done in ended.iter() {
            state.deadlines.remove(done.completion.slot);
        }
        let follow_ups = state.take_follow_ups(now);
        drop(state);

        self.run_follow_ups(follow_ups);
        self.note_done(now, ended);
        complete_all(ended, now);
        result
    }

    fn run_follow_ups(self: &Arc<Self>, follow_ups: FollowUps) {
        for writer in follow_ups.writers_to_wake {
            writer.wake();
        }
        if follow_ups.start_maintenance {
            self.tasks.spawn(self.clone().run_maintenance());
        }
        for waker in follow_ups.callers_to_wake {
            waker.wake();
        }
        if !follow_ups.links_to_connect.is_empty() {
            let connections = lock(&self.state).connections.clone();
            for link in follow_ups.links_to_connect {
                if let Some(connections) = &connections {
                    connections.spawn(stream::run(self.clone(), link));
                }
            }
        }
        if follow_ups.wake_maintenance {
            self.earlier.notify_one();
        }
    }
}

impl PoolState {
    /// Queues a request, and records its deadline.
    fn enqueue(
        &mut self,
        now: Instant,
        submission: Submission,
    ) -> Result<Ticket, Rejected<ResponseWaiter>> {
        let deadline = submission.deadline;
        let entry = Entry {
            part: submission.part,
            priority: submission.priority,
            deadline,
            completion: ResponseWaiter {
                reply: submission.reply,
                queued_at: now,
                slot: self.deadlines.next_slot(),
            },
        };
        let ticket = self.mux.push(now, entry)?;
        self.deadlines.insert(deadline, ticket);
        Ok(ticket)
    }

    /// Takes the pending work from the multiplexer. Also brings `wake_at` forward to the next
    /// deadline, and marks queued requests as connecting if they wait for a new connection.
    fn take_follow_ups(&mut self, now: Instant) -> FollowUps {
        let mut follow_ups = FollowUps::default();
        while let Some(link) = self.mux.poll_connect(now) {
            follow_ups.links_to_connect.push(link);
        }
        // These requests were queued behind a connection that has broken since.
        if !follow_ups.links_to_connect.is_empty() && !self.is_connected() {
            for waiter in self.mux.completions() {
                let waker = waiter.reply.set_connecting(true);
                follow_ups.callers_to_wake.extend(waker);
            }
        }
        while let Some(link) = self.mux.poll_wake() {
            let writer = &self.writers[link.connection()];
            follow_ups.writers_to_wake.push(writer.clone());
        }
        let next = self.next_deadline();
        if next < self.wake_at {
            self.wake_at = next;
            follow_ups.wake_maintenance = true;
        }
        follow_ups
    }

    fn is_connected(&self) -> bool {
        let mut connections = self.mux.connections();
        connections.any(|connection| connection.status == ConnectionStatus::Ready)
    }

    fn next_deadline(&self) -> Instant {
        self.mux
            .next_deadline()
            .unwrap_or(Instant::FAR_FUTURE)
            .min(self.deadlines.first())
    }
}

impl ResponseWaiter {
    fn complete(self, result: Result<Answer, TransportError>, now: Instant) {
        let queued_at = self.queued_at;
        self.reply.complete(Reply::Response(result.map(|response| {
            let queued = response.sent_at - queued_at;
            Received::new(Payload::Encoded(response), queued).with_arrival(now)
        })));
    }
}

fn complete_all(ended: &mut Ended, now: Instant) {
    for done in ended.drain(..) {
        done.completion.complete(done.result, now);
    }
}
