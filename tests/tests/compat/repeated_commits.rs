//! A `commit` or a `rollback` after a commit that has failed, or whose future was dropped.

use tikv_client::{Error, Result, RetryOptions, Transaction};
use tikv_client::{TransactionClient, TransactionOptions as Options};
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{add_rule, clear_rules, fail, fail_once};
use tokio::time::{Instant, sleep, timeout};

use super::{SECOND, begin, key, key_error, start};

fn two_phase_modes() -> [Options; 2] {
    [Options::new_optimistic(), Options::new_pessimistic()]
}

/// A transaction without retries that writes `a`, deletes `b`, locks `c` and inserts `d`.
async fn writer(options: Options) -> Result<(Cluster, Transaction)> {
    let (tikv, client) = start().await;
    let mut txn = begin(&client, options.retry_options(RetryOptions::none())).await;
    txn.put(key("a"), "2").await?;
    txn.delete(key("b")).await?;
    txn.lock_keys([key("c")]).await?;
    txn.insert(key("d"), "").await?;
    Ok((tikv, txn))
}

/// Whether the writes of [`writer`] are stored, once all background work has ended.
async fn is_committed(tikv: &Cluster) -> bool {
    sleep(5 * SECOND).await;
    let is_committed = tikv.get("a").unwrap() == "2";
    assert_eq!(tikv.get("b").is_none(), is_committed);
    assert!(tikv.get("c").is_some());
    assert_eq!(tikv.get("d").is_some(), is_committed);
    is_committed
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_is_dropped_during_its_prewrite_takes_effect_only_if_repeated() -> Result<()>
{
    for options in two_phase_modes() {
        for next in ["nothing", "drop", "rollback", "commit", "late commit"] {
            let (tikv, mut txn) = writer(options.clone()).await?;
            fail_once(&tikv, "Prewrite", Failure::Delay(SECOND));
            assert!(timeout(SECOND / 2, txn.commit()).await.is_err());
            if next == "late commit" {
                sleep(2 * SECOND).await;
            }
            match next {
                "nothing" => {}
                "drop" => drop(txn),
                "rollback" => txn.rollback().await?,
                _ => assert!(txn.commit().await?.is_some()),
            }
            let expected = next.ends_with("commit");
            assert_eq!(is_committed(&tikv).await, expected, "{next}");
            tikv.assert_no_locks();
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_is_dropped_after_its_decision_cannot_be_rolled_back() -> Result<()> {
    for options in two_phase_modes() {
        let (tikv, mut txn) = writer(options).await?;
        fail_once(&tikv, "Commit", Failure::Delay(SECOND * 3 / 4));
        assert!(timeout(SECOND / 2, txn.commit()).await.is_err());
        let error = txn.rollback().await.unwrap_err();
        assert!(matches!(error, Error::UndeterminedError(_)), "{error:?}");
        assert!(error.to_string().contains("Committed"), "{error}");
        assert!(txn.commit().await?.is_some());
        assert!(is_committed(&tikv).await);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_commit_succeeds_when_it_is_repeated_after_a_temporary_failure() -> Result<()> {
    let faster = two_phase_modes().map(|it| it.use_async_commit().try_one_pc());
    for options in two_phase_modes().into_iter().chain(faster) {
        for failure in [Failure::NotLeader, Failure::LoseReply] {
            for command in ["Prewrite", "Commit"] {
                let (tikv, mut txn) = writer(options.clone()).await?;
                fail_once(&tikv, command, failure.clone());
                if txn.commit().await.is_err() {
                    assert!(txn.commit().await?.is_some());
                }
                assert!(is_committed(&tikv).await, "{command} {failure:?}");
            }
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeated_commit_conflicts_with_a_write_in_between() -> Result<()> {
    for options in two_phase_modes() {
        for name in ["a", "b", "c"] {
            let (tikv, mut txn) = writer(options.clone()).await?;
            fail_once(&tikv, "Prewrite", Failure::NotLeader);
            txn.commit().await.unwrap_err();
            sleep(SECOND).await;
            tikv.put(name, "3");
            let error = key_error(txn.commit().await.unwrap_err());
            assert!(error.conflict.is_some());
            txn.rollback().await?;
            assert!(!is_committed(&tikv).await);
            tikv.assert_no_locks();
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeated_commit_checks_its_insertions() -> Result<()> {
    let (tikv, mut txn) = writer(Options::new_optimistic()).await?;
    txn.insert(key("c"), "2").await?;
    fail(&tikv, "Prewrite", Failure::NotLeader);
    txn.commit().await.unwrap_err();
    clear_rules(&tikv);
    let error = key_error(txn.commit().await.unwrap_err());
    assert!(error.already_exist.is_some());
    assert!(!is_committed(&tikv).await);
    tikv.assert_no_locks();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_commit_is_not_repeated_without_its_native_options() -> Result<()> {
    let (tikv, mut txn) = writer(Options::new_optimistic()).await?;
    let refuse = |_| Err(tikv::Error::invalid_argument("the lease has ended"));
    txn.native().set_commit_check(refuse)?;
    fail_once(&tikv, "Prewrite", Failure::NotLeader);
    txn.commit().await.unwrap_err();
    txn.commit().await.unwrap_err();
    assert!(!is_committed(&tikv).await);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_rollback_decides_a_commit_whose_request_is_late() -> Result<()> {
    for options in two_phase_modes() {
        let (tikv, mut txn) = writer(options).await?;
        fail(&tikv, "Commit", Failure::Delay(100 * SECOND));
        let outcome = txn.commit().await;
        assert!(matches!(outcome, Err(Error::UndeterminedError(_))));
        txn.rollback().await?;
        tikv.assert_no_locks();
        sleep(200 * SECOND).await;
        assert!(!is_committed(&tikv).await);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_commit_of_each_mode_stops_retrying_and_releases_its_locks() -> Result<()> {
    for options in two_phase_modes() {
        let faster = [
            options.clone().use_async_commit(),
            options.clone().try_one_pc(),
        ];
        for options in faster.into_iter().chain([options]) {
            let (tikv, client) = start().await;
            let mut txn = begin(&client, options).await;
            txn.put(key("a"), "2").await?;
            fail(&tikv, "Prewrite", Failure::NotLeader);
            assert!(timeout(SECOND, txn.commit()).await.is_err());
            clear_rules(&tikv);
            timeout(SECOND / 10, txn.rollback()).await.unwrap()?;
            tikv.assert_no_locks();
            assert!(!is_committed(&tikv).await);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_commit_can_be_repeated_many_times() -> Result<()> {
    for options in two_phase_modes() {
        let (tikv, mut txn) = writer(options).await?;
        fail(&tikv, "Commit", Failure::NotLeader);
        for _ in 0..5 {
            assert!(matches!(txn.commit().await, Err(Error::RegionError(_))));
        }
        clear_rules(&tikv);
        txn.commit().await?;
        assert!(is_committed(&tikv).await);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_commit_sends_nothing_after_an_attempt_of_unknown_outcome() -> Result<()> {
    let one_phase = Options::new_optimistic().try_one_pc();
    for (options, command) in [(Options::default(), "Commit"), (one_phase, "Prewrite")] {
        for (failure, is_applied) in [
            (Failure::StaleCommand, false),
            (Failure::Delay(100 * SECOND), false),
            (Failure::LoseReply, true),
        ] {
            let (tikv, client) = start().await;
            let mut txn = begin(&client, options.clone()).await;
            txn.put(key("a"), "2").await?;
            fail(&tikv, command, failure);
            assert!(timeout(SECOND / 5, txn.commit()).await.is_err());
            clear_rules(&tikv);
            let rolled_back = timeout(SECOND, txn.rollback()).await.unwrap();
            assert_eq!(rolled_back.is_err(), is_applied, "{rolled_back:?}");
            sleep(200 * SECOND).await;
            assert_eq!(tikv.get("a").unwrap() == "2", is_applied);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeated_commit_does_not_wait_for_the_locks_of_a_dropped_one() -> Result<()> {
    let (tikv, mut txn) = writer(Options::new_optimistic()).await?;
    fail_once(&tikv, "Prewrite", Failure::NotLeader);
    txn.commit().await.unwrap_err();
    fail(&tikv, "BatchGet", Failure::Delay(SECOND));
    fail(&tikv, "PessimisticRollback", Failure::Delay(SECOND));
    assert!(timeout(SECOND / 2, txn.commit()).await.is_err());
    txn.commit().await?;
    assert!(is_committed(&tikv).await);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeated_commit_that_is_dropped_at_any_request_leaves_no_locks() -> Result<()> {
    for command in ["PessimisticLock", "BatchGet", "Prewrite"] {
        let (tikv, mut txn) = writer(Options::new_optimistic()).await?;
        fail_once(&tikv, "Prewrite", Failure::NotLeader);
        txn.commit().await.unwrap_err();
        fail_once(&tikv, command, Failure::Delay(SECOND / 2));
        assert!(timeout(SECOND / 4, txn.commit()).await.is_err());
        sleep(SECOND).await;
        tikv.assert_no_locks();
        txn.commit().await?;
        assert!(is_committed(&tikv).await, "{command}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_pessimistic_commit_keeps_its_locks_for_a_second() -> Result<()> {
    for (next, waiter_ms) in [
        ("commit", 1_000),
        ("rollback", 500),
        ("drop", 500),
        ("", 1_100),
    ] {
        let (tikv, client) = start().await;
        let mut txn = begin(&client, Options::new_pessimistic()).await;
        txn.put(key("a"), "2").await?;
        let mut waiter = begin(&client, Options::new_pessimistic()).await;
        let delay = if next == "commit" { SECOND } else { SECOND / 5 };
        fail_once(&tikv, "Prewrite", Failure::Delay(delay));
        let began = Instant::now();
        let program = async {
            assert!(timeout(SECOND / 10, txn.commit()).await.is_err());
            sleep(SECOND * 2 / 5).await;
            match next {
                "commit" => assert!(txn.commit().await?.is_some()),
                "rollback" => txn.rollback().await?,
                "drop" => return Ok(None),
                _ => {}
            }
            Ok(Some(txn))
        };
        let wait = async { Ok((waiter.get_for_update(key("a")).await?, began.elapsed())) };
        let (_kept, (value, waited)) = tokio::try_join!(program, wait).map_err(|it: Error| it)?;
        assert_eq!(value.unwrap() == b"2", next == "commit", "{next}");
        assert!(
            waited.as_millis().abs_diff(waiter_ms) < 50,
            "{next} {waited:?}"
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_commit_that_waits_for_a_latch_delays_no_other_commit() -> Result<()> {
    let tikv = Cluster::start();
    let mut config = tikv.client_config();
    config.txn.local_latches = 1024.try_into().ok();
    let native = tikv::TransactionClient::connect_on(tikv.driver(), tikv.pd_endpoints(), config);
    let client = TransactionClient::from(native.await?);
    let writer = async |value| {
        let mut txn = begin(&client, Options::new_optimistic()).await;
        txn.put(key("a"), value).await.map(|()| txn)
    };
    let (mut slow, mut dropped) = (writer("1").await?, writer("2").await?);
    fail_once(&tikv, "Prewrite", Failure::Delay(SECOND));
    let give_up = async {
        sleep(SECOND / 10).await;
        assert!(timeout(SECOND / 10, dropped.commit()).await.is_err());
    };
    tokio::join!(slow.commit(), give_up).0?;
    let mut later = writer("3").await?;
    timeout(SECOND / 10, later.commit()).await.unwrap()?;
    dropped.rollback().await?;
    assert_eq!(tikv.get("a").unwrap(), "3");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_deadlock_of_a_repeated_commit_is_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let mut other = begin(&client, Options::new_pessimistic()).await;
    other.put(key("c"), "3").await?;
    let mut txn = begin(&client, Options::new_optimistic()).await;
    txn.put(key("a"), "2").await?;
    txn.put(key("c"), "2").await?;
    txn.commit().await.unwrap_err();
    let mut delay = Some(Failure::Delay(SECOND / 5));
    add_rule(&tikv, move |it| {
        delay.take_if(|_| it.is("PessimisticLock") && it.keys == ["c".into()])
    });
    let cross = async {
        sleep(SECOND / 10).await;
        other.put(key("a"), "3").await
    };
    let (repeated, crossed) = tokio::join!(txn.commit(), cross);
    let error = key_error(repeated.unwrap_err());
    assert!(error.conflict.is_some() && !error.retryable.is_empty());
    crossed
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_of_a_repeated_optimistic_commit_is_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let options = Options::new_optimistic().no_resolve_regions();
    let mut txn = begin(&client, options).await;
    txn.put(key("a"), "2").await?;
    fail_once(&tikv, "Prewrite", Failure::NotLeader);
    txn.commit().await.unwrap_err();
    fail_once(&tikv, "Prewrite", Failure::Delay(SECOND));
    let overwrite = async {
        sleep(SECOND / 2).await;
        let now = client.current_timestamp().await.unwrap();
        let cleanup = client.cleanup_locks(.., &now, Default::default());
        cleanup.await.unwrap();
        tikv.put("a", "3");
    };
    let error = tokio::join!(txn.commit(), overwrite).0.unwrap_err();
    assert!(key_error(error).conflict.is_some());
    Ok(())
}
