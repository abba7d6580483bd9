//! The host of a cluster in this process, in real time or on tokio's clock.
//!
//! Requests are function calls: there is no network. [`sim`](crate::sim) has one. Each client has a
//! thread that wakes its futures, so that it needs no runtime. The gRPC servers use this host as
//! well.

mod builder;
mod clock;
mod driver;
mod feed_call;
#[cfg(feature = "tokio")]
mod paused_clock;
#[cfg(all(test, feature = "tokio"))]
mod paused_tests;
mod timer_thread;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use tikv_core::driver::{
    Driver, Instant, Received, Reply, Responder, Rpc, SlowCallWatch, TransportError, TsoRequest,
};
use tikv_core::wire::Response;
use tikv_proto::cdcpb::ChangeDataEvent;

pub use self::builder::ClusterBuilder;
pub(crate) use self::driver::LocalDriver;

use self::clock::Clock;
use self::timer_thread::TimerThread;
use crate::address_book::{AddressBook, Node};
use crate::cluster::ClusterState;
use crate::cluster::change_data::{CallEnd, FeedCallId};
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::lock_wait::{CommandReply, WaiterId};
use crate::handle::Host;
use crate::request;

/// The state that the drivers and servers of a cluster share.
pub(crate) struct Shared {
    inner: Mutex<Inner>,
    clock: Clock,
    /// The cluster's clock at the start: the wall clock, and what [`Host::advance_time`] has added.
    /// It never goes back.
    epoch_ms: AtomicU64,
    seeds: Mutex<oorandom::Rand64>,
    /// The threads of the clients, which also end lock waits.
    threads: Mutex<Vec<Weak<TimerThread>>>,
    /// Called when something has changed that clients can watch.
    on_change: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

pub(crate) struct Inner {
    pub(crate) cluster: ClusterState,
    /// Addresses stay valid when servers give their nodes new ones.
    nodes: AddressBook,
    /// Requests that wait for a lock.
    waiting: BTreeMap<WaiterId, Waiter>,
    /// The deadlines of waiting requests of in-process clients. Entries outlast the response.
    deadlines: BTreeSet<(Instant, WaiterId)>,
    /// The waiting requests of in-process clients that may become overdue, by the time of their
    /// one sweep. Entries outlast the response.
    sweeps: BTreeMap<(Instant, WaiterId), SlowCallWatch>,
    /// When the next lock wait times out, as the threads know it.
    alarm_ms: Option<u64>,
    /// The last change of which watches have been notified.
    announced: u64,
    /// The tasks that wait for a message of the change data service.
    feed_readers: BTreeMap<FeedCallId, Waker>,
}

/// Gets the response to a request that has waited.
pub(crate) type Waiter = Box<dyn FnOnce(Result<Response, GrpcError>) + Send>;

/// The time by which a driver that sweeps regularly has found a request overdue.
const SWEPT_AFTER: Duration = Duration::from_secs(1);

/// The error text that a [`Waiter`] gets when the deadline of its request has passed.
const DEADLINE_EXCEEDED: &str = "the deadline of the client has passed";

impl Shared {
    /// Builds the cluster with the present time in milliseconds since the Unix epoch.
    fn new(seed: u64, clock: Clock, build: impl FnOnce(u64) -> ClusterState) -> Arc<Self> {
        let epoch_ms = clock.epoch_ms();
        let cluster = build(epoch_ms);
        Arc::new(Shared {
            inner: Mutex::new(Inner {
                nodes: AddressBook::of(&cluster),
                announced: cluster.pd().watch_revision(),
                cluster,
                waiting: BTreeMap::new(),
                deadlines: BTreeSet::new(),
                sweeps: BTreeMap::new(),
                alarm_ms: None,
                feed_readers: BTreeMap::new(),
            }),
            clock,
            epoch_ms: AtomicU64::new(epoch_ms),
            seeds: Mutex::new(oorandom::Rand64::new(seed.into())),
            threads: Mutex::default(),
            on_change: OnceLock::new(),
        })
    }

    fn now(&self) -> Instant {
        let elapsed = self.clock.elapsed().as_nanos();
        Instant::from_nanos(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    /// The cluster's clock.
    pub(crate) fn now_ms(&self) -> u64 {
        self.epoch_ms.load(Ordering::Relaxed) + self.now().as_millis()
    }

    /// Stops following tokio's paused clock, if the cluster follows it.
    #[cfg(any(feature = "serve", feature = "tokio"))]
    pub(crate) fn use_real_time(&self) {
        #[cfg(feature = "tokio")]
        if let Clock::Paused(paused) = &self.clock
            && paused.switch_to_real_time()
        {
            self.wake_threads();
        }
    }

    /// Changes to real time if the caller cannot wait for the cluster's clock.
    fn adapt_to_caller(&self) {
        #[cfg(feature = "tokio")]
        if let Clock::Paused(paused) = &self.clock
            && !paused.record_use()
        {
            self.use_real_time();
        }
    }

    fn next_seed(&self) -> u64 {
        lock(&self.seeds).rand_u64()
    }

    /// Registers a thread that ends lock waits.
    fn watch(&self, thread: &Arc<TimerThread>) {
        let mut threads = lock(&self.threads);
        threads.retain(|thread| thread.strong_count() > 0);
        threads.push(Arc::downgrade(thread));
    }

    /// Sets the callback that runs after a change to state that clients can watch.
    #[cfg(feature = "serve")]
    pub(crate) fn on_change(&self, call: impl Fn() + Send + Sync + 'static) {
        // A cluster is served once.
        let _ = self.on_change.set(Box::new(call));
    }

    /// Changes the cluster and completes the requests whose lock wait has ended.
    pub(crate) fn change<T>(&self, act: impl FnOnce(&mut Inner, u64) -> T) -> T {
        let now_ms = self.now_ms();
        let mut inner = lock(&self.inner);
        let result = act(&mut inner, now_ms);
        let mut finished = inner.take_finished(now_ms);
        while let Some(&(deadline, id)) = inner.deadlines.first()
            && deadline <= self.now()
        {
            inner.deadlines.pop_first();
            let late = Err(GrpcError::new(GrpcCode::Unavailable, DEADLINE_EXCEEDED));
            finished.extend(inner.waiting.remove(&id).map(|waiter| (waiter, late)));
        }
        let next_ms = inner.cluster.next_timer_ms();
        let before = std::mem::replace(&mut inner.alarm_ms, next_ms);
        let revision = inner.cluster.pd().watch_revision();
        let is_news = std::mem::replace(&mut inner.announced, revision) != revision;
        let readers = inner.take_feed_readers();
        let mut swept = Vec::new();
        while let Some(first) = inner.sweeps.first_entry()
            && first.key().0 <= self.now()
        {
            swept.push(first.remove());
        }
        drop(inner);
        swept.iter().for_each(|watch| watch.check(self.now()));
        readers.into_iter().for_each(Waker::wake);
        if next_ms.is_some_and(|next| before.is_none_or(|before| next < before)) {
            self.wake_threads();
        }
        for (waiter, response) in finished {
            waiter(response);
        }
        if is_news && let Some(call) = self.on_change.get() {
            call();
        }
        result
    }

    fn wake_threads(&self) {
        let threads = lock(&self.threads);
        let threads: Vec<_> = threads.iter().filter_map(Weak::upgrade).collect();
        threads.iter().for_each(|thread| thread.look_again());
    }

    /// Executes a request. Returns a waiter's id if it waits for a lock.
    fn serve(&self, rpc: Rpc<'_>, reply: Responder) -> Option<WaiterId> {
        let (address, command) = (rpc.to.address(), rpc.to_command());
        let mut reply = Some(reply);
        let proxy = match rpc.via {
            Some(via) => self.reach(via.address(), |_, _, _| Ok(())),
            None => Ok(()),
        };
        let execute = |inner: &mut Inner, now_ms, node| {
            let answer = request::call(&mut inner.cluster, now_ms, node, command, address)?;
            if let CommandReply::Waiting(id) = answer
                && let Some(reply) = reply.take()
            {
                let sweep = (self.now() + SWEPT_AFTER, id);
                inner
                    .sweeps
                    .extend(reply.watch().map(|watch| (sweep, watch)));
                let address = address.clone();
                let waiter = move |response: Result<Response, GrpcError>| {
                    let to_client = |error: GrpcError| match error.message == DEADLINE_EXCEEDED {
                        true => TransportError::Deadline {
                            address,
                            sent: true,
                        },
                        false => request::to_transport_error(&address, error),
                    };
                    reply.complete(Reply::response(response.map_err(to_client)));
                };
                inner.waiting.insert(id, Box::new(waiter));
                inner.deadlines.insert((rpc.deadline, id));
            }
            Ok(answer)
        };
        let answer = proxy.and_then(|()| self.reach(address, execute));
        let response = match answer {
            Ok(CommandReply::Waiting(id)) => {
                self.wake_threads();
                return Some(id);
            }
            Ok(CommandReply::Ready(response)) => Ok(response),
            Err(error) => Err(error),
        };
        if let Some(reply) = reply {
            let received = response.map(|it| Received::from(it).with_arrival(self.now()));
            reply.complete(Reply::Response(received));
        }
        None
    }

    /// Completes the requests whose lock wait has timed out.
    fn settle(&self) {
        self.change(|_, _| ());
    }

    /// Removes a cancelled request.
    fn leave(&self, id: WaiterId) {
        let left = lock(&self.inner).waiting.remove(&id);
        drop(left);
    }

    /// The next time at which [`settle`](Self::settle) must be called.
    fn next_wake(&self) -> Option<Instant> {
        let inner = lock(&self.inner);
        let timer = inner.cluster.next_timer_ms().map(|at_ms| {
            let after = at_ms.saturating_sub(self.epoch_ms.load(Ordering::Relaxed));
            Instant::ZERO + Duration::from_millis(after)
        });
        let deadline = inner.deadlines.first().map(|(deadline, _)| *deadline);
        let sweep = inner.sweeps.keys().next().map(|(at, _)| *at);
        timer.into_iter().chain(deadline).chain(sweep).min()
    }

    /// Gets a timestamp, through the member at `via` if that is given.
    fn timestamp(&self, request: &TsoRequest, via: Option<&Arc<str>>) -> Reply {
        if let Some(Err(error)) = via.map(|via| self.reach(via, |_, _, _| Ok(()))) {
            return Reply::Timestamp(Err(error));
        }
        let answer = self.reach(&request.url, |inner, now_ms, node| {
            request::timestamp(&mut inner.cluster, now_ms, node, request, 1)
        });
        Reply::Timestamp(answer)
    }

    fn reach<T>(
        &self,
        address: &Arc<str>,
        act: impl FnOnce(&mut Inner, u64, Node) -> Result<T, TransportError>,
    ) -> Result<T, TransportError> {
        let refused = |message: &str| TransportError::Connect {
            address: address.clone(),
            message: message.into(),
        };
        self.change(|inner, now_ms| match inner.nodes.find(address) {
            None => Err(refused("no such host")),
            Some(Node::Store(id)) if !inner.cluster.is_up(id) => Err(refused("connection refused")),
            Some(node) => act(inner, now_ms, node),
        })
    }
}

impl Host for Shared {
    fn change(&self, act: &mut dyn FnMut(&mut ClusterState, u64)) {
        Shared::change(self, |inner, now_ms| {
            act(&mut inner.cluster, now_ms);
            inner.nodes.extend(&inner.cluster);
        });
    }

    fn new_driver(self: Arc<Self>) -> Arc<dyn Driver> {
        Arc::new(LocalDriver::new(self))
    }

    fn advance_time(&self, by: Duration) {
        self.epoch_ms
            .fetch_add(by.as_millis() as u64, Ordering::Relaxed);
        self.settle();
        self.wake_threads();
    }
}

impl Inner {
    /// Executes a request on a store. If it has to wait, `waiter` gets the response.
    #[cfg(feature = "serve")]
    pub(crate) fn start(
        &mut self,
        now_ms: u64,
        store: u64,
        command: tikv_core::wire::Command,
        waiter: impl FnOnce() -> Waiter,
    ) -> Result<Option<Response>, GrpcError> {
        let reply = request::start_store_request(&mut self.cluster, now_ms, store, command)?;
        Ok(match reply {
            CommandReply::Ready(response) => Some(response),
            CommandReply::Waiting(id) => {
                self.waiting.insert(id, waiter());
                None
            }
        })
    }

    /// Takes the next message of a call of the change data service, or else wakes `reader` when
    /// there is one.
    pub(crate) fn poll_feed_call(
        &mut self,
        now_ms: u64,
        call: FeedCallId,
        reader: &Waker,
    ) -> Poll<Result<ChangeDataEvent, CallEnd>> {
        let Some(next) = self.cluster.next_feed_message(now_ms, call) else {
            self.feed_readers.insert(call, reader.clone());
            return Poll::Pending;
        };
        Poll::Ready(next)
    }

    /// The readers of calls that have got a message, or have ended.
    fn take_feed_readers(&mut self) -> Vec<Waker> {
        let ready = self.cluster.take_ready_feed_calls();
        ready
            .filter_map(|call| self.feed_readers.remove(&call))
            .collect()
    }

    /// Requests whose lock wait has ended, with their responses.
    fn take_finished(&mut self, now_ms: u64) -> Vec<(Waiter, Result<Response, GrpcError>)> {
        let finished = request::take_finished_waits(&mut self.cluster, now_ms).into_iter();
        finished
            .filter_map(|(id, response)| Some((self.waiting.remove(&id)?, response)))
            .collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic is a bug in one request. The others continue.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
