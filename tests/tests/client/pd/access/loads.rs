//! Loads from PD are in proportion to the callers that wait for them.

use std::cell::Cell;
use std::time::Duration;

use tikv_core::{ProtocolConfig, RawClient, Result, TransactionClient};
use tikv_mock::sim::Sim;

use super::{Routed, SECOND, with_members};

const TIMEOUT: Duration = Duration::from_millis(500);
const VERSIONS: [&str; 2] = ["8.5.6", "master"];

/// Runs callers for a time, each call with another number. Returns the most tasks that the client had, and when the
/// last call failed.
async fn load(
    sim: &Sim,
    driver: &Routed,
    (callers, time): (usize, Duration),
    call: impl AsyncFn(u64) -> Result<()>,
) -> (usize, Duration) {
    let (began, calls) = (sim.now(), Cell::new(0));
    let (most, failed) = (Cell::new(0), Cell::new(Duration::ZERO));
    let caller = async |_| {
        while sim.now() < began + time {
            match call(calls.replace(calls.get() + 1)).await {
                Ok(()) => sim.sleep(TIMEOUT).await,
                Err(_) => failed.set(sim.now().since(began)),
            }
            most.set(most.get().max(driver.tasks()));
        }
    };
    sim.race(callers, caller).await;
    (most.get(), failed.get())
}

/// Checks the tasks during a pause of PD and after it, and the recovery.
async fn survives_a_pause(
    sim: &Sim,
    driver: &Routed,
    callers: usize,
    call: impl AsyncFn(u64) -> Result<()>,
) {
    sim.sleep(SECOND).await;
    let idle = driver.tasks();
    sim.partition_pd_from_clients(0, 130 * SECOND);
    let (most, _) = load(sim, driver, (callers, 40 * SECOND), &call).await;
    assert!(most <= 2 * callers + 160, "{most} tasks");
    sim.sleep(60 * SECOND).await;
    // The periodic list of stores may be asking for the members.
    assert!(driver.tasks() <= idle + 1, "{} tasks", driver.tasks());
    // The pause ends after 30 s of these.
    let (_, failed) = load(sim, driver, (callers, 42 * SECOND), &call).await;
    assert!((29 * SECOND..40 * SECOND).contains(&failed), "{failed:?}");
}

#[test]
fn raw_calls_to_a_paused_pd_leave_few_tasks() {
    raw_calls_survive_a_pause(32);
}

fn raw_calls_survive_a_pause(callers: usize) {
    for version in VERSIONS {
        let run = with_members(1).server_version(version);
        run.run(async |sim| {
            let (driver, config) = (Routed::new(&sim), ProtocolConfig::default());
            let raw = RawClient::connect_on(driver.driver(), sim.pd_endpoints(), config).await?;
            raw.get("z").await?;
            let raw = raw.with_timeout(TIMEOUT);
            let get = async |number| raw.get(format!("k{number}")).await.map(drop);
            survives_a_pause(&sim, &driver, callers, get).await;
            Ok(())
        });
    }
}

#[test]
fn transactions_with_a_paused_pd_leave_few_tasks() {
    for version in VERSIONS {
        let run = with_members(1).server_version(version);
        run.run(async |sim| {
            let (driver, config) = (Routed::new(&sim), ProtocolConfig::default());
            let client = TransactionClient::connect_on(driver.driver(), sim.pd_endpoints(), config);
            let client = client.await?.with_timeout(TIMEOUT);
            let old = client.snapshot().await?;
            let get = async |number| match number % 2 {
                0 => old.get(format!("k{number}")).await.map(drop),
                _ => client.begin().await?.get("k").await.map(drop),
            };
            survives_a_pause(&sim, &driver, 32, get).await;
            Ok(())
        });
    }
}

#[test]
fn callers_with_short_timeouts_get_regions_from_a_slow_pd() {
    for version in VERSIONS {
        let run = with_members(1).server_version(version);
        run.run(async |sim| {
            let (driver, config) = (Routed::new(&sim), ProtocolConfig::default());
            let raw = RawClient::connect_on(driver.driver(), sim.pd_endpoints(), config).await?;
            let raw = raw.with_timeout(TIMEOUT);
            driver.routes().pd_delay = 5 * TIMEOUT;
            let get = async |number| raw.get(format!("k{number}")).await.map(drop);
            let (_, failed) = load(&sim, &driver, (64, 8 * SECOND), get).await;
            assert!((SECOND..6 * SECOND).contains(&failed), "{failed:?}");
            Ok(())
        });
    }
}

#[test]
fn a_pd_that_needs_more_than_a_second_is_found() {
    with_members(1).run(async |sim| {
        let (driver, config) = (Routed::new(&sim), ProtocolConfig::default());
        driver.routes().pd_delay = 2 * SECOND;
        let raw = RawClient::connect_on(driver.driver(), sim.pd_endpoints(), config).await?;
        raw.put("k", "v").await?;
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn many_raw_calls_to_a_paused_pd_leave_few_tasks() {
        raw_calls_survive_a_pause(128);
    }
}
