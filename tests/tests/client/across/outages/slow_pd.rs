//! A PD that responds slowly delays calls no more than one that does not respond.

use futures_util::future::try_join_all;
use tikv_core::Error;

use super::{Fault, Network, SECOND, connect, long_run, timed};

/// Delays the requests that PD serves from etcd.
fn slow_etcd(network: &Network, millis: u32) {
    network.set(move |label, _| {
        let reads_etcd = ["Meta", "Gc", "GC"].iter().any(|it| label.contains(it));
        reads_etcd.then_some(Fault::Delay(SECOND * millis / 1000))
    });
}

#[test]
fn calls_do_not_each_wait_for_the_safe_point() {
    for call in ["get", "batch get", "scan", "commit"] {
        for (age, millis) in [(5, 1100), (70, 900), (70, 2500)] {
            long_run(&[]).run(async |sim| {
                let (client, network) = connect(&sim).await?;
                let txns = try_join_all((0..50).map(|_| client.begin())).await?;
                sim.sleep(age * SECOND).await;
                txns[0].get("a").await?;
                slow_etcd(&network, millis);
                sim.sleep(SECOND).await;
                let began = sim.now();
                for (index, txn) in txns.into_iter().enumerate() {
                    txn.put(index.to_string(), "1").await?;
                    match call {
                        "get" => drop(txn.get("k").await?),
                        "batch get" => drop(txn.batch_get(["k", "l"]).await?),
                        "scan" => drop(txn.scan(..).into_vec().await?),
                        _ => _ = txn.commit().await?,
                    }
                }
                let took = sim.now() - began;
                assert!(took < 3 * SECOND, "{call}, {age} s, {millis} ms: {took:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn a_read_waits_once_the_cached_safe_point_is_too_old() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        let snapshot = client.snapshot().await?;
        sim.sleep(70 * SECOND).await;
        slow_etcd(&network, 1100);
        snapshot.get("a").await?;
        let collector = connect(&sim).await?.0;
        collector
            .gc()
            .run_to(collector.current_timestamp().await?)
            .await?;
        let (result, took) = timed(&sim, snapshot.get("b")).await;
        assert!(
            matches!(result, Err(Error::SnapshotTooOld { .. })) && took > SECOND,
            "{result:?}"
        );
        Ok(())
    });
}

#[test]
fn an_old_snapshot_is_read_although_etcd_is_slower_than_the_timeout_of_a_request() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        let snapshot = client.with_timeout(30 * SECOND).snapshot().await?;
        sim.sleep(100 * SECOND).await;
        slow_etcd(&network, 3500);
        assert_eq!(snapshot.get("a").await?, None);
        Ok(())
    });
}

#[test]
fn a_leader_whose_etcd_hangs_is_available_to_a_client_with_few_calls() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        network.set(|label, _| {
            let reads_etcd = ["Meta", "Gc", "GC", "Members"]
                .iter()
                .any(|it| label.contains(it));
            reads_etcd.then_some(Fault::Hang)
        });
        for _ in 0..10 {
            let txn = client.begin().await?;
            sim.sleep(10 * SECOND).await;
            txn.get("k").await?;
        }
        assert_eq!(network.pd_outages(), 0);
        network.fail(None, Fault::Hang);
        client
            .with_timeout(60 * SECOND)
            .current_timestamp()
            .await
            .unwrap_err();
        assert_eq!(network.pd_outages(), 1);
        Ok(())
    });
}
