//! Sends one request to the region that holds a key, or the end of a range.

use std::sync::Arc;

use super::request::{SendOptions, SendOutcome};
use super::to_region::send;
use crate::base::error::Advice;
use crate::base::{Error, Result};
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey};
use crate::routing::CachedRegion;
use crate::wire::{RegionResponse, TikvRequest};

/// The failure of a request that got no response.
#[derive(Debug)]
pub(crate) struct Failed {
    pub(crate) error: Error,
    /// Whether the request may have been executed anyway.
    pub(crate) may_be_applied: bool,
}

impl Failed {
    /// Adds advice to the timeout of a call for several rows.
    pub(crate) fn for_rows(mut self, rows: usize) -> Self {
        if rows > 1 {
            self.error = self.error.advising(Advice::FewerRows);
        }
        self
    }

    /// Nothing was sent.
    pub(crate) fn unsent(error: Error) -> Self {
        Failed {
            error,
            may_be_applied: false,
        }
    }
}

impl From<Failed> for Error {
    fn from(failed: Failed) -> Self {
        failed.error
    }
}

/// Sends a request to the region at `lookup` until it responds. Returns the region and its
/// response. If the region has changed, it is located again and gets a new request.
#[expect(clippy::manual_async_fn, reason = "it would keep the arguments twice")]
pub(crate) fn send_to<'a, C>(
    cluster: &'a Arc<Cluster>,
    call: &'a mut Call<'_>,
    lookup: LookupKey<'a>,
    options: &'a SendOptions,
    request: impl Fn(&CachedRegion) -> C + Send,
) -> impl Future<Output = Result<(Arc<CachedRegion>, C::Response), Failed>> + Send
where
    C: TikvRequest,
    C::Response: RegionResponse,
{
    async move {
        let mut may_be_applied = false;
        loop {
            let failed = |error| Failed {
                error,
                may_be_applied,
            };
            let region = cluster.regions.locate(call, lookup).await.map_err(failed)?;
            // Boxed, since it is rare, and would otherwise enlarge the future of every request.
            let retry_options = may_be_applied.then(|| {
                Box::new(SendOptions {
                    is_retry: true,
                    ..options.clone()
                })
            });
            let options = retry_options.as_deref().unwrap_or(options);
            let sent = send(cluster, call, &region, request(&region), options).await;
            may_be_applied |= sent.may_be_applied;
            let failed = |error| Failed {
                error,
                may_be_applied,
            };
            match sent.outcome.map_err(failed)? {
                SendOutcome::Response(response) => return Ok((region, response)),
                SendOutcome::Relocate(relocate) => relocate.back_off(call).await.map_err(failed)?,
            }
        }
    }
}
