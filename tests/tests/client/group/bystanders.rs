//! One call does not harm the others.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;

use super::*;
use crate::{add_rule, clear_rules, fail, fail_once};

#[test]
fn locked_keys_cost_the_others_at_most_two_attempts() {
    for count in [1, 20] {
        calm(&[]).run(async |sim| {
            let client = grouping(&sim).await?;
            let (_idle, holder) = (idle_calls(&client), client.begin_pessimistic().await?);
            let keys = Vec::from_iter((0..count).map(|index| format!("l{index}")));
            holder.lock_keys(keys.clone()).await?;
            let blocked = try_join_all(keys.into_iter().map(|key| client.put(key, "1")));
            futures_util::try_join!(blocked, async {
                within(&sim, (2 + 2 * count.min(2)) * TRIP, puts(&client, 10)).await?;
                within(&sim, 2 * TRIP, puts(&client, 10)).await?;
                holder.rollback().await
            })?;
            Ok(())
        });
    }
}

#[test]
fn the_lock_of_a_crashed_client_delays_only_its_key() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        sim.cluster().leave_lock("k", 3 * SECOND);
        futures_util::try_join!(
            increments(&client, 5),
            within(&sim, 4 * TRIP, puts(&client, 5))
        )?;
        assert_eq!(number(client.get("k").await?), 5);
        Ok(())
    });
}

#[test]
fn an_oversized_write_and_a_panic_leave_the_value_unchanged() {
    calm(&[]).run(async |sim| {
        let (client, large) = (grouping(&sim).await?, Bytes::from(vec![0; 7 << 20]));
        let _idle = idle_calls(&client);
        let panics = client.update("k", |_| std::panic::resume_unwind(Box::new(())));
        let (put, long, update, panicked, allowed, others) = join!(
            client.put("k", large.clone()),
            client.put(vec![b'k'; 100_000], "1"),
            client.update("k", |_| Update::put(large.clone())),
            AssertUnwindSafe(panics).catch_unwind(),
            client.update("l", |_| Update::put(large.slice(..200_000))),
            within(&sim, 3 * TRIP, increments(&client, 5)),
        );
        assert!(matches!(put, Err(Error::EntryTooLarge { .. })));
        assert!(matches!(long, Err(Error::KeyTooLarge { .. })));
        assert!(matches!(update, Err(Error::EntryTooLarge { .. })));
        assert!(panicked.is_err());
        assert_eq!(client.get("l").await?, allowed?.value);
        assert_eq!(number(client.get("k").await?), others?.len());
        Ok(())
    });
}

#[test]
fn a_key_that_the_store_refuses_fails_only_its_call() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let mut refusal = tikv_proto::kvrpcpb::PrewriteResponse::default();
        refusal.errors.push(Default::default());
        refusal.errors[0].abort = "invalid key".into();
        let refusal = Failure::Reply(Box::new(tikv_core::wire::Response::Prewrite(refusal)));
        crate::fail_for_key(&sim, "Prewrite", "k", refusal);
        let (refused, others) = join(client.put("k", "1"), puts(&client, 5)).await;
        assert!(matches!(refused, Err(Error::Aborted { .. })), "{refused:?}");
        Ok(others.map(drop)?)
    });
}

#[test]
fn a_call_that_is_not_polled_delays_one_group_briefly() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let (update, put) = (
            begin(client.update("k", increment)),
            begin(client.put("l", "1")),
        );
        within(
            &sim,
            3 * TRIP + Duration::from_millis(10),
            increments(&client, 5),
        )
        .await?;
        within(&sim, 3 * TRIP, increments(&client, 5)).await?;
        assert_eq!(number(update.await?.value), 11);
        within(&sim, Duration::ZERO, put).await?;
        Ok(())
    });
}

#[test]
fn a_call_that_is_always_polled_late_commits() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let (_idle, mut update) = (idle_calls(&client), begin(client.update("k", increment)));
        for _ in 0..10 {
            sim.sleep(5 * TRIP).await;
            if let Some(updated) = update.as_mut().now_or_never() {
                assert_eq!(number(updated?.value), 1);
                return Ok(());
            }
        }
        panic!("it has missed all groups");
    });
}

#[test]
fn a_timeout_at_any_step_has_the_correct_error_and_fails_no_other_member() {
    for is_fast in [true, false] {
        calm(&[]).run(async |sim| {
            let modes = |it: &mut tikv_core::ProtocolConfig| {
                (it.txn.one_pc, it.txn.async_commit) = (is_fast, is_fast);
            };
            let client = client_with(&sim, modes).await?.with_group_commit();
            client.put("k", "0").await?;
            let (_idle, mut sum) = (idle_calls(&client), 0);
            let trips = if is_fast { 3 } else { 5 };
            for step in 0..trips {
                let timeout = WAY + TRIP * step;
                let hurried = client.with_timeout(timeout);
                let (late, others) = join!(
                    within(&sim, timeout, hurried.update("k", increment)),
                    within(&sim, trips * TRIP, increments(&client, 5)),
                );
                let commit_ts = others?[0].committed.commit_ts.unwrap();
                sum += match late.unwrap_err() {
                    Error::DeadlineExceeded(_) if step < 2 => 5,
                    Error::Undetermined(commit) if step >= 2 => {
                        let outcome = client.settle(commit.token().unwrap()).await?;
                        assert_eq!(outcome, tikv_core::Outcome::Committed(commit_ts));
                        6
                    }
                    error => panic!("{error}"),
                };
                assert_eq!(number(client.get("k").await?), sum);
            }
            Ok(())
        });
    }
}

#[test]
fn a_stuck_group_delays_later_calls_for_at_most_a_second() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        fail_once(&sim, "Prewrite", Failure::Delay(10 * SECOND));
        futures_util::try_join!(increments(&client, 5), async {
            sim.sleep(3 * TRIP).await;
            within(&sim, SECOND, increments(&client, 5)).await
        })?;
        assert_eq!(number(client.get("k").await?), 10);
        Ok(())
    });
}

#[test]
fn an_update_without_a_write_does_not_wait_for_a_lock_that_blocks_other_members() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        // The first ones see the values of the increments, and later ones wait behind those.
        let keep = async |index: u32| {
            sim.sleep(WAY * index.saturating_sub(5)).await;
            let kept = within(&sim, 8 * TRIP, client.update("k", |_| Update::Keep)).await?;
            assert_eq!(kept.value, None);
            Ok::<_, Error>(())
        };
        futures_util::try_join!(client.put("k", "9"), increments(&client, 2), async {
            try_join_all((0..150).map(keep)).await?;
            holder.rollback().await
        })?;
        Ok(())
    });
}

#[test]
fn a_closure_that_fails_does_not_wait_for_a_store_that_takes_no_writes() {
    for failure in [Failure::DiskFull, Failure::Delay(60 * SECOND)] {
        calm(&[]).run(async |sim| {
            let client = grouping(&sim).await?.with_timeout(SECOND);
            let _idle = idle_calls(&client);
            fail(&sim, "Prewrite", failure.clone());
            let refuse = |old| Err::<_, Box<dyn std::error::Error>>(number(old).to_string().into());
            let refused = within(&sim, SECOND * 4 / 5, client.try_update("k", refuse));
            let (written, refused) = join(client.update("k", increment), refused).await;
            assert!(written.is_err());
            assert_eq!(refused.unwrap_err().to_string(), "0");
            Ok(())
        });
    }
}

#[test]
fn short_timeouts_neither_fail_nor_scatter_the_other_calls() {
    for keys in [1, 50] {
        calm(&[]).run(async |sim| {
            let client = grouping(&sim).await?;
            let _idle = idle_calls(&client);
            fail(&sim, "Prewrite", Failure::ServerIsBusy);
            let update = async |index: u32| {
                sim.sleep(WAY / 2 * index).await;
                let timeout = if index.is_multiple_of(5) {
                    10 * TRIP
                } else {
                    SECOND * 5 / 2
                };
                let key = format!("k{}", index / 5 % keys);
                client.with_timeout(timeout).update(key, increment).await
            };
            let recovery = sim.sleep(70 * WAY).map(|()| clear_rules(&sim));
            let (results, ()) = join(join_all((0..140).map(update)), recovery).await;
            let mut commits = BTreeSet::new();
            for patient in results.chunks(5).flat_map(|five| &five[1..]) {
                commits.insert(patient.clone()?.committed.commit_ts);
            }
            assert!(commits.len() <= 28, "{keys} keys: {}", commits.len());
            Ok(())
        });
    }
}

#[test]
fn a_call_without_a_timeout_keeps_its_limit_while_others_time_out() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let has_ended = Cell::new(false);
        let hurried = async {
            while !has_ended.get() {
                client.with_timeout(SECOND).put("k", "1").await.unwrap_err();
            }
        };
        let patient = within(&sim, 100 * SECOND, client.put("k", "2"));
        let (result, ()) = join(patient.inspect(|_| has_ended.set(true)), hurried).await;
        assert!(matches!(result, Err(Error::Locked(_))), "{result:?}");
        Ok(holder.rollback().await?)
    });
}

#[test]
fn the_latch_of_a_locked_key_delays_no_other_key() {
    calm(&[]).run(async |sim| {
        let latches = |config: &mut tikv_core::ProtocolConfig| {
            config.txn.local_latches = 1_000.try_into().ok();
        };
        let client = client_with(&sim, latches).await?.with_group_commit();
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        futures_util::try_join!(client.put("k", "1"), async {
            sim.sleep(5 * TRIP).await;
            futures_util::try_join!(client.put("k", "2"), async {
                within(&sim, 4 * TRIP, puts(&client, 10)).await?;
                holder.rollback().await
            })
        })?;
        Ok(())
    });
}

#[test]
fn transact_is_not_starved_by_grouped_updates() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let has_ended = Cell::new(false);
        let updates = async |_| {
            while !has_ended.get() {
                client.update("k", increment).await.unwrap();
            }
        };
        let slower = async |txn: tikv_core::Transaction| {
            let sum = number(txn.get("step").await?) + number(txn.get("k").await?);
            txn.put("k", sum.to_string()).await
        };
        let transact = within(&sim, 20 * TRIP, client.transact(slower));
        let transact = transact.inspect(|_| has_ended.set(true));
        Ok(join(join_all((0..2).map(updates)), transact).await.1?)
    });
}

#[test]
fn after_a_split_an_unavailable_half_does_not_delay_the_other() {
    let failures = [Failure::ServerIsBusy, Failure::Delay(60 * SECOND)];
    for (failure, is_fast) in failures
        .iter()
        .flat_map(|failure| [(failure, true), (failure, false)])
    {
        for noticed_after in [Duration::ZERO, 2 * SECOND] {
            calm(&[]).run(async |sim| {
                let modes = |config: &mut tikv_core::ProtocolConfig| {
                    config.txn.one_pc = is_fast;
                    config.txn.async_commit = is_fast;
                };
                let client = client_with(&sim, modes).await?.with_group_commit();
                client.put("a", "0").await?;
                let client = client.with_timeout(5 * SECOND);
                let _idle = idle_calls(&client);
                sim.cluster().split_at("m");
                // The first request has all keys, and shows the split to the client.
                let failure = failure.clone();
                add_rule(&sim, move |request| match &request.keys[..] {
                    _ if !request.is("Prewrite") => None,
                    [key] if **key == *b"z" => Some(failure.clone()),
                    [_, .., last] if **last == *b"z" => Some(Failure::Delay(noticed_after)),
                    _ => None,
                });
                let others = within(&sim, noticed_after + 8 * TRIP, puts(&client, 20));
                let (blocked, others) = join(client.put("z", "1"), others).await;
                assert!(blocked.is_err());
                Ok(others.map(drop)?)
            });
        }
    }
}

#[test]
fn puts_do_not_wait_for_the_reads_of_updates() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        fail(&sim, "Get", Failure::Delay(3 * SECOND));
        futures_util::try_join!(
            increments(&client, 5),
            within(&sim, 5 * TRIP, puts(&client, 10))
        )?;
        Ok(())
    });
}

#[test]
fn calls_that_settle_early_do_not_starve_the_others() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        fail(&sim, "Prewrite", Failure::Delay(20 * TRIP));
        let hurried = client.with_timeout(10 * TRIP);
        let settle = async |index: u32| {
            sim.sleep(2 * TRIP * index).await;
            if let Err(Error::Undetermined(commit)) = hurried.put("k", "1").await {
                _ = hurried.settle(commit.token().unwrap()).await.unwrap();
            }
        };
        let patient = within(&sim, 3 * SECOND, client.put("k", "2"));
        Ok(join(patient, join_all((0..200).map(settle)))
            .await
            .0
            .map(drop)?)
    });
}
