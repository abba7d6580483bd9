//! `BatchCommands` streams between clients and stores, with the multiplexer and the bytes of real
//! connections. A broken stream fails all requests on it, and a late frame delays the ones behind
//! it.
//!
//! [`Mux`] decides which requests share a frame and matches responses to them. This module does
//! what it leaves to a driver: it connects, transports frames and watches deadlines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::batch_commands::frame::{self, HealthFeedback, SplitFrame};
use tikv_core::batch_commands::mux::{Done, Entry, Link, Mux, MuxConfig, Rejected, Ticket};
use tikv_core::driver::{Instant, Payload, Received, Reply, Rpc, TransportError};
use tikv_core::wire::Command;

use crate::address_book::Node;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::config::SimConfig;
use crate::sim::fault_plan::list::Fault;
use crate::sim::operations::{StreamSlot, Waiter};
use crate::sim::protocol_checks::{RegionVersion, SentRequest};
use crate::sim::rng::SimRng;
use crate::sim::state::transport::network::{Direction, StreamDelivery, delay};
use crate::sim::state::transport::reply_route::{
    DeliveryCount, Frame, PendingResponse, ReplyRoute,
};
use crate::sim::state::transport::unary_calls::was_applied;
use crate::sim::state::transport::unsent::SLOW_CONNECT;
use crate::sim::state::{Event, ServeResult, SimState};
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::RequestRef;

/// All `BatchCommands` streams.
pub(crate) struct Streams {
    rng: SimRng,
    config: MuxConfig,
    by_link: BTreeMap<(ClientId, Node), usize>,
    /// `None` if the client is closed.
    streams: Vec<Option<Stream>>,
    places: BTreeMap<u64, PendingRequest>,
    /// Requests that were applied and will arrive a second time, by stream and request id.
    effective: BTreeSet<(usize, u64)>,
    frames: BTreeMap<u64, Frame>,
    counted: u64,
}

/// The connections between one client and one store.
struct Stream {
    client: ClientId,
    node: Node,
    address: Arc<str>,
    mux: Mux<u64>,
    connections: Vec<Connection>,
    /// When the next tick is scheduled.
    tick: Instant,
    /// Whether it is being opened, and that takes long.
    is_slow_to_open: bool,
}

#[derive(Clone, Copy, Default)]
struct Connection {
    /// The open connection, if there is one.
    link: Option<Link>,
    last_there: Instant,
    last_back: Instant,
    /// The slow score that the store has sent last, and when.
    slow_score: Option<(Instant, i32)>,
}

/// A request without a response.
struct PendingRequest {
    waiter: Waiter,
    stream: usize,
    ticket: Ticket,
    command: Command,
    asked: SentRequest,
}

/// An event of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StreamEvent {
    /// A connection is open.
    Connected { stream: usize, link: Link },
    /// A connection attempt has failed.
    NotConnected { stream: usize, link: Link },
    /// The writer of a connection runs.
    Write { stream: usize, link: Link },
    /// A frame of requests arrives at its store.
    Requests { frame: u64 },
    /// A frame of responses arrives at its client.
    Answers { frame: u64 },
    /// A connection breaks.
    Broken { stream: usize, link: Link },
    /// The multiplexer has asked to be called.
    Tick { stream: usize },
    /// The deadline of a request passes.
    Expire { place: u64 },
}

/// How often a store reports its health.
const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between waking a writer and its run.
pub(crate) const WRITER: std::ops::RangeInclusive<Duration> =
    Duration::ZERO..=Duration::from_micros(100);

impl Streams {
    pub(crate) fn new(config: &SimConfig) -> Self {
        let mut rng = SimRng::stream(config.seed, "batch streams");
        let config = MuxConfig {
            connections: rng.range(1..=4) as usize,
            frame_entries_max: rng.log_uniform(1..=128) as usize,
            in_flight_max: if rng.bool() {
                usize::MAX
            } else {
                rng.log_uniform(1..=64) as usize
            },
            ..MuxConfig::default()
        };
        Streams {
            rng,
            config,
            by_link: BTreeMap::new(),
            streams: Vec::new(),
            places: BTreeMap::new(),
            effective: BTreeSet::new(),
            frames: BTreeMap::new(),
            counted: 0,
        }
    }

    /// Gives new streams no limit on requests in flight, as clients have by default.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn remove_in_flight_limit(&mut self) {
        self.config.in_flight_max = usize::MAX;
    }

    fn open(&mut self, client: ClientId, node: Node, address: &Arc<str>) -> usize {
        *self.by_link.entry((client, node)).or_insert_with(|| {
            self.streams.push(Some(Stream {
                client,
                node,
                address: address.clone(),
                mux: Mux::new(address.clone(), self.config.clone()),
                connections: vec![Connection::default(); self.config.connections],
                tick: Instant::FAR_FUTURE,
                is_slow_to_open: false,
            }));
            self.streams.len() - 1
        })
    }

    fn stream(&mut self, stream: usize) -> Option<&mut Stream> {
        self.streams.get_mut(stream)?.as_mut()
    }

    fn count(&mut self) -> u64 {
        self.counted += 1;
        self.counted
    }

    /// Removes the streams of a closed client. Frames in flight still arrive.
    pub(crate) fn forget(&mut self, client: ClientId) {
        let gone: Vec<usize> = self
            .by_link
            .iter()
            .filter(|((owner, _), _)| *owner == client)
            .map(|(_, stream)| *stream)
            .collect();
        self.by_link.retain(|(owner, _), _| *owner != client);
        for stream in gone {
            self.streams[stream] = None;
            self.places.retain(|_, place| place.stream != stream);
        }
    }

    /// Loses all frames that are in flight to or from a node.
    pub(crate) fn lose(&mut self, node: Node) {
        let frames = self.frames.values_mut();
        frames
            .filter(|frame| frame.node == node)
            .for_each(|frame| frame.lost = true);
    }
}

impl Stream {
    /// Whether a link is the present connection.
    fn is_live(&self, link: Link) -> bool {
        self.connections
            .get(link.connection())
            .is_some_and(|connection| connection.link == Some(link))
    }

    fn live_links(&self) -> Vec<Link> {
        let links = self.connections.iter();
        links.filter_map(|connection| connection.link).collect()
    }
}

impl SimState {
    /// Sends a request in a batch.
    pub(crate) fn send_batched(
        &mut self,
        client: ClientId,
        node: Node,
        waiter: Waiter,
        rpc: Rpc<'_>,
        part: Bytes,
        command: Command,
    ) {
        let deadline = rpc.deadline;
        let asked = SentRequest {
            op: waiter.call,
            sent: self.now,
            named: RegionVersion::by(request::context(&command)),
        };
        let stream = self.streams.open(client, node, rpc.to.address());
        let place = self.streams.count();
        let now = self.now;
        let Some(open) = self.streams.stream(stream) else {
            return;
        };
        let entry = Entry {
            part,
            priority: rpc.priority,
            deadline,
            completion: place,
        };
        match open.mux.push(now, entry) {
            Ok(ticket) => {
                let taken = PendingRequest {
                    waiter,
                    stream,
                    ticket,
                    command,
                    asked,
                };
                self.streams.places.insert(place, taken);
                self.operations
                    .reserve_slot(waiter, StreamSlot::Request(place));
                if deadline != Instant::FAR_FUTURE {
                    let expire = StreamEvent::Expire { place };
                    self.queue.push(deadline.max(now), Event::Stream(expire));
                }
            }
            Err(Rejected(_, error)) => {
                self.recorder.hit(CoveragePoint::NeverSent);
                self.deliver(waiter, Reply::Response(Err(error)));
            }
        }
        self.drain_stream(stream, Vec::new());
    }

    /// Whether a request still waits in its client's queue.
    pub(super) fn is_queued(&mut self, place: u64) -> bool {
        let Some(&PendingRequest { stream, ticket, .. }) = self.streams.places.get(&place) else {
            return false;
        };
        let open = self.streams.stream(stream);
        open.is_some_and(|open| open.mux.is_queued(ticket))
    }

    /// Takes back the request of a cancelled action.
    pub(crate) fn cancel_batched(&mut self, place: u64) {
        let now = self.now;
        if let Some(PendingRequest { stream, ticket, .. }) = self.streams.places.remove(&place)
            && let Some(open) = self.streams.stream(stream)
        {
            open.mux.cancel(now, ticket);
            self.drain_stream(stream, Vec::new());
        }
    }

    /// Breaks all connections between a client and a node.
    pub(crate) fn break_streams(&mut self, client: ClientId, node: Node) {
        let Some(&stream) = self.streams.by_link.get(&(client, node)) else {
            return;
        };
        let links = self.streams.stream(stream).map(|open| open.live_links());
        for link in links.unwrap_or_default() {
            self.break_stream(stream, link);
        }
    }

    /// Breaks one of the connections between a client and a node. Returns `false` if there is none.
    pub(crate) fn break_one_stream(&mut self, client: ClientId, node: Node, pick: u64) -> bool {
        let Some(&stream) = self.streams.by_link.get(&(client, node)) else {
            return false;
        };
        let links = self.streams.stream(stream).map(|open| open.live_links());
        let links = links.unwrap_or_default();
        let Some(place) = pick.checked_rem(links.len() as u64) else {
            return false;
        };
        self.break_stream(stream, links[place as usize]);
        true
    }

    pub(crate) fn stream_event(&mut self, event: StreamEvent) {
        let now = self.now;
        let mut done = Vec::new();
        match event {
            StreamEvent::Connected { stream, link } => {
                let Some(open) = self.streams.stream(stream) else {
                    return;
                };
                open.mux.on_connected(link);
                open.connections[link.connection()].link = Some(link);
                self.write(stream, link);
            }
            StreamEvent::NotConnected { stream, link } => {
                let Some(open) = self.streams.stream(stream) else {
                    return;
                };
                let refused = "connection refused".into();
                open.mux.on_connect_failed(now, link, &refused, &mut done);
                self.recorder.hit(CoveragePoint::ConnectionRefused);
                self.drain_stream(stream, done);
            }
            StreamEvent::Write { stream, link } => self.write(stream, link),
            StreamEvent::Requests { frame } => self.serve_frame(frame),
            StreamEvent::Answers { frame } => self.receive_responses(frame),
            StreamEvent::Broken { stream, link } => self.break_stream(stream, link),
            StreamEvent::Tick { stream } => {
                if let Some(open) = self.streams.stream(stream) {
                    open.tick = Instant::FAR_FUTURE;
                    open.mux.tick(now);
                    self.drain_stream(stream, done);
                }
            }
            StreamEvent::Expire { place } => self.expire_request(place),
        }
    }

    /// Writes all frames that a connection may write.
    fn write(&mut self, stream: usize, link: Link) {
        let now = self.now;
        let mut done = Vec::new();
        let Some(open) = self.streams.stream(stream) else {
            return;
        };
        let mut frames = Vec::new();
        while let Some(frame) = open.mux.poll_frame(now, link, &mut done) {
            frames.push(frame.to_bytes(0));
        }
        let (client, node, address) = (open.client, open.node, open.address.clone());
        for bytes in frames {
            let again = self.fault_events.draw(now, Fault::Duplicate, delay);
            let frame = Frame {
                stream,
                client,
                node,
                address: address.clone(),
                link,
                bytes,
                lost: false,
                arrivals: match again {
                    Some(_) => DeliveryCount::FirstOfTwo,
                    None => DeliveryCount::Once,
                },
            };
            if let Some(later) = again {
                let twin = Frame {
                    address: address.clone(),
                    bytes: frame.bytes.clone(),
                    arrivals: DeliveryCount::SecondOfTwo,
                    ..frame
                };
                let twin = self.put_frame(twin);
                self.schedule(later, Event::Stream(StreamEvent::Requests { frame: twin }));
            }
            self.send_frame(frame, Direction::ToServer);
        }
        self.drain_stream(stream, done);
    }

    fn put_frame(&mut self, frame: Frame) -> u64 {
        let key = self.streams.count();
        self.streams.frames.insert(key, frame);
        key
    }

    /// Sends a frame.
    fn send_frame(&mut self, frame: Frame, way: Direction) {
        let now = self.now;
        let (stream, link) = (frame.stream, frame.link);
        let Some(open) = self.streams.stream(stream) else {
            return;
        };
        let connection = &mut open.connections[link.connection()];
        let last = match way {
            Direction::ToServer => &mut connection.last_there,
            Direction::ToClient => &mut connection.last_back,
        };
        let bandwidth = &mut self.network.bandwidth;
        let passed_at = bandwidth.pass(now, frame.client, way, frame.bytes.len());
        match self.network.deliver_on_stream(
            passed_at,
            frame.client,
            frame.node,
            last,
            way,
            &mut self.fault_events,
        ) {
            StreamDelivery::Arrives(at) => {
                let frame = self.put_frame(frame);
                let event = match way {
                    Direction::ToServer => StreamEvent::Requests { frame },
                    Direction::ToClient => StreamEvent::Answers { frame },
                };
                self.queue.push(at, Event::Stream(event));
            }
            StreamDelivery::Lost => {}
            StreamDelivery::Breaks(at) => {
                self.recorder.hit(CoveragePoint::FrameLost);
                let event = StreamEvent::Broken { stream, link };
                self.queue.push(at, Event::Stream(event));
            }
        }
    }

    /// Executes a frame of requests in random order. The responses return in one frame or in
    /// several.
    fn serve_frame(&mut self, frame: u64) {
        let Some(frame) = self.streams.frames.remove(&frame) else {
            return;
        };
        if frame.lost || !self.network.is_up(frame.node) {
            return;
        }
        self.recorder.frame(self.now, &frame.bytes);
        let is_second = frame.arrivals == DeliveryCount::SecondOfTwo;
        if is_second {
            self.recorder.hit(CoveragePoint::ServedLate);
        }
        let split = frame::split_request(frame.bytes.clone());
        let mut items = split.expect("the client's own frames can be read").items;
        let mut answers = Vec::with_capacity(items.len());
        while !items.is_empty() {
            let next = self.streams.rng.index(items.len());
            let item = items.swap_remove(next);
            let Some(Ok(command)) = Command::decode_batched(item.arm, item.body) else {
                continue;
            };
            let name = (frame.stream, item.id);
            if is_second && request::is_write(&command) && !self.streams.effective.remove(&name) {
                continue;
            }
            let asked = RequestRef {
                context: request::context(&command),
                command: &command,
            };
            let whole = command.clone();
            let result = self.serve(frame.client, frame.node, asked, whole, &frame.address);
            if frame.arrivals == DeliveryCount::FirstOfTwo {
                // A request that waits for a lock has not been applied.
                match matches!(&result, ServeResult::Reply(result) if was_applied(result)) {
                    true => self.streams.effective.insert(name),
                    // Ids are reused, and the frame of the previous one may have been lost.
                    false => self.streams.effective.remove(&name),
                };
            }
            // The request may have crashed the store.
            if !self.network.is_up(frame.node) {
                return;
            }
            match result {
                ServeResult::Reply(Ok(response)) => {
                    answers.push((item.id, item.arm, response.encode()));
                }
                // A gRPC error has no response in a batch.
                ServeResult::Reply(Err(_)) | ServeResult::Dropped => {}
                // The other requests of the frame get their responses without it.
                ServeResult::Waiting(ticket) => {
                    let (id, arm) = (item.id, item.arm);
                    let frame = frame.to_answer(Bytes::new());
                    let way = ReplyRoute::Stream(PendingResponse { frame, id, arm });
                    self.set_reply_route(ticket, way);
                }
            }
        }
        if is_second {
            return;
        }
        // A slow link would deliver none of these responses before the last one has passed it.
        let together = self.streams.rng.bool() && self.network.bandwidth.rate.is_none();
        let groups: Vec<&[(u64, u32, Bytes)]> = if together {
            vec![answers.as_slice()]
        } else {
            answers.chunks(1).collect()
        };
        for group in groups.into_iter().filter(|group| !group.is_empty()) {
            let bytes = self.response_frame(&frame, group);
            self.send_responses(frame.to_answer(bytes));
        }
    }

    /// Puts responses together. Once a second the store reports its health with them, unless it has
    /// always been healthy, which changes nothing.
    fn response_frame(&mut self, to: &Frame, answers: &[(u64, u32, Bytes)]) -> Bytes {
        let bytes = frame::build_response(answers);
        let (Some(open), Node::Store(store)) = (self.streams.stream(to.stream), to.node) else {
            return bytes;
        };
        let last = &mut open.connections[to.link.connection()].slow_score;
        let score = self
            .cluster
            .store(store)
            .map_or(1, |store| store.slow_score);
        let is_due = last.map_or(score > 1, |(at, _)| self.now >= at + FEEDBACK_INTERVAL);
        let is_news = score > 1 || last.is_some_and(|(_, last)| last > 1);
        if !is_due || !is_news {
            return bytes;
        }
        *last = Some((self.now, score));
        let Some(feedback) = self.cluster.next_health_feedback(store) else {
            return bytes;
        };
        let Ok(mut frame) = frame::split_response(bytes) else {
            unreachable!("a frame that was just built");
        };
        frame.health_feedback = Some(HealthFeedback {
            store_id: feedback.store_id,
            seq: feedback.feedback_seq_no,
            slow_score: feedback.slow_score,
        });
        frame.encode()
    }

    /// Sends the response to a request that has waited for a lock.
    pub(crate) fn send_delayed_response(&mut self, place: PendingResponse, body: Bytes) {
        let PendingResponse { frame, id, arm } = place;
        if frame.arrivals != DeliveryCount::SecondOfTwo && self.network.is_up(frame.node) {
            let bytes = self.response_frame(&frame, &[(id, arm, body)]);
            self.send_responses(Frame { bytes, ..frame });
        }
    }

    /// Sends a frame of responses, unless its connection is gone.
    fn send_responses(&mut self, answers: Frame) {
        let live = self.streams.stream(answers.stream);
        if live.is_some_and(|open| open.is_live(answers.link)) {
            self.send_frame(answers, Direction::ToClient);
        } else {
            self.recorder.hit(CoveragePoint::ReplyLost);
        }
    }

    /// Hands a frame of responses to its client.
    fn receive_responses(&mut self, frame: u64) {
        let now = self.now;
        let Some(frame) = self.streams.frames.remove(&frame) else {
            return;
        };
        let Some(open) = self.streams.stream(frame.stream) else {
            return;
        };
        if frame.lost || !open.is_live(frame.link) {
            self.recorder.hit(CoveragePoint::ReplyLost);
            return;
        }
        let mut done = Vec::new();
        let mut split = SplitFrame::default();
        let read = split.read(frame.bytes.clone());
        read.expect("the server's own frames can be read");
        open.mux
            .handle_frame(now, frame.link, &mut split, &mut done);
        self.recorder.frame(now, &frame.bytes);
        self.drain_stream(frame.stream, done);
    }

    /// Breaks a connection. Requests on it fail, but frames in flight may still arrive.
    fn break_stream(&mut self, stream: usize, link: Link) {
        let now = self.now;
        let Some(open) = self.streams.stream(stream) else {
            return;
        };
        if !open.is_live(link) {
            return;
        }
        open.connections[link.connection()] = Connection::default();
        let error = TransportError::Broken {
            address: open.address.clone(),
            message: "stream reset".into(),
            sent: true,
        };
        let mut done = Vec::new();
        open.mux.on_broken(now, link, &error, &mut done);
        let on_their_way: Vec<u64> = self
            .streams
            .frames
            .iter()
            .filter(|(_, frame)| {
                frame.stream == stream
                    && frame.link == link
                    && frame.arrivals != DeliveryCount::SecondOfTwo
            })
            .map(|(key, _)| *key)
            .collect();
        for key in on_their_way {
            self.recorder.hit(CoveragePoint::FrameLost);
            let lost = self.rng.bool();
            if let Some(frame) = self.streams.frames.get_mut(&key) {
                frame.lost |= lost;
            }
        }
        if !done.is_empty() {
            self.recorder.hit(CoveragePoint::BrokenInFlight);
        }
        self.drain_stream(stream, done);
    }

    fn expire_request(&mut self, place: u64) {
        let now = self.now;
        let Some(taken) = self.streams.places.remove(&place) else {
            return;
        };
        let Some(open) = self.streams.stream(taken.stream) else {
            return;
        };
        let cancelled = open.mux.cancel(now, taken.ticket);
        let sent = cancelled.is_none_or(|cancelled| cancelled.sent);
        let (client, node, address) = (open.client, open.node, open.address.clone());
        let label = taken.command.label();
        self.recorder
            .log(now, || format!("{label} from {client} to {node} times out"));
        self.recorder.hit(if sent {
            CoveragePoint::DeadlinePassed
        } else {
            CoveragePoint::NeverSent
        });
        let error = TransportError::Deadline { address, sent };
        self.hand_over(&taken, Reply::Response(Err(error)));
        self.drain_stream(taken.stream, Vec::new());
    }

    fn hand_over(&mut self, taken: &PendingRequest, reply: Reply) {
        self.recorder.answered(self.now, taken.waiter.call);
        self.deliver(taken.waiter, reply);
    }

    /// Executes the output of [`Mux`] after every call.
    fn drain_stream(&mut self, stream: usize, done: Vec<Done<u64>>) {
        let now = self.now;
        for Done { completion, result } in done {
            let Some(taken) = self.streams.places.remove(&completion) else {
                continue;
            };
            let Some(open) = self.streams.stream(stream) else {
                continue;
            };
            let (client, address) = (open.client, open.address.clone());
            // The checks get a decoded copy. The client decodes the response itself, as with a real
            // driver.
            if let Ok(answer) = &result
                && let Ok(response) = &answer.clone().decode(&taken.command, &address)
            {
                self.protocol_checks
                    .on_response(now, client, taken.asked, response);
                if let Some(locks) = &mut self.reported_locks {
                    locks.on_response(now, response);
                }
                let times = (taken.asked.sent, now);
                self.client_history.on_response(
                    times,
                    client,
                    taken.waiter.action,
                    &taken.command,
                    response,
                );
            }
            let received = |answer| Received::new(Payload::Encoded(answer), Duration::ZERO);
            self.hand_over(&taken, Reply::Response(result.map(received)));
        }
        while let Some(open) = self.streams.stream(stream)
            && let Some(link) = open.mux.poll_connect(now)
        {
            let (client, node) = (open.client, open.node);
            let (at, event) = match self.network.connect(now, client, node) {
                Ok(at) => (at, StreamEvent::Connected { stream, link }),
                Err(at) => (at, StreamEvent::NotConnected { stream, link }),
            };
            open.is_slow_to_open = at >= now + SLOW_CONNECT;
            self.queue.push(at, Event::Stream(event));
        }
        if let Some(open) = self.streams.stream(stream)
            && open.is_slow_to_open
        {
            let is_connecting = open.connections.iter().all(|it| it.link.is_none());
            open.is_slow_to_open = is_connecting;
            let places = self.streams.places.values();
            for queued in places.filter(|place| place.stream == stream) {
                self.operations.set_connecting(queued.waiter, is_connecting);
            }
        }
        while let Some(open) = self.streams.stream(stream)
            && let Some(link) = open.mux.poll_wake()
        {
            let after = self.streams.rng.duration(WRITER);
            self.schedule(after, Event::Stream(StreamEvent::Write { stream, link }));
        }
        if let Some(open) = self.streams.stream(stream)
            && let Some(at) = open.mux.next_deadline()
            && at < open.tick
        {
            open.tick = at;
            self.queue
                .push(at.max(now), Event::Stream(StreamEvent::Tick { stream }));
        }
    }
}
