//! Late requests and leader changes before the faults of a run begin.
//!
//! Some mistakes need two such events within a few requests, while all else works. Among all faults
//! that is too rare. Each disturbance happens only if the run has the fault of the same kind.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::Key;

use super::lock;
use super::mix::{key, time};
use crate::cluster::ClusterState;
use crate::sim::{Fault, Sim, SimRng};
use crate::{Failure, by_key};

/// The longest delay of a request.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(400);
/// The requests that may be late. A read is not: its leader could change after the simulator has
/// noted it.
const WRITES: [&str; 6] = [
    "PessimisticLock",
    "PessimisticRollback",
    "Prewrite",
    "Flush",
    "Commit",
    "BatchRollback",
];

/// The disturbances of a run.
pub(super) struct Disturbances {
    /// The share of writes that are late, in percent.
    late: u64,
    moves_leaders: bool,
    restarts_leaders: bool,
    state: Mutex<State>,
}

struct State {
    rng: SimRng,
    is_stopped: bool,
    /// The sum of all delays so far.
    delayed: Duration,
}

impl Disturbances {
    /// Draws the disturbances of the regions of the first `hot` keys, and starts them.
    pub(super) fn start(sim: &Sim, hot: u64) -> Arc<Self> {
        let (mut rng, config) = (sim.rng("disturbances"), sim.config());
        let has = |fault| config.faults.intensity(fault).is_some();
        let (late, changes_leaders) = (rng.log_uniform(5..=40), rng.below(5) < 3);
        let disturbances = Arc::new(Disturbances {
            late: if has(Fault::Delay) { late } else { 0 },
            moves_leaders: changes_leaders && has(Fault::TransferLeader),
            restarts_leaders: changes_leaders && has(Fault::StoreRestart),
            state: Mutex::new(State {
                rng,
                is_stopped: false,
                delayed: Duration::ZERO,
            }),
        });
        let (shared, typical) = (disturbances.clone(), config.latency.typical);
        sim.cluster().on_request(move |request| {
            let delay = WRITES
                .contains(&request.command)
                .then(|| shared.delay(typical));
            delay.flatten().map(Failure::Delay)
        });
        if !disturbances.is_calm() {
            sim.spawn(disturbances.clone().change_leaders(sim.clone(), hot));
        }
        disturbances
    }

    pub(super) fn stop(&self) {
        lock(&self.state).is_stopped = true;
    }

    /// Whether the faults of the run have not begun yet.
    pub(super) fn is_before_faults(&self) -> bool {
        !lock(&self.state).is_stopped
    }

    /// Whether nothing has gone wrong so far, except that requests were late.
    pub(super) fn is_calm(&self) -> bool {
        self.is_before_faults() && !self.moves_leaders && !self.restarts_leaders
    }

    /// The sum of all delays so far.
    pub(super) fn delayed(&self) -> Duration {
        lock(&self.state).delayed
    }

    /// The longest time that delays have cost a call, given the [sum](Self::delayed) at its
    /// beginning.
    pub(super) fn delayed_since(&self, before: Duration) -> Duration {
        // A request that the call waits for may have been late already.
        self.delayed() - before + before.min(DELAY_MAX)
    }

    fn delay(&self, typical: Duration) -> Option<Duration> {
        let mut state = lock(&self.state);
        if state.is_stopped || state.rng.below(100) >= self.late {
            return None;
        }
        let least = (typical * 2).max(Duration::from_millis(1));
        let delay = time(&mut state.rng, least, (least * 30).min(DELAY_MAX));
        state.delayed += delay;
        Some(delay)
    }

    async fn change_leaders(self: Arc<Self>, sim: Sim, hot: u64) {
        let rng = &mut sim.rng("leader changes");
        // As long as some transactions take. Transactions change the leaders of their own keys,
        // too.
        let typical = sim.config().latency.typical;
        let mean = time(rng, typical * 40, typical * 320).max(Duration::from_millis(10));
        loop {
            sim.sleep(rng.duration_with_mean(mean)).await;
            if !self.is_before_faults() {
                return;
            }
            let key = key(rng.below(hot));
            match rng.bool() {
                true => self.move_leader(&sim, &key),
                false => self.restart_leader(&sim, &key),
            }
        }
    }

    /// Moves the leader of a key, if the run has such disturbances now. Clients do not know the new
    /// one.
    pub(super) fn move_leader(&self, sim: &Sim, key: &Key) {
        if self.moves_leaders && self.is_before_faults() {
            sim.log(|| format!("the leader of {key:?} moves"));
            sim.with_cluster(|cluster, now_ms| {
                by_key::move_leader(cluster, now_ms, key);
                sync_max_ts(cluster, now_ms);
            });
        }
    }

    /// Restarts the leader of a key, if the run has such disturbances now. It loses its pessimistic
    /// locks.
    pub(super) fn restart_leader(&self, sim: &Sim, key: &Key) {
        if self.restarts_leaders && self.is_before_faults() {
            sim.log(|| format!("the leader of {key:?} restarts"));
            sim.with_cluster(|cluster, now_ms| {
                by_key::restart_leader(cluster, now_ms, key);
                sync_max_ts(cluster, now_ms);
            });
        }
    }
}

/// Lets new leaders serve async commits. The scheduler does that only after its own leader changes.
fn sync_max_ts(cluster: &mut ClusterState, now_ms: u64) {
    let regions = cluster.regions().iter();
    let behind = regions.filter(|region| !region.max_ts_synced);
    let behind: Vec<_> = behind.map(|region| region.meta.id).collect();
    for region in behind {
        cluster.sync_max_ts(now_ms, region);
    }
}
