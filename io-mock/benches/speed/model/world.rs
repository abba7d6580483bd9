//! The driver of all clients of one run, and the executor of their tasks on one thread.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Action, Driver, Instant, Responder, Task, Ticket, Why};
use tikv_core::{ProtocolConfig, RawClient, Result, TransactionClient};

use super::random::Random;
use super::servers::{Servers, Timing};
use super::state;
use crate::callgrind;

/// The number of requests of each command.
pub(crate) type Requests = BTreeMap<&'static str, u64>;

/// The entry of [`Requests`] for timestamps.
pub(crate) const TIMESTAMP: &str = "Tso";

/// A cluster and the tasks of its clients. Time advances only when no task is ready.
pub(crate) struct World {
    pd: String,
    servers: Mutex<Servers>,
    /// A copy of the servers' time that takes few instructions to read.
    now_ns: AtomicU64,
    in_flight: Mutex<BTreeMap<u64, Responder>>,
    requests: Mutex<Requests>,
    ready: Arc<ReadyTasks>,
}

impl World {
    /// Starts a cluster. `splits` are encoded bounds of regions.
    pub(crate) fn new(splits: &[Bytes], timing: Timing, seed: u64) -> Arc<World> {
        let state = state::initial(splits);
        Arc::new(World {
            pd: state.pd().members()[0].client_urls[0].clone(),
            // Adjacent states of the generator would give the same numbers, shifted by one.
            servers: Servers::new(state, timing, Random::new(seed << 40)).into(),
            now_ns: AtomicU64::default(),
            in_flight: Mutex::default(),
            requests: Mutex::default(),
            ready: Arc::default(),
        })
    }

    pub(crate) async fn client(self: Arc<Self>) -> Result<TransactionClient> {
        TransactionClient::connect_on(self.clone(), &*self.pd, ProtocolConfig::default()).await
    }

    pub(crate) async fn raw_client(self: Arc<Self>) -> Result<RawClient> {
        RawClient::connect_on(self.clone(), &*self.pd, ProtocolConfig::default()).await
    }

    /// Runs all tasks until `work` ends.
    pub(crate) fn block_on<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        self.spawn(Box::pin(async move {
            let output = work.await;
            *slot.lock().unwrap() = Some(output);
        }));
        loop {
            self.step();
            if let Some(output) = result.lock().unwrap().take() {
                return output;
            }
        }
    }

    /// Runs all tasks for some time. Unlike a client's sleep, this adds no counted instructions.
    pub(crate) fn run_for(&self, time: Duration) {
        let (until, why) = (self.now() + time, Why::Application);
        let sleep = Action::Sleep { until, why };
        self.servers.lock().unwrap().start(&sleep);
        while self.now() < until {
            self.step();
        }
    }

    /// Returns the requests since the last call.
    pub(crate) fn take_requests(&self) -> Requests {
        take(&mut self.requests.lock().unwrap())
    }

    /// The number of events so far: a repeatable measure of the CPU time that the run has taken.
    pub(crate) fn events(&self) -> u64 {
        self.servers.lock().unwrap().last_id
    }

    /// Drops the remaining tasks, which may keep the world alive.
    pub(crate) fn close(&self) {
        loop {
            let in_flight = take(&mut *self.in_flight.lock().unwrap());
            let ready = take(&mut *self.ready.lock().unwrap());
            if in_flight.is_empty() && ready.is_empty() {
                return;
            }
            for spawned in ready {
                spawned.task.lock().unwrap().take();
            }
        }
    }

    /// Polls one task, or else handles one event.
    fn step(&self) {
        let next = self.ready.lock().unwrap().pop_front();
        if let Some(spawned) = next {
            return spawned.poll();
        }
        let mut servers = self.servers.lock().unwrap();
        let due = servers.step();
        self.now_ns.store(servers.now.as_nanos(), Ordering::Relaxed);
        drop(servers);
        assert!(self.now() < Instant::ZERO + RUN_MAX, "a call never ends");

        let Some((id, reply)) = due else { return };
        let mut due = self.in_flight.lock().unwrap().remove(&id).zip(Some(reply));
        if due.is_some() {
            callgrind::count(&mut || {
                if let Some((responder, reply)) = due.take() {
                    responder.complete(reply);
                }
            });
        }
    }

    fn count_request(&self, action: &Action<'_>) {
        let label = match action {
            Action::Sleep { .. } => return,
            Action::Timestamp(_) => TIMESTAMP,
            Action::Send(rpc) => rpc.command.label(),
            _ => "other",
        };
        *self.requests.lock().unwrap().entry(label).or_default() += 1;
    }
}

impl Driver for World {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let (mut reply, mut ticket) = (Some(reply), Ticket::default());
        callgrind::skip(&mut || {
            self.count_request(&action);
            let id = self.servers.lock().unwrap().start(&action);
            if let Some((id, reply)) = id.zip(reply.take()) {
                self.in_flight.lock().unwrap().insert(id, reply);
                ticket = Ticket(id, 0);
            }
        });
        ticket
    }

    fn cancel(&self, ticket: Ticket) {
        let mut responder = None;
        callgrind::skip(&mut || responder = self.in_flight.lock().unwrap().remove(&ticket.0));
    }

    fn spawn(&self, task: Task) {
        let (task, ready) = (Mutex::new(Some(task)), self.ready.clone());
        Arc::new(Spawned { task, ready }).wake();
    }

    fn now(&self) -> Instant {
        Instant::from_nanos(self.now_ns.load(Ordering::Relaxed))
    }

    fn seed(&self) -> u64 {
        self.servers.lock().unwrap().random.below(u64::MAX)
    }

    #[cfg(not(without_spaces_timestamps))]
    fn spaces_timestamps(&self) -> bool {
        true
    }
}

type ReadyTasks = Mutex<VecDeque<Arc<Spawned>>>;

struct Spawned {
    /// `None` once it has ended.
    task: Mutex<Option<Task>>,
    ready: Arc<ReadyTasks>,
}

impl Spawned {
    fn poll(self: Arc<Self>) {
        let waker = Waker::from(self.clone());
        let (mut task, mut cx) = (self.task.lock().unwrap(), Context::from_waker(&waker));
        callgrind::count(&mut || drop(task.take_if(|it| it.as_mut().poll(&mut cx).is_ready())));
    }
}

impl Wake for Spawned {
    fn wake(self: Arc<Self>) {
        self.ready.lock().unwrap().push_back(self.clone());
    }
}

/// The virtual time after which a run fails. Periodic tasks would keep a stuck run going for ever.
const RUN_MAX: Duration = Duration::from_secs(3600);
