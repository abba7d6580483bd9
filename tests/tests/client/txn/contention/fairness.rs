//! No call starves beside others.

use super::*;

#[test]
fn a_call_commits_if_its_timeout_is_just_above_the_needed_time() {
    data_centre().run(async |sim| {
        let all = clients(&sim, 1).await?;
        slow_writes(&sim, ms(5));
        let limited = all[0].with_timeout(ms(1_000));
        let call = Write::Transact(ms(450)).run(&limited);
        among(&sim, &all, Write::Update, call).await.0?;
        // Each takes 6.2 ms.
        try_join_all((0..155).map(|_| Write::Update.run(&limited))).await?;
        Ok(())
    });
}

#[test]
fn a_transaction_on_several_busy_keys_commits() {
    data_centre().run(async |sim| {
        let (all, is_done) = (clients(&sim, 7).await?, Cell::new(false));
        slow_writes(&sim, ms(20));
        let writers = join_all((0..18).map(async |index| {
            while !is_done.get() {
                let update =
                    all[index % 6].update(["k", "l"][index % 2], |old| Update::put(plus_one(old)));
                update.await.unwrap();
            }
        }));
        let own = async {
            sim.sleep(ms(200)).await;
            let client = all[6].with_timeout(ms(3_000));
            let ended = client
                .transact(async |txn| txn.batch_delete(["a", "k", "l"]).await)
                .await;
            is_done.set(true);
            ended
        };
        Ok(join(writers, own).await.1?)
    });
}

#[test]
fn clients_on_a_busy_key_commit_about_once_in_two_round_trips() {
    calm(&[]).run(async |sim| {
        let all = clients(&sim, 4).await?;
        let time = sim.sleep(400 * crate::WAY);
        let ((), commits) = among(&sim, &all, Write::Update, time).await;
        assert!(commits >= 90, "{commits} in 200 round trips");
        Ok(())
    });
}

#[test]
fn queued_calls_do_not_each_wait_for_all_slow_lock_holders() {
    for write in [Write::Put, Write::Update, Write::TwoKeys] {
        data_centre().run(async |sim| {
            let all = clients(&sim, 2).await?;
            slow_writes(&sim, ms(5));
            let calls = try_join_all((0..30).map(|_| write.run(&all[1])));
            // A round of the four slow callers takes 1.2 s.
            let (calls, slow) = (sim.within(ms(10_000), calls), Write::Pessimistic(ms(300)));
            let (ended, _) = among(&sim, &all[..1], slow, calls).await;
            assert!(matches!(ended, Some(Ok(_))), "{write:?}: {ended:?}");
            Ok(())
        });
    }
}

#[test]
fn transactions_that_overlap_do_not_block_each_other_in_chains() {
    data_centre().run(async |sim| {
        let all = clients(&sim, 4).await?;
        slow_writes(&sim, ms(3));
        let began = sim.now();
        let callers = (0..32).map(async |index| {
            let mut rng = sim.rng(&format!("caller {index}"));
            for _ in 0..10 {
                let keys = [(); 5].map(|()| format!("k{}", rng.below(100)));
                let body = async |txn: Transaction| txn.batch_delete(keys.clone()).await;
                all[index % 4].transact(body).await?;
            }
            Result::<()>::Ok(())
        });
        try_join_all(callers).await?;
        // One after the other, they would take 1.3 s.
        assert!(sim.now() - began < ms(500), "{:?}", sim.now() - began);
        Ok(())
    });
}

#[test]
fn closures_that_read_their_start_timestamp_commit_in_a_long_queue() {
    for count in [1, 3] {
        data_centre().run(async |sim| {
            let all = clients(&sim, count).await?;
            slow_writes(&sim, ms(20));
            let calls = (0..150).map(|index| {
                all[index % count]
                    .transact(async |txn| txn.put("k", txn.start_timestamp().to_string()).await)
            });
            // One after the other, they take 3.2 s.
            let ended = sim.within(ms(6_000), try_join_all(calls)).await;
            assert!(matches!(ended, Some(Ok(_))), "{count} clients");
            Ok(())
        });
    }
}

#[test]
fn concurrent_first_locks_cause_no_undetected_deadlock() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(ms(5_000));
        slow_writes(&sim, ms(5));
        let calls = (0..20).map(|_| {
            client.transact_with(TransactionOptions::pessimistic(), async |txn| {
                try_join_all(["k", "z"].map(|key| txn.put(key, "1"))).await
            })
        });
        let ended = sim.within(ms(300), try_join_all(calls)).await;
        assert!(matches!(ended, Some(Ok(_))), "{ended:?}");
        Ok(())
    });
}
