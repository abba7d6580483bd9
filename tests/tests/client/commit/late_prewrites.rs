//! Commits that others end while the prewrite of an unlocked key is in flight. In a pessimistic
//! transaction, TiKV prewrites such a key without looking for a rollback record.
//!
//! That key is `z`. Its leader is on another store than the primary's, with its own `max_ts`.

use std::time::Duration;

use futures_util::future::join;
use tikv_core::wire::Command;
use tikv_core::{
    Error, Key, Outcome, ProtocolConfig, Result, Timestamp, Transaction, TransactionOptions,
};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_tests::kit::Requests;

use crate::cluster::oracle::client_with_slow_pd;
use crate::{add_rule, calm, client_with, fail, fail_for_key};

const SECOND: Duration = Duration::from_secs(1);

/// The call that ends a commit before its locks expire.
#[derive(Clone, Copy, Debug, PartialEq)]
enum EarlyEnd {
    TokenBefore,
    TokenOfError,
    RollBackOpen,
}

fn check_late_prewrite_of_unlocked_key(end: EarlyEnd) {
    for delay in [SECOND, SECOND * 9 / 4, SECOND * 4] {
        calm(&["m"]).run(async |sim| {
            sim.cluster().move_leader_of("z");
            let (client, other) = (sim.client().await?, sim.client().await?);
            let timeout = if end == EarlyEnd::TokenOfError {
                SECOND / 5
            } else {
                SECOND * 20
            };
            let txn = client.with_timeout(timeout).begin_pessimistic().await?;
            txn.put("a", "v").await?;
            txn.buffer().put(b"z", b"v")?;
            fail_for_key(&sim, "Prewrite", "z", Failure::Delay(delay));
            let token =
                (end == EarlyEnd::TokenBefore).then(|| txn.commit_token().unwrap().unwrap());
            let interrupt = async {
                sim.sleep(SECOND / 4).await;
                match (end, token) {
                    (_, Some(token)) => {
                        assert_eq!(other.settle(&token).await?, Outcome::NotCommitted)
                    }
                    (EarlyEnd::RollBackOpen, _) => {
                        _ = other.locks().resolve(..).roll_back_open().await?
                    }
                    _ => {}
                }
                Ok::<_, Error>(())
            };
            let (committed, interrupted) = join(txn.commit(), interrupt).await;
            let is_committed = match interrupted.map(|()| committed)? {
                Err(Error::Undetermined(it)) => {
                    let token = it.token().unwrap().to_string().parse()?;
                    other.settle(&token).await? != Outcome::NotCommitted
                }
                committed => committed.is_ok(),
            };
            sim.sleep(SECOND * 30).await;
            let rows = other.snapshot().await?.scan(..).count().await?;
            assert_eq!(rows, if is_committed { 2 } else { 0 }, "{end:?} {delay:?}");
            Ok(())
        });
    }
}

#[test]
fn an_unlocked_key_is_not_committed_after_its_token_is_settled() {
    check_late_prewrite_of_unlocked_key(EarlyEnd::TokenBefore);
}

#[test]
fn an_unlocked_key_is_not_committed_after_its_error_is_settled() {
    check_late_prewrite_of_unlocked_key(EarlyEnd::TokenOfError);
}

#[test]
fn an_unlocked_key_is_not_committed_after_a_forced_rollback() {
    check_late_prewrite_of_unlocked_key(EarlyEnd::RollBackOpen);
}

/// Resolves the expired primary lock, shortly before or after the last prewrite arrives. With
/// `falls_back`, that prewrite makes it a two-phase commit, which races with the rollback.
fn check_expired(is_forced: bool, falls_back: bool) {
    let mut outcomes = Vec::new();
    for delay_ms in (4_980..5_300).step_by(20).chain([6_000]) {
        calm(&["m"]).run(async |sim| {
            sim.cluster().move_leader_of("z");
            let (client, other) = (sim.client().await?, sim.client().await?);
            // Stores raise `max_ts` by themselves every 20 s, which must not happen in the commit.
            sim.sleep(SECOND * 5).await;
            let options = TransactionOptions::pessimistic().heartbeats(false);
            let txn = client.begin_with(options).await?;
            txn.put("a", "v").await?;
            txn.buffer().put(b"z", b"v")?;
            sim.sleep(SECOND * 18).await;
            add_rule(&sim, move |it| {
                match (&it.message, it.keys == [Key::from("z")]) {
                    (Command::Prewrite(_), true) => {
                        Some(Failure::Delay(Duration::from_millis(delay_ms)))
                    }
                    (Command::ResolveLock(_), false) | (Command::Commit(_), true) if falls_back => {
                        Some(Failure::Delay(SECOND * 3))
                    }
                    _ => None,
                }
            });
            let resolve = async {
                sim.sleep(SECOND * 5).await;
                let snapshot = other.snapshot().await?;
                if falls_back {
                    snapshot.get("y").await?;
                }
                match is_forced {
                    true => _ = other.locks().resolve(.."b").roll_back_open().await?,
                    false => _ = snapshot.get("a").await?,
                }
                sim.sleep(SECOND * 2).await;
                snapshot.get("z").await
            };
            let (committed, resolved) = join(txn.commit(), resolve).await;
            resolved?;
            sim.sleep(SECOND * 30).await;
            let rows = sim
                .client()
                .await?
                .snapshot()
                .await?
                .scan(..)
                .count()
                .await?;
            assert_eq!(rows, if committed.is_ok() { 2 } else { 0 }, "{delay_ms} ms");
            outcomes.push(rows);
            Ok(())
        });
    }
    assert!(
        outcomes.contains(&0) && outcomes.contains(&2),
        "{outcomes:?}"
    );
}

#[test]
fn an_expired_commit_is_not_completed_on_a_store_without_reads() {
    check_expired(false, false);
    check_expired(true, false);
}

#[test]
fn an_expired_commit_that_falls_back_is_decided_by_its_primary() {
    check_expired(false, true);
    check_expired(true, true);
}

#[test]
fn a_forced_rollback_waits_one_safe_window_for_many_commits() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        fail(&sim, "Commit", Failure::Delay(SECOND * 10));
        for number in 0..4 {
            let txn = client
                .begin_with(TransactionOptions::pessimistic().one_pc(false))
                .await?;
            txn.batch_put((0..4).map(|row| (format!("{number}/{row}"), "v")))
                .await?;
            txn.commit().await?;
        }
        let began = sim.now();
        assert_eq!(other.locks().resolve(..).roll_back_open().await?, 16);
        assert!(sim.now() < began + SECOND * 3);
        assert_eq!(other.snapshot().await?.scan(..).count().await?, 16);
        Ok(())
    });
}

/// The first prewrite of `z` times out. Its resend meets a lock, and the commit ends with an error.
/// The first prewrite then arrives before any rollback. Returns that error, and the number of rows
/// that are visible in the end.
async fn fail_before_late_prewrite(sim: &Sim) -> Result<(Error, u64)> {
    let client = client_with(sim, |config| {
        config.requests.timeout = SECOND / 2;
        config.requests.write_execution_limit = SECOND / 4;
    })
    .await?;
    let other = sim.client().await?;
    let holder = other.begin_pessimistic().await?;
    holder.lock_keys(["z"]).await?;

    let options = TransactionOptions::pessimistic().fail_on_locks(true);
    let txn = client.begin_with(options).await?;
    txn.put("a", "v").await?;
    txn.buffer().put(b"z", b"v")?;
    let mut delay = Some(Failure::Delay(SECOND * 3 / 2));
    add_rule(sim, move |it| {
        delay.take_if(|_| it.is("Prewrite") && it.keys.contains(&Key::from("z")))
    });
    fail(sim, "BatchRollback", Failure::Delay(3_600 * SECOND));

    let error = txn.commit().await.unwrap_err();
    holder.rollback().await?;
    sim.sleep(25 * SECOND).await;
    let rows = other.snapshot().await?.scan(..).count().await?;
    Ok((error, rows))
}

#[test]
fn a_late_one_phase_commit_of_an_unlocked_key_does_not_follow_a_definite_error() {
    calm(&[]).run(async |sim| {
        let (error, rows) = fail_before_late_prewrite(&sim).await?;
        assert!(matches!(error, Error::Locked(_)), "{error}");
        assert_eq!(rows, 0);
        Ok(())
    });
}

#[test]
fn an_async_commit_that_a_late_prewrite_of_an_unlocked_key_can_complete_is_undetermined() {
    calm(&["m"]).run(async |sim| {
        let (error, rows) = fail_before_late_prewrite(&sim).await?;
        assert!(matches!(error, Error::Undetermined(_)), "{error}");
        assert_eq!(rows, 2);
        Ok(())
    });
}

/// Commits in one phase, and checks that the safe window has its length by PD's clock.
async fn commit_in_safe_window(sim: &Sim, txn: Transaction) -> Result<()> {
    let requests = Requests::record(sim);
    txn.commit().await?;

    let Some(Command::Prewrite(prewrite)) = requests.take_at_stores().pop() else {
        panic!("the last request is not the prewrite of a one-phase commit");
    };
    let now = sim.with_cluster(|cluster, now_ms| cluster.pd_mut().next_tso(now_ms));
    let window = ProtocolConfig::default().txn.safe_window;
    let limit_ms = Timestamp::from(now).physical_ms() + window.as_millis() as u64;
    let max_ms = Timestamp::from(prewrite.max_commit_ts).physical_ms();
    assert!(
        (limit_ms - 100..=limit_ms).contains(&max_ms),
        "{max_ms} for {limit_ms}"
    );
    Ok(())
}

#[test]
fn a_clock_of_pd_that_stands_still_does_not_extend_the_safe_window_of_an_unlocked_key() {
    for delay in [Duration::ZERO, SECOND] {
        for is_causal in [false, true] {
            calm(&[]).run(async |sim| {
                let client = client_with_slow_pd(&sim, delay, |_| {}).await?;
                // A new leader of PD begins ahead of its clock, and waits for that.
                sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 10_000));
                let options = TransactionOptions::pessimistic().causal_consistency(is_causal);
                let txn = client.begin_with(options).await?;
                txn.put("a", "v").await?;
                txn.buffer().put(b"z", b"v")?;
                sim.sleep(SECOND * 4).await;
                Ok(commit_in_safe_window(&sim, txn).await?)
            });
        }
    }
}

#[test]
fn a_slow_pd_does_not_extend_the_safe_window() {
    for delay in [SECOND * 40, SECOND * 8, SECOND * 3, SECOND / 3] {
        for is_causal in [false, true] {
            calm(&[]).run(async |sim| {
                let client = client_with_slow_pd(&sim, delay, |_| {}).await?;
                let options = TransactionOptions::optimistic().causal_consistency(is_causal);
                let txn = client.begin_with(options).await?;
                txn.put("a", "v").await?;
                Ok(commit_in_safe_window(&sim, txn).await?)
            });
        }
    }
}
