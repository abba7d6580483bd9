//! Finds the new leaders of a store that gives no useful response.
//!
//! A missing response proves nothing: the request may be expensive, or all stores may be
//! overloaded. So a missing response only starts a check in the background. The cached leader
//! changes when another replica has served a test read as the leader.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the checks at the replicas, and their rounds |
//! | `schedule` | the limit of their rate |
//! | `at_pd` | the check of many regions in one request to PD |

mod at_pd;
mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use self::schedule::{CheckSchedule, CheckStage};
use super::Cluster;
use super::region_loader::PAGE;
use super::test_reads::FoundLeader;
use crate::backoff::Service;
use crate::base::{Instant, Key, Mutex, Why, claim_interval};
use crate::driver::Io;
use crate::health::{AccessKind, AvoidReason, Signal};
use crate::routing::{CachedRegion, Liveness, StoreEntry};
use crate::task::{CompletionGuard, Flight, Flights, sleep, until};

pub(crate) use schedule::ROUND_INTERVAL;

/// The checks of all stores that have ever needed one, by the id of the store.
#[derive(Default)]
pub(super) struct RouteChecks(Mutex<BTreeMap<u64, Arc<StoreChecks>>>);

/// The checks of the regions at which one store gives no useful response.
struct StoreChecks {
    store: Arc<StoreEntry>,
    state: Mutex<ChecksState>,
    /// The request to PD that the rounds have in flight.
    at_pd: Arc<Flights<(), ()>>,
    /// The last time at which the store's address or liveness was checked, in nanoseconds.
    link_checked_at: AtomicU64,
}

#[derive(Default)]
struct ChecksState {
    schedule: CheckSchedule<RegionCheck>,
    /// The number of checks that wait for replicas.
    queries: usize,
    /// The duration of the last query to replicas; `None` if it has found no leader.
    query_time: Option<Duration>,
    /// The number of rounds without a request to PD. A new leader sets the count to the maximum, so
    /// that the next round queries PD.
    rounds_without_pd: u32,
    /// The position in the region cache from which further regions of the store are added to a
    /// request to PD.
    cursor: Key,
}

struct RegionCheck {
    region: Arc<CachedRegion>,
    /// Wakes the requests that wait for the check, so it is dropped outside of the lock.
    completion: CompletionGuard<()>,
}

/// A check that was requested. The check continues if this handle is dropped.
pub(crate) struct RequestedCheck {
    completion: Arc<Flight<()>>,
    /// The time that the last check has taken, if the requested check does not wait for a later
    /// round.
    pub(crate) expected_time: Option<Duration>,
}

impl RequestedCheck {
    /// Waits until the check has ended. Its result is in the region cache.
    pub(crate) async fn ended(&self) {
        let _ = self.completion.wait().await;
    }
}

/// The number of rounds after which PD is queried for the regions that no request waits for.
const ROUNDS_WITHOUT_PD_MAX: u32 = 2;

impl Cluster {
    /// Checks whether another store than `suspect` leads a region. Concurrent callers share the
    /// check. `None` if another leader is known already, or too many regions wait.
    pub(crate) fn check_leader(
        self: &Arc<Self>,
        io: &Io<'_>,
        region: &Arc<CachedRegion>,
        suspect: &Arc<StoreEntry>,
    ) -> Option<RequestedCheck> {
        let region = self.regions.current(region);
        if has_other_leader(&region, suspect) {
            return None;
        }
        let checks = self.route_checks.of(suspect);
        let now = io.now();
        let mut state = checks.state.lock();
        let check = state.schedule.request(region.id(), || RegionCheck {
            region,
            completion: CompletionGuard::default(),
        })?;
        let is_deferred = check.stage == CheckStage::Deferred;
        let completion = check.data.completion.flight();
        let is_first_round = state.schedule.begin_first_round(now);
        drop(state);

        if is_first_round {
            let cluster = self.clone();
            let checks = checks.clone();
            io.spawn("check_routes", move |io| async move {
                checks.run_rounds(&cluster, &io).await
            });
        }
        checks.start_queries(self, io);

        let state = checks.state.lock();
        let expected_time = if !is_deferred && state.queries > 0 {
            state.query_time
        } else {
            None
        };
        Some(RequestedCheck {
            completion,
            expected_time,
        })
    }

    /// Claims a request about the address or the liveness of a store that does not respond. Only
    /// one caller in a round gets it.
    pub(crate) fn claim_link_check(&self, store: &Arc<StoreEntry>, now: Instant) -> bool {
        claim_interval(
            &self.route_checks.of(store).link_checked_at,
            now,
            ROUND_INTERVAL,
        )
    }
}

/// Whether requests for the leader go to another store than `suspect`.
fn has_other_leader(region: &CachedRegion, suspect: &StoreEntry) -> bool {
    let leader = region.leader_store();
    region.has_leader() && leader.id() != suspect.id() && leader.liveness() == Liveness::Reachable
}

impl RouteChecks {
    fn of(&self, store: &Arc<StoreEntry>) -> Arc<StoreChecks> {
        let new = || {
            Arc::new(StoreChecks {
                store: store.clone(),
                state: Mutex::default(),
                at_pd: Arc::default(),
                link_checked_at: AtomicU64::new(0),
            })
        };
        self.0.lock().entry(store.id()).or_insert_with(new).clone()
    }
}

impl StoreChecks {
    /// Runs rounds until no check is left. Each round queries the replicas in its first half, and
    /// PD in its second half.
    async fn run_rounds(self: &Arc<Self>, cluster: &Arc<Cluster>, io: &Io<'_>) {
        while sleep(io, ROUND_INTERVAL / 2, Why::StoreProbe).await.is_ok() {
            let round_end = io.now() + ROUND_INTERVAL / 2;
            self.finish_at_pd(cluster, io, round_end).await;
            io.sleep_until(round_end, Why::StoreProbe).await;
            let now = io.now();
            let has_checks = self.state.lock().schedule.begin_round(now);
            if !has_checks {
                return;
            }
            self.start_queries(cluster, io);
        }
    }

    /// Queries PD for the checks that have no result, and ends them by `deadline`. The request also
    /// has other regions of the store, since the rate limit may prevent their checks at the
    /// replicas.
    async fn finish_at_pd(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        deadline: Instant,
    ) {
        let waiting: Vec<Arc<CachedRegion>> = {
            let mut state = self.state.lock();
            let started = state.schedule.start_at_pd(PAGE).into_iter();
            let waiting = Vec::from_iter(started.map(|check| check.region.clone()));
            state.rounds_without_pd += 1;
            if waiting.is_empty() && state.rounds_without_pd < ROUNDS_WITHOUT_PD_MAX {
                return;
            }
            state.rounds_without_pd = 0;
            waiting
        };

        let checks = self.clone();
        let cluster = cluster.clone();
        let mut regions = waiting.clone();
        let query = self
            .at_pd
            .join(io, "check_routes", (), move |io| async move {
                io.never_report_slow();
                let limit = PAGE - regions.len();
                regions.extend(checks.next_unchecked_regions(&cluster, limit, io.now()));
                checks.query_pd(&cluster, &io, regions).await;
            });
        // If PD hangs, the next round still queries the replicas.
        let _ = until(io, Some(deadline), Why::Response, query).await;
        for region in waiting {
            self.end_check(region.id());
        }
    }

    /// Moves the cursor past the next `limit` cached regions of the store, and returns those that
    /// this round has not checked.
    fn next_unchecked_regions(
        &self,
        cluster: &Cluster,
        limit: usize,
        now: Instant,
    ) -> Vec<Arc<CachedRegion>> {
        let mut state = self.state.lock();
        let cache = &cluster.regions.cache;
        let mut regions = cache.led_by(self.store.id(), &mut state.cursor, limit, now);
        regions.retain(|region| !state.schedule.has_started(region.id()));
        regions
    }

    /// Starts the queued checks that the schedule allows.
    fn start_queries(self: &Arc<Self>, cluster: &Arc<Cluster>, io: &Io<'_>) {
        loop {
            let mut state = self.state.lock();
            let Some(check) = state.schedule.start_next() else {
                return;
            };
            let region = check.region.clone();
            state.queries += 1;
            drop(state);
            let cluster = cluster.clone();
            let checks = self.clone();
            io.spawn("find_leader", move |io| async move {
                checks.query_replicas(&cluster, &io, region).await;
            });
        }
    }

    /// Queries the replicas of a region for its leader. If they give no response, the check stays
    /// open for the request to PD in the second half of the round.
    async fn query_replicas(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        region: Arc<CachedRegion>,
    ) {
        let mut stores = region.peers().iter().map(|peer| peer.store.id());
        let suspect = stores.position(|id| id == self.store.id());
        let suspect = suspect.unwrap_or(region.leader_index());
        let found = cluster.stores.find_leader(io, &region, suspect).await;
        let id = region.id();
        match found {
            FoundLeader::Confirmed(leader) => self.switch_leader(cluster, io, &region, leader),
            // The region may have new peers.
            FoundLeader::Unknown => self.query_pd(cluster, io, vec![region]).await,
            FoundLeader::Named(_) | FoundLeader::NoResponse => {}
        }

        let has_result = found != FoundLeader::NoResponse;
        let time = has_result.then(|| io.now().since(io.began()));
        {
            let mut state = self.state.lock();
            state.queries -= 1;
            state.query_time = time;
        }
        if has_result {
            self.end_check(id);
        }
    }

    /// Records that the peer with the index `leader` has served a test read as the leader.
    fn switch_leader(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        region: &CachedRegion,
        leader: usize,
    ) {
        // A request may have learned of a newer leader while the test read was in flight.
        if !has_other_leader(region, &self.store) {
            region.switch_leader(leader);
        }
        let recoveries = cluster.call_options.recoveries();
        recoveries.on_served(Service::Leader(region.id()), io.now());
        self.on_moved(cluster, io, region.id());
    }

    /// Ends the check of a region whose leader has left the store, and starts further checks.
    fn on_moved(self: &Arc<Self>, cluster: &Arc<Cluster>, io: &Io<'_>, region: u64) {
        {
            let mut state = self.state.lock();
            state.schedule.on_moved();
            state.rounds_without_pd = ROUNDS_WITHOUT_PD_MAX;
        }
        let health = self.store.health();
        if health.is_suspected(AccessKind::Read) || health.is_suspected(AccessKind::Write) {
            let signal = Signal::Marked(AvoidReason::LeaderLeft);
            cluster.stores.observe(io, &self.store, signal);
        }
        self.end_check(region);
        self.start_queries(cluster, io);
    }

    fn end_check(&self, region: u64) {
        // Dropping the check wakes its waiters, so the lock is released first.
        let ended = self.state.lock().schedule.end(region);
        drop(ended);
    }
}
