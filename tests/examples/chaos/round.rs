//! One round: empties the cluster, runs a workload beside the faults, and writes its history.
//!
//! The workload has threads of its own, which are the only ones with a planted bug.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::BufWriter;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use tikv::driver::TokioDriver;
use tikv::{Config, Key, KeyRange, Timestamp, TransactionClient};
use tikv_core::planted_bug::{self, Bug};
use tikv_mock::ServerVersion;
use tikv_mock::check::GroundTruth;
use tikv_mock::real_driver::real_cluster::{Recording, Round};
use tikv_mock::real_driver::{RealCluster, RealDriver};
use tikv_mock::workload::Workload;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::driver::counting;
use crate::faults::{Faults, STORE_FAULTS};
use crate::gc::{self, Archive};
use crate::health::{ADMIN_TIMEOUT, check_health, once_healthy};
use crate::servers::{Programs, RECOVERY_MAX, Servers};
use crate::tally::{SharedTally, Tally};
use crate::{Args, Result, groups, registers, truth, upgrade};

/// The threads that run the calls of the workload, and the tasks of its clients.
const THREADS: usize = 4;
/// The futures of unoptimized workloads are large.
const STACK_BYTES: usize = 64 << 20;
/// The longest time for which faults continue after their shortest duration. On a slow machine, the
/// workload makes its remaining calls without them.
const OVERTIME_MAX: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

/// The running cluster.
pub(crate) struct Target {
    admin: TransactionClient,
    pd: Vec<String>,
}

impl Target {
    /// Waits until the new cluster has all its replicas.
    pub(crate) async fn connect(servers: &mut Servers, keyspace: Option<String>) -> Result<Self> {
        let (mut config, pd) = (Config::default(), servers.pd_endpoints());
        (config.keyspace, config.connect_timeout) = (keyspace.map(Into::into), ADMIN_TIMEOUT);
        let connect = async || Ok(config.clone().connect(pd.clone()).await?);
        let admin = once_healthy(servers, connect)
            .await?
            .with_timeout(RECOVERY_MAX);
        once_healthy(servers, async || check_health(&admin).await).await?;
        Ok(Target { admin, pd })
    }

    /// The version of the stores.
    pub(crate) async fn version(&self) -> Result<ServerVersion> {
        let stores = self
            .admin
            .pd()
            .send(tikv_proto::pdpb::GetAllStoresRequest::default())
            .await?;
        let reported = &stores.stores.first().ok_or("PD has no store")?.version;
        // Builds of the development branch report the next major version.
        Ok(reported.parse().unwrap_or(ServerVersion::MASTER))
    }

    /// Runs a round, and all its checks. Its files replace those of the round before.
    pub(crate) async fn run(
        &self,
        round: &Round,
        upgrade_to: Option<&Programs>,
        servers: &mut Servers,
        args: &Args,
        dir: &Path,
    ) -> Result<Tally> {
        self.admin.gc().delete_range(KeyRange::all()).await?;
        let view = Arc::new(ClusterView {
            admin: self.admin.clone(),
            runtime: Handle::current(),
            pd: self.pd.clone(),
            keys: round.keys(),
            config: Config::default().with_connector(servers.links.connector()),
            has_metrics: args.forwarding,
            archive: Archive::default(),
            tally: SharedTally::default(),
            requests: Mutex::default(),
            wants_faults: AtomicBool::new(false),
            is_repaired: AtomicBool::new(false),
        });
        let (tally, log) = (RefCell::default(), File::create(dir.join("faults.log"))?);
        let end = Instant::now() + round.fault_duration + OVERTIME_MAX;
        let faults = Faults {
            seed: round.seed,
            admin: self.admin.with_timeout(ADMIN_TIMEOUT),
            keys: &view.keys,
            should_continue: &|| view.wants_faults.load(SeqCst) && Instant::now() < end,
            log: &log,
            began: Instant::now(),
            tally: &tally,
        };
        let events = File::create(dir.join("events.log"))?;
        let recording = start(round.clone(), view.clone(), args.mutate, events)?;
        let fault_period = Cell::new(Timestamp::ZERO..Timestamp::ZERO);
        let disturb = async {
            while !view.wants_faults.load(SeqCst) {
                sleep(POLL).await;
            }
            let (first, began) = (self.admin.current_timestamp().await?, Instant::now());
            // PD may be down at the end, so that timestamp is computed.
            let period = async {
                while faults.wait(POLL).await {}
                let last_ms = first.physical_ms() + began.elapsed().as_millis() as u64;
                fault_period.set(first..Timestamp::new(last_ms, 0));
                Ok(())
            };
            let others = faults.disturb_links_and_regions(servers);
            let processes = async {
                match upgrade_to {
                    Some(programs) => {
                        upgrade_under_clients(&faults, servers, programs, (round, &view)).await
                    }
                    None => faults.disturb_processes(servers).await,
                }
            };
            let gc = async {
                match round.workload {
                    Workload::Serializable => gc::run(&faults, &view.archive).await,
                    _ => Ok(()),
                }
            };
            tokio::try_join!(others, processes, gc, period)?;
            once_healthy(servers, async || check_health(&self.admin).await).await?;
            view.is_repaired.store(true, SeqCst);
            std::future::pending().await
        };
        let recording = tokio::select! {
            recording = recording => recording?,
            failed = disturb => return failed,
        };
        let lines = recording.history.transactions.iter();
        let lines: String = lines.map(|txn| format!("{txn:?}\n")).collect();
        fs::write(dir.join("transactions.log"), lines)?;
        if let Some(failure) = &recording.failure {
            let second = self.keep_evidence(&recording, &view, args, dir).await?;
            return Err(format!("{}{second}", failure.kind).into());
        }
        if !recording.registers.is_empty() {
            registers::check(&recording.registers, &args.porcupine, dir)?;
        }
        servers.are_listening()?;
        let mut tally = tally.into_inner();
        if upgrade_to.is_none() && !STORE_FAULTS.iter().any(|kind| tally.has(kind)) {
            return Err("no store was killed or paused".into());
        }
        tally.add_calls(&recording);
        tally.add_all(&view.tally.lock());
        let mut truth = truth::read(&self.admin, &view.keys).await?;
        tally.add(gc::REMOVED, view.archive.complete(&mut truth));
        if round.workload == Workload::GroupCommit {
            groups::count(&recording.registers, &truth, &mut tally)?;
        }
        let under_faults = truth::count_writes(&truth, fault_period.take());
        tally.add("writes", truth::count_writes(&truth, ..));
        tally.add("writes under faults", under_faults);
        match (under_faults, recording.changes) {
            (0, _) => Err("nothing was committed under the faults".into()),
            (_, 0) => Err("the feed has returned no change".into()),
            _ => Ok(tally),
        }
    }

    /// Writes the other files of a failed round. Returns Porcupine's verdict, if it has one.
    async fn keep_evidence(
        &self,
        recording: &Recording,
        view: &ClusterView,
        args: &Args,
        dir: &Path,
    ) -> Result<String> {
        let mut truth = truth::read(&self.admin.with_timeout(ADMIN_TIMEOUT), &view.keys).await;
        if let Ok(truth) = &mut truth {
            view.archive.complete(truth);
        }
        fs::write(dir.join("versions.log"), format!("{truth:#?}"))?;
        let file = dir.join("registers.jsonl");
        fs::write(&file, registers::to_lines(&recording.registers))?;
        if recording.registers.is_empty() {
            return Ok(String::new());
        }
        let verdict = registers::porcupine_verdict(&args.porcupine, &file)?;
        Ok(format!("\nPorcupine: {verdict:?}"))
    }
}

/// Upgrades the servers, and then kills and pauses them. Fails unless the clients of the round send
/// requests both before and after the upgrade.
async fn upgrade_under_clients(
    faults: &Faults<'_>,
    servers: &mut Servers,
    programs: &Programs,
    (round, view): (&Round, &ClusterView),
) -> Result {
    // The clients connect in this time.
    sleep(ADMIN_TIMEOUT).await;
    let old_clients = view.requests().len();
    upgrade::run(faults, servers, programs).await?;
    let after_upgrade = view.requests();
    faults.disturb_processes(servers).await?;
    let counts = after_upgrade
        .into_iter()
        .zip(view.requests())
        .take(old_clients);
    let active = counts.filter(|(earlier, now)| now > earlier).count();
    view.tally.lock().add("clients across the upgrade", active);
    // Two tasks share a client. The feed and the late transactions have one each.
    match active >= round.clients as usize / 2 + 2 {
        true => Ok(()),
        false => Err(format!("only {active} clients have lived across the upgrade").into()),
    }
}

/// Starts the threads of the workload.
fn start(
    round: Round,
    view: Arc<ClusterView>,
    bug: Option<Bug>,
    events: File,
) -> Result<oneshot::Receiver<Recording>> {
    let (sender, recording) = oneshot::channel();
    let runtime = Builder::new_multi_thread()
        .worker_threads(THREADS)
        .thread_stack_size(STACK_BYTES)
        .on_thread_start(move || planted_bug::set(bug))
        .enable_all()
        .build()?;
    let thread = thread::Builder::new().stack_size(STACK_BYTES);
    thread.spawn(move || {
        planted_bug::set(bug);
        _ = sender.send(round.run(view, runtime, BufWriter::new(events)));
    })?;
    Ok(recording)
}

/// The cluster as the workload's threads see it.
struct ClusterView {
    admin: TransactionClient,
    runtime: Handle,
    pd: Vec<String>,
    keys: Vec<Key>,
    /// The options of the drivers.
    config: Config,
    has_metrics: bool,
    archive: Archive,
    tally: SharedTally,
    /// The number of requests of each driver, oldest first.
    requests: Mutex<Vec<Arc<AtomicUsize>>>,
    wants_faults: AtomicBool,
    is_repaired: AtomicBool,
}

impl ClusterView {
    fn requests(&self) -> Vec<usize> {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.iter().map(|it| it.load(SeqCst)).collect()
    }
}

impl RealCluster for ClusterView {
    fn pd_endpoints(&self) -> Vec<String> {
        self.pd.clone()
    }

    fn new_driver(&self) -> RealDriver {
        let driver = TokioDriver::new(&self.config).expect("the defaults are valid");
        let count = Arc::new(AtomicUsize::new(0));
        let counting = counting(driver.clone(), &self.tally, count.clone());
        let counting = match self.has_metrics {
            true => counting.with_metrics(),
            false => counting.without_metrics(),
        };
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.push(count);
        // The first poll closes it.
        RealDriver::new(counting, move || {
            driver.close().now_or_never();
        })
    }

    fn start_faults(&self) {
        self.wants_faults.store(true, SeqCst);
    }

    fn stop_faults(&self) {
        self.wants_faults.store(false, SeqCst);
    }

    fn is_recovered(&self) -> bool {
        self.is_repaired.load(SeqCst)
    }

    fn ground_truth(&self) -> GroundTruth {
        let (admin, keys) = (self.admin.clone(), self.keys.clone());
        let (sender, truth) = mpsc::sync_channel(1);
        self.runtime
            .spawn(async move { sender.send(truth::read(&admin, &keys).await).ok() });
        let truth = truth.recv().expect("the main thread runs");
        let mut truth = truth.expect("a healthy cluster lists its versions");
        self.archive.complete(&mut truth);
        truth
    }

    fn count(&self, kind: &'static str) {
        self.tally.lock().add(kind, 1);
    }
}
