//! Lookups of regions by id, for which PD has no safe batch: one request each, a limited number at
//! a time.

use std::sync::Arc;

use futures_util::future::{AbortHandle, AbortRegistration, Abortable, Aborted};
use tikv_proto::pdpb;

use super::{PdClient, PdRegion, is_final};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Result, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::task::{AbortOnDrop, detached, until};

impl PdClient {
    /// The region with this id, if there is one.
    pub(crate) async fn region_by_id(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        id: u64,
    ) -> Result<Option<PdRegion>> {
        loop {
            match self.look_up_once(call, id).await {
                Err(error) if !is_final(&error) => call.back_off(BackoffKind::PdRpc, error).await?,
                ended => return ended,
            }
        }
    }

    async fn look_up_once(
        self: &Arc<Self>,
        call: &Call<'_>,
        region_id: u64,
    ) -> Result<Option<PdRegion>> {
        // The lookup runs in a task, so that a caller that stops polling holds no lane.
        let pd = self.clone();
        let (abort_handle, abort_registration) = AbortHandle::new_pair();
        let _abort_on_drop = AbortOnDrop(abort_handle);
        let task = detached(call.io(), "get_region", async move |io| {
            pd.look_up_in_lane(&io, region_id, abort_registration).await
        });
        let waited = call.wait(Why::Response, task.result(call.io())).await;
        let task_result = waited.map_err(|error| error.or_last(|| self.outage_cause()))?;
        task_result?
    }

    async fn look_up_in_lane(
        self: &Arc<Self>,
        io: &Io<'_>,
        region_id: u64,
        abort_registration: AbortRegistration,
    ) -> Result<Option<PdRegion>> {
        let permit = self.lookups.enter_lane();
        // If PD hangs, a long queue must not multiply the time to an error.
        let queue_deadline = io.now() + self.call_options.config.pd.timeout;
        // A lookup leaves the queue when its caller does. Once sent, it completes, so that its
        // result shows PD's health.
        let queued = Abortable::new(permit.wait(), abort_registration);
        match until(io, Some(queue_deadline), Why::Response, queued).await {
            Ok(Ok(())) => {}
            // The caller is gone, so the result is not read.
            Ok(Err(Aborted)) => return Ok(None),
            Err(Error::DeadlineExceeded(_)) => return Err(self.outage_cause()),
            Err(error) => return Err(error),
        }
        // The caller has a deadline of its own.
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED).with_deadline(None);
        let request = pdpb::GetRegionByIdRequest {
            region_id,
            ..Default::default()
        };
        let found = self.call_once(&mut call, request).await?;
        Ok(PdRegion::new(region_in(found)))
    }
}

/// The region of a single lookup, in the form that scans return.
pub(super) fn region_in(found: pdpb::GetRegionResponse) -> pdpb::Region {
    pdpb::Region {
        region: found.region,
        leader: found.leader,
        down_peers: found.down_peers,
        pending_peers: found.pending_peers,
        buckets: found.buckets,
    }
}
