//! Limits the load that region lookups put on PD: those by key share requests, those by id wait in
//! queues, and the circuit breaker refuses both while PD is overloaded.
//!
//! Nothing here sends or waits; `region_lookup` and `single_lookups` do.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use super::breaker::{Breaker, is_overload};
use super::lookup_batch::{JoinedBatch, Queries, Query};
use crate::base::{CircuitBreaker, Error, Instant, Mutex, Result};
use crate::task::{KeyQueues, QueuePermit};
use crate::wire::Command;

/// The most lookups by id in flight.
const LANES: u8 = 32;

/// The region lookups of one client that are waiting or in flight.
#[derive(Default)]
pub(super) struct RegionLookups {
    to_leader: Queries,
    to_followers: Queries,
    /// One queue for each lane. The first lookup of each is in flight.
    lanes: Arc<KeyQueues>,
    next_lane: AtomicU8,
    breaker: Mutex<Breaker>,
}

/// The member of PD that gets a request.
#[derive(Clone, Copy)]
pub(super) enum Member {
    Leader,
    Follower,
}

/// A request that the circuit breaker has let through, and whose result it counts.
#[derive(Debug)]
pub(super) struct AdmittedLookup {
    /// The generation of the breaker's state at the admission.
    generation: u64,
}

impl RegionLookups {
    /// Adds a lookup by key to the batch that is not sent yet, or to a new one.
    pub(super) fn add(&self, to: Member, query: Query) -> JoinedBatch {
        match to {
            Member::Leader => self.to_leader.add(query),
            Member::Follower => self.to_followers.add(query),
        }
    }

    /// Queues a lookup by id. The lanes are used in rotation.
    pub(super) fn enter_lane(&self) -> QueuePermit {
        let lane = self.next_lane.fetch_add(1, Ordering::Relaxed) % LANES;
        self.lanes.enter(vec![lane].into())
    }

    /// Passes a request to the circuit breaker. Returns `None` if it is not a region lookup.
    ///
    /// # Errors
    ///
    /// The breaker is open.
    pub(super) fn admit(
        &self,
        command: &Command,
        config: &CircuitBreaker,
        now: Instant,
    ) -> Result<Option<AdmittedLookup>> {
        if !is_lookup(command) {
            return Ok(None);
        }
        let Some(generation) = self.breaker.lock().admit(config, now) else {
            let why = "not sent: the circuit breaker is open (Config::pd.circuit_breaker)";
            return Err(Error::pd(command.label(), why));
        };
        Ok(Some(AdmittedLookup { generation }))
    }

    /// Records the end of a request, with its error if it has failed.
    pub(super) fn on_ended(&self, lookup: AdmittedLookup, error: Option<&Error>) {
        let is_overloaded = error.is_some_and(is_overload);
        self.breaker
            .lock()
            .on_result(lookup.generation, is_overloaded);
    }
}

fn is_lookup(command: &Command) -> bool {
    matches!(
        command,
        Command::BatchScanRegions(_)
            | Command::GetRegion(_)
            | Command::GetPrevRegion(_)
            | Command::GetRegionById(_)
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use crate::base::TransportError;

    #[test]
    fn lookups_at_the_leader_and_at_followers_share_no_request() {
        let lookups = RegionLookups::default();
        let members = [Member::Leader, Member::Follower, Member::Leader];
        let added = members.map(|to| lookups.add(to, Query::holding("a")));
        assert_eq!(added.map(|joined| joined.is_new), [true, true, false]);
    }

    #[test]
    fn a_lookup_by_id_waits_while_all_lanes_are_in_use() {
        let lookups = RegionLookups::default();
        let may_send = |permit: &QueuePermit| permit.wait().now_or_never().is_some();
        let mut in_flight = Vec::from_iter((0..LANES).map(|_| lookups.enter_lane()));
        assert!(in_flight.iter().all(may_send));

        let next = lookups.enter_lane();
        assert!(!may_send(&next));
        drop(in_flight.remove(0));
        assert!(may_send(&next));
    }

    #[test]
    fn an_open_breaker_refuses_only_region_lookups() {
        let config = CircuitBreaker {
            error_percent: 100,
            window: Duration::from_secs(1),
            min_requests_per_second: 1,
            ..CircuitBreaker::default()
        };
        let lookup = Command::GetRegionById(Default::default());
        let other = Command::GetAllStores(Default::default());
        let timeout = TransportError::Deadline {
            address: "pd".into(),
            sent: true,
        };
        for (error, is_open) in [
            (None, false),
            (Some(Error::pd("GetRegionByID", "not leader")), false),
            (Some(timeout.at(None)), true),
        ] {
            let lookups = RegionLookups::default();
            let admitted = lookups.admit(&lookup, &config, Instant::ZERO);
            lookups.on_ended(admitted.unwrap().unwrap(), error.as_ref());

            let admit = |command| lookups.admit(command, &config, Instant::ZERO + config.window);
            assert_eq!(admit(&lookup).is_err(), is_open, "{error:?}");
            assert!(matches!(admit(&other), Ok(None)));
        }
    }
}
