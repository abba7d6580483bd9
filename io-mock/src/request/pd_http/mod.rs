//! PD's HTTP API: stores, regions, members, keyspaces and safe points.
//!
//! Every member responds, because PD forwards requests to the leader. Other paths return 404.
//! Deliberately absent: schedulers, placement rules and hot regions.

mod keyspaces;
mod members;
mod query;
mod regions;
mod safe_points;
mod stores;

use bytes::Bytes;
use http::{Method, StatusCode, Uri};
use serde_json::{Value, json};
use tikv_core::{HttpRequest, HttpResponse};

use self::query::Query;
use crate::cluster::ClusterState;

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

/// Executes the request of a client that calls the cluster as a function.
pub(crate) fn call(cluster: &mut ClusterState, now_ms: u64, request: &HttpRequest) -> HttpResponse {
    let (Ok(method), Ok(uri)) = (request.method.parse(), request.path.parse()) else {
        return HttpResponse::new(400, Vec::new(), "");
    };
    match answer(cluster, now_ms, method, &uri, request.body.clone()) {
        Some((status, value)) => {
            let json = (
                "content-type".into(),
                "application/json; charset=UTF-8".into(),
            );
            HttpResponse::new(status.as_u16(), vec![json], value.to_string())
        }
        None => HttpResponse::new(404, Vec::new(), ""),
    }
}

/// Executes a request. `None` if there is no such path.
pub(crate) fn answer(
    cluster: &mut ClusterState,
    now_ms: u64,
    method: Method,
    uri: &Uri,
    body: Bytes,
) -> Option<Answer> {
    let path = match uri.path() {
        // These two paths also exist without a version.
        "/pd/health" => vec!["v1", "health"],
        "/pd/ping" => vec!["v1", "ping"],
        path => path.strip_prefix("/pd/api/")?.split('/').collect(),
    };
    found(Asked {
        cluster,
        now_ms,
        method,
        path,
        query: Query::of(uri),
        body,
    })
}

/// Calls the handler of the path.
fn found(asked: Asked<'_>) -> Option<Answer> {
    let path = (asked.path.first().copied()?, asked.path.get(1).copied()?);
    let needs_leader = !matches!(path, ("v1", "health" | "ping" | "members"));
    if needs_leader && asked.cluster.pd().leader().is_none() {
        let why = "[PD:apiutil:ErrRedirectNoLeader]redirect finds no leader";
        return wrong(StatusCode::SERVICE_UNAVAILABLE, why);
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
