//! Decides when the servers execute a request, and when they respond. The mock decides the result.
//!
//! - A write waits for the latches of its keys. If it changes more than pessimistic locks, it holds
//!   them until it is applied.
//! - The release of a lock wakes a plain waiter when it is proposed, and a fair waiter when it is
//!   applied.
//! - A prewrite is refused if its time limit ends while it waits for its first latch.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Action, Instant, Reply, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_mock::cluster::ClusterState;
use tikv_mock::cluster::lock_wait::{CommandReply, WaiterId};
use tikv_mock::request as mock;
use tikv_proto::{errorpb, kvrpcpb};

use super::latches::{Latches, Request, latched_keys};
use super::random::Random;
use super::state::EPOCH_MS;

/// The mean delays of a cluster.
#[derive(Clone, Copy)]
pub(crate) struct Timing {
    /// Each direction varies by a tenth.
    pub(crate) round_trip: Duration,
    /// The time until a proposed write is applied. It varies by a quarter.
    pub(crate) write: Duration,
}

/// PD, the stores and the network, as a queue of events.
pub(super) struct Servers {
    pub(super) now: Instant,
    pub(super) random: Random,
    state: ClusterState,
    timing: Timing,
    /// Events of the same time keep their order.
    events: BTreeMap<(Instant, u64), Box<Event>>,
    /// Each event takes the next id.
    pub(super) last_id: u64,
    latches: Latches,
    last_writes: BTreeMap<Bytes, Write>,
    /// The id of each region's write that the mock holds back. It can hold back only the latest.
    unapplied: BTreeMap<u64, u64>,
    waiters: BTreeMap<WaiterId, LockWaiter>,
    next_wait_timer: Instant,
}

/// An `id` is that of the client's action.
#[allow(clippy::large_enum_variant, reason = "each event is boxed")]
enum Event {
    Reply {
        id: u64,
        reply: Reply,
    },
    Serve(Request),
    Timestamp {
        id: u64,
    },
    Apply {
        id: u64,
        region: u64,
        keys: Vec<Bytes>,
    },
    LatchTimeout {
        id: u64,
        key: Bytes,
    },
    WaitTimer,
}

struct Write {
    id: u64,
    applied: Instant,
}

/// A request that waits for a pessimistic lock.
struct LockWaiter {
    id: u64,
    keys: Vec<Bytes>,
    start_ts: u64,
    is_fair: bool,
}

impl Servers {
    pub(super) fn new(state: ClusterState, timing: Timing, random: Random) -> Servers {
        Servers {
            now: Instant::ZERO,
            random,
            state,
            timing,
            events: BTreeMap::new(),
            last_id: 0,
            latches: Latches::default(),
            last_writes: BTreeMap::new(),
            unapplied: BTreeMap::new(),
            waiters: BTreeMap::new(),
            next_wait_timer: Instant::ZERO,
        }
    }

    /// Starts an action and returns its id, or `None` for streams and HTTP, which are not modelled.
    pub(super) fn start(&mut self, action: &Action<'_>) -> Option<u64> {
        let (id, arrival) = (self.last_id + 1, self.now + self.one_way());
        match action {
            Action::Sleep { until, .. } => {
                let reply = Reply::Woke;
                self.schedule(*until, Event::Reply { id, reply });
            }
            Action::Timestamp(_) => self.schedule(arrival, Event::Timestamp { id }),
            Action::Send(rpc) => {
                let request = Request {
                    id,
                    to: rpc.to.clone(),
                    command: rpc.to_command(),
                    arrival,
                    keys: latched_keys(rpc.command),
                    latches_held: 0,
                };
                self.schedule(arrival, Event::Serve(request));
                if rpc.deadline < arrival + TIMEOUT_MAX {
                    let (address, sent) = (rpc.to.address().clone(), true);
                    let reply = Reply::response(Err(TransportError::Deadline { address, sent }));
                    self.schedule(rpc.deadline, Event::Reply { id, reply });
                }
            }
            _ => return None,
        }
        Some(id)
    }

    /// Advances to the next event. Returns a reply and its action's id, if one reaches a client.
    pub(super) fn step(&mut self) -> Option<(u64, Reply)> {
        let ((time, _), event) = self.events.pop_first().expect("all tasks are stuck");
        self.now = time;
        let now_ms = self.now_ms();
        match *event {
            Event::Reply { id, reply } => return Some((id, reply)),
            Event::Serve(request) => self.serve(request),
            Event::Timestamp { id } => {
                let tick_ms = now_ms - now_ms % PD_TICK_MS;
                // See `Driver::spaces_timestamps`.
                self.state.pd_mut().next_tso(tick_ms);
                let second = self.state.pd_mut().next_tso(tick_ms);
                self.reply(id, Reply::Timestamp(Ok(second.into())), time);
            }
            Event::Apply { id, region, keys } => {
                if self.unapplied.get(&region) == Some(&id) {
                    self.state.apply_pending_writes(now_ms, region);
                }
                self.finish_waits();
                self.release_latches(&keys);
            }
            Event::LatchTimeout { id, key } => {
                self.latches.remove_waiter(id, &key)?;
                self.respond(id, deadline_exceeded(), time);
            }
            Event::WaitTimer => self.finish_waits(),
        }
        None
    }

    /// Executes a request, unless it has to wait. In that case it is served again later.
    fn serve(&mut self, request: Request) {
        let (id, now_ms) = (request.id, self.now_ms());
        let Some(store) = request.to.store_id() else {
            let result = mock::handle_pd_request(&mut self.state, now_ms, 0, request.command);
            let result = result.map_err(|it| mock::to_transport_error(request.to.address(), it));
            return self.reply(id, Reply::response(result), self.now);
        };
        let context = mock::context(&request.command);
        let region = context.map_or(0, |it| it.region_id);
        let limit = Duration::from_millis(context.map_or(0, |it| it.max_execution_duration_ms));
        let is_prewrite = matches!(request.command, Command::Prewrite(_));
        if is_prewrite && request.latches_held == 0 && limit < TIMEOUT_MAX {
            let key = request.keys[0].clone();
            self.schedule(self.now + limit, Event::LatchTimeout { id, key });
        }
        if let Some(time) = self.read_retry_time(&request, region) {
            self.schedule(time, Event::Serve(request));
        } else if let Some(request) = self.latches.acquire(request) {
            self.execute(request, region, store);
        }
    }

    /// The time to which a new read is delayed, if the mock has applied a write of its key too
    /// early. In TiKV the read would meet that write's lock, and the client would retry it.
    fn read_retry_time(&self, request: &Request, region: u64) -> Option<Instant> {
        let keys = match &request.command {
            Command::Get(it) => slice::from_ref(&it.key),
            Command::BatchGet(it) => &it.keys,
            _ => return None,
        };
        let writes = keys.iter().filter_map(|key| self.last_writes.get(key));
        let early = writes.filter(|write| self.unapplied.get(&region) != Some(&write.id));
        let applied = early.map(|write| write.applied).max()?;
        let round_trip = self.timing.round_trip;
        (applied > self.now && request.arrival == self.now)
            .then(|| applied.max(self.now + round_trip) + round_trip)
    }

    /// Executes a request that has its latches.
    fn execute(&mut self, request: Request, region: u64, store: u64) {
        let (id, keys, now_ms) = (request.id, request.keys, self.now_ms());
        let (lock, releases_locks) = match &request.command {
            Command::PessimisticLock(it) => (Some((it.start_version, it.wake_up_mode != 0)), false),
            Command::Prewrite(it) => (None, it.try_one_pc && it.for_update_ts != 0),
            Command::Commit(_) | Command::PessimisticRollback(_) => (None, true),
            _ => (None, false),
        };
        if !keys.is_empty() {
            self.unapplied.remove(&region);
            self.state.apply_pending_writes(now_ms, region);
            self.state.pause_apply(region);
        }
        let reply = mock::start_store_request(&mut self.state, now_ms, store, request.command);
        let region_state = self.state.region(region);
        let has_written = region_state.is_some_and(|it| !it.unapplied_writes.is_empty());
        match reply.expect("all stores are up") {
            CommandReply::Ready(response) if keys.is_empty() => {
                return self.respond(id, response, self.now);
            }
            CommandReply::Ready(response) if has_written => {
                let applied = self.propose(id, keys.clone(), region);
                if releases_locks {
                    keys.iter().for_each(|key| self.wake_plain_waiter(key));
                }
                self.respond(id, response, applied);
            }
            CommandReply::Ready(response) => {
                self.release_latches(&keys);
                self.respond(id, response, self.now);
            }
            CommandReply::Waiting(waiter_id) => {
                let (start_ts, is_fair) = lock.expect("only requests for locks wait");
                self.release_latches(&keys);
                let waiter = LockWaiter {
                    id,
                    keys,
                    start_ts,
                    is_fair,
                };
                self.waiters.insert(waiter_id, waiter);
            }
        }
        self.finish_waits();
    }

    /// Begins a write, and returns the time at which it will be applied.
    fn propose(&mut self, id: u64, keys: Vec<Bytes>, region: u64) -> Instant {
        let write = self.timing.write;
        let applied = self.now + write * 3 / 4 + self.random.within(write / 2);
        self.unapplied.insert(region, id);
        for key in &keys {
            self.last_writes.insert(key.clone(), Write { id, applied });
        }
        self.schedule(applied, Event::Apply { id, region, keys });
        applied
    }

    /// Wakes the oldest waiter of a key unless it is fair. The mock would do so one write later.
    fn wake_plain_waiter(&mut self, key: &Bytes) {
        let waiters = self.waiters.iter();
        let waiters = waiters.filter(|(_, it)| it.keys == slice::from_ref(key));
        if let Some((&waiter_id, oldest)) = waiters.min_by_key(|(_, it)| it.start_ts)
            && !oldest.is_fair
        {
            self.respond(oldest.id, retry_lock(key, oldest.start_ts), self.now);
            self.waiters.remove(&waiter_id);
        }
    }

    /// Responds to the waiters that the mock has woken, and sets the timer for the others.
    fn finish_waits(&mut self) {
        if self.waiters.is_empty() {
            return;
        }
        for (waiter_id, response) in self.state.take_finished_waits(self.now_ms()) {
            let Some(waiter) = self.waiters.remove(&waiter_id) else {
                continue;
            };
            let mut time = self.now;
            if waiter.is_fair {
                let writes = waiter.keys.iter().filter_map(|it| self.last_writes.get(it));
                time = writes.map(|write| write.applied).fold(time, Instant::max);
            }
            let response = Response::PessimisticLock(response.expect("all stores are up"));
            self.respond(waiter.id, response, time);
        }
        if let Some(next_ms) = self.state.next_timer_ms() {
            let next = Instant::ZERO + Duration::from_millis(next_ms.saturating_sub(EPOCH_MS));
            if self.next_wait_timer <= self.now || next < self.next_wait_timer {
                self.next_wait_timer = next;
                self.schedule(next, Event::WaitTimer);
            }
        }
    }

    fn release_latches(&mut self, keys: &[Bytes]) {
        for key in keys {
            if let Some(next) = self.latches.release(key) {
                self.schedule(self.now, Event::Serve(next));
            }
        }
    }

    fn respond(&mut self, id: u64, response: Response, sent: Instant) {
        self.reply(id, Reply::response(Ok(response)), sent);
    }

    fn reply(&mut self, id: u64, reply: Reply, sent: Instant) {
        self.schedule(sent + self.one_way(), Event::Reply { id, reply });
    }

    fn schedule(&mut self, time: Instant, event: Event) {
        self.last_id += 1;
        let position = (time.max(self.now), self.last_id);
        self.events.insert(position, Box::new(event));
    }

    fn one_way(&self) -> Duration {
        self.timing.round_trip * 45 / 100 + self.random.within(self.timing.round_trip / 10)
    }

    fn now_ms(&self) -> u64 {
        EPOCH_MS + self.now.as_nanos() / 1_000_000
    }
}

/// TiKV's response to a plain waiter that it wakes.
fn retry_lock(key: &Bytes, start_ts: u64) -> Response {
    let conflict = kvrpcpb::WriteConflict {
        start_ts,
        key: key.clone(),
        reason: kvrpcpb::write_conflict::Reason::PessimisticRetry.into(),
        ..Default::default()
    };
    Response::PessimisticLock(kvrpcpb::PessimisticLockResponse {
        errors: vec![kvrpcpb::KeyError {
            conflict: Some(conflict),
            ..Default::default()
        }],
        ..Default::default()
    })
}

/// TiKV's response to a prewrite that it has not begun within the time limit.
fn deadline_exceeded() -> Response {
    let error = errorpb::Error {
        message: "Deadline is exceeded".into(),
        server_is_busy: Some(errorpb::ServerIsBusy {
            reason: "deadline is exceeded".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    Response::Prewrite(kvrpcpb::PrewriteResponse {
        region_error: Some(error.into()),
        ..Default::default()
    })
}

/// The interval at which PD advances the physical part of its timestamps.
const PD_TICK_MS: u64 = 50;
/// Longer timeouts of requests are ignored, which keeps the queue of events short.
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
