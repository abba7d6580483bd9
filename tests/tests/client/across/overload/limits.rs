//! The limits of a whole client: which calls they refuse, and that a healthy service stays below them.

use std::sync::Arc;

use futures_util::future::join_all;
use tikv_core::{Error, ProtocolConfig, RawClient, Result, TransactionOptions};

use super::{Probe, SECOND, WRITES, all_modes, delay_writes, hang, write};
use crate::{calm, client_with, fail, two_phase, writing};

#[track_caller]
fn assert_refused(result: Result<()>, option: &str) {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::TooManyRequests { .. }), "{error}");
    assert!(
        error.is_temporary() && error.to_string().contains(option),
        "{error}"
    );
}

#[test]
fn at_a_limit_new_writers_are_refused_but_readers_and_lock_holders_continue() {
    type Change = fn(&mut ProtocolConfig);
    let limits: [(&str, Change); 2] = [
        ("txn.max_background_tasks", |it| {
            it.txn.max_background_tasks = 2
        }),
        ("requests.max_queued_bytes", |it| {
            it.requests.max_queued_bytes = 6
        }),
    ];
    for (option, limit) in limits {
        calm(&["m"]).run(async |sim| {
            let (_, client) = Probe::connect(&sim, limit).await?;
            let (locked, flushed) = (
                client.begin_pessimistic().await?,
                client.begin_with(TransactionOptions::pipelined()).await?,
            );
            locked.put("p", "1").await?;
            flushed.put("f", "1").await?;
            flushed.flush().await?;
            let received = delay_writes(&sim, |request| {
                let is_slow = request.keys.iter().any(|key| key.starts_with(b"s"));
                is_slow.then_some(2 * SECOND)
            });
            let mut slow = Vec::new();
            for key in ["s1", "s2"] {
                slow.push(sim.spawn(writing(&client, &[key]).await?.commit()));
            }
            sim.sleep(SECOND / 10).await;

            let sent = received.count_any(WRITES);
            for options in all_modes() {
                assert_refused(write(&client, options, "").await, option);
            }
            assert_eq!(received.count_any(WRITES), sent);
            client
                .transact(async |txn: tikv_core::Transaction| txn.get("a").await)
                .await?;
            for txn in [locked, flushed] {
                txn.put(format!("k{}", txn.start_timestamp()), "1").await?;
                txn.commit().await?;
            }

            for commit in slow {
                commit.await?;
            }
            Ok(write(&client, two_phase(), "").await?)
        });
    }
}

#[test]
fn raw_writes_are_refused_at_the_limit_of_bytes_until_their_callers_leave() {
    calm(&[]).run(async |sim| {
        let mut config = ProtocolConfig::default();
        config.requests.max_queued_bytes = 1000;
        let raw = RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await?;
        // One write may be larger than the limit.
        raw.put("a", vec![7; 2000]).await?;
        hang(&sim, &["RawPut"]);
        let bounded = raw.with_timeout(SECOND);
        let hung = sim.spawn(async move { bounded.put("b", vec![7; 1000]).await });
        sim.sleep(SECOND / 10).await;
        let option = "requests.max_queued_bytes";
        assert_refused(raw.put("c", "1").await, option);
        assert_refused(raw.delete("c").await, option);
        assert_refused(raw.batch_put([("c", "1")]).await, option);
        assert_refused(raw.batch_delete(["c"]).await, option);
        assert!(raw.get("a").await?.is_some());
        assert!(hung.await.is_err());
        Ok(raw.delete("a").await?)
    });
}

#[test]
fn a_cleanup_that_is_queued_at_a_busy_store_is_not_stopped() {
    calm(&["m"]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |it| it.txn.max_stalled_tasks = 1).await?;
        // The stores respond all the time, but the last commit waits for 10 s.
        delay_writes(&sim, |request| {
            let id = request.keys.first().map(|key| u32::from(key[1] - b'a'));
            id.filter(|_| request.is("Commit"))
                .map(|id| id * SECOND / 2)
        });
        let commit = async |id: char| {
            write(&client, TransactionOptions::optimistic(), &id.to_string()).await
        };
        for committed in join_all(('a'..='u').map(commit)).await {
            committed?;
        }
        sim.sleep(5 * SECOND + SECOND / 4).await;
        assert_eq!(client.close(std::time::Duration::ZERO).await.left, 10);
        Ok(())
    });
}

#[test]
fn one_transaction_may_be_larger_than_the_limits() {
    for options in all_modes() {
        calm(&["m"]).run(async |sim| {
            let (_, client) = Probe::connect(&sim, |config| {
                config.requests.max_queued_bytes = 1024;
                config.txn.max_background_tasks = 1;
                (config.txn.flush_min_keys, config.txn.flush_min_bytes) = (50, 0);
            })
            .await?;
            let txn = client.begin_with(options.clone()).await?;
            for id in 0..200 {
                txn.put(format!("k{id}"), vec![7; 8 << 10]).await?;
            }
            txn.commit().await?;
            Ok(())
        });
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn ten_thousand_concurrent_transactions_commit_and_remove_their_locks() {
        calm(&["m"]).run(async |sim| {
            let (_, client) = Probe::connect(&sim, |_| {}).await?;
            let received = delay_writes(&sim, |request| (request.is("Commit")).then_some(SECOND));
            let commit = |id: u32| {
                let client = client.clone();
                let options = TransactionOptions::optimistic();
                sim.spawn(async move { write(&client, options, &id.to_string()).await })
            };
            for committed in join_all((0..10_000).map(commit)).await {
                committed?;
            }
            assert_eq!(client.close(60 * SECOND).await.left, 0);
            assert_eq!(received.count("Commit"), 20_000);
            Ok(())
        });
    }
}

#[test]
fn reads_wait_at_the_limit_of_bytes_and_refuse_no_write() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.requests.max_queued_bytes = 2_500).await?;
        let snapshot = client.snapshot().await?;
        snapshot.get("k").await?;
        fail(&sim, "BatchGet", tikv_mock::Failure::Delay(SECOND));
        let (began, read) = (sim.now(), |number: u8| {
            snapshot.batch_get([[number; 1_000]])
        });
        let reads = futures_util::future::try_join_all((0..9).map(read));
        let (read, written) = futures_util::future::join(reads, client.put("k", "1")).await;
        assert_eq!((read?.len(), (sim.now() - began).as_secs()), (9, 3));
        Ok(written.map(drop)?)
    });
}
