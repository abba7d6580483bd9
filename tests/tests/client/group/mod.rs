//! The contract of `with_group_commit`.

mod bystanders;
mod causes;
mod failures;
mod forming;
mod overload;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, try_join_all};
use futures_util::{FutureExt, join};
use tikv_core::{Committed, Error, Result, TransactionClient, Update, Updated};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{Requests, WAY, calm, client_with, take_prewrites};

const TRIP: Duration = WAY.saturating_mul(2);
const SECOND: Duration = Duration::from_secs(1);

/// A client with the option that knows the first region.
async fn grouping(sim: &Sim) -> Result<TransactionClient> {
    let client = client_with(sim, |it| {
        it.keyspace = sim.cluster().client_config().keyspace
    });
    let client = client.await?.with_group_commit();
    client.update("a", increment).await?;
    Ok(client)
}

/// Begins two calls that are never polled again. While they exist, all others in their region
/// join groups.
fn idle_calls(client: &TransactionClient) -> impl Sized {
    ["a", "aa"].map(|key| begin(client.put(key, "0")))
}

/// Polls a call once.
fn begin<F: Future>(call: F) -> std::pin::Pin<Box<F>> {
    let mut call = Box::pin(call);
    assert!(call.as_mut().now_or_never().is_none());
    call
}

fn number(value: Option<Bytes>) -> usize {
    value.map_or(0, |it| String::from_utf8_lossy(&it).parse().unwrap())
}

fn increment(value: Option<Bytes>) -> Update {
    Update::put((number(value) + 1).to_string())
}

/// Concurrent puts of different keys.
async fn puts(client: &TransactionClient, count: usize) -> Result<Vec<Committed>> {
    try_join_all((0..count).map(|index| client.put(format!("b{index}"), "1"))).await
}

/// Concurrent increments of the key `k`.
async fn increments(client: &TransactionClient, count: usize) -> Result<Vec<Updated>> {
    try_join_all((0..count).map(|_| client.update("k", increment))).await
}

async fn within<T>(sim: &Sim, limit: Duration, call: impl Future<Output = T>) -> T {
    let (began, output) = (sim.now(), call.await);
    let took = sim.now() - began;
    assert!(took <= limit, "{took:?} exceeds {limit:?}");
    output
}

/// The number of keys in each recorded prewrite.
fn sizes(requests: &Requests) -> Vec<usize> {
    Vec::from_iter(take_prewrites(requests).iter().map(|it| it.mutations.len()))
}
