//! What the application lets a transaction do, and what it asks of it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::txn::buffer::{FlagOp, KeyFlags};
use tikv_core::{
    CommitMode, DiskFullPolicy, Error, ErrorKind, Timestamp, TransactionClient, TransactionOptions,
};
use tikv_mock::cluster::store::DiskUsage;

use crate::{calm, client_with, lock_on, two_phase, writing};

#[test]
fn commit_on_tikv_disk_full_opt() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.with_cluster(|cluster, _| {
            for store in 1..=3 {
                cluster.store_mut(store).expect("it exists").disk = DiskUsage::AlmostFull;
            }
        });
        let allowed = DiskFullPolicy::AllowedOnAlmostFull;
        for options in [
            TransactionOptions::optimistic(),
            two_phase(),
            TransactionOptions::pessimistic(),
            TransactionOptions::pipelined(),
        ] {
            let txn = client.begin_with(options.disk_full(allowed)).await?;
            txn.put("a", "a1").await?;
            txn.commit().await?;
        }
        let found = client.snapshot().await?.get("a").await?;
        assert_eq!(found.as_deref(), Some(&b"a1"[..]));
        let hasty = client.with_timeout(Duration::from_secs(3));
        let error = writing(&hasty, &["c"]).await?.commit().await.unwrap_err();
        assert!(error.is_temporary(), "{error}");
        Ok(())
    });
}

#[test]
fn the_source_of_a_transaction_is_stored_with_its_writes() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase().txn_source(7)).await?;
        txn.put("k", "1").await?;
        let commit = sim.spawn(txn.commit());
        let lock = crate::until_locked(&sim, "k").await;
        assert_eq!(lock.txn_source, 7);
        commit.await?;
        Ok(())
    });
}

/// Commits up to a limit. Returns how, and at which timestamps it was asked.
async fn commit_until(
    client: &TransactionClient,
    options: TransactionOptions,
    limit: Timestamp,
) -> (Result<CommitMode, Error>, Vec<Timestamp>) {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let seen = asked.clone();
    let options = options.commit_check(move |commit_ts| {
        seen.lock().expect("nobody panics").push(commit_ts);
        match commit_ts < limit {
            true => Ok(()),
            false => Err(Error::invalid_argument("the lease has ended")),
        }
    });
    let txn = client.begin_with(options).await.expect("PD answers");
    txn.put("k", "1").await.expect("nobody else writes");
    let committed = txn.commit().await;
    let asked = asked.lock().expect("nobody panics").clone();
    if let Ok(committed) = &committed {
        assert!(committed.commit_ts.as_ref() <= asked.last());
    }
    (committed.map(|committed| committed.mode), asked)
}

#[test]
fn no_transaction_is_committed_later_than_the_application_allows() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let in_ms = async |ms| {
            let now = client.current_timestamp().await?;
            Ok::<_, Error>(Timestamp::new(now.physical_ms() + ms, 0))
        };
        let by_default = TransactionOptions::optimistic;
        let (mode, asked) = commit_until(&client, by_default(), in_ms(10_000).await?).await;
        assert_eq!((mode?, asked.len()), (CommitMode::OnePhase, 1));
        // TiKV could choose a timestamp up to 2 s ahead.
        let (mode, asked) = commit_until(&client, by_default(), in_ms(1_000).await?).await;
        assert_eq!((mode?, asked.len()), (CommitMode::TwoPhase, 2));
        for options in [by_default(), TransactionOptions::pessimistic(), two_phase()] {
            let (mode, _) = commit_until(&client, options, in_ms(0).await?).await;
            let refused = Error::invalid_argument("the lease has ended");
            assert_eq!(mode, Err(refused));
            sim.sleep(Duration::from_secs(1)).await;
            assert!(lock_on(&sim, "k").is_none());
        }
        let (mode, asked) = commit_until(
            &client,
            TransactionOptions::pipelined(),
            in_ms(10_000).await?,
        )
        .await;
        assert!(mode.is_ok() && !asked.is_empty());
        Ok(())
    });
}

#[test]
fn a_lock_can_be_a_conflict_instead_of_being_resolved() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let options = two_phase().resolve_locks(false);
        let txn = client.begin_with(options.clone()).await?;
        txn.put("k", "1").await?;
        let (began, holds) = (sim.now(), holder.start_timestamp());
        match txn.commit().await {
            Err(Error::WriteConflict(conflict)) => assert_eq!(conflict.conflict_start_ts, holds),
            other => panic!("{other:?}"),
        }
        assert!(sim.now() - began < Duration::from_millis(100));
        holder.rollback().await?;
        let blind = client.transact_with(options, async |txn| txn.put("k", "1").await);
        let refused = blind.await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidArgument);
        Ok(())
    });
}

#[test]
fn writes_that_are_left_out_keep_their_locks_until_the_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["deleted", "locked"])
            .await?
            .commit()
            .await?;
        let is_sent = |_: &_, value: &[u8], flags: KeyFlags| {
            !flags.contains(KeyFlags::IGNORED_IN_2PC) && !value.is_empty()
        };
        for options in [
            TransactionOptions::optimistic(),
            TransactionOptions::pessimistic(),
        ] {
            #[expect(deprecated, reason = "it must keep working")]
            let txn = client.begin_with(options.mutation_filter(is_sent)).await?;
            txn.lock_keys(["locked"]).await?;
            txn.delete("deleted").await?;
            txn.put("sent", "2").await?;
            for key in ["index", "locked"] {
                let ignored = [FlagOp::SetIgnoredIn2PC];
                txn.buffer()
                    .put_with_flags(key.as_bytes(), b"2", &ignored)?;
            }
            txn.commit().await?;
            let all = client.snapshot().await?.scan(..).into_vec().await?;
            let all: Vec<_> = all
                .iter()
                .map(|row| (row.key().to_string(), row.value().clone()))
                .collect();
            let row = |key: &str, value: &'static str| (key.to_owned(), value.into());
            assert_eq!(
                all,
                [row("deleted", "1"), row("locked", "1"), row("sent", "2")]
            );
            sim.sleep(Duration::from_secs(1)).await;
            assert!(lock_on(&sim, "locked").is_none() && lock_on(&sim, "deleted").is_none());
        }
        Ok(())
    });
}

#[test]
fn options_that_do_not_fit_a_pipelined_transaction_are_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let pipelined = TransactionOptions::pipelined;
        for options in [
            pipelined().resolve_locks(false),
            pipelined().write_filter(|_, _, _| true),
        ] {
            let begun = client.begin_with(options).await;
            let error = begun.expect_err("it has no effect");
            assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        }
        Ok(())
    });
}

#[test]
fn set_memory_footprint_change_hook() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let seen = Arc::new(AtomicUsize::new(0));
        let reported = || seen.load(Ordering::Relaxed);
        let hook = |options: TransactionOptions| {
            let seen = seen.clone();
            options.memory_hook(move |memory| {
                seen.store(memory, Ordering::Relaxed);
                match memory > 100_000 {
                    true => Err(Error::invalid_argument("quota")),
                    false => Ok(()),
                }
            })
        };
        let (txn, noted) = (client.begin().await?, seen.clone());
        assert!(!txn.has_memory_hook());
        txn.set_memory_hook(move |memory| {
            noted.store(memory, Ordering::Relaxed);
            Ok(())
        })?;
        assert!(txn.has_memory_hook());
        assert_eq!(reported(), 0);
        txn.put("a", "1").await?;
        assert_ne!(reported(), 0);
        txn.rollback().await?;

        seen.store(0, Ordering::Relaxed);
        let txn = client
            .begin_with(hook(TransactionOptions::optimistic()))
            .await?;
        txn.put("a", "1").await?;
        assert_eq!(reported(), txn.buffer().memory());
        let before = txn.savepoint();
        let refused = txn.put("b", vec![0; 200_000]).await;
        assert_eq!(refused, Err(Error::invalid_argument("quota")));
        txn.rollback_to(before)?;
        txn.insert("c", "1").await?;
        assert_eq!(reported(), txn.buffer().memory());
        txn.commit().await?;
        assert_eq!(client.snapshot().await?.get("b").await?, None);

        // Writes count until they are flushed.
        let txn = client
            .begin_with(hook(TransactionOptions::pipelined()))
            .await?;
        for number in 0..10 {
            txn.put(number.to_string(), "1").await?;
        }
        let first = reported();
        txn.put("next", "1").await?;
        assert_eq!(reported(), first + txn.buffer().memory());
        sim.sleep(Duration::from_secs(1)).await;
        txn.put("last", "1").await?;
        assert_eq!(reported(), txn.buffer().memory());
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn a_write_beyond_the_size_limit_is_not_committed() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.max_bytes = 4).await?;
        sim.cluster().put("old", "0");
        let txn = writing(&client, &["a"]).await?;
        for refused in [
            txn.put("b", "long").await,
            txn.insert("c", "long").await,
            txn.delete("old").await,
        ] {
            assert!(
                matches!(refused, Err(Error::TransactionTooLarge { .. })),
                "{refused:?}"
            );
        }
        txn.commit().await?;
        let found = ["a", "b", "c", "old"].map(|key| sim.cluster().get(key).is_some());
        assert_eq!(found, [true, false, false, true]);
        Ok(())
    });
}

#[test]
fn a_savepoint_of_another_transaction_is_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (txn, other) = (client.begin().await?, client.begin().await?);
        let (own, foreign) = (txn.savepoint(), other.savepoint());
        assert!(txn.rollback_to(foreign).is_err());
        Ok(txn.rollback_to(own)?)
    });
}

#[test]
fn locks_of_an_async_commit_outlive_its_safe_window() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| {
            config.txn.safe_window = Duration::from_secs(10)
        })
        .await?;
        let txn = client
            .begin_with(TransactionOptions::pessimistic().one_pc(false))
            .await?;
        txn.put("a", "1").await?;
        txn.buffer().put(b"b", b"1")?;
        txn.commit().await?;
        assert!(lock_on(&sim, "b").is_some_and(|lock| lock.ttl > 10_000));
        Ok(())
    });
}

#[test]
fn a_commit_that_a_reader_has_pushed_fetches_and_checks_a_new_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (sender, checked) = std::sync::mpsc::channel();
        let options = two_phase().commit_check(move |at| {
            sender.send(at).unwrap();
            Ok(())
        });
        let txn = client.begin_with(options).await?;
        txn.put("a", "1").await?;
        let committed = sim.spawn(txn.commit());
        crate::until_locked(&sim, "a").await;
        sim.cluster()
            .fail_next("a", tikv_mock::Failure::Delay(Duration::from_secs(1)));
        sim.sleep(Duration::from_millis(200)).await;
        assert_eq!(client.snapshot().await?.get("a").await?, None);
        let after_the_read = client.current_timestamp().await?;
        let commit_ts = committed.await?.commit_ts;
        assert!(commit_ts > Some(after_the_read));
        assert_eq!(checked.try_iter().last(), commit_ts);
        Ok(())
    });
}

/// Locks with this timestamp could not be resolved.
#[test]
fn a_start_timestamp_of_zero_is_refused() {
    calm(&[]).run(async |sim| {
        let options = TransactionOptions::pessimistic().start_ts(tikv_core::Timestamp::ZERO);
        let error = sim.client().await?.begin_with(options).await.unwrap_err();
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        Ok(())
    });
}
