//! Clients that are closed, or dropped, while they work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tikv_core::driver::Driver;
use tikv_core::{Error, ProtocolConfig, TransactionClient, TransactionOptions};
use tikv_tests::kit::Wrapper;

use crate::{Requests, WAY, calm, lock_on, two_phase};

#[test]
fn a_commit_interrupted_by_closing_reports_failure_only_if_it_did_not_commit() {
    for options in [two_phase(), TransactionOptions::optimistic()] {
        cut_off(&options);
    }
}

/// Closes the driver at each moment of a commit.
fn cut_off(options: &TransactionOptions) {
    let mut ends = [0; 3];
    // From the first request to the answer of the last one it takes 240 ms.
    for millis in (0..=250).step_by(5) {
        calm(&["b"]).run(async |sim| {
            let driver = sim.driver();
            let client = sim.client_on(&driver).await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put("a", "1").await?;
            txn.put("b", "1").await?;
            let commit = sim.spawn(txn.commit());
            sim.sleep(Duration::from_millis(millis)).await;
            driver.close();
            let ended = sim.within(Duration::from_secs(1), commit).await;
            let ended = ended.expect("a closed driver answers");

            // What was sent arrives, and the locks that are left expire.
            sim.sleep(Duration::from_secs(5)).await;
            let snapshot = sim.client().await?.snapshot().await?;
            let found = snapshot.batch_get(["a", "b"]).await?;
            assert_eq!(found[0], found[1]);
            let is_committed = found[0].is_some();
            match ended {
                Ok(_) => ends[0] += usize::from(is_committed),
                Err(error) if error.is_undetermined() => ends[1] += 1,
                Err(error) => {
                    assert_eq!(error, Error::Closed);
                    assert!(!is_committed, "closed after {millis} ms");
                    ends[2] += 1;
                }
            }
            Ok(())
        });
    }
    assert!(ends.iter().all(|count| *count > 0), "{ends:?}");
}

#[test]
fn a_dropped_client_no_longer_probes_its_lost_stores() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let driver: Arc<dyn Driver> = Arc::new(sim.driver());
        let connect = || {
            let config = ProtocolConfig::default();
            TransactionClient::connect_on(driver.clone(), sim.pd_endpoints(), config)
        };
        let (kept, dropped) = (connect().await?, connect().await?);
        sim.with_cluster(|cluster, _| (1..=3).for_each(|store| cluster.stop_store(store)));
        let bounded = dropped.with_timeout(Duration::from_millis(500));
        assert!(bounded.snapshot().await?.get("k").await.is_err());
        drop((dropped, bounded));
        sim.sleep(Duration::from_secs(2)).await;

        let before = seen.count("HealthCheck");
        sim.sleep(Duration::from_secs(10)).await;
        assert_eq!(seen.count("HealthCheck"), before);
        drop(kept);
        Ok(())
    });
}

#[test]
fn nothing_is_read_through_a_closed_client() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (snapshot, txn) = (client.snapshot().await?, client.begin().await?);
        snapshot.get("k").await?;
        client.close(Duration::ZERO).await;
        assert_eq!(snapshot.get("k").await, Err(Error::Closed));
        assert_eq!(txn.batch_get(["k"]).await, Err(Error::Closed));
        assert_eq!(snapshot.scan(..).into_vec().await, Err(Error::Closed));
        Ok(())
    });
}

#[test]
fn a_closed_client_is_not_ready() {
    calm(&[]).run(async |sim| {
        let (client, second) = (sim.client().await?, Duration::from_secs(1));
        client.ready(second).await?;
        client.clone().close(second).await;
        assert_eq!(client.ready(second).await, Err(Error::Closed));
        Ok(())
    });
}

#[test]
fn a_panic_in_the_commit_check_is_named_and_releases_the_locks() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        // Only once, and without the panic hook, which would print it.
        let has_panicked = AtomicBool::new(false);
        let check = move |_| match has_panicked.swap(true, Ordering::Relaxed) {
            false => std::panic::resume_unwind(Box::new("no lease")),
            true => Ok(()),
        };
        let options = TransactionOptions::pessimistic().commit_check(check);
        let txn = client.begin_with(options).await?;
        txn.put("a", "1").await?;
        let error = txn.commit().await.unwrap_err().to_string();
        assert_eq!(
            error,
            "a task or callback of the application has panicked: no lease"
        );
        assert_eq!(client.close(Duration::from_secs(1)).await.left, 0);
        assert!(lock_on(&sim, "a").is_none());
        Ok(())
    });
}

#[test]
fn flushed_writes_are_not_read_after_closing() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let options = TransactionOptions::pipelined();
        let txn = client.begin_with(options).await?;
        txn.put("k", "v").await?;
        txn.flush().await?;
        client.close(Duration::ZERO).await;
        assert_eq!(txn.get("k").await, Err(Error::Closed));
        assert_eq!(txn.key_exists("k").await, Err(Error::Closed));
        assert_eq!(txn.batch_get(["k"]).await, Err(Error::Closed));
        Ok(())
    });
}

/// (client-go: `TestBackgroundRunner`)
#[test]
fn periodic_work_ends_with_closing_and_no_work_starts_afterwards() {
    calm(&[]).run(async |sim| {
        let driver = Arc::new(Wrapper::new(Arc::new(sim.driver())));
        let (pd, config) = (sim.pd_endpoints(), ProtocolConfig::default());
        let interval = config.stores.refresh_interval;
        let client = TransactionClient::connect_on(driver.clone(), pd, config).await?;
        client.put("k", "1").await?;
        let seen = Requests::record(&sim);
        sim.sleep(3 * interval + interval / 2).await;
        assert_eq!(seen.count("GetAllStores"), 3);

        client.clone().close(Duration::from_secs(1)).await;
        let spawned = driver.spawned_tasks();
        seen.take();
        assert!(matches!(client.put("k", "2").await, Err(Error::Closed)));
        assert!(matches!(client.get("k").await, Err(Error::Closed)));
        sim.sleep(Duration::from_secs(600)).await;
        assert_eq!(
            (driver.spawned_tasks(), driver.running_tasks()),
            (spawned, 0)
        );
        assert_eq!(seen.take().len(), 0);
        Ok(())
    });
}

#[test]
fn closing_a_client_closes_its_clones() {
    calm(&[]).run(async |sim| {
        let (client, raw) = (sim.client().await?, sim.cluster().raw_client().await?);
        let clone = client.clone();
        assert!(!clone.is_closed() && clone.closed().now_or_never().is_none());
        let waiting = sim.spawn(async move {
            clone.closed().await;
            clone.is_closed()
        });
        sim.sleep(WAY).await;
        client.close(WAY).await;
        assert!(waiting.await && !raw.is_closed());
        raw.clone().close(WAY).await;
        assert!(raw.is_closed() && raw.closed().now_or_never().is_some());
        Ok(())
    });
}
