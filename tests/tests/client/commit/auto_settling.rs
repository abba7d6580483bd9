//! `with_auto_settle`. The workload `exactly-once` checks its results under faults.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::{join, join_all};
use tikv_core::error::Undetermined;
use tikv_core::wire::Response;
use tikv_core::{
    CommitMode, Error, Outcome, Result, Transaction, TransactionClient, TransactionOptions, Update,
};
use tikv_mock::{Failure, Sim};
use tikv_proto::kvrpcpb::{CheckTxnStatusResponse, KeyError};

use crate::txn::gc::safe_point::collect_garbage;
use crate::{Requests, SECOND, calm, clear_rules, fail, fail_once, two_phase};

const LIMIT: Duration = Duration::from_secs(30);

/// The options of each commit mode, with the request that decides it.
fn modes() -> [(&'static str, TransactionOptions); 7] {
    [
        ("Prewrite", TransactionOptions::optimistic()),
        ("Prewrite", TransactionOptions::optimistic().one_pc(false)),
        ("Prewrite", TransactionOptions::pessimistic()),
        ("Commit", two_phase()),
        (
            "Commit",
            TransactionOptions::pessimistic().async_commit(false),
        ),
        ("Commit", TransactionOptions::serializable()),
        ("Commit", TransactionOptions::pipelined()),
    ]
}

async fn settling_client(sim: &Sim) -> Result<TransactionClient> {
    let client = sim.client().await?;
    Ok(client.with_timeout(SECOND).with_auto_settle(LIMIT))
}

/// Writes the number of its run to two regions, and returns that number.
async fn write_run(txn: Transaction, runs: &AtomicU32) -> Result<String> {
    let run = (runs.fetch_add(1, Relaxed) + 1).to_string();
    txn.get("read").await?;
    txn.batch_put([("key", run.clone()), ("z", run.clone())])
        .await?;
    txn.flush().await?;
    Ok(run)
}

/// Checks both keys of [`write_run`] after all late requests have arrived.
async fn assert_stored(sim: &Sim, expected: Option<&'static str>) {
    clear_rules(sim);
    sim.sleep(LIMIT).await;
    for key in ["key", "z"] {
        assert_eq!(sim.cluster().get(key), expected.map(Into::into), "{key}");
    }
    sim.cluster().assert_no_locks();
}

#[track_caller]
fn undetermined<T: std::fmt::Debug>(result: Result<T>) -> Undetermined {
    match result {
        Err(Error::Undetermined(commit)) => *commit,
        other => panic!("{other:?} is determined"),
    }
}

#[test]
fn a_commit_whose_responses_are_lost_returns_the_output_of_its_closure() {
    for (command, options) in modes() {
        calm(&["m"]).run(async |sim| {
            let (client, runs) = (settling_client(&sim).await?, AtomicU32::new(0));
            fail(&sim, command, Failure::LoseReply);
            let output = client.transact_with(options, |txn| write_run(txn, &runs));
            assert_eq!(output.await?, "1");
            assert_stored(&sim, Some("1")).await;
            Ok(())
        });
    }
}

#[test]
fn a_commit_that_is_late_at_its_timeout_fails_and_never_takes_effect() {
    for (command, options) in modes() {
        calm(&["m"]).run(async |sim| {
            let (client, runs) = (settling_client(&sim).await?, AtomicU32::new(0));
            fail(&sim, command, Failure::Delay(SECOND * 5));
            let output = client.transact_with(options, |txn| write_run(txn, &runs));
            let error = output.await.unwrap_err();
            assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
            assert_stored(&sim, None).await;
            Ok(())
        });
    }
}

#[test]
fn a_commit_that_is_rolled_back_before_its_timeout_runs_again() {
    for (command, options) in modes() {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?.with_auto_settle(LIMIT);
            let runs = AtomicU32::new(0);
            // Without a timeout, the commit ends when its backoff budget is used up.
            fail(&sim, command, Failure::StaleCommand);
            let output = client.transact_with(options, |txn| {
                if runs.load(Relaxed) > 0 {
                    clear_rules(&sim);
                }
                write_run(txn, &runs)
            });
            assert_eq!(output.await?, "2");
            assert_stored(&sim, Some("2")).await;
            Ok(())
        });
    }
}

#[test]
fn a_write_in_one_call_returns_the_timestamp_of_its_settled_commit() {
    calm(&["m"]).run(async |sim| {
        let client = settling_client(&sim).await?;
        sim.cluster().put("deleted", "old");
        fail(&sim, "Prewrite", Failure::LoseReply);
        let updated = client.update("updated", |_| Update::put("v")).await?;
        assert_eq!(updated.value, Some("v".into()));
        for (key, committed) in [
            ("updated", updated.committed),
            ("put", client.put("put", "v").await?),
            ("inserted", client.insert("inserted", "v").await?),
            ("z", client.batch_put([("a", "v"), ("z", "v")]).await?),
        ] {
            let stored = client.snapshot().await?.get_with_commit_ts(key).await?;
            assert_eq!(stored.map(|it| it.1), committed.commit_ts, "{key}");
        }
        assert!(client.delete("deleted").await?.commit_ts.is_some());
        assert_eq!(sim.cluster().get("deleted"), None);
        Ok(())
    });
}

#[test]
fn each_call_of_a_group_settles_within_its_own_limit() {
    for (failure, has_timeout, confirmed) in [
        (Failure::LoseReply, true, 1..=8),
        (Failure::StaleCommand, true, 0..=0),
        (Failure::StaleCommand, false, 8..=8),
    ] {
        calm(&[]).run(async |sim| {
            let mut client = sim.client().await?.with_group_commit();
            if has_timeout {
                client = client.with_timeout(SECOND * 5);
            }
            let client = client.with_auto_settle(LIMIT);
            client.put("count", "").await?;
            let requests = Requests::record(&sim);
            fail(&sim, "Prewrite", failure);
            let append =
                |old: Option<bytes::Bytes>| Update::put([&old.unwrap(), &b"x"[..]].concat());
            let updates = join_all((0..8).map(|_| client.update("count", append)));
            let repair = async {
                sim.sleep(SECOND * 120).await;
                clear_rules(&sim);
            };
            let (results, ()) = join(updates, repair).await;
            assert!(requests.count("CheckTxnStatus") > 0);
            for error in results.iter().filter_map(|it| it.as_ref().err()) {
                assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
            }
            let count = results.iter().flatten().count();
            assert!(confirmed.contains(&count), "{count} are confirmed");
            sim.sleep(LIMIT).await;
            assert_eq!(sim.cluster().get("count").unwrap().len(), count);
            Ok(())
        });
    }
}

#[test]
fn an_explicit_commit_that_is_rolled_back_is_retryable_and_leaves_no_locks() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?.with_retries(false);
        let txn = client
            .with_auto_settle(LIMIT)
            .begin_with(two_phase())
            .await?;
        write_run(txn.clone(), &AtomicU32::new(0)).await?;
        fail(&sim, "Commit", Failure::StaleCommand);
        let error = txn.clone().commit().await.unwrap_err();
        assert!(matches!(error, Error::Restart { .. }), "{error}");
        txn.rollback_checked().await?;
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

#[test]
fn a_commit_stays_undetermined_with_its_token_only_when_the_limit_has_passed() {
    let refusal = Response::CheckTxnStatus(CheckTxnStatusResponse {
        error: Some(Box::new(KeyError {
            abort: "refused".into(),
            ..Default::default()
        })),
        ..Default::default()
    });
    for failure in [Failure::NotLeader, Failure::Reply(Box::new(refusal))] {
        calm(&[]).run(async |sim| {
            // These limits would end the retries of an ordinary call sooner.
            let client = settling_client(&sim).await?.with_retries(false);
            let client = client.with_retry_timeout(SECOND);
            fail(&sim, "Prewrite", Failure::LoseReply);
            fail(&sim, "CheckTxnStatus", failure);
            let began = sim.now();
            let commit = undetermined(client.put("key", "v").await);
            let took = sim.now().since(began);
            assert!((LIMIT..=LIMIT + SECOND).contains(&took), "{took:?}");
            assert!(matches!(commit.cause, Error::DeadlineExceeded(_)));
            assert!(commit.to_string().contains("`with_auto_settle(30s)`"));
            clear_rules(&sim);
            let outcome = client
                .with_retries(true)
                .settle(commit.token().unwrap())
                .await?;
            assert!(matches!(outcome, Outcome::Committed(_)));
            Ok(())
        });
    }
}

#[test]
fn a_commit_whose_record_gc_has_removed_is_not_repeated() {
    calm(&[]).run(async |sim| {
        let client = settling_client(&sim).await?.with_retries(false);
        let other = sim.client().await?;
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        fail(&sim, "CheckTxnStatus", Failure::NotLeader);
        let collect = async {
            sim.sleep(SECOND / 2).await;
            other.put("key", "newer").await?;
            collect_garbage(&sim, other.current_timestamp().await?);
            clear_rules(&sim);
            Ok::<_, Error>(())
        };
        let (put, collected) = join(client.put("key", "v"), collect).await;
        collected?;
        let commit = undetermined(put);
        assert!(matches!(commit.cause, Error::SnapshotTooOld { .. }));
        assert_eq!(sim.cluster().get("key"), Some("newer".into()));
        Ok(())
    });
}

#[test]
fn a_limit_of_zero_or_a_closed_client_leaves_a_commit_undetermined() {
    calm(&[]).run(async |sim| {
        let client = settling_client(&sim).await?;
        let requests = Requests::record(&sim);
        fail(&sim, "Prewrite", Failure::Delay(SECOND * 5));
        undetermined(client.with_auto_settle(Duration::ZERO).put("a", "v").await);
        let close = async {
            sim.sleep(SECOND / 2).await;
            client.clone().close(Duration::ZERO).await
        };
        let (put, _) = join(client.put("b", "v"), close).await;
        assert_eq!(undetermined(put).cause, Error::Closed);
        assert_eq!(requests.count("CheckTxnStatus"), 0);
        Ok(())
    });
}

#[test]
fn a_status_request_without_a_response_is_sent_again_within_the_limit() {
    calm(&[]).run(async |sim| {
        let client = settling_client(&sim).await?;
        fail(&sim, "Prewrite", Failure::LoseReply);
        fail_once(&sim, "CheckTxnStatus", Failure::Delay(LIMIT * 2));
        let began = sim.now();
        assert_eq!(client.put("key", "v").await?.mode, CommitMode::Unknown);
        assert!(sim.now().since(began) < SECOND * 7);
        Ok(())
    });
}

#[test]
fn closing_the_client_ends_the_requests_of_a_call_that_settles() {
    calm(&[]).run(async |sim| {
        let client = settling_client(&sim).await?;
        let requests = Requests::record(&sim);
        fail(&sim, "Prewrite", Failure::LoseReply);
        fail(&sim, "CheckTxnStatus", Failure::NotLeader);
        let close = async {
            sim.sleep(SECOND * 2).await;
            client.clone().close(Duration::ZERO).await;
            sim.sleep(SECOND / 10).await;
            requests.count("CheckTxnStatus")
        };
        let began = sim.now();
        let (put, sent) = join(client.put("key", "v"), close).await;
        assert_eq!(undetermined(put).cause, Error::Closed);
        assert!(sim.now().since(began) < SECOND * 3);
        sim.sleep(LIMIT).await;
        assert_eq!(requests.count("CheckTxnStatus"), sent);
        Ok(())
    });
}

#[test]
fn the_calls_of_a_group_share_the_requests_that_settle_its_commit() {
    calm(&[]).run(async |sim| {
        let client = settling_client(&sim).await?.with_group_commit();
        client.put("key", "v").await?;
        let requests = Requests::record(&sim);
        fail(&sim, "Prewrite", Failure::Delay(SECOND * 5));
        let puts = join_all((0..200).map(|key| client.put(key.to_string(), "v"))).await;
        assert!(
            puts.iter()
                .all(|put| put.as_ref().is_err_and(Error::is_temporary))
        );
        let checks = requests.count("CheckTxnStatus");
        assert!((1..=8).contains(&checks), "{checks}");
        Ok(())
    });
}

#[test]
fn without_a_fault_the_option_changes_no_request() {
    for (_, options) in modes() {
        let digest_with = |limit| {
            let report = calm(&["m"]).run(async |sim| {
                let client = sim.client().await?.with_auto_settle(limit);
                let runs = AtomicU32::new(0);
                let body = |txn| write_run(txn, &runs);
                client.transact_with(options.clone(), body).await?;
                sim.sleep(SECOND).await;
                Ok(())
            });
            report.digest
        };
        assert_eq!(digest_with(LIMIT), digest_with(Duration::ZERO));
    }
}
