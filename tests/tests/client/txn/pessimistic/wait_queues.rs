//! Requests that wait for a lock, over everything that delivers requests to the simulated cluster:
//! the driver in process, the simulator, and gRPC. The same scene is played on each.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use tikv::Config;
use tikv::driver::TokioDriver;
use tikv_mock::Cluster;
use tikv_mock::sim::{Latency, Report, Simulation};
use tikv_tests::searches::lock_waits::{Stage, Told, forced, lock, simulated_client};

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
