//! Calls with `with_retries(false)`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tikv_core::{Error, Transaction};
use tikv_mock::Failure;

use crate::{
    Request, Requests, WAY, add_rule, calm, fail_once, keep_busy, leader_of, lock_on, put,
    split_at, writing,
};

#[test]
fn without_retries_a_call_fails_where_it_would_back_off() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let patient = client.snapshot().await?;
        let hasty = patient.with_retries(false);
        hasty.get("a").await?;

        keep_busy(&sim, "a", "Get", 2);
        let began = sim.now();
        let error = hasty.get("b").await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
        assert!(error.to_string().contains("busy"), "{error}");
        assert!(sim.now() - began <= WAY * 6);
        assert_eq!(patient.get("b").await?, None);

        // The store names the new regions, so this needs no backoff.
        split_at(&sim, &["c"]);
        assert_eq!(hasty.get("d").await?, None);

        let _outage = sim.cluster().stop_pd();
        let began = sim.now();
        let error = hasty.get("x").await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
        let error = client.with_retries(false).begin().await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
        assert!(sim.now() - began < Duration::from_secs(7));
        Ok(())
    });
}

#[test]
fn without_retries_a_commit_does_not_wait_for_a_lock_or_repeat_a_lost_request() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().leave_lock("k", Duration::from_secs(60));
        let txn = writing(&client, &["k"]).await?;
        txn.set_retries(false);
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        assert!(
            matches!(&error, Error::Locked(lock) if lock.key == "k".into()),
            "{error:?}"
        );
        assert!(sim.now() - began < Duration::from_secs(1));

        let txn = writing(&client.with_retries(false), &["a"]).await?;
        fail_once(&sim, "Commit", Failure::LoseReply);
        let error = txn.commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(sim.cluster().get("a"), Some("1".into()));
        Ok(())
    });
}

#[test]
fn background_work_retries_although_calls_do_not() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?.with_retries(false);
        let is_secondary = |it: &Request| it.is("Commit") && it.keys == ["x".into()];
        let (requests, mut failures) = (Requests::record(&sim), vec![Failure::ServerIsBusy; 2]);
        add_rule(&sim, move |it| failures.pop_if(|_| is_secondary(it)));
        writing(&client, &["a", "x"]).await?.commit().await?;
        sim.sleep(Duration::from_secs(15)).await;
        assert!(lock_on(&sim, "x").is_none());
        assert!(requests.count_if(is_secondary) > 2);
        Ok(())
    });
}

#[test]
fn calls_without_retries_leave_a_former_leader_that_names_no_successor() {
    for failure in [
        Failure::NotLeader,
        Failure::ServerIsBusy,
        Failure::StaleCommand,
    ] {
        for command in ["Get", "BatchGet", "Scan", "Prewrite"] {
            let failure = failure.clone();
            calm(&["m"]).run(async move |sim| {
                let client = sim.client().await?;
                put(&client, "1").await?;
                let (former, _) = sim.with_cluster(|cluster, _| leader_of(cluster, "k"));
                sim.cluster().move_leader_of("k");
                let refusal = failure.clone();
                add_rule(&sim, move |request| {
                    let is_refused = request.store == Some(former) && request.is(command);
                    is_refused.then(|| refusal.clone())
                });
                let hasty = client.with_retries(false);
                let mut results = Vec::new();
                for _ in 0..3 {
                    let snapshot = hasty.snapshot().await?;
                    results.push(match command {
                        "Get" => snapshot.get("k").await.map(drop),
                        "BatchGet" => snapshot.batch_get(["j", "k"]).await.map(drop),
                        "Scan" => snapshot.scan("a".."l").into_vec().await.map(drop),
                        _ => put(&hasty, "2").await.map(drop),
                    });
                    sim.sleep(Duration::from_secs(1)).await;
                }
                // The second call starts the reload.
                let ends = (results[0].is_ok(), results[2].is_ok());
                assert_eq!(ends, (false, true), "{failure:?} {command}: {results:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn without_retries_transact_starts_again_after_a_conflict_and_ends_at_a_live_lock() {
    calm(&[]).run(async |sim| {
        let (client, attempts) = (sim.client().await?, AtomicU32::new(0));
        let hasty = client.with_retries(false);
        let body = async |txn: Transaction| {
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                put(&client, "other").await?;
            }
            txn.put("k", "1").await
        };
        hasty.transact(body).await?;
        assert_eq!(attempts.load(Ordering::Relaxed), 2);

        let holder = client.begin_pessimistic().await?;
        holder.put("k", "0").await?;
        let error = hasty.transact(body).await.unwrap_err();
        assert!(matches!(error, Error::Locked(_)), "{error:?}");
        assert_eq!(attempts.load(Ordering::Relaxed), 3);
        holder.rollback().await?;
        Ok(())
    });
}
