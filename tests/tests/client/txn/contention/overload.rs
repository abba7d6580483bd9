//! More load than a key can take gives definite errors. The rate of commits under such a load is
//! checked in `tests/src/searches/contention.rs`.

use super::*;
use crate::{Requests, fail};

#[test]
fn a_write_behind_a_lock_fails_definitely_at_its_timeout() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = brief_holder(&sim).await?;
        holder.lock_keys(["k"]).await?;
        for timeout in (300..600).step_by(7).map(ms) {
            for write in [Write::Put, Write::Update] {
                let began = sim.now();
                let error = write.run(&client.with_timeout(timeout)).await.unwrap_err();
                assert!(
                    matches!(error, tikv_core::Error::DeadlineExceeded(_)),
                    "{write:?}: {error}"
                );
                assert_eq!(sim.now() - began, timeout);
            }
        }
        Ok(holder.rollback().await?)
    });
}

#[test]
fn limits_that_the_closure_sets_end_the_wait_for_a_lock() {
    let limits: [fn(&Transaction); 3] = [
        |txn| txn.set_timeout(ms(200)),
        |txn| txn.set_retry_timeout(ms(200)),
        |txn| txn.set_retries(false),
    ];
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = brief_holder(&sim).await?;
        holder.lock_keys(["k"]).await?;
        for limit in limits {
            let call = client.transact(async |txn| {
                limit(&txn);
                txn.put("k", "1").await
            });
            let error = sim.within(ms(250), call).await.unwrap().unwrap_err();
            assert!(error.is_temporary(), "{error}");
        }
        Ok(holder.rollback().await?)
    });
}

#[test]
fn pessimistic_calls_that_time_out_cost_the_store_little() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(ms(200));
        let requests = Requests::record(&sim);
        fail(&sim, "Prewrite", Failure::Delay(ms(20)));
        let results = join_all((0..300).map(async |index| {
            sim.sleep(ms(7) * index).await;
            Write::Pessimistic(ms(0)).run(&client).await
        }));
        let commits = results.await.iter().flatten().count();
        let requests = requests.take().len();
        // A commit needs two requests. The others are of calls that leave TiKV's queue.
        assert!(
            commits >= 90 && requests <= commits * 5,
            "{requests} for {commits}"
        );
        Ok(())
    });
}

#[test]
fn every_pessimistic_call_behind_one_transaction_names_its_lock() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let (holder, limited) = (
            client.begin_pessimistic().await?,
            client.with_timeout(ms(200)),
        );
        holder.lock_keys(["k"]).await?;
        for _ in 0..3 {
            for ended in join_all((0..20).map(|_| Write::Pessimistic(ms(0)).run(&limited))).await {
                assert!(
                    matches!(ended, Err(tikv_core::Error::Locked(_))),
                    "{ended:?}"
                );
            }
        }
        holder.rollback().await?;
        // The key still counts as overloaded. These need three quarters of their time.
        slow_writes(&sim, ms(7));
        try_join_all((0..20).map(|_| Write::Pessimistic(ms(0)).run(&limited))).await?;
        Ok(())
    });
}

#[test]
fn a_call_that_has_not_queued_commits_in_the_last_tenth_of_its_timeout() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(ms(5_000));
        let holder = client.begin_pessimistic().await?;
        holder.put("k", "1").await?;
        let commit = async {
            sim.sleep(ms(4_600)).await;
            holder.commit().await
        };
        let (ended, committed) = join(Write::Pessimistic(ms(0)).run(&client), commit).await;
        ended.and(committed)?;
        let body = async |txn: Transaction| {
            sim.sleep(ms(4_600)).await;
            txn.scan_for_update("k".."l").into_vec().await
        };
        client
            .transact_with(TransactionOptions::pessimistic(), body)
            .await?;
        Ok(())
    });
}

/// TiKV does not wait for less than a millisecond, so lock requests near a deadline return at once.
#[test]
fn attempts_that_lock_are_not_repeated_without_a_wait() {
    for seed in 0..4 {
        let run = crate::uneven(seed).configure(|config| {
            let (latency, way) = (&mut config.latency, Duration::ZERO);
            (latency.min, latency.typical, latency.max) = (way, way, way);
        });
        run.run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            slow_writes(&sim, ms(5));
            let requests = Requests::record(&sim);
            let call = async |number: u64| {
                sim.sleep(ms(number)).await;
                let hasty = client.with_timeout(ms(1 + number % 23));
                Write::Update.run(&hasty).await
            };
            let results = join_all((0..250).map(call)).await;
            assert!(results.iter().any(Result::is_ok));
            let locks = requests.count("PessimisticLock");
            assert!((1..500).contains(&locks), "{locks} lock requests");
            Ok(())
        });
    }
}
