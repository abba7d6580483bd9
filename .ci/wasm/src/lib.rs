//! A transaction of the public client in a module of WebAssembly that imports nothing: neither a
//! clock nor a socket nor chance could come from anywhere.
//!
//! The driver is the smallest that lets a transaction commit: one region on one store, which
//! agrees to everything.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tikv_core::driver::{
    Action, Driver, Instant, Reply, Responder, Rpc, Task, Ticket, TransportError,
};
use tikv_core::wire::{Command, Response};
use tikv_core::{ProtocolConfig, Timestamp, TransactionClient};
use tikv_proto::{metapb, pdpb};

/// The commit timestamp of one transaction; 0 if it did not commit.
#[unsafe(no_mangle)]
pub extern "C" fn commit() -> u64 {
    match run(transaction()) {
        Some(Ok(ts)) => ts.map_or(0, Timestamp::as_u64),
        Some(Err(_)) | None => 0,
    }
}

async fn transaction() -> tikv_core::Result<Option<Timestamp>> {
    let (driver, config) = (Arc::new(Agreeable::default()), ProtocolConfig::default());
    let client = TransactionClient::connect_on(driver, "pd:2379", config).await?;
    let txn = client.begin().await?;
    txn.put("a", "1").await?;
    txn.get("b").await?;
    txn.scan("c"..).into_vec().await?;
    Ok(txn.commit().await?.commit_ts)
}

/// Answers each request at once. Sleeps never end: only background work sleeps here, and it is
/// polled once.
#[derive(Default)]
struct Agreeable {
    clock: AtomicU64,
}

impl Driver for Agreeable {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        match action {
            Action::Send(rpc) => reply.complete(Reply::response(answer(rpc))),
            Action::Timestamp(_) => {
                let ts = Timestamp::new(1, self.clock.fetch_add(1, Ordering::Relaxed));
                reply.complete(Reply::Timestamp(Ok(ts)));
            }
            _ => std::mem::forget(reply),
        }
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, task: Task) {
        run(task);
    }

    fn now(&self) -> Instant {
        Instant::from_nanos(self.clock.load(Ordering::Relaxed))
    }

    fn seed(&self) -> u64 {
        7
    }
}

/// Polls a future while it goes on; `None` if it sleeps.
fn run<T>(future: impl Future<Output = T>) -> Option<T> {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(woken.clone());
    let mut future = pin!(future);
    loop {
        woken.0.store(false, Ordering::Relaxed);
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        if !woken.0.load(Ordering::Relaxed) {
            return None;
        }
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn answer(rpc: Rpc<'_>) -> Result<Response, TransportError> {
    let header = || {
        Some(pdpb::ResponseHeader {
            cluster_id: 1,
            error: None,
        })
    };
    let member = || pdpb::Member {
        client_urls: vec!["http://pd:2379".into()],
        ..Default::default()
    };
    let store = || metapb::Store {
        id: 1,
        address: "store".into(),
        ..Default::default()
    };
    let peer = || metapb::Peer {
        id: 2,
        store_id: 1,
        ..Default::default()
    };
    let region = || metapb::Region {
        id: 3,
        region_epoch: Some(metapb::RegionEpoch {
            conf_ver: 1,
            version: 1,
        }),
        peers: vec![peer()],
        ..Default::default()
    };
    Ok(match rpc.command {
        Command::GetMembers(_) => Response::GetMembers(pdpb::GetMembersResponse {
            header: header(),
            leader: Some(Box::new(member())),
            members: vec![member()],
            ..Default::default()
        }),
        Command::GetClusterInfo(_) => Response::GetClusterInfo(pdpb::GetClusterInfoResponse {
            header: header(),
            service_modes: vec![pdpb::ServiceMode::PdSvcMode.into()],
            ..Default::default()
        }),
        Command::BatchScanRegions(_) => {
            let found = pdpb::Region {
                region: Some(Box::new(region())),
                leader: Some(peer()),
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
        // An empty answer of a store says that all is well.
        other => {
            other
                .decode_response(Default::default())
                .map_err(|error| TransportError::Decode {
                    address: rpc.to.address().clone(),
                    message: error.to_string().into(),
                })?
        }
    })
}
