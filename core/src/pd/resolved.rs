//! The minimum resolved timestamps that PD collects from the stores, and serves over HTTP only.
//! (PD Go client: `GetMinResolvedTSByStoresIDs`)

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::PdClient;
use crate::base::{BackoffKind, Error, Result, Timestamp};
use crate::call::Call;
use crate::wire::{HttpRequest, HttpResponse};

/// The timestamps below which no transaction can commit any more, as the stores have reported them
/// to PD. From [`Pd::min_resolved_timestamp`](crate::Pd::min_resolved_timestamp).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MinResolved {
    /// The minimum of the requested stores, or of the cluster. `None` if PD knows none.
    pub timestamp: Option<Timestamp>,
    /// The timestamp of each requested store. A store is left out if PD does not know it, or if it
    /// leads no region or has not reported yet.
    pub stores: BTreeMap<u64, Timestamp>,
}

impl PdClient {
    /// The timestamps of these stores, or that of the cluster if there are none.
    pub(crate) async fn min_resolved(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        stores: &[u64],
    ) -> Result<MinResolved> {
        let request = http_request(call, stores);
        loop {
            match parse(self.http(call, request.clone()).await?) {
                Err(error) if error.is_temporary() => {
                    call.back_off(BackoffKind::PdRpc, error).await?;
                }
                parsed => return parsed,
            }
        }
    }

    /// As [`min_resolved`](Self::min_resolved), with one attempt.
    pub(crate) async fn min_resolved_once(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        stores: &[u64],
    ) -> Result<MinResolved> {
        let request = http_request(call, stores);
        parse(self.http_once(call, request).await?)
    }
}

fn http_request(call: &Call<'_>, stores: &[u64]) -> HttpRequest {
    let mut request = HttpRequest::get("/pd/api/v1/min-resolved-ts");
    if !stores.is_empty() {
        let ids: Vec<String> = stores.iter().map(u64::to_string).collect();
        request.path += &format!("?scope={}", ids.join(","));
    }
    request.attempt_timeout = call.config().pd.timeout;
    request
}

fn parse(response: HttpResponse) -> Result<MinResolved> {
    let invalid = || Error::protocol("PD's minimum resolved timestamp is not in the expected JSON");
    let body = response.error_for_status()?.body;
    let json: Value = serde_json::from_slice(&body).map_err(|_| invalid())?;
    let timestamp = |number: &Value| match number.as_u64() {
        None => Err(invalid()),
        Some(0 | u64::MAX) => Ok(None),
        Some(version) => Ok(Some(Timestamp::from(version))),
    };

    let mut found = MinResolved {
        timestamp: timestamp(&json["min_resolved_ts"])?,
        stores: BTreeMap::new(),
    };
    if json["is_real_time"] != true {
        let why = "PD does not update it: pd-server.min-resolved-ts-persistence-interval is 0";
        return Err(Error::pd("min-resolved-ts", why));
    }

    let stores = json["stores_min_resolved_ts"].as_object();
    for (id, number) in stores.into_iter().flatten() {
        let id: u64 = id.parse().map_err(|_| invalid())?;
        if let Some(ts) = timestamp(number)? {
            found.stores.insert(id, ts);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(status: u16, body: &'static str) -> Result<MinResolved> {
        parse(HttpResponse::new(status, Vec::new(), body))
    }

    #[test]
    fn unknown_resolved_timestamps_are_left_out() {
        let body = r#"{"is_real_time": true, "min_resolved_ts": 0,
            "stores_min_resolved_ts": {"1": 7, "2": 0, "3": 18446744073709551615}}"#;
        let found = parsed(200, body).unwrap();
        assert_eq!(found.timestamp, None);
        assert_eq!(found.stores, [(1, 7.into())].into());
    }

    #[test]
    fn an_unusable_resolved_timestamp_is_an_error() {
        for (status, body, part) in [
            (500, "\"not bootstrapped\"", "status 500: \"not boot"),
            (200, "<html>", "JSON"),
            (200, "[]", "JSON"),
            (200, r#"{"min_resolved_ts": -1}"#, "JSON"),
            (200, r#"{"min_resolved_ts": 7}"#, "persistence-interval"),
        ] {
            let error = parsed(status, body).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }
}
