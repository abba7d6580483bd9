//! Scattering: PD moves the replicas and leaders of regions apart, so that new regions do not all
//! stay on the stores of the one they were split from. (PD Go client: `ScatterRegions`,
//! `GetOperator`)

use std::sync::Arc;

use tikv_proto::pdpb;

use super::{PdClient, is_final};
use crate::base::error::server_text::ServerText;
use crate::base::{BackoffKind, Result};
use crate::call::Call;

/// The name of PD's operator that scatters a region.
const SCATTER: &[u8] = b"scatter-region";

impl PdClient {
    /// Scatters a region, among the regions of `group` if that is not empty. PD leaves a region
    /// where it is if it can't move it at that time.
    pub(crate) async fn scatter(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        region: u64,
        group: &str,
    ) -> Result<()> {
        let request = pdpb::ScatterRegionRequest {
            regions_id: vec![region],
            group: group.into(),
            ..Default::default()
        };
        self.request(call, request).await.map(drop)
    }

    /// Whether PD is still scattering a region.
    pub(crate) async fn is_scattering(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        region_id: u64,
    ) -> Result<bool> {
        loop {
            let request = pdpb::GetOperatorRequest {
                region_id,
                ..Default::default()
            };
            match self.call_once(call, request).await {
                Ok(reply) => return Ok(scatters(&reply)),
                Err(error) if ServerText::OperatorMissing.is_in_error(&error) => return Ok(false),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => call.back_off(BackoffKind::RegionMiss, error).await?,
            }
        }
    }
}

fn scatters(operator: &pdpb::GetOperatorResponse) -> bool {
    *operator.desc == *SCATTER && operator.status() == pdpb::OperatorStatus::Running
}

#[cfg(test)]
mod tests {
    use pdpb::OperatorStatus::{Running, Success, Timeout};

    use super::*;

    #[test]
    fn a_region_is_being_scattered_while_its_operator_runs() {
        for (desc, status, expected) in [
            ("scatter-region", Running, true),
            ("scatter-region", Success, false),
            ("scatter-region", Timeout, false),
            ("balance-leader", Running, false),
            ("", Success, false),
        ] {
            let operator = pdpb::GetOperatorResponse {
                desc: desc.into(),
                status: status.into(),
                ..Default::default()
            };
            assert_eq!(scatters(&operator), expected, "{desc} {status:?}");
        }
    }
}
