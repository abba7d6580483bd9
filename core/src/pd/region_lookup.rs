//! Region lookups. Those of one client share requests (`lookup_batch`), and ranges are looked up
//! together.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use tikv_proto::pdpb;

use super::lookup_batch::{LookupBatch, Query};
use super::{PdClient, PdRegion, is_final, read};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Key, KeyRange, Result, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::task::until;

/// The member of PD that gets a request.
#[derive(Clone, Copy)]
enum Member {
    Leader,
    Follower,
}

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
        self.region(call, Query::Holding { key, with_buckets })
            .await
    }

    /// The region with this id, if there is one.
    pub(crate) async fn region_by_id(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        id: u64,
    ) -> Result<Option<PdRegion>> {
        self.find_region(call, Query::Id(id)).await
    }

    /// The region that holds a key according to a follower, which may lag. `None` if it fails or
    /// finds none.
    pub(crate) async fn region_from_follower(
        self: &Arc<Self>,
        call: &Call<'_>,
        key: &Key,
    ) -> Option<PdRegion> {
        if self.support.lacks_query_region() {
            return None;
        }
        let query = Query::holding(self.codec().encode_key(key));
        self.query(call.io(), Member::Follower, query).await.ok()?
    }

    /// The region that ends at, or holds, the key before `end`; the last region for `None`.
    pub(crate) async fn region_by_end(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        end: Option<&Key>,
    ) -> Result<PdRegion> {
        let codec = self.codec();
        let bound = codec.encode_end(end);
        if bound.is_empty() {
            return self.last_region(call).await;
        }
        let at_bound = Query::holding(bound);
        let mut found = self.region(call, at_bound.clone()).await?;
        loop {
            let region = &found.region;
            let range = codec.decode_range(&region.start_key, &region.end_key);
            if range.is_some_and(|range| end.is_none_or(|end| range.start() < end)) {
                return Ok(found);
            }
            // It begins at `end`: the one before it is meant. (Where there is raw data, too, that
            // one may hold no key of transactions.)
            let start_key = region.start_key.clone();
            let before = Query::Before(start_key.clone());
            // Between the two requests the regions may have merged; then the one that holds the
            // key may have none before it, or one that ends elsewhere.
            found = match self.find_region(call, before).await? {
                Some(before) if before.region.end_key == start_key => before,
                Some(_) | None => {
                    call.back_off(BackoffKind::PdRpc, no_region()).await?;
                    self.region(call, at_bound.clone()).await?
                }
            };
        }
    }

    /// PD finds a region only by a key in it, so this tries ever larger keys until the region has
    /// no end.
    async fn last_region(self: &Arc<Self>, call: &mut Call<'_>) -> Result<PdRegion> {
        let mut largest = Bytes::from_static(&[0xFF; 64]);
        loop {
            let query = Query::holding(largest.clone());
            let found = self.region(call, query).await?;
            if found.region.end_key.is_empty() {
                return Ok(found);
            }
            if found.region.end_key <= largest {
                // PD returned another region than the key's.
                call.back_off(BackoffKind::PdRpc, no_region()).await?;
            }
            largest = found.region.end_key.max(largest);
        }
    }

    async fn region(self: &Arc<Self>, call: &mut Call<'_>, query: Query) -> Result<PdRegion> {
        loop {
            match self.find_region(call, query.clone()).await? {
                Some(region) => return Ok(region),
                None => call.back_off(BackoffKind::PdRpc, no_region()).await?,
            }
        }
    }

    /// The region that PD finds, if it finds one.
    async fn find_region(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        query: Query,
    ) -> Result<Option<PdRegion>> {
        loop {
            let mut batched = None;
            // PD does not forward `QueryRegion`.
            if !self.support.lacks_query_region() && self.forwarder().is_none() {
                let lookup = self.query(call.io(), Member::Leader, query.clone());
                let (lookup, refused) = (pin!(lookup), pin!(self.probe_refused()));
                let ended = call.wait(Why::Response, select(lookup, refused)).await;
                let ended = ended.map_err(|error| error.or_last(|| self.loss()))?;
                if let Either::Left((found, _)) = ended {
                    batched = Some(found);
                }
            }
            let found = match batched {
                None | Some(Err(Error::Unsupported(_))) => {
                    boxed(self.look_up_unbatched(call, query.clone())).await
                }
                Some(found) => found,
            };
            match found {
                Ok(found) => return Ok(found),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => call.back_off(BackoffKind::PdRpc, error).await?,
            }
        }
    }

    /// Looks up a region once, together with all that are looked up at the same time.
    async fn query(
        self: &Arc<Self>,
        io: &Io<'_>,
        to: Member,
        query: Query,
    ) -> Result<Option<PdRegion>> {
        let (batch, index, is_new) = match to {
            Member::Leader => self.queries.add(query),
            Member::Follower => self.follower_queries.add(query),
        };
        if is_new {
            let (pd, batch) = (self.clone(), batch.clone());
            let response = batch.response.clone();
            response.run(io, "query_regions", move |io| async move {
                pd.send_queries(&io, to, &batch).await
            });
        }
        index.region(&*batch.response.wait().await??)
    }

    async fn send_queries(
        self: &Arc<Self>,
        io: &Io<'_>,
        to: Member,
        batch: &LookupBatch,
    ) -> Result<Arc<pdpb::QueryRegionResponse>> {
        if let Some(before) = &batch.before {
            // Its result is for other callers. A lost request must not block this batch.
            let deadline = io.now() + BEFORE_MAX;
            let _ = until(io, Some(deadline), Why::Response, before.wait()).await;
        }
        // Each caller has a deadline of its own.
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED).with_deadline(None);
        let response = match to {
            Member::Leader => self.query_leader(&mut call, batch.take()).await,
            Member::Follower => self.query_follower(&mut call, batch.take()).await,
        };
        response.map(Arc::new)
    }

    async fn query_leader(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        request: pdpb::QueryRegionRequest,
    ) -> Result<pdpb::QueryRegionResponse> {
        // A member crashes if `QueryRegion` arrives while it starts, so after an outage another
        // request must succeed first.
        if self.is_lost() {
            self.call_once(call, pdpb::GetRegionRequest::default())
                .await?;
        }
        self.call_once(call, request).await
    }

    async fn query_follower(
        &self,
        call: &mut Call<'_>,
        mut request: pdpb::QueryRegionRequest,
    ) -> Result<pdpb::QueryRegionResponse> {
        let url = self
            .members
            .read()
            .follower(self.call_options.random().draw());
        let url = url.ok_or_else(no_region)?;
        request.header = Some(self.header(self.cluster_id()));
        let sent = self.send_to_member(call, &url, request.into()).await;
        read::<pdpb::QueryRegionRequest>(
            sent.inspect_err(|_| self.members.write().skip_follower(&url))?,
        )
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
        let region = |found: pdpb::Region| {
            let mut region = PdRegion::new(found.region, found.leader, found.down_peers, None)?;
            region.pending = found.pending_peers;
            Some(region)
        };
        let request = pdpb::BatchScanRegionsRequest {
            ranges: ranges.iter().map(encode).collect(),
            limit: i32::try_from(limit).unwrap_or(i32::MAX),
            ..Default::default()
        };
        let found = self.request(call, request).await?.regions;
        Ok(found.into_iter().filter_map(region).collect())
    }
}

/// The longest wait of a batch for the previous request.
const BEFORE_MAX: Duration = Duration::from_millis(100);

fn no_region() -> Error {
    let message = "PD returned no matching region; the cluster may be starting, or the region may \
                   be splitting or merging";
    Error::pd("QueryRegion", message)
}
