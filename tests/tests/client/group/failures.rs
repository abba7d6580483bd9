//! The results of calls whose group does not commit.

use tikv_core::Outcome;

use super::*;
use crate::{fail, fail_once};

#[test]
fn no_result_and_no_retry_has_the_write_of_a_dropped_call() {
    calm(&[]).run(async |sim| {
        let (client, other) = (grouping(&sim).await?, grouping(&sim).await?);
        let (_idle, mut seen) = (idle_calls(&client), Vec::new());
        fail_once(&sim, "Prewrite", Failure::Delay(10 * TRIP));
        let dropped = async {
            let call = Box::pin(client.update("k", |_| Update::put("1")));
            drop(futures_util::future::select(call, Box::pin(sim.sleep(4 * TRIP))).await);
            other.put("k", "2").await.unwrap();
        };
        let keep = client.update("k", |old| {
            seen.push(number(old));
            Update::Keep
        });
        let fails = client.try_update("k", |old| {
            Err::<_, Box<dyn std::error::Error>>(number(old).to_string().into())
        });
        let ((), kept, failed) = join!(dropped, keep, fails);
        let kept = kept?;
        assert_eq!(seen, [1, 2]);
        assert_eq!((number(kept.previous), kept.committed.commit_ts), (2, None));
        assert_eq!(failed.unwrap_err().to_string(), "2");
        assert_eq!(number(client.get("k").await?), 2);
        Ok(())
    });
}

#[test]
fn a_group_of_read_only_updates_and_dropped_calls_sends_no_prewrite() {
    calm(&[]).run(async |sim| {
        let (client, requests) = (grouping(&sim).await?, Requests::record(&sim));
        let _idle = idle_calls(&client);
        let put = begin(client.put("k", "1"));
        let keeps = try_join_all((0..5).map(|_| client.update("k", |_| Update::Keep)));
        let dropped = sim.sleep(3 * WAY).map(|()| drop(put));
        within(&sim, 2 * TRIP, join(keeps, dropped)).await.0?;
        sim.sleep(SECOND).await;
        assert_eq!((requests.count("Get"), requests.count("Prewrite")), (1, 0));
        Ok(())
    });
}

#[test]
fn settle_waits_a_second_for_a_shared_commit_and_then_the_others_retry() {
    for (delay, settle_timeout, expected) in [
        (20 * TRIP, 10 * SECOND, 6),
        (20 * TRIP, 20 * TRIP, 5),
        (2 * SECOND, 10 * SECOND, 5),
    ] {
        calm(&[]).run(async |sim| {
            let client = grouping(&sim).await?;
            let _idle = idle_calls(&client);
            fail_once(&sim, "Prewrite", Failure::Delay(delay));
            let settler = client.with_timeout(settle_timeout);
            let settled = async {
                match client.with_timeout(5 * TRIP).update("k", increment).await {
                    Err(Error::Undetermined(commit)) => {
                        settler.settle(commit.token().unwrap()).await
                    }
                    other => panic!("{other:?}"),
                }
            };
            let (outcome, _) = futures_util::try_join!(settled, increments(&client, 5))?;
            assert_eq!(
                outcome == Outcome::NotCommitted,
                expected == 5,
                "{outcome:?}"
            );
            assert_eq!(number(client.get("k").await?), expected);
            Ok(())
        });
    }
}

#[test]
fn all_writes_of_an_undetermined_commit_get_its_token() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        fail(&sim, "Prewrite", Failure::LoseReply);
        let writes = join_all((0..5).map(|_| client.update("k", increment)));
        let (writes, kept) = join(writes, client.update("k", |_| Update::Keep)).await;
        let tokens = Vec::from_iter(writes.into_iter().map(|write| match write {
            Err(Error::Undetermined(commit)) => commit.token().unwrap().clone(),
            other => panic!("{other:?}"),
        }));
        assert!(tokens.iter().all(|token| *token == tokens[0]));
        assert!(matches!(
            client.settle(&tokens[0]).await?,
            Outcome::Committed(_)
        ));
        assert_eq!(number(kept?.value), 5);
        Ok(())
    });
}

#[test]
fn a_timeout_behind_a_lock_is_definite_and_names_the_key() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let (_idle, holder) = (idle_calls(&client), client.begin_pessimistic().await?);
        holder.lock_keys(["k"]).await?;
        let hurried = client.with_timeout(SECOND / 2);
        let hurried = async || join_all((0..5).map(|_| hurried.update("k", increment))).await;
        let mut results = hurried().await;
        futures_util::try_join!(increments(&client, 5), async {
            results.extend(hurried().await);
            for error in results.into_iter().map(Result::unwrap_err) {
                assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
                assert!(error.to_string().contains("key k"), "{error}");
            }
            holder.rollback().await
        })?;
        assert_eq!(number(client.get("k").await?), 5);
        Ok(())
    });
}

#[test]
fn in_an_outage_each_call_keeps_its_own_limit() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let (_idle, stopped) = (idle_calls(&client), sim.cluster().stop_pd());
        let (short, long) = (
            client.with_timeout(SECOND),
            client.with_timeout(300 * SECOND),
        );
        let (short, default, long, ()) = join!(
            within(&sim, SECOND, short.put("k", "1")),
            client.put("l", "1"),
            long.put("m", "1"),
            sim.sleep(200 * SECOND).map(|()| drop(stopped)),
        );
        assert!(
            short.as_ref().unwrap_err().to_string().contains("PD"),
            "{short:?}"
        );
        assert!(matches!(default, Err(Error::Unavailable(_))), "{default:?}");
        Ok(long.map(drop)?)
    });
}

#[test]
fn closing_ends_all_calls_with_their_true_results() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let calls = join_all((0..300).map(|_| client.update("k", increment)));
        let closed = sim.sleep(5 * WAY).then(|()| client.clone().close(SECOND));
        let (results, closed) = join(calls, closed).await;
        let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
        assert_eq!((errors, closed.left), (vec![Error::Closed; 44], 0));
        assert_eq!(number(sim.client().await?.get("k").await?), 256);
        Ok(())
    });
}

#[test]
fn an_expired_lock_is_resolved_at_once() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        sim.cluster().leave_lock("b0", SECOND);
        sim.sleep(2 * SECOND).await;
        let _idle = idle_calls(&client);
        within(&sim, 8 * TRIP, puts(&client, 5)).await?;
        Ok(())
    });
}

#[test]
fn calls_without_a_timeout_wait_for_a_lock_only_once() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let put = async |index: u32| {
            sim.sleep(70 * WAY * index).await;
            let result = within(&sim, 100 * SECOND, client.put("k", "1")).await;
            assert!(matches!(result, Err(Error::Locked(_))), "{result:?}");
        };
        join_all((0..5).map(put)).await;
        Ok(holder.rollback().await?)
    });
}
