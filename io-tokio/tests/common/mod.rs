//! Helpers for the driver's tests: single requests, and faulty servers.

#![allow(dead_code, reason = "each test file uses its part")]

pub(crate) mod descriptors;
pub(crate) mod feed;
pub(crate) mod raw_codec;
pub(crate) mod simulated;

use std::sync::Arc;
use std::time::Duration;

use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_core::Timestamp;
use tikv_core::driver::{
    Driver, Endpoint, Instant, Io, RequestContext, Rpc, TransportError, TsoRequest,
};
use tikv_core::wire::{Command, Response};
use tikv_mock::cluster::region::StoreId;
use tikv_mock::server::GrpcCluster;
use tikv_proto::{kvrpcpb, pdpb};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;

use descriptors::cluster_builder;

/// The longest time that a test waits for an expected event.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// An HTTP/2 SETTINGS frame. A connection counts as made when the server has sent one.
const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

pub(crate) type Outcome = Result<Response, TransportError>;

pub(crate) async fn serve() -> GrpcCluster {
    cluster_builder().stores(3).start().await.unwrap()
}

pub(crate) fn driver() -> TokioDriver {
    TokioDriver::new(&Config::default()).unwrap()
}

/// The time `millis` from now.
pub(crate) fn within(driver: &TokioDriver, millis: u64) -> Instant {
    driver.now() + Duration::from_millis(millis)
}

/// A request that can be kept until it is sent.
#[derive(Clone)]
pub(crate) struct Request {
    to: Arc<Endpoint>,
    context: Option<RequestContext>,
    command: Command,
    deadline: Instant,
}

impl Request {
    pub(crate) fn rpc(&self) -> Rpc<'_> {
        let rpc = Rpc::new(&self.to, &self.command, self.deadline);
        match &self.context {
            Some(context) => rpc.with_context(context),
            None => rpc,
        }
    }
}

/// A request to the store that leads the only region.
pub(crate) fn to_leader(
    cluster: &GrpcCluster,
    command: impl Into<Command>,
    deadline: Instant,
) -> Request {
    let (context, store) = cluster.with(|cluster, _| {
        let region = cluster.regions().iter().next().unwrap();
        let store = region.leader.unwrap();
        let peer = region
            .meta
            .peers
            .iter()
            .find(|peer| peer.store_id == store)
            .cloned();
        let context = kvrpcpb::Context {
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            peer,
            ..Default::default()
        };
        (context, store)
    });
    Request {
        to: Endpoint::store(store, address(cluster, store)),
        context: Some(context.into()),
        command: command.into(),
        deadline,
    }
}

pub(crate) fn address(cluster: &GrpcCluster, store: StoreId) -> Arc<str> {
    let (_, address) = cluster.stores().find(|(id, _)| *id == store).unwrap();
    address.to_string().into()
}

/// The same request, sent to another address of the same store.
pub(crate) fn through(address: &str, request: Request) -> Request {
    Request {
        to: Endpoint::store(1, address),
        ..request
    }
}

/// A store request without a region, to any address.
pub(crate) fn to_address(address: &str, deadline: Instant) -> Request {
    Request {
        to: Endpoint::store(1, address),
        context: Some(RequestContext::default()),
        command: raw_get("k"),
        deadline,
    }
}

pub(crate) fn to_pd(url: &str, command: impl Into<Command>, deadline: Instant) -> Request {
    Request {
        to: Endpoint::pd(url),
        context: None,
        command: command.into(),
        deadline,
    }
}

/// Looks up the region of a key.
pub(crate) fn get_region(key: &'static str) -> Command {
    Command::GetRegion(pdpb::GetRegionRequest {
        header: Some(pdpb::RequestHeader {
            cluster_id: 1,
            ..Default::default()
        }),
        region_key: key.into(),
        ..Default::default()
    })
}

pub(crate) fn get_members() -> Command {
    Command::GetMembers(pdpb::GetMembersRequest::default())
}

pub(crate) fn raw_get(key: &str) -> Command {
    kvrpcpb::RawGetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
    .into()
}

pub(crate) fn raw_put(key: &str, value: &str) -> Command {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    kvrpcpb::RawPutRequest {
        key,
        value,
        ..Default::default()
    }
    .into()
}

/// Returns the driver as the trait object that clients use.
pub(crate) fn shared(driver: &TokioDriver) -> Arc<dyn Driver> {
    Arc::new(driver.clone())
}

pub(crate) async fn send(driver: &TokioDriver, request: Request) -> Outcome {
    let driver = shared(driver);
    Io::new(&driver, "send").send(request.rpc()).await
}

pub(crate) async fn timestamp(
    driver: &TokioDriver,
    url: &str,
    deadline: Instant,
) -> Result<Timestamp, TransportError> {
    let request = TsoRequest {
        url: url.into(),
        cluster_id: 1,
        group: None,
        deadline,
    };
    let driver = shared(driver);
    Io::new(&driver, "timestamp").timestamp(&request).await
}

/// Returns the value in a response to `raw_get`.
pub(crate) fn value(outcome: Outcome) -> Option<String> {
    match outcome {
        Ok(Response::RawGet(answer)) => {
            assert_eq!(answer.region_error, None);
            (!answer.not_found).then(|| String::from_utf8(answer.value.to_vec()).unwrap())
        }
        other => panic!("no answer to a get: {other:?}"),
    }
}

/// Waits until a condition holds.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    if tokio::time::timeout(PATIENCE, waiting).await.is_err() {
        panic!("not within {PATIENCE:?}: {what}");
    }
}

/// A server that completes the HTTP/2 handshake and responds to no request.
pub(crate) async fn unresponsive_server() -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        let mut kept = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(EMPTY_SETTINGS).await;
            kept.push(stream);
        }
    });
    (address, task)
}

/// An address that refuses connections. The socket does not listen, and keeps other tests from getting the port.
pub(crate) fn nowhere() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}
