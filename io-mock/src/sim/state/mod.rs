//! The state of a run: the clock, scheduled events, clients, the cluster, and all messages in
//! flight.
//!
//! It is plain data behind one lock. Nothing here polls a future or wakes a task; replies are
//! collected for the executor.
//!
//! Requests travel as [unary calls](crate::sim::state::transport::unary_calls) or in
//! [batches](crate::sim::state::transport::batch_stream), timestamps on [streams of their
//! own](crate::sim::state::transport::tso_stream). The scheduler in [`faults`] injects
//! faults.

mod calls;
pub(crate) mod check_traffic;
pub(crate) mod clients;
mod event_queue;
pub(crate) mod faults;
pub(crate) mod key_splits;
mod planted;
pub(crate) mod processes;
mod recovery;
mod service_times;
mod stale_reads;
mod sweeps;
pub(crate) mod transport;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::batch_commands::frame::encode_part;
use tikv_core::driver::{Action, Instant, Reply, Responder, Rpc, TransportError, TsoRequest, Why};
use tikv_core::wire::{Command, Response};
use tikv_core::{Key, KeyRange, Timestamp};

use crate::address_book::{AddressBook, Node};
use crate::check::{GroundTruth, RawWrite};
use crate::cluster::ClusterState;
use crate::cluster::lock_wait::{CommandReply, WaiterId};
use crate::cluster::request_hook;
use crate::cluster::store::CrashPoint;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::config::SimConfig;
use crate::sim::fault_plan::aims::Aims;
use crate::sim::fault_plan::events::FaultEvents;
use crate::sim::fault_plan::list::Fault;
use crate::sim::lock_expiry::LockExpiry;
use crate::sim::lock_expiry::held_locks;
use crate::sim::operations::{Kind, RunningOperations, StreamSlot, WaitReason, Waiter};
use crate::sim::protocol_checks::ProtocolChecks;
use crate::sim::repeats::Repeats;
use crate::sim::reported_locks::ReportedLocks;
use crate::sim::rng::SimRng;
use crate::sim::state::clients::Clients;
use crate::sim::state::event_queue::EventQueue;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::state::FaultState;
use crate::sim::state::faults::undetermined_commits::InjectedError;
use crate::sim::state::key_splits::KeySplits;
use crate::sim::state::processes::Processes;
use crate::sim::state::service_times::ServiceTimes;
use crate::sim::state::transport::batch_stream::{StreamEvent, Streams};
use crate::sim::state::transport::feed_calls::{FeedCalls, FeedEvent};
use crate::sim::state::transport::http_calls::HttpCalls;
use crate::sim::state::transport::lock_waits::LockWaits;
use crate::sim::state::transport::network::{Network, Outage};
use crate::sim::state::transport::reply_route::CallId;
use crate::sim::state::transport::tso_stream::{TsoEvent, TsoStreams};
use crate::sim::state::transport::unary_calls::UnaryCalls;
use crate::sim::trace::call_log::CallLog;
use crate::sim::trace::client_history::ClientHistory;
use crate::sim::trace::describe::{self, RequestRef};
use crate::sim::trace::recorder::TraceRecorder;

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Faults have not started.
    BeforeFaults,
    /// Faults happen.
    Faults,
    /// Faults have ended at this time.
    Recovery(Instant),
}

/// The state of a run.
pub(crate) struct SimState {
    pub(crate) now: Instant,
    /// The cluster's clock at the start of the run. GC moves it forward.
    pub(crate) epoch_ms: u64,
    pub(crate) config: SimConfig,
    pub(crate) phase: Phase,
    /// Whether the run has been in [`Phase::Faults`].
    pub(crate) had_faults: bool,
    pub(crate) operations: RunningOperations,
    pub(crate) cluster: ClusterState,
    pub(crate) network: Network,
    pub(crate) faults: FaultState,
    /// Random choices that belong to no fault: who is elected, how long a store is down.
    pub(crate) rng: SimRng,
    pub(crate) recorder: TraceRecorder,
    pub(crate) protocol_checks: ProtocolChecks,
    pub(crate) repeats: Repeats,
    /// `None` unless a workload runs without faults.
    pub(crate) lock_expiry: Option<LockExpiry>,
    /// `None` unless a built-in workload runs.
    pub(crate) reported_locks: Option<ReportedLocks>,
    pub(crate) client_history: ClientHistory,
    pub(crate) fault_events: FaultEvents,
    /// Replies for the executor to hand out.
    pub(crate) replies: Vec<(Responder, Reply)>,
    /// The task that is being polled.
    pub(crate) running: (u64, Kind),
    pub(crate) queue: EventQueue<Event>,
    pub(crate) unary_calls: UnaryCalls,
    pub(crate) http_calls: HttpCalls,
    pub(crate) feed_calls: FeedCalls,
    pub(crate) streams: Streams,
    pub(crate) tso_streams: TsoStreams,
    pub(crate) lock_waits: LockWaits,
    pub(crate) service: ServiceTimes,
    pub(crate) nodes: AddressBook,
    /// When to check deadlines again.
    next_look: Instant,
    clients: Clients,
    pub(crate) processes: Processes,
    pub(crate) aims: Aims,
    pub(crate) key_splits: KeySplits,
    /// `None` unless the run is one of `simulate`.
    pub(crate) call_log: Option<CallLog>,
    /// Whether that log gets the lines of `Sim::log`.
    pub(crate) logs_notes: bool,
    /// Raw writes in the order in which they were applied.
    pub(crate) raw_writes: Vec<(Key, RawWrite)>,
    /// `None` unless a workload counts them.
    pub(crate) checks: Option<Vec<check_traffic::CheckMessage>>,
    /// See [`Shared::on_next_access`].
    on_access: Option<AccessHook>,
}

/// Sees the state before the caller of [`Shared::lock`] does.
type AccessHook = Box<dyn FnOnce(&mut SimState) + Send>;

/// A scheduled event.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// A request arrives at its node.
    Arrive(CallId),
    /// A reply or an error arrives at its client.
    Answer(CallId),
    /// The deadline of a request passes.
    Expire(CallId),
    /// An HTTP request, or its result, arrives.
    Http(Waiter),
    /// An event of a `BatchCommands` stream.
    Stream(StreamEvent),
    /// An event of a TSO stream.
    Tso(TsoEvent),
    /// An event of a call of the change data service.
    Feed(FeedEvent),
    /// A timer of the cluster may be due, such as the timeout of a lock wait.
    EndWaits,
    /// A server continues with a request that takes time.
    Service(WaiterId),
    /// The drivers look for overdue requests.
    Sweep,
    /// A sleep ends.
    Wake(Waiter),
    /// A recurring fault happens.
    Fault(Fault),
    /// A scheduled consequence of a fault.
    FaultEffect(FaultEffect),
    /// Faults end.
    EndFaults,
}

/// The result of a request that arrived at its node.
pub(crate) enum ServeResult {
    /// A response or an error.
    Reply(Result<Response, TransportError>),
    /// The request waits for a lock, or takes time.
    Waiting(WaiterId),
    /// There will be no response.
    Dropped,
}

/// The cluster's clock at the start of a run.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;

/// The interval of deadline checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl SimState {
    pub(crate) fn new(config: SimConfig, cluster: ClusterState, recorder: TraceRecorder) -> Self {
        let nodes = AddressBook::of(&cluster);
        SimState {
            now: Instant::ZERO,
            epoch_ms: EPOCH_MS,
            phase: Phase::BeforeFaults,
            had_faults: false,
            operations: RunningOperations::default(),
            network: Network::new(&config),
            faults: FaultState::default(),
            rng: SimRng::stream(config.seed, "cluster"),
            recorder,
            protocol_checks: ProtocolChecks::default(),
            repeats: Repeats::default(),
            lock_expiry: None,
            reported_locks: None,
            client_history: ClientHistory::default(),
            fault_events: FaultEvents::new(
                config.seed,
                &config.faults,
                config.fault_events.clone(),
            ),
            replies: Vec::new(),
            running: (0, Kind::Call),
            queue: EventQueue::default(),
            unary_calls: UnaryCalls::default(),
            http_calls: HttpCalls::new(),
            feed_calls: FeedCalls::default(),
            streams: Streams::new(&config),
            tso_streams: TsoStreams::new(&config),
            lock_waits: LockWaits::default(),
            service: ServiceTimes::new(config.seed),
            nodes,
            next_look: Instant::ZERO,
            clients: Clients::new(config.seed),
            processes: Processes::default(),
            aims: Aims::new(config.seed, config.faults.faults(), &[]),
            key_splits: KeySplits::new(config.seed, 0),
            call_log: None,
            logs_notes: false,
            raw_writes: Vec::new(),
            checks: None,
            on_access: None,
            cluster,
            config,
        }
    }

    /// The cluster's clock.
    pub(crate) fn now_ms(&self) -> u64 {
        self.epoch_ms + self.now.as_millis()
    }

    /// Moves the clock forward; it never goes back.
    pub(crate) fn advance_to(&mut self, time: Instant) {
        self.now = self.now.max(time);
    }

    /// The writes that the cluster has applied so far.
    pub(crate) fn ground_truth(&self) -> GroundTruth {
        let mut truth = GroundTruth::of(&self.cluster);
        for (key, write) in &self.raw_writes {
            truth.insert_raw(key.clone(), write.clone());
        }
        truth
    }

    pub(crate) fn schedule(&mut self, after: Duration, event: Event) {
        self.queue.push(self.now + after, event);
    }

    /// Whether PD has handed out timestamps that are ahead of the clock.
    pub(crate) fn tso_ahead_of_clock(&self) -> bool {
        let now_ms = self.now_ms();
        Timestamp::from_u64(self.cluster.pd().tso_upper_bound(now_ms)).physical_ms() > now_ms
    }

    /// Whether a call, or the whole run, has exceeded its deadline after faults have ended.
    pub(crate) fn liveness_deadline_passed(&mut self) -> bool {
        let Phase::Recovery(quiet) = self.phase else {
            return false;
        };
        if self.now < self.next_look {
            return false;
        }
        self.next_look = self.now + LOOK_EVERY;
        let oldest = self.operations.oldest_call();
        let late = oldest.is_some_and(|since| {
            self.now > since.max(quiet) + self.config.call_deadline_after_faults
        });
        late || self.now > quiet + self.config.time_limit
    }

    /// Removes a cancelled action. Drop the result without the lock.
    pub(crate) fn cancel(&mut self, action: u64) -> Option<Responder> {
        let (reply, seat) = self.operations.cancel(action)?;
        match seat {
            Some(StreamSlot::Request(seat)) => self.cancel_batched(seat),
            Some(StreamSlot::Timestamp(seat)) => self.cancel_timestamp(seat),
            None => {}
        }
        Some(reply)
    }

    /// Starts an action of a client. Returns its number.
    pub(crate) fn start(&mut self, client: ClientId, action: Action<'_>, reply: Responder) -> u64 {
        let (task, mut kind) = self.running;
        let call = reply.label();
        let is_applications = matches!(
            action,
            Action::Sleep {
                why: Why::Application,
                ..
            }
        );
        if is_applications {
            kind = Kind::Background;
        }
        if !matches!(action, Action::Sleep { .. }) {
            let requests = self.operations.count_request(self.now, task, &reply);
            self.protocol_checks.count_request(client, requests, call);
            self.schedule_sweep();
        }
        let request = match action {
            Action::Send(rpc) => {
                let key = request_hook::keys(rpc.command).into_iter().next();
                Some((rpc.command.label(), key))
            }
            Action::Timestamp(_) | Action::ForwardedTimestamp { .. } => Some(("Tso", None)),
            Action::Http(_) => Some(("HTTP", None)),
            _ => None,
        };
        let wait = |state: &mut SimState, reason| {
            let waiter = state.operations.wait((task, kind), client, reason, reply);
            if let Some((label, key)) = request {
                let repeats = &mut state.repeats;
                repeats.on_request(state.now, (call, waiter), label, key);
            }
            waiter
        };
        let waiter = match action {
            Action::Send(rpc) => {
                self.note_running_commit(call, rpc.command);
                let address = rpc.via.unwrap_or(rpc.to).address();
                let from = self.nodes.find(address);
                let label = rpc.command.label();
                let waiting = WaitReason::Answer {
                    label,
                    from: from.unwrap_or(Node::Pd(0)),
                };
                let waiter = wait(self, waiting);
                match self.resolve_node(client, from, address) {
                    Ok(node) => self.send_to(client, node, waiter, rpc),
                    Err(error) => self.deliver(waiter, Reply::Response(Err(error))),
                }
                waiter
            }
            Action::Timestamp(request) => {
                let waiter = wait(self, WaitReason::Timestamp);
                self.start_timestamp(client, waiter, request, None);
                waiter
            }
            Action::ForwardedTimestamp { request, via } => {
                let waiter = wait(self, WaitReason::Timestamp);
                self.start_timestamp(client, waiter, request, Some(via));
                waiter
            }
            Action::Http(call) => {
                let waiter = wait(self, WaitReason::Http);
                match self.resolve_node(client, self.nodes.find(call.url), call.url) {
                    Ok(node) => self.send_http(client, node, waiter, call),
                    Err(error) => self.deliver(waiter, Reply::Http(Err(error))),
                }
                waiter
            }
            Action::Sleep { until, why } => {
                let waiter = wait(self, WaitReason::Time { until, why });
                if self.is_closed(client) {
                    // A closed driver wakes at once, so that the call fails soon.
                    self.queue.push(self.now, Event::Wake(waiter));
                } else if until != Instant::FAR_FUTURE {
                    self.queue.push(until.max(self.now), Event::Wake(waiter));
                }
                waiter
            }
            _ => unreachable!("a kind of action that the simulator does not know: {action:?}"),
        };
        waiter.action
    }

    /// Requests a timestamp, through the member at `via` if that is given.
    fn start_timestamp(
        &mut self,
        client: ClientId,
        waiter: Waiter,
        request: &TsoRequest,
        via: Option<&Arc<str>>,
    ) {
        let url = via.unwrap_or(&request.url).clone();
        let forward_to = via.map(|_| request.url.clone());
        match self.resolve_node(client, self.nodes.find(&url), &url) {
            Ok(node) => {
                if let Some(timeline) = &mut self.recorder.timeline {
                    timeline.on_tso_request(self.now, client, node, waiter);
                }
                let request = TsoRequest {
                    url,
                    ..request.clone()
                };
                self.request_timestamp(client, node, waiter, request, forward_to);
            }
            Err(error) => self.deliver(waiter, Reply::Timestamp(Err(error))),
        }
    }

    /// Sends a request to a node.
    fn send_to(&mut self, client: ClientId, node: Node, waiter: Waiter, rpc: Rpc<'_>) {
        self.protocol_checks.check_execution_limit(self.now, &rpc);
        let whole = rpc.to_command();
        if let Some(timeline) = &mut self.recorder.timeline {
            let asked = RequestRef {
                context: request::context(&whole),
                command: &whole,
            };
            timeline.on_request(self.now, client, node, waiter, asked);
        }
        self.client_history
            .on_request(self.now, client, waiter.action, &whole);
        match self.part(&rpc) {
            Some(part) => self.send_batched(client, node, waiter, rpc, part, whole),
            None => self.send(client, node, waiter, rpc, whole),
        }
    }

    /// The next response of a watch. It is silent while the client can't reach its server.
    pub(crate) fn poll_watch(
        &mut self,
        client: ClientId,
        address: &Arc<str>,
        watch: &mut request::watch::ServedWatch,
    ) -> Result<Option<Response>, TransportError> {
        if !self.is_open(client) {
            return Err(TransportError::Closed { sent: true });
        }
        let node = self.nodes.find(address);
        let Some(node) = node.filter(|node| self.network.is_up(*node)) else {
            return Err(died(address));
        };
        if self.network.is_cut(self.now, client, node) {
            return Ok(None);
        }
        let polled = watch.poll(&self.cluster, node);
        polled.map_err(|error| request::to_transport_error(address, error))
    }

    /// The node that listens at an address.
    fn resolve_node(
        &mut self,
        client: ClientId,
        node: Option<Node>,
        address: &Arc<str>,
    ) -> Result<Node, TransportError> {
        self.recorder.stats.rpcs += 1;
        if !self.is_open(client) {
            return Err(TransportError::Closed { sent: false });
        }
        node.ok_or_else(|| TransportError::Connect {
            address: address.clone(),
            message: "no such host".into(),
        })
    }

    /// The encoded request if it can travel in a batch. Forwarded requests are calls of their own.
    fn part(&self, rpc: &Rpc<'_>) -> Option<Bytes> {
        let is_direct = rpc.to.store_id().is_some() && rpc.via.is_none();
        let framed = self.config.batch_commands && is_direct;
        framed
            .then(|| encode_part(rpc.context, rpc.command))
            .flatten()
    }

    /// Handles the next event. Returns `false` if there is none.
    pub(crate) fn step(&mut self) -> bool {
        let Some((at, event)) = self.queue.pop() else {
            return false;
        };
        self.advance_to(at);
        match event {
            Event::Arrive(key) => self.arrive(key),
            Event::Answer(key) => self.receive_reply(key),
            Event::Expire(key) => self.time_out(key),
            Event::Http(waiter) => self.http_event(waiter),
            Event::Stream(event) => self.stream_event(event),
            Event::Tso(event) => self.tso_event(event),
            Event::Feed(event) => self.feed_event(event),
            Event::Service(ticket) => self.continue_service(ticket),
            Event::Sweep => self.sweep(),
            Event::EndWaits => self.end_waits(),
            Event::Wake(waiter) => {
                self.recorder.woke(self.now, waiter.call);
                self.deliver(waiter, Reply::Woke);
            }
            Event::Fault(fault) => self.inject(fault),
            Event::FaultEffect(change) => self.apply_effect(change),
            Event::EndFaults => self.stop_faults(),
        }
        self.deliver_lock_results();
        true
    }

    /// Hands a reply to its client, unless the action was cancelled.
    pub(crate) fn deliver(&mut self, waiter: Waiter, reply: Reply) {
        if self.operations.is_frozen(waiter) {
            return;
        }
        let Some((waiter, reply)) = self.buffer_if_paused(waiter, reply) else {
            return;
        };
        if let Some(timeline) = &mut self.recorder.timeline {
            timeline.on_reply(self.now, waiter, &reply);
        }
        self.repeats.on_reply(self.now, waiter);
        if let Some(responder) = self.operations.end(waiter) {
            let reply = match reply {
                Reply::Response(Ok(received)) => {
                    Reply::Response(Ok(received.with_arrival(self.now)))
                }
                reply => reply,
            };
            self.replies.push((responder, reply));
        }
    }

    /// Executes a request at once.
    fn execute(
        &mut self,
        client: ClientId,
        node: Node,
        asked: RequestRef<'_>,
        whole: Command,
        address: &Arc<str>,
    ) -> ServeResult {
        let now_ms = self.now_ms();
        if self.is_blackholed(node, asked) {
            self.network.mark_lost(client, node);
            return ServeResult::Dropped;
        }
        let death = self.draw_crash_point(node, asked.command);
        if let (Some(CrashPoint::BeforePropose), Node::Store(store)) = (death, node) {
            self.stop_store(store);
            return ServeResult::Reply(Err(died(address)));
        }
        if let Some(result) = self.refusal(node, asked, address) {
            self.recorder.served(self.now, client, node, asked, &result);
            return ServeResult::Reply(result);
        }
        let injected = self.error_for_commit(client, asked);
        if let Some(InjectedError::Refusal(response)) = injected {
            let result = Ok(response);
            self.recorder.served(self.now, client, node, asked, &result);
            return ServeResult::Reply(result);
        }
        let aimed = self.draw_targeted_fault(asked);
        self.apply_targeted_fault(aimed.before, asked, true);
        self.note_stale_read(node, asked);
        let stepping = self.step_down(node, asked);
        let by_locks = matches!(asked.command, Command::Prewrite(prewrite)
            if prewrite.use_async_commit || prewrite.try_one_pc);
        let region = asked.context.map(|context| context.region_id);
        let region = region.filter(|_| by_locks && stepping.is_none());
        let early = region.filter(|&region| self.begin_async_apply(region));
        let is_usual = early.is_none() && stepping.is_none() && death.is_none();
        let slow = is_usual.then(|| self.begin_slow_write(asked)).flatten();
        let mut answer = self.handle(now_ms, node, whole, address);
        if let Some(region) = slow {
            self.cluster.resume_apply(region);
        }
        if let Some(region) = early {
            let response = match &answer {
                Ok(CommandReply::Ready(response)) => Some(response),
                _ => None,
            };
            self.finish_async_apply(region, response);
        }
        if let Ok(CommandReply::Ready(response)) = &mut answer {
            self.strip_leaders(node, response);
            self.note_raw_writes(asked.command, response);
        }
        if let Some(stepping) = stepping {
            answer = self.finish_step_down(stepping, asked, answer);
        }
        if let Some(lock_expiry) = &mut self.lock_expiry {
            let response = match &answer {
                Ok(CommandReply::Ready(response)) => Some(response),
                _ => None,
            };
            let has_lock = |start_ts| {
                let locks = held_locks(&self.cluster);
                locks.iter().any(|(_, holder)| holder.as_u64() == start_ts)
            };
            lock_expiry.on_served(
                (self.now, now_ms),
                client,
                asked.command,
                response,
                has_lock,
            );
        }
        let result = match answer {
            Ok(CommandReply::Ready(response)) => match injected {
                Some(InjectedError::Replacement(error)) => Ok(error),
                _ => Ok(response),
            },
            Ok(CommandReply::Waiting(ticket)) => {
                self.add_waiter(ticket, client, node, asked, address);
                self.apply_targeted_fault(aimed.after, asked, false);
                return ServeResult::Waiting(ticket);
            }
            Err(error) => Err(error),
        };
        self.recorder.served(self.now, client, node, asked, &result);
        if let Ok(response) = &result {
            self.on_executed(client, node, asked.command, response);
        }
        if matches!(
            asked.command,
            Command::SplitRegion(_) | Command::SplitRegions(_) | Command::ScatterRegion(_)
        ) {
            let regions: Vec<_> = self.cluster.regions().ids().collect();
            self.after_region_change(&regions);
        }
        self.apply_targeted_fault(aimed.after, asked, false);
        match (death, node) {
            (Some(CrashPoint::Applied), Node::Store(store)) => {
                self.stop_store(store);
                ServeResult::Reply(Err(died(address)))
            }
            (Some(CrashPoint::Answered), Node::Store(store)) => {
                self.schedule_crash(store);
                ServeResult::Reply(result)
            }
            _ => ServeResult::Reply(result),
        }
    }

    /// The error that a fault makes a node return instead of executing a request.
    fn refusal(
        &mut self,
        node: Node,
        asked: RequestRef<'_>,
        address: &Arc<str>,
    ) -> Option<Result<Response, TransportError>> {
        self.pd_error_for(node, asked.command, address)
            .or_else(|| self.etcd_error_for(node, asked.command, address))
            .or_else(|| self.stale_epoch_error(node, asked).map(Ok))
            .or_else(|| self.change_region_under_write(node, asked).map(Ok))
    }

    fn note_raw_writes(&mut self, command: &Command, response: &Response) {
        let mut writes = describe::raw_writes(command, response);
        if let (Command::RawDeleteRange(delete), Response::RawDeleteRange(reply)) =
            (command, response)
            && reply.region_error.is_none()
            && reply.error.is_empty()
        {
            let end = Some(delete.end_key.clone().into()).filter(|end: &Key| !end.is_empty());
            let range = KeyRange::new(delete.start_key.clone(), end);
            let known = self.raw_writes.iter().map(|(key, _)| key);
            let deleted: BTreeSet<&Key> = known.filter(|key| range.contains(key)).collect();
            writes.extend(deleted.into_iter().map(|key| (key.clone(), None)));
        }
        for (key, value) in writes {
            let at = self.now;
            self.raw_writes.push((key, RawWrite { at, value }));
        }
    }

    fn handle(
        &mut self,
        now_ms: u64,
        node: Node,
        whole: Command,
        address: &Arc<str>,
    ) -> Result<CommandReply<Response>, TransportError> {
        let execute = |command| request::call(&mut self.cluster, now_ms, node, command, address);
        planted::execute(whole, execute)
    }

    /// Breaks the connections between a client and a node. Requests on them fail.
    pub(crate) fn reset_link(&mut self, client: ClientId, node: Node) {
        self.network.disconnect(client, node);
        self.fail_calls_on_link(client, node);
        self.break_streams(client, node);
        self.break_tso_stream(client, node);
        self.break_feed_calls(client, Some(node));
    }

    /// Makes a node unreachable.
    pub(crate) fn take_down(&mut self, node: Node, down: Outage) {
        self.network.take_down(node, down);
        self.abort_service(node);
        match down {
            Outage::ConnectionRefused => self.reset_node(node),
            Outage::Blackhole => {
                self.drop_calls_to(node);
                self.streams.lose(node);
            }
        }
    }

    /// Makes a node reachable again. Clients have to reconnect.
    pub(crate) fn bring_up(&mut self, node: Node) {
        self.network.bring_up(node);
        self.reset_node(node);
    }

    pub(crate) fn reset_node(&mut self, node: Node) {
        for (client, other) in self.network.links() {
            if other == node {
                self.reset_link(client, node);
            }
        }
    }
}

/// Never delivered, since the store is unreachable by now.
fn died(address: &Arc<str>) -> TransportError {
    TransportError::Broken {
        address: address.clone(),
        message: "the store died".into(),
        sent: true,
    }
}

/// The state and its lock, which the executor, the drivers and the test's handle share.
///
/// One thread runs everything, so the lock is never contended; it exists because a driver must be
/// `Sync`. It is never held while a future is polled or one of its tasks is woken.
pub(crate) struct Shared {
    state: Mutex<SimState>,
}

impl Shared {
    pub(crate) fn new(state: SimState) -> Arc<Self> {
        Arc::new(Shared {
            state: Mutex::new(state),
        })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SimState> {
        let mut state = self.lock_without_hook();
        // With several threads, an older reading could put a response before its cause.
        if let Some(real) = &state.network.real_cluster {
            state.now = (real.clock)();
        }
        if let Some(hook) = state.on_access.take() {
            hook(&mut state);
        }
        state
    }

    /// Sets or removes a hook that is called once, when the state is next locked. An executor that
    /// waits for tokio learns from it that a tokio task uses the simulator.
    #[cfg(feature = "tokio")]
    pub(crate) fn on_next_access(&self, hook: Option<AccessHook>) {
        self.lock_without_hook().on_access = hook;
    }

    fn lock_without_hook(&self) -> MutexGuard<'_, SimState> {
        // After a panic the state is only read for the report.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
