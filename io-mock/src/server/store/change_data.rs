//! Serves `cdcpb.ChangeData/EventFeedV2`.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use prost::Message;
use tokio::task::AbortHandle;
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::StoreServer;
use crate::cluster::change_data::{CallEnd, FeedCallId};
use crate::server::grpc;

pub(super) const PATH: &str = "/cdcpb.ChangeData/EventFeedV2";

/// The response side of a call. Dropping it closes the call.
struct Responses {
    server: Arc<StoreServer>,
    id: FeedCallId,
    /// The task that reads the requests, also while the client reads no responses.
    requests: AbortHandle,
}

/// Serves a call. The response headers are sent with its first message.
pub(super) async fn call(
    server: Arc<StoreServer>,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let features = request.headers().get("features");
    let features = features.map(|it| String::from_utf8_lossy(it.as_bytes()).into_owned());
    grpc::bidi_streaming(request, move |requests| {
        let id = server.state.open_feed_call(server.id, features.as_deref());
        let requests = tokio::spawn(execute(server.clone(), id, requests)).abort_handle();
        let responses = Responses {
            server,
            id,
            requests,
        };
        grpc::unfold(responses, Responses::next)
    })
    .await
}

/// Executes the requests of a call, and ends the call with them.
async fn execute(server: Arc<StoreServer>, id: FeedCallId, mut requests: Streaming<Bytes>) {
    let state = &server.state;
    while let Ok(Some(body)) = requests.message().await {
        server.faults.wait_until_allowed().await;
        state.with(|cluster, now_ms| cluster.encoded_feed_request(now_ms, id, body));
    }
    state.with(|cluster, _| cluster.end_feed_call(id, CallEnd::Cancelled));
}

impl Responses {
    async fn next(self) -> Result<Option<(Bytes, Self)>, Status> {
        let next = poll_fn(|cx| self.server.state.poll_feed_call(self.id, cx.waker())).await;
        self.server.faults.wait_while_paused().await;
        match next {
            Ok(message) => Ok(Some((message.encode_to_vec().into(), self))),
            Err(CallEnd::Cancelled) => Err(Status::cancelled("the client has closed the call")),
            Err(CallEnd::Failed(error)) => Err(grpc::status(error)),
        }
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.requests.abort();
        self.server.state.close_feed_call(self.id);
    }
}
