//! Backoffs that end when their cause has gone, and those that must not.

use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::driver::{BackoffKind, Event, Instant};
use tikv_core::{Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_tests::kit::{add_rule, clear_rules};

use super::{Fault, Network, SECOND, connect, long_run, timed};
use crate::{WAY, calm, keep_busy};

const MS: Duration = Duration::from_millis(1);

/// Starts `count` calls, ends their outage after 10 s, and returns the sorted times of their ends.
async fn ends_after_outage<F: Future<Output = Result<()>> + Send + 'static>(
    sim: &Sim,
    count: u32,
    call: impl Fn() -> F,
    heal: impl FnOnce(),
) -> Result<Vec<Instant>> {
    let start = |number: u32| {
        let clock = sim.clone();
        let call = call();
        sim.spawn(async move {
            clock.sleep(3 * SECOND * number / count).await;
            call.await.map(|()| clock.now())
        })
    };
    let calls: Vec<_> = (0..count).map(start).collect();
    sim.sleep(10 * SECOND).await;
    heal();
    let mut ends = try_join_all(calls).await?;
    ends.sort_unstable();
    Ok(ends)
}

async fn begin(client: TransactionClient) -> Result<()> {
    client.begin().await.map(drop)
}

/// Reads a key every 50 ms, so that the client sees that PD and the store serve.
fn keep_reading(sim: &Sim, client: &TransactionClient, key: &'static str, time: Duration) {
    let clock = sim.clone();
    let client = client.clone();
    let end = sim.now() + time;
    sim.spawn(async move {
        while clock.now() < end {
            client.snapshot().await?.get(key).await?;
            clock.sleep(50 * MS).await;
        }
        Result::<()>::Ok(())
    });
}

/// The delays of the backoffs of a kind, as they were drawn.
fn backoffs(network: &Network, wanted: BackoffKind) -> Vec<Duration> {
    network.events.select(|event| match event {
        Event::Retry { kind, pause, .. } if *kind == wanted => Some(*pause),
        _ => None,
    })
}

#[test]
fn calls_that_wait_for_pd_end_soon_after_the_first_but_not_all_at_once() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        network.fail(None, Fault::Refuse);
        let call = || begin(client.clone());
        let ends = ends_after_outage(&sim, 1_000, call, || network.heal()).await?;
        assert!(ends[999] - ends[0] < 250 * MS, "{:?}", ends[999] - ends[0]);
        assert!(ends[100] - ends[0] > 40 * MS, "{:?}", ends[100] - ends[0]);
        Ok(())
    });
}

#[test]
fn calls_that_wait_for_a_leader_or_a_store_end_soon_after_the_first() {
    for is_store_down in [false, true] {
        long_run(&[]).run(async |sim| {
            let (client, network) = connect(&sim).await?;
            client.put("a", "1").await?;
            if is_store_down {
                network.set(|_, store| store.map(|_| Fault::Refuse));
            } else {
                add_rule(&sim, |request| request.store.map(|_| Failure::NotLeader));
            }
            let call = || {
                let client = client.clone();
                async move { client.snapshot().await?.get("a").await.map(drop) }
            };
            let heal = || {
                network.heal();
                clear_rules(&sim);
            };
            let ends = ends_after_outage(&sim, 20, call, heal).await?;
            let spread = ends[19] - ends[0];
            assert!(spread < 200 * MS, "{is_store_down}: {spread:?}");
            Ok(())
        });
    }
}

#[test]
fn a_request_that_fails_while_pd_serves_others_is_retried_at_most_twice_more() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        client.put("a", "1").await?;
        network.set(|label, _| (label == "GetAllKeyspaces").then_some(Fault::Refuse));
        keep_reading(&sim, &client, "a", 30 * SECOND);
        let limited = client.with_timeout(30 * SECOND);
        assert!(limited.pd().keyspaces().await.is_err());
        let delays = backoffs(&network, BackoffKind::PdRpc);
        let scheduled: Duration = delays[..delays.len() - 3].iter().sum();
        assert!(delays.len() > 10 && scheduled < 30 * SECOND, "{delays:?}");
        Ok(())
    });
}

#[test]
fn calls_whose_early_retry_failed_succeed_soon_after_the_next_recovery() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        network.fail(None, Fault::Refuse);
        let calls: Vec<_> = (0..50).map(|_| sim.spawn(begin(client.clone()))).collect();
        sim.sleep(8 * SECOND).await;
        // PD serves one request, and fails again.
        network.set(|label, _| (label == "Tso").then_some(Fault::Refuse));
        client.regions().stores().await?;
        sim.sleep(300 * MS).await;
        network.heal();
        begin(client.clone()).await?;
        let (ended, time) = timed(&sim, try_join_all(calls)).await;
        ended?;
        assert!(time < 250 * MS, "{time:?}");
        Ok(())
    });
}

#[test]
fn a_busy_store_gets_its_whole_backoff_although_it_serves_others() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        client.put("a", "1").await?;
        keep_reading(&sim, &client, "a", 10 * SECOND);
        keep_busy(&sim, "a", "Prewrite", 1);
        let (written, time) = timed(&sim, client.put("b", "1")).await;
        written?;
        let delays = backoffs(&network, BackoffKind::TikvServerBusy);
        assert!(delays.len() == 1 && time > delays[0], "{time:?} {delays:?}");
        Ok(())
    });
}

#[test]
fn a_call_is_retried_at_the_new_leader_of_pd_without_a_backoff() {
    let run = calm(&[]).configure(|config| config.pd_members = 3);
    run.run(async |sim| {
        let client = sim.client().await?;
        client.current_timestamp().await?;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(1)));
        let (granted, time) = timed(&sim, client.current_timestamp()).await;
        granted?;
        assert!(time < 10 * WAY, "{time:?}");
        Ok(())
    });
}
