//! Lock calls that look for commits after a timestamp, and wait for another transaction.

use std::future::IntoFuture;

use futures_util::future::join;
use tikv_core::Error;
use tikv_core::wire::Command;
use tikv_mock::Failure;

use crate::{Requests, SECOND, WAY, add_rule, calm, delay_only, with_old, writing};

#[test]
fn a_wait_ends_in_a_conflict_only_if_the_holder_commits() {
    for keys in [&["k"][..], &["j", "k"]] {
        for ending in ["rollback", "commit of a lock", "commit of a write"] {
            calm(&[]).run(async move |sim| {
                let client = with_old(&sim, &["k"]).await?;
                let holder = client.begin_pessimistic().await?;
                holder.lock_keys(["k"]).await?;
                let txn = client.begin_pessimistic().await?;
                let seen = Requests::record(&sim);
                let lock = txn.lock_keys(keys).for_update_ts(txn.start_timestamp());
                let end = async {
                    sim.sleep(SECOND / 2).await;
                    match ending {
                        "rollback" => return holder.rollback().await,
                        "commit of a write" => holder.put("k", "other").await?,
                        _ => {}
                    }
                    holder.commit().await.map(drop)
                };

                let (locked, ended) = join(lock.into_future(), end).await;
                ended?;
                if ending == "rollback" {
                    locked?;
                } else {
                    assert!(matches!(locked, Err(Error::WriteConflict(_))), "{ending}");
                }
                assert!(seen.count("PessimisticLock") <= 2);
                Ok(())
            });
        }
    }
}

#[test]
fn a_commit_after_the_rollback_of_the_holder_is_still_a_conflict() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["k"]).await?;
        let txn = client.begin_pessimistic().await?;
        client.batch_put([("k", "other"), ("z", "other")]).await?;
        // The transaction's own timestamp is above that commit from now on.
        txn.put("z", "the primary").await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let lock = txn.lock_keys(["k"]).for_update_ts(txn.start_timestamp());
        let end = async {
            sim.sleep(SECOND / 2).await;
            holder.rollback().await
        };
        let (locked, _) = join(lock.into_future(), end).await;
        let Err(Error::WriteConflict(conflict)) = locked else {
            panic!("{locked:?}");
        };
        assert!(conflict.conflict_commit_ts > txn.start_timestamp());
        Ok(())
    });
}

#[test]
fn holders_that_keep_rolling_back_end_the_call_at_its_lock_timeout() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        // The oldest waiter is woken first, but its next request comes too late.
        let txn = client.begin_pessimistic().await?;
        let start_ts = txn.start_timestamp().as_u64();
        add_rule(&sim, move |request| match &request.message {
            Command::PessimisticLock(lock) if lock.start_version == start_ts => {
                Some(Failure::Delay(10 * WAY))
            }
            _ => None,
        });
        let mut holders = Vec::new();
        for _ in 0..20 {
            holders.push(client.begin_pessimistic().await?);
        }
        holders[0].lock_keys(["k"]).await?;
        let pass_on = async {
            for pair in holders.windows(2) {
                let leave = async {
                    sim.sleep(SECOND / 5).await;
                    pair[0].clone().rollback().await
                };
                let (locked, _) = join(pair[1].lock_keys(["k"]).into_future(), leave).await;
                locked?;
            }
            Ok::<_, Error>(())
        };
        let lock = async {
            let began = sim.now();
            let lock = txn.lock_keys(["k"]).for_update_ts(txn.start_timestamp());
            (lock.lock_timeout(2 * SECOND).await, sim.now() - began)
        };

        let seen = Requests::record(&sim);
        let (passed, (locked, waited)) = join(pass_on, lock).await;
        passed?;
        assert!(matches!(locked, Err(Error::Locked(_))), "{locked:?}");
        assert!(waited < 3 * SECOND, "{waited:?}");
        let own_requests = seen.count("PessimisticLock") - (holders.len() - 1);
        assert!((5..holders.len()).contains(&own_requests), "{own_requests}");
        Ok(())
    });
}

#[test]
fn a_statement_has_no_conflict_with_an_awaited_commit_that_it_reads() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = writing(&client, &["k"]).await?;
        delay_only(&sim, "Commit");
        let statement = async {
            sim.sleep(SECOND / 2).await;
            let txn = client.begin_pessimistic().await?;
            let _statement = txn.fair_locking()?;
            txn.lock_keys(["j", "k"]).await
        };
        let (committed, locked) = join(holder.commit(), statement).await;
        committed?;
        assert_eq!(locked?.max_conflict_ts(), None);
        Ok(())
    });
}
