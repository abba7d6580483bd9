//! A lock call whose keys were all written after its transaction began.

use tikv_core::TransactionOptions;

use crate::{Requests, calm};

#[test]
fn the_requests_of_a_call_do_not_grow_with_its_newer_versions() {
    for fails_on_locks in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let options = TransactionOptions::pessimistic().fail_on_locks(fails_on_locks);
            let txn = client.begin_with(options).await?;
            let keys = ["a", "b", "c", "d", "e", "f"];
            for key in keys {
                client.put(key, "newer").await?;
            }
            client.current_timestamp().await?;

            let _outage = sim.cluster().stop_pd();
            let seen = Requests::record(&sim);
            let values = txn.batch_get_for_update(keys).await?;
            assert_eq!(values, vec![Some("newer".into()); keys.len()]);
            assert_eq!(seen.count("PessimisticLock"), 3);
            Ok(())
        });
    }
}

#[test]
fn a_call_that_does_not_wait_passes_versions_that_its_client_does_not_know() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let other = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        other.put("a", "newer").await?;
        other.put("b", "newer").await?;
        client.current_timestamp().await?;
        other.put("c", "newer").await?;
        other.put("d", "newer").await?;
        txn.lock_keys(["a", "b", "c", "d"]).no_wait().await?;
        Ok(())
    });
}

#[test]
fn a_statement_reports_the_newest_of_its_conflicts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let _statement = txn.fair_locking()?;
        let mut newest = None;
        for key in ["a", "b", "c"] {
            newest = client.put(key, "newer").await?.commit_ts;
        }
        client.current_timestamp().await?;
        let locked = txn.lock_keys(["a", "b", "c"]).await?;
        assert_eq!(locked.max_conflict_ts(), newest);
        Ok(())
    });
}
