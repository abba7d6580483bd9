//! New timestamps from PD and from the microservice, and what else PD says of time.

use std::cell::Cell;
use std::time::Duration;

use tikv_core::wire::Response;
use tikv_core::{Error, Result, Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_mock::sim::Sim;
use tikv_proto::pdpb;

use crate::{ClientRecord, WAY, calm, fail_once};

/// The number of timestamps that a client has requested at the address of each member of PD.
fn asked_members(sim: &Sim, record: &ClientRecord) -> [usize; 3] {
    let urls = sim.pd_endpoints();
    [0, 1, 2].map(|member| record.timestamps.count_if(|it| *it.url == urls[member]))
}

#[test]
fn timestamps_rise_while_the_microservice_starts_fails_over_and_ends() {
    const CALLERS: usize = 20;
    let primary = |server| {
        Some(TsoService {
            primary: Some(server),
        })
    };
    let no_primary = Some(TsoService { primary: None });
    let run = calm(&[]).configure(|config| config.pd_members = 3);
    run.run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let (newest, is_over) = (Cell::new(Timestamp::ZERO), Cell::new(false));
        let asked = || asked_members(&sim, &record);
        let results = sim.race(CALLERS + 1, async |number| -> Result<()> {
            while number < CALLERS && !is_over.get() {
                let before = newest.get();
                let ts = client.current_timestamp().await?;
                assert!(ts > before, "{ts} after {before}");
                newest.set(newest.get().max(ts));
            }
            if number < CALLERS {
                return Ok(());
            }
            for (service, allocator) in [
                // PD's leader forwards requests until the client notices the switch.
                (primary(1), 1),
                (no_primary, 1),
                (primary(2), 2),
                (None, 0),
            ] {
                sim.with_cluster(|cluster, now_ms| {
                    cluster.pd_mut().set_tso_service(now_ms, service);
                });
                sim.sleep(Duration::from_secs(4)).await;
                let before = asked();
                sim.sleep(Duration::from_millis(100)).await;
                let after = asked();
                if service != no_primary {
                    let is_asked = [0, 1, 2].map(|member| after[member] > before[member]);
                    assert_eq!(is_asked, [0, 1, 2].map(|member| member == allocator));
                }
            }
            is_over.set(true);
            Ok(())
        });
        results.await.into_iter().collect::<Result<()>>()?;
        Ok(())
    });
}

/// With `enable-tso-dynamic-switching`, only PD's leader knows that the microservice is in use. It would forward
/// requests to the default group, whose timestamps are not ordered with those of the keyspace's group.
#[test]
fn the_service_mode_of_a_pd_follower_is_not_applied_to_the_leader() {
    let run = calm(&[]).configure(|config| config.pd_members = 3);
    let run = run.keyspace("shop");
    run.run(async |sim| {
        let service = Some(TsoService { primary: Some(2) });
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_tso_service(now_ms, service));
        let (record, client) = ClientRecord::connect(&sim).await?;
        client.current_timestamp().await?;
        sim.sleep(Duration::from_secs(4)).await;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(1)));
        let mode = Response::GetClusterInfo(pdpb::GetClusterInfoResponse {
            service_modes: vec![pdpb::ServiceMode::PdSvcMode.into()],
            ..Default::default()
        });
        fail_once(&sim, "GetClusterInfo", Failure::Reply(Box::new(mode)));
        // The first call asks the former leader for the mode, the second one finds the new leader.
        client.current_timestamp().await?;
        client.regions().stores().await?;
        client.current_timestamp().await?;
        let asked = asked_members(&sim, &record);
        assert!(asked[1] == 0 && asked[2] > 0, "{asked:?}");
        Ok(())
    });
}

#[test]
fn an_external_timestamp_only_rises() {
    calm(&[]).run(async |sim| {
        let (setter, reader) = (sim.client().await?, sim.client().await?);
        assert_eq!(reader.oracle().external().await?, Timestamp::ZERO);
        let at = setter.current_timestamp().await?;
        setter.oracle().set_external(at).await?;
        assert_eq!(reader.oracle().external().await?, at);
        setter.oracle().set_external(at).await?;
        let future = Timestamp::new(at.physical_ms() + 60_000, 0);
        for refused in [Timestamp::new(1, 0), future] {
            let error = setter.oracle().set_external(refused).await.unwrap_err();
            assert!(matches!(error, Error::Pd { .. }), "{error}");
        }
        assert_eq!(reader.oracle().external().await?, at);
        let least = reader.oracle().min_of_keyspace_groups().await?;
        assert!(least >= at);
        Ok(())
    });
}

#[test]
fn a_lock_has_time_left_until_it_expires() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["k"]).await?;
        let mut locks = client.locks().scan("a"..);
        let lock = locks.try_next().await?.expect("it is there");
        let left = client.oracle().time_left(&lock);
        assert!(
            left > Duration::from_secs(15) && left <= lock.ttl(),
            "{left:?}"
        );
        sim.sleep(Duration::from_secs(60)).await;
        assert_eq!(client.oracle().time_left(&lock), Duration::ZERO);
        Ok(())
    });
}

#[test]
fn ten_thousand_callers_get_increasing_timestamps_while_pd_changes() {
    calm(&[])
        .configure(|config| config.pd_members = 3)
        .run(async |sim| {
            let (client, mut newest) = (sim.client().await?, Timestamp::ZERO);
            for leader in [1, 2, 0] {
                let ask = |client: TransactionClient| {
                    sim.spawn(async move { client.current_timestamp().await })
                };
                let callers: Vec<_> = std::iter::repeat_n(client.clone(), 10_000)
                    .map(ask)
                    .collect();
                sim.sleep(WAY * 3 / 2).await;
                sim.with_cluster(|cluster, now_ms| {
                    cluster.pd_mut().set_leader(now_ms, Some(leader))
                });
                let mut granted = Vec::new();
                for caller in callers {
                    granted.push(caller.await?);
                }
                granted.sort();
                for timestamp in granted {
                    assert!(timestamp > std::mem::replace(&mut newest, timestamp));
                }
            }
            Ok(())
        });
}

#[test]
fn a_lock_that_is_newer_than_the_last_timestamp_has_time_left() {
    calm(&[]).run(async |sim| {
        let (idle, other) = (sim.client().await?, sim.client().await?);
        idle.current_timestamp().await?;
        sim.sleep(Duration::from_secs(60)).await;
        let txn = other.begin_pessimistic().await?;
        txn.lock_keys(["k"]).await?;
        let lock = other
            .locks()
            .scan("a"..)
            .try_next()
            .await?
            .expect("it is there");
        assert!(idle.oracle().time_left(&lock) > Duration::from_secs(15));
        Ok(())
    });
}
