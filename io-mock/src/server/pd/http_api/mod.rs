//! Serves [PD's HTTP API](crate::request::pd_http) at the same port as gRPC.

#[cfg(test)]
mod tests;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use tikv_core::HttpRequest;
use tonic::body::Body;

use super::PdServer;
use crate::request::pd_http;
use crate::server::status_http::{json_answer, not_found};

/// Longer requests are rejected.
const REQUEST_LEN_MAX: usize = 16 << 20;

/// Answers a request.
pub(in crate::server) async fn answer(
    server: &PdServer,
    request: Request<Incoming>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, REQUEST_LEN_MAX).collect().await else {
        return not_found(StatusCode::PAYLOAD_TOO_LARGE);
    };
    server.faults.wait_until_allowed().await;
    if let Some(simulator) = server.state.simulator() {
        let path = head.uri.path_and_query().map_or("", |path| path.as_str());
        let request = HttpRequest::new(head.method.as_str(), path).with_body(body.to_bytes());
        let served = simulator.http(&request);
        let mut response = Response::builder().status(served.status);
        for (name, value) in served.headers {
            response = response.header(name, value);
        }
        let response = response.body(Body::new(Full::new(served.body)));
        return response.unwrap_or_else(|_| not_found(StatusCode::INTERNAL_SERVER_ERROR));
    }
    let answer = server.state.with(|cluster, now_ms| {
        pd_http::answer(cluster, now_ms, head.method, &head.uri, body.to_bytes())
    });
    match answer {
        Some((status, value)) => {
            let mut response = json_answer(&value);
            *response.status_mut() = status;
            response
        }
        None => not_found(StatusCode::NOT_FOUND),
    }
}
