//! Look-ups of regions on a PD without `QueryRegion`: one request each, a limited number at a time.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};

use tikv_proto::pdpb;

use super::queries::Query;
use super::{Pd, PdRegion};
use crate::call::Call;
use crate::command::{Command, Response};
use crate::error::{Error, Result};
use crate::flight::{detached, until};
use crate::io::Io;
use crate::turns::{Turn, Turns};
use crate::why::Why;

/// How many requests are in flight at most.
const LANES: u8 = 32;

/// Queues that the look-ups enter in rotation. The first look-up of each is in flight.
#[derive(Default)]
pub(super) struct Lanes {
    turns: Arc<Turns>,
    next: AtomicU8,
}

impl Lanes {
    fn enter(&self) -> Turn {
        let lane = self.next.fetch_add(1, Ordering::Relaxed) % LANES;
        self.turns.enter(vec![lane].into())
    }
}

impl Pd {
    /// Sends one look-up to the leader, once. Followers reject these requests.
    pub(super) async fn look_up_unbatched(
        self: &Arc<Self>,
        call: &Call<'_>,
        command: Command,
    ) -> Result<Option<PdRegion>> {
        // In a task, so that a caller who stops polling holds no lane.
        let caller = Arc::new(());
        let (pd, waiting) = (self.clone(), Arc::downgrade(&caller));
        let sent = detached(call.io(), "get_region", async move |io| {
            pd.send_in_lane(&io, command, waiting).await
        });
        let sent = call.wait(Why::Response, sent).await;
        match sent.map_err(|error| error.or_last(|| self.loss()))??? {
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

    async fn send_in_lane(
        self: &Arc<Self>,
        io: &Io<'_>,
        command: Command,
        caller: Weak<()>,
    ) -> Result<Response> {
        let turn = self.lanes.enter();
        // If PD hangs, a long queue must not multiply the time to an error.
        let queue_deadline = io.now() + self.profile.config.pd.timeout;
        match until(io, Some(queue_deadline), Why::Response, turn.wait()).await {
            Err(Error::DeadlineExceeded(_)) => return Err(self.loss()),
            queued => queued?,
        }
        if caller.strong_count() == 0 {
            // Nobody reads this result.
            return Err(Error::Closed);
        }
        // The caller has a deadline of its own.
        let mut call = Call::new(io, &self.profile, 0).with_deadline(None);
        self.call_once(&mut call, command).await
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
