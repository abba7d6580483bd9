//! Lock calls of one transaction that run at the same time.

use std::num::NonZeroU32;
use std::time::Duration;

use futures_util::future::{join, join3, try_join_all};
use tikv_core::Error;
use tikv_mock::Failure;

use crate::{WAY, calm, client_with, fail_once, lock_on};

#[test]
fn a_call_that_waits_delays_only_those_on_its_key() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = client.begin_pessimistic().await?;
        holder.put("a", "0").await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("primary", "1").await?;
        let free = async {
            txn.put("b", "1").await?;
            holder.commit().await
        };
        let (first, second, free) = join3(txn.put("a", "1"), txn.put("a", "2"), free).await;
        first.and(second).and(free)?;
        txn.commit().await?;
        assert_eq!(client.snapshot().await?.get("a").await?, Some("2".into()));
        Ok(())
    });
}

#[test]
fn the_next_call_chooses_the_primary_if_the_first_fails() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["a"]).await?;
        let txn = client.begin_pessimistic().await?;
        let first = txn.lock_keys(["a"]).no_wait().into_future();
        let (first, b, c) = join3(first, txn.put("b", "1"), txn.put("c", "1")).await;
        assert!(matches!(first, Err(Error::Locked(_))));
        b.and(c)?;
        let primary = |key| lock_on(&sim, key).map(|lock| lock.primary);
        assert_eq!(
            ["b", "c"].map(primary),
            [Some("b".into()), Some("b".into())]
        );
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_slow_rollback_does_not_remove_the_lock_of_the_next_call() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["z"]).await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("primary", "1").await?;
        fail_once(&sim, "PessimisticRollback", Failure::Delay(20 * WAY));
        let failing = txn.lock_keys(["a", "z"]).no_wait().into_future();
        let (failed, put) = join(failing, txn.put("a", "1")).await;
        assert!(failed.is_err() && put.is_ok());
        sim.sleep(Duration::from_secs(1)).await;
        assert!(lock_on(&sim, "a").is_some());
        Ok(())
    });
}

#[test]
fn a_deadlock_through_one_of_several_waits_is_detected() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let txns = try_join_all((0..3).map(|_| client.begin_pessimistic())).await?;
        for (txn, key) in txns.iter().zip(["a", "b", "c"]) {
            txn.lock_keys([key]).await?;
        }
        let waits = join(txns[0].put("b", "1"), txns[0].put("c", "1"));
        assert!(sim.within(4 * WAY, waits).await.is_none());
        let closing = txns[2].put("a", "1").await;
        assert!(matches!(closing, Err(Error::Deadlock(_))), "{closing:?}");
        Ok(())
    });
}

#[test]
fn joined_calls_stay_within_the_limit_of_a_store() {
    calm(&[]).run(async |sim| {
        let limit = NonZeroU32::new(4);
        let client = client_with(&sim, |config| config.stores.max_in_flight = limit).await?;
        let txn = client.begin_pessimistic().await?;
        try_join_all((0..100).map(|key| txn.put(key.to_string(), "1"))).await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_statement_reports_commits_that_an_earlier_call_did_not_see_as_conflicts() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let txn = client.begin_pessimistic().await?;
        txn.put("primary", "1").await?;
        other.put("b", "1").await?;
        let written = other.put("a", "1").await?;
        // The conflict on `b` raises the `for_update_ts`, at which the second call locks `a`.
        let (first, second, statement) = join3(
            txn.get_for_update("b"),
            txn.batch_get_for_update(["a", "b"]),
            async { txn.fair_locking() },
        )
        .await;
        first.and(second)?;
        let conflict_ts = txn.lock_keys(["a"]).await?.max_conflict_ts();
        assert!(conflict_ts >= written.commit_ts, "{conflict_ts:?}");
        statement?.finish().await?;
        Ok(())
    });
}
