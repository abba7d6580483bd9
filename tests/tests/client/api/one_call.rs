//! Reads and writes of the client in one call: locks, contention, failures and limits.

use std::time::Duration;

use futures_util::future::try_join3;
use tikv_core::{Error, ErrorKind, Transaction, TransactionOptions};
use tikv_mock::Failure;

use crate::{WAY, calm, client_with, fail_once, keep_busy, lock_on, region_of, writing};

#[test]
fn a_read_sees_a_commit_whose_lock_remains() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        keep_busy(&sim, "z", "Commit", u32::MAX);
        writing(&client, &["a", "y"]).await?.commit().await?;
        client.batch_put([("b", "2"), ("z", "2")]).await?;
        assert!(lock_on(&sim, "y").is_some() && lock_on(&sim, "z").is_some());
        assert_eq!(client.get("y").await?, Some("1".into()));
        assert_eq!(client.get("z").await?, Some("2".into()));
        Ok(())
    });
}

#[test]
fn a_read_sees_a_one_phase_commit_that_is_not_applied_yet() {
    for version in ["8.5.1", "8.5.2"] {
        calm(&[]).server_version(version).run(async |sim| {
            let client = client_with(&sim, |config| config.txn.async_commit = false).await?;
            let region = sim.with_cluster(|cluster, _| region_of(cluster, "k"));
            sim.with_cluster(|cluster, _| cluster.pause_apply(region));
            client.put("k", "1").await?;
            assert_eq!(client.get("k").await?, Some("1".into()));
            Ok(())
        });
    }
}

#[test]
fn a_write_that_a_read_has_missed_can_commit_below_an_earlier_commit() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        client.batch_put([("a", "0"), ("z", "0")]).await?;
        fail_once(&sim, "Prewrite", Failure::Delay(20 * WAY));
        let (slow, earlier) = futures_util::join!(client.put("a", "1"), async {
            sim.sleep(4 * WAY).await;
            let earlier = client.put("z", "1").await;
            assert_eq!(client.get("a").await, Ok(Some("0".into())));
            earlier
        });
        assert!(slow?.commit_ts < earlier?.commit_ts);
        Ok(())
    });
}

#[test]
fn writes_of_a_hot_key_run_together_and_starve_no_other_call() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.put("k", "0").await?;
        let began = sim.now();
        let puts = sim.race(16, async |_| {
            for _ in 0..20 {
                client.put("k", "1").await.unwrap();
            }
        });
        let others = async {
            let update = async |txn: tikv_core::Transaction| {
                txn.get("k").await?;
                txn.put("k", "2").await
            };
            let client = client.with_timeout(40 * WAY);
            client.transact(update).await?;
            client.get("k").await
        };
        futures_util::join!(puts, others).1?;
        // One after the other, they would take 1,280.
        let took = sim.now() - began;
        assert!(took < 160 * WAY, "{took:?}");
        Ok(())
    });
}

#[test]
fn a_write_is_retried_after_a_conflict() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pessimistic()).await?;
        txn.put("k", "first").await?;
        let (last, first) = futures_util::join!(client.put("k", "last"), async {
            sim.sleep(6 * WAY).await;
            txn.commit().await
        });
        assert!(last?.commit_ts > first?.commit_ts);
        assert_eq!(client.get("k").await?, Some("last".into()));
        Ok(())
    });
}

#[test]
fn an_insert_does_not_fail_because_of_its_own_write() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        client.insert("k", "1").await?;
        let exists = Error::KeyExists { key: "k".into() };
        assert_eq!(client.insert("k", "2").await, Err(exists));
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        let lost = client.with_retries(false).insert("l", "1").await;
        assert!(lost.unwrap_err().is_undetermined());
        Ok(())
    });
}

#[test]
fn the_last_duplicate_wins_and_limits_timeouts_and_closing_fail_a_call() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.max_entry_bytes = 100).await?;
        client.batch_put([("k", "1"), ("k", "2")]).await?;
        let large = [("k", vec![0; 1]), ("l", vec![0; 200])];
        assert!(client.batch_put(large).await.is_err());
        assert!(client.put(vec![b'k'; 100_000], "1").await.is_err());
        assert_eq!(client.get("k").await?, Some("2".into()));

        let hasty = client.with_timeout(WAY);
        let late = ErrorKind::DeadlineExceeded;
        assert_eq!(hasty.get("k").await.unwrap_err().kind(), late);
        assert_eq!(hasty.delete("k").await.unwrap_err().kind(), late);

        client.clone().close(Duration::ZERO).await;
        assert_eq!(client.get("k").await, Err(Error::Closed));
        assert_eq!(client.put("k", "3").await, Err(Error::Closed));
        Ok(())
    });
}

#[test]
fn puts_are_not_delayed_by_a_transact_that_loses_against_another_client() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        client.put("k", "0").await?;
        let end = sim.now() + Duration::from_secs(12);
        let writer = async {
            while sim.now() < end {
                other.put("k", "1").await?;
            }
            Ok(())
        };
        let loser = async {
            sim.sleep(Duration::from_millis(505)).await;
            let update = async |txn: Transaction| {
                txn.get("k").await?;
                txn.put("k", "2").await
            };
            client.transact(update).await
        };
        let puts = async {
            let hasty = client.with_timeout(Duration::from_millis(600));
            while sim.now() < end {
                hasty.put("k", "3").await?;
                sim.sleep(Duration::from_millis(200)).await;
            }
            Ok(())
        };
        try_join3(writer, loser, puts).await?;
        Ok(())
    });
}

#[test]
fn a_write_blocked_by_a_live_transaction_fails_as_locked() {
    for keys in [&["k"][..], &["k", "z"]] {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?;
            let holder = client.begin_pessimistic().await?;
            holder.lock_keys(["k"]).await?;
            let write = client.batch_put(keys.iter().map(|key| (*key, "1")));
            let ended = sim.within(Duration::from_secs(90), write).await;
            assert!(matches!(ended, Some(Err(Error::Locked(_)))), "{ended:?}");
            Ok(())
        });
    }
}
