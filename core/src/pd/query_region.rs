//! Serves the application's own `QueryRegion` with other requests: it would crash a member of PD
//! that is starting.

use std::sync::Arc;

use tikv_proto::pdpb::{self, QueryRegionRequest, QueryRegionResponse};

use super::PdClient;
use super::errors::is_refused;
use super::lookup_batch::{region_holding, scan_of_keys};
use super::single_lookups::region_in;
use crate::base::{Error, Result};
use crate::call::Call;
use crate::wire::{Command, Response};

impl PdClient {
    /// Sends one request for all keys, and then one for each previous key and each id.
    pub(super) async fn query_region(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        query: QueryRegionRequest,
    ) -> Result<QueryRegionResponse> {
        let need_buckets = query.need_buckets;
        let scan = scan_of_keys(query.keys.clone(), need_buckets);
        let scanned = self.request_until(call, scan, is_refused).await?;
        let mut response = QueryRegionResponse {
            header: scanned.header,
            ..Default::default()
        };
        for key in &query.keys {
            let found = region_holding(&scanned.regions, key).cloned();
            let id = add_region(&mut response, found.unwrap_or_default());
            response.key_id_map.push(id);
        }

        for region_key in query.prev_keys {
            let request = Command::GetPrevRegion(pdpb::GetRegionRequest {
                region_key,
                need_buckets,
                ..Default::default()
            });
            let found = self.request_until(call, request, is_refused).await?;
            let Response::GetPrevRegion(found) = found else {
                let message = format!("PD answered GetPrevRegion with {}", found.label());
                return Err(Error::protocol(message));
            };
            let id = add_region(&mut response, region_in(found));
            response.prev_key_id_map.push(id);
        }

        for region_id in query.ids.into_iter().filter(|id| *id != 0) {
            let request = pdpb::GetRegionByIdRequest {
                region_id,
                need_buckets,
                ..Default::default()
            };
            let found = self.request_until(call, request, is_refused).await?;
            add_region(&mut response, region_in(found));
            // PD lists an unknown id without a region.
            response.regions_by_id.entry(region_id).or_default();
        }
        Ok(response)
    }
}

/// Adds a region to the response. Returns its id, or 0 if there is none.
fn add_region(response: &mut QueryRegionResponse, found: pdpb::Region) -> u64 {
    let Some(id) = found.region.as_ref().map(|region| region.id) else {
        return 0;
    };
    let found = pdpb::RegionResponse {
        region: found.region,
        leader: found.leader.filter(|leader| leader.id != 0),
        down_peers: found.down_peers,
        pending_peers: found.pending_peers,
        buckets: found.buckets,
    };
    response.regions_by_id.insert(id, found);
    id
}
