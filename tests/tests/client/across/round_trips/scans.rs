//! Scans over many regions, behind own deletions, and of large rows.

use bytes::Bytes;
use tikv_core::wire::Command;
use tikv_core::{KvPair, Scan};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use super::round_trips;
use crate::{Requests, WAY, add_rule, calm, client_with, report, split_at};

pub(super) fn key(number: usize) -> String {
    format!("k{number:04}")
}

/// Makes a region for each of the first `count` keys, with a row in every `step`-th.
pub(super) fn regions(sim: &Sim, count: usize, step: usize, value: &Bytes) {
    let keys: Vec<String> = (1..count).map(key).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    report(sim, &split_at(sim, &keys));
    for number in (0..count).step_by(step) {
        sim.cluster().put(key(number), value.clone());
    }
}

/// Records the row limit of each request. The function takes those recorded so far.
pub(super) fn limits(sim: &Sim) -> impl Fn() -> Vec<u32> + use<> {
    let requests = Requests::record(sim);
    move || {
        requests.take_selected(|request| match &request.message {
            Command::Scan(scan) => Some(scan.limit),
            _ => None,
        })
    }
}

fn directed(scan: Scan, reverse: bool) -> Scan {
    if reverse { scan.reverse() } else { scan }
}

#[test]
fn a_thousand_small_regions_are_read_sixteen_at_once() {
    for (step, reverse) in [(1, false), (1, true), (1000, false), (1000, true)] {
        calm(&[]).run(async move |sim| {
            regions(&sim, 1000, step, &"1".into());
            let mut expected: Vec<_> = (0..1000).step_by(step).map(key).collect();
            if reverse {
                expected.reverse();
            }
            let expected: Vec<_> = expected
                .into_iter()
                .map(|it| KvPair::new(it, "1"))
                .collect();
            let client = sim.client().await?;
            for most in [90, 70] {
                let scan = async {
                    directed(client.snapshot().await?.scan(..), reverse)
                        .into_vec()
                        .await
                };
                let (rows, trips) = round_trips(&sim, scan).await;
                assert_eq!(rows?, expected);
                assert!(trips <= most, "{trips} {step} {reverse}");
            }
            let (count, trips) = round_trips(&sim, client.snapshot().await?.scan(..).count()).await;
            assert!(count? == expected.len() as u64 && trips <= 70, "{trips}");
            Ok(())
        });
    }
}

#[test]
fn a_raw_scan_reads_200_empty_regions_within_30_round_trips() {
    calm(&[]).run(async |sim| {
        let keys: Vec<Bytes> = (1..200).map(|number| key(number).into()).collect();
        let split = sim.with_cluster(|cluster, now_ms| {
            cluster.split(now_ms, crate::region_of(cluster, "k"), &keys)
        });
        report(&sim, &split);
        let (count, trips) = round_trips(&sim, sim.raw_client().await?.scan(..).count()).await;
        assert!(count? == 0 && trips <= 30, "{trips}");
        Ok(())
    });
}

#[test]
fn a_cold_reverse_scan_lists_only_regions_near_its_position() {
    calm(&[]).run(async |sim| {
        regions(&sim, 2500, 1, &"1".into());
        let scan = sim.client().await?.snapshot().await?.scan(..).reverse();
        let (rows, trips) = round_trips(&sim, scan.limit(400).into_vec()).await;
        assert!(rows?.len() == 400 && trips <= 70, "{trips}");
        Ok(())
    });
}

#[test]
fn a_failed_look_ahead_is_neither_reported_nor_retried() {
    calm(&[]).run(async |sim| {
        regions(&sim, 40, 1, &"1".into());
        add_rule(&sim, |request| {
            let fails = matches!(&request.message, Command::Scan(it) if it.start_key >= key(20));
            fails.then_some(Failure::ServerIsBusy)
        });
        let mut scan = sim.client().await?.snapshot().await?.scan(..);
        for number in 0..20 {
            assert_eq!(scan.try_next().await?, Some(KvPair::new(key(number), "1")));
        }
        sim.sleep(WAY * 10).await;
        let before = sim.cluster().requests();
        sim.sleep(WAY * 1000).await;
        assert_eq!(sim.cluster().requests(), before);
        Ok(())
    });
}

#[test]
fn a_small_limit_requests_only_the_missing_rows() {
    calm(&[]).run(async |sim| {
        regions(&sim, 20, 1, &"1".into());
        let (snapshot, limits) = (sim.client().await?.snapshot().await?, limits(&sim));
        snapshot.scan(..).limit(6).into_vec().await?;
        assert_eq!(limits(), [6, 5, 4, 3, 2, 1]);
        for limit in [100, 1000] {
            snapshot.scan(key(19)..).limit(limit).into_vec().await?;
            assert_eq!(limits(), [limit as u32]);
        }
        Ok(())
    });
}

#[test]
fn rows_that_the_transaction_has_deleted_are_skipped_by_later_scan_requests() {
    for reverse in [false, true] {
        calm(&[]).run(async move |sim| {
            let nth = |number| key(if reverse { 1199 - number } else { number });
            (0..1200).for_each(|number| sim.cluster().put(key(number), "1"));
            let client = sim.client().await?;
            client.snapshot().await?.get("k").await?;
            let (limits, txn) = (limits(&sim), client.begin().await?);
            let first = |rows| directed(txn.scan(..), reverse).limit(rows).into_vec();
            let savepoint = txn.savepoint();
            txn.batch_delete((0..1000).map(nth)).await?;
            let (rows, trips) = round_trips(&sim, first(10)).await;
            assert_eq!((rows?.len(), trips, limits()), (10, 3, vec![10, 1000]));

            for number in 1000..1100 {
                assert_eq!(first(1).await?, [KvPair::new(nth(number), "1")]);
                txn.delete(nth(number)).await?;
            }
            assert_eq!(limits(), [1; 199]);
            txn.put(nth(7), "2").await?;
            assert_eq!(first(1).await?, [KvPair::new(nth(7), "2")]);
            txn.rollback_to(savepoint)?;
            assert_eq!(first(1).await?, [KvPair::new(nth(0), "1")]);
            Ok(())
        });
    }
}

/// Each row has 1 MiB, so the rows that are requested and not yet taken bound the memory.
#[test]
fn few_large_rows_are_requested_at_once() {
    let value = Bytes::from(vec![7; 1 << 20]);
    for count in [2, 80] {
        let value = value.clone();
        calm(&[]).run(async move |sim| {
            regions(&sim, count, 1000, &"1".into());
            (0..40).for_each(|number| sim.cluster().put(key(40 + number), value.clone()));
            let (snapshot, limits) = (sim.client().await?.snapshot().await?, limits(&sim));
            let (mut scan, mut taken) = (snapshot.scan(key(1)..), 0);
            while let Some(page) = scan.next_page().await? {
                taken += page.len();
                sim.sleep(WAY * 4).await;
                let limits = limits();
                match taken == page.len() {
                    true => assert!(limits.iter().all(|rows| *rows <= 32), "{limits:?}"),
                    false => assert!(limits.iter().sum::<u32>() <= 16, "{limits:?}"),
                }
            }
            assert_eq!(taken, 40);
            Ok(())
        });
    }
}

#[test]
fn a_streaming_scan_with_a_limit_of_several_pages_begins_with_few_rows() {
    calm(&[]).run(async |sim| {
        (0..1_000).for_each(|number| sim.cluster().put(key(number), "1"));
        let (snapshot, limits) = (
            client_with(&sim, |_| {}).await?.snapshot().await?,
            limits(&sim),
        );
        let mut scan = snapshot.scan(..).limit(1_000);
        while scan.next_page().await?.is_some() {}
        assert_eq!(limits(), [32, 512, 456]);
        Ok(())
    });
}
