//! Connecting, and the first call of a new client.

use std::time::Duration;

use tikv_core::wire::Response;
use tikv_core::{Result, Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_mock::sim::{Sim, SimDriver};
use tikv_proto::pdpb;

use super::round_trips;
use crate::{Requests, WAY, calm, fail_once};

const VERSIONS: [&str; 2] = ["8.5.6", "8.5.7"];

/// A driver whose streams are open, so that only the requests of a new client count.
async fn open_driver(sim: &Sim) -> Result<SimDriver> {
    let driver = sim.driver();
    read(&sim.client_on(&driver).await?).await?;
    Ok(driver)
}

async fn read(client: &TransactionClient) -> Result<()> {
    client.snapshot().await?.get("k").await.map(drop)
}

/// The round trips of connecting, and of the first read.
async fn connect_and_read(sim: &Sim, driver: &SimDriver) -> Result<(u128, u128)> {
    let (client, connecting) = round_trips(sim, sim.client_on(driver)).await;
    // The tasks of one instant run in random order: let the other responses of this one arrive.
    sim.sleep(Duration::from_micros(1)).await;
    let (result, reading) = round_trips(sim, read(&client?)).await;
    result.map(|()| (connecting, reading))
}

#[test]
fn the_first_read_takes_a_timestamp_a_region_and_the_value() {
    for version in VERSIONS {
        let run = || calm(&["g", "p"]).server_version(version);
        for (run, connecting) in [(run(), 2), (run().keyspace("shop"), 3)] {
            run.run(async |sim| {
                let driver = open_driver(&sim).await?;
                let taken = connect_and_read(&sim, &driver).await?;
                assert_eq!(taken, (connecting, 3), "{version}");

                let client = sim.client_on(&driver).await?;
                let get = async { client.begin().await?.get("k").await };
                assert_eq!(round_trips(&sim, get).await, (Ok(None), 3), "{version}");

                let newest = sim.client_on(&driver).await?.snapshot_at(Timestamp::MAX);
                let get = newest.get("k");
                assert_eq!(round_trips(&sim, get).await, (Ok(None), 2), "{version}");
                Ok(())
            });
        }
    }
}

#[test]
fn the_first_raw_get_takes_a_region_and_the_value() {
    for version in VERSIONS {
        let run = calm(&["g", "p"]).server_version(version);
        run.run(async |sim| {
            let requests = Requests::record(&sim);
            let driver = sim.driver();
            sim.raw_client_on(&driver).await?.get("k").await?;
            let (raw, connecting) = round_trips(&sim, sim.raw_client_on(&driver)).await;
            let taken = (connecting, round_trips(&sim, raw?.get("k")).await);
            assert_eq!(taken, (2, (Ok(None), 2)), "{version}");
            assert!(requests.count("GetAllStores") > 0);
            assert_eq!(requests.count("GetClusterInfo"), 0);
            Ok(())
        });
    }
}

#[test]
fn the_first_read_joins_the_lookup_of_the_microservice() {
    calm(&[]).run(async |sim| {
        let service = Some(TsoService { primary: Some(0) });
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_tso_service(now_ms, service));
        let driver = open_driver(&sim).await?;
        let requests = Requests::record(&sim);
        assert_eq!(connect_and_read(&sim, &driver).await?, (2, 4));
        assert_eq!(requests.count("GetClusterInfo"), 1);

        let client = sim.client_on(&driver).await?;
        sim.sleep(2 * WAY).await;
        assert_eq!(round_trips(&sim, read(&client)).await, (Ok(()), 3));
        Ok(())
    });
}

#[test]
fn the_first_read_succeeds_if_the_early_service_mode_request_fails() {
    let no_mode = Response::GetClusterInfo(pdpb::GetClusterInfoResponse::default());
    calm(&[]).run(async |sim| {
        let driver = open_driver(&sim).await?;
        fail_once(
            &sim,
            "GetClusterInfo",
            Failure::Reply(Box::new(no_mode.clone())),
        );
        assert_eq!(connect_and_read(&sim, &driver).await?, (2, 4));
        Ok(())
    });
}

#[test]
fn only_timestamps_wait_for_the_lookup_of_their_allocator() {
    calm(&[]).run(async |sim| {
        let driver = open_driver(&sim).await?;
        let hang = Failure::Delay(Duration::from_secs(60));
        fail_once(&sim, "GetClusterInfo", hang);
        let (client, connecting) = round_trips(&sim, sim.client_on(&driver)).await;
        let client = client?;
        let newest = client.snapshot_at(Timestamp::MAX);
        let reading = round_trips(&sim, newest.get("k")).await;
        let (_, closing) = round_trips(&sim, client.close(Duration::from_secs(5))).await;
        assert_eq!((connecting, reading, closing), (2, (Ok(None), 2), 0));
        Ok(())
    });
}

#[test]
fn unsynchronized_callers_wait_little_more_than_a_round_trip_for_a_timestamp() {
    // The seed of `calm` paces the batches, as the tokio driver does.
    let run = calm(&[]).configure(|config| config.batch_commands = true);
    run.run(async |sim| {
        let client = sim.client().await?;
        client.current_timestamp().await?;
        let waits = sim.race(16, async |caller| -> Result<Duration> {
            let (mut rng, mut waited) = (sim.rng(&format!("caller {caller}")), Duration::ZERO);
            for _ in 0..30 {
                sim.sleep(Duration::from_micros(rng.below(40_000))).await;
                let began = sim.now();
                client.current_timestamp().await?;
                waited += sim.now().since(began);
            }
            Ok(waited)
        });
        let waited: Duration = waits.await.into_iter().sum::<Result<_>>()?;
        let mean = waited.div_duration_f64(16 * 30 * 2 * WAY);
        assert!((1.0..=1.03).contains(&mean), "{mean}");
        Ok(())
    });
}
