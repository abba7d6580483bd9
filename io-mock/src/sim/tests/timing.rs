//! Tests of the timing and the limits of servers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::{join, join_all};
use tikv_core::wire::{Command, Response};

use crate::address_book::Node;
use crate::sim::state::ServeResult;
use crate::sim::timing::Timing;
use crate::sim::trace::describe::RequestRef;
use crate::sim::{ClientId, Latency, SeededRun, Sim, Simulation};

const MS: Duration = Duration::from_millis(1);

/// One store and one member of PD, with round trips of 1 ms.
fn with(change: impl FnOnce(&mut Timing)) -> SeededRun {
    let mut timing = Timing::default();
    change(&mut timing);
    let run = Simulation::seed(1).server_version("8.5.7").timing(timing);
    run.start_without_faults().configure(|config| {
        let way = MS / 2;
        (config.stores, config.pd_members) = (1, 1);
        (config.batch_commands, config.scan_page_size) = (false, 256);
        config.latency = Latency {
            min: way,
            typical: way,
            slow: 0,
            max: way,
        };
    })
}

async fn millis_of<T>(sim: &Sim, call: impl IntoFuture<Output = tikv_core::Result<T>>) -> u128 {
    let began = sim.now();
    call.await.unwrap();
    sim.now().since(began).as_millis()
}

/// The result of a request, if its server responds at once.
fn send(sim: &Sim, node: Node, command: Command) -> Option<Result<Response, String>> {
    let asked = RequestRef {
        context: None,
        command: &command,
    };
    let mut state = sim.shared.lock();
    match state.serve(
        ClientId(0),
        node,
        asked,
        command.clone(),
        &Arc::from("server"),
    ) {
        ServeResult::Reply(result) => Some(result.map_err(|error| error.to_string())),
        ServeResult::Waiting(_) | ServeResult::Dropped => None,
    }
}

#[test]
fn runs_of_applications_have_no_timing() {
    Simulation::seed(1).run(async |sim| {
        assert_eq!(sim.timing(), Timing::default());
        Ok(())
    });
}

#[test]
fn the_physical_part_of_timestamps_advances_by_ticks() {
    with(|it| it.tick = MS * 50).run(async |sim| {
        let (client, mut physical) = (sim.client().await?, Vec::new());
        while sim.now().as_millis() < 140 {
            physical.push(client.current_timestamp().await?.physical_ms() % 1_000);
        }
        physical.dedup();
        assert_eq!(physical, [0, 50, 100]);
        Ok(())
    });
}

#[test]
fn a_write_is_applied_late_and_delays_only_writes_of_its_key() {
    with(|it| it.write = MS * 100).run(async |sim| {
        let client = sim.client().await?;
        client.put("k", "old").await?;
        assert!(millis_of(&sim, client.get("k")).await < 5);
        let meanwhile = async {
            sim.sleep(MS * 40).await;
            sim.cluster().get("k")
        };
        let (took, stored) = join(millis_of(&sim, client.put("k", "new")), meanwhile).await;
        assert!((50..160).contains(&took), "{took}");
        assert_eq!(stored, Some("old".into()));
        for (keys, expected) in [(8, 50..160), (1, 400..3_000)] {
            let put = |n| millis_of(&sim, client.put(format!("k{}", n % keys), "v"));
            let last = join_all((0..8).map(put)).await.into_iter().max().unwrap();
            assert!(expected.contains(&last), "{keys} keys: {last}");
        }
        Ok(())
    });
}

#[test]
fn a_scan_takes_time_for_each_row() {
    with(|it| it.scan_row = MS).run(async |sim| {
        (0..200).for_each(|n| sim.cluster().put(format!("k{n}"), "v"));
        let snapshot = sim.client().await?.snapshot().await?;
        let took = millis_of(&sim, snapshot.scan("k".."l").try_collect::<Vec<_>>()).await;
        assert!((200..230).contains(&took), "{took}");
        Ok(())
    });
}

#[test]
fn a_stalled_store_passes_health_checks_and_refuses_outdated_writes_afterwards() {
    with(|_| {}).run(async |sim| {
        let client = sim.client().await?;
        sim.shared.lock().stall(1);
        let health = send(
            &sim,
            Node::Store(1),
            Command::HealthCheck(Default::default()),
        );
        assert!(matches!(health, Some(Ok(_))));
        let raw = sim.raw_client().await?;
        assert!(raw.with_timeout(MS * 100).put("r", "v").await.is_err());
        let end = async {
            sim.sleep(MS * 500).await;
            sim.shared.lock().end_stall(1);
        };
        assert_eq!(join(millis_of(&sim, client.get("k")), end).await.0, 500);
        assert_eq!(raw.get("r").await?, None);
        Ok(())
    });
}

#[test]
fn a_slow_etcd_delays_only_the_requests_that_need_it() {
    with(|it| it.slow_etcd = true).run(async |sim| {
        let client = sim.client().await?;
        assert!((0..20).any(|_| sim.shared.lock().maybe_slow_etcd()));
        assert!(send(&sim, Node::Pd(0), Command::GetMembers(Default::default())).is_none());
        assert!(millis_of(&sim, client.put("k", "v")).await < 20);
        Ok(())
    });
}

#[test]
fn a_starting_pd_refuses_requests_and_a_query_region_crashes_it() {
    let run = |lookup: Command| {
        with(|it| it.pd_start = MS * 300).try_run(async |sim| {
            let client = sim.client().await?;
            sim.shared.lock().begin_pd_start(0);
            let members = send(&sim, Node::Pd(0), Command::GetMembers(Default::default()));
            assert!(format!("{:?}", members.unwrap().unwrap()).contains("server not started"));
            assert!(matches!(send(&sim, Node::Pd(0), lookup), Some(Err(_))));
            assert!(millis_of(&sim, client.current_timestamp()).await >= 300);
            Ok(())
        })
    };
    run(Command::GetRegion(Default::default())).unwrap();
    let failure = run(Command::QueryRegion(Default::default())).unwrap_err();
    assert_eq!(failure.kind.rule(), "request that would crash PD");
}

#[test]
fn a_call_above_the_limit_of_streams_waits_for_an_earlier_one() {
    use tikv_core::driver::{Endpoint, Instant, Rpc};

    with(|it| it.streams_max = Some(2)).run(async |sim| {
        let driver = sim.driver();
        let address = sim.with_cluster(|it, _| it.store(1).unwrap().meta.address.clone());
        let (to, command) = (
            Endpoint::store(1, address),
            Command::ChangeData(Default::default()),
        );
        let calls = [(); 4].map(|()| {
            let rpc = Rpc::new(&to, &command, Instant::FAR_FUTURE);
            sim.shared
                .lock()
                .open_feed_call(driver.client_id(), rpc)
                .unwrap()
        });
        for (call, received) in calls.into_iter().zip([2, 3, 4]) {
            sim.sleep(MS * 100).await;
            assert_eq!(sim.cluster().change_data().stats().requests, received);
            sim.shared.lock().drop_feed_call(call);
        }
        Ok(())
    });
}
