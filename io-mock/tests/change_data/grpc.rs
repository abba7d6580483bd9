//! The service over gRPC.

use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt, stream};
use tikv_mock::server::GrpcCluster;
use tikv_proto::cdcpb::event::{Event, LogType};
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};
use tokio::sync::oneshot;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::call::registration;

async fn serve() -> GrpcCluster {
    GrpcCluster::builder().stores(1).start().await.unwrap()
}

async fn open(
    cluster: &GrpcCluster,
    features: &'static str,
    requests: impl Stream<Item = ChangeDataRequest> + Send + 'static,
) -> Result<Streaming<ChangeDataEvent>, Status> {
    let (_, address) = cluster.stores().next().unwrap();
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut client = tikv_proto::cdcpb::change_data_client::ChangeDataClient::new(channel);
    let mut request = Request::new(requests);
    let features = features.parse().unwrap();
    request.metadata_mut().insert("features", features);
    Ok(client.event_feed_v2(request).await?.into_inner())
}

fn kinds(message: ChangeDataEvent) -> Vec<LogType> {
    let rows = message.events.into_iter().flat_map(|it| match it.event {
        Some(Event::Entries(rows)) => rows.entries,
        other => panic!("{other:?}"),
    });
    rows.map(|row| row.r#type()).collect()
}

#[tokio::test]
async fn a_call_gets_rows_until_its_request_side_is_closed() {
    let cluster = serve().await;
    let tikv = cluster.cluster();
    let service = tikv.change_data();
    service.set_resolved_ts_interval(Duration::from_millis(5));
    let (close, closed) = oneshot::channel::<()>();
    let first = stream::iter([registration(&tikv, "a").1]);
    let requests = first.chain(stream::pending()).take_until(closed);
    let mut call = open(&cluster, "stream-multiplexing", requests).await;
    let call = call.as_mut().unwrap();
    tikv.put("a", "1");
    let mut rows = Vec::new();
    while rows.len() < 3 {
        rows.extend(kinds(call.message().await.unwrap().unwrap()));
    }
    let expected = [LogType::Initialized, LogType::Prewrite, LogType::Commit];
    assert_eq!(rows, expected);
    assert!(call.message().await.unwrap().unwrap().resolved_ts.is_some());
    drop(close);
    let status = loop {
        if let Err(status) = call.message().await {
            break status;
        }
    };
    assert_eq!(status.code(), Code::Cancelled);
    assert_eq!(service.stats().open_calls, 0);
}

#[tokio::test]
async fn the_headers_come_with_the_first_message() {
    let cluster = serve().await;
    let tikv = cluster.cluster();
    let service = tikv.change_data();
    service.hold_scans(true);
    let requests = stream::iter([registration(&tikv, "a").1]).chain(stream::pending());
    let mut opening = Box::pin(open(&cluster, "stream-multiplexing", requests));
    let mut turns = 0;
    while turns < 100 {
        assert!((&mut opening).now_or_never().is_none());
        turns += service.stats().registrations;
        tokio::task::yield_now().await;
    }
    service.hold_scans(false);
    let mut call = opening.await.unwrap();
    let first = call.message().await.unwrap().unwrap();
    assert_eq!(kinds(first), [LogType::Initialized]);

    cluster.stop_store(1).await;
    while let Ok(message) = call.message().await {
        assert!(message.is_some(), "the call ends with an error");
    }
    assert_eq!(service.stats().open_calls, 0);
}

#[tokio::test]
async fn an_unknown_feature_is_unimplemented() {
    let cluster = serve().await;
    let refused = open(&cluster, "stream-multiplexing,other", stream::pending()).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unimplemented);
}
