//! The driver of a client in virtual time.

use std::cell::Cell;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use tikv_core::driver::{
    Action, CallResult, Driver, Endpoint, Event, FeedMeasure, Instant, Measure, Responder, Span,
    Task, Ticket,
};
use tikv_core::wire::Command;

use crate::request::{coprocessor_stream, spill_file, watch};
use crate::sim::client_id::ClientId;
use crate::sim::real_driver::RealDriver;
use crate::sim::runtime::{call_span, feed_call};
use crate::sim::state::Shared;
use crate::sim::state::processes::ProcessStage;
use crate::sim::trace::request_tally::RequestTally;

/// The labels under which the mock itself waits on a client's driver. They are no calls of the
/// client, but a slow one ends like a call that has timed out.
const OWN_WAITS: [&str; 3] = ["served stream", "served watch", "spill_file"];

const CLIENT_OUTLIVES_CRASH: &str = "a process uses the client of a process that has crashed; \
    do not keep clients in a `static` or in a captured variable";

/// Drives one client of a [`Simulation`](crate::sim::Simulation).
///
/// Clones belong to the same client. Its background work stops when the last one is dropped.
#[derive(Clone)]
pub struct SimDriver {
    client: Arc<Client>,
}

// Programs rely on these, and the trait object of a real driver would remove them.
impl std::panic::UnwindSafe for SimDriver {}
impl std::panic::RefUnwindSafe for SimDriver {}

/// The client that all clones of a driver share.
struct Client {
    shared: Arc<Shared>,
    id: ClientId,
    seed: u64,
    /// Executes the actions in place of the simulator, and has a clock of its own.
    real: Option<Arc<RealDriver>>,
    /// Whether `real` also runs the tasks, on any thread, and gets the metric events.
    is_on_real_cluster: bool,
    /// The number of calls that metrics have counted as failed, once a workload has turned them on.
    failures: OnceLock<Arc<AtomicU64>>,
    /// The most memory that a change feed has reported in its metrics.
    feed_bytes_max: AtomicUsize,
    /// The requests, while a workload counts them.
    tally: Mutex<Option<RequestTally>>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.lock().close_client(self.id);
    }
}

/// The id under which the application itself sleeps.
pub(crate) const APPLICATION: ClientId = ClientId(u32::MAX);

thread_local! {
    /// The calls of all clients that metrics have counted as failed on this thread.
    pub(crate) static FAILURES_ON_THREAD: Cell<u64> = const { Cell::new(0) };
}

impl SimDriver {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let (id, seed) = shared.lock().open_client();
        let new_real = shared.lock().network.real_drivers.clone();
        SimDriver::of(shared, (id, seed), new_real.map(|new| new(id)))
    }

    /// A new client on the real driver of an earlier one.
    #[cfg(all(feature = "serve", feature = "workloads"))]
    pub(crate) fn on_real(shared: Arc<Shared>, real: Arc<RealDriver>) -> Self {
        let client = shared.lock().open_client();
        SimDriver::of(shared, client, Some(real))
    }

    /// The driver of the application's own sleeps.
    pub(crate) fn of_application(shared: Arc<Shared>) -> Self {
        let real = shared.lock().network.real_cluster.clone();
        SimDriver::of(
            shared,
            (APPLICATION, 0),
            real.map(|it| it.application.clone()),
        )
    }

    fn of(shared: Arc<Shared>, (id, seed): (ClientId, u64), real: Option<Arc<RealDriver>>) -> Self {
        let is_on_real_cluster = real.is_some() && shared.lock().network.real_cluster.is_some();
        SimDriver {
            client: Arc::new(Client {
                shared,
                id,
                seed,
                real,
                is_on_real_cluster,
                failures: OnceLock::new(),
                feed_bytes_max: AtomicUsize::new(0),
                tally: Mutex::default(),
            }),
        }
    }

    /// Notes that the running code uses this client. Returns the stage of the client's process.
    ///
    /// # Panics
    ///
    /// That process has crashed, and the code belongs to a live one, which would wait for ever.
    fn check_process(&self) -> Option<ProcessStage> {
        let mut state = self.client.shared.lock();
        let processes = &mut state.processes;
        let owner = processes.stage(processes.owner_of(self.client.id)?);
        #[cfg(feature = "tokio")]
        processes.adopt_tokio_task(self.client.id);
        let user = processes.current.map(|id| processes.stage(id));
        drop(state);
        let is_kept = owner == ProcessStage::Crashed && user == Some(ProcessStage::Alive);
        assert!(!is_kept, "{CLIENT_OUTLIVES_CRASH}");
        Some(owner)
    }

    fn real(&self) -> Option<&dyn Driver> {
        self.client.real.as_ref().map(|real| &*real.driver)
    }

    fn on_real_cluster(&self) -> Option<&dyn Driver> {
        self.real().filter(|_| self.client.is_on_real_cluster)
    }

    /// Turns metrics on, for clients that connect from now on.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn count_failures(&self) {
        self.client.failures.get_or_init(Arc::default);
    }

    /// The number of calls that metrics have counted as failed; `None` if they are off.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn failures(&self) -> Option<Arc<AtomicU64>> {
        self.client.failures.get().cloned()
    }

    /// The most memory that a change feed has reported since the last call of this.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn take_feed_bytes_max(&self) -> usize {
        self.client.feed_bytes_max.swap(0, Ordering::Relaxed)
    }

    fn tally(&self) -> MutexGuard<'_, Option<RequestTally>> {
        let tally = self.client.tally.lock();
        tally.unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts the requests from now on.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn start_tally(&self) {
        *self.tally() = Some(RequestTally::default());
    }

    /// Stops counting, and returns the requests since [`start_tally`](Self::start_tally).
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn take_tally(&self) -> RequestTally {
        self.tally().take().unwrap_or_default()
    }

    /// The id of the client.
    pub fn client_id(&self) -> ClientId {
        self.client.id
    }

    /// Crashes the client: its background work stops, and it sends no more requests.
    pub fn crash(&self) {
        self.client.shared.lock().close_client(self.client.id);
        self.client.real.iter().for_each(|real| real.close());
    }

    /// Closes the client while calls are running: its background work stops, and the calls fail.
    pub fn close(&self) {
        self.client
            .shared
            .lock()
            .close_client_under_calls(self.client.id);
        self.client.real.iter().for_each(|real| real.close());
    }

    /// Whether the client was neither crashed nor closed.
    pub fn is_open(&self) -> bool {
        self.client.shared.lock().is_open(self.client.id)
    }
}

impl Driver for SimDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        if self.check_process() == Some(ProcessStage::Crashed) {
            let operations = &mut self.client.shared.lock().operations;
            return Ticket(operations.add_frozen(self.client.id, reply).action, 0);
        }
        if let Some(tally) = &mut *self.tally() {
            tally.count(&action);
        }
        if let Action::Send(rpc) = action {
            self.client.shared.lock().count_check(self.client.id, rpc);
        }
        // Also with a real driver, whose files would not be deterministic.
        if let Action::CreateSpillFile(_) = action {
            let shared = self.client.shared.clone();
            let settings = move || shared.lock().cluster.change_data().settings.disk;
            reply.complete(spill_file::create(Arc::new(self.clone()), settings));
            return Ticket::default();
        }
        if let Some(real) = self.real() {
            return real.start(action, reply);
        }
        if let Action::Open(rpc) = action
            && rpc.to.store_id().is_none()
        {
            let (shared, id) = (self.client.shared.clone(), self.client.id);
            let address = rpc.to.address().clone();
            reply.complete(watch::open(Arc::new(self.clone()), rpc, move |watch| {
                shared.lock().poll_watch(id, &address, watch)
            }));
            // No action has this number.
            return Ticket::default();
        }
        if let Action::Open(rpc) = action
            && let Command::CoprocessorStream(_) = rpc.command
        {
            reply.complete(coprocessor_stream::open(Arc::new(self.clone()), rpc));
            return Ticket::default();
        }
        if let Action::Duplex { rpc, more } = action {
            return feed_call::open(&self.client.shared, self.client.id, (rpc, more), reply);
        }
        let started = self
            .client
            .shared
            .lock()
            .start(self.client.id, action, reply);
        Ticket(started, 0)
    }

    fn cancel(&self, ticket: Ticket) {
        if let Some(real) = self.real() {
            return real.cancel(ticket);
        }
        let cancelled = self.client.shared.lock().cancel(ticket.0);
        // Dropped without the lock: this may wake a task.
        drop(cancelled);
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        if let Some(real) = self.real() {
            return real.withdraw(ticket);
        }
        let is_unsent = self.client.shared.lock().withdraw(ticket.0);
        if is_unsent {
            self.cancel(ticket);
        }
        is_unsent
    }

    fn spawn(&self, task: Task) {
        if let Some(real) = self.on_real_cluster() {
            return real.spawn(task);
        }
        let refused = match self.client.id {
            APPLICATION => {
                self.client.shared.lock().spawn_task(task);
                None
            }
            id => self.client.shared.lock().spawn(id, task),
        };
        // Dropped without the lock: a task may do anything in its destructors.
        drop(refused);
    }

    fn now(&self) -> Instant {
        match self.real() {
            Some(real) => real.now(),
            None => self.client.shared.lock().now,
        }
    }

    fn spaces_timestamps(&self) -> bool {
        let simulated = || self.client.shared.lock().tso_streams.is_spaced;
        self.real()
            .map_or_else(simulated, Driver::spaces_timestamps)
    }

    fn reconnect(&self, store: &Endpoint) {
        if let Some(real) = self.real() {
            real.reconnect(store);
        }
    }

    fn seed(&self) -> u64 {
        self.client.seed
    }

    fn measures(&self) -> bool {
        self.client.failures.get().is_some() || self.on_real_cluster().is_some_and(Driver::measures)
    }

    fn measure(&self, measure: &Measure<'_>) {
        if let Some(real) = self.on_real_cluster() {
            real.measure(measure);
        }
        if let (Measure::CallEnded(ended), Some(failures)) = (measure, self.client.failures.get())
            && !matches!(ended.result, CallResult::Ok | CallResult::Dropped)
            && !OWN_WAITS.contains(&ended.call)
        {
            failures.fetch_add(1, Ordering::Relaxed);
            FAILURES_ON_THREAD.set(FAILURES_ON_THREAD.get() + 1);
        }
        if let Measure::Feed(FeedMeasure::Reading { held_bytes, .. }) = measure {
            let most = &self.client.feed_bytes_max;
            most.fetch_max(*held_bytes, Ordering::Relaxed);
        }
    }

    fn span(&self, call: &'static str) -> Option<Arc<dyn Span>> {
        if OWN_WAITS.contains(&call) || self.check_process() == Some(ProcessStage::Crashed) {
            return None;
        }
        call_span::begin(&self.client.shared, self.client.id, call)
    }

    fn report(&self, event: &Event) {
        // The log has each request already.
        if let Event::Attempt { .. } = event {
            return;
        }
        let mut state = self.client.shared.lock();
        let (now, client) = (state.now, self.client.id);
        state
            .recorder
            .log(now, || format!("{client} reports {event:?}"));
    }
}

impl fmt::Debug for SimDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimDriver({})", self.client.id)
    }
}
