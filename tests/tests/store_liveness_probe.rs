//! What a client does about a store that went away: it is asked once whether it lives, however
//! many requests failed, and its return is noticed soon.

use std::time::Duration;

use tikv_mock::sim::Simulation;
use tikv_tests::kit::Requests;

#[test]
fn callers_share_the_probes_of_a_stopped_store_and_resume_soon_after_its_restart() {
    Simulation::seed(1)
        .start_without_faults()
        .configure(|config| config.stores = 1)
        .run(async |sim| {
            let client = sim.raw_client().await.expect("all is well");
            client.put("a", "1").await.expect("all is well");
            let requests = Requests::record(&sim);
            sim.with_cluster(|cluster, _| cluster.stop_store(1));
            let readers: Vec<_> = (0..50)
                .map(|_| {
                    let client = client.clone();
                    sim.spawn(async move { client.get("a").await.map(drop) })
                })
                .collect();
            sim.sleep(Duration::from_millis(400)).await;
            let probes = requests.count("HealthCheck");
            assert!((1..10).contains(&probes), "{probes} probes");

            sim.with_cluster(|cluster, now_ms| cluster.start_store(now_ms, 1));
            let back = sim.now();
            for reader in readers {
                reader.await.expect("the store is back");
            }
            let took = sim.now() - back;
            assert!(took < Duration::from_millis(1_500), "{took:?}");
            Ok(())
        });
}
