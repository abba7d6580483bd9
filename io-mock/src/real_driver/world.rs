//! Joins the simulator to tokio: keeps their clocks equal, opens connections, and executes the
//! requests of the servers.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use tikv_core::driver::{Instant, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_core::{HttpRequest, HttpResponse, Timestamp};
use tikv_proto::cdcpb::ChangeDataEvent;
use tokio::sync::oneshot;

use super::connections::Connections;
use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::change_data::{CallEnd, FeedCallId, ScanPace};
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::network::{self, Admission, Stream};
use crate::request;
use crate::server::{self, PendingReply, Simulator};
use crate::sim::ClientId;
use crate::sim::runtime::executor::HaltReason;
use crate::sim::state::transport::reply_route::ReplyRoute;
use crate::sim::state::{ServeResult, Shared, SimState};
use crate::sim::trace::describe::RequestRef;

/// The longest sleep of the executor, after which it checks the time limit.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The state of a run, and what tokio's side adds to it. Its locks are taken in the order of the
/// fields.
pub(super) struct World {
    started: tokio::time::Instant,
    shared: Arc<Shared>,
    connections: Mutex<Connections>,
    /// The executor, and until when it sleeps.
    executor: Mutex<Option<(Waker, Instant)>>,
}

impl World {
    pub(super) fn new(shared: Arc<Shared>) -> Arc<Self> {
        let connections = Connections::new(&shared.lock().config);
        Arc::new(World {
            started: tokio::time::Instant::now(),
            shared,
            connections: Mutex::new(connections),
            executor: Mutex::default(),
        })
    }

    /// Handles one event of the simulator. Returns `false` if none is due.
    pub(super) fn step(&self) -> Result<bool, HaltReason> {
        let mut state = self.state();
        if state.liveness_deadline_passed() {
            return Err(HaltReason::Timeout);
        }
        let is_due = state.queue.next_time().is_some_and(|at| at <= state.now);
        Ok(is_due && state.step())
    }

    /// Returns the time of the next event. The executor is woken if a server schedules an earlier
    /// one.
    pub(super) fn wait(&self, executor: &Waker) -> tokio::time::Instant {
        let mut state = self.state();
        let next = self.next_event(&mut state).min(state.now + IDLE_MAX);
        *lock(&self.executor) = Some((executor.clone(), next));
        self.started + next.since(Instant::ZERO)
    }

    /// Applies the changes of the simulator to the connections. Returns the time of the next event
    /// of both.
    fn next_event(&self, state: &mut SimState) -> Instant {
        let change = self.connections().update(state);
        state.queue.next_time().map_or(change, |at| at.min(change))
    }

    /// Accesses the simulator from a task of tokio.
    fn change<T>(&self, change: impl FnOnce(&mut SimState) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        state.deliver_lock_results();
        let next = self.next_event(&mut state);
        if let Some((executor, _)) = lock(&self.executor).take_if(|(_, until)| next < *until) {
            executor.wake();
        }
        result
    }

    /// The simulator's state at the time of tokio's clock.
    fn state(&self) -> MutexGuard<'_, SimState> {
        let mut state = self.shared.lock();
        state.now = Instant::ZERO + self.started.elapsed();
        state
    }

    pub(super) fn connections(&self) -> MutexGuard<'_, Connections> {
        lock(&self.connections)
    }

    pub(super) async fn connect(
        self: Arc<Self>,
        client: ClientId,
        address: Arc<str>,
        user_timeout: Option<Duration>,
    ) -> io::Result<Stream> {
        let url = format!("http://{address}");
        let find = |state: &SimState| state.nodes.find(&address).or(state.nodes.find(&url));
        let mut found = None;
        let latency = self.state().config.latency.min;
        network::handshake(latency, || {
            let state = self.state();
            found = find(&state);
            found.map_or(Admission::Refused, |node| {
                self.connections().admission(&state, client, node)
            })
        })
        .await?;
        let node = found.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (ours, theirs) =
            self.change(|state| self.connections().open(state, client, node, user_timeout));
        let peer = Peer {
            world: self,
            client,
            address,
        };
        tokio::spawn(server::serve_simulated(theirs, node, Box::new(peer)));
        Ok(ours)
    }
}

/// The simulator, as the server of one connection sees it.
struct Peer {
    world: Arc<World>,
    client: ClientId,
    address: Arc<str>,
}

impl Simulator for Peer {
    fn with(&self, change: &mut dyn FnMut(&mut ClusterState, u64)) {
        self.world.change(|state| {
            let now_ms = state.now_ms();
            change(&mut state.cluster, now_ms);
        });
    }

    fn http(&self, request: &HttpRequest) -> HttpResponse {
        self.world.change(|state| state.serve_http(request))
    }

    fn low_timestamp(&self, count: u32) -> Option<Timestamp> {
        self.world.change(|state| {
            // The server does not know when the client has sent the request.
            let floor = *state.faults.seen_timestamps.get(&self.client)?.start();
            state.low_timestamp(floor, count)
        })
    }

    fn scan_pace(&self) -> ScanPace {
        self.world.change(SimState::draw_scan_pace)
    }

    fn poll_feed_call(
        &self,
        call: FeedCallId,
        reader: &Waker,
    ) -> Poll<Result<ChangeDataEvent, CallEnd>> {
        self.world.change(|state| {
            let now_ms = state.now_ms();
            let Some(next) = state.cluster.next_feed_message(now_ms, call) else {
                state.feed_calls.servers.insert(call, reader.clone());
                return Poll::Pending;
            };
            Poll::Ready(next)
        })
    }

    fn close_feed_call(&self, call: FeedCallId) {
        // This does not read tokio's clock, which may be gone.
        self.world.shared.lock().cluster.close_feed_call(call);
    }

    fn ask(&self, node: Node, command: Command) -> Result<PendingReply, GrpcError> {
        self.world.change(|state| {
            if !state.network.is_up(node) {
                return Ok(PendingReply::Never);
            }
            state.recorder.stats.rpcs += 1;
            let asked = RequestRef {
                context: request::context(&command),
                command: &command,
            };
            match state.serve(self.client, node, asked, command.clone(), &self.address) {
                ServeResult::Reply(result) => to_grpc(result).map(PendingReply::Answered),
                ServeResult::Dropped => Ok(PendingReply::Never),
                ServeResult::Waiting(ticket) => {
                    let (sender, response) = oneshot::channel();
                    // Sending fails if the client has disconnected.
                    let respond = move |result| drop(sender.send(to_grpc(result)));
                    state.set_reply_route(ticket, ReplyRoute::Server(Box::new(respond)));
                    Ok(PendingReply::Waits(response))
                }
            }
        })
    }
}

/// The inverse of [`request::to_transport_error`].
fn to_grpc(result: Result<Response, TransportError>) -> Result<Response, GrpcError> {
    result.map_err(|error| match error {
        TransportError::Status { code, message, .. } => {
            let code = match tonic::Code::from(code as i32) {
                tonic::Code::InvalidArgument => GrpcCode::InvalidArgument,
                tonic::Code::NotFound => GrpcCode::NotFound,
                tonic::Code::ResourceExhausted => GrpcCode::ResourceExhausted,
                tonic::Code::FailedPrecondition => GrpcCode::FailedPrecondition,
                tonic::Code::OutOfRange => GrpcCode::OutOfRange,
                tonic::Code::Unimplemented => GrpcCode::Unimplemented,
                tonic::Code::Unavailable => GrpcCode::Unavailable,
                _ => GrpcCode::Unknown,
            };
            GrpcError::new(code, &*message)
        }
        other => GrpcError::new(GrpcCode::Unavailable, other.to_string()),
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
