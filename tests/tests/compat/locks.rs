//! The locks that are left when a call returns, or its client is dropped.

use tikv_client::transaction::Mutation;
use tikv_client::{Backoff, Error, Result, RetryOptions, SyncTransactionClient};
use tikv_client::{Transaction, TransactionClient, TransactionOptions as Options};
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{Request, add_rule, clear_rules, fail, fail_for_key};
use tokio::time::{Instant, sleep, timeout};

use super::{SECOND, begin, key, lock_error, names, start};

async fn locked(client: &TransactionClient) -> Result<String> {
    let now = client.current_timestamp().await?;
    let locks = client.scan_locks(&now, .., 100).await?;
    Ok(names(locks.into_iter().map(|lock| lock.key)))
}

#[tokio::test(start_paused = true)]
async fn a_rollback_fails_with_its_schedule_while_a_lock_stays() -> Result<()> {
    let short = Backoff::no_jitter_backoff(10, 10, 1);
    for (retries, seconds) in [
        (RetryOptions::none(), 0..1),
        (RetryOptions::new(short, Backoff::no_backoff()), 4..5),
        (RetryOptions::default_pessimistic(), 20..24),
    ] {
        for command in ["PessimisticRollback", "BatchRollback"] {
            let (tikv, client) = start().await;
            let is_pessimistic = command == "PessimisticRollback";
            let options = match is_pessimistic {
                true => Options::new_pessimistic(),
                false => Options::new_optimistic(),
            };
            let mut txn = begin(&client, options.retry_options(retries.clone())).await;
            txn.put(key("a"), "2").await?;
            fail_for_key(&tikv, "Prewrite", "c", Failure::Delay(SECOND));
            fail(&tikv, command, Failure::NotLeader);
            if !is_pessimistic {
                txn.put(key("c"), "2").await?;
                tikv.put("c", "3");
                txn.commit().await.unwrap_err();
            }
            for _ in 0..2 {
                let (began, error) = (Instant::now(), txn.rollback().await.unwrap_err());
                let took = began.elapsed();
                assert!(matches!(error, Error::RegionError(_)), "{error:?}");
                assert!(seconds.contains(&took.as_secs()), "{command} {took:?}");
            }
            let ended = txn.commit().await;
            assert!(matches!(ended, Err(Error::OperationAfterCommitError)));
            assert_eq!(locked(&client).await?, "a");
            clear_rules(&tikv);
            txn.rollback().await?;
            assert_eq!(locked(&client).await?, "");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_rollback_waits_for_the_work_of_dropped_calls() -> Result<()> {
    for command in ["PessimisticLock", "PessimisticRollback"] {
        let (tikv, client) = start().await;
        let mut txn = begin(&client, Options::new_pessimistic()).await;
        txn.put(key("a"), "2").await?;
        fail(&tikv, command, Failure::Delay(SECOND));
        let _ = timeout(SECOND / 10, txn.put(key("c"), "2")).await;
        assert!(timeout(SECOND / 10, txn.rollback()).await.is_err());
        txn.rollback().await?;
        assert_eq!(locked(&client).await?, "");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_failed_lock_call_has_released_its_other_keys() -> Result<()> {
    for (call, other) in (0..3).flat_map(|call| [(call, "a"), (call, "b")]) {
        let (tikv, client) = start().await;
        let mut holder = begin(&client, Options::new_pessimistic()).await;
        holder.put(key("c"), "2").await?;
        let mut txn = begin(&client, Options::new_pessimistic().no_resolve_locks()).await;
        fail(&tikv, "PessimisticRollback", Failure::Delay(SECOND));
        let keys = [other, "c"].map(key);
        let result = match call {
            0 => txn.lock_keys(keys).await,
            1 => txn.batch_get_for_update(keys).await.map(drop),
            _ => txn.batch_mutate(keys.map(Mutation::Delete)).await,
        };
        // `b` is in the region of `c`.
        let error = match other {
            "a" => result.unwrap_err(),
            _ => lock_error(result.unwrap_err()),
        };
        assert!(matches!(error, Error::ResolveLockError(_)), "{error:?}");
        assert_eq!(locked(&client).await?, "c");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_a_failed_call_has_left_is_reported_and_rolled_back() -> Result<()> {
    let (tikv, client) = start().await;
    let mut holder = begin(&client, Options::new_pessimistic()).await;
    holder.put(key("c"), "2").await?;
    let options = Options::new_pessimistic().retry_options(RetryOptions::none());
    let mut txn = begin(&client, options).await;
    fail(&tikv, "PessimisticRollback", Failure::NotLeader);
    let error = txn.lock_keys(["a", "c"].map(key)).await.unwrap_err();
    assert!(matches!(error, Error::RegionError(_)), "{error:?}");
    sleep(30 * SECOND).await;
    clear_rules(&tikv);
    assert_eq!(locked(&client).await?, "a c");
    txn.rollback().await?;
    assert_eq!(locked(&client).await?, "c");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn commits_and_rollbacks_finish_after_their_client_is_dropped() -> Result<()> {
    for end in ["commit", "async commit", "conflict", "drop"] {
        let (tikv, client) = start().await;
        let options = match end {
            "async commit" => Options::new_optimistic().use_async_commit(),
            "drop" => Options::new_pessimistic(),
            _ => Options::new_optimistic(),
        };
        let mut txn = begin(&client, options).await;
        txn.put(key("a"), "2").await?;
        txn.put(key("c"), "2").await?;
        let until = Instant::now() + 3 * SECOND;
        add_rule(&tikv, move |it| {
            let is_secondary = it.is("Commit") && it.keys[0] == "c".into();
            let is_refused = is_secondary || it.is_any(&["BatchRollback", "PessimisticRollback"]);
            (is_refused && Instant::now() < until).then_some(Failure::NotLeader)
        });
        if end == "conflict" {
            tikv.put("c", "3");
        }
        if end != "drop" {
            assert_eq!(txn.commit().await.is_err(), end == "conflict");
        }
        drop((txn, client));
        sleep(5 * SECOND).await;
        assert_eq!(locked(&tikv.client().await?.into()).await?, "", "{end}");
    }
    Ok(())
}

#[test]
fn a_blocking_rollback_fails_while_a_lock_stays() -> Result<()> {
    let (tikv, runtime) = (Cluster::start(), tokio::runtime::Runtime::new()?);
    runtime.block_on(tikv.serve())?;
    let client = SyncTransactionClient::new(tikv.pd_endpoints())?;
    let options = Options::new_pessimistic().retry_options(RetryOptions::none());
    let mut txn = client.begin_with_options(options)?;
    txn.put(key("a"), "1")?;
    fail(&tikv, "PessimisticRollback", Failure::DiskFull);
    assert!(matches!(txn.rollback(), Err(Error::RegionError(_))));
    clear_rules(&tikv);
    txn.rollback()?;
    tikv.assert_no_locks();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_removal_for_a_failed_call_does_not_hide_a_conflict() -> Result<()> {
    let call = async |txn: &mut Transaction| assert!(txn.put(key("c"), "2").await.is_err());
    assert_eq!(conflict_after(|_| true, call).await?, "a a2");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_removal_for_a_dropped_call_does_not_hide_a_conflict() -> Result<()> {
    let call = async |txn: &mut Transaction| {
        assert!(timeout(SECOND / 2, txn.put(key("c"), "2")).await.is_err());
    };
    assert_eq!(conflict_after(|_| true, call).await?, "a a2");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_dropped_during_its_removal_does_not_hide_a_conflict() -> Result<()> {
    let call = async |txn: &mut Transaction| {
        let locking = txn.lock_keys([key("a2"), key("c")]);
        assert!(timeout(SECOND / 2, locking).await.is_err());
    };
    let is_removal = |it: &Request| it.is("PessimisticRollback");
    assert_eq!(conflict_after(is_removal, call).await?, "a a2 c");
    Ok(())
}

/// Runs `call` while some commands for `c` hang, and checks that a later call reports its conflict.
/// Returns the keys that are locked then.
async fn conflict_after(
    hangs: fn(&Request) -> bool,
    call: impl AsyncFnOnce(&mut Transaction),
) -> Result<String> {
    let (tikv, client) = start().await;
    let mut holder = begin(&client, Options::new_pessimistic()).await;
    holder.put(key("a2"), "2").await?;
    let mut txn = begin(&client, Options::new_pessimistic().no_resolve_locks()).await;
    txn.put(key("a"), "2").await?;
    add_rule(&tikv, move |it| {
        let is_for_c = it.store.is_some() && it.keys.contains(&"c".into());
        (is_for_c && hangs(it)).then_some(Failure::Delay(1_000 * SECOND))
    });
    call(&mut txn).await;
    sleep(30 * SECOND).await;
    let error = txn.lock_keys([key("a1"), key("a2")]).await.unwrap_err();
    let cause = lock_error(error);
    assert!(matches!(cause, Error::ResolveLockError(_)), "{cause:?}");
    locked(&client).await
}
