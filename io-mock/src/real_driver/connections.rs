//! The connections of a run. Applies to them the state of the simulator's links, and the
//! [faults](super::faults) that only they have.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tikv_core::driver::Instant;

use super::faults::{NetworkFault, Schedule};
use crate::address_book::Node;
use crate::network::{Admission, Connection, Link, Stream};
use crate::sim::real_driver::RealDriver;
use crate::sim::state::transport::network::Outage;
use crate::sim::state::{Phase, SimState};
use crate::sim::{ClientId, SimConfig, SimRng};

/// The duration of a fault. Some are longer than the user timeout and the timeout of pings.
const FAULT_MS: RangeInclusive<u64> = 50..=15_000;
const HIGH_LATENCY: Duration = Duration::from_millis(400);
const LOW_BYTES_PER_SECOND: u64 = 500;
/// Longer than a client waits for PD's members.
const SLOW_HANDSHAKE: Duration = Duration::from_millis(1_200);
/// Smaller than most requests.
const SMALL_BUFFER_BYTES: usize = 64;
/// `NO_ERROR`, `INTERNAL_ERROR`, `PROTOCOL_ERROR`, `CANCEL` and `ENHANCE_YOUR_CALM`. `REFUSED_STREAM`
/// is absent: it promises that a call was not executed, and these faults also hit executed ones.
const HTTP2_CODES: [u32; 5] = [0, 2, 1, 8, 11];
/// The number of drivers whose recovery is checked.
const KEPT_MAX: usize = 2;

pub(super) struct Connections {
    open: Vec<Open>,
    /// The faults of new connections, and when they end.
    connects: BTreeMap<(ClientId, Node), (NetworkFault, Instant)>,
    schedule: Schedule,
    rng: SimRng,
    drivers: BTreeMap<ClientId, Weak<RealDriver>>,
    /// The drivers that outlive their clients, the one with the latest lasting fault last.
    kept: Vec<(ClientId, Arc<RealDriver>)>,
    /// The revision of the simulator's network and the phase that have been applied.
    applied: Option<(u64, Phase)>,
    next_change: Instant,
}

struct Open {
    client: ClientId,
    node: Node,
    connection: Connection,
    /// The resets of the simulator's link before it was opened.
    resets: u32,
    latency: Duration,
    /// A fault that ends, and when it does.
    fault: Option<(NetworkFault, Instant)>,
    applied: Condition,
}

/// The combined effect of all faults on a connection.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Condition {
    loses_packets: bool,
    loses_responses: bool,
    stops_reading: bool,
    link: Link,
}

impl Connections {
    pub(super) fn new(config: &SimConfig) -> Self {
        Connections {
            open: Vec::new(),
            connects: BTreeMap::new(),
            schedule: Schedule::draw(config),
            rng: SimRng::stream(config.seed, "connections"),
            drivers: BTreeMap::new(),
            kept: Vec::new(),
            applied: None,
            next_change: Instant::FAR_FUTURE,
        }
    }

    pub(super) fn add_driver(&mut self, client: ClientId, driver: &Arc<RealDriver>) {
        self.drivers.insert(client, Arc::downgrade(driver));
    }

    /// Some drivers that have met faults and have not been closed.
    pub(super) fn take_kept_drivers(&mut self) -> Vec<(ClientId, Arc<RealDriver>)> {
        self.kept.retain(|(_, driver)| !driver.is_closed());
        std::mem::take(&mut self.kept)
    }

    pub(super) fn admission(&self, state: &SimState, client: ClientId, node: Node) -> Admission {
        let link = state.network.link_state(client, node);
        let outage = link.outage.or(state.network.failing_connects);
        match (outage, self.connect_fault(state, client, node)) {
            _ if state.now < link.cut_until.max(link.deaf_until) => Admission::Lost,
            (Some(Outage::Blackhole), _) | (_, Some(NetworkFault::LostConnects)) => Admission::Lost,
            (Some(_), _) | (_, Some(NetworkFault::RefusedConnects)) => Admission::Refused,
            _ => Admission::Accepted,
        }
    }

    fn connect_fault(
        &self,
        state: &SimState,
        client: ClientId,
        node: Node,
    ) -> Option<NetworkFault> {
        let (fault, until) = self.connects.get(&(client, node))?;
        (state.phase == Phase::Faults && state.now < *until).then_some(*fault)
    }

    /// Opens a connection. Returns the client's end and the server's.
    pub(super) fn open(
        &mut self,
        state: &mut SimState,
        client: ClientId,
        node: Node,
        user_timeout: Option<Duration>,
    ) -> (Stream, Stream) {
        let usual = state.config.latency;
        let distance = state.network.link_state(client, node).distance;
        let latency = self.rng.duration(usual.min..=usual.typical) + distance;
        let link = Link::default().latency(latency);
        let set_up = match self.connect_fault(state, client, node) {
            Some(NetworkFault::SlowHandshakes) => SLOW_HANDSHAKE,
            _ => Duration::ZERO,
        };
        let ends = Stream::pair(link.set_up(set_up), user_timeout);
        state.network.add_link(client, node);
        state.log(|| format!("{client} connects to {node}"));
        self.open.push(Open {
            client,
            node,
            connection: ends.0.connection(),
            resets: state.network.link_state(client, node).resets,
            latency,
            fault: None,
            applied: Condition {
                link,
                ..Condition::default()
            },
        });
        ends
    }

    /// Injects the faults that are due, and ends others. Returns when it must be called again.
    pub(super) fn update(&mut self, state: &mut SimState) -> Instant {
        let is_unchanged = self.applied == Some((state.network.revision(), state.phase));
        if is_unchanged && state.now < self.next_change {
            return self.next_change;
        }
        self.open.retain(|open| open.connection.is_open());
        let connected: BTreeSet<ClientId> = self.open.iter().map(|open| open.client).collect();
        let is_gone = |client: &ClientId| !state.is_open(*client) && !connected.contains(client);
        for client in self
            .drivers
            .keys()
            .copied()
            .filter(is_gone)
            .collect::<Vec<_>>()
        {
            self.drivers.remove(&client);
            state.network.remove_links(client);
        }
        self.next_change = Instant::FAR_FUTURE;
        if state.phase == Phase::Faults {
            while self.inject(state).is_some() {}
            self.next_change = self.schedule.next_time().unwrap_or(Instant::FAR_FUTURE);
        }
        for open in &mut self.open {
            self.next_change = self.next_change.min(open.update(state));
        }
        self.applied = Some((state.network.revision(), state.phase));
        self.next_change
    }

    /// Injects one fault. Returns `None` if none is due.
    fn inject(&mut self, state: &mut SimState) -> Option<()> {
        let (fault, rng) = self.schedule.take_due(state.now)?;
        // Most connections to PD are idle, so stores get the larger share.
        let to_store = rng.below(3) > 0;
        let is_meant = |open: &&mut Open| matches!(open.node, Node::Store(_)) == to_store;
        let count = self.open.iter_mut().filter(is_meant).count();
        let index = rng.index(count.max(1));
        let Some(open) = self.open.iter_mut().filter(is_meant).nth(index) else {
            return Some(());
        };
        let (client, node) = (open.client, open.node);
        let until = state.now + Duration::from_millis(rng.log_uniform(FAULT_MS));
        let code = HTTP2_CODES[rng.index(HTTP2_CODES.len())];
        state.log(|| format!("{fault:?} on a connection of {client} to {node}"));
        match fault {
            NetworkFault::LostPackets
            | NetworkFault::StoppedReader
            | NetworkFault::HighLatency
            | NetworkFault::LowBandwidth => open.fault = Some((fault, until)),
            NetworkFault::RefusedConnects
            | NetworkFault::LostConnects
            | NetworkFault::SlowHandshakes => {
                open.connection.reset();
                self.connects.insert((client, node), (fault, until));
            }
            NetworkFault::GoAway => open.connection.go_away(code),
            NetworkFault::ResetStreams => open.connection.reset_streams(code),
            NetworkFault::ErrorTrailers => open.connection.send_trailers(&[("grpc-status", "14")]),
            NetworkFault::MalformedTrailers => open.connection.send_malformed_trailers(),
            NetworkFault::Mute => open.connection.mute(),
        }
        state.network.mark_lost(client, node);
        self.keep_driver(client, fault.is_lasting());
        Some(())
    }

    /// Keeps a driver that has met a fault. One with a lasting fault displaces others.
    fn keep_driver(&mut self, client: ClientId, is_lasting: bool) {
        self.kept.retain(|(_, driver)| !driver.is_closed());
        let driver = self.drivers.get(&client).and_then(Weak::upgrade);
        if let Some(driver) = driver.filter(|_| is_lasting || self.kept.is_empty()) {
            self.kept.retain(|(other, _)| *other != client);
            self.kept.push((client, driver));
            self.kept.drain(..self.kept.len().saturating_sub(KEPT_MAX));
        }
    }
}

impl Open {
    /// Applies the present faults. Returns when the next of them ends.
    fn update(&mut self, state: &SimState) -> Instant {
        let (now, link) = (state.now, state.network.link_state(self.client, self.node));
        if std::mem::replace(&mut self.resets, link.resets) != link.resets {
            self.connection.reset();
        }
        self.fault
            .take_if(|(_, until)| *until <= now || state.phase != Phase::Faults);
        let fault = self.fault.map(|(fault, _)| fault);
        let slowness = link.slow.filter(|(until, _)| now < *until);
        let latency = self.latency + slowness.map_or(Duration::ZERO, |(_, more)| more / 2);
        let usual = Link::default().latency(latency);
        let usual = link.rate.map_or(usual, |rate| usual.bytes_per_second(rate));
        let wanted = Condition {
            loses_packets: now < link.cut_until
                || link.outage == Some(Outage::Blackhole)
                || fault == Some(NetworkFault::LostPackets),
            loses_responses: now < link.deaf_until,
            stops_reading: now < link.paused_until || fault == Some(NetworkFault::StoppedReader),
            link: match fault {
                Some(NetworkFault::HighLatency) => usual.latency(latency + HIGH_LATENCY),
                Some(NetworkFault::LowBandwidth) => usual.bytes_per_second(LOW_BYTES_PER_SECOND),
                Some(NetworkFault::StoppedReader) => usual.buffer_bytes(SMALL_BUFFER_BYTES),
                _ => usual,
            },
        };
        if std::mem::replace(&mut self.applied, wanted) != wanted {
            wanted.apply(&self.connection);
        }
        let ends = [self.fault.map(|it| it.1), slowness.map(|it| it.0)];
        let ends =
            ends.into_iter()
                .flatten()
                .chain([link.cut_until, link.deaf_until, link.paused_until]);
        ends.filter(|at| now < *at)
            .min()
            .unwrap_or(Instant::FAR_FUTURE)
    }
}

impl Condition {
    fn apply(self, connection: &Connection) {
        connection.heal();
        connection.set_link(self.link);
        if self.loses_packets {
            connection.lose_packets();
        }
        if self.loses_responses {
            connection.lose_responses();
        }
        if self.stops_reading {
            connection.stop_reading();
        }
    }
}
