//! Leaders that step down in the middle of a request.
//!
//! A write that was proposed and not acknowledged when its leader steps down may be kept or lost,
//! depending on which store is elected next. The client gets a stale command or a missing region,
//! which says nothing about the write. If the store crashes, the client gets no response at all. A
//! read that meets a new term is stale as well.

use tikv_core::driver::TransportError;
use tikv_core::wire::Response;

use crate::address_book::Node;
use crate::cluster::lock_wait::CommandReply;
use crate::cluster::region::errors::{region_not_found, stale_command};
use crate::cluster::region::{RegionId, StoreId};
use crate::cluster::store::{CrashKind, CrashPoint};
use crate::request;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::SimState;
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::{self, RequestRef};

/// The parameters of a leader's step-down during a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepDown {
    store: StoreId,
    region: RegionId,
    /// Its proposals are applied by the next leader.
    survives: bool,
    /// The cluster ends the write itself.
    by_cluster: bool,
}

impl SimState {
    /// Draws whether the leader steps down during this request.
    pub(crate) fn step_down(&mut self, node: Node, asked: RequestRef<'_>) -> Option<StepDown> {
        let (Node::Store(store), Some(context)) = (node, asked.context) else {
            return None;
        };
        let drawn = self
            .fault_events
            .draw(self.now, Fault::LeaderStepDown, |rng| {
                (rng.bool(), rng.below(4) == 0)
            });
        let (survives, crashes) = drawn?;
        let region = context.region_id;
        let leads = self
            .cluster
            .region(region)
            .is_some_and(|region| region.leader == Some(store));
        if !leads {
            return None;
        }
        let raw = describe::is_raw(asked.command);
        let writes = request::is_write(asked.command);
        // The effect of a raw write is known from its response, so it is completed first.
        let by_cluster = writes && !(raw && survives);
        if by_cluster {
            let end = match crashes && self.keeps_quorum_without(store) {
                true => CrashKind::StoreCrash,
                false => CrashKind::LeaderStepDown,
            };
            let point = CrashPoint::Proposed { survives };
            self.cluster.crash_next_write_at(store, end, point);
        }
        Some(StepDown {
            store,
            region,
            survives,
            by_cluster,
        })
    }

    /// Replaces the response of a leader that has stepped down.
    pub(crate) fn finish_step_down(
        &mut self,
        stepping: StepDown,
        asked: RequestRef<'_>,
        result: Result<CommandReply<Response>, TransportError>,
    ) -> Result<CommandReply<Response>, TransportError> {
        let StepDown {
            store,
            region,
            survives,
            by_cluster,
        } = stepping;
        if !self.cluster.is_up(store) {
            let what = if survives { "kept" } else { "lost" };
            self.recorder.log(self.now, || {
                format!("s{store} crashes during a write, which is {what}")
            });
            self.recorder.hit(CoveragePoint::StoreCrashedInWrite);
            self.stop_store(store);
            return result;
        }
        if !by_cluster && let Ok(CommandReply::Ready(response)) = &result {
            let had_effect = request::region_error(response).is_none();
            if !had_effect {
                return result;
            }
            self.cluster.clear_leader(region);
        }
        let lost = self
            .cluster
            .region(region)
            .is_some_and(|region| region.leader.is_none());
        if !lost {
            return result;
        }
        self.recorder.log(self.now, || {
            let what = if survives { "kept" } else { "lost" };
            format!("s{store} steps down from r{region}; its proposal is {what}")
        });
        self.recorder.hit(CoveragePoint::LeaderSteppedDown);
        self.elect_later(region);
        let refuses = matches!(&result, Ok(CommandReply::Ready(response))
            if !by_cluster || request::region_error(response).is_some());
        if !refuses {
            return result;
        }
        // A leader whose peer is removed returns `region_not_found` for its proposals.
        let refusal = match self.rng.bool() {
            true => region_not_found(region),
            false => stale_command(),
        };
        match request::region_error_reply(asked.command, refusal) {
            Some(refusal) => Ok(CommandReply::Ready(refusal)),
            None => result,
        }
    }
}
