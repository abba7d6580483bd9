//! Look-ups of regions on a PD without `QueryRegion`, or through a member that forwards them: one request each, a
//! limited number at a time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::{AbortHandle, AbortRegistration, Abortable, Aborted};
use tikv_proto::pdpb;

use super::lookup_batch::Query;
use super::{PdClient, PdRegion};
use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::base::wait_reason::Why;
use crate::call::Call;
use crate::driver::io::Io;
use crate::task::key_queue::{KeyQueues, Turn};
use crate::task::shared_load::AbortOnDrop;
use crate::task::singleflight::{detached, until};
use crate::wire::command::{Command, Response};

/// How many requests are in flight at most.
const LANES: u64 = 32;
/// How many regions are kept for the look-ups that wait.
const RECENT_MAX: usize = 10_000;

/// Queues that the look-ups enter in rotation. The first look-up of each is in flight.
#[derive(Default)]
pub(super) struct Lanes {
    key_queues: Arc<KeyQueues>,
    /// How many look-ups have entered.
    entered: AtomicU64,
    /// Freed when the last look-up ends.
    recent: Mutex<Weak<Recent>>,
}

impl Lanes {
    /// Returns the number of the look-up, too.
    fn enter(&self) -> (u64, Turn, Arc<Recent>) {
        let number = self.entered.fetch_add(1, Ordering::Relaxed);
        let turn = self.key_queues.enter(vec![(number % LANES) as u8].into());
        let mut shared = self.recent.lock();
        let recent = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&recent);
        (number, turn, recent)
    }
}

/// The regions that PD has returned while look-ups wait, by start key.
#[derive(Default)]
struct Recent(Mutex<BTreeMap<Bytes, (Requested, PdRegion)>>);

#[derive(Clone, Copy)]
struct Requested {
    /// How many look-ups had entered by then. For those, the response is as current as one of their own.
    entered: u64,
    with_buckets: bool,
}

impl Recent {
    fn add(&self, requested: Requested, found: &PdRegion) {
        let mut regions = self.0.lock();
        if regions.len() >= RECENT_MAX {
            regions.clear();
        }
        regions.insert(found.region.start_key.clone(), (requested, found.clone()));
    }

    fn find(&self, number: u64, query: &Query) -> Option<PdRegion> {
        let Query::Holding { key, with_buckets } = query else {
            return None;
        };
        let regions = self.0.lock();
        let (_, (requested, found)) = regions.range(..=key.clone()).next_back()?;
        let fits = number < requested.entered && (requested.with_buckets || !with_buckets);
        let end = &found.region.end_key;
        (fits && (end.is_empty() || key < end)).then(|| found.clone())
    }
}

impl PdClient {
    /// Sends one look-up to the leader, once. Followers reject these requests.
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
        // A look-up leaves the queue with its caller. Once sent, it runs to its end, which shows how PD is.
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
        let mut call = Call::new(io, &self.call_options, 0).with_deadline(None);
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
