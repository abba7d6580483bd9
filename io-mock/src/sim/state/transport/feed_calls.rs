//! Calls of the change data service, with the delays and faults of the network.
//!
//! As on TCP, the messages of each direction arrive in order and without gaps. While a link loses
//! messages the call is silent. It continues when the link does, or breaks if that takes too long.
//! Each call draws that time, and the pace of its scans, from a random stream of these calls.
//!
//! A client's calls to a store share one connection. Those above its limit of streams send nothing
//! until an earlier one has ended, and get no error.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use prost::Message;
use tikv_core::driver::{Instant, Reply, Responder, Rpc, TransportError};
use tikv_core::wire::Response;
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

use crate::address_book::Node;
use crate::cluster::change_data::{CallEnd, FeedCallId, ScanPace};
use crate::request::feed;
use crate::sim::client_id::ClientId;
use crate::sim::operations::{WaitReason, Waiter};
use crate::sim::rng::SimRng;
use crate::sim::state::transport::network::{Direction, StreamDelivery};
use crate::sim::state::{Event, SimState};
use crate::sim::trace::describe_feed;

/// The most messages that a store has sent on a call, and its client has not read.
const WINDOW: usize = 256;
/// The time for which the buffers of a call keep a slow link busy.
const BUFFER_TIME: Duration = Duration::from_secs(1);
/// The time after which lost messages are sent again.
const RETRANSMIT: Duration = Duration::from_millis(200);
/// The time for which a call can lose messages before it breaks.
const STALL_MAX_MS: RangeInclusive<u64> = 200..=30_000;
const SCAN_ROWS: RangeInclusive<u64> = 1..=64;
const SCAN_FIRST_MS: RangeInclusive<u64> = 1..=500;
const SCAN_MS_PER_ROW: RangeInclusive<u64> = 1..=10;

/// All calls.
#[derive(Default)]
pub(crate) struct FeedCalls {
    calls: BTreeMap<FeedCallId, FeedCall>,
    /// The errors of calls that could not be opened, until the client learns of them.
    refused: BTreeMap<Waiter, TransportError>,
    /// The calls of each connection in the order of their start, if streams are limited.
    connections: BTreeMap<(ClientId, Node), Vec<FeedCallId>>,
    rng: Option<SimRng>,
    /// Whether the run is known to have feeds, also before their first call.
    pub(crate) are_expected: bool,
    /// Readers for the executor to wake.
    pub(crate) woken: Vec<Waker>,
    /// The tasks of gRPC servers that wait for a message. They run on tokio.
    pub(crate) servers: BTreeMap<FeedCallId, Waker>,
}

/// A scheduled event of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FeedEvent {
    /// The oldest frame in flight arrives.
    Arrive(FeedCallId, Direction),
    Retransmit(FeedCallId, Direction),
    Break(FeedCallId),
    /// The client learns that a call could not be opened.
    Refuse(Waiter),
}

/// What a client sends on a call.
pub(crate) enum FromClient {
    Request(ChangeDataRequest),
    CloseRequests,
    Cancel,
}

struct FeedCall {
    client: ClientId,
    node: Node,
    address: Arc<str>,
    stall_max: Duration,
    requests: Pipe<FromClient>,
    responses: Pipe<Result<ChangeDataEvent, CallEnd>>,
    /// What has arrived at the client.
    inbox: VecDeque<Result<Response, TransportError>>,
    /// The number of responses in the pipe and in the inbox.
    unread: usize,
    reader: Option<Waker>,
    /// The store has sent the status.
    has_ended: bool,
    is_broken: bool,
    is_dropped: bool,
}

/// One direction of a call.
struct Pipe<T> {
    unsent: Vec<T>,
    in_flight: VecDeque<Vec<T>>,
    last_arrival: Instant,
    stalled_since: Option<Instant>,
    /// It waits for a stream, for a retransmission or for a break.
    is_blocked: bool,
}

impl<T> Pipe<T> {
    fn new(connected: Instant) -> Self {
        Pipe {
            unsent: Vec::new(),
            in_flight: VecDeque::new(),
            last_arrival: connected,
            stalled_since: None,
            is_blocked: false,
        }
    }

    /// Sends all unsent messages as one frame, and returns the event that follows.
    fn send(
        &mut self,
        (id, way): (FeedCallId, Direction),
        (now, stall_max): (Instant, Duration),
        deliver: impl FnOnce(&mut Instant) -> StreamDelivery,
    ) -> Option<(Instant, FeedEvent)> {
        if self.is_blocked || self.unsent.is_empty() {
            return None;
        }
        let delivery = deliver(&mut self.last_arrival);
        self.is_blocked = !matches!(delivery, StreamDelivery::Arrives(_));
        Some(match delivery {
            StreamDelivery::Arrives(at) => {
                self.stalled_since = None;
                self.in_flight.push_back(std::mem::take(&mut self.unsent));
                (at, FeedEvent::Arrive(id, way))
            }
            StreamDelivery::Breaks(at) => (at, FeedEvent::Break(id)),
            StreamDelivery::Lost if now >= *self.stalled_since.get_or_insert(now) + stall_max => {
                (now, FeedEvent::Break(id))
            }
            StreamDelivery::Lost => (now + RETRANSMIT, FeedEvent::Retransmit(id, way)),
        })
    }
}

impl SimState {
    /// Opens a call, and sends its first request. After an error the client learns of it at the
    /// returned time.
    pub(crate) fn open_feed_call(
        &mut self,
        client: ClientId,
        rpc: Rpc<'_>,
    ) -> Result<FeedCallId, (Instant, TransportError)> {
        let (now, address) = (self.now, rpc.to.address());
        let node = self.resolve_node(client, self.nodes.find(address), address);
        let node = node.map_err(|error| (now, error))?;
        let first = feed::first_request(node, rpc.command, address).map_err(|it| (now, it))?;
        let connected = match self.network.connect(now, client, node) {
            Ok(at) | Err(at) if at >= rpc.deadline => {
                let (address, sent) = (address.clone(), false);
                let late = TransportError::Deadline { address, sent };
                return Err((rpc.deadline.max(now), late));
            }
            Ok(at) => at,
            Err(at) => {
                let (address, message) = (address.clone(), "connection refused".into());
                return Err((at, TransportError::Connect { address, message }));
            }
        };
        let pace = self.draw_scan_pace();
        let id = (self.cluster).open_feed_call(first.store, first.features, pace);
        let mut call = FeedCall {
            client,
            node,
            address: address.clone(),
            stall_max: Duration::from_millis(self.feed_rng().log_uniform(STALL_MAX_MS)),
            requests: Pipe::new(connected),
            responses: Pipe::new(connected),
            inbox: VecDeque::new(),
            unread: 0,
            reader: None,
            has_ended: false,
            is_broken: false,
            is_dropped: false,
        };
        if let Some(streams_max) = self.service.timing.streams_max {
            let calls = self
                .feed_calls
                .connections
                .entry((client, node))
                .or_default();
            call.requests.is_blocked = calls.len() >= streams_max;
            calls.push(id);
        }
        self.feed_calls.calls.insert(id, call);
        self.log(|| format!("{client} opens {id} to {node}"));
        self.send_on_feed_call(id, vec![FromClient::Request(first.request)]);
        self.send_feed_messages(id);
        Ok(id)
    }

    /// Passes the stream of a call that ends to the first call that waits for one.
    fn release_stream(&mut self, id: FeedCallId) {
        let FeedCalls {
            calls, connections, ..
        } = &mut self.feed_calls;
        if let Some(streams_max) = self.service.timing.streams_max
            && let Some(call) = calls.get(&id)
            && let Some(ids) = connections.get_mut(&(call.client, call.node))
            && let Ok(index) = ids.binary_search(&id)
        {
            let next = ids.get(streams_max).copied();
            ids.remove(index);
            if let Some(next) = next.filter(|_| index < streams_max) {
                let send = FeedEvent::Retransmit(next, Direction::ToServer);
                self.queue.push(self.now, Event::Feed(send));
            }
        }
    }

    /// Schedules the reply to a call that could not be opened. Returns the number of the action.
    pub(crate) fn refuse_feed_call(
        &mut self,
        client: ClientId,
        (at, error): (Instant, TransportError),
        reply: Responder,
    ) -> u64 {
        let waiter = (self.operations).wait(self.running, client, WaitReason::FeedCall, reply);
        self.feed_calls.refused.insert(waiter, error);
        self.queue.push(at, Event::Feed(FeedEvent::Refuse(waiter)));
        waiter.action
    }

    /// Draws the pace of the scans of a new call: slow enough for other things to happen meanwhile.
    pub(crate) fn draw_scan_pace(&mut self) -> ScanPace {
        let rng = self.feed_rng();
        let rows = rng.log_uniform(SCAN_ROWS);
        ScanPace {
            rows: rows as usize,
            first_ms: rng.log_uniform(SCAN_FIRST_MS),
            interval_ms: rows * rng.log_uniform(SCAN_MS_PER_ROW),
        }
    }

    fn feed_rng(&mut self) -> &mut SimRng {
        let seed = self.config.seed;
        (self.feed_calls.rng).get_or_insert_with(|| SimRng::stream(seed, "change data"))
    }

    /// Sends to the store of a call.
    pub(crate) fn send_on_feed_call(&mut self, id: FeedCallId, messages: Vec<FromClient>) {
        if let Some(call) = self.feed_calls.calls.get_mut(&id) {
            call.requests.unsent.extend(messages);
            self.transmit(id, Direction::ToServer);
        }
    }

    /// Takes the next response that has arrived, or else wakes `reader` when there is one.
    pub(crate) fn poll_feed_call(
        &mut self,
        id: FeedCallId,
        reader: &Waker,
    ) -> Poll<Option<Result<Response, TransportError>>> {
        let Some(call) = self.feed_calls.calls.get_mut(&id) else {
            return Poll::Ready(None);
        };
        if call.inbox.is_empty() || self.faults.paused_clients.contains_key(&call.client) {
            call.reader = Some(reader.clone());
            return Poll::Pending;
        }
        let next = call.inbox.pop_front();
        let was_full = call.unread >= WINDOW || self.network.bandwidth.rate.is_some();
        call.unread = call.unread.saturating_sub(1);
        if matches!(next, Some(Err(_))) {
            self.release_stream(id);
            self.feed_calls.calls.remove(&id);
        } else if was_full {
            self.send_feed_messages(id);
            self.deliver_lock_results();
        }
        Poll::Ready(next)
    }

    /// Cancels a call whose responses the client has dropped.
    pub(crate) fn drop_feed_call(&mut self, id: FeedCallId) {
        let Some(call) = self.feed_calls.calls.get_mut(&id) else {
            return;
        };
        call.is_dropped = true;
        if call.is_broken {
            self.feed_calls.calls.remove(&id);
        }
        self.send_on_feed_call(id, vec![FromClient::Cancel]);
    }

    /// Sends the new messages of all calls.
    pub(crate) fn deliver_feed_messages(&mut self) {
        loop {
            let mut ready = self.cluster.take_ready_feed_calls().peekable();
            if ready.peek().is_none() {
                return;
            }
            for id in ready {
                match self.feed_calls.servers.remove(&id) {
                    Some(server) => server.wake(),
                    None => self.send_feed_messages(id),
                }
            }
        }
    }

    /// Sends the messages of a call, as far as its window allows.
    fn send_feed_messages(&mut self, id: FeedCallId) {
        let now_ms = self.now_ms();
        let Some(call) = self.feed_calls.calls.get_mut(&id) else {
            return;
        };
        // On a slow link, each message is a frame, and the store waits while its buffer is full.
        let is_slow = self.network.bandwidth.rate.is_some();
        let is_buffer_full = call.responses.last_arrival > self.now + BUFFER_TIME;
        let unread_before = call.unread;
        while !(call.has_ended || call.is_broken)
            && call.unread < WINDOW
            && !(is_slow && (is_buffer_full || call.unread > unread_before))
            && let Some(next) = self.cluster.next_feed_message(now_ms, id)
        {
            let node = call.node;
            self.recorder.log(self.now, || {
                format!("{node} sends on {id}: {}", describe_feed::response(&next))
            });
            match &next {
                Ok(message) => self.recorder.frame(self.now, &message.encode_to_vec()),
                Err(_) => self.cluster.close_feed_call(id),
            }
            call.has_ended = next.is_err();
            call.unread += 1;
            call.responses.unsent.push(next);
        }
        let has_more = is_slow && call.unread > unread_before;
        self.transmit(id, Direction::ToClient);
        if has_more {
            self.send_feed_messages(id);
        }
    }

    fn transmit(&mut self, id: FeedCallId, way: Direction) {
        let call = self.feed_calls.calls.get_mut(&id);
        let Some(call) = call.filter(|call| !call.is_broken) else {
            return;
        };
        let (now, client, node) = (self.now, call.client, call.node);
        let bytes = match way {
            Direction::ToClient if self.network.bandwidth.rate.is_some() => {
                let messages = call.responses.unsent.iter().flatten();
                messages.map(Message::encoded_len).sum()
            }
            _ => 0,
        };
        let deliver = |last: &mut Instant| {
            let events = &mut self.fault_events;
            let passed_at = self.network.bandwidth.pass(now, client, way, bytes);
            (self.network).deliver_on_stream(passed_at, client, node, last, way, events)
        };
        let times = (now, call.stall_max);
        let next = match way {
            Direction::ToServer => call.requests.send((id, way), times, deliver),
            Direction::ToClient => call.responses.send((id, way), times, deliver),
        };
        if let Some((at, event)) = next {
            self.queue.push(at, Event::Feed(event));
        }
    }

    pub(crate) fn feed_event(&mut self, event: FeedEvent) {
        match event {
            FeedEvent::Arrive(id, Direction::ToServer) => self.receive_feed_requests(id),
            FeedEvent::Arrive(id, Direction::ToClient) => self.receive_feed_responses(id),
            FeedEvent::Retransmit(id, way) => {
                if let Some(call) = self.feed_calls.calls.get_mut(&id) {
                    match way {
                        Direction::ToServer => call.requests.is_blocked = false,
                        Direction::ToClient => call.responses.is_blocked = false,
                    }
                }
                self.transmit(id, way);
            }
            FeedEvent::Break(id) => self.break_feed_call(id),
            FeedEvent::Refuse(waiter) => {
                if let Some(error) = self.feed_calls.refused.remove(&waiter) {
                    self.deliver(waiter, Reply::Stream(Err(error)));
                }
            }
        }
    }

    fn receive_feed_requests(&mut self, id: FeedCallId) {
        let now_ms = self.now_ms();
        let Some(call) = self.feed_calls.calls.get_mut(&id) else {
            return;
        };
        let (node, frame) = (call.node, call.requests.in_flight.pop_front());
        for message in frame.unwrap_or_default() {
            match message {
                FromClient::Request(request) => {
                    self.recorder.log(self.now, || {
                        format!("{node} gets on {id}: {}", describe_feed::request(&request))
                    });
                    self.cluster.feed_request(now_ms, id, request);
                }
                FromClient::CloseRequests => self.cluster.end_feed_call(id, CallEnd::Cancelled),
                FromClient::Cancel => {
                    self.log(|| format!("{node} learns that {id} is cancelled"));
                    self.release_stream(id);
                    self.cluster.close_feed_call(id);
                    self.feed_calls.calls.remove(&id);
                }
            }
        }
    }

    fn receive_feed_responses(&mut self, id: FeedCallId) {
        let Some(call) = self.feed_calls.calls.get_mut(&id) else {
            return;
        };
        for next in call.responses.in_flight.pop_front().unwrap_or_default() {
            call.inbox.push_back(feed::to_response(&call.address, next));
        }
        self.feed_calls.woken.extend(call.reader.take());
    }

    /// Breaks the calls of a client to one node, or to all. Returns `false` if there is none.
    pub(crate) fn break_feed_calls(&mut self, client: ClientId, node: Option<Node>) -> bool {
        let calls = self.feed_calls.calls.iter();
        let open = calls.filter(|(_, call)| call.client == client && !call.is_broken);
        let selected = open.filter(|(_, call)| node.is_none_or(|node| node == call.node));
        let ids: Vec<FeedCallId> = selected.map(|(id, _)| *id).collect();
        ids.iter().for_each(|id| self.break_feed_call(*id));
        !ids.is_empty()
    }

    /// Ends a call on both sides. Messages in flight are lost.
    fn break_feed_call(&mut self, id: FeedCallId) {
        let call = self.feed_calls.calls.get(&id).filter(|it| !it.is_broken);
        let Some(client) = call.map(|call| call.client) else {
            return;
        };
        let is_open = self.is_open(client);
        self.log(|| format!("{id} of {client} breaks"));
        self.release_stream(id);
        self.cluster.close_feed_call(id);
        let Some(call) = self.feed_calls.calls.get_mut(&id) else {
            return;
        };
        call.is_broken = true;
        call.requests.in_flight.clear();
        call.responses.in_flight.clear();
        call.inbox.push_back(Err(match is_open {
            true => TransportError::Broken {
                address: call.address.clone(),
                message: "connection reset".into(),
                sent: true,
            },
            false => TransportError::Closed { sent: true },
        }));
        self.feed_calls.woken.extend(call.reader.take());
        if call.is_dropped {
            self.feed_calls.calls.remove(&id);
        }
    }

    /// Wakes the readers of a client that was paused.
    pub(crate) fn wake_feed_readers(&mut self, client: ClientId) {
        let FeedCalls { calls, woken, .. } = &mut self.feed_calls;
        let calls = calls.values_mut().filter(|call| call.client == client);
        woken.extend(calls.filter_map(|call| call.reader.take()));
    }
}
