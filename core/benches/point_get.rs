//! The cost of the core alone: a point get of a cached region through an in-memory driver that
//! responds by a function call.

use std::future::Future;
use std::hint::black_box;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use criterion::{Criterion, criterion_group};
use tikv_core::driver::{Action, Driver, Instant, Reply, Responder, Task, Ticket};
use tikv_core::wire::{Command, Response};
use tikv_core::{ProtocolConfig, Snapshot, Timestamp, TransactionClient};
use tikv_proto::{kvrpcpb, metapb, pdpb};

/// Responds to every request at once. Its clock stands still, so no sleep ends.
#[derive(Default)]
struct InMemory {
    sleeps: Mutex<Vec<Responder>>,
    tasks: Mutex<Vec<Task>>,
}

fn header() -> Option<pdpb::ResponseHeader> {
    Some(pdpb::ResponseHeader {
        cluster_id: 1,
        error: None,
    })
}

fn store() -> metapb::Store {
    metapb::Store {
        id: 1,
        address: "store:1".into(),
        ..Default::default()
    }
}

fn respond(command: &Command) -> Response {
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
        Command::BatchScanRegions(_) => {
            let peer = metapb::Peer {
                id: 3,
                store_id: 1,
                ..Default::default()
            };
            let region = metapb::Region {
                id: 2,
                region_epoch: Some(metapb::RegionEpoch {
                    conf_ver: 1,
                    version: 1,
                }),
                peers: vec![peer],
                ..Default::default()
            };
            let found = pdpb::Region {
                region: Some(Box::new(region)),
                leader: Some(peer),
                ..Default::default()
            };
            Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
                header: header(),
                regions: vec![found],
            })
        }
        Command::GetStore(_) => Response::GetStore(pdpb::GetStoreResponse {
            header: header(),
            store: Some(Box::new(store())),
            ..Default::default()
        }),
        Command::GetAllStores(_) => Response::GetAllStores(pdpb::GetAllStoresResponse {
            header: header(),
            stores: vec![store()],
        }),
        other => panic!("{other:?}"),
    }
}

impl Driver for InMemory {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        match action {
            Action::Send(rpc) => reply.complete(Reply::response(Ok(respond(rpc.command)))),
            Action::Timestamp(_) => reply.complete(Reply::Timestamp(Ok(Timestamp::new(1, 1)))),
            _ => self.sleeps.lock().unwrap().push(reply),
        }
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, task: Task) {
        self.tasks.lock().unwrap().push(task);
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn seed(&self) -> u64 {
        7
    }
}

fn block_on<F: Future>(driver: &InMemory, future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    loop {
        let mut cx = Context::from_waker(Waker::noop());
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
        let mut tasks = std::mem::take(&mut *driver.tasks.lock().unwrap());
        tasks.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
        driver.tasks.lock().unwrap().extend(tasks);
    }
}

/// Connects, and checks that a get returns the driver's value.
fn connect() -> (Arc<InMemory>, Snapshot) {
    let driver = Arc::new(InMemory::default());
    let connecting =
        TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
    let client = block_on(&driver, connecting).expect("PD responds");
    // Reads of the latest version are not cached: each one is a request.
    let snapshot = client.snapshot_at(Timestamp::MAX);
    assert_eq!(
        block_on(&driver, snapshot.get("key")).unwrap().as_deref(),
        Some(&b"value"[..])
    );
    (driver, snapshot)
}

fn point_get(c: &mut Criterion) {
    let (driver, snapshot) = connect();
    let mut group = c.benchmark_group("core");
    group.bench_function("cached point get", |b| {
        b.iter(|| block_on(&driver, snapshot.get(black_box("key"))));
    });
    let command = Command::from(kvrpcpb::GetRequest::default());
    group.bench_function("the driver's share of it", |b| {
        b.iter(|| respond(black_box(&command)));
    });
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
        connect();
    }
}
