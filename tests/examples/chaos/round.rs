//! One round: empties the cluster, runs a workload beside the faults, and writes its history.
//!
//! The workload has a thread of its own, which is the only one with a planted bug.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::BufWriter;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use tikv::driver::TokioDriver;
use tikv::{Config, Key, KeyRange, TransactionClient};
use tikv_core::planted_bug::{self, Bug};
use tikv_mock::ServerVersion;
use tikv_mock::check::GroundTruth;
use tikv_mock::real_driver::real_cluster::{Recording, Round};
use tikv_mock::real_driver::{RealCluster, RealDriver};
use tikv_mock::workload::Workload;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::faults::{Faults, STORE_FAULTS};
use crate::servers::{NODES, RECOVERY_MAX, Servers, until_ok};
use crate::tally::Tally;
use crate::{Args, Result, groups, registers, truth};

/// The timeout of a call that causes a fault, or looks at the cluster's health.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(100);

/// The running cluster.
pub(crate) struct Target {
    admin: TransactionClient,
    pd: Vec<String>,
    pub(crate) version: ServerVersion,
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
        let stores = admin
            .pd()
            .send(tikv_proto::pdpb::GetAllStoresRequest::default())
            .await?;
        let reported = &stores.stores.first().ok_or("PD has no store")?.version;
        // Builds of the development branch report the next major version.
        let version = reported.parse().unwrap_or(ServerVersion::MASTER);
        Ok(Target { admin, pd, version })
    }

    /// Runs a round, and all its checks. Its files replace those of the round before.
    pub(crate) async fn run(
        &self,
        round: &Round,
        servers: &mut Servers,
        args: &Args,
        dir: &Path,
    ) -> Result<Tally> {
        self.admin.gc().delete_range(KeyRange::all()).await?;
        let link = Arc::new(Link {
            admin: self.admin.clone(),
            runtime: Handle::current(),
            pd: self.pd.clone(),
            keys: round.keys(),
            wants_faults: AtomicBool::new(false),
            is_repaired: AtomicBool::new(false),
        });
        let (tally, log) = (RefCell::default(), File::create(dir.join("faults.log"))?);
        let faults = Faults {
            seed: round.seed,
            admin: self.admin.with_timeout(ADMIN_TIMEOUT),
            keys: &link.keys,
            should_continue: &|| link.wants_faults.load(SeqCst),
            log: &log,
            began: Instant::now(),
            tally: &tally,
        };
        let events = File::create(dir.join("events.log"))?;
        let recording = start(round.clone(), link.clone(), args.mutate, events)?;
        let disturb = async {
            while !link.wants_faults.load(SeqCst) {
                sleep(POLL).await;
            }
            faults.run(servers).await?;
            once_healthy(servers, async || check_health(&self.admin).await).await?;
            link.is_repaired.store(true, SeqCst);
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
            let second = self.keep_evidence(&recording, &link, args, dir).await?;
            return Err(format!("{}{second}", failure.kind).into());
        }
        if !recording.registers.is_empty() {
            registers::check(&recording.registers, &args.porcupine, dir)?;
        }
        servers.are_listening()?;
        let mut tally = tally.into_inner();
        if !STORE_FAULTS.iter().any(|kind| tally.has(kind)) {
            return Err("no store was killed or paused".into());
        }
        tally.add_calls(&recording);
        if round.workload == Workload::GroupCommit {
            let truth = truth::read(&self.admin, &link.keys).await?;
            groups::count(&recording.registers, &truth, &mut tally)?;
        }
        match recording.changes {
            0 => Err("nothing was committed".into()),
            _ => Ok(tally),
        }
    }

    /// Writes the other files of a failed round. Returns Porcupine's verdict, if it has one.
    async fn keep_evidence(
        &self,
        recording: &Recording,
        link: &Link,
        args: &Args,
        dir: &Path,
    ) -> Result<String> {
        let truth = truth::read(&self.admin.with_timeout(ADMIN_TIMEOUT), &link.keys).await;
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

/// Starts the thread of the workload.
fn start(
    round: Round,
    link: Arc<Link>,
    bug: Option<Bug>,
    events: File,
) -> Result<oneshot::Receiver<Recording>> {
    let (sender, recording) = oneshot::channel();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    // The futures of unoptimized workloads are large.
    let thread = thread::Builder::new().stack_size(64 << 20);
    thread.spawn(move || {
        planted_bug::set(bug);
        _ = sender.send(round.run(link, runtime, BufWriter::new(events)));
    })?;
    Ok(recording)
}

/// Repeats a call until it succeeds while all servers listen.
async fn once_healthy<T>(servers: &mut Servers, call: impl AsyncFn() -> Result<T>) -> Result<T> {
    let attempt = async || match servers.are_listening()? {
        true => Ok(call().await),
        false => Ok(Err("a server does not listen".into())),
    };
    until_ok(attempt).await
}

/// Succeeds if PD and all stores respond, and each region has all its replicas.
async fn check_health(admin: &TransactionClient) -> Result {
    admin.ready(ADMIN_TIMEOUT).await?;
    let regions = admin.with_timeout(ADMIN_TIMEOUT).regions();
    regions.reload(..).await?;
    for region in regions.locate_range(..).await? {
        let voters = region.peers.iter().filter(|peer| !peer.is_learner);
        if voters.count() < NODES || region.leader.is_none() {
            return Err(format!("a region is not complete: {region:?}").into());
        }
    }
    Ok(())
}

/// The cluster as the workload's thread sees it.
struct Link {
    admin: TransactionClient,
    runtime: Handle,
    pd: Vec<String>,
    keys: Vec<Key>,
    wants_faults: AtomicBool,
    is_repaired: AtomicBool,
}

impl RealCluster for Link {
    fn pd_endpoints(&self) -> Vec<String> {
        self.pd.clone()
    }

    fn new_driver(&self) -> RealDriver {
        let driver = TokioDriver::new(&Config::default()).expect("the defaults are valid");
        // The first poll closes it.
        RealDriver::new(driver.clone(), move || {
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
        truth.expect("a healthy cluster lists its versions")
    }
}
