//! The handle of a running simulation: clients, time, tasks, faults and checkers.

use std::cell::RefCell;
use std::ops::DerefMut;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use send_wrapper::SendWrapper;
use tikv_core::driver::Instant;
use tikv_core::{
    JoinHandle, KeyRange, Keyspace, ProtocolConfig, RawClient, Result, Runtime, TransactionClient,
};

use crate::address_book::Node;
use crate::check::{self, CheckResult, GroundTruth};
use crate::cluster::ClusterState;
use crate::cluster::pd::keyspaces::id_of;
use crate::cluster::types::StoreId;
use crate::handle::Cluster;
use crate::history::{History, Recorder};
use crate::sim::config::SimConfig;
use crate::sim::fault_plan::list::{Fault, Faults};
use crate::sim::real_driver::OnRealCluster;
use crate::sim::rng::SimRng;
use crate::sim::runtime::driver::SimDriver;
use crate::sim::state::Phase;
use crate::sim::state::Shared;
use crate::sim::trace::coverage::CoveragePoint;

/// A running simulation. Cheap to clone.
///
/// | call | effect |
/// |---|---|
/// | [`cluster`](Self::cluster) | returns the [`Cluster`] of unit tests |
/// | [`client`](Self::client) | returns a client whose calls are recorded for the checks |
/// | [`process`](Self::process) | runs code with a client, and may pause or crash both |
/// | [`with_client_config`](Self::with_client_config) | gives those clients your configuration |
/// | [`race`](Self::race) | starts the faults, and runs a task several times at once |
/// | [`start_faults`](Self::start_faults) | only starts them |
/// | [`stop_faults`](Self::stop_faults) | ends them, and repairs the cluster |
/// | [`rng`](Self::rng) | returns random numbers that the seed decides |
/// | [`maybe_cancel`](Self::maybe_cancel) | may drop a call at one of its awaits |
/// | [`log`](Self::log) | adds a line to the report of a failure |
/// | [`check`](Self::check) | offers more checkers |
#[derive(Clone)]
pub struct Sim {
    pub(crate) shared: Arc<Shared>,
    cluster: Cluster,
    recorder: Recorder,
    /// Decides which of the application's calls are dropped, and when clients crash.
    rng: Arc<Mutex<SimRng>>,
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) survivors: super::survivors::Survivors,
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) shared_clients: super::shared_clients::SharedClients,
    #[cfg(any(test, feature = "workloads"))]
    pub(super) settlements: Arc<Mutex<check::settled::Settlements>>,
    #[cfg(any(test, feature = "workloads"))]
    pub(super) pauses: Arc<Mutex<super::pauses::Pauses>>,
}

/// The interval of checks whether faults have ended.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Longer than any message is late.
const LATE_MESSAGES: Duration = Duration::from_secs(90);

/// The same on real connections, which deliver their bytes when they are healed.
const LATE_BYTES: Duration = Duration::from_secs(5);

thread_local! {
    /// The simulation that this thread runs.
    static CURRENT: RefCell<Option<Sim>> = const { RefCell::new(None) };
}

/// Restores the [current simulation](Sim::current) when it is dropped.
pub(super) struct Entered(Option<Sim>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Makes a future `Send`, for the tasks of a simulation, which all have one thread. The compiler
/// can't prove that of a future with an async closure that borrows (rust-lang/rust#138207).
pub(super) fn on_this_thread<T>(future: impl Future<Output = T>) -> impl Future<Output = T> + Send {
    let mut future = SendWrapper::new(Box::pin(future));
    std::future::poll_fn(move |cx| future.deref_mut().as_mut().poll(cx))
}

/// A dropped call is polled at most so often.
const POLLS_BEFORE_CANCEL: u64 = 12;

/// A task of [`Sim::spawn`]. Await it for the result.
#[derive(Debug)]
pub struct SpawnedTask<T>(JoinHandle<T>);

impl<T> Future for SpawnedTask<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let ended = Pin::new(&mut self.0).poll(cx);
        ended.map(|result| result.expect("the task has not panicked"))
    }
}

impl Sim {
    pub(crate) fn new(shared: Arc<Shared>, keyspace: Option<&String>) -> Self {
        let (seed, recorder) = {
            let state = shared.lock();
            (state.config.seed, state.client_history.recorder.clone())
        };
        let cluster = Cluster::on(shared.clone());
        Sim {
            cluster: match keyspace {
                Some(name) => cluster.in_keyspace(name),
                None => cluster,
            },
            shared,
            recorder,
            #[cfg(any(test, feature = "workloads"))]
            settlements: Arc::default(),
            #[cfg(any(test, feature = "workloads"))]
            pauses: Arc::new(Mutex::new(super::pauses::Pauses::new(seed))),
            rng: Arc::new(Mutex::new(SimRng::stream(seed, "application"))),
            #[cfg(any(test, feature = "workloads"))]
            survivors: super::survivors::Survivors::default(),
            #[cfg(any(test, feature = "workloads"))]
            shared_clients: super::shared_clients::SharedClients::default(),
        }
    }

    /// Returns the simulation that this thread runs, for code that is not handed its clients.
    pub fn current() -> Option<Sim> {
        // The variable is gone if the thread is ending.
        CURRENT.try_with(|it| it.borrow().clone()).ok()?
    }

    /// Makes this the current simulation.
    pub(super) fn enter(&self) -> Entered {
        Entered(CURRENT.replace(Some(self.clone())))
    }

    /// The simulated cluster, with the same methods as in unit tests.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns a handle of this simulation whose clients and processes have `config`, which can be
    /// the `tikv::Config` of production. See [`Cluster::with_client_config`].
    ///
    /// ```
    /// # let simulation = tikv_mock::Simulation::new("the_service_has_its_timeout").runs(2);
    /// simulation.run(async |sim| {
    ///     let mut config = tikv_mock::ProtocolConfig::default();
    ///     config.timeout = Some(std::time::Duration::from_secs(5));
    ///     let sim = sim.with_client_config(config);
    ///     sim.start_faults();
    ///     let _ = sim.process("service", async |client| client.put("k", "v").await).await;
    ///     Ok(())
    /// });
    /// ```
    ///
    /// # Panics
    ///
    /// `config` names a keyspace that [`Simulation::keyspace`](crate::Simulation::keyspace) has not
    /// created.
    #[must_use = "this returns a new handle, and does not change the original"]
    pub fn with_client_config(&self, config: impl Into<ProtocolConfig>) -> Sim {
        Sim {
            cluster: self.cluster.with_client_config(config),
            ..self.clone()
        }
    }

    /// Creates the driver of a new client. Its operations are not recorded.
    pub fn driver(&self) -> SimDriver {
        SimDriver::new(self.shared.clone())
    }

    /// The driver as a client takes it. While [`lock_expiry`](super::lock_expiry) is checked, it
    /// stays until the run ends: dropping it would stop the removal of locks, as a crash does.
    pub(crate) fn share(&self, driver: &SimDriver) -> Arc<SimDriver> {
        let shared = Arc::new(driver.clone());
        if self.shared.lock().lock_expiry.is_some() {
            let kept = shared.clone();
            self.spawn(async move {
                let _kept = kept;
                std::future::pending::<()>().await;
            });
        }
        shared
    }

    /// Connects a transactional client. Its operations are recorded for [`check`](Sim::check).
    /// It never crashes, unless a [`process`](Self::process) connects it.
    ///
    /// # Errors
    ///
    /// PD did not respond within the connect timeout.
    pub async fn client(&self) -> Result<TransactionClient> {
        self.cluster.client().await
    }

    /// As [`client`](Sim::client), on a driver that can be crashed. Its operations are not
    /// recorded.
    ///
    /// # Errors
    ///
    /// PD did not respond within the connect timeout.
    pub async fn client_on(&self, driver: &SimDriver) -> Result<TransactionClient> {
        let (driver, config) = (self.share(driver), self.cluster.client_config());
        TransactionClient::connect_on(driver, self.pd_endpoints(), config).await
    }

    /// Connects a raw client. Its operations are recorded for [`check`](Sim::check).
    ///
    /// # Errors
    ///
    /// PD did not respond within the connect timeout.
    pub async fn raw_client(&self) -> Result<RawClient> {
        self.cluster.raw_client().await
    }

    /// As [`raw_client`](Sim::raw_client), on a driver that can be crashed. Its operations are not
    /// recorded.
    ///
    /// # Errors
    ///
    /// PD did not respond within the connect timeout.
    pub async fn raw_client_on(&self, driver: &SimDriver) -> Result<RawClient> {
        let (driver, config) = (self.share(driver), self.cluster.client_config());
        RawClient::connect_on(driver, self.pd_endpoints(), config).await
    }

    /// The URLs of PD's members.
    pub fn pd_endpoints(&self) -> Vec<String> {
        match self.on_real_cluster() {
            Some(real) => real.cluster.pd_endpoints(),
            None => self.cluster.pd_endpoints(),
        }
    }

    pub(crate) fn on_real_cluster(&self) -> Option<Arc<OnRealCluster>> {
        self.shared.lock().network.real_cluster.clone()
    }

    /// The configuration of this run.
    pub fn config(&self) -> SimConfig {
        self.shared.lock().config.clone()
    }

    /// The virtual time since the start of the run.
    pub fn now(&self) -> Instant {
        self.shared.lock().now
    }

    /// The runtime for virtual time and tasks, which clients also return.
    pub fn runtime(&self) -> Runtime {
        Runtime::new(Arc::new(SimDriver::of_application(self.shared.clone())))
    }

    /// Sleeps in virtual time.
    pub async fn sleep(&self, time: Duration) {
        self.runtime().sleep(time).await;
    }

    /// Spawns a task. Dropping the handle does not stop it.
    ///
    /// # Panics
    ///
    /// Awaiting the handle panics if the task has panicked.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> SpawnedTask<T> {
        SpawnedTask(self.runtime().spawn(task))
    }

    /// The number of clients that a workload should have: `drawn`, or the limit of this run. A run
    /// on a real cluster has a number of its own.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn limit_clients(&self, drawn: u32) -> u32 {
        let drawn = self.on_real_cluster().map_or(drawn, |real| real.clients);
        self.config()
            .clients_max
            .map_or(drawn, |max| drawn.min(max))
    }

    /// The number of operations that a client should do: `drawn`, or the limit of this run. A run
    /// on a real cluster has a number of its own.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn limit_operations(&self, drawn: u64) -> u64 {
        let drawn = self.on_real_cluster().map_or(drawn, |real| real.operations);
        self.config()
            .operations_max
            .map_or(drawn, |max| drawn.min(max))
    }

    /// A random stream for the application, named `name`.
    pub fn rng(&self, name: &str) -> SimRng {
        SimRng::stream(self.config().seed, name)
    }

    /// Allows [competing transactions](Fault::CompetingTxns) to write new values. By default they
    /// only cause conflicts and waits for locks.
    pub fn allow_competing_writes(&self) {
        self.shared.lock().faults.competing_writes_allowed = true;
    }

    /// Allows [`Fault::KeyspaceDisabled`] to disable the keyspace of this simulation's clients. By
    /// default that fault has no effect, since few programs can work without their keyspace.
    pub fn allow_disabled_keyspace(&self) {
        let keyspace = self.cluster.client_config().keyspace;
        let mut state = self.shared.lock();
        state.faults.keyspace_to_disable = match keyspace {
            Some(Keyspace::Name(name)) => state.cluster.pd().keyspace_named(&name).map(id_of),
            Some(Keyspace::Id(id)) => Some(id),
            _ => None,
        };
    }

    /// When faults end, resets the connections with messages that are lost or still delayed.
    /// Otherwise these faults last until the requests time out.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn reset_stalled_links_after_faults(&self) {
        self.shared.lock().faults.resets_stalled_links = true;
    }

    /// The oldest version among the stores that are not tombstones.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn oldest_store_version(&self) -> crate::ServerVersion {
        self.shared.lock().oldest_store_version()
    }

    /// Whether the run is on `master` by choice, and not because its seed drew that.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn is_pinned_to_master(&self) -> bool {
        let state = self.shared.lock();
        state.faults.upgrade.is_none()
            && state.oldest_store_version() >= crate::ServerVersion::MASTER
    }

    /// Makes the [protocol checks](Checker::protocol_checks) fail.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn report(&self, violation: check::Violation) {
        self.shared.lock().protocol_checks.report(violation);
    }

    /// Starts the faults. The seed selects them and their duration. They start only once in a run.
    pub fn start_faults(&self) {
        self.shared.lock().start_faults();
        if let Some(real) = self.on_real_cluster() {
            real.cluster.start_faults();
        }
    }

    /// Ends all faults, repairs their effects and waits until the cluster has recovered. From
    /// now on, a call that hangs fails the run. Other tasks keep running during the wait.
    ///
    /// In [`simulate`](crate::simulate), it also waits until delayed messages have arrived and
    /// abandoned locks have expired, and resolves those locks, so that later calls are as fast as
    /// on a healthy cluster. That takes seconds of virtual time, and in rare runs a few minutes.
    pub async fn stop_faults(&self) {
        self.shared.lock().stop_faults();
        self.faults_ended().await;
    }

    /// Waits until the faults have ended, and until the clock has caught up with
    /// PD's timestamps: each change of PD's leader puts them ahead by up to 5 s, and until then no
    /// lock expires.
    /// In [`simulate`](crate::simulate), it then waits as [`stop_faults`](Self::stop_faults) does.
    pub async fn faults_ended(&self) {
        self.cluster_repaired().await;
        let keyspaces = self.shared.lock().faults.full_recovery.clone();
        if let Some(keyspaces) = keyspaces {
            self.wait_for_recovery(&keyspaces).await;
        }
    }

    /// Waits until the faults have ended and locks can expire.
    pub(crate) async fn cluster_repaired(&self) {
        let is_repaired = || match self.on_real_cluster() {
            Some(real) => {
                real.cluster.stop_faults();
                real.cluster.is_recovered()
            }
            None => !self.shared.lock().tso_ahead_of_clock(),
        };
        while self.faults_active() || !is_repaired() {
            self.sleep(LOOK_AGAIN).await;
        }
    }

    /// Waits until every message has arrived that faults have delayed.
    pub(crate) async fn late_messages_arrived(&self) {
        let is_real = self.shared.lock().network.real_drivers.is_some();
        self.sleep(if is_real { LATE_BYTES } else { LATE_MESSAGES })
            .await;
    }

    /// Starts the faults, runs `tasks` instances of `task` concurrently, and returns all results.
    pub fn race<T>(
        &self,
        tasks: usize,
        task: impl AsyncFn(usize) -> T,
    ) -> impl Future<Output = Vec<T>> + Send {
        on_this_thread(self.run_race(tasks, task))
    }

    async fn run_race<T>(&self, tasks: usize, task: impl AsyncFn(usize) -> T) -> Vec<T> {
        self.start_faults();
        let mut rng = self.rng("race");
        let mut futures: Vec<_> = (0..tasks).map(|number| Box::pin(task(number))).collect();
        let mut results: Vec<Option<T>> = futures.iter().map(|_| None).collect();
        let mut running: Vec<usize> = (0..tasks).collect();
        std::future::poll_fn(|cx| {
            // In random order, as an executor polls tasks of their own.
            for last in (1..running.len()).rev() {
                running.swap(last, rng.index(last + 1));
            }
            running.retain(|&number| match futures[number].as_mut().poll(cx) {
                Poll::Ready(result) => {
                    results[number] = Some(result);
                    false
                }
                Poll::Pending => true,
            });
            match running.is_empty() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
        results.into_iter().flatten().collect()
    }

    /// Whether faults have been started at any time, or the run has none.
    pub(crate) fn met_faults(&self) -> bool {
        let state = self.shared.lock();
        state.had_faults || state.config.faults.faults() == Faults::none()
    }

    /// Whether faults may happen now.
    pub fn faults_active(&self) -> bool {
        self.shared.lock().phase == Phase::Faults
    }

    /// Decides randomly whether a fault of the application happens now. For applications that crash
    /// their clients: if it is true for [`Fault::ClientCrash`], call [`SimDriver::crash`] on the
    /// driver of a client from [`client_on`](Self::client_on). [`process`](Self::process) does that
    /// for you, at any await.
    pub fn should_inject(&self, fault: Fault) -> bool {
        let mut state = self.shared.lock();
        let now = state.now;
        state.fault_events.hits(now, fault)
    }

    /// Draws from the application's random stream.
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    pub(crate) fn draw<T>(&self, draw: impl FnOnce(&mut SimRng) -> T) -> T {
        draw(&mut self.lock_rng())
    }

    fn lock_rng(&self) -> std::sync::MutexGuard<'_, SimRng> {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Awaits a call, or drops it at one of its awaits if [`Fault::DropFuture`] happens. Returns
    /// `None` if it was dropped.
    pub async fn maybe_cancel<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        if !self.should_inject(Fault::DropFuture) {
            return Some(call.await);
        }
        let polls = self.lock_rng().below(POLLS_BEFORE_CANCEL);
        let result = self.cancel_after(polls, call).await;
        if result.is_none() {
            self.hit(CoveragePoint::FutureDropped);
        }
        result
    }

    /// Awaits a call, but drops it if it is still pending after `polls` + 1 polls.
    pub async fn cancel_after<T>(&self, polls: u64, call: impl Future<Output = T>) -> Option<T> {
        let mut call = pin!(call);
        let mut left = polls;
        std::future::poll_fn(|cx| match call.as_mut().poll(cx) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => {
                left -= 1;
                Poll::Pending
            }
        })
        .await
    }

    /// Awaits a call for at most `time`. Returns `None` on timeout.
    pub async fn within<T>(&self, time: Duration, call: impl Future<Output = T>) -> Option<T> {
        let (mut call, mut limit) = (pin!(call), pin!(self.sleep(time)));
        std::future::poll_fn(|cx| match call.as_mut().poll(cx) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending => limit.as_mut().poll(cx).map(|()| None),
        })
        .await
    }

    /// Records that the run has reached a state worth testing.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn hit(&self, point: CoveragePoint) {
        self.shared.lock().recorder.hit(point);
    }

    /// Writes a line to the event log. In [`simulate`](crate::simulate), the report of a failure
    /// shows it between the calls. There, `text` is called only when a seed that has failed is
    /// repeated.
    pub fn log(&self, text: impl FnOnce() -> String) {
        if !self.shared.lock().logs_notes {
            return self.shared.lock().log(text);
        }
        // Without the lock, since it may use the simulation.
        let text = text();
        self.shared.lock().note(text);
    }

    /// Gives access to the cluster and its clock in milliseconds, which most changes need. This
    /// clock is not [`Sim::now`].
    pub fn with_cluster<T>(&self, act: impl FnOnce(&mut ClusterState, u64) -> T) -> T {
        self.cluster.with(act)
    }

    /// Delays all replies of a store by `more`, until this is called again.
    pub fn delay_replies(&self, store: StoreId, more: Duration) {
        let mut state = self.shared.lock();
        state.network.delay_replies(Node::Store(store), more);
    }

    /// Partitions a store from all clients that have used it, for `time`. Other stores still reach
    /// it.
    pub fn partition_from_clients(&self, store: StoreId, time: Duration) {
        let mut state = self.shared.lock();
        let until = state.now + time;
        state.network.partition_all_until(Node::Store(store), until);
    }

    /// Partitions a member of PD, counted from 0, from all clients that have used it, for `time`.
    /// Other members still reach it.
    pub fn partition_pd_from_clients(&self, member: usize, time: Duration) {
        let mut state = self.shared.lock();
        let until = state.now + time;
        state.network.partition_all_until(Node::Pd(member), until);
    }

    /// The operations of clients and their results. Clients of this simulation are recorded; an
    /// application may add calls of its own.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn history(&self) -> &Recorder {
        &self.recorder
    }

    /// The writes that the cluster has applied so far.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn ground_truth(&self) -> GroundTruth {
        match self.on_real_cluster() {
            Some(real) => real.cluster.ground_truth(),
            None => self.shared.lock().ground_truth(),
        }
    }

    /// Returns the checkers, which compare the clients' history with the cluster's writes.
    pub fn check(&self) -> Checker<'_> {
        Checker {
            sim: self,
            truth: self.ground_truth(),
        }
    }
}

/// Checkers for one simulation; see [`check`](crate::check).
pub struct Checker<'a> {
    sim: &'a Sim,
    truth: GroundTruth,
}

impl Checker<'_> {
    /// Checks transactions: atomicity, snapshot isolation, lost commits, false failures, order in
    /// real time. Needs transactions of a `workload::RecordedClient`, from the feature `workloads`.
    ///
    /// # Errors
    ///
    /// The first violation, or no transaction was recorded.
    pub fn transactions(&self) -> CheckResult {
        check::transactions(&self.sim.recorder.lock(), &self.truth)?;
        self.sim
            .shared
            .lock()
            .competing_txns_are_atomic(&self.truth)
    }

    /// Checks that reads return exactly the commits at or below their timestamp.
    ///
    /// # Errors
    ///
    /// The first violation, or no transaction was recorded.
    pub fn snapshot_isolation(&self) -> CheckResult {
        let history = self.sim.recorder.lock();
        check::transactions_are_recorded(&history)?;
        check::isolation::snapshot(&history, &self.truth)?;
        check::isolation::first_recorded_committer_wins(&history, &self.truth)
    }

    /// Checks every client: it reads consistent snapshots, no commit is lost, none is
    /// reported as failed, and raw calls are linearizable.
    ///
    /// # Errors
    ///
    /// The first violation, or no client was recorded.
    pub fn clients(&self) -> CheckResult {
        let history = self.checked_history();
        if history.transactions.is_empty() && history.raw.is_empty() {
            return Err(check::not_recorded(
                "no client of `Sim::client` or `Sim::raw_client` sent a request",
            ));
        }
        check::clients(&history, &self.truth)
    }

    /// As [`clients`](Self::clients), for one of many runs: PD may have been away in all of it.
    pub(crate) fn clients_of_one_run(&self) -> CheckResult {
        if !self.sim.shared.lock().has_application_clients() {
            return Err(check::not_recorded(
                "the run has no client of `Sim::client` or `Sim::raw_client`",
            ));
        }
        check::clients(&self.checked_history(), &self.truth)
    }

    fn checked_history(&self) -> History {
        self.sim
            .shared
            .lock()
            .client_history
            .without_erased_values()
    }

    /// Checks that raw reads are current, no raw write is lost, and raw calls are linearizable.
    ///
    /// # Errors
    ///
    /// The first violation, or no raw call was recorded.
    pub fn raw_calls(&self) -> CheckResult {
        check::raw_calls(&self.sim.recorder.lock(), &self.truth)
    }

    /// The writes that the cluster has applied.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn ground_truth(&self) -> &GroundTruth {
        &self.truth
    }

    /// Checks that clients follow the protocol: they use newer region epochs that stores
    /// return, and no call sends requests without end.
    ///
    /// # Errors
    ///
    /// The first violation.
    pub fn protocol_checks(&self) -> CheckResult {
        self.sim.shared.lock().protocol_checks.result()
    }

    /// Checks that no lock is left in a range.
    ///
    /// # Errors
    ///
    /// The first lock.
    pub fn no_leftover_locks(&self, range: &KeyRange) -> CheckResult {
        check::leftover_locks::no_leftover_locks(&self.truth, range)
    }

    /// Checks that the values of each snapshot of a range add up to `total`.
    ///
    /// # Errors
    ///
    /// The first violation, or no scan of the whole range was recorded.
    pub fn constant_total(&self, range: &KeyRange, total: u64) -> CheckResult {
        check::constant_total::constant_total(&self.sim.recorder.lock(), range, total)
    }
}
