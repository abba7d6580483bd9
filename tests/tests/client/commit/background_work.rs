//! The work that a commit leaves to the background. client-go reports its start and end to
//! lifecycle hooks; here `close` counts it and waits for it.

use std::time::Duration;

use tikv_core::{CommitMode, Error, Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{calm, fail_for_key, lock_on, two_phase, writing};

const DELAY: Duration = Duration::from_millis(500);

/// Delays the requests of this name for the key "z".
fn delay(sim: &Sim, command: &'static str) {
    fail_for_key(sim, command, "z", Failure::Delay(DELAY));
}

/// Checks that one task has begun, and that it ends when it has removed the lock on "z".
async fn assert_one_task_runs_to_its_end(sim: &Sim, client: &TransactionClient) -> Result<()> {
    assert_eq!(client.clone().close(Duration::ZERO).await.left, 1);
    assert!(lock_on(sim, "z").is_some());
    let began = sim.now();
    assert_eq!(client.clone().close(100 * DELAY).await.left, 0);
    assert!((DELAY..2 * DELAY).contains(&(sim.now() - began)));
    sim.cluster().assert_no_locks();
    Ok(())
}

fn commit_ends_in_the_background(mode: CommitMode) {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let options = two_phase().async_commit(mode == CommitMode::Async);
        let txn = client.begin_with(options).await?;
        txn.batch_put([("a", "a"), ("z", "z")]).await?;
        delay(&sim, "Commit");
        assert_eq!(txn.commit().await?.mode, mode);
        assert_one_task_runs_to_its_end(&sim, &client).await?;
        assert_eq!(sim.cluster().get("z"), Some("z".into()));
        Ok(())
    });
}

// client-go: testCommitterSuite/Test2PCLifecycleHooks
#[test]
fn two_pc_lifecycle_hooks() {
    commit_ends_in_the_background(CommitMode::TwoPhase);
}

// client-go: testAsyncCommitSuite/TestAsyncCommitLifecycleHooks
#[test]
fn async_commit_lifecycle_hooks() {
    commit_ends_in_the_background(CommitMode::Async);
}

// client-go: testCommitterSuite/Test2PCCleanupLifecycleHooks
#[test]
fn two_pc_cleanup_lifecycle_hooks() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        let txn = writing(&client, &["a", "z"]).await?;
        sim.cluster().put("a", "other");
        delay(&sim, "BatchRollback");
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        assert_one_task_runs_to_its_end(&sim, &client).await?;
        assert_eq!(sim.cluster().get("z"), None);
        Ok(())
    });
}
