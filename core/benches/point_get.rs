//! The cost of the core alone: a point get of a cached region through an in-memory driver that
//! responds by a function call. Also gets that fail or meet region errors, and range lookups.

use std::future::Future;
use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use criterion::{Criterion, criterion_group};
use tikv_core::driver::{
    Action, Driver, Instant, Reply, Responder, Rpc, Task, Ticket, TransportError,
};
use tikv_core::wire::{Command, HealthCheckResponse, Response, ServingStatus};
use tikv_core::{ProtocolConfig, ReplicaRead, Snapshot, Timestamp, TransactionClient, codec};
use tikv_proto::{errorpb, kvrpcpb, metapb, pdpb};

/// Responds to every request at once. Its clock stands still unless a call waits for a sleep.
#[derive(Default)]
struct InMemory {
    regions: u64,
    stores: u64,
    /// Replaces the reply to a get, given its number.
    fault: Option<fn(u64, &Rpc<'_>) -> Option<Reply>>,
    gets: AtomicU64,
    nanos: AtomicU64,
    sleeps: Mutex<Vec<(Instant, Responder)>>,
    tasks: Mutex<Vec<Task>>,
}

fn header() -> Option<pdpb::ResponseHeader> {
    Some(pdpb::ResponseHeader {
        cluster_id: 1,
        error: None,
    })
}

fn store(id: u64) -> metapb::Store {
    metapb::Store {
        id,
        address: format!("store:{id}"),
        ..Default::default()
    }
}

impl InMemory {
    fn new(regions: u64, stores: u64) -> Self {
        InMemory {
            regions,
            stores,
            ..Default::default()
        }
    }

    /// Each region has a peer on each store, and begins at its index.
    fn region(&self, index: u64) -> pdpb::Region {
        let bound = |index: u64| match index % self.regions {
            0 => Default::default(),
            index => codec::encode(&index.to_be_bytes()),
        };
        let peer = |store_id| metapb::Peer {
            id: index * 10 + store_id,
            store_id,
            ..Default::default()
        };
        let region = metapb::Region {
            id: index + 1,
            start_key: bound(index),
            end_key: bound(index + 1),
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: 1,
                version: 1,
            }),
            peers: (1..=self.stores).map(peer).collect(),
            ..Default::default()
        };
        pdpb::Region {
            region: Some(Box::new(region)),
            leader: Some(peer(1)),
            ..Default::default()
        }
    }

    /// Advances the clock to the end of the next sleep.
    fn end_a_sleep(&self) {
        let mut sleeps = self.sleeps.lock().unwrap();
        let next = (0..sleeps.len()).min_by_key(|index| sleeps[*index].0);
        let next = next.map(|index| sleeps.swap_remove(index));
        drop(sleeps);
        if let Some((until, sleep)) = next {
            self.nanos.fetch_max(until.as_nanos(), Relaxed);
            sleep.complete(Reply::Woke);
        }
    }
}

fn respond(cluster: &InMemory, command: &Command) -> Response {
    match command {
        Command::Get(_) => Response::Get(kvrpcpb::GetResponse {
            value: "value".into(),
            ..Default::default()
        }),
        Command::GetMembers(_) => {
            let member = pdpb::Member {
                client_urls: vec!["pd:1".into()],
                ..Default::default()
            };
            Response::GetMembers(pdpb::GetMembersResponse {
                header: header(),
                members: vec![member.clone()],
                leader: Some(Box::new(member)),
                ..Default::default()
            })
        }
        Command::GetClusterInfo(_) => Response::GetClusterInfo(pdpb::GetClusterInfoResponse {
            service_modes: vec![pdpb::ServiceMode::PdSvcMode.into()],
            ..Default::default()
        }),
        Command::BatchScanRegions(scan) => {
            let start = &scan.ranges[0].start_key;
            let has_begun = |index: &u64| codec::encode(&index.to_be_bytes()) <= *start;
            let first = (1..cluster.regions).take_while(has_begun).count() as u64;
            let limit = usize::try_from(scan.limit).ok().filter(|limit| *limit > 0);
            let found = (first..cluster.regions).take(limit.unwrap_or(usize::MAX));
            Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
                header: header(),
                regions: found.map(|index| cluster.region(index)).collect(),
            })
        }
        Command::GetStore(request) => Response::GetStore(pdpb::GetStoreResponse {
            header: header(),
            store: Some(Box::new(store(request.store_id))),
            ..Default::default()
        }),
        Command::GetAllStores(_) => Response::GetAllStores(pdpb::GetAllStoresResponse {
            header: header(),
            stores: (1..=cluster.stores).map(store).collect(),
        }),
        Command::HealthCheck(_) => Response::HealthCheck(HealthCheckResponse {
            status: ServingStatus::Serving.into(),
        }),
        other => panic!("{other:?}"),
    }
}

impl Driver for InMemory {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        match action {
            Action::Send(rpc) => {
                let fault = self
                    .fault
                    .filter(|_| matches!(rpc.command, Command::Get(_)));
                let failed = fault.and_then(|fault| fault(self.gets.fetch_add(1, Relaxed), &rpc));
                let served = || Reply::response(Ok(respond(self, rpc.command)));
                reply.complete(failed.unwrap_or_else(served));
            }
            Action::Timestamp(_) => reply.complete(Reply::Timestamp(Ok(Timestamp::new(1, 1)))),
            Action::Sleep { until, .. } => self.sleeps.lock().unwrap().push((until, reply)),
            other => panic!("{other:?}"),
        }
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, task: Task) {
        self.tasks.lock().unwrap().push(task);
    }

    fn now(&self) -> Instant {
        Instant::from_nanos(self.nanos.load(Relaxed))
    }

    fn seed(&self) -> u64 {
        7
    }
}

fn block_on<F: Future>(driver: &InMemory, future: F) -> F::Output {
    /// The polls after which the tasks have done what they can without a sleep.
    const POLLS: u32 = 8;
    let (mut future, mut polls) = (std::pin::pin!(future), 0u32);
    loop {
        let mut cx = Context::from_waker(Waker::noop());
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
        let mut tasks = std::mem::take(&mut *driver.tasks.lock().unwrap());
        tasks.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
        driver.tasks.lock().unwrap().extend(tasks);
        polls += 1;
        if driver.fault.is_some() && polls.is_multiple_of(POLLS) {
            driver.end_a_sleep();
        }
    }
}

fn connect(driver: InMemory) -> (Arc<InMemory>, TransactionClient) {
    let driver = Arc::new(driver);
    let connecting =
        TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
    let client = block_on(&driver, connecting).expect("PD responds");
    (driver, client)
}

/// Connects, and checks that a get returns the driver's value.
fn snapshot(driver: InMemory, from: ReplicaRead) -> (Arc<InMemory>, Snapshot) {
    let (driver, client) = connect(driver);
    // Reads of the latest version are not cached: each one is a request.
    let snapshot = client.snapshot_at(Timestamp::MAX).with_replica_read(from);
    assert_eq!(
        block_on(&driver, snapshot.get("key")).unwrap().as_deref(),
        Some(&b"value"[..])
    );
    (driver, snapshot)
}

/// Returns a get from any of three replicas, which meets four region errors first. (client-go:
/// `BenchmarkReplicaSelector`)
fn get_with_region_errors() -> impl Fn() {
    let mut driver = InMemory::new(1, 3);
    driver.fault = Some(|number, _| {
        let mut error = errorpb::Error::default();
        match number % 5 {
            0 => error.not_leader = Some(Default::default()),
            1 => error.server_is_busy = Some(Default::default()),
            2 => error.stale_command = Some(Default::default()),
            3 => error.read_index_not_ready = Some(Default::default()),
            _ => return None,
        }
        Some(Reply::response(Ok(Response::Get(kvrpcpb::GetResponse {
            region_error: Some(error.into()),
            ..Default::default()
        }))))
    });
    let (driver, snapshot) = snapshot(driver, ReplicaRead::Mixed);
    move || {
        block_on(&driver, snapshot.get(black_box("key"))).unwrap();
        assert!(driver.gets.load(Relaxed).is_multiple_of(5));
    }
}

/// Returns a run of gets on four threads, whose requests to one of 1,000 cached regions all fail.
/// (client-go: `BenchmarkOnRequestFail`)
fn failing_gets() -> impl Fn(u64) {
    let mut driver = InMemory::new(1_000, 3);
    driver.fault = Some(|_, rpc| {
        Some(Reply::response(Err(TransportError::Broken {
            address: rpc.to.address().clone(),
            message: "connection reset".into(),
            sent: true,
        })))
    });
    let (driver, client) = connect(driver);
    assert_eq!(block_on(&driver, client.regions().warm_up(..)), Ok(1_000));
    let snapshot = client.with_retries(false).snapshot_at(Timestamp::MAX);
    move |gets| {
        let before = driver.gets.load(Relaxed);
        let fail =
            || (0..gets).for_each(|_| assert!(block_on(&driver, snapshot.get("key")).is_err()));
        std::thread::scope(|threads| (0..4).for_each(|_| drop(threads.spawn(fail))));
        assert!(driver.gets.load(Relaxed) > before);
    }
}

/// Returns a lookup of 10,000 cached regions. (client-go: `BenchmarkBatchLocateKeyRangesFromCache`)
fn range_lookup() -> impl Fn() {
    let (driver, client) = connect(InMemory::new(10_000, 3));
    let regions = client.regions();
    assert_eq!(block_on(&driver, regions.warm_up(..)), Ok(10_000));
    move || {
        let found = block_on(&driver, regions.locate_ranges([..]));
        assert_eq!(found.unwrap().len(), 10_000);
    }
}

fn point_get(c: &mut Criterion) {
    let (driver, snapshot) = snapshot(InMemory::new(1, 1), ReplicaRead::Leader);
    let mut group = c.benchmark_group("core");
    group.bench_function("cached point get", |b| {
        b.iter(|| block_on(&driver, snapshot.get(black_box("key"))));
    });
    let command = Command::from(kvrpcpb::GetRequest::default());
    group.bench_function("the driver's share of it", |b| {
        b.iter(|| respond(&driver, black_box(&command)));
    });
    let (get, gets, lookup) = (get_with_region_errors(), failing_gets(), range_lookup());
    group.bench_function("replica read with four region errors", |b| b.iter(&get));
    group.bench_function("1,000 failing gets on each of four threads", |b| {
        b.iter(|| gets(1_000));
    });
    group.bench_function("lookup of 10,000 cached regions", |b| b.iter(&lookup));
    group.finish();
}

criterion_group!(benches, point_get);

fn main() {
    // `cargo test` passes the options of the standard harness, and Criterion rejects some of them,
    // such as `--skip`. Only `cargo bench` passes `--bench`.
    if std::env::args().any(|argument| argument == "--bench") {
        benches();
        Criterion::default().configure_from_args().final_summary();
    } else {
        snapshot(InMemory::new(1, 1), ReplicaRead::Leader);
        get_with_region_errors()();
        failing_gets()(100);
        range_lookup()();
    }
}
