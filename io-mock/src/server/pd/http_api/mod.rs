//! Serves [PD's HTTP API](crate::request::pd_http) at the same port as gRPC.

#[cfg(test)]
mod tests;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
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
