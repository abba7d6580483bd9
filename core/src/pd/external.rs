//! The external timestamp that PD stores, and the minimum timestamp that it computes.

use std::sync::Arc;

use tikv_proto::pdpb;

use super::PdClient;
use super::errors::is_refused;
use crate::base::{BackoffKind, Error, Result, Timestamp};
use crate::call::Call;

impl PdClient {
    /// The timestamp that was last [set](Self::set_external_timestamp), zero if none was.
    pub(crate) async fn external_timestamp(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Timestamp> {
        let request = pdpb::GetExternalTimestampRequest::default();
        Ok(self.request(call, request).await?.timestamp.into())
    }

    /// Stores a timestamp for all clients. PD refuses one that is below the last, or in the future.
    pub(crate) async fn set_external_timestamp(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        at: Timestamp,
    ) -> Result<()> {
        let request = pdpb::SetExternalTimestampRequest {
            timestamp: at.as_u64(),
            ..Default::default()
        };
        match self.request_until(call, request, is_refused).await {
            // The timestamp may be set already, by an earlier attempt whose response was lost.
            Err(refusal @ Error::Pd { .. }) => {
                let current = self.external_timestamp(call).await?;
                if current == at { Ok(()) } else { Err(refusal) }
            }
            result => result.map(drop),
        }
    }

    /// The minimum of the current timestamps of all keyspace groups.
    pub(crate) async fn min_timestamp(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Timestamp> {
        loop {
            let reply = self.request(call, pdpb::GetMinTsRequest::default()).await?;
            let ts = reply.timestamp.unwrap_or_default();
            let physical = ts.physical.unsigned_abs();
            let logical = ts.logical.unsigned_abs();
            if physical != 0 {
                return Ok(Timestamp::new(physical, logical));
            }
            // PD returns zero, without an error, if a keyspace group has not responded.
            let cause = Error::pd("GetMinTS", "not all keyspace groups have a timestamp");
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
    }
}
