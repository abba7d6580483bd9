//! PD's HTTP API, at the same port as gRPC: stores, regions, members, keyspaces and safe points.
//!
//! Every member responds, because PD forwards requests to the leader. Other paths return 404.
//! Deliberately absent: schedulers, placement rules and hot regions.

mod keyspaces;
mod members;
mod query;
mod regions;
mod safe_points;
mod stores;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::{Value, json};
use tonic::body::Body;

use self::query::Query;
use super::PdServer;
use crate::cluster::ClusterState;
use crate::server::status_http::{json_answer, not_found};

/// Longer requests are rejected.
const REQUEST_LEN_MAX: usize = 16 << 20;

/// A parsed request.
struct Asked<'a> {
    cluster: &'a mut ClusterState,
    now_ms: u64,
    method: Method,
    /// The segments of the path behind `/pd/api`.
    path: Vec<&'a str>,
    query: Query,
    body: Bytes,
}

/// The status and the JSON body of a response.
type Answer = (StatusCode, Value);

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
    let path = head.uri.path();
    let path: Vec<&str> = match path.strip_prefix("/pd/api/") {
        Some(rest) => rest.split('/').collect(),
        // These two paths also exist without a version.
        None => match path {
            "/pd/health" => vec!["v1", "health"],
            "/pd/ping" => vec!["v1", "ping"],
            _ => return not_found(StatusCode::NOT_FOUND),
        },
    };
    let query = Query::of(&head.uri);
    let answer = server.state.with(|cluster, now_ms| {
        found(Asked {
            cluster,
            now_ms,
            method: head.method,
            path,
            query,
            body: body.to_bytes(),
        })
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

/// Calls the handler of the path.
fn found(asked: Asked<'_>) -> Option<Answer> {
    let path = (asked.path.first().copied()?, asked.path.get(1).copied()?);
    let needs_leader = !matches!(path, ("v1", "health" | "ping" | "members"));
    if needs_leader && asked.cluster.pd().leader().is_none() {
        return wrong(StatusCode::SERVICE_UNAVAILABLE, "no leader");
    }
    match path {
        ("v2", "keyspaces") => keyspaces::answer(asked),
        ("v1", "store" | "stores") => stores::answer(asked),
        ("v1", "region" | "regions" | "stats") => regions::answer(asked),
        ("v1", "gc" | "min-resolved-ts") => safe_points::answer(asked),
        ("v1", _) => members::answer(asked),
        _ => None,
    }
}

fn ok(value: Value) -> Option<Answer> {
    Some((StatusCode::OK, value))
}

fn wrong(status: StatusCode, why: impl Into<String>) -> Option<Answer> {
    Some((status, json!(why.into())))
}

fn bad(why: impl std::fmt::Display) -> Option<Answer> {
    wrong(StatusCode::BAD_REQUEST, why.to_string())
}
