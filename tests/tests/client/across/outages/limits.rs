//! The limits that end a call before its timeout, and those that do not.

use std::num::NonZeroU32;

use futures_util::join;
use tikv_core::{Error, HttpRequest};
use tikv_mock::Failure;

use super::{Fault, SECOND, connect, connect_with, long_run, timed};
use crate::{clear_rules, fail, writing};

#[test]
fn a_budget_applies_without_a_time_limit_or_if_the_program_has_set_it() {
    for (limit, seconds) in [
        ("none", 30..=34),
        ("timeout", 100..=100),
        ("retry timeout", 100..=100),
        ("both", 10..=10),
        ("weight", 30..=34),
        ("configured weight", 15..=19),
    ] {
        long_run(&[]).run(async |sim| {
            let (client, network) = connect_with(&sim, |config| {
                if limit == "configured weight" {
                    config.backoff_weight = NonZeroU32::MIN;
                }
            })
            .await?;
            let limited = client.with_timeout(100 * SECOND);
            let client = match limit {
                "none" => client,
                "retry timeout" => client.with_retry_timeout(100 * SECOND),
                "both" => limited.with_retry_timeout(10 * SECOND),
                "weight" => limited.with_backoff_weight(NonZeroU32::new(2).unwrap()),
                _ => limited,
            };
            network.fail(None, Fault::Refuse);
            let (result, took) = timed(&sim, client.begin()).await;
            assert!(
                result.is_err() && seconds.contains(&took.as_secs()),
                "{limit}: {took:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn a_call_that_joins_a_lookup_fails_after_its_own_backoff_budget() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        network.fail(None, Fault::Refuse);
        let later = async {
            sim.sleep(10 * SECOND).await;
            timed(&sim, client.get("k")).await
        };
        let (_, (result, took)) = join!(client.get("k"), later);
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
        assert_eq!(took.as_secs(), 40);
        Ok(())
    });
}

#[test]
fn each_phase_of_a_commit_outlasts_its_budget() {
    for (command, failure, seconds) in [
        ("Prewrite", Failure::ServerIsBusy, 700),
        ("Commit", Failure::NotLeader, 200),
    ] {
        long_run(&[]).run(async |sim| {
            let client = connect(&sim).await?.0.with_timeout(800 * SECOND);
            let (txn, failure) = (writing(&client, &["k"]).await?, failure.clone());
            fail(&sim, command, failure.clone());
            let commit = sim.spawn(txn.commit());
            sim.sleep(seconds * SECOND).await;
            clear_rules(&sim);
            commit.await?;
            Ok(())
        });
    }
}

#[test]
fn http_requests_may_time_out_until_the_timeout_of_the_call() {
    long_run(&[]).run(async |sim| {
        let (client, network) = connect(&sim).await?;
        network.set(|label, _| (label == "Http").then_some(Fault::Hang));
        let pd = client.with_timeout(300 * SECOND).pd();
        let (_, took) = timed(&sim, pd.http(HttpRequest::get("/pd/api/v1/stores"))).await;
        assert_eq!(took, 300 * SECOND);
        Ok(())
    });
}

#[test]
fn a_retry_timeout_does_not_end_a_queued_lock_call() {
    long_run(&[]).run(async |sim| {
        let client = connect(&sim).await?.0.with_retry_timeout(SECOND);
        let (holder, txn) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder.put("k", "held").await?;
        let release = async {
            sim.sleep(3 * SECOND).await;
            holder.rollback().await
        };
        let ended = join!(txn.put("k", "1"), txn.put("z", "1"), release);
        assert_eq!(ended, (Ok(()), Ok(()), Ok(())));
        Ok(())
    });
}

#[test]
fn no_batch_starts_after_one_has_failed() {
    let keys = ["b", "c", "d", "e", "f", "g"];
    long_run(&keys).run(async |sim| {
        let (client, _) = connect_with(&sim, |it| it.txn.commit_concurrency = 2).await?;
        let txn = client
            .with_retry_timeout(2 * SECOND)
            .begin_pessimistic()
            .await?;
        txn.put("a", "1").await?;
        fail(&sim, "PessimisticLock", Failure::ServerIsBusy);
        let (result, took) = timed(&sim, txn.lock_keys(keys)).await;
        assert!(result.is_err() && took < 3 * SECOND, "{took:?}");
        Ok(())
    });
}
