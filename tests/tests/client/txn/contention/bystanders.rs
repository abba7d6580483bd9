//! The queues and locks of some calls do not make other calls fail.

use super::*;

#[test]
fn transactions_that_take_no_locks_are_not_starved_on_a_busy_key() {
    data_centre().run(async |sim| {
        let all = clients(&sim, 4).await?;
        slow_writes(&sim, ms(10));
        let own = async {
            let mut commits = 0;
            while commits < 3 {
                let txn = all[3].begin().await?;
                txn.put("k", plus_one(txn.get("k").await?)).await?;
                match txn.commit().await {
                    Ok(_) => commits += 1,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
            }
            Result::<()>::Ok(())
        };
        let (ended, _) = among(&sim, &all[..3], Write::Update, sim.within(ms(6_000), own)).await;
        assert_eq!(ended, Some(Ok(())));
        Ok(())
    });
}

#[test]
fn a_call_with_a_short_timeout_commits_beside_long_queues() {
    let cases = [
        (Write::Put, 4),
        (Write::Update, 4),
        (Write::Pessimistic(ms(0)), 4),
    ];
    for (write, caller) in cases.into_iter().chain([(Write::Put, 0)]) {
        data_centre().run(async |sim| {
            let all = clients(&sim, 5).await?;
            slow_writes(&sim, ms(20));
            let own = async {
                for _ in 0..8 {
                    write.run(&all[caller].with_timeout(ms(250))).await?;
                    sim.sleep(ms(50)).await;
                }
                Result::<()>::Ok(())
            };
            // 32 callers, of four other clients or of the same one.
            let busy = Vec::from_iter(all[..caller.max(1)].iter().cycle().take(8).cloned());
            let (ended, _) = among(&sim, &busy, Write::Update, own).await;
            assert_eq!(ended, Ok(()), "{write:?} by {caller}");
            Ok(())
        });
    }
}

#[test]
fn pessimistic_calls_stop_failing_soon_after_a_stall() {
    for count in [1, 2] {
        data_centre().run(async |sim| {
            let (all, began) = (clients(&sim, count).await?, sim.now());
            // Each call takes 700 ms, most of it in the queue.
            let callers = join_all((0..7).map(async |index| {
                let client = all[index % count].with_timeout(ms(1_000));
                while sim.now() - began < ms(15_000) {
                    let ended = Write::Pessimistic(ms(99)).run(&client).await;
                    assert!(ended.is_ok() || sim.now() - began < ms(8_000), "{ended:?}");
                }
            }));
            let stall = async {
                sim.sleep(ms(2_000)).await;
                Write::Pessimistic(ms(1_000)).run(&all[0]).await
            };
            Ok(join(callers, stall).await.1?)
        });
    }
}

#[test]
fn a_closure_with_time_for_two_runs_commits_beside_another_client() {
    data_centre().run(async |sim| {
        let all = clients(&sim, 2).await?;
        slow_writes(&sim, ms(20));
        let limited = all[1].with_timeout(ms(2_000));
        let call = Write::Transact(ms(930)).run(&limited);
        Ok(among(&sim, &all[..1], Write::Update, call).await.0?)
    });
}

#[test]
fn a_manual_retry_loop_commits_beside_slow_closures_of_many_clients() {
    data_centre().run(async |sim| {
        let (all, is_done) = (clients(&sim, 11).await?, Cell::new(false));
        slow_writes(&sim, ms(5));
        let writers = join_all(all[1..].iter().map(async |client| {
            while !is_done.get() {
                Write::Transact(ms(20)).run(client).await.unwrap();
            }
        }));
        let own = async {
            sim.sleep(ms(2_000)).await;
            let mut commits = 0;
            for _ in 0..200 {
                let txn = all[0].begin().await.unwrap();
                sim.sleep(ms(20)).await;
                txn.put("k", "0").await.unwrap();
                commits += u32::from(txn.commit().await.is_ok());
            }
            is_done.set(true);
            commits
        };
        let commits = join(writers, own).await.1;
        assert!(commits >= 10, "{commits}");
        Ok(())
    });
}

#[test]
fn a_call_that_waits_for_a_lock_does_not_keep_its_other_keys() {
    data_centre().run(async |sim| {
        let (client, holder) = (client_with(&sim, |_| {}).await?, brief_holder(&sim).await?);
        holder.lock_keys(["k"]).await?;
        let blocked = try_join_all((0..3).map(|_| Write::TwoKeys.run(&client)));
        let own = async {
            for _ in 0..10 {
                sim.sleep(ms(300)).await;
                let update = client.update("z", |old| Update::put(plus_one(old)));
                sim.within(ms(600), update).await.unwrap()?;
            }
            holder.rollback().await
        };
        let (blocked, own) = join(blocked, own).await;
        blocked.and(own)?;
        assert_eq!(number(client.get("z").await?), 13);
        Ok(())
    });
}

#[test]
fn a_backlog_of_one_client_does_not_stop_other_writers() {
    let pessimistic = Write::Pessimistic(ms(0));
    for (write, caller) in [
        (Write::Update, 1),
        (Write::Put, 0),
        (pessimistic, 0),
        (pessimistic, 1),
    ] {
        data_centre().run(async |sim| {
            let all = clients(&sim, 2).await?;
            let own = async {
                sim.sleep(ms(3_000)).await;
                write.run(&all[caller].with_timeout(ms(1_000))).await
            };
            let (busy, slow) = (vec![all[0].clone(); 8], Write::Transact(ms(120)));
            assert_eq!(
                among(&sim, &busy, slow, own).await.0,
                Ok(()),
                "{write:?} by {caller}"
            );
            Ok(())
        });
    }
}

#[test]
fn slow_closures_do_not_starve_an_equally_slow_manual_retry_loop() {
    data_centre().run(async |sim| {
        let (all, is_done) = (clients(&sim, 3).await?, Cell::new(false));
        slow_writes(&sim, ms(5));
        let writers = join_all(all[1..].iter().map(async |client| {
            while !is_done.get() {
                Write::Transact(ms(20)).run(client).await.unwrap();
            }
        }));
        let own = async {
            sim.sleep(ms(1_503)).await;
            loop {
                let txn = all[0].begin().await.unwrap();
                let old = txn.get("k").await.unwrap();
                sim.sleep(ms(20)).await;
                txn.put("k", plus_one(old)).await.unwrap();
                if txn.commit().await.is_ok() {
                    break;
                }
            }
        };
        let own = async {
            let ended = sim.within(ms(8_000), own).await;
            is_done.set(true);
            ended
        };
        assert_eq!(join(writers, own).await.1, Some(()));
        Ok(())
    });
}
