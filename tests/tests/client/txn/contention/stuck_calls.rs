//! Calls that are stuck on something else do not block a free key for long.

use super::*;

#[test]
fn the_waits_for_stuck_calls_do_not_add_up() {
    for count in [1, 4, 40] {
        for write in [Write::Put, Write::Update, Write::Pessimistic(ms(0))] {
            data_centre().run(async |sim| {
                let (all, stuck_until) = (clients(&sim, count).await?, Cell::new(sim.now()));
                slow_writes(&sim, ms(5));
                let body = async |txn: Transaction| {
                    sim.sleep(stuck_until.get().since(sim.now())).await;
                    txn.put("k", plus_one(txn.get("k").await?)).await
                };
                let stuck = try_join_all((0..40).map(|index| all[index % count].transact(body)));
                let own = async {
                    sim.sleep(ms(60)).await;
                    stuck_until.set(sim.now() + ms(30_000));
                    sim.sleep(ms(30)).await;
                    sim.within(ms(1_500), write.run(&all[0])).await
                };
                let (stuck, ended) = join(stuck, own).await;
                assert_eq!(ended, Some(Ok(())), "{write:?}, {count} clients");
                Ok(stuck.map(drop)?)
            });
        }
    }
}

#[test]
fn a_lock_that_is_granted_to_a_call_that_is_not_polled_is_released() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = brief_holder(&sim).await?;
        holder.put("k", "1").await?;
        let mut call = Box::pin(Write::TwoKeys.run(&client));
        assert_eq!(sim.within(ms(100), &mut call).await, None);
        holder.commit().await?;
        Write::Update.run(&client.with_timeout(ms(2_000))).await?;
        call.await?;
        assert_eq!(number(client.get("k").await?), 3);
        Ok(())
    });
}

#[test]
fn a_call_that_is_not_polled_releases_its_turn_and_its_locks() {
    data_centre().run(async |sim| {
        let (client, began) = (client_with(&sim, |_| {}).await?, sim.now());
        let mut call = Box::pin(client.transact(async |txn| {
            let old = txn.get("k").await?;
            match sim.now() - began < ms(1_000) {
                true => sim.cluster().put("k", "1"),
                false => sim.sleep(ms(200)).await,
            }
            txn.put("k", plus_one(old)).await
        }));
        assert_eq!(sim.within(ms(1_100), &mut call).await, None);
        assert!(crate::lock_on(&sim, "k").is_some_and(|lock| lock.ttl < 4_000));
        Write::Update.run(&client.with_timeout(ms(600))).await?;
        call.await?;
        assert_eq!(number(client.get("k").await?), 3);
        Ok(())
    });
}

#[test]
fn the_expired_lock_of_a_busy_key_costs_no_attempt() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let brief = client_with(&sim, |config| config.txn.lock_ttl = ms(3_000)).await?;
        let holder = brief
            .begin_with(TransactionOptions::pessimistic().heartbeats(false))
            .await?;
        holder.lock_keys(["k"]).await?;
        sim.sleep(ms(4_000)).await;
        // It has no time for a second run.
        Write::Transact(ms(600))
            .run(&client.with_timeout(ms(1_000)))
            .await?;
        Ok(holder.rollback().await?)
    });
}
