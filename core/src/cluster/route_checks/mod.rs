//! Finds the new leaders of a store that gives no useful response.
//!
//! A missing response proves nothing: the request may be expensive, or all stores may be
//! overloaded. So a missing response only starts a check in the background. The cached leader
//! changes when another replica has served a test read as the leader.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the checks at the replicas, and their rounds |
//! | `schedule` | the limits of their rate |
//! | `at_pd` | the check of the regions of all stores in one request to PD |

mod at_pd;
mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use self::schedule::{CheckSchedule, CheckStage};
use super::Cluster;
use super::check_rate::{CHECK_INTERVAL, SearchBackoff};
use super::test_reads::FoundLeader;
use crate::backoff::Service;
use crate::base::{Key, Mutex, Why};
use crate::driver::Io;
use crate::health::{AvoidReason, Signal};
use crate::routing::{CachedRegion, Liveness, StoreEntry};
use crate::task::{CompletionGuard, Flight, Flights, sleep};

/// The checks of a client.
#[derive(Default)]
pub(super) struct RouteChecks {
    /// By the id of each store that has ever needed a check.
    stores: Mutex<BTreeMap<u64, Arc<StoreChecks>>>,
    pd_backoff: Mutex<SearchBackoff>,
    /// The number of requests to PD so far.
    pd_requests: AtomicUsize,
    at_pd: Arc<Flights<(), ()>>,
}

/// The checks of the regions at which one store gives no useful response.
struct StoreChecks {
    store: Arc<StoreEntry>,
    state: Mutex<ChecksState>,
}

#[derive(Default)]
struct ChecksState {
    schedule: CheckSchedule<RegionCheck>,
    /// The number of checks that wait for replicas.
    queries: usize,
    /// The duration of the last query to replicas; `None` if it has found no leader.
    query_time: Option<Duration>,
    /// The position in the region cache from which further regions of the store are added to a
    /// request to PD.
    cursor: Key,
}

struct RegionCheck {
    region: Arc<CachedRegion>,
    /// Whether a request for the region has missed its response at the store.
    is_missed: bool,
    /// Completed if another store leads. Its end wakes the requests that wait for the check, so it
    /// is dropped outside of the lock.
    completion: CompletionGuard<()>,
}

/// The route of a request that needs the leader.
pub(crate) struct StalledRoute<'a> {
    /// The region that the cache has for the request now.
    pub(crate) region: Arc<CachedRegion>,
    /// The store that is expected to lead.
    pub(crate) suspect: &'a Arc<StoreEntry>,
    /// The store of the cached leader when the route was chosen. It differs from `suspect` if it
    /// has failed the request, which then has tried a follower.
    pub(crate) known_leader: u64,
    /// Whether the request has missed its response. If not, only other requests have.
    pub(crate) is_missed: bool,
}

/// A check that was requested. The check continues if this handle is dropped.
pub(crate) struct RequestedCheck {
    completion: Arc<Flight<()>>,
    /// The time that the last check has taken, if the requested check does not wait for a later
    /// round.
    pub(crate) expected_time: Option<Duration>,
}

impl RequestedCheck {
    /// Waits until the check has ended. Returns whether another store leads; the region cache says
    /// which.
    pub(crate) async fn wait_for_new_leader(&self) -> bool {
        self.completion.wait().await.is_ok()
    }
}

impl Cluster {
    /// Checks whether another store than the suspect leads a region. Concurrent callers share the
    /// check. `None` if a new leader is known already, or too many regions wait.
    pub(crate) fn check_leader(
        self: &Arc<Self>,
        io: &Io<'_>,
        route: StalledRoute<'_>,
    ) -> Option<RequestedCheck> {
        let region = route.region;
        if has_other_leader(&region, route.suspect)
            && region.leader_store().id() != route.known_leader
        {
            return None;
        }
        let checks = self.route_checks.of(route.suspect);
        let now = io.now();
        let mut state = checks.state.lock();
        let check = state.schedule.request(region.id(), now, || RegionCheck {
            region,
            is_missed: false,
            completion: CompletionGuard::default(),
        })?;
        check.data.is_missed |= route.is_missed;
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
        let is_soon = !is_deferred && state.queries > 0;
        Some(RequestedCheck {
            completion,
            expected_time: state.query_time.filter(|_| is_soon),
        })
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
            })
        };
        let mut stores = self.stores.lock();
        stores.entry(store.id()).or_insert_with(new).clone()
    }
}

impl StoreChecks {
    /// Runs rounds until no check is left. Each round queries the replicas in its first half, and
    /// PD in its second half.
    async fn run_rounds(self: &Arc<Self>, cluster: &Arc<Cluster>, io: &Io<'_>) {
        while sleep(io, CHECK_INTERVAL / 2, Why::StoreProbe).await.is_ok() {
            if self.state.lock().schedule.needs_pd() {
                cluster.check_routes_at_pd(io);
            }
            let round_end = io.now() + CHECK_INTERVAL / 2;
            io.sleep_until(round_end, Why::StoreProbe).await;
            let now = io.now();
            let mut state = self.state.lock();
            let has_checks = state.schedule.begin_round(now);
            let expired = state.schedule.take_expired(now);
            drop(state);
            drop(expired);
            if !has_checks {
                return;
            }
            self.start_queries(cluster, io);
        }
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

    /// Queries the replicas of a region for its leader. If they know none, the check stays open for
    /// a request to PD.
    async fn query_replicas(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        region: Arc<CachedRegion>,
    ) {
        let cached = region.leader_index();
        let mut stores = region.peers().iter().map(|peer| peer.store.id());
        let suspect = stores.position(|id| id == self.store.id());
        let suspect = suspect.unwrap_or(cached);
        let found = cluster.stores.find_leader(io, &region, suspect).await;
        let time = (found != FoundLeader::NoResponse).then(|| io.now().since(io.began()));
        {
            let mut state = self.state.lock();
            state.queries -= 1;
            state.query_time = time;
        }
        match found {
            FoundLeader::Confirmed(leader) => {
                self.switch_leader(cluster, io, &region, cached, leader);
            }
            FoundLeader::Named(_) => drop(self.end_check(region.id())),
            // The region may have new peers.
            FoundLeader::Unknown => cluster.check_routes_at_pd(io),
            FoundLeader::NoResponse => {}
        }
    }

    /// Records that the peer with the index `leader` has served a test read as the leader. The
    /// cached leader had the index `cached` before that read.
    fn switch_leader(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        io: &Io<'_>,
        region: &CachedRegion,
        cached: usize,
        leader: usize,
    ) {
        // A request may have learned of a newer leader while the test read was in flight.
        if region.leader_index() == cached || !has_other_leader(region, &self.store) {
            region.switch_leader(leader);
        }
        let recoveries = cluster.call_options.recoveries();
        recoveries.on_served(Service::Leader(region.id()), io.now());
        self.on_moved(cluster, io, region.id());
    }

    /// Ends the check of a region whose leader has left the store, and starts further checks.
    fn on_moved(self: &Arc<Self>, cluster: &Arc<Cluster>, io: &Io<'_>, region: u64) {
        self.state.lock().schedule.on_moved();
        cluster.route_checks.pd_backoff.lock().on_found();
        if let Some(check) = self.end_check(region) {
            // The leaders of other regions may have left long ago, for no fault of the store.
            if check.is_missed {
                let signal = Signal::Marked(AvoidReason::LeaderLeft);
                cluster.stores.observe(io, &self.store, signal);
            }
            check.completion.complete(());
        }
        self.start_queries(cluster, io);
    }

    fn end_check(&self, region: u64) -> Option<RegionCheck> {
        self.state.lock().schedule.end(region)
    }
}
