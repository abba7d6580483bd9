//! Requests that wait for a lock, over everything that delivers requests to the simulated cluster:
//! the driver in process, the simulator, and gRPC. The same scene is played on each.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_core::driver::{Driver, Endpoint, Instant, Io, RequestContext, Rpc, TransportError, Why};
use tikv_core::wire::{Command, Response};
use tikv_mock::Cluster;
use tikv_mock::cluster::ClusterState;
use tikv_mock::cluster::lock_wait::WAIT_MS_MAX;
use tikv_mock::sim::{Coverage, CoveragePoint, Faults, Latency, Report, Sim, Simulation};
use tikv_proto::kvrpcpb::{
    self, GetLockWaitInfoRequest, Mutation, Op, PessimisticLockResponse, PessimisticLockWakeUpMode,
    PessimisticRollbackRequest,
};

/// How long a request may take in all.
const PATIENCE: Duration = Duration::from_secs(5);

/// How a wish for a lock ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Told {
    /// It has the lock.
    Granted,
    /// Somebody else has it.
    Locked(u64),
    /// Somebody has released it.
    Released(u64),
    Deadlock,
}

fn lock(key: &'static str, start_ts: u64, wait_ms: i64) -> kvrpcpb::PessimisticLockRequest {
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

fn forced(key: &'static str, start_ts: u64) -> kvrpcpb::PessimisticLockRequest {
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
struct Stage {
    cluster: Cluster,
    driver: Arc<dyn Driver>,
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

    async fn lock(&self, request: kvrpcpb::PessimisticLockRequest) -> Told {
        match self.ask(request).await {
            Ok(Response::PessimisticLock(answer)) => told(&answer),
            other => panic!("no answer to a lock: {other:?}"),
        }
    }

    async fn release(&self, key: &'static str, start_ts: u64) {
        let answer = self.ask(release(key, start_ts)).await;
        assert!(matches!(answer, Ok(Response::PessimisticRollback(_))));
    }

    async fn nap(&self, time: Duration) {
        let io = Io::new(&self.driver, "nap");
        io.sleep_until(io.now() + time, Why::Readiness).await;
    }

    /// Returns when so many wait.
    async fn crowd(&self, size: usize) {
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

/// Several transactions want one lock.
async fn contend(stage: &Stage) {
    assert_eq!(stage.lock(lock("k", 10, 0)).await, Told::Granted);
    let waiting = future::join5(
        stage.lock(lock("k", 30, 0)),
        stage.lock(lock("k", 20, 0)),
        async {
            let told = stage.lock(forced("k", 40)).await;
            stage.release("k", 40).await;
            told
        },
        stage.lock(forced("k", 50)),
        async {
            stage.crowd(4).await;
            // Nobody else is held up.
            assert_eq!(stage.lock(lock("other", 60, 0)).await, Told::Granted);
            stage.release("k", 10).await;
        },
    );
    let (thirty, twenty, forty, fifty, ()) = waiting.await;
    // The first is told at once, the second a little later, and then the third has its lock, and passes it on.
    assert_eq!((twenty, thirty), (Told::Released(10), Told::Released(10)));
    assert_eq!((forty, fifty), (Told::Granted, Told::Granted));
    stage.release("k", 50).await;
    stage.release("other", 60).await;
}

/// Time passes, and nothing happens.
async fn run_out_of_time(stage: &Stage) {
    assert_eq!(stage.lock(lock("k", 110, 0)).await, Told::Granted);
    assert_eq!(stage.lock(lock("k", 120, -1)).await, Told::Locked(110));
    let begun = stage.driver.now();
    assert_eq!(stage.lock(lock("k", 120, 60)).await, Told::Locked(110));
    let waited = stage.driver.now().since(begun);
    // The cluster counts whole milliseconds.
    assert!(waited > Duration::from_millis(59), "{waited:?}");
    stage.release("k", 110).await;
}

/// Two transactions want each other's lock.
async fn close_a_circle(stage: &Stage) {
    assert_eq!(stage.lock(lock("a", 210, 0)).await, Told::Granted);
    assert_eq!(stage.lock(lock("b", 220, 0)).await, Told::Granted);
    let (first, ()) = future::join(stage.lock(lock("b", 210, 0)), async {
        stage.crowd(1).await;
        assert_eq!(stage.lock(lock("a", 220, 0)).await, Told::Deadlock);
        stage.release("b", 220).await;
    })
    .await;
    assert_eq!(first, Told::Released(220));
    stage.release("a", 210).await;
}

/// A client goes away while it waits: its request waits on, and gets the lock.
async fn go_away(stage: &Stage) {
    assert_eq!(stage.lock(lock("k", 310, 0)).await, Told::Granted);
    let gone = stage.lock(forced("k", 320));
    let left = future::select(Box::pin(gone), Box::pin(stage.crowd(1)));
    drop(left.await);
    stage.crowd(1).await;
    stage.release("k", 310).await;
    assert_eq!(stage.lock(lock("k", 330, -1)).await, Told::Locked(320));
    stage.release("k", 320).await;
}

async fn play(stage: &Stage) {
    contend(stage).await;
    run_out_of_time(stage).await;
    close_a_circle(stage).await;
    go_away(stage).await;
}

#[test]
fn lock_waits_end_correctly_with_the_in_process_driver() {
    let cluster = Cluster::builder().stores(1).start();
    let driver = cluster.driver();
    pollster::block_on(play(&Stage { cluster, driver }));
}

fn simulated_client(sim: &Sim) -> Stage {
    Stage {
        cluster: sim.cluster().clone(),
        driver: Arc::new(sim.driver()),
    }
}

fn simulate(seed: u64, framed: bool) -> Report {
    let simulation = Simulation::seed(seed)
        .start_without_faults()
        .configure(|config| {
            config.stores = 1;
            config.batch_commands = framed;
            config.latency = Latency {
                min: Duration::from_micros(100),
                typical: Duration::from_millis(5),
                slow: 0,
                max: Duration::from_millis(5),
            };
        });
    simulation.run(async |sim| {
        play(&simulated_client(&sim)).await;
        Ok(())
    })
}

#[test]
fn lock_waits_end_correctly_and_deterministically_in_the_simulator() {
    for seed in 0..20 {
        for framed in [false, true] {
            assert_eq!(simulate(seed, framed), simulate(seed, framed));
        }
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

#[test]
fn every_lock_wait_ends_under_random_faults() {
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

/// All requests go over one stream.
#[tokio::test]
async fn lock_waits_end_correctly_over_one_grpc_stream() {
    let cluster = Cluster::builder().stores(1).start();
    cluster.serve().await.unwrap();
    let mut config = Config::default();
    config.grpc.connections = 1;
    let driver = Arc::new(TokioDriver::new(&config).unwrap());
    play(&Stage { cluster, driver }).await;
}
