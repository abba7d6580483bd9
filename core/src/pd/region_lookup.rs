//! Region lookups. The lookups of one client share requests (`lookup_batch`), and ranges are looked
//! up together.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::pdpb;

use super::lookup_batch::{JoinedBatch, LookupBatch, Query, key_below, region_holding};
use super::lookups::Member;
use super::{PdClient, PdRegion, is_final, read};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Key, KeyRange, Result, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::task::until;
use crate::telemetry::metrics::RoutingMeasure;
use crate::wire::Command;

impl PdClient {
    /// The region that holds a key. A response without a region is retried: every key belongs to
    /// one.
    pub(crate) async fn region_by_key(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        key: &Key,
        with_buckets: bool,
    ) -> Result<PdRegion> {
        let key = self.codec().encode_key(key);
        self.region(call, Query { key, with_buckets }).await
    }

    /// The region that holds a key according to a follower, which may lag. `None` if it fails or
    /// finds none.
    pub(crate) async fn region_from_follower(
        self: &Arc<Self>,
        call: &Call<'_>,
        key: &Key,
    ) -> Option<PdRegion> {
        let query = Query::holding(self.codec().encode_key(key));
        self.query(call.io(), Member::Follower, query).await.ok()?
    }

    /// The region that holds the keys just before `end`. That region may end at `end`, or after it.
    /// Returns the last region for `None`.
    pub(crate) async fn region_by_end(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        end: Option<&Key>,
    ) -> Result<PdRegion> {
        let codec = self.codec();
        let mut bound = codec.encode_end(end);
        loop {
            let found = self.region_below(call, &bound).await?;
            let region = &found.region;
            let range = codec.decode_range(&region.start_key, &region.end_key);
            let starts_before_end =
                range.is_some_and(|range| end.is_none_or(|end| range.start() < end));
            if bound.is_empty() || starts_before_end {
                return Ok(found);
            }
            // In a cluster that also has raw data, a region may hold no transactional key before
            // `end`. The search continues with the region before it.
            if region.start_key.is_empty() {
                call.back_off(BackoffKind::PdRpc, no_region()).await?;
            } else {
                bound = found.region.start_key;
            }
        }
    }

    /// The last region that begins below an encoded bound; the last of all for an empty one. PD
    /// finds a region by a key in it, so this tries larger keys until a region reaches the bound.
    async fn region_below(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        bound: &Bytes,
    ) -> Result<PdRegion> {
        let mut key = key_below(bound);
        loop {
            let found = self.region(call, Query::holding(key)).await?;
            key = found.region.end_key.clone();
            if key.is_empty() || (!bound.is_empty() && key >= *bound) {
                return Ok(found);
            }
        }
    }

    async fn region(self: &Arc<Self>, call: &mut Call<'_>, query: Query) -> Result<PdRegion> {
        loop {
            let lookup = self.query(call.io(), Member::Leader, query.clone());
            let ended = call.wait(Why::Response, lookup).await;
            let cause = match ended.map_err(|error| error.or_last(|| self.outage_cause()))? {
                Ok(Some(region)) => return Ok(region),
                Ok(None) => no_region(),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => error,
            };
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
    }

    /// Looks up a region once, together with all that are looked up at the same time.
    async fn query(
        self: &Arc<Self>,
        io: &Io<'_>,
        to: Member,
        query: Query,
    ) -> Result<Option<PdRegion>> {
        let key = query.key.clone();
        let JoinedBatch { batch, is_new } = self.lookups.add(to, query);
        if is_new {
            let pd = self.clone();
            let batch = batch.clone();
            let response = batch.response.clone();
            response.spawn(io, "query_regions", move |io| async move {
                pd.send_queries(&io, to, &batch).await
            });
        }
        let task_result = batch.response.wait().await?;
        let regions = task_result?;
        Ok(region_holding(&regions, &key)
            .cloned()
            .and_then(PdRegion::new))
    }

    /// Sends a batch once the previous request has ended. Lookups join the batch until then.
    async fn send_queries(
        self: &Arc<Self>,
        io: &Io<'_>,
        to: Member,
        batch: &LookupBatch,
    ) -> Result<Arc<[pdpb::Region]>> {
        if let Some(before) = &batch.before {
            // The result of the previous request is for other callers. A lost request must not
            // block this batch.
            let deadline = io.now() + PREVIOUS_WAIT_MAX;
            let _ = until(io, Some(deadline), Why::Response, before.wait()).await;
        }
        // Each caller has a deadline of its own.
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED).with_deadline(None);
        let response = match to {
            Member::Leader => self.call_once(&mut call, batch.take()).await,
            Member::Follower => self.query_follower(&mut call, batch.take()).await,
        };
        Ok(response?.regions.into())
    }

    async fn query_follower(
        &self,
        call: &mut Call<'_>,
        mut request: pdpb::BatchScanRegionsRequest,
    ) -> Result<pdpb::BatchScanRegionsResponse> {
        let url = self.discovery.follower(self.call_options.random().draw());
        let url = url.ok_or_else(no_region)?;
        // This limit marks the request, so that it gets the metadata that lets a follower serve it.
        request.limit = Command::FOLLOWER_SCAN_LIMIT;
        request.header = Some(self.header(self.cluster_id()));
        let sent = self.send_to_member(call, &url, request.into()).await;
        if sent.is_err() {
            self.discovery.on_follower_failed(&url);
        }
        read::<pdpb::BatchScanRegionsRequest>(sent?)
    }

    /// The regions of sorted ranges, `limit` at most, in order, without their buckets. PD may leave
    /// some out.
    pub(crate) async fn scan_regions(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        ranges: &[KeyRange],
        limit: usize,
    ) -> Result<Vec<PdRegion>> {
        let encode = |range: &KeyRange| {
            let (start_key, end_key) = self.codec().encode_range(range);
            pdpb::KeyRange { start_key, end_key }
        };
        let request = pdpb::BatchScanRegionsRequest {
            ranges: ranges.iter().map(encode).collect(),
            limit: i32::try_from(limit).unwrap_or(i32::MAX),
            ..Default::default()
        };
        loop {
            let began = call.now();
            let result = self.call_once(call, request.clone()).await;
            call.note(RoutingMeasure::Lookup {
                operation: "batch_scan_regions",
                time: call.now().since(began),
                is_ok: result.is_ok(),
            });
            match result {
                Ok(response) => {
                    let regions = response.regions.into_iter();
                    return Ok(regions.filter_map(PdRegion::new).collect());
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => call.back_off(BackoffKind::PdRpc, error).await?,
            }
        }
    }
}

/// The longest wait of a batch for the previous request.
const PREVIOUS_WAIT_MAX: Duration = Duration::from_millis(100);

fn no_region() -> Error {
    let message = "PD returned no matching region; the cluster may be starting, or the region may \
                   be splitting or merging";
    Error::pd("BatchScanRegions", message)
}
