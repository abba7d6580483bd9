//! One run: what its seed draws, what the test changes of that, and how it ends.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tikv_proto::kvrpcpb::ApiVersion;

use super::application_report::{describe_cluster, finish_log};
use super::config::SimConfig;
use super::context::Sim;
use super::fault_plan::list::{Fault, Faults};
use super::profile::ApplicationPlan;
use super::report::{Failure, FailureKind, Report};
use super::rng::SimRng;
use super::runtime::executor::HaltReason;
use super::runtime::runner::Runner;
use super::shrink::RunLimits;
use super::state::faults::upgrade::DrawnVersions;
use super::state::{EPOCH_MS, Shared, SimState};
use super::timing::Timing;
use super::trace::html_timeline::{Form, HtmlTimeline};
use super::trace::recorder::TraceRecorder;
use crate::check::Violation;
use crate::cluster::commands::coprocessor_plugin::PluginHandle;
use crate::cluster::{self, ClusterState};
use crate::start_versions::{StartVersions, version_setters};

/// A builder of a single simulation run.
#[must_use = "nothing happens before `run`"]
pub struct SeededRun {
    config: SimConfig,
    /// The faults that `faults` and `limits` allow together.
    allowed: Option<Faults>,
    split_keys: Vec<Bytes>,
    keyspaces: Vec<String>,
    versions: StartVersions,
    draws_versions: bool,
    draws_master: bool,
    upgrades: bool,
    timing: Timing,
    calm: bool,
    allows_tokio: bool,
    is_gc_abrupt: bool,
    rewrites_values: bool,
    has_unpolled_futures: bool,
    /// `None` unless the run is one of `simulate`.
    plan: Option<ApplicationPlan>,
    event_log: Option<Box<dyn Write + Send>>,
    timeline: Option<(Form, Box<dyn Write + Send>)>,
    replay: Option<String>,
    extension: Option<PluginHandle>,
}

impl SeededRun {
    /// A run of this seed without faults.
    pub(super) fn new(seed: u64) -> Self {
        SeededRun {
            config: SimConfig::of(seed, Faults::none()),
            allowed: None,
            split_keys: Vec::new(),
            keyspaces: Vec::new(),
            versions: StartVersions::default(),
            draws_versions: false,
            draws_master: false,
            upgrades: true,
            timing: Timing::default(),
            calm: false,
            allows_tokio: true,
            is_gc_abrupt: false,
            rewrites_values: false,
            has_unpolled_futures: false,
            plan: None,
            event_log: None,
            timeline: None,
            replay: None,
            extension: None,
        }
    }

    /// Sets the allowed faults. Faults that an earlier call has excluded stay excluded.
    ///
    /// [`Fault::UndeterminedCommit`] is always excluded. A single run can't tell a program that
    /// mishandles that error from a test that expects success, as [`simulate`](crate::simulate) does.
    pub fn faults(self, faults: Faults) -> Self {
        self.allow(faults.without(Fault::UndeterminedCommit))
    }

    fn allow(mut self, faults: Faults) -> Self {
        let allowed = self.allowed.map_or(faults, |before| before.and(faults));
        self.allowed = Some(allowed);
        self.config.faults = SimConfig::of(self.config.seed, allowed).faults;
        self
    }

    /// Restricts the run. A limit that is `None` changes nothing.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn limits(mut self, limits: &RunLimits) -> Self {
        let RunLimits {
            faults,
            clients,
            operations,
            fault_events,
        } = limits.clone();
        let config = &mut self.config;
        config.clients_max = clients.or(config.clients_max);
        config.operations_max = operations.or(config.operations_max);
        config.fault_events = fault_events.or(config.fault_events.take());
        self.allow(faults)
    }

    /// Changes the configuration that the seed drew, except the faults.
    pub fn configure(mut self, change: impl FnOnce(&mut SimConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Sets the encoded keys at which regions may start. As many are used as the seed drew regions.
    pub fn split_keys(mut self, keys: impl IntoIterator<Item = Bytes>) -> Self {
        self.split_keys = keys.into_iter().collect();
        self
    }

    /// Creates a keyspace, as [`ClusterBuilder::keyspace`](crate::ClusterBuilder::keyspace) does.
    /// Clients are in the first one.
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspaces.push(name.into());
        self
    }

    version_setters!("It is ignored if the seed draws fewer.");

    /// Lets the seed draw the versions of stores and PD members, and a rolling upgrade that runs
    /// while faults happen. The seed's other choices do not change. This has no effect together
    /// with [`server_version`](Self::server_version).
    pub fn draw_versions(mut self) -> Self {
        self.draws_versions = true;
        self
    }

    /// As [`draw_versions`](Self::draw_versions), which then also draws `master-2026-12`. That
    /// version refuses keys that an application's simulation may use.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn draw_all_versions(mut self) -> Self {
        self.draws_master = true;
        self.draw_versions()
    }

    /// The versions and upgrades that the seed draws, as one line; `None` if it draws none.
    pub fn drawn_versions(&self) -> Option<String> {
        self.draw().map(|drawn| drawn.to_string())
    }

    fn draw(&self) -> Option<DrawnVersions> {
        let draws = self.draws_versions && self.versions.all.is_none();
        let mut drawn = draws.then(|| DrawnVersions::of(&self.config))?;
        if self.draws_master {
            drawn.draw_master(self.config.seed);
        }
        if !self.upgrades {
            drawn.cancel_upgrade();
        }
        Some(drawn)
    }

    /// Allows no fault and no upgrade.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn fault_free(mut self) -> Self {
        self.upgrades = false;
        self.allow(Faults::none())
    }

    /// Gives each allowed fault an event at every message or call, or at every tick of the fault
    /// phase. The [list of events](SimConfig::fault_events) then decides alone what happens.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn without_chance_in_faults(mut self) -> Self {
        const TICKS: u32 = 1_024;
        let allowed = self.allowed.unwrap_or(Faults::none());
        let tick = self.config.fault_duration / TICKS;
        self.config.faults = super::fault_plan::list::EnabledFaults::always(allowed, tick);
        self
    }

    /// Gives the servers a timing and limits.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn timing(mut self, timing: Timing) -> Self {
        self.timing = timing;
        self
    }

    /// Starts no tokio runtime, which only costs time if the application does not use it.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn without_tokio(mut self) -> Self {
        self.allows_tokio = false;
        self
    }

    /// Lets [`Fault::Gc`] expire barriers and remove versions at once, which tests the client.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn with_abrupt_gc(mut self) -> Self {
        self.is_gc_abrupt = true;
        self
    }

    /// Sets whether competing transactions commit the values that are there already. That tests the
    /// client's reads with the locks of committed transactions.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn rewriting_values(mut self, on: bool) -> Self {
        self.rewrites_values = on;
        self
    }

    /// Sets whether the callers of a built-in workload keep futures that they do not poll.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn unpolled_futures(mut self, on: bool) -> Self {
        self.has_unpolled_futures = on;
        self
    }

    /// Draws faults for an application, which end within `fault_duration`, and logs its calls. The
    /// allowed faults must be set before.
    pub(crate) fn for_application(mut self, fault_duration: Duration) -> Self {
        let allowed = self.allowed.unwrap_or(Faults::none());
        self.plan = Some(ApplicationPlan::draw(
            &mut self.config,
            allowed,
            fault_duration,
        ));
        self
    }

    pub(crate) fn versions(mut self, versions: StartVersions) -> Self {
        self.versions = versions;
        self
    }

    /// Starts the run without faults, until [`Sim::start_faults`]. By default they start with the
    /// run.
    pub fn start_without_faults(mut self) -> Self {
        self.calm = true;
        self
    }

    /// Writes a line for each event of the run.
    pub fn event_log(mut self, into: impl Write + Send + 'static) -> Self {
        self.event_log = Some(Box::new(into));
        self
    }

    /// Writes the run as an HTML page: a lane for each client, store and PD member, a line for each
    /// message, a colour for each transaction. Also written if the run fails.
    pub fn html_timeline(mut self, into: impl Write + Send + 'static) -> Self {
        self.timeline = Some((Form::Page, Box::new(into)));
        self
    }

    /// Writes the same drawing as an SVG image, for documents. Every message takes some rows, so
    /// the run should be short.
    pub fn svg_timeline(mut self, into: impl Write + Send + 'static) -> Self {
        self.timeline = Some((Form::Svg, Box::new(into)));
        self
    }

    /// Sets the command that a failure prints to repeat the run.
    pub fn replay_command(mut self, command: impl Into<String>) -> Self {
        self.replay = Some(command.into());
        self
    }

    /// Sets the handler of coprocessor requests, whose plans stores do not execute.
    pub fn coprocessor_plugin(mut self, extension: impl Into<PluginHandle>) -> Self {
        self.extension = Some(extension.into());
        self
    }

    /// The configuration of the run.
    pub fn config(&self) -> &SimConfig {
        &self.config
    }

    /// Runs `body` and everything that it spawns. With the feature `tokio`, that includes tokio's
    /// tasks, unless the caller is inside a tokio runtime itself.
    ///
    /// # Panics
    ///
    /// If the run fails. The message holds the seed, its configuration and what went wrong.
    pub fn run<F>(self, body: F) -> Report
    where
        F: AsyncFnOnce(Sim) -> Result<(), Violation>,
    {
        match self.try_run(body) {
            Ok(report) => report,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Runs `body` and everything that it spawns.
    ///
    /// # Errors
    ///
    /// `body` returned a violation, panicked, or did not end.
    pub fn try_run<F>(self, body: F) -> Result<Report, Box<Failure>>
    where
        F: AsyncFnOnce(Sim) -> Result<(), Violation>,
    {
        self.try_run_boxed(Box::new(|sim| Box::pin(body(sim))))
    }

    /// Not generic, or each test would compile the executors again: 130 functions with tokio.
    fn try_run_boxed(self, body: BoxedBody<'_>) -> Result<Report, Box<Failure>> {
        self.try_execute(|runner, sim| runner.run(async { body(sim).await }))
    }

    /// Sets the run up, has `execute` drive it, and reports how it has ended.
    pub(crate) fn try_execute(
        self,
        execute: impl FnOnce(&mut Runner, Sim) -> Result<Result<(), Violation>, HaltReason>,
    ) -> Result<Report, Box<Failure>> {
        let (drawn, described) = (self.draw(), self.drawn_versions());
        let config = self.config;
        let mut cluster = ClusterState::new(
            cluster::Config {
                stores: config.stores,
                pd_members: config.pd_members,
                immediate_region_heartbeat: false,
                record_applied_writes: true,
                record_protocol_violations: true,
                immediate_max_ts_sync: config.faults.intensity(Fault::MaxTsNotSynced).is_none(),
                fail_reads_below_gc: config.faults.intensity(Fault::Gc).is_some(),
                coprocessor_plugin: self.extension,
                api_version: match self.keyspaces.is_empty() {
                    true => ApiVersion::V1,
                    false => ApiVersion::V2,
                },
                ..cluster::Config::default()
            },
            EPOCH_MS,
        );
        let upgrade = drawn.map(|drawn| drawn.apply(&mut cluster));
        // The seed may have drawn fewer servers than have a version.
        let _ = self.versions.apply(&mut cluster);
        split(&mut cluster, &config, self.split_keys);
        for name in &self.keyspaces {
            let created = cluster.ensure_keyspace(EPOCH_MS, name);
            created.unwrap_or_else(|message| panic!("{message}"));
        }
        let mut recorder = TraceRecorder::new(self.event_log);
        recorder.timeline = self.timeline.is_some().then(HtmlTimeline::default);
        let mut state = SimState::new(config, cluster, recorder);
        state.faults.is_gc_abrupt = self.is_gc_abrupt;
        state.faults.rewrites_values = self.rewrites_values;
        state.faults.has_unpolled_futures = self.has_unpolled_futures;
        if let Some(plan) = &self.plan {
            state.follow_application(plan);
        }
        let shared = Shared::new(state);
        shared.lock().faults.upgrade = upgrade;
        shared.lock().set_timing(self.timing);
        let mut runner = Runner::new(&shared, self.allows_tokio);
        if !self.calm {
            shared.lock().start_faults();
        }
        let sim = Sim::new(shared.clone(), self.keyspaces.first());
        let _current = sim.enter();
        // After a panic the state is only read.
        let ended = catch_unwind(AssertUnwindSafe(|| execute(&mut runner, sim)));
        let result = match ended {
            Ok(Ok(Ok(()))) => {
                let state = shared.lock();
                match mistake(&state.cluster).or_else(|| state.faults.pd_crash.clone()) {
                    None => Ok(Report::of(&state)),
                    Some(violation) => Err(FailureKind::Violation(violation)),
                }
            }
            Ok(Ok(Err(violation))) => Err(FailureKind::Violation(violation)),
            Ok(Err(halt)) => match shared.lock().repeats.violation() {
                Some(violation) => Err(FailureKind::Violation(violation.clone())),
                None => Err(halt.into()),
            },
            Err(panic) => Err(FailureKind::panicked(panic.as_ref())),
        };
        let mut state = shared.lock();
        let is_log_needed = result.is_err() || self.timeline.is_some();
        let calls = is_log_needed.then(|| finish_log(&mut state)).flatten();
        let failure = |kind| Failure::of(&state, kind, described, self.replay, calls.as_deref());
        let result = result.map_err(failure).map_err(Box::new);
        if let (Some((form, mut out)), Some(timeline)) = (self.timeline, &state.recorder.timeline) {
            let title = match &result {
                Ok(report) if calls.is_some() => format!("{report}\n{}", describe_cluster(&state)),
                Ok(report) => format!("{report}\n{}", report.config),
                Err(failure) => failure.to_string(),
            };
            // The report is still useful without the page.
            let _ = timeline
                .write(form, &mut out, &title)
                .and_then(|()| out.flush());
        }
        drop(state);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| runner.clear())) {
            // The run has failed already; a second panic adds nothing.
            if result.is_ok() {
                resume_unwind(panic);
            }
        }
        result
    }
}

type BoxedBody<'a> = Box<dyn FnOnce(Sim) -> LocalBoxFuture<'a, Result<(), Violation>> + 'a>;

/// The first request that would have crashed a real server.
fn mistake(cluster: &ClusterState) -> Option<Violation> {
    let mistake = cluster.protocol_violations().first()?;
    let detail = format!(
        "s{} got a {} at {} ms: {}",
        mistake.store, mistake.command, mistake.at_ms, mistake.text
    );
    Some(Violation::new("request that would panic TiKV", detail))
}

/// Splits the first region and distributes the leaders, as configured.
fn split(cluster: &mut ClusterState, config: &SimConfig, mut keys: Vec<Bytes>) {
    let mut rng = SimRng::stream(config.seed, "regions");
    while keys.len() as u64 >= config.regions.max(1) {
        keys.swap_remove(rng.index(keys.len()));
    }
    let regions: Vec<_> = cluster.regions().ids().collect();
    for region in regions {
        cluster.split(EPOCH_MS, region, &keys);
    }
    let stores: Vec<_> = cluster.store_ids().collect();
    let regions: Vec<_> = cluster.regions().ids().collect();
    for region in regions {
        if let Some(&store) = rng.choose(&stores) {
            cluster.transfer_leader(EPOCH_MS, region, store);
        }
        // Nothing has been read yet, so `max_ts` has nothing to catch up with.
        if cluster.region(region).is_some_and(|it| !it.max_ts_synced) {
            cluster.sync_max_ts(EPOCH_MS, region);
        }
        cluster.send_region_heartbeat(region);
    }
}
