//! The limits of a client, the names of its barriers, and its closing.

use std::num::NonZeroU32;

use super::*;
use crate::raw_client_with;

#[test]
fn a_read_gives_its_slot_at_the_store_back_with_the_response() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.stores.max_in_flight = NonZeroU32::new(1)).await?;
        let snapshot = client.snapshot().await?;
        snapshot.get("warm").await?;
        let read = begin(snapshot.get("a")).await;
        let refused = snapshot.get("b").await;
        assert!(matches!(refused, Err(Error::TooManyRequests { .. })));
        sim.sleep(ms(100)).await;
        client.put("b", "1").await?;
        Ok(read.await.map(drop)?)
    });
}

#[test]
fn a_raw_write_gives_its_bytes_back_with_the_response() {
    for is_batch in [false, true] {
        calm(&[]).run(async |sim| {
            let client = raw_client_with(&sim, |it| it.requests.max_queued_bytes = 100).await?;
            let write = begin(async {
                if is_batch {
                    return client.batch_put([("a", vec![0; 100])]).await;
                }
                client.put("a", vec![0; 100]).await
            })
            .await;
            let refused = client.put("b", "1").await;
            assert!(matches!(refused, Err(Error::TooManyRequests { .. })));
            sim.sleep(ms(100)).await;
            client.put("b", "1").await?;
            Ok(write.await?)
        });
    }
}

#[test]
fn the_start_of_a_feed_keeps_no_slot_of_other_feeds() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.stores.max_in_flight = NonZeroU32::new(4)).await?;
        fail(&sim, "Get", Failure::Delay(SECOND));
        let start = run_for(&sim, SECOND / 2, client.watch("a".."c")).await;
        clear_rules(&sim);
        sim.sleep(SECOND).await;
        let _second = promptly(&sim, client.watch("d".."f")).await?;
        Ok(start.await.map(drop)?)
    });
}

#[test]
fn a_barrier_is_renewed_and_not_moved_until_the_caller_of_its_move_has_the_result() {
    for is_resumed in [false, true] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let gc = client.gc();
            let protected = async || -> Result<Vec<_>> {
                let barriers = gc.status().await?.barriers.into_iter();
                let alive = barriers.filter(|it| it.ttl != Some(Duration::ZERO));
                let of_reader = alive.filter(|it| it.name.starts_with("reader"));
                Ok(of_reader.map(|it| it.at.physical_ms()).collect())
            };
            let old = client.current_timestamp().await?;
            sim.sleep(SECOND).await;
            let new = client.current_timestamp().await?;
            let _barrier = gc.barrier("reader", old, 6 * SECOND).await?;
            let moving = begin(gc.barrier("reader", new, 6 * SECOND)).await;
            sim.sleep(30 * SECOND).await;
            assert_eq!(protected().await?, [old.physical_ms()]);

            let moved = if is_resumed {
                Some(moving.await?)
            } else {
                drop(moving);
                None
            };
            sim.sleep(SECOND).await;
            let at = if moved.is_some() { new } else { old };
            assert_eq!(protected().await?, [at.physical_ms()]);
            Ok(())
        });
    }
}

#[test]
fn closing_does_not_wait_for_a_lock_call_that_has_waited_for_pd() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let txn = client.begin_pessimistic().await?;
        let at = client_with(&sim, |_| {}).await?.current_timestamp().await?;
        let _call = begin(txn.lock_keys(["a"]).for_update_ts(at)).await;
        promptly(&sim, client.clone().close(60 * SECOND)).await;
        Ok(())
    });
}

#[test]
fn a_caller_that_polls_slowly_can_set_and_move_a_barrier() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let gc = client.gc();
        let mut barriers = Vec::new();
        for _ in 0..2 {
            let at = client.current_timestamp().await?;
            let set = poll_slowly(&sim, SECOND, gc.barrier("reader", at, 60 * SECOND)).await;
            barriers.push(set.expect("it ends")?);
        }
        Ok(())
    });
}
