//! For drivers, and for clients that share one: [`TokioDriver`], and the interface that it implements.
//!
//! ```no_run
//! use tikv::driver::ProtocolConfig;
//! use tikv::RawClient;
//!
//! # async fn example() -> tikv::Result<()> {
//! let client = tikv::connect("127.0.0.1:2379").await?;
//! // On the same connections. Raw data beside transactions needs a keyspace.
//! let mut config = ProtocolConfig::default();
//! config.keyspace = Some("cache".into());
//! let raw = RawClient::connect_on(client.driver(), "127.0.0.1:2379", config);
//! # let _ = raw.await?;
//! # Ok(())
//! # }
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::FixedState;
use futures_util::StreamExt;
use tikv_core::Result;
use tikv_core::batch_commands::frame;
use tikv_core::wire::{Command, Response, encode_request};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

pub use tikv_core::ProtocolConfig;
pub use tikv_core::driver::*;

use crate::batch::pool::{Pool, Submission};
use crate::batch::shards::Shards;
use crate::config::Config;
use crate::grpc::connect::Dialer;
use crate::grpc::tso::TsoStream;
use crate::grpc::unary::{UnaryChannel, UnaryRequest};
use crate::net::status;
use crate::runtime::clock::Clock;
use crate::runtime::tasks::Tasks;
use crate::runtime::thread;
use crate::runtime::timers::Timers;
use crate::telemetry::log;
#[cfg(feature = "metrics")]
use crate::telemetry::metrics::Metrics;
use crate::telemetry::stats::IoStats;

/// Runs the protocol on tokio: sockets, timers, tasks.
///
/// Clones share their connections. When the last clone is dropped, the driver is
/// [closed](Self::close) or its runtime ends, everything it has spawned stops, and calls fail with
/// [`Error::Closed`](tikv_core::Error::Closed).
///
/// The futures it makes may be polled by any executor; the sockets live on the tokio runtime that
/// the driver was made in.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example() -> tikv::Result<()> {
/// use std::sync::Arc;
/// use tikv::driver::{ProtocolConfig, TokioDriver};
/// use tikv::{Config, RawClient};
///
/// let driver = TokioDriver::new(&Config::default())?;
/// let shared = Arc::new(driver.clone());
/// let client = RawClient::connect_on(shared, "127.0.0.1:2379", ProtocolConfig::default()).await?;
/// client.put("user/7", "Ada").await?;
/// println!("connected to {} stores", driver.stats().stores);
///
/// // Close the clients first, so that their background work can finish.
/// client.close(Duration::from_secs(5)).await;
/// driver.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
// Commits write the reference count in front of it, and all calls read the field.
#[repr(align(64))]
pub struct TokioDriver {
    handle: Arc<DriverHandle>,
}

/// What there is one of per key.
type Registry<K, V> = RwLock<hashbrown::HashMap<K, Arc<V>, FixedState>>;

/// Where the connections of a pool go, and for which other store the server there forwards its requests.
type PoolKey = (Arc<str>, Option<Arc<str>>);

/// Where the stream goes, the server that allocates, the cluster and, for the microservice, the keyspace group.
type OracleKey = (Arc<str>, Arc<str>, u64, Option<TsoGroup>);

/// What clones share. Nothing but clones holds one, so that the last one can tell.
#[derive(Debug)]
struct DriverHandle {
    inner: Arc<DriverInner>,
}

/// What everything that runs shares.
#[derive(Debug)]
pub(crate) struct DriverInner {
    pd_timeout: Duration,
    dialer: Arc<Dialer>,
    pub(crate) runtime: Handle,
    pub(crate) clock: Clock,
    /// Tells its connections from those of other drivers, which an endpoint may have been used with.
    id: u64,
    /// Connections, streams, timers and requests that go alone.
    pub(crate) io: Tasks,
    /// Background work of the protocol, a set for each worker thread: each commit spawns a task.
    background: Box<[Tasks]>,
    pools: Registry<PoolKey, Shards>,
    channels: Registry<Arc<str>, UnaryChannel>,
    oracles: Registry<OracleKey, TsoStream>,
    timers: Arc<Timers>,
    /// Unary calls under way.
    calls: Mutex<BTreeMap<u64, Option<AbortHandle>>>,
    #[cfg(feature = "metrics")]
    metrics: Metrics,
    warnings: log::Throttle,
    /// Numbers pools, oracles and calls.
    next_id: AtomicU64,
    closed: AtomicBool,
}

/// How often the gauges of a driver are set.
#[cfg(feature = "metrics")]
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// What a ticket names, in its two lowest bits.
const SLEEP: u64 = 0;
const CALL: u64 = 1;
const BATCHED: u64 = 2;
const TIMESTAMP: u64 = 3;

/// The pools of a store, kept with its endpoint.
struct KeptPools {
    /// The driver that they belong to.
    driver: u64,
    shards: Arc<Shards>,
}

impl TokioDriver {
    /// A driver on the current tokio runtime, with no connection yet. Of the options it uses those of the
    /// connections: [`Config::grpc`], [`Config::tls`], [`Config::connector`] and the timeout of [`Config::pd`].
    /// With the feature `metrics`, it also uses `Config::metrics`. The runtime must have I/O and time enabled.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](tikv_core::Error::InvalidArgument) for a configuration that
    /// makes no sense.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn new(config: &Config) -> Result<Self> {
        Self::on(Handle::current(), config)
    }

    /// A driver on this runtime.
    ///
    /// ```
    /// use tikv::Config;
    /// use tikv::driver::TokioDriver;
    ///
    /// let runtime = tokio::runtime::Runtime::new()?;
    /// let driver = TokioDriver::on(runtime.handle().clone(), &Config::default())?;
    /// // Connections are opened on first use.
    /// assert_eq!(driver.stats().stores, 0);
    /// runtime.block_on(driver.close());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn on(runtime: Handle, config: &Config) -> Result<Self> {
        config.validate()?;
        let io = Tasks::new(runtime.clone());
        let (clock, workers) = (Clock::start(), runtime.metrics().num_workers());
        let inner = DriverInner {
            dialer: Arc::new(Dialer::new(config)?),
            pd_timeout: config.pd.timeout,
            background: (0..workers).map(|_| io.child().counted_apart()).collect(),
            io,
            runtime,
            timers: Timers::new(clock, workers),
            clock,
            id: random_seed(),
            pools: RwLock::default(),
            channels: RwLock::default(),
            oracles: RwLock::default(),
            calls: Mutex::default(),
            #[cfg(feature = "metrics")]
            metrics: Metrics::new(&config.metrics),
            warnings: log::Throttle::default(),
            next_id: AtomicU64::new(1),
            closed: AtomicBool::new(false),
        };
        let inner = Arc::new(inner);
        inner.start_timers();
        Ok(TokioDriver {
            handle: Arc::new(DriverHandle { inner }),
        })
    }

    /// Stops all background tasks and closes every connection. Pending requests, open response streams and all later
    /// requests fail with [`TransportError::Closed`]. To let commits finish, close the clients first.
    ///
    /// # Dropping the future
    ///
    /// Once it was polled the driver is closed, but its tasks may not have ended yet.
    pub async fn close(&self) {
        let inner = &self.handle.inner;
        inner.close();
        // In its last poll, a task may spawn into a set that was already awaited.
        while let Some(tasks) = inner.background.iter().find(|tasks| tasks.len() > 0) {
            tasks.wait().await;
        }
        inner.io.wait().await;
    }

    /// What the driver holds right now, and has done so far.
    pub fn stats(&self) -> IoStats {
        self.handle.inner.stats()
    }
}

impl Driver for TokioDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let inner = &self.handle.inner;
        match action {
            Action::Send(rpc) => inner.send(rpc, reply),
            Action::Open(rpc) => inner.open(rpc, reply),
            Action::Timestamp(request) => inner.timestamp(request, &request.url, reply),
            Action::ForwardedTimestamp { request, via } => inner.timestamp(request, via, reply),
            Action::Sleep { until, why: _ } => {
                let number = inner.timers.start(until, reply);
                Ticket(number << 2 | SLEEP, until.as_nanos())
            }
            // A later version of the core asks for something new. The dropped responder fails the call.
            _ => Ticket::default(),
        }
    }

    fn cancel(&self, ticket: Ticket) {
        self.handle.inner.cancel(ticket);
    }

    fn withdraw(&self, Ticket(owner, number): Ticket) -> bool {
        let pool = (owner & 3 == BATCHED).then(|| self.handle.inner.pool(owner >> 2));
        pool.flatten()
            .is_some_and(|pool| pool.withdraw(number.into()))
    }

    fn spawn(&self, task: Task) {
        let background = &self.handle.inner.background;
        background[thread::index(background.len())].spawn(task);
    }

    fn now(&self) -> Instant {
        self.handle.inner.clock.now()
    }

    fn seed(&self) -> u64 {
        random_seed()
    }

    fn reconnect(&self, store: &Endpoint) {
        let inner = &self.handle.inner;
        inner.pools(store, None).reconnect();
        if let Ok(channel) = inner.channel(store.address()) {
            channel.reconnect();
        }
    }

    fn report(&self, event: &Event) {
        let is_repeated = self.handle.inner.warnings.is_repeated(event, || self.now());
        log::write(event, is_repeated);
        #[cfg(feature = "metrics")]
        self.handle.inner.metrics.on_event(event);
    }

    #[cfg(feature = "tracing")]
    fn span(&self, call: &'static str) -> Option<Arc<dyn tikv_core::driver::Span>> {
        Some(Arc::new(log::CallSpan::begin(call)?))
    }

    #[cfg(feature = "metrics")]
    fn measures(&self) -> bool {
        true
    }

    #[cfg(feature = "metrics")]
    fn measure(&self, measure: &Measure<'_>) {
        self.handle.inner.metrics.record(measure);
    }
}

impl Drop for DriverHandle {
    fn drop(&mut self) {
        self.inner.close();
    }
}

impl DriverInner {
    /// Sends a request in a frame if it can, else by itself.
    fn send(self: &Arc<Self>, rpc: Rpc<'_>, reply: Responder) -> Ticket {
        let is_batched = rpc.to.accepts_batches();
        let part = is_batched.then(|| frame::encode_part(rpc.context, rpc.command));
        let part = part.flatten();
        let Some(part) = part else {
            return self.call(rpc, reply);
        };
        let submission = Submission {
            part,
            priority: rpc.priority,
            deadline: rpc.deadline,
            reply,
        };
        let push = |shards: &Shards| {
            let pool = shards.local();
            let ticket = pool.push(submission);
            ticket.map_or(Ticket::default(), |ticket| {
                Ticket(pool.id() << 2 | BATCHED, ticket.into())
            })
        };
        if let Some(via) = rpc.via {
            return push(&self.pools(via, Some(rpc.to)));
        }
        let keep = || KeptPools {
            driver: self.id,
            shards: self.pools(rpc.to, None),
        };
        match rpc.to.connection(keep) {
            Some(kept) if kept.driver == self.id => push(&kept.shards),
            _ => push(&self.pools(rpc.to, None)),
        }
    }

    /// Sends a request by itself, in a task of its own.
    fn call(self: &Arc<Self>, rpc: Rpc<'_>, reply: Responder) -> Ticket {
        let channel = match self.channel(rpc.via.unwrap_or(rpc.to).address()) {
            Ok(channel) => channel,
            Err(error) => {
                reply.complete(Reply::Response(Err(error)));
                return Ticket::default();
            }
        };
        let (request, deadline) = (request(rpc), self.clock.to_tokio(rpc.deadline));
        let command = rpc.command.clone();
        let reply = CallReply(Some(reply), |error| Reply::Response(Err(error)));
        self.run_call(async move {
            let answer = match command.keeps_stream() {
                true => channel.exchange(request, deadline).await,
                false => channel.call(request, deadline).await,
            };
            let response = answer.and_then(|body| decode(&command, body, channel.address()));
            reply.complete(Reply::response(response));
        })
    }

    /// Sends a request that is answered by a stream.
    fn open(self: &Arc<Self>, rpc: Rpc<'_>, reply: Responder) -> Ticket {
        let channel = match self.channel(rpc.via.unwrap_or(rpc.to).address()) {
            Ok(channel) => channel,
            Err(error) => {
                reply.complete(Reply::Stream(Err(error)));
                return Ticket::default();
            }
        };
        let (request, deadline) = (request(rpc), self.clock.to_tokio(rpc.deadline));
        let command = rpc.command.clone();
        let reply = CallReply(Some(reply), |error| Reply::Stream(Err(error)));
        let io = self.io.clone();
        self.run_call(async move {
            let opened = channel.open(request, deadline).await;
            let responses = opened.map(|messages| {
                let address = channel.address().clone();
                let responses = messages.map(move |message| match message {
                    Ok(body) => decode(&command, body, &address),
                    Err(status) => Err(status::call_failed(&address, &status)),
                });
                let closed = Err(TransportError::Closed { sent: true });
                ResponseStream::new(io.until_stopped(responses, closed))
            });
            reply.complete(Reply::Stream(responses));
        })
    }

    /// Runs a call in a task of its own, which its ticket names.
    fn run_call(self: &Arc<Self>, call: impl Future<Output = ()> + Send + 'static) -> Ticket {
        let (id, inner) = (self.next_id(), Arc::downgrade(self));
        // In the map before the task exists, so that its end can take it out. Not locked meanwhile: a
        // runtime that has ended drops the task here, which wakes the caller.
        self.calls().insert(id, None);
        let task = self.io.spawn(async move {
            call.await;
            if let Some(inner) = inner.upgrade() {
                inner.calls().remove(&id);
            }
        });
        if let Some(call) = self.calls().get_mut(&id) {
            *call = Some(task);
        }
        Ticket(CALL, id)
    }

    fn calls(&self) -> MutexGuard<'_, BTreeMap<u64, Option<AbortHandle>>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gets a timestamp from the server at `to`, which forwards the request if it is for another one.
    fn timestamp(&self, request: &TsoRequest, to: &Arc<str>, reply: Responder) -> Ticket {
        match self.oracle(request, to) {
            Ok(oracle) => match oracle.push(request, reply) {
                Some(ticket) => Ticket(oracle.id() << 2 | TIMESTAMP, ticket.into()),
                None => Ticket::default(),
            },
            Err(error) => {
                reply.complete(Reply::Timestamp(Err(error)));
                Ticket::default()
            }
        }
    }

    fn cancel(&self, Ticket(owner, number): Ticket) {
        let id = owner >> 2;
        match owner & 3 {
            SLEEP => self.timers.cancel(Instant::from_nanos(number), id),
            CALL => {
                let task = self.calls().remove(&number).flatten();
                if let Some(task) = task {
                    task.abort();
                }
            }
            BATCHED => {
                if let Some(pool) = self.pool(id) {
                    pool.cancel(number.into());
                }
            }
            _ => {
                let oracles = self.oracles.read().unwrap_or_else(PoisonError::into_inner);
                let oracle = oracles.values().find(|oracle| oracle.id() == id).cloned();
                drop(oracles);
                if let Some(oracle) = oracle {
                    oracle.cancel(number.into());
                }
            }
        }
    }

    fn pool(&self, id: u64) -> Option<Arc<Pool>> {
        let pools = self.pools.read().unwrap_or_else(PoisonError::into_inner);
        pools.values().find_map(|shards| shards.find(id)).cloned()
    }

    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// The connections to a store, whose requests it forwards to another one if that is given.
    fn pools(&self, to: &Endpoint, forward_to: Option<&Arc<Endpoint>>) -> Arc<Shards> {
        let pool = |connections| {
            Pool::new(
                self.next_id(),
                to.address().clone(),
                forward_to.cloned(),
                connections,
                self.dialer.clone(),
                self.clock,
                self.io.clone(),
            )
        };
        let make = || {
            Arc::new(match forward_to {
                // Forwarding is rare, and has streams for each pair of stores.
                Some(_) => Shards::single(pool(1)),
                None => Shards::new(
                    self.dialer.config(),
                    self.runtime.metrics().num_workers(),
                    pool,
                ),
            })
        };
        let target = forward_to.map(|target| target.address().clone());
        match self.get_or_make(&self.pools, &(to.address().clone(), target), make) {
            Ok(shards) => shards,
            Err(_) => {
                let closed = pool(1);
                closed.close();
                Arc::new(Shards::single(closed))
            }
        }
    }

    /// The connection for unary calls to an address.
    fn channel(&self, address: &Arc<str>) -> Result<Arc<UnaryChannel>, TransportError> {
        self.get_or_make(&self.channels, address, || {
            let (dialer, tasks) = (self.dialer.clone(), self.io.clone());
            Arc::new(UnaryChannel::new(address.clone(), dialer, tasks))
        })
    }

    fn oracle(
        &self,
        request: &TsoRequest,
        to: &Arc<str>,
    ) -> Result<Arc<TsoStream>, TransportError> {
        // There are one or two, and a search needs no key.
        let known = self.oracles.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(oracle) = known.values().find(|oracle| oracle.serves(request, to)) {
            return Ok(oracle.clone());
        }
        drop(known);
        let channel = self.channel(to)?;
        let key = (
            to.clone(),
            request.url.clone(),
            request.cluster_id,
            request.group,
        );
        self.get_or_make(&self.oracles, &key, || {
            let (id, tasks) = (self.next_id(), self.io.clone());
            TsoStream::new(id, channel, request, self.clock, tasks, self.pd_timeout)
        })
    }

    /// Looks up what there is one of per address, and makes it on first use.
    fn get_or_make<K: Clone + Eq + std::hash::Hash, V>(
        &self,
        map: &Registry<K, V>,
        key: &K,
        make: impl FnOnce() -> Arc<V>,
    ) -> Result<Arc<V>, TransportError> {
        let closed = || self.closed.load(Ordering::Acquire);
        if let Some(found) = map.read().unwrap_or_else(PoisonError::into_inner).get(key) {
            return Ok(found.clone());
        }
        let mut map = map.write().unwrap_or_else(PoisonError::into_inner);
        // Looked at under the lock that `close` takes, so that nothing is created after it.
        if closed() {
            return Err(TransportError::Closed { sent: false });
        }
        Ok(map.entry(key.clone()).or_insert_with(make).clone())
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Release);
        // Before `timers.close()` ends all sleeps: a background task would continue as if its sleep were over.
        self.background.iter().for_each(Tasks::stop);
        let pools =
            std::mem::take(&mut *self.pools.write().unwrap_or_else(PoisonError::into_inner));
        let oracles =
            std::mem::take(&mut *self.oracles.write().unwrap_or_else(PoisonError::into_inner));
        self.channels
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
        // What waits is answered before its tasks are stopped, and outside of every lock.
        for shards in pools.into_values() {
            shards.close();
        }
        for oracle in oracles.into_values() {
            oracle.close();
        }
        self.timers.close();
        // Last: a stopped task drops its responders, and callers would get a less specific error.
        self.io.stop();
    }

    /// Runs the timers, and closes the driver when its runtime ends, which drops this task: without one,
    /// no call would ever be answered.
    fn start_timers(self: &Arc<Self>) {
        struct Close(Weak<DriverInner>);
        impl Drop for Close {
            fn drop(&mut self) {
                if let Some(inner) = self.0.upgrade() {
                    inner.close();
                }
            }
        }
        let close = Close(Arc::downgrade(self));
        let (io, timers) = (self.io.clone(), self.timers.clone());
        self.runtime.spawn(async move {
            let _close = close;
            tokio::select! {
                biased;
                () = io.stopped() => {}
                () = timers.run() => {}
            }
        });
        #[cfg(feature = "metrics")]
        {
            let (io, report) = (self.io.clone(), report(Arc::downgrade(self)));
            let closed = Arc::downgrade(self);
            self.runtime.spawn(async move {
                tokio::select! {
                    biased;
                    () = io.stopped() => {}
                    () = report => {}
                }
                if let Some(closed) = closed.upgrade() {
                    let nothing = IoStats::default();
                    closed.metrics.record_driver(&nothing, &nothing);
                }
            });
        }
    }

    fn stats(&self) -> IoStats {
        let pools = self.pools.read().unwrap_or_else(PoisonError::into_inner);
        let oracles = self.oracles.read().unwrap_or_else(PoisonError::into_inner);
        IoStats::collect(
            pools.values().map(|shards| shards.stats()),
            oracles.values().map(|oracle| oracle.pending()),
            self.background.iter().map(Tasks::len).sum(),
            self.io.len(),
        )
    }
}

/// Records what the driver holds, for as long as it is there.
#[cfg(feature = "metrics")]
async fn report(driver: Weak<DriverInner>) {
    let mut before = IoStats::default();
    let mut interval = tokio::time::interval(METRICS_INTERVAL);
    loop {
        interval.tick().await;
        let Some(driver) = driver.upgrade() else {
            return;
        };
        let now = driver.stats();
        driver.metrics.record_driver(&now, &before);
        before = now;
    }
}

/// A request as it goes by itself.
fn request(rpc: Rpc<'_>) -> UnaryRequest {
    UnaryRequest {
        path: rpc.command.path(),
        body: encode_request(rpc.context, rpc.command),
        to_store: rpc.to.store_id().is_some(),
        forward_to: rpc.via.map(|_| rpc.to.clone()),
    }
}

fn decode(command: &Command, body: Bytes, from: &Arc<str>) -> Result<Response, TransportError> {
    let response = command.decode_response(body);
    response.map_err(|error| TransportError::Decode {
        address: from.clone(),
        message: error.to_string().into(),
    })
}

/// The responder of a call in a task of its own, and the form of its errors. A task that is dropped
/// answers, too: the driver was closed.
struct CallReply(Option<Responder>, fn(TransportError) -> Reply);

impl CallReply {
    fn complete(mut self, reply: Reply) {
        if let Some(responder) = self.0.take() {
            responder.complete(reply);
        }
    }
}

impl Drop for CallReply {
    fn drop(&mut self) {
        if let Some(responder) = self.0.take() {
            responder.complete(self.1(TransportError::Closed { sent: true }));
        }
    }
}

/// A seed no other driver has. Without the system's randomness, the place of a fresh allocation
/// and the time must do.
fn random_seed() -> u64 {
    getrandom::u64().unwrap_or_else(|_| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let place = Box::new(0_u8);
        now.unwrap_or_default().as_nanos() as u64 ^ (&raw const *place as u64).rotate_left(32)
    })
}
