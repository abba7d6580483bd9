//! TSO streams between clients and PD members, with the batching of real ones. Requests that come
//! while a batch is in flight share the next one. A broken stream fails all requests on it.
//!
//! [`TsoBatcher`] forms the batches and rejects decreasing timestamps. This module is its driver:
//! it sends the batches and delivers the responses. Without `batch_commands`, each batch holds one
//! request. With that option, the seed decides whether batches are paced, as in the tokio driver,
//! or a fixed number of them is in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use tikv_core::Timestamp;
use tikv_core::driver::{Instant, Reply, TransportError, TsoGroup, TsoRequest};
use tikv_core::tso::{TsoBatcher, TsoConfig, TsoDone, TsoGrant, TsoRejected, TsoTicket};

use crate::address_book::Node;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::config::SimConfig;
use crate::sim::fault_plan::list::Fault;
use crate::sim::operations::{StreamSlot, Waiter};
use crate::sim::rng::SimRng;
use crate::sim::state::transport::network::{Direction, StreamDelivery, TSO_DELAY};
use crate::sim::state::transport::unsent::SLOW_CONNECT;
use crate::sim::state::{Event, SimState, planted};
use crate::sim::trace::coverage::CoveragePoint;

/// All TSO streams.
pub(crate) struct TsoStreams {
    config: TsoConfig,
    /// Whether clients space their timestamps, as those on tokio do. Without that, simulations also
    /// cover the equal timestamps that other clients have.
    pub(crate) is_spaced: bool,
    by_link: BTreeMap<Link, usize>,
    /// `None` if the client is closed.
    tso_streams: Vec<Option<TsoStream>>,
    places: BTreeMap<u64, PendingTimestamp>,
    counted: u64,
}

/// The two ends of a stream, its keyspace group, and the URL to which it is forwarded.
type Link = (ClientId, Node, Option<TsoGroup>, Option<Arc<str>>);

/// The stream between one client and one PD member, or one TSO server.
struct TsoStream {
    client: ClientId,
    node: Node,
    /// The request of each batch, without its count.
    request: TsoRequest,
    /// The URL of the member that allocates the timestamps, if `node` forwards the batches.
    forward_to: Option<Arc<str>>,
    batcher: TsoBatcher<u64>,
    state: State,
    /// The number of the present connection. Events of earlier ones are ignored.
    life: u32,
    /// A frame was lost. Since a stream keeps its order, nothing behind it arrives until the stream
    /// breaks.
    mute: bool,
    /// Whether PD has accepted the present connection.
    is_admitted: bool,
    /// The largest timestamp that the batcher has accepted.
    largest: Timestamp,
    last_there: Instant,
    last_back: Instant,
    check: Instant,
    /// Whether it is being opened, and that takes long.
    is_slow_to_open: bool,
}

impl TsoStream {
    fn disconnect(&mut self) {
        self.state = State::Down;
        self.life += 1;
        (self.mute, self.is_admitted) = (false, false);
        (self.last_there, self.last_back) = (Instant::ZERO, Instant::ZERO);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Down,
    Connecting,
    Up,
}

/// A request for a timestamp without a reply.
struct PendingTimestamp {
    waiter: Waiter,
    stream: usize,
    ticket: TsoTicket,
    /// A timestamp that the client had before this request.
    floor: Timestamp,
}

/// An event of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TsoEvent {
    /// The stream is open.
    Connected { stream: usize, life: u32 },
    /// The connection attempt has failed.
    NotConnected { stream: usize, life: u32 },
    /// A batch of requests arrives at PD. The client had the timestamp `floor` before all of them.
    Requests {
        stream: usize,
        life: u32,
        count: u32,
        floor: Timestamp,
    },
    /// Its timestamps arrive at the client; `last` is the largest.
    Grant {
        stream: usize,
        life: u32,
        count: u32,
        last: Timestamp,
    },
    /// The stream breaks.
    Broken { stream: usize, life: u32 },
    /// The oldest batch may have timed out, or the next one may be due.
    Check { stream: usize },
    /// The deadline of a request passes.
    Expire { place: u64 },
}

impl TsoStreams {
    pub(crate) fn new(config: &SimConfig) -> Self {
        let mut rng = SimRng::stream(config.seed, "tso streams");
        let one_by_one = !config.batch_commands;
        let config = TsoConfig {
            batch_max: if one_by_one { 1 } else { 20_000 },
            outstanding_max: if one_by_one {
                usize::MAX
            } else {
                rng.log_uniform(1..=16) as usize
            },
            ..TsoConfig::default()
        };
        TsoStreams {
            config,
            is_spaced: false,
            by_link: BTreeMap::new(),
            tso_streams: Vec::new(),
            places: BTreeMap::new(),
            counted: 0,
        }
    }

    fn open(
        &mut self,
        client: ClientId,
        node: Node,
        request: &TsoRequest,
        forward_to: Option<Arc<str>>,
    ) -> usize {
        let link = (client, node, request.group, forward_to.clone());
        *self.by_link.entry(link).or_insert_with(|| {
            let batcher = match self.config.outstanding_max {
                // The default of drivers takes the place of the numbers between its limits.
                2..=4 => TsoBatcher::paced,
                _ => TsoBatcher::new,
            };
            let batcher = batcher(request.url.clone(), self.config.clone());
            self.tso_streams.push(Some(TsoStream {
                client,
                node,
                batcher: if self.is_spaced {
                    batcher.spaced()
                } else {
                    batcher
                },
                request: request.clone(),
                forward_to,
                state: State::Down,
                life: 0,
                mute: false,
                is_admitted: false,
                largest: Timestamp::ZERO,
                last_there: Instant::ZERO,
                last_back: Instant::ZERO,
                check: Instant::FAR_FUTURE,
                is_slow_to_open: false,
            }));
            self.tso_streams.len() - 1
        })
    }

    fn stream(&mut self, stream: usize) -> Option<&mut TsoStream> {
        self.tso_streams.get_mut(stream)?.as_mut()
    }

    /// The stream, if `life` is its present connection.
    fn live(&mut self, stream: usize, life: u32) -> Option<&mut TsoStream> {
        self.stream(stream).filter(|open| open.life == life)
    }

    /// Removes the streams of a closed client.
    pub(crate) fn forget(&mut self, client: ClientId) {
        let owned = |(owner, ..): &Link| *owner == client;
        let gone: Vec<usize> = self
            .by_link
            .iter()
            .filter(|(link, _)| owned(link))
            .map(|(_, stream)| *stream)
            .collect();
        self.by_link.retain(|link, _| !owned(link));
        for stream in gone {
            self.tso_streams[stream] = None;
            self.places.retain(|_, place| place.stream != stream);
        }
    }
}

impl SimState {
    /// Requests a timestamp.
    pub(crate) fn request_timestamp(
        &mut self,
        client: ClientId,
        node: Node,
        waiter: Waiter,
        request: TsoRequest,
        forward_to: Option<Arc<str>>,
    ) {
        let deadline = request.deadline;
        let stream = self.tso_streams.open(client, node, &request, forward_to);
        self.tso_streams.counted += 1;
        let place = self.tso_streams.counted;
        let Some(open) = self.tso_streams.stream(stream) else {
            return;
        };
        match open.batcher.push(deadline, place) {
            Ok(ticket) => {
                let taken = PendingTimestamp {
                    waiter,
                    stream,
                    ticket,
                    floor: self.seen_timestamp(client),
                };
                self.tso_streams.places.insert(place, taken);
                self.operations
                    .reserve_slot(waiter, StreamSlot::Timestamp(place));
                if deadline != Instant::FAR_FUTURE {
                    let expire = TsoEvent::Expire { place };
                    self.queue.push(deadline.max(self.now), Event::Tso(expire));
                }
            }
            Err(TsoRejected(_, error)) => {
                self.deliver(waiter, Reply::Timestamp(Err(error)));
            }
        }
        self.drain_tso_stream(stream, Vec::new());
    }

    /// Takes back the request of a cancelled action.
    pub(crate) fn cancel_timestamp(&mut self, place: u64) {
        if let Some(PendingTimestamp { stream, ticket, .. }) =
            self.tso_streams.places.remove(&place)
            && let Some(open) = self.tso_streams.stream(stream)
        {
            open.batcher.cancel(ticket);
        }
    }

    /// Whether a request waits for its stream to open.
    pub(super) fn is_timestamp_unconnected(&mut self, place: u64) -> bool {
        let stream = self.tso_streams.places.get(&place).map(|it| it.stream);
        let open = stream.and_then(|stream| self.tso_streams.stream(stream));
        open.is_some_and(|open| open.state == State::Connecting)
    }

    /// Breaks the streams between a client and a node. Returns `false` if there is none.
    pub(crate) fn break_tso_stream(&mut self, client: ClientId, node: Node) -> bool {
        let links = self.tso_streams.by_link.iter();
        let links = links.filter(|((from, to, ..), _)| (*from, *to) == (client, node));
        let streams: Vec<usize> = links.map(|(_, stream)| *stream).collect();
        let mut is_broken = false;
        for stream in streams {
            if let Some(open) = self.tso_streams.stream(stream)
                && open.state == State::Up
            {
                let error = broken(&open.request.url);
                self.end_tso_stream(stream, &error);
                is_broken = true;
            }
        }
        is_broken
    }

    pub(crate) fn tso_event(&mut self, event: TsoEvent) {
        match event {
            TsoEvent::Connected { stream, life } => {
                if let Some(open) = self.tso_streams.live(stream, life) {
                    open.state = State::Up;
                    self.drain_tso_stream(stream, Vec::new());
                }
            }
            TsoEvent::NotConnected { stream, life } => {
                let mut done = Vec::new();
                if let Some(open) = self.tso_streams.live(stream, life) {
                    open.state = State::Down;
                    open.life += 1;
                    let refused = "connection refused".into();
                    open.batcher.on_connect_failed(&refused, &mut done);
                    self.recorder.hit(CoveragePoint::ConnectionRefused);
                    self.drain_tso_stream(stream, done);
                }
            }
            TsoEvent::Requests {
                stream,
                life,
                count,
                floor,
            } => self.serve_timestamps(stream, life, count, floor),
            TsoEvent::Grant {
                stream,
                life,
                count,
                last,
            } => self.receive_timestamps(stream, life, count, last),
            TsoEvent::Broken { stream, life } => {
                if let Some(open) = self.tso_streams.live(stream, life) {
                    let error = broken(&open.request.url);
                    self.end_tso_stream(stream, &error);
                }
            }
            TsoEvent::Check { stream } => {
                let now = self.now;
                let Some(open) = self.tso_streams.stream(stream) else {
                    return;
                };
                // An earlier check has replaced this one.
                if now < open.check {
                    return;
                }
                open.check = Instant::FAR_FUTURE;
                if open.batcher.next_deadline().is_some_and(|at| at <= now) {
                    let address = open.request.url.clone();
                    let error = TransportError::Deadline {
                        address,
                        sent: true,
                    };
                    self.end_tso_stream(stream, &error);
                } else {
                    self.drain_tso_stream(stream, Vec::new());
                }
            }
            TsoEvent::Expire { place } => self.expire_timestamp(place),
        }
    }

    /// Executes a batch at PD.
    fn serve_timestamps(&mut self, stream: usize, life: u32, count: u32, floor: Timestamp) {
        let Some(open) = self.tso_streams.live(stream, life) else {
            return;
        };
        let (client, node, request) = (open.client, open.node, open.request.clone());
        if !self.network.is_up(node) {
            open.mute = true;
        }
        if open.mute {
            return;
        }
        let is_new = !std::mem::replace(&mut open.is_admitted, true) && request.group.is_none();
        let target = match &open.forward_to {
            None => Some(node),
            Some(url) => self.nodes.find(url),
        };
        let Some(target) = target.filter(|target| self.network.is_up(*target)) else {
            return self.end_tso_stream(stream, &broken(&request.url));
        };
        if self.do_timestamps_hang(node) || self.do_timestamps_hang(target) {
            if let Some(open) = self.tso_streams.stream(stream) {
                open.mute = true;
            }
            return;
        }
        if request.group.is_none()
            && let Some(refusal) = self.tso_refusal_while_starting(target, &request.url)
        {
            return self.end_tso_stream(stream, &refusal);
        }
        if is_new && let Some(refusal) = self.tso_stream_refusal(node, &request.url) {
            self.log(|| format!("{node} refuses a stream of {client}: {refusal}"));
            return self.end_tso_stream(stream, &refusal);
        }
        let now_ms = self.now_ms();
        let result = request::timestamp(&mut self.cluster, now_ms, target, &request, count);
        if target != node && result.is_ok() {
            self.recorder.hit(CoveragePoint::TsoForwarded);
        }
        let result = result.map(|last| self.low_timestamp(floor, count).unwrap_or(last));
        let result = result.map(|last| planted::timestamp(client.0, last));
        self.recorder
            .timestamp(self.now, client, node, count, &result);
        if request.group.is_some() && result.is_ok() {
            self.recorder.hit(CoveragePoint::TsoServiceAsked);
        }
        let last = match result {
            Ok(last) => last,
            // An error ends the stream.
            Err(error) => return self.end_tso_stream(stream, &error),
        };
        let delay = self
            .fault_events
            .draw(self.now, Fault::SlowTso, |rng| rng.duration(TSO_DELAY));
        let now = self.now + delay.unwrap_or_default();
        let Some(open) = self.tso_streams.stream(stream) else {
            return;
        };
        let tail = &mut open.last_back;
        let (at, event) = match self.network.deliver_on_stream(
            now,
            client,
            node,
            tail,
            Direction::ToClient,
            &mut self.fault_events,
        ) {
            StreamDelivery::Arrives(at) => {
                let event = TsoEvent::Grant {
                    stream,
                    life,
                    count,
                    last,
                };
                (at, event)
            }
            StreamDelivery::Breaks(at) => (at, TsoEvent::Broken { stream, life }),
            StreamDelivery::Lost => {
                open.mute = true;
                return;
            }
        };
        self.queue.push(at, Event::Tso(event));
    }

    fn receive_timestamps(&mut self, stream: usize, life: u32, count: u32, last: Timestamp) {
        let (mut done, now) = (Vec::new(), self.now);
        let Some(open) = self.tso_streams.live(stream, life) else {
            self.recorder.hit(CoveragePoint::ReplyLost);
            return;
        };
        let grant = TsoGrant {
            physical: last.physical_ms() as i64,
            logical: last.logical() as i64,
            count,
            suffix_bits: 0,
        };
        match open.batcher.on_reply_at(now, grant, &mut done) {
            Ok(()) => open.largest = open.largest.max(last),
            // The batcher has failed the requests in flight.
            Err(_) => open.disconnect(),
        }
        self.drain_tso_stream(stream, done);
    }

    /// Closes the stream with an error.
    fn end_tso_stream(&mut self, stream: usize, error: &TransportError) {
        let mut done = Vec::new();
        if let Some(open) = self.tso_streams.stream(stream) {
            open.disconnect();
            open.batcher.on_broken(error, &mut done);
        }
        self.drain_tso_stream(stream, done);
    }

    fn expire_timestamp(&mut self, place: u64) {
        let Some(taken) = self.tso_streams.places.remove(&place) else {
            return;
        };
        let Some(open) = self.tso_streams.stream(taken.stream) else {
            return;
        };
        open.batcher.cancel(taken.ticket);
        let (client, node, address) = (open.client, open.node, open.request.url.clone());
        self.recorder.log(self.now, || {
            format!("Tso from {client} to {node} times out")
        });
        self.recorder.hit(CoveragePoint::DeadlinePassed);
        // The request has no effect at PD, so whether it was sent does not matter.
        let error = TransportError::Deadline {
            address,
            sent: true,
        };
        self.hand_over_timestamp(&taken, Err(error));
    }

    fn hand_over_timestamp(
        &mut self,
        taken: &PendingTimestamp,
        result: Result<Timestamp, TransportError>,
    ) {
        self.recorder.answered(self.now, taken.waiter.call);
        self.deliver(taken.waiter, Reply::Timestamp(result));
    }

    /// Executes the output of [`TsoBatcher`] after every call.
    fn drain_tso_stream(&mut self, stream: usize, done: Vec<TsoDone<u64>>) {
        let now = self.now;
        for TsoDone { completion, result } in done {
            if let Some(taken) = self.tso_streams.places.remove(&completion) {
                self.hand_over_timestamp(&taken, result);
            }
        }
        let Some(open) = self.tso_streams.stream(stream) else {
            return;
        };
        let (client, node) = (open.client, open.node);
        if open.state == State::Down && open.batcher.queued() > 0 {
            open.state = State::Connecting;
            let life = open.life;
            let (at, event) = match self.network.connect(now, client, node) {
                Ok(at) => (at, TsoEvent::Connected { stream, life }),
                Err(at) => (at, TsoEvent::NotConnected { stream, life }),
            };
            open.is_slow_to_open = at >= now + SLOW_CONNECT;
            self.queue.push(at, Event::Tso(event));
        }
        if let Some(open) = self.tso_streams.stream(stream)
            && open.is_slow_to_open
        {
            let is_connecting = open.state == State::Connecting;
            open.is_slow_to_open = is_connecting;
            let places = self.tso_streams.places.values();
            for queued in places.filter(|place| place.stream == stream) {
                self.operations.set_connecting(queued.waiter, is_connecting);
            }
        }
        let mut late = Vec::new();
        // The oldest request has the lowest floor.
        let mut places = self.tso_streams.places.values();
        let oldest = places.find(|place| place.stream == stream);
        let floor = oldest.map_or(Timestamp::ZERO, |place| place.floor);
        while let Some(open) = self.tso_streams.stream(stream)
            && open.state == State::Up
            && let Some(batch) = open.batcher.poll_batch(now, &mut late)
        {
            if open.mute {
                continue;
            }
            let (life, count, floor) = (open.life, batch.count, floor.max(open.largest));
            let tail = &mut open.last_there;
            let (at, event) = match self.network.deliver_on_stream(
                now,
                client,
                node,
                tail,
                Direction::ToServer,
                &mut self.fault_events,
            ) {
                StreamDelivery::Arrives(at) => {
                    let event = TsoEvent::Requests {
                        stream,
                        life,
                        count,
                        floor,
                    };
                    (at, event)
                }
                StreamDelivery::Breaks(at) => (at, TsoEvent::Broken { stream, life }),
                // The client notices when the batch times out.
                StreamDelivery::Lost => {
                    open.mute = true;
                    continue;
                }
            };
            self.queue.push(at, Event::Tso(event));
        }
        // Requests that time out in the queue have an event of their own.
        drop(late);
        if let Some(open) = self.tso_streams.stream(stream)
            && let Some(timeout_at) = open.batcher.next_deadline()
            && let due_at = open.batcher.next_batch_at().filter(|at| *at > now)
            && let at = due_at.map_or(timeout_at, |at| at.min(timeout_at))
            && at < open.check
        {
            open.check = at;
            self.queue
                .push(at.max(now), Event::Tso(TsoEvent::Check { stream }));
        }
    }
}

fn broken(url: &Arc<str>) -> TransportError {
    TransportError::Broken {
        address: url.clone(),
        message: "stream reset".into(),
        sent: true,
    }
}
