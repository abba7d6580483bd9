//! The example `election`: no write of a leader is committed outside of its term.

#[path = "../../../io-tokio/examples/election/lease.rs"]
mod lease;

use std::sync::atomic::{AtomicI32, Ordering::Relaxed};

use tikv::{Key, Result, Transaction};
use tikv_mock::{Failure, Faults, Sim, Simulation};
use tokio::time::sleep;

use self::lease::{Lease, TERM, TTL, number};
use tikv_tests::kit::{add_rule, fail};

/// Each term writes a key of its own, so that no write conflict hides a missing check.
fn key_of(term: u64) -> Key {
    format!("work/{term}").into()
}

/// Checks the term at the timestamp of each commit.
fn assert_within_terms(sim: &Sim) {
    let truth = sim.ground_truth();
    for (key, versions) in truth.keys().filter(|it| it.0.starts_with(b"work/")) {
        // The simulator's competing transactions lock a key, or write its value again.
        let value = |at| truth.value(key, at);
        for version in versions
            .iter()
            .filter(|it| value(it.commit_ts) != value((it.commit_ts.as_u64() - 1).into()))
        {
            let term = truth.value(&TERM.into(), version.commit_ts);
            let term = number(term.map(|it| &it[..])).unwrap();
            assert_eq!(key_of(term), *key, "{version:?}");
        }
    }
}

#[test]
fn a_holder_that_is_paused_at_any_request_does_not_commit_after_its_successor() {
    let mut results = Vec::new();
    for paused_at in 0..6 {
        Simulation::seed(1).start_without_faults().run(async |sim| {
            let (first, second) = (sim.client().await?, sim.client().await?);
            let lease = Lease::acquire(&first).await?.unwrap();
            assert!(Lease::acquire(&second).await?.is_none());
            sleep(TTL / 10).await;
            let left = AtomicI32::new(paused_at);
            add_rule(&sim, move |request| {
                let is_of_work = request.store.is_some() && !request.keys.is_empty();
                (is_of_work && left.fetch_sub(1, Relaxed) == 0).then_some(Failure::Delay(TTL * 3))
            });
            let value = "v";
            let work = tokio::spawn(async move {
                lease
                    .transact(async |txn| txn.put(key_of(1), value).await)
                    .await
            });
            let work = async { work.await.unwrap() };
            let successor = async {
                sleep(TTL).await;
                Lease::acquire(&second).await
            };
            let (worked, successor) = tokio::try_join!(work, successor)?;
            assert_eq!(successor.unwrap().term, 2);
            assert_eq!(second.key_exists(key_of(1)).await?, worked.is_some());
            assert_within_terms(&sim);
            results.push(worked.is_some());
            Ok(())
        });
    }
    // After its two reads and its prewrite, it has a commit timestamp before the election.
    assert_eq!(results, [false, false, false, true, true, true]);
}

#[test]
fn a_renewed_lease_outlasts_long_work_but_not_an_outage() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let (first, second) = (sim.client().await?, sim.client().await?);
        let lease = Lease::acquire(&first).await?.unwrap();
        let work = async |txn: Transaction| {
            sleep(TTL * 5).await;
            assert!(Lease::acquire(&second).await?.is_none());
            txn.put(key_of(1), "v").await
        };
        tokio::select! {
            biased;
            worked = lease.transact(work) => assert_eq!(worked?, Some(())),
            lost = lease.keep() => panic!("the lease is lost: {lost:?}"),
        }
        let _outage = sim.cluster().stop_pd();
        tokio::time::timeout(TTL * 11 / 10, lease.keep()).await??;
        Ok(())
    });
}

#[test]
fn a_lease_is_kept_while_renewals_take_almost_half_of_its_time() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let lease = Lease::acquire(&sim.client().await?).await?.unwrap();
        fail(&sim, "Prewrite", Failure::Delay(TTL * 2 / 5));
        assert!(tokio::time::timeout(TTL * 10, lease.keep()).await.is_err());
        Ok(())
    });
}

/// Leads for a while, and then pauses inside a transaction. Returns whether that was committed.
async fn lead_and_pause(lease: &Lease) -> Result<bool> {
    let write_after = async |time| {
        let write = async |txn: Transaction| {
            sleep(time).await;
            txn.put(key_of(lease.term), txn.read_timestamp().to_string())
                .await
        };
        Result::<bool>::Ok(lease.transact(write).await?.is_some())
    };
    tokio::select! {
        biased;
        written = write_after(TTL / 2) => written.map(drop)?,
        lost = lease.keep() => lost?,
    }
    write_after(TTL * (lease.term % 3) as u32).await
}

#[test]
fn leaders_commit_only_within_their_terms_under_faults() {
    let ends = [AtomicI32::new(0), AtomicI32::new(0)];
    for seed in 0..20 {
        let run = Simulation::seed(seed).faults(Faults::all());
        run.start_without_faults().run(async |sim| {
            let clients = [
                sim.client().await?,
                sim.client().await?,
                sim.client().await?,
            ];
            sim.start_faults();
            let candidate = async |index: usize| {
                let client = clients[index].with_timeout(TTL * 10);
                for _ in 0..12 {
                    if let Ok(Some(lease)) = Lease::acquire(&client).await
                        && let Ok(is_committed) = lead_and_pause(&lease).await
                    {
                        ends[usize::from(is_committed)].fetch_add(1, Relaxed);
                    }
                    sleep(TTL / 3).await;
                }
            };
            sim.race(3, candidate).await;
            sim.stop_faults().await;
            assert_within_terms(&sim);
            Ok(())
        });
    }
    assert!(ends.iter().all(|it| it.load(Relaxed) >= 10), "{ends:?}");
}
