//! Lookups of regions on a PD without `QueryRegion`, or through a member that forwards them: one
//! request each, a limited number at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::{AbortHandle, AbortRegistration, Abortable, Aborted};
use tikv_proto::pdpb;

use super::lookup_batch::Query;
use super::lookup_lanes::Requested;
use super::{PdClient, PdRegion};
use crate::backoff::budget;
use crate::base::{Error, Result, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::task::{AbortOnDrop, detached, until};
use crate::wire::{Command, Response};

impl PdClient {
    /// Sends one lookup to the leader, once. Followers reject these requests.
    pub(super) async fn look_up_unbatched(
        self: &Arc<Self>,
        call: &Call<'_>,
        query: Query,
    ) -> Result<Option<PdRegion>> {
        // In a task, so that a caller who stops polling holds no lane.
        let (pd, (caller, waiting)) = (self.clone(), AbortHandle::new_pair());
        let _caller = AbortOnDrop(caller);
        let found = detached(call.io(), "get_region", async move |io| {
            pd.look_up_in_lane(&io, query, waiting).await
        });
        let found = call.wait(Why::Response, found).await;
        found.map_err(|error| error.or_last(|| self.loss()))??
    }

    async fn look_up_in_lane(
        self: &Arc<Self>,
        io: &Io<'_>,
        query: Query,
        caller: AbortRegistration,
    ) -> Result<Option<PdRegion>> {
        let (number, turn, recent) = self.lanes.enter();
        // If PD hangs, a long queue must not multiply the time to an error.
        let queue_deadline = io.now() + self.call_options.config.pd.timeout;
        // A lookup leaves the queue when its caller does. Once sent, it completes, so that its
        // result shows PD's health.
        let queued = Abortable::new(turn.wait(), caller);
        match until(io, Some(queue_deadline), Why::Response, queued).await {
            Ok(Ok(())) => {}
            Ok(Err(Aborted)) => return Ok(None),
            Err(Error::DeadlineExceeded(_)) => return Err(self.loss()),
            Err(error) => return Err(error),
        }
        if let Some(known) = recent.find(number, &query) {
            return Ok(Some(known));
        }
        let requested = Requested {
            entered: self.lanes.entered.load(Ordering::Relaxed),
            with_buckets: matches!(
                query,
                Query::Holding {
                    with_buckets: true,
                    ..
                }
            ),
        };
        // The caller has a deadline of its own.
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED).with_deadline(None);
        let found = region_in(self.call_once(&mut call, Command::from(query)).await?)?;
        Ok(found.inspect(|found| recent.add(requested, found)))
    }
}

fn region_in(response: Response) -> Result<Option<PdRegion>> {
    match response {
        Response::GetRegion(found)
        | Response::GetPrevRegion(found)
        | Response::GetRegionById(found) => Ok(PdRegion::new(
            found.region,
            found.leader,
            found.down_peers,
            found.buckets,
        )),
        other => Err(Error::protocol(format!(
            "PD answered a region look-up with {}",
            other.label()
        ))),
    }
}

impl From<Query> for Command {
    fn from(query: Query) -> Self {
        let request = |region_key, need_buckets| pdpb::GetRegionRequest {
            region_key,
            need_buckets,
            ..Default::default()
        };
        match query {
            Query::Holding { key, with_buckets } => Command::GetRegion(request(key, with_buckets)),
            Query::Before(key) => Command::GetPrevRegion(request(key, false)),
            Query::Id(region_id) => Command::GetRegionById(pdpb::GetRegionByIdRequest {
                region_id,
                ..Default::default()
            }),
        }
    }
}
