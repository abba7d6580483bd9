//! One call does not harm the others.

use std::panic::AssertUnwindSafe;

use super::*;
use crate::fail_once;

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
fn a_timeout_at_any_step_is_truthful_and_spares_the_others() {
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
fn a_stuck_group_delays_later_calls_for_a_second() {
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
fn an_update_that_keeps_does_not_wait_for_the_lock_that_puts_need() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let (_idle, holder) = (idle_calls(&client), client.begin_pessimistic().await?);
        holder.lock_keys(["k"]).await?;
        let hurried = client.with_timeout(SECOND / 2);
        let keep = async |index: u32| {
            sim.sleep(WAY * index).await;
            within(
                &sim,
                SECOND + 3 * TRIP,
                client.update("k", |_| Update::Keep),
            )
            .await
        };
        futures_util::try_join!(client.put("k", "1"), async {
            for _ in 0..10 {
                hurried.update("k", |_| Update::Keep).await?;
            }
            try_join_all((0..150).map(keep)).await?;
            holder.rollback().await
        })?;
        Ok(())
    });
}

#[test]
fn after_a_split_an_unavailable_half_does_not_fail_the_other() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?.with_timeout(5 * SECOND);
        let _idle = idle_calls(&client);
        sim.cluster().split_at("m");
        // The first request has all keys, and shows the split to the client.
        crate::add_rule(&sim, |it| {
            (it.is("Prewrite") && it.keys == [tikv_core::Key::from("z")])
                .then_some(Failure::ServerIsBusy)
        });
        // The stopped commit removes its locks after its first backoff, of up to 2 s.
        let others = within(&sim, 3 * SECOND, puts(&client, 20));
        let (blocked, others) = join(client.put("z", "1"), others).await;
        assert!(
            matches!(blocked, Err(Error::DeadlineExceeded(_))),
            "{blocked:?}"
        );
        Ok(others.map(drop)?)
    });
}
