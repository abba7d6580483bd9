//! The service in simulations.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::TransactionOptions;
use tikv_core::driver::Driver;
use tikv_mock::cluster::key;
use tikv_mock::{Fault, Faults, Sim, Simulation};
use tikv_proto::cdcpb::event::LogType;

use super::call::{Call, Item, brief, registration};

#[test]
fn a_call_is_silent_during_a_partition_and_has_no_gap() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..20 {
        let simulation = Simulation::seed(seed).faults(Faults::none());
        simulation.start_without_faults().run(async |sim| {
            let tikv = sim.cluster();
            let mut call = Call::of(tikv, "a").await;
            assert_eq!(brief(&call.read_for(3_000).await)[0], "Initialized");
            sim.partition_from_clients(registration(tikv, "a").0, Duration::from_secs(3));
            tikv.put("a", "1");
            let mut read = brief(&call.read_for(2_900).await);
            read.retain(|it| it != "resolved");
            assert!(read.iter().all(|it| it == "end"), "{read:?}");
            read.extend(brief(&call.read_for(2_000).await));
            read.retain(|it| it != "resolved");
            outcomes.insert(read.join(", "));
            Ok(())
        });
    }
    assert_eq!(Vec::from_iter(outcomes), ["Prewrite a, Commit a", "end"]);
}

#[test]
fn a_registration_with_inverted_bounds_fails_the_run() {
    let failure = Simulation::seed(1)
        .faults(Faults::none())
        .try_run(async |sim| {
            let tikv = sim.cluster();
            let (store, mut request) = registration(tikv, "a");
            (request.start_key, request.end_key) = (key::encode(b"z"), key::encode(b"a"));
            let call = Call::open(tikv, tikv.driver(), (store, request)).await;
            call.unwrap().read_for(1_000).await;
            Ok(())
        });
    let text = failure.unwrap_err().to_string();
    assert!(text.contains("start key is above its end key"), "{text}");
}

/// Follows one registration of the region of a key. Checks at its end that it has got exactly the
/// commits up to its last resolved timestamp, and returns their number.
async fn follow(sim: &Sim, driver: Arc<dyn Driver>, key: &str) -> usize {
    let tikv = sim.cluster();
    let (store, request) = registration(tikv, key);
    let region = sim.with_cluster(|it, _| it.region(request.region_id).cloned().unwrap());
    let Ok(mut call) = Call::open(tikv, driver, (store, request)).await else {
        return 0;
    };
    let (mut commits, mut resolved) = (BTreeSet::new(), 0);
    let read = call.read_for(1_000).await;
    if read.iter().any(|item| matches!(item, Item::Resolved(_))) {
        let locks = |kind| -> BTreeSet<_> {
            let rows = read.iter().filter_map(|item| match item {
                Item::Row(row) if row.r#type() == kind => Some((row.start_ts, row.key.clone())),
                _ => None,
            });
            rows.collect()
        };
        assert!(locks(LogType::Commit).is_subset(&locks(LogType::Prewrite)));
    }
    for item in read {
        match item {
            Item::Row(row) if matches!(row.r#type(), LogType::Commit | LogType::Committed) => {
                assert!(row.commit_ts > resolved, "{row:?} after {resolved}");
                commits.insert((row.commit_ts, row.key.to_vec()));
            }
            Item::Resolved(it) => resolved = resolved.max(it.ts),
            _ => {}
        }
    }
    commits.retain(|(commit_ts, _)| *commit_ts <= resolved);
    let truth = sim.ground_truth();
    let keys = truth
        .keys()
        .filter(|it| region.contains(&key::encode(it.0)));
    let versions = keys.flat_map(|(key, versions)| versions.iter().map(move |it| (key, it)));
    let expected: BTreeSet<_> = versions
        .filter(|(_, it)| it.what != tikv_mock::check::VersionKind::Lock)
        .map(|(key, it)| (it.commit_ts.as_u64(), key.to_vec()))
        .filter(|(commit_ts, _)| *commit_ts <= resolved)
        .collect();
    assert_eq!(commits, expected);
    expected.len()
}

#[test]
fn resolved_timestamps_hold_under_faults() {
    let mut checked = 0;
    for seed in 0..8 {
        // GC would remove versions that the scans are expected to return.
        let faults = Faults::all().without(Fault::Gc);
        let simulation = Simulation::seed(seed).faults(faults);
        simulation.start_without_faults().run(async |sim| {
            let client = sim.cluster().client().await?;
            let (runtime, driver) = (sim.runtime(), sim.cluster().driver());
            let service = sim.cluster().change_data();
            service.set_resolved_ts_interval(Duration::from_millis(50));
            sim.start_faults();
            let has_written = Cell::new(false);
            let write = async {
                for round in 0..60 {
                    let options = TransactionOptions::optimistic().one_pc(round % 3 == 0);
                    let options = options.async_commit(round % 2 == 0);
                    if let Ok(txn) = client.begin_with(options).await {
                        for key in [round % 7, round % 5 + 7] {
                            let _ = txn.put(format!("k{key}"), vec![1; round * 9]).await;
                        }
                        let _ = txn.commit().await;
                    }
                    runtime.sleep(Duration::from_millis(100)).await;
                }
                has_written.set(true);
            };
            let read = async {
                while !has_written.get() {
                    checked += follow(&sim, driver.clone(), "k0").await;
                    runtime.sleep(Duration::from_millis(20)).await;
                }
            };
            futures_util::future::join(write, read).await;
            sim.stop_faults().await;
            Ok(())
        });
    }
    assert!(checked > 100, "{checked}");
}
