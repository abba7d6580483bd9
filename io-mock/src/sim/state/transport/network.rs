//! The network between clients and nodes: latencies, lost messages, outages. It decides when a
//! message arrives; the other modules transport it.
//!
//! Each client has one link to each node. Traffic between nodes does not exist, except that a read
//! index takes the [time between two zones](Zones::between).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::Instant;

use super::bandwidth::Bandwidth;
pub(crate) use super::bandwidth::Direction;
use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::config::{Latency, SimConfig};
use crate::sim::fault_plan::events::FaultEvents;
use crate::sim::fault_plan::list::Fault;
use crate::sim::real_driver::{NewRealDriver, OnRealCluster};
use crate::sim::rng::SimRng;

/// The kind of a node's outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    /// Its host rejects connections.
    ConnectionRefused,
    /// There is no response at all.
    Blackhole,
}

/// The outcome of sending a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The connection is refused, which the client learns at this time.
    Refused(Instant),
    /// The request is sent.
    Sent {
        /// When its bytes leave the client. If that is after the deadline, the request is never
        /// sent.
        departs: Instant,
        /// When it arrives; `None` if it is lost.
        arrives: Option<Instant>,
        /// When a duplicate arrives.
        again: Option<Instant>,
    },
}

/// The outcome of sending a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamDelivery {
    /// It arrives at this time.
    Arrives(Instant),
    /// It is lost, and neither side notices.
    Lost,
    /// The stream breaks, which both sides notice at this time.
    Breaks(Instant),
}

/// The zones of the nodes. All clients are in zone 0, and so is a node without an entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct Zones {
    /// The additional time of a message from one zone to another.
    pub(crate) distance: Duration,
    pub(crate) of_nodes: BTreeMap<Node, u64>,
}

impl Zones {
    fn of(&self, node: Node) -> u64 {
        self.of_nodes.get(&node).copied().unwrap_or(0)
    }

    /// The additional time of a message between two nodes.
    pub(crate) fn between(&self, one: Node, other: Node) -> Duration {
        self.distance * u32::from(self.of(one) != self.of(other))
    }

    /// The additional time of a message between a client and a node.
    fn distance_of(&self, node: Node) -> Duration {
        self.distance * u32::from(self.of(node) != 0)
    }
}

/// All links.
pub(crate) struct Network {
    rng: SimRng,
    latency: Latency,
    ordered: bool,
    links: BTreeMap<(ClientId, Node), Link>,
    down: BTreeMap<Node, Outage>,
    /// Slow nodes: until when, and the longest additional delay.
    slow: BTreeMap<Node, (Instant, Duration)>,
    /// The additional time of all replies of a node.
    late: BTreeMap<Node, Duration>,
    /// The times until which the processes of nodes stand still. Their hosts keep the requests.
    paused: BTreeMap<Node, Instant>,
    pub(crate) zones: Zones,
    pub(crate) bandwidth: Bandwidth,
    /// The result of all attempts to connect while open connections keep working, as when DNS is
    /// down. It affects only real connections: the simulator has no others than its links.
    #[cfg_attr(not(all(feature = "serve", feature = "workloads")), allow(dead_code))]
    pub(crate) failing_connects: Option<Outage>,
    /// Counts the changes of the [states of links](LinkState).
    revision: u64,
    /// Set if clients have real connections, which follow the states of the links.
    pub(crate) real_drivers: Option<NewRealDriver>,
    /// Set if those connections go to real servers instead.
    pub(crate) real_cluster: Option<Arc<OnRealCluster>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    /// Since when the link is connected; `None` before the first request and after a break.
    connected: Option<Instant>,
    /// When the last request and the last reply arrived.
    last_request: Instant,
    last_reply: Instant,
    /// Until when the link is partitioned.
    cut_until: Instant,
    /// Until when replies are lost.
    deaf_until: Instant,
    /// Whether the connection has lost a message without breaking.
    has_lost: bool,
    /// When the last delayed message arrives.
    delayed_until: Instant,
    /// The additional time of the next request.
    next_delay: Option<Duration>,
    /// The number of resets of its connection.
    resets: u32,
}

/// The faults of a link, for real connections.
#[cfg(all(feature = "serve", feature = "workloads"))]
pub(crate) struct LinkState {
    pub(crate) resets: u32,
    pub(crate) cut_until: Instant,
    pub(crate) deaf_until: Instant,
    pub(crate) outage: Option<Outage>,
    /// Until when the node is slow, and the longest additional delay.
    pub(crate) slow: Option<(Instant, Duration)>,
    pub(crate) paused_until: Instant,
    pub(crate) distance: Duration,
    /// The bytes per second of each connection.
    pub(crate) rate: Option<u64>,
}

/// The additional time of a delayed message; sometimes longer than every deadline.
const DELAY: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(20)..=Duration::from_secs(6);
/// One in so many delays is a long one.
const LONG_DELAY_ONE_IN: u64 = 20;
const LONG_DELAY: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(6)..=Duration::from_secs(70);
/// The timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The additional time of a delayed timestamp.
pub(crate) const TSO_DELAY: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(5)..=Duration::from_millis(1_500);

impl Network {
    pub(crate) fn new(config: &SimConfig) -> Self {
        Network {
            rng: SimRng::stream(config.seed, "network"),
            latency: config.latency,
            ordered: config.in_order_delivery,
            links: BTreeMap::new(),
            down: BTreeMap::new(),
            slow: BTreeMap::new(),
            late: BTreeMap::new(),
            paused: BTreeMap::new(),
            zones: Zones::default(),
            bandwidth: Bandwidth::default(),
            failing_connects: None,
            revision: 0,
            real_drivers: None,
            real_cluster: None,
        }
    }

    /// Ends all outages, partitions and slow phases.
    pub(crate) fn repair(&mut self) {
        self.revision += 1;
        self.down.clear();
        self.slow.clear();
        for link in self.links.values_mut() {
            link.cut_until = Instant::ZERO;
            link.deaf_until = Instant::ZERO;
            link.next_delay = None;
        }
    }

    /// Makes a node slower until a given time, by at most `more`.
    pub(crate) fn slow_down(&mut self, node: Node, until: Instant, more: Duration) {
        self.revision += 1;
        self.slow.insert(node, (until, more));
    }

    /// Limits the bytes per second of all clients.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn set_rate(&mut self, rate: Option<u64>) {
        self.revision += 1;
        self.bandwidth.rate = rate;
    }

    /// Delays all replies of a node by `more`.
    pub(crate) fn delay_replies(&mut self, node: Node, more: Duration) {
        self.late.insert(node, more);
    }

    /// Makes the process of a node stand still until a given time.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn pause(&mut self, node: Node, until: Instant) {
        self.revision += 1;
        self.paused.insert(node, until);
    }

    fn paused_until(&self, node: Node) -> Instant {
        self.paused.get(&node).copied().unwrap_or_default()
    }

    /// Delays the next request on a link by `more`.
    pub(crate) fn delay_next_request(&mut self, client: ClientId, node: Node, more: Duration) {
        self.links.entry((client, node)).or_default().next_delay = Some(more);
    }

    /// The additional delay of a node's reply.
    fn lateness(&self, node: Node) -> Duration {
        self.late.get(&node).copied().unwrap_or_default() + self.zones.distance_of(node)
    }

    /// The additional time until a node reads a request that is sent now.
    fn slowness(&self, now: Instant, node: Node, fault_events: &mut FaultEvents) -> Duration {
        let drawn = match self.slow.get(&node) {
            Some(&(until, more)) if now < until => fault_events
                .rng(Fault::SlowStore)
                .duration(Duration::ZERO..=more),
            _ => Duration::ZERO,
        };
        let pause = self.paused_until(node).since(now);
        pause.max(drawn + self.zones.distance_of(node))
    }

    /// Whether a partition separates a client from a node.
    pub(crate) fn is_cut(&self, now: Instant, client: ClientId, node: Node) -> bool {
        let link = self.links.get(&(client, node));
        link.is_some_and(|link| now < link.cut_until)
    }

    /// Sends a request.
    pub(crate) fn request(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        fault_events: &mut FaultEvents,
    ) -> Delivery {
        let slowness = self.slowness(now, node, fault_events);
        let link = self.links.entry((client, node)).or_default();
        let latency = self.latency;
        let connected = match link.connected {
            Some(connected) => connected,
            None => match self.down.get(&node) {
                Some(Outage::ConnectionRefused) => {
                    return Delivery::Refused(now + latency.draw(&mut self.rng) * 2);
                }
                // The connection attempt gets no response either.
                Some(Outage::Blackhole) => Instant::FAR_FUTURE,
                None => {
                    let from = now.max(link.cut_until);
                    let one_way = latency.draw(&mut self.rng) + self.zones.distance_of(node);
                    let connected = from + one_way * 2;
                    link.connected = Some(connected);
                    connected
                }
            },
        };
        let departs = now.max(connected);
        if departs == Instant::FAR_FUTURE {
            link.has_lost = true;
            return Delivery::Sent {
                departs,
                arrives: None,
                again: None,
            };
        }
        let lost = departs < link.cut_until
            || fault_events.hits(now, Fault::DropRequest)
            || self.down.contains_key(&node);
        link.has_lost |= lost;
        let mut arrives = departs + latency.draw(&mut self.rng) + slowness;
        let aimed = link.next_delay.take();
        if let Some(later) = aimed.or_else(|| fault_events.draw(now, Fault::Delay, delay)) {
            arrives = arrives + later;
            link.delayed_until = link.delayed_until.max(arrives);
        } else if self.ordered {
            arrives = arrives.max(link.last_request);
            link.last_request = arrives;
        }
        let again = fault_events.draw(now, Fault::Duplicate, |rng| {
            departs + latency.draw(rng) + delay(rng)
        });
        Delivery::Sent {
            departs,
            arrives: (!lost).then_some(arrives),
            again,
        }
    }

    /// Sends a reply. Returns when it arrives, or `None` if it is lost.
    pub(crate) fn reply(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        fault_events: &mut FaultEvents,
    ) -> Option<Instant> {
        let lateness = self.lateness(node);
        let link = self.links.entry((client, node)).or_default();
        if now < link.cut_until
            || now < link.deaf_until
            || fault_events.hits(now, Fault::DropResponse)
        {
            link.has_lost = true;
            return None;
        }
        let mut arrives = now + self.latency.draw(&mut self.rng) + lateness;
        if let Some(later) = fault_events.draw(now, Fault::Delay, delay) {
            arrives = arrives + later;
            link.delayed_until = link.delayed_until.max(arrives);
        } else if self.ordered {
            arrives = arrives.max(link.last_reply);
            link.last_reply = arrives;
        }
        Some(arrives)
    }

    /// Opens a stream. Returns when it is open, or when the attempt has failed.
    pub(crate) fn connect(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
    ) -> Result<Instant, Instant> {
        let link = self.links.entry((client, node)).or_default();
        let round_trip = (self.latency.draw(&mut self.rng) + self.zones.distance_of(node)) * 2;
        match self.down.get(&node) {
            Some(Outage::ConnectionRefused) => Err(now + round_trip),
            Some(Outage::Blackhole) => Err(now + CONNECT_TIMEOUT),
            None if link.cut_until > now + CONNECT_TIMEOUT => Err(now + CONNECT_TIMEOUT),
            None => Ok(now.max(link.cut_until) + round_trip),
        }
    }

    /// Sends a frame on a stream. It arrives after the previous one.
    pub(crate) fn deliver_on_stream(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        last: &mut Instant,
        way: Direction,
        fault_events: &mut FaultEvents,
    ) -> StreamDelivery {
        let slowness = match way {
            Direction::ToServer => self.slowness(now, node, fault_events),
            Direction::ToClient => self.lateness(node),
        };
        let link = self.links.entry((client, node)).or_default();
        let deaf = way == Direction::ToClient && now < link.deaf_until;
        if now < link.cut_until || deaf || self.down.contains_key(&node) {
            link.has_lost = true;
            return StreamDelivery::Lost;
        }
        let fault = match way {
            Direction::ToServer => Fault::DropRequest,
            Direction::ToClient => Fault::DropResponse,
        };
        let mut arrives = now + self.latency.draw(&mut self.rng) + slowness;
        if fault_events.hits(now, fault) {
            // No later frame overtakes the break.
            *last = arrives.max(*last);
            return StreamDelivery::Breaks(arrives);
        }
        let aimed = link.next_delay.take_if(|_| way == Direction::ToServer);
        if let Some(later) = aimed.or_else(|| fault_events.draw(now, Fault::Delay, delay)) {
            // The frames behind it are late as well.
            arrives = arrives + later;
            link.delayed_until = link.delayed_until.max(arrives);
        }
        *last = arrives.max(*last);
        StreamDelivery::Arrives(*last)
    }

    /// Breaks the connection of a link. The next request reconnects.
    pub(crate) fn disconnect(&mut self, client: ClientId, node: Node) {
        let link = self.links.entry((client, node)).or_default();
        (link.connected, link.has_lost) = (None, false);
        link.resets += 1;
        self.revision += 1;
    }

    /// Partitions a link. The connection seems to stay open.
    pub(crate) fn partition_until(&mut self, client: ClientId, node: Node, until: Instant) {
        self.revision += 1;
        self.links.entry((client, node)).or_default().cut_until = until;
    }

    /// Ends the partition of a link early.
    pub(crate) fn end_partition(&mut self, client: ClientId, node: Node) {
        self.partition_until(client, node, Instant::ZERO);
        // New requests must not queue behind those that were to leave at the planned end.
        self.links.entry((client, node)).or_default().last_request = Instant::ZERO;
    }

    /// Partitions all clients from a node.
    pub(crate) fn partition_all_until(&mut self, node: Node, until: Instant) {
        self.revision += 1;
        let links = self.links.iter_mut().filter(|((_, to), _)| *to == node);
        links.for_each(|(_, link)| link.cut_until = until);
    }

    /// Loses all replies on a link; requests still arrive.
    pub(crate) fn drop_replies_until(&mut self, client: ClientId, node: Node, until: Instant) {
        self.revision += 1;
        self.links.entry((client, node)).or_default().deaf_until = until;
    }

    /// Makes a node unreachable.
    pub(crate) fn take_down(&mut self, node: Node, down: Outage) {
        self.revision += 1;
        self.down.insert(node, down);
        let links = self.links.iter_mut().filter(|((_, to), _)| *to == node);
        links.for_each(|(_, link)| link.has_lost = true);
    }

    /// Makes a node reachable again.
    pub(crate) fn bring_up(&mut self, node: Node) {
        self.revision += 1;
        self.down.remove(&node);
    }

    pub(crate) fn is_up(&self, node: Node) -> bool {
        !self.down.contains_key(&node)
    }

    /// All links that were ever used.
    pub(crate) fn links(&self) -> Vec<(ClientId, Node)> {
        self.links.keys().copied().collect()
    }

    /// Notes that a node has received a request and will not respond.
    pub(crate) fn mark_lost(&mut self, client: ClientId, node: Node) {
        if let Some(link) = self.links.get_mut(&(client, node)) {
            link.has_lost = true;
        }
    }

    /// The links whose connection has lost a message, or still delays one.
    pub(crate) fn stalled_links(&self, now: Instant) -> Vec<(ClientId, Node)> {
        let stalled = self
            .links
            .iter()
            .filter(|(_, link)| link.has_lost || link.delayed_until > now);
        stalled.map(|(ends, _)| *ends).collect()
    }

    /// Removes the links of a closed client, unless its driver is real: that may outlive it.
    pub(crate) fn forget(&mut self, client: ClientId) {
        if self.real_drivers.is_none() {
            self.remove_links(client);
        }
    }

    pub(crate) fn remove_links(&mut self, client: ClientId) {
        self.links.retain(|(owner, _), _| *owner != client);
    }
}

#[cfg(all(feature = "serve", feature = "workloads"))]
impl Network {
    /// Makes a link known, so that faults can hit it.
    pub(crate) fn add_link(&mut self, client: ClientId, node: Node) {
        self.links.entry((client, node)).or_default();
        self.revision += 1;
    }

    pub(crate) fn link_state(&self, client: ClientId, node: Node) -> LinkState {
        let link = self.links.get(&(client, node)).copied().unwrap_or_default();
        LinkState {
            resets: link.resets,
            cut_until: link.cut_until,
            deaf_until: link.deaf_until,
            outage: self.down.get(&node).copied(),
            slow: self.slow.get(&node).copied(),
            paused_until: self.paused_until(node),
            distance: self.zones.distance_of(node),
            rate: self
                .bandwidth
                .rate
                .filter(|_| matches!(node, Node::Store(_))),
        }
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }
}

/// The additional time of a delayed message.
pub(crate) fn delay(rng: &mut SimRng) -> Duration {
    match rng.below(LONG_DELAY_ONE_IN) {
        0 => rng.duration(LONG_DELAY),
        _ => rng.duration(DELAY),
    }
}
