//! One measurement of a Rust client. `go/load` takes the same arguments and makes the same calls
//! with client-go.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};

use crate::counters::{self, Counters};
use crate::numbers::{Latencies, processor_time};
use crate::puts;
use crate::rate::Plan;
use crate::records::{Records, Table};
use crate::ycsb::{Generator, Workload};

pub const KEYS: usize = 10_000;
pub const VALUE: &[u8] = &[b'v'; 64];
const BATCH_KEYS: usize = 100;
const SCAN_ROWS: usize = 1000;
const WRITES: u8 = 10;

#[derive(Parser)]
pub struct Load {
    client: Client,
    pd: String,
    #[arg(value_parser = |name: &str| Work::all().find(|it| it.name() == name).ok_or("unknown"))]
    work: Work,
    callers: usize,
    seconds: f64,
    #[command(flatten)]
    records: Records,
    /// Calls a second. Without it, each caller starts a call when its last one has ended.
    rate: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Client {
    /// This client
    Tikv,
    /// This client with group commit; only if it is named
    TikvGroup,
    /// This client with `grpc.connections = 1`; only if it is named
    TikvOneConnection,
    /// This client with pessimistic transactions; only for busy keys
    TikvPessimistic,
    /// This client with metrics, from `--metrics-program`; only if it is named
    TikvMetrics,
    /// Another release of this client, from `--release-program`; only if it is named
    TikvRelease,
    /// That release with group commit; only if it is named
    TikvReleaseGroup,
    /// client-go
    Go,
    /// client-go with the batch policy `basic`, which never waits to fill a batch; only if it is
    /// named
    GoBasic,
    /// client-go with point reads at the maximum timestamp; only for YCSB
    GoTuned,
    /// The same, with causal consistency for updates and inserts; only if it is named
    GoCausal,
    /// client-go with pessimistic transactions; only for busy keys
    GoPessimistic,
    /// The same with fair locking
    GoFair,
    /// tikv-client 0.4 with pessimistic transactions; only for busy keys
    TikvClientPessimistic,
    /// tikv-client 0.4
    #[allow(clippy::enum_variant_names, reason = "the crate's name")]
    TikvClient,
    /// The compatibility layer
    Compat,
}

impl Client {
    /// Whether it is a configuration of this client, whose ratios to the best peer are printed.
    pub fn is_own(self) -> bool {
        matches!(
            self,
            Client::Tikv
                | Client::TikvGroup
                | Client::TikvOneConnection
                | Client::TikvPessimistic
                | Client::TikvMetrics
        )
    }

    pub fn is_peer(self) -> bool {
        let is_release = matches!(self, Client::TikvRelease | Client::TikvReleaseGroup);
        !self.is_own() && !is_release && self != Client::Compat
    }

    /// Whether it takes part in rows of this kind.
    pub fn runs(self, work: Work) -> bool {
        match self {
            Client::GoTuned | Client::GoCausal => matches!(work, Work::Ycsb(_)),
            Client::TikvPessimistic
            | Client::GoPessimistic
            | Client::GoFair
            | Client::TikvClientPessimistic => {
                matches!(work, Work::Busy(_))
            }
            Client::Tikv
            | Client::TikvGroup
            | Client::TikvOneConnection
            | Client::TikvMetrics
            | Client::TikvRelease
            | Client::TikvReleaseGroup
            | Client::Go
            | Client::GoBasic
            | Client::TikvClient
            | Client::Compat => true,
        }
    }
}

/// The subject of a row of the table.
#[derive(Clone, Copy, PartialEq)]
pub enum Work {
    Repeat(Operation),
    Ycsb(Workload),
    Busy(Counters),
}

impl Work {
    pub fn all() -> impl Iterator<Item = Work> {
        let operations = Operation::value_variants()
            .iter()
            .copied()
            .map(Work::Repeat);
        operations
            .chain(Workload::value_variants().iter().copied().map(Work::Ycsb))
            .chain(Counters::value_variants().iter().copied().map(Work::Busy))
    }

    /// The name on the command line.
    pub fn name(self) -> String {
        match self {
            Work::Repeat(operation) => argument(operation),
            Work::Ycsb(workload) => format!("ycsb-{}", argument(workload)),
            Work::Busy(counters) => format!("busy-{}", argument(counters)),
        }
    }
}

pub fn argument(value: impl ValueEnum) -> String {
    value.to_possible_value().unwrap().get_name().to_owned()
}

/// Each read has a new snapshot of the same version, so that no client answers from a cache.
#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Operation {
    Get,
    /// `TransactionClient::get`. client-go reads at the maximum timestamp, `tikv-client` as in
    /// `Get`.
    LatestGet,
    BatchGet,
    /// Each client with its default options: client-go sends four requests, the others one.
    Scan,
    /// Each client with one request. Rows are borrowed if the client can do that.
    ScanPage,
    TwoPhase,
    OnePhase,
    /// `TransactionClient::batch_put`. client-go commits with causal consistency, `tikv-client` as
    /// in `OnePhase`.
    BatchPut,
    /// Four minimal round trips, as many as `TwoPhase` makes: an upper bound on its throughput.
    RoundTrips,
    Timestamp,
    /// `TransactionClient::put` to different keys of one region; only if it is named.
    Put,
    /// The same at random over 100 regions; only if it is named.
    PutSpread,
}

impl Load {
    pub async fn run(self) {
        match self.client {
            Client::Tikv | Client::TikvPessimistic => self.report(Own::connect).await,
            Client::TikvMetrics => crate::recorder::record(self.report(Own::connect)).await,
            Client::TikvGroup => self.report(Own::connect_with_group_commit).await,
            Client::TikvOneConnection => self.report(Own::connect_with_one_connection).await,
            Client::TikvClient | Client::TikvClientPessimistic => {
                self.report(original::other::Other::connect).await
            }
            Client::Compat => self.report(layer::other::Other::connect).await,
            _ => panic!("`go/load` runs client-go"),
        }
    }

    async fn report<C: Operate>(&self, connect: impl AsyncFn(&str) -> C) {
        let mut clients = vec![connect(&self.pd).await];
        while matches!(self.work, Work::Busy(_)) && clients.len() < counters::CLIENTS {
            clients.push(connect(&self.pd).await);
        }
        // A short warm-up could miss some of the regions.
        let mut first_puts = 0;
        if self.work == Work::Repeat(Operation::PutSpread) {
            for n in puts::one_for_each_region() {
                clients[0].operate(Operation::PutSpread, n).await;
                first_puts += 1;
            }
        }
        let workload = match self.work {
            Work::Ycsb(workload) => workload,
            Work::Repeat(_) | Work::Busy(_) => Workload::C,
        };
        let shared = Arc::new((
            clients,
            self.records.clone(),
            self.records.generator(workload),
        ));
        // Opens connections and loads regions.
        let warm_up = self.repeat(&shared, self.seconds / 5.0).await;
        let (began, cpu) = (Instant::now(), processor_time().unwrap_or_default());
        let latencies = self.repeat(&shared, self.seconds).await;
        let count = latencies.count() as f64;
        let rate = count / began.elapsed().as_secs_f64();
        let cpu = processor_time().unwrap_or_default() - cpu;
        let times = [latencies.percentile(50.0), latencies.percentile(99.0), cpu];
        let [p50, p99, cpu] = times.map(|time| time.as_secs_f64() * 1e6);
        let (_, records, generator) = &*shared;
        let inserted = generator.records() - records.loaded;
        let operations = first_puts + warm_up.count() + latencies.count();
        println!("{rate} {p50} {p99} {} {inserted} {operations}", cpu / count);
    }

    async fn repeat(
        &self,
        shared: &Arc<(Vec<impl Operate>, Records, Generator)>,
        seconds: f64,
    ) -> Latencies {
        let (work, callers) = (self.work, self.callers);
        let end = Instant::now() + Duration::from_secs_f64(seconds);
        let is_pessimistic = matches!(
            self.client,
            Client::TikvPessimistic | Client::TikvClientPessimistic
        );
        let plan = self.rate.map(|rate| Plan::start(rate, seconds));
        let start = |caller: usize| {
            let (shared, plan) = (shared.clone(), plan.clone());
            tokio::spawn(async move {
                let (clients, records, generator) = &*shared;
                let client = &clients[caller % clients.len()];
                let (mut times, mut at) = (Vec::new(), Instant::now());
                loop {
                    let next = match &plan {
                        Some(plan) => plan.next().await,
                        None => (at < end).then(|| (caller + callers * times.len(), at)),
                    };
                    let Some((n, began)) = next else { break };
                    match work {
                        Work::Repeat(operation) => client.operate(operation, n).await,
                        Work::Ycsb(_) => records.operate(client.table(), generator, n as u64).await,
                        Work::Busy(it) => {
                            client
                                .increment(it.keys(&records.prefix, n), is_pessimistic)
                                .await
                        }
                    }
                    at = Instant::now();
                    times.push(at - began);
                }
                times
            })
        };
        let mut latencies = Latencies::new();
        for task in (0..callers).map(start).collect::<Vec<_>>() {
            for time in task.await.unwrap() {
                latencies.record(time);
            }
        }
        latencies
    }
}

trait Operate: Send + Sync + 'static {
    fn table(&self) -> &impl Table;

    /// Runs operation number `n`, and checks its result.
    fn operate(&self, operation: Operation, n: usize) -> impl Future<Output = ()> + Send;

    /// Increments counters in one transaction, which is repeated after a conflict.
    fn increment(&self, keys: Vec<String>, is_pessimistic: bool)
    -> impl Future<Output = ()> + Send;
}

struct Own {
    client: tikv::TransactionClient,
    version: tikv::Timestamp,
}

impl Own {
    async fn connect(pd: &str) -> Self {
        Own::connect_with(pd, tikv::Config::default()).await
    }

    async fn connect_with_one_connection(pd: &str) -> Self {
        let mut config = tikv::Config::default();
        config.grpc.connections = 1;
        Own::connect_with(pd, config).await
    }

    async fn connect_with(pd: &str, config: tikv::Config) -> Self {
        let client = config.connect(pd).await.unwrap();
        let version = client.current_timestamp().await.unwrap();
        Own { client, version }
    }

    async fn connect_with_group_commit(pd: &str) -> Self {
        let mut own = Own::connect(pd).await;
        own.client = own.client.with_group_commit();
        own
    }
}

impl Operate for Own {
    async fn increment(&self, keys: Vec<String>, is_pessimistic: bool) {
        if is_pessimistic {
            return counters::increment_with_locks(&self.client, &keys)
                .await
                .unwrap();
        }
        counters::increment(&self.client, &keys).await.unwrap();
    }

    fn table(&self) -> &impl Table {
        &self.client
    }

    async fn operate(&self, operation: Operation, n: usize) {
        let snapshot = || self.client.snapshot_at(self.version);
        match operation {
            Operation::Get => assert!(snapshot().get(key(n)).await.unwrap().is_some()),
            Operation::LatestGet => assert!(self.client.get(key(n)).await.unwrap().is_some()),
            Operation::BatchGet => {
                let values = snapshot().batch_get(batch(n)).await.unwrap();
                assert_eq!(values.iter().flatten().count(), BATCH_KEYS);
            }
            Operation::Scan => {
                let scan = snapshot().scan(key(n % (KEYS - SCAN_ROWS))..);
                let rows = scan.limit(SCAN_ROWS).into_vec().await.unwrap();
                assert_eq!(rows.len(), SCAN_ROWS);
            }
            Operation::ScanPage => {
                let scan = snapshot().scan(key(n % (KEYS - SCAN_ROWS))..);
                let mut scan = scan.limit(SCAN_ROWS).page_size(SCAN_ROWS as u32);
                let mut rows = 0;
                while let Some(page) = scan.next_page().await.unwrap() {
                    rows += page.iter().inspect(|row| _ = black_box(row)).count();
                }
                assert_eq!(rows, SCAN_ROWS);
            }
            Operation::RoundTrips => {
                for _ in 0..2 {
                    let snapshot = self.client.snapshot().await.unwrap();
                    assert!(snapshot.get(key(n)).await.unwrap().is_some());
                }
            }
            Operation::TwoPhase | Operation::OnePhase => {
                let options = tikv::TransactionOptions::optimistic().async_commit(false);
                let options = options.one_pc(operation == Operation::OnePhase);
                let txn = self.client.begin_with(options).await.unwrap();
                for key in written(n) {
                    txn.put(key, tikv::Value::from_static(VALUE)).await.unwrap();
                }
                txn.commit().await.unwrap();
            }
            Operation::BatchPut => {
                let pairs = written(n).map(|key| (key, tikv::Value::from_static(VALUE)));
                self.client.batch_put(pairs).await.unwrap();
            }
            Operation::Put => self.table().update(puts::key(n), puts::VALUE).await,
            Operation::PutSpread => self.table().update(puts::spread_key(n), puts::VALUE).await,
            Operation::Timestamp => drop(self.client.current_timestamp().await.unwrap()),
        }
    }
}

#[path = "."]
mod original {
    #[allow(clippy::single_component_path_imports, reason = "`other` imports it")]
    use tikv_client;
    pub mod other;
}

#[path = "."]
#[allow(clippy::duplicate_mod)]
mod layer {
    use compat as tikv_client;
    pub mod other;
}

/// Writes the keys that are read.
pub async fn fill(pd: &str) {
    let client = tikv::connect(pd).await.unwrap();
    let txn = client.begin().await.unwrap();
    txn.batch_put((0..KEYS).map(|n| (key(n), VALUE)))
        .await
        .unwrap();
    txn.commit().await.unwrap();
    client.close(Duration::from_secs(30)).await;
}

pub fn key(n: usize) -> String {
    format!("load/{:08}", n % KEYS)
}

/// A random index below `count` for operation number `n`.
pub fn draw(n: usize, count: usize) -> usize {
    let mixed = (n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % count
}

fn batch(n: usize) -> Vec<String> {
    (0..BATCH_KEYS).map(|i| key(n + i * 397)).collect()
}

/// No two transactions write the same key at the same time.
fn written(n: usize) -> impl Iterator<Item = Vec<u8>> {
    // Formatting each key would take a tenth of the time of the fastest client.
    let prefix = format!("write/{n:08}/");
    (0..WRITES).map(move |i| [prefix.as_bytes(), &[b'0' + i]].concat())
}
