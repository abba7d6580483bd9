//! One run of the overload benchmark. The tests run a short one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tikv::driver::TokioDriver;
use tikv::{Config, Connector, RawClient, TransactionClient};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::wrapper::Wrapper;

const TIMEOUT: Duration = Duration::from_millis(500);
/// A caller begins at most one call in this time.
const PACE: Duration = Duration::from_millis(100);
/// How long the end of background work, and recovery, are waited for.
const PATIENCE_SECS: u32 = 120;
/// The share of the earlier throughput that counts as recovered.
const RECOVERED_PERCENT: u64 = 90;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scenario {
    HungOptimistic,
    HungPessimistic,
    PausedPd,
    /// The client has no region in its cache.
    PausedPdRaw,
}

pub(crate) struct Report {
    /// The peaks of each minute of the fault.
    pub(crate) minutes: Vec<Sample>,
    /// From the last call, while the fault lasts.
    pub(crate) seconds_until_idle: Option<u32>,
    /// From the end of the fault to the end of the first second with the earlier throughput.
    pub(crate) seconds_until_recovered: Option<u32>,
}

/// The growth since the start of the fault, for the client, the network and the cluster together.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) tasks: i64,
    pub(crate) heap_kib: i64,
}

#[derive(Clone)]
struct Clients {
    txn: TransactionClient,
    raw: RawClient,
    successes: Arc<AtomicU64>,
}

impl Scenario {
    pub(crate) const ALL: [Scenario; 4] = [
        Scenario::HungOptimistic,
        Scenario::HungPessimistic,
        Scenario::PausedPd,
        Scenario::PausedPdRaw,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Scenario::HungOptimistic => "writes hang, optimistic commits",
            Scenario::HungPessimistic => "writes hang, pessimistic commits",
            Scenario::PausedPd => "PD is paused, optimistic commits",
            Scenario::PausedPdRaw => "PD is paused, raw gets with an empty cache",
        }
    }

    pub(crate) fn run(self, callers: u32, minutes: u32) -> Report {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let _context = runtime.enter();
        let (cluster, driver) = runtime.block_on(start());
        let connect = || runtime.block_on(Clients::connect(&cluster, &driver));

        let clients = connect();
        let load = self.load(&clients, callers);
        clients.successes_in_a_second(&runtime);
        let healthy = clients.successes_in_a_second(&runtime);
        assert!(healthy >= u64::from(callers), "{healthy} calls succeeded");
        drop(load);
        runtime.block_on(sleep(Duration::from_secs(30)));
        let clients = match self {
            Scenario::PausedPdRaw => connect(),
            _ => clients,
        };

        let (idle, load) = (driver.stats().background, self.load(&clients, callers));
        self.set_fault(&cluster, true);
        let minutes = sample(&runtime, minutes);
        drop(load);
        let seconds_until_idle = (1..=PATIENCE_SECS).find(|_| {
            pass_a_second(&runtime);
            driver.stats().background <= idle
        });

        let _load = self.load(&clients, callers);
        let during: u64 = (0..60)
            .map(|_| clients.successes_in_a_second(&runtime))
            .sum();
        assert_eq!(during, 0, "calls succeeded during the fault");
        self.set_fault(&cluster, false);
        let seconds_until_recovered = (1..=PATIENCE_SECS)
            .find(|_| clients.successes_in_a_second(&runtime) * 100 >= healthy * RECOVERED_PERCENT);
        Report {
            minutes,
            seconds_until_idle,
            seconds_until_recovered,
        }
    }

    fn set_fault(self, cluster: &GrpcCluster, is_on: bool) {
        match self {
            Scenario::HungOptimistic | Scenario::HungPessimistic => {
                cluster
                    .stores()
                    .for_each(|(id, _)| cluster.hang_writes(id, is_on));
            }
            Scenario::PausedPd | Scenario::PausedPdRaw => cluster.pause_pd(0, is_on),
        }
    }

    /// Starts the callers. Dropping the set stops them.
    fn load(self, clients: &Clients, callers: u32) -> JoinSet<()> {
        static KEYS: AtomicU64 = AtomicU64::new(0);
        let caller = |clients: Clients| async move {
            loop {
                let call = self.call(&clients, KEYS.fetch_add(1, Ordering::Relaxed));
                let (result, ()) = tokio::join!(call, sleep(PACE));
                clients
                    .successes
                    .fetch_add(result.is_ok().into(), Ordering::Relaxed);
            }
        };
        (0..callers).map(|_| caller(clients.clone())).collect()
    }

    /// A commit writes 1 KiB to each of two regions.
    async fn call(self, clients: &Clients, number: u64) -> tikv::Result<()> {
        let txn = match self {
            Scenario::PausedPdRaw => return clients.raw.get(format!("k{number}")).await.map(drop),
            Scenario::HungPessimistic => clients.txn.begin_pessimistic().await?,
            Scenario::HungOptimistic | Scenario::PausedPd => clients.txn.begin().await?,
        };
        for prefix in ["a", "z"] {
            txn.put(format!("{prefix}{number}"), vec![7; 1024]).await?;
        }
        txn.commit().await.map(drop)
    }
}

impl Clients {
    async fn connect(cluster: &GrpcCluster, driver: &TokioDriver) -> Self {
        // Backoff has jitter, which would change the peaks from run to run.
        let driver = Wrapper::new(Arc::new(driver.clone())).with_seed(1);
        let (driver, pd) = (Arc::new(driver), cluster.pd_endpoints());
        let txn = TransactionClient::connect_on(driver.clone(), pd.clone(), Default::default());
        let raw = RawClient::connect_on(driver, pd, Default::default());
        Clients {
            txn: txn.await.unwrap().with_timeout(TIMEOUT),
            raw: raw.await.unwrap().with_timeout(TIMEOUT),
            successes: Arc::default(),
        }
    }

    fn successes_in_a_second(&self, runtime: &Runtime) -> u64 {
        self.successes.store(0, Ordering::Relaxed);
        pass_a_second(runtime);
        self.successes.load(Ordering::Relaxed)
    }
}

async fn start() -> (GrpcCluster, TokioDriver) {
    let network = Network::new();
    let builder = GrpcCluster::builder().network(&network).pd_members(1);
    let cluster = builder.stores(3).regions(["m"]).start().await.unwrap();
    let connector =
        Connector::new(move |to| network.connect(to.address(), Some(to.user_timeout())));
    let driver = TokioDriver::new(&Config::default().with_connector(connector));
    (cluster, driver.unwrap())
}

/// Runs for so many minutes, and looks at tasks and heap each second.
fn sample(runtime: &Runtime, minutes: u32) -> Vec<Sample> {
    let tasks = || runtime.metrics().num_alive_tasks() as i64;
    let (tasks_before, mut heap) = (tasks(), 0);
    let minute = |_| {
        let mut peak = Sample::default();
        for _ in 0..60 {
            heap += allocation_counter::measure(|| pass_a_second(runtime)).bytes_current;
            peak.tasks = peak.tasks.max(tasks() - tasks_before);
            peak.heap_kib = peak.heap_kib.max(heap / 1024);
        }
        peak
    };
    (0..minutes).map(minute).collect()
}

fn pass_a_second(runtime: &Runtime) {
    runtime.block_on(sleep(Duration::from_secs(1)));
}
