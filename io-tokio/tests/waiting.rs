//! Lock waits on a mock cluster, with unary gRPC requests that bypass the driver.

use crate::common::raw_codec::Raw;
use crate::common::{eventually, serve};
use bytes::Bytes;
use prost::Message;
use tikv_mock::server::GrpcCluster;
use tikv_proto::kvrpcpb::{
    Context, GetLockWaitInfoRequest, Mutation, Op, PessimisticLockRequest, PessimisticLockResponse,
    PessimisticRollbackRequest,
};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

const LOCK: &str = "/tikvpb.Tikv/KvPessimisticLock";
const RELEASE: &str = "/tikvpb.Tikv/KVPessimisticRollback";

fn lock(cluster: &GrpcCluster, start_ts: u64) -> PessimisticLockRequest {
    PessimisticLockRequest {
        context: Some(Box::new(context(cluster))),
        mutations: vec![Mutation {
            op: Op::PessimisticLock.into(),
            key: "k".into(),
            ..Default::default()
        }],
        primary_lock: "k".into(),
        start_version: start_ts,
        for_update_ts: start_ts,
        lock_ttl: 60_000,
        ..Default::default()
    }
}

fn release(cluster: &GrpcCluster, start_ts: u64) -> PessimisticRollbackRequest {
    PessimisticRollbackRequest {
        context: Some(Box::new(context(cluster))),
        keys: vec!["k".into()],
        start_version: start_ts,
        for_update_ts: start_ts,
    }
}

fn context(cluster: &GrpcCluster) -> Context {
    cluster.with(|cluster, _| {
        let region = cluster.regions().iter().next().unwrap();
        Context {
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            peer: region.leader_peer().copied(),
            ..Default::default()
        }
    })
}

async fn connect(cluster: &GrpcCluster) -> Grpc<Channel> {
    let (_, address) = cluster.stores().next().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    Grpc::new(endpoint.connect().await.unwrap())
}

async fn call(
    client: &Grpc<Channel>,
    method: &'static str,
    request: impl Message,
) -> Result<Bytes, Status> {
    let mut client = client.clone();
    client.ready().await.unwrap();
    let path = http::uri::PathAndQuery::from_static(method);
    let request = Request::new(request.encode_to_vec().into());
    let answer = client.unary(request, path, Raw::default()).await?;
    Ok(answer.into_inner())
}

async fn somebody_waits(cluster: &GrpcCluster) {
    let waits = || {
        cluster.with(|cluster, now_ms| {
            let request = GetLockWaitInfoRequest::default();
            let told = cluster.get_lock_wait_info(now_ms, 1, request);
            !told.entries.is_empty()
        })
    };
    eventually("somebody waits", waits).await;
}

#[tokio::test]
async fn a_lock_wait_ends_when_the_lock_is_released() {
    let cluster = serve().await;
    let client = connect(&cluster).await;
    call(&client, LOCK, lock(&cluster, 10)).await.unwrap();
    let waiting = call(&client, LOCK, lock(&cluster, 20));
    let releasing = async {
        somebody_waits(&cluster).await;
        call(&client, RELEASE, release(&cluster, 10)).await.unwrap();
    };
    let (answer, ()) = futures_util::future::join(waiting, releasing).await;
    let answer = PessimisticLockResponse::decode(answer.unwrap()).unwrap();
    let conflict = answer.errors[0].conflict.as_ref().expect("a release");
    assert_eq!(conflict.conflict_ts, 10);
}

#[tokio::test]
async fn a_lock_wait_fails_when_the_store_stops() {
    let cluster = serve().await;
    let client = connect(&cluster).await;
    call(&client, LOCK, lock(&cluster, 10)).await.unwrap();
    let waiting = call(&client, LOCK, lock(&cluster, 20));
    let stopping = async {
        somebody_waits(&cluster).await;
        cluster.stop_store(1).await;
    };
    let (answer, ()) = futures_util::future::join(waiting, stopping).await;
    assert!(answer.is_err());
}
