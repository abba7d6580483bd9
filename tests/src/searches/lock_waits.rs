//! Requests that wait for a lock in the simulated cluster, under random faults.
//!
//! `tests/client/txn/pessimistic/wait_queues.rs` uses the same [`Stage`] for fixed sequences.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::{Driver, Endpoint, Instant, Io, RequestContext, Rpc, TransportError, Why};
use tikv_core::wire::{Command, Response};
use tikv_mock::Cluster;
use tikv_mock::cluster::ClusterState;
use tikv_mock::cluster::lock_wait::WAIT_MS_MAX;
use tikv_mock::sim::{Coverage, CoveragePoint, Faults, Report, Sim, Simulation};
use tikv_proto::kvrpcpb::{
    self, GetLockWaitInfoRequest, Mutation, Op, PessimisticLockResponse, PessimisticLockWakeUpMode,
    PessimisticRollbackRequest,
};

/// How long a request may take in all.
const PATIENCE: Duration = Duration::from_secs(5);

/// How a wish for a lock ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// It has the lock.
    Granted,
    /// Somebody else has it.
    Locked(u64),
    /// Somebody has released it.
    Released(u64),
    /// Waiting would close a cycle.
    Deadlock,
}

/// Returns a request for the lock of a key.
pub fn lock(key: &'static str, start_ts: u64, wait_ms: i64) -> kvrpcpb::PessimisticLockRequest {
    kvrpcpb::PessimisticLockRequest {
        mutations: vec![Mutation {
            op: Op::PessimisticLock.into(),
            key: key.into(),
            ..Default::default()
        }],
        primary_lock: key.into(),
        start_version: start_ts,
        for_update_ts: start_ts,
        lock_ttl: 60_000,
        wait_timeout: wait_ms,
        ..Default::default()
    }
}

/// Returns a request that gets the lock when its holder releases it.
pub fn forced(key: &'static str, start_ts: u64) -> kvrpcpb::PessimisticLockRequest {
    kvrpcpb::PessimisticLockRequest {
        wake_up_mode: PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
        ..lock(key, start_ts, 0)
    }
}

fn release(key: &'static str, start_ts: u64) -> PessimisticRollbackRequest {
    PessimisticRollbackRequest {
        keys: vec![key.into()],
        start_version: start_ts,
        for_update_ts: start_ts,
        ..Default::default()
    }
}

/// The store that leads the first region, and how requests to it begin; `None` while there is none.
fn leader(cluster: &ClusterState) -> Option<(Arc<Endpoint>, RequestContext)> {
    let region = cluster.regions().find(b"")?;
    let peer = *region.leader_peer()?;
    let store = cluster.store(peer.store_id)?;
    let context = kvrpcpb::Context {
        region_id: region.meta.id,
        region_epoch: region.meta.region_epoch,
        peer: Some(peer),
        ..Default::default()
    };
    let address = store.meta.address.as_str();
    Some((Endpoint::store(peer.store_id, address), context.into()))
}

fn told(answer: &PessimisticLockResponse) -> Told {
    assert_eq!(answer.region_error, None);
    let Some(error) = answer.errors.first() else {
        return Told::Granted;
    };
    if let Some(lock) = &error.locked {
        return Told::Locked(lock.lock_version);
    }
    if error.deadlock.is_some() {
        return Told::Deadlock;
    }
    let conflict = error.conflict.as_ref().expect("a conflict");
    Told::Released(conflict.conflict_ts)
}

/// A cluster, and the driver of a client.
pub struct Stage {
    /// The cluster that receives the requests.
    pub cluster: Cluster,
    /// The driver that sends them.
    pub driver: Arc<dyn Driver>,
}

impl Stage {
    async fn ask(&self, command: impl Into<Command>) -> Result<Response, TransportError> {
        let io = Io::new(&self.driver, "ask");
        let (command, deadline): (_, Instant) = (command.into(), io.now() + PATIENCE);
        let Some((store, context)) = self.cluster.with(|cluster, _| leader(cluster)) else {
            return Err(TransportError::Closed { sent: false });
        };
        let mut rpc = Rpc::new(&store, &command, deadline).with_context(&context);
        // Requests of high priority are sent however many are waiting for a response.
        rpc.priority = 16;
        io.send(rpc).await
    }

    /// Sends a lock request, and returns how it ended.
    pub async fn lock(&self, request: kvrpcpb::PessimisticLockRequest) -> Told {
        match self.ask(request).await {
            Ok(Response::PessimisticLock(answer)) => told(&answer),
            other => panic!("no answer to a lock: {other:?}"),
        }
    }

    /// Releases the lock of a transaction.
    pub async fn release(&self, key: &'static str, start_ts: u64) {
        let answer = self.ask(release(key, start_ts)).await;
        assert!(matches!(answer, Ok(Response::PessimisticRollback(_))));
    }

    async fn nap(&self, time: Duration) {
        let io = Io::new(&self.driver, "nap");
        io.sleep_until(io.now() + time, Why::Readiness).await;
    }

    /// Returns when so many wait.
    pub async fn crowd(&self, size: usize) {
        loop {
            let waiting = self.cluster.with(|cluster, _| {
                let request = GetLockWaitInfoRequest::default();
                let told = cluster.get_lock_wait_info(0, 1, request);
                told.entries.len()
            });
            if waiting == size {
                return;
            }
            self.nap(Duration::from_millis(1)).await;
        }
    }
}

/// Returns the cluster of a simulation with a new driver.
pub fn simulated_client(sim: &Sim) -> Stage {
    Stage {
        cluster: sim.cluster().clone(),
        driver: Arc::new(sim.driver()),
    }
}

/// Some of three keys are locked and released, whatever comes of it.
async fn scramble(sim: Sim, client: u64) {
    let mut rng = sim.rng(&format!("client {client}"));
    let stage = simulated_client(&sim);
    for round in 1..=15 {
        let start_ts = round * 10 + client;
        let mut keys = ["a", "b", "c"].map(|key| rng.bool().then_some(key));
        if rng.bool() {
            keys.reverse();
        }
        for key in keys.into_iter().flatten() {
            let wish = match rng.bool() {
                true => forced(key, start_ts),
                false => lock(key, start_ts, 0),
            };
            // A request that goes away waits on at its store.
            drop(sim.maybe_cancel(stage.ask(wish)).await);
        }
        for key in keys.into_iter().flatten() {
            drop(stage.ask(release(key, start_ts)).await);
        }
    }
}

fn scrambled(seed: u64) -> Report {
    let simulation = Simulation::seed(seed).faults(Faults::all());
    simulation.run(async |sim| {
        let clients = (1..=4).map(|client| sim.spawn(scramble(sim.clone(), client)));
        let clients: Vec<_> = clients.collect();
        for client in clients {
            client.await;
        }
        sim.faults_ended().await;
        sim.sleep(Duration::from_millis(WAIT_MS_MAX)).await;
        assert_eq!(sim.with_cluster(|cluster, _| cluster.next_timer_ms()), None);
        Ok(())
    })
}

pub(super) fn every_lock_wait_ends_under_random_faults() {
    let mut coverage = Coverage::default();
    for seed in 0..60 {
        let report = scrambled(seed);
        coverage = coverage.union(report.coverage);
        if seed < 10 {
            assert_eq!(report, scrambled(seed));
        }
    }
    assert!(coverage.has(CoveragePoint::WaitedForLock) && coverage.has(CoveragePoint::Deadlock));
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_lock_wait_ends_under_random_faults() {
        for seed in 0..4 {
            super::scrambled(seed);
        }
    }
}
