//! Assigns the requests for one store to frames and connections, and matches responses to them. The
//! driver's stream tasks and the waiting tasks call it behind one short lock. (client-go:
//! `batchConn`, `batchCommandsClient` and `batchCommandsBuilder`)
//!
//! It has no sockets, tasks, clock, message types or timers, and sends a request at most once. The
//! driver watches each deadline and [cancels](Mux::cancel) the request.
//!
//! # Writers pull frames
//!
//! Whenever a connection's writer can write, it calls [`Mux::poll_frame`] and gets the queued
//! requests. So frames grow with load, no request waits for a timer, and a stalled connection does
//! not stall the others.
//!
//! # The states of a connection
//!
//! ```text
//!            poll_connect              on_connected
//!    Down ─────────────────▶ Connecting ─────────────▶ Up
//!     ▲  ▲   on_connect_failed   │                      │
//!     │  └───────────────────────┘       on_broken      │
//!     └─────────────────────────────────────────────────┘
//! ```
//!
//! While a connection opens, requests queue, each with its own deadline. They all fail if the
//! attempt fails and no other connection is up. A broken connection fails only the requests that
//! were sent on it.
//!
//! The first request opens one connection. The others open under load, as `load` decides. Light
//! traffic uses one of them at a time, as `current` decides.
//!
//! # The contract
//!
//! After **any** call, the driver does these in any order: it wakes the tasks in `done` (after
//! releasing the lock), opens the connections from [`Mux::poll_connect`], and wakes the writers
//! from [`Mux::poll_wake`]. At [`Mux::next_deadline`], it calls [`Mux::tick`].
//!
//! A writer polls for frames until it gets `None`: when its connection opens, and when it is woken.
//!
//! # Forwarding
//!
//! A host reached through a proxy store has streams of its own, which differ from direct ones by
//! a header. It gets a `Mux` of its own, too.

mod config;
mod connection;
mod current;
mod invariants;
mod load;
mod queue;
mod readings;
mod request;
mod slab;
mod stats;
mod transitions;

use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

pub use self::config::MuxConfig;
pub use self::readings::{ConnectionReading, ConnectionStatus};
pub use self::request::{Cancelled, Done, Entry, PRIORITY_HIGH, Rejected, Ticket};
pub use self::stats::{MuxStats, Pending, Silence};

use self::connection::{ConnectionState, MuxConnection, WriterState};
use self::current::CurrentConnection;
use self::load::LARGE_BYTES;
use self::queue::{SendQueue, level};
use self::request::MuxRequest;
use self::slab::Slab;
use self::transitions::Retired;
use super::frame::{Answer, RequestFrame, SplitFrame};
use crate::base::invariants::CheckInterval;
use crate::base::{Instant, TransportError};

/// The multiplexer of one store address. `T` is the driver's handle for waking the waiting task; it
/// is returned with the result, so that no lookup is needed.
#[derive(Debug)]
pub struct Mux<T> {
    address: Arc<str>,
    config: MuxConfig,
    requests: Slab<MuxRequest<T>>,
    queue: SendQueue,
    connections: Vec<MuxConnection>,
    /// The number of connections in use. Connections with a higher index stay closed.
    used_connections: usize,
    /// Whether a request or a response was large, since all connections were last closed.
    has_large_messages: bool,
    /// The slot of each request in flight, including cancelled ones, by request id.
    by_id: HashMap<u64, u32, FixedState>,
    /// Starts at 1, since 0 is the id of probes.
    next_id: u64,
    current: CurrentConnection,
    /// The error of the last attempt to connect, or of the last stream.
    last_failure: Arc<str>,
    last_used: Instant,
    /// The newest slow score of the store, kept until it is delivered with a response.
    slow_score: Option<NonZeroU8>,
    stats: MuxStats,
    closed: bool,
    checks: CheckInterval,
}

/// One generation of one connection. Events of an earlier generation are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Link {
    connection: usize,
    generation: u32,
}

impl Link {
    /// The index of the connection, from 0.
    pub const fn connection(self) -> usize {
        self.connection
    }
}

impl<T> Mux<T> {
    /// A multiplexer for `address`, with no connection open yet.
    pub fn new(address: Arc<str>, config: MuxConfig) -> Self {
        let connections = (0..config.connections.max(1))
            .map(|_| MuxConnection::new())
            .collect();
        Mux {
            address,
            config,
            requests: Slab::new(),
            queue: SendQueue::new(),
            connections,
            used_connections: 1,
            has_large_messages: false,
            by_id: HashMap::with_hasher(FixedState::default()),
            next_id: 1,
            current: CurrentConnection::new(),
            last_failure: Arc::from(""),
            last_used: Instant::ZERO,
            slow_score: None,
            stats: MuxStats::default(),
            closed: false,
            checks: CheckInterval::default(),
        }
    }

    /// Queues a request. The queue has no limit: the caller of each request waits for it.
    ///
    /// # Errors
    ///
    /// Returns the entry; see [`Rejected`].
    pub fn push(&mut self, now: Instant, entry: Entry<T>) -> Result<Ticket, Rejected<T>> {
        if self.closed {
            return Err(Rejected(entry, TransportError::Closed { sent: false }));
        }
        if self.in_use().iter().all(|c| c.is_in_backoff(now)) {
            return Err(Rejected(entry, self.connect_error()));
        }

        self.last_used = now;
        self.has_large_messages |= entry.part.len() >= LARGE_BYTES;
        let queue_level = level(entry.priority);
        let handle = self.requests.insert(MuxRequest::Queued {
            completion: entry.completion,
            part: entry.part,
            level: queue_level,
            deadline: entry.deadline,
        });
        self.queue
            .push(&mut self.requests, handle.index, queue_level);
        Ok(Ticket(handle))
    }

    /// Cancels a request. Returns `None` if it has completed.
    ///
    /// The store is not notified. If the request was sent, its id stays known until the response
    /// arrives, the connection breaks or [`MuxConfig::abandoned_ttl`] has passed.
    pub fn cancel(&mut self, now: Instant, ticket: Ticket) -> Option<Cancelled<T>> {
        let index = self.requests.resolve(ticket.0)?;
        match self.requests.take(index)? {
            MuxRequest::Queued {
                completion, level, ..
            } => {
                self.queue.unlink(&mut self.requests, index, level);
                self.requests.free(index);
                Some(Cancelled {
                    completion,
                    sent: false,
                })
            }
            MuxRequest::Sent {
                completion,
                id,
                connection: connection_index,
                is_limited,
                sent_at,
                ..
            } => {
                let abandoned = MuxRequest::Abandoned {
                    sent_at,
                    id,
                    connection: connection_index,
                    is_limited,
                    cancelled_at: now,
                };
                self.requests.replace(index, abandoned);
                let connection = &mut self.connections[connection_index];
                self.requests.unlink(&mut connection.sent, index);
                connection.unlimited -= usize::from(!is_limited);
                connection.unlimited_abandoned += usize::from(!is_limited);
                self.requests.push_back(&mut connection.abandoned, index);
                Some(Cancelled {
                    completion,
                    sent: true,
                })
            }
            // Cancelled before: put it back unchanged.
            abandoned @ MuxRequest::Abandoned { .. } => {
                self.requests.replace(index, abandoned);
                None
            }
        }
    }

    /// Whether a request still waits to be sent.
    pub fn is_queued(&self, ticket: Ticket) -> bool {
        let index = self.requests.resolve(ticket.0);
        let request = index.and_then(|index| self.requests.get(index));
        matches!(request, Some(MuxRequest::Queued { .. }))
    }

    /// Returns a connection to open, at most once per attempt. A further connection is opened under
    /// load. A closed connection is opened again only when a request is queued.
    pub fn poll_connect(&mut self, now: Instant) -> Option<Link> {
        // By the contract, this call follows each change.
        self.after_change();
        if self.needs_another_connection(now) {
            self.used_connections += 1;
        } else if self.queue.len == 0 {
            return None;
        }
        let connection = self.in_use().iter().position(|c| c.may_connect(now))?;
        let generation = self.connections[connection].begin_generation();
        Some(Link {
            connection,
            generation,
        })
    }

    /// Records that the transport has opened the connection. Do not wait for headers: a server may
    /// send them only with its first response.
    ///
    /// Returns `false` if the connection is no longer wanted.
    pub fn on_connected(&mut self, link: Link) -> bool {
        let Some(connection) = self.live_connection(link) else {
            return false;
        };
        if matches!(connection.state, ConnectionState::Connecting) {
            connection.state = ConnectionState::Up(WriterState::Awake);
        }
        true
    }

    /// Records a failed attempt to connect. If no other connection is open, all queued requests
    /// fail, too: other attempts to connect to the same address would fail in the same way, one
    /// after the other.
    pub fn on_connect_failed(
        &mut self,
        now: Instant,
        link: Link,
        message: &Arc<str>,
        done: &mut Vec<Done<T>>,
    ) {
        let Some(connection) = self.live_connection(link) else {
            return;
        };
        if !matches!(connection.state, ConnectionState::Connecting) {
            return;
        }
        connection.fail(now);
        self.last_failure = message.clone();
        let is_up = |c: &MuxConnection| matches!(c.state, ConnectionState::Up(_));
        if !self.connections.iter().any(is_up) {
            let error = self.connect_error();
            self.fail_queue(&error, done);
        }
    }

    /// The stream ended: by an error, by the server, or because of an invalid frame. Requests that
    /// were sent on it fail with `error`; queued requests stay in the queue.
    pub fn on_broken(
        &mut self,
        now: Instant,
        link: Link,
        error: &TransportError,
        done: &mut Vec<Done<T>>,
    ) {
        let Some(connection) = self.live_connection(link) else {
            return;
        };
        if matches!(connection.state, ConnectionState::Connecting) {
            return self.on_connect_failed(now, link, &error.to_string().into(), done);
        }

        if connection.has_received {
            connection.failures = 0;
            connection.state = ConnectionState::Down { retry_at: now };
        } else {
            connection.fail(now);
            // This connection has a backoff now, so the retries of its requests need another one.
            self.used_connections = self.connections.len().min(self.used_connections + 1);
        }
        self.last_failure = error.to_string().into();
        self.fail_sent(link.connection, &as_sent(error), done);
    }

    /// Returns a writer to wake, because it has requests to send. Light traffic stays on one
    /// connection for a while, unless that is late with its responses or still writing. Successive
    /// calls return further connections, but no more than the queued requests need. A connection
    /// that is silent, or busy with large messages, comes last.
    pub fn poll_wake(&mut self) -> Option<Link> {
        let has_high_priority = self.queue.highest()? >= level(PRIORITY_HIGH);
        let is_woken =
            |c: &&MuxConnection| matches!(c.state, ConnectionState::Up(WriterState::Woken));
        let woken_count = self.connections.iter().filter(is_woken).count();
        if self.queue.len <= woken_count.saturating_mul(self.config.frame_entries_max) {
            return None;
        }

        // No request was queued later than this.
        let now = self.last_used;
        let in_flight_max = self.config.in_flight_max;
        let order = self.current.order(now, self.used_connections);
        let ready = order.filter(|index| {
            let connection = &self.connections[*index];
            let is_parked = matches!(connection.state, ConnectionState::Up(WriterState::Parked));
            is_parked && (has_high_priority || connection.free_slots(in_flight_max) > 0)
        });
        let index = ready.min_by_key(|index| self.delay_risk(&self.connections[*index]))?;
        self.current.on_woken(now, index);

        let connection = &mut self.connections[index];
        connection.state = ConnectionState::Up(WriterState::Woken);
        Some(Link {
            connection: index,
            generation: connection.generation,
        })
    }

    /// Returns the next frame for the connection's writer: highest priority first, then in the
    /// order pushed. After `None`, the writer sleeps until [`Mux::poll_wake`] returns it.
    ///
    /// The requests of the frame count as sent. Those whose deadline has passed go to `done`
    /// instead. A writer that polls again at once may get the next frame too, which is cheaper than
    /// waking another.
    pub fn poll_frame(
        &mut self,
        now: Instant,
        link: Link,
        done: &mut Vec<Done<T>>,
    ) -> Option<RequestFrame> {
        let in_flight_max = self.config.in_flight_max;
        let connection = self.live_connection(link)?;
        if !matches!(connection.state, ConnectionState::Up(_)) {
            return None;
        }

        let free_slots = connection.free_slots(in_flight_max);
        let parts = self.take_parts(now, link.connection, free_slots, done);
        let connection = &mut self.connections[link.connection];
        if parts.is_empty() {
            connection.state = ConnectionState::Up(WriterState::Parked);
            return None;
        }
        connection.state = ConnectionState::Up(WriterState::Awake);
        for part in &parts {
            self.current.on_message(now, part.len());
        }

        let first_id = self.next_id;
        self.next_id += parts.len() as u64;
        self.stats.frames += 1;
        self.stats.sent += parts.len() as u64;
        Some(RequestFrame::new(first_id, parts))
    }

    /// Moves the responses of a received frame to `done`, and leaves its other fields. The store's
    /// slow score goes with the next response that has a waiter, in this frame or a later one.
    pub fn handle_frame(
        &mut self,
        now: Instant,
        link: Link,
        frame: &mut SplitFrame,
        done: &mut Vec<Done<T>>,
    ) {
        if self.live_connection(link).is_none() {
            self.stats.outdated += frame.items.len() as u64;
            frame.items.clear();
            return;
        }
        self.last_used = now;
        if let Some(feedback) = frame.health_feedback {
            self.slow_score = feedback.valid_score();
        }

        let mut last_sent_at = None;
        for item in frame.items.drain(..) {
            self.has_large_messages |= item.body.len() >= LARGE_BYTES;
            self.current.on_message(now, item.body.len());
            let Some(retired) = self.retire(link.connection, item.id) else {
                self.stats.outdated += 1;
                continue;
            };
            let connection = &mut self.connections[link.connection];
            connection.highest_response_id = connection.highest_response_id.max(item.id);
            let Retired::Awaited {
                completion,
                sent_at,
            } = retired
            else {
                self.stats.discarded += 1;
                continue;
            };
            self.stats.completed += 1;
            last_sent_at = last_sent_at.max(Some(sent_at));
            let result = match item.arm {
                0 => Err(self.empty_response_error()),
                arm => Ok(Answer {
                    arm,
                    body: item.body,
                    sent_at,
                    slow_score: self.slow_score.take(),
                }),
            };
            done.push(Done { completion, result });
        }
        if let Some(sent_at) = last_sent_at {
            self.current.on_frame(now, link.connection, sent_at);
        }
        self.connections[link.connection].on_received(now);
    }

    /// Returns the time since which a connection has had a request in flight without receiving a
    /// frame; `None` if it is not silent. Only a frame or a new generation ends a silence. It
    /// continues when a cancelled request [expires](Self::tick), and when the stream breaks.
    ///
    /// This method walks the requests, so call it at intervals of seconds.
    pub fn silence(&self, link: Link) -> Option<Silence> {
        let connection = self.connections.get(link.connection)?;
        if connection.generation != link.generation {
            return None;
        }
        let since = connection.silent_since?;
        let deadlines = self
            .requests
            .iter(&connection.sent)
            .filter_map(|request| match request {
                MuxRequest::Sent { deadline, .. } => Some(*deadline),
                _ => None,
            });
        Some(Silence {
            since,
            last_deadline: deadlines.max().unwrap_or(Instant::ZERO),
        })
    }

    /// The time at which to call [`Mux::tick`], unless something else happens first.
    pub fn next_deadline(&self) -> Option<Instant> {
        let has_queued = self.queue.len > 0;
        let deadlines = self.in_use().iter().filter_map(|c| match c.state {
            ConnectionState::Down { retry_at } if has_queued => Some(retry_at),
            _ => self.abandoned_until(c),
        });
        deadlines.min()
    }

    /// Frees the slots of requests that were cancelled long ago.
    pub fn tick(&mut self, now: Instant) {
        for index in 0..self.connections.len() {
            while let Some(id) = self.expired_abandoned(&self.connections[index], now) {
                self.retire(index, id);
                self.stats.abandoned += 1;
            }
        }
    }

    /// Fails all requests, queued or in flight. Nothing completes afterwards.
    pub fn close(&mut self, done: &mut Vec<Done<T>>) {
        self.closed = true;
        self.fail_queue(&TransportError::Closed { sent: false }, done);
        for index in 0..self.connections.len() {
            self.fail_sent(index, &TransportError::Closed { sent: true }, done);
            // No link has this generation, so later events are ignored.
            self.connections[index].begin_generation();
        }
    }

    /// The driver has closed all connections in order to open new ones. Requests that were sent
    /// fail with `error`.
    pub fn on_all_broken(&mut self, error: &TransportError, done: &mut Vec<Done<T>>) {
        for index in 0..self.connections.len() {
            self.fail_sent(index, &as_sent(error), done);
        }
        self.on_idle_closed();
    }

    /// The driver has closed the connections because the store is [idle](Self::idle_since). They
    /// open again with the next request. Tickets stay unique, so a late [`cancel`](Self::cancel)
    /// has no effect.
    pub fn on_idle_closed(&mut self) {
        self.used_connections = 1;
        self.has_large_messages = false;
        for connection in &mut self.connections {
            // No link has this generation, so later events are ignored.
            connection.begin_generation();
            connection.state = ConnectionState::Down {
                retry_at: Instant::ZERO,
            };
        }
    }

    /// The time since which the store is idle; `None` while a request is queued or in flight.
    pub fn idle_since(&self) -> Option<Instant> {
        (self.queue.len == 0 && self.by_id.is_empty()).then_some(self.last_used)
    }

    /// The number of queued requests.
    pub fn queued(&self) -> usize {
        self.queue.len
    }

    /// The values of the requests that are queued, or in flight and not cancelled.
    pub fn completions(&self) -> impl Iterator<Item = &T> {
        self.requests.values().filter_map(|request| match request {
            MuxRequest::Queued { completion, .. } | MuxRequest::Sent { completion, .. } => {
                Some(completion)
            }
            MuxRequest::Abandoned { .. } => None,
        })
    }

    /// The number of requests in flight, including cancelled ones.
    pub fn in_flight(&self) -> usize {
        self.by_id.len()
    }

    /// The counters of this multiplexer.
    pub fn stats(&self) -> &MuxStats {
        &self.stats
    }

    /// Counts the overdue responses. It walks the requests in flight, so call it about once a
    /// minute.
    pub fn pending(&self, now: Instant) -> Pending {
        let mut pending = Pending::default();
        for connection in &self.connections {
            for request in self.requests.iter(&connection.sent) {
                let MuxRequest::Sent { id, sent_at, .. } = request else {
                    continue;
                };
                let waited = now - *sent_at;
                if waited < SLOW {
                    // Sent in this order, so the others are younger.
                    break;
                }
                if pending.oldest.is_none_or(|(_, longest)| longest < waited) {
                    pending.oldest = Some((*id, waited));
                }
                let unconfirmed = usize::from(*id > connection.highest_response_id);
                pending.slow += 1;
                pending.slow_unconfirmed += unconfirmed;
                if waited >= HANGING {
                    pending.hanging += 1;
                    pending.hanging_unconfirmed += unconfirmed;
                }
            }
        }
        pending
    }

    /// The connection, unless it is down or the link belongs to an earlier generation.
    fn live_connection(&mut self, link: Link) -> Option<&mut MuxConnection> {
        let connection = self.connections.get_mut(link.connection)?;
        let is_down = matches!(connection.state, ConnectionState::Down { .. });
        (connection.generation == link.generation && !is_down).then_some(connection)
    }

    /// The time at which the connection's oldest cancelled request expires.
    fn abandoned_until(&self, connection: &MuxConnection) -> Option<Instant> {
        let oldest = connection.abandoned.front()?;
        match self.requests.get(oldest)? {
            MuxRequest::Abandoned { cancelled_at, .. } => {
                Some(*cancelled_at + self.config.abandoned_ttl)
            }
            _ => None,
        }
    }

    /// The id of the connection's oldest cancelled request, if the request has expired.
    fn expired_abandoned(&self, connection: &MuxConnection, now: Instant) -> Option<u64> {
        if now < self.abandoned_until(connection)? {
            return None;
        }
        let oldest = connection.abandoned.front()?;
        match self.requests.get(oldest)? {
            MuxRequest::Abandoned { id, .. } => Some(*id),
            _ => None,
        }
    }

    fn connect_error(&self) -> TransportError {
        TransportError::Connect {
            address: self.address.clone(),
            message: self.last_failure.clone(),
        }
    }

    fn empty_response_error(&self) -> TransportError {
        TransportError::Decode {
            address: self.address.clone(),
            message: Arc::from(
                "the response is empty; this TiKV version may not support the request",
            ),
        }
    }
}

/// Converts the error of a stream to that of a request which was sent on it.
fn as_sent(error: &TransportError) -> TransportError {
    let mut error = error.clone();
    match &mut error {
        TransportError::Broken { sent, .. }
        | TransportError::Deadline { sent, .. }
        | TransportError::Closed { sent } => *sent = true,
        // These variants imply that the request was not sent.
        TransportError::Address { address, message }
        | TransportError::Connect { address, message } => {
            return TransportError::Broken {
                address: address.clone(),
                message: message.clone(),
                sent: true,
            };
        }
        TransportError::Status { .. }
        | TransportError::Decode { .. }
        | TransportError::Refused(_) => {}
    }
    error
}

/// The waiting times from which [`Pending`] counts a request as slow, and as hanging.
const SLOW: Duration = Duration::from_secs(30);
const HANGING: Duration = Duration::from_secs(90);

#[cfg(test)]
mod tests;
