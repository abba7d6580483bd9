//! Probes the API version and TTL support of a store, before a request for which TiKV does not
//! check that itself.
//!
//! TiKV has no call that reports its API version. So the client sends a raw write that TiKV refuses
//! in any case: one with two TTLs and no pairs. TiKV checks the API version first, then whether it
//! supports TTLs, then their number, and all of that before it looks at the region. The error shows
//! which check failed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tikv_proto::kvrpcpb;

use super::request::{SendOptions, response_to};
use super::to_key::send_to;
use crate::base::error::refusal::{Refusal, refused};
use crate::base::{Error, Key, Result};
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey};
use crate::routing::CachedRegion;
use crate::wire::command::RequestKind;

/// The property of a store that a request depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreRequirement {
    /// The store has the API version of the client. Otherwise the request could destroy the data of
    /// other clients.
    ApiVersion,
    /// The store supports TTLs. Otherwise the request would crash it.
    Ttl,
}

/// The store that is checked.
#[derive(Clone, Copy)]
pub(crate) enum CheckedStore<'a> {
    /// The leader of the region that holds this key.
    LeaderOf(&'a Key),
    Store(u64),
}

/// Checks that a store has a property.
///
/// # Errors
///
/// The store lacks the property, or did not respond.
pub(crate) async fn require(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    requirement: StoreRequirement,
    store: CheckedStore<'_>,
) -> Result<()> {
    // API v2 always supports TTLs, and TiKV checks the API version of a request for one.
    let has_keyspace = cluster.pd.codec().keyspace().is_some();
    if requirement == StoreRequirement::Ttl
        && (has_keyspace || cluster.supports_ttl.load(Ordering::Relaxed))
    {
        return Ok(());
    }

    let probe = || kvrpcpb::RawBatchPutRequest {
        ttls: vec![1, 1],
        ..Default::default()
    };
    let response = match store {
        CheckedStore::LeaderOf(key) => {
            let options = SendOptions::new(RequestKind::Write);
            let request = |_: &CachedRegion| probe();
            let (_, response) =
                send_to(cluster, call, LookupKey::At(key), &options, request).await?;
            response
        }
        CheckedStore::Store(id) => {
            let endpoint = cluster.stores.endpoint(call, id).await?;
            let deadline = call.request_deadline(call.now(), call.config().requests.timeout)?;
            let sending = cluster
                .stores
                .send(call, &endpoint, probe().into(), deadline);
            let result = sending.await;
            let response = match result {
                Ok(response) => response,
                Err(error) => {
                    // The store's address may have changed.
                    cluster.stores.resolve_later(call.io(), vec![id]);
                    return Err(call.or_timeout(endpoint.failure(error)));
                }
            };
            response_to::<kvrpcpb::RawBatchPutRequest>(response)?
        }
    };

    check_refusal(requirement, &response.error)?;
    if requirement == StoreRequirement::Ttl {
        cluster.supports_ttl.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Checks the error `text` of a probe. Any response but the expected refusals is inconclusive, so
/// it is an error.
fn check_refusal(requirement: StoreRequirement, text: &str) -> Result<()> {
    match (requirement, Refusal::of(text)) {
        (_, Refusal::TtlCount) | (StoreRequirement::ApiVersion, Refusal::TtlNotEnabled) => Ok(()),
        _ => {
            refused(text)?;
            Err(Error::protocol(
                "TiKV did not refuse a RawBatchPut with TTLs but without pairs",
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_expected_refusals_let_a_request_pass() {
        let other_api = "Api version in request does not match with TiKV storage";
        for (text, has_api_version, has_ttl) in [
            ("The length of ttls does not equal", true, true),
            ("ttl is not enabled, but get put request", true, false),
            (other_api, false, false),
            ("something else", false, false),
            ("", false, false),
        ] {
            let passes = [StoreRequirement::ApiVersion, StoreRequirement::Ttl]
                .map(|requirement| check_refusal(requirement, text).is_ok());
            assert_eq!(passes, [has_api_version, has_ttl], "{text}");
        }
    }
}
