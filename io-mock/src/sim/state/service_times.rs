//! The time that servers need for requests, as the run's [`Timing`] gives it.
//!
//! As in TiKV's scheduler, a write waits for the latches of its keys, and is then checked. One that
//! changes nothing, or only takes pessimistic locks, returns at once. Any other keeps its latches
//! until it is applied, and reads meanwhile see the old data or its locks in memory.
//!
//! Deliberately absent: a limit on the throughput of a store. Writes of different keys do not wait
//! for each other.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Instant, TransportError};
use tikv_core::wire::{Command, Response};

use super::{Event, ServeResult, SimState, died};
use crate::address_book::Node;
use crate::cluster::lock_wait::WaiterId;
use crate::cluster::region::errors::deadline_exceeded;
use crate::cluster::region::{RegionId, StoreId};
use crate::cluster::request_hook::keys;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::rng::SimRng;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::etcd::needs_etcd;
use crate::sim::state::transport::reply_route::ReplyRoute;
use crate::sim::timing::Timing;
use crate::sim::trace::describe::RequestRef;

const STALL_MS: RangeInclusive<u64> = 100..=10_000;
const SLOW_ETCD_MS: RangeInclusive<u64> = 500..=10_000;
/// The time of a request to a slow etcd; sometimes longer than clients wait for PD.
const ETCD_REQUEST_MS: RangeInclusive<u64> = 100..=4_000;

/// The requests that servers are working on.
pub(crate) struct ServiceTimes {
    pub(crate) timing: Timing,
    rng: SimRng,
    requests: BTreeMap<WaiterId, InService>,
    /// The end of the last write of each key.
    latches: BTreeMap<(StoreId, Bytes), Instant>,
    /// The stalled stores, with the requests that they have received.
    stalled: BTreeMap<StoreId, Vec<WaiterId>>,
}

/// A request whose response has not left its server.
struct InService {
    node: Node,
    address: Arc<str>,
    stage: Stage,
    route: Option<ReplyRoute>,
}

enum Stage {
    /// It waits for a latch, or for the end of a stall.
    Queued {
        client: ClientId,
        command: Box<Command>,
        arrived: Instant,
    },
    Executed(Box<Result<Response, TransportError>>),
    /// It gets no response. Its route is kept, since a gRPC server would report its loss.
    Dropped,
}

impl ServiceTimes {
    pub(crate) fn new(seed: u64) -> Self {
        ServiceTimes {
            timing: Timing::default(),
            rng: SimRng::stream(seed, "service times"),
            requests: BTreeMap::new(),
            latches: BTreeMap::new(),
            stalled: BTreeMap::new(),
        }
    }

    /// Sets the way by which the response will return.
    pub(crate) fn set_route(&mut self, ticket: WaiterId, route: ReplyRoute) {
        if let Some(request) = self.requests.get_mut(&ticket) {
            request.route = Some(route);
        }
    }

    /// The time from which a request can be executed or refused; the far future during a stall.
    fn ready_at(&self, node: Node, command: &Command, arrived: Instant) -> Instant {
        let Node::Store(store) = node else {
            return Instant::ZERO;
        };
        // gRPC's own threads answer health checks.
        if self.stalled.contains_key(&store) && !matches!(command, Command::HealthCheck(_)) {
            return Instant::FAR_FUTURE;
        }
        if self.latches.is_empty() || !takes_latches(command) {
            return Instant::ZERO;
        }
        let end_of = |key| self.latches.get(&(store, key)).copied();
        let ends = keys(command).into_iter().filter_map(end_of);
        let free_at = ends.max().unwrap_or(Instant::ZERO);
        // TiKV has a timer for each request that waits for a latch.
        match request::context(command).map_or(0, |it| it.max_execution_duration_ms) {
            0 => free_at,
            limit_ms => free_at.min(arrived + Duration::from_millis(limit_ms.saturating_add(1))),
        }
    }

    fn draw_millis(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.rng.log_uniform(range))
    }
}

impl SimState {
    pub(crate) fn set_timing(&mut self, timing: Timing) {
        self.service.timing = timing;
        let tick_ms = timing.tick.as_millis() as u64;
        self.cluster.pd_mut().set_tso_tick(tick_ms);
    }

    /// Serves a request that has arrived at its node.
    pub(crate) fn serve(
        &mut self,
        client: ClientId,
        node: Node,
        asked: RequestRef<'_>,
        whole: Command,
        address: &Arc<str>,
    ) -> ServeResult {
        if let Some(result) = self.sick_result(node, asked, address) {
            return result;
        }
        let ready_at = self.service.ready_at(node, &whole, self.now);
        if ready_at > self.now {
            let stage = Stage::Queued {
                client,
                command: Box::new(whole),
                arrived: self.now,
            };
            return self.keep_until(ready_at, node, address, stage);
        }
        // The execution may change whether the next such read needs a read index.
        let to_leader = self
            .read_index_source(node, asked)
            .map_or(Duration::ZERO, |it| self.network.zones.between(node, it));
        let result = match self.execute(client, node, asked, whole, address) {
            ServeResult::Reply(result) => result,
            other => return other,
        };
        if let Ok(response) = &result {
            self.count_check_response(client, node, asked, response);
        }
        let time = match (node, &result) {
            (Node::Store(store), Ok(response)) => {
                self.occupy_store(store, asked, response) + to_leader * 2
            }
            (Node::Pd(_), Ok(_)) if needs_etcd(asked.command) => self.etcd_time(),
            _ => Duration::ZERO,
        };
        if time.is_zero() {
            return ServeResult::Reply(result);
        }
        let stage = Stage::Executed(Box::new(result));
        self.keep_until(self.now + time, node, address, stage)
    }

    /// Keeps the changes of a request from being applied at once. Returns its region if it does.
    pub(super) fn begin_slow_write(&mut self, asked: RequestRef<'_>) -> Option<RegionId> {
        let is_slow = !self.service.timing.write.is_zero() && is_txn_write(asked.command);
        let region = asked.context.filter(|_| is_slow)?.region_id;
        self.cluster.pause_apply(region);
        Some(region)
    }

    /// Returns the time that an executed request takes. A write has its latches for that time.
    fn occupy_store(
        &mut self,
        store: StoreId,
        asked: RequestRef<'_>,
        response: &Response,
    ) -> Duration {
        let (timing, command) = (self.service.timing, asked.command);
        if timing.write.is_zero() || !request::is_write(command) {
            return timing.scan_row * scanned_rows(response) as u32;
        }
        let id = asked.context.map_or(0, |context| context.region_id);
        let region = self.cluster.region(id);
        let is_proposed = match is_txn_write(command) {
            true => region.is_some_and(|region| !region.unapplied_writes.is_empty()),
            false => request::region_error(response).is_none(),
        };
        if !is_proposed {
            return Duration::ZERO;
        }
        let time = (self.service.rng).duration(timing.write / 2..=timing.write_max());
        self.schedule(time, Event::FaultEffect(FaultEffect::Apply(id)));
        for key in keys(command).into_iter().filter(|_| takes_latches(command)) {
            self.service.latches.insert((store, key), self.now + time);
        }
        time
    }

    fn etcd_time(&self) -> Duration {
        let slow = self.faults.pd.slow_etcd;
        let slow = slow.filter(|(until, _)| self.now < *until);
        slow.map_or(Duration::ZERO, |(_, time)| time)
    }

    fn keep_until(
        &mut self,
        at: Instant,
        node: Node,
        address: &Arc<str>,
        stage: Stage,
    ) -> ServeResult {
        let ticket = self.cluster.next_waiter_id();
        let request = InService {
            node,
            address: address.clone(),
            stage,
            route: None,
        };
        self.continue_at(at, ticket, request);
        ServeResult::Waiting(ticket)
    }

    fn continue_at(&mut self, at: Instant, ticket: WaiterId, request: InService) {
        match request.node {
            Node::Store(store) if at == Instant::FAR_FUTURE => {
                self.service.stalled.entry(store).or_default().push(ticket);
            }
            _ => self.queue.push(at, Event::Service(ticket)),
        }
        self.service.requests.insert(ticket, request);
    }

    /// Executes a queued request, or sends the response of an executed one.
    pub(super) fn continue_service(&mut self, ticket: WaiterId) {
        let Some(mut request) = self.service.requests.remove(&ticket) else {
            return;
        };
        if let Stage::Queued {
            command, arrived, ..
        } = &request.stage
        {
            let ready_at = self.service.ready_at(request.node, command, *arrived);
            if ready_at > self.now {
                return self.continue_at(ready_at, ticket, request);
            }
        }
        let served = match std::mem::replace(&mut request.stage, Stage::Dropped) {
            Stage::Queued {
                client,
                command,
                arrived,
            } => self.serve_queued(client, &command, arrived, &request),
            Stage::Executed(result) => ServeResult::Reply(*result),
            Stage::Dropped => ServeResult::Dropped,
        };
        match served {
            ServeResult::Reply(result) => self.reply_on(request.route, result),
            ServeResult::Waiting(next) => {
                if let Some(route) = request.route {
                    self.set_reply_route(next, route);
                }
            }
            ServeResult::Dropped => _ = self.service.requests.insert(ticket, request),
        }
    }

    /// Serves a request that has waited, unless its execution limit has passed.
    fn serve_queued(
        &mut self,
        client: ClientId,
        command: &Command,
        arrived: Instant,
        InService { node, address, .. }: &InService,
    ) -> ServeResult {
        let context = request::context(command);
        let asked = RequestRef { context, command };
        let limit = Duration::from_millis(context.map_or(0, |it| it.max_execution_duration_ms));
        if !limit.is_zero()
            && self.now.since(arrived) > limit
            && let Some(refusal) = request::region_error_reply(command, deadline_exceeded())
        {
            let result = Ok(refusal);
            self.recorder
                .served(self.now, client, *node, asked, &result);
            return ServeResult::Reply(result);
        }
        self.serve(client, *node, asked, command.clone(), address)
    }

    /// Fails the requests of a node that stops.
    pub(super) fn abort_service(&mut self, node: Node) {
        let requests = self.service.requests.values_mut();
        for request in requests.filter(|request| request.node == node) {
            request.stage = Stage::Executed(Box::new(Err(died(&request.address))));
        }
        if let Node::Store(store) = node {
            self.end_stall(store);
        }
    }

    /// Makes a store execute nothing but health checks.
    pub(crate) fn stall(&mut self, store: StoreId) {
        self.log(|| format!("s{store} stalls"));
        self.service.stalled.entry(store).or_default();
    }

    pub(crate) fn end_stall(&mut self, store: StoreId) {
        let Some(received) = self.service.stalled.remove(&store) else {
            return;
        };
        self.log(|| format!("the stall of s{store} ends"));
        for ticket in received {
            self.queue.push(self.now, Event::Service(ticket));
        }
    }

    /// Draws whether a slow store stalls for a while. Returns whether it does.
    pub(crate) fn maybe_stall(&mut self, store: StoreId) -> bool {
        let stalls = self.service.timing.stalls && self.service.rng.bool();
        if stalls {
            self.stall(store);
            let time = self.service.draw_millis(STALL_MS);
            self.schedule(time, Event::FaultEffect(FaultEffect::EndStall(store)));
        }
        stalls
    }

    /// Draws whether etcd is slow for a while. Returns whether it is.
    pub(crate) fn maybe_slow_etcd(&mut self) -> bool {
        let is_slow = self.service.timing.slow_etcd && self.service.rng.bool();
        if is_slow {
            let until = self.now + self.service.draw_millis(SLOW_ETCD_MS);
            let time = self.service.draw_millis(ETCD_REQUEST_MS);
            self.log(|| format!("PD's etcd takes {time:?} until {} ms", until.as_millis()));
            self.faults.pd.slow_etcd = Some((until, time));
        }
        is_slow
    }
}

fn is_txn_write(command: &Command) -> bool {
    request::is_write(command)
        && !command.label().starts_with("Raw")
        && !matches!(command, Command::DeleteRange(_))
}

fn takes_latches(command: &Command) -> bool {
    is_txn_write(command) || matches!(command, Command::RawCompareAndSwap(_))
}

fn scanned_rows(response: &Response) -> usize {
    match response {
        Response::Scan(scan) => scan.pairs.len(),
        Response::RawScan(scan) => scan.kvs.len(),
        Response::RawBatchScan(scan) => scan.kvs.len(),
        Response::ScanLock(scan) => scan.locks.len(),
        _ => 0,
    }
}
