//! Scans whose rows are locked, as job queues need them.

use std::time::Duration;

use tikv_core::{Error, KeyRange, KvPair, Result, TransactionClient, TransactionOptions};
use tikv_mock::Failure;

use crate::{Requests, calm, client_with, fail_once, lock_on, two_phase, uneven, until_locked};

async fn add_jobs(client: &TransactionClient) -> Result<()> {
    let jobs = ["1", "2", "3", "4"].map(|n| (format!("job/{n}"), n));
    client
        .transact(async |txn| txn.batch_put(jobs.clone()).await)
        .await
}

fn names(rows: &[KvPair]) -> Vec<String> {
    let name = |row: &KvPair| String::from_utf8_lossy(row.value()).into_owned();
    rows.iter().map(name).collect()
}

#[test]
fn skip_locked_returns_only_rows_that_no_other_transaction_has_locked() {
    calm(&["job/3"]).run(async |sim| {
        let client = sim.client().await?;
        add_jobs(&client).await?;
        let range = || KeyRange::prefix("job/");
        let (one, other) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        let rows = one
            .scan_for_update(range())
            .skip_locked()
            .limit(2)
            .into_vec()
            .await?;
        assert_eq!(names(&rows), ["1", "2"]);
        assert!(lock_on(&sim, "job/3").is_none(), "no more than the limit");
        let mut jobs = other.scan_for_update(range()).reverse().skip_locked();
        assert_eq!(names(&Vec::from_iter(jobs.try_next().await?)), ["4"]);
        assert_eq!(names(&jobs.into_vec().await?), ["3"]);
        // Nobody is waited for, and deleted rows are gone.
        one.delete("job/1").await?;
        one.commit().await?;
        let rest = client.begin_pessimistic().await?;
        let rows = rest
            .scan_for_update(range())
            .skip_locked()
            .into_vec()
            .await?;
        assert_eq!(names(&rows), ["2"]);
        Ok(())
    });
}

#[test]
fn rows_are_locked_and_have_their_newest_value() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        add_jobs(&client).await?;
        let txn = client.begin_pessimistic().await?;
        client
            .transact(async |other| other.put("job/2", "new").await)
            .await?;
        txn.put("job/0", "own").await?;
        txn.delete("job/4").await?;
        let before = seen.count("PessimisticLock");
        let rows = txn.scan_for_update(KeyRange::all()).into_vec().await?;
        assert_eq!(names(&rows), ["own", "1", "new", "3"]);
        assert_eq!(
            seen.count("PessimisticLock"),
            before + 1,
            "all rows at once"
        );
        let options = TransactionOptions::pessimistic().lock_timeout(Duration::ZERO);
        let other = client.begin_with(options).await?;
        let locked = other.scan_for_update(KeyRange::all()).into_vec().await;
        assert!(matches!(locked, Err(Error::Locked(_))));
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn an_optimistic_transaction_fails_if_a_row_has_changed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        add_jobs(&client).await?;
        let txn = client.begin().await?;
        let rows = txn
            .scan_for_update(KeyRange::all())
            .limit(2)
            .into_vec()
            .await?;
        assert_eq!(names(&rows), ["1", "2"]);
        client
            .transact(async |other| other.put("job/2", "new").await)
            .await?;
        txn.put("sum", "3").await?;
        assert!(txn.commit().await.unwrap_err().is_conflict());
        let txn = client.begin().await?;
        let skips = txn
            .scan_for_update(KeyRange::all())
            .skip_locked()
            .into_vec()
            .await;
        assert!(matches!(skips, Err(Error::InvalidArgument { .. })));
        Ok(())
    });
}

#[test]
fn a_scan_returns_own_writes_made_after_it_locked_the_rows() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for skips in [true, false] {
            add_jobs(&client).await?;
            let txn = client.begin_pessimistic().await?;
            let mut jobs = txn.scan_for_update(KeyRange::prefix("job/"));
            if skips {
                jobs = jobs.skip_locked();
            }
            jobs.try_next().await?;
            txn.delete("job/2").await?;
            txn.put("job/3", "new").await?;
            assert_eq!(names(&jobs.into_vec().await?), ["new", "4"]);
            txn.rollback().await?;
        }
        Ok(())
    });
}

#[test]
fn a_late_rollback_does_not_free_the_rows_that_were_returned() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        add_jobs(&client).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["job/4"]).await?;
        let delay = Duration::from_secs(35);
        fail_once(&sim, "PessimisticRollback", Failure::Delay(delay));
        let mut workers = Vec::new();
        for expected in [&["1", "2", "3"][..], &[]] {
            let txn = client.begin_pessimistic().await?;
            let rows = txn.scan_for_update(..).skip_locked().into_vec().await?;
            assert_eq!(names(&rows), expected);
            workers.push(txn);
            sim.sleep(delay).await;
        }
        Ok(())
    });
}

#[test]
fn a_late_rollback_does_not_remove_the_locks_of_a_scan_in_a_statement() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        add_jobs(&client).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["job/4"]).await?;
        let delay = Duration::from_secs(35);
        fail_once(&sim, "PessimisticRollback", Failure::Delay(delay));
        // A statement locks at the timestamp of its reads, which the rollback covers.
        let txn = client.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        txn.scan_for_update(..).skip_locked().into_vec().await?;
        statement.finish().await?;
        sim.sleep(delay).await;
        assert!(crate::lock_on(&sim, "job/2").is_some());
        txn.delete("job/2").await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn concurrent_locks_after_a_repeated_rollback_do_not_back_off() {
    for seed in 1..12 {
        uneven(seed).run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let jobs = (0..100).map(|n| (format!("job/{n:02}"), "1"));
            client.batch_put(jobs).await?;
            let holder = client.begin_pessimistic().await?;
            holder.lock_keys(["job/99"]).await?;
            fail_once(&sim, "PessimisticRollback", Failure::NotLeader);
            let client = client.with_timeout(Duration::from_secs(1));
            let txn = client.begin_pessimistic().await?;
            let rows = txn.scan_for_update(..).skip_locked().into_vec().await?;
            assert_eq!(rows.len(), 99);
            Ok(())
        });
    }
}

#[test]
fn skip_locked_sends_few_lock_scans_for_many_prewritten_rows() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let job = |number| format!("job/{number:03}");
        (0..=100).for_each(|number| sim.cluster().put(job(number), "1"));
        let client = client_with(&sim, |_| {}).await?;
        let writer = client.begin_with(two_phase()).await?;
        writer.batch_put((0..100).map(|n| (job(n), "2"))).await?;
        fail_once(&sim, "Commit", Failure::Delay(Duration::from_secs(15)));
        let _commit = sim.spawn(writer.commit());
        until_locked(&sim, "job/099").await;
        let txn = client.begin_pessimistic().await?;
        let row = txn.scan_for_update(..).skip_locked().try_next().await?;
        assert!(row.is_some());
        assert!((1..=8).contains(&seen.count("ScanLock")));
        Ok(())
    });
}

#[test]
fn a_scan_for_update_that_is_reversed_after_a_row_returns_the_rest_in_descending_order() {
    for is_undone in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            add_jobs(&client).await?;
            let txn = client.begin_pessimistic().await?;
            let savepoint = txn.savepoint();
            txn.put("job/3", "3").await?;
            let mut scan = txn.scan_for_update(KeyRange::prefix("job/"));
            scan.try_next().await?;

            let scan = scan.reverse();
            if is_undone {
                txn.rollback_to(savepoint)?;
            }
            assert_eq!(names(&scan.into_vec().await?), ["4", "3", "2"]);
            txn.rollback().await?;
            Ok(())
        });
    }
}
