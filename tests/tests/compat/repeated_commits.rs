//! A `commit` or a `rollback` after a commit that has failed, or whose future was dropped.

use tikv_client::{Error, Result, RetryOptions, Transaction, TransactionOptions as Options};
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{clear_rules, fail, fail_once};
use tokio::time::{sleep, timeout};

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
