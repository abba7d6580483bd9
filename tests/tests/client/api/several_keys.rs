//! Calls on several keys: the owner of their locks, and their refusal as a whole.

use tikv_core::{Error, TransactionOptions};

use crate::{SECOND, calm, client_with, lock_on, rows, with_old};

#[test]
fn the_callers_keys_decide_whether_a_statement_owns_the_locks() {
    // The keys that the transaction and the statement lock first, those of the call, and the rest.
    for (written, own, keys, kept) in [
        ("a", "", "ab", "ab"),
        ("p", "a", "ab", "abp"),
        ("p", "ab", "ab", "abp"),
        ("p", "", "aa", "p"),
    ] {
        calm(&[]).run(async move |sim| {
            let letters = |word: &'static str| word.bytes().map(|letter| [letter]);
            let txn = with_old(&sim, &[]).await?.begin_pessimistic().await?;
            txn.put(written, "1").await?;
            let statement = txn.fair_locking()?;
            for key in letters(own) {
                txn.lock_keys([key]).await?;
            }
            txn.lock_keys(letters(keys)).await?;
            drop(statement);
            sim.sleep(SECOND).await;
            let locked = ["a", "b", "p"]
                .into_iter()
                .filter(|key| lock_on(&sim, key).is_some());
            assert_eq!(String::from_iter(locked), kept, "{written} {own} {keys}");
            Ok(())
        });
    }
}

#[test]
fn a_refused_call_leaves_a_statement_its_lock() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &[]).await?;
        let other = client.begin_pessimistic().await?;
        other.put("held", "1").await?;
        let options = TransactionOptions::pessimistic().lock_timeout(SECOND / 10);
        let txn = client.begin_with(options).await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        assert!(matches!(
            txn.batch_delete(["a", "held"]).await,
            Err(Error::Locked(_))
        ));
        drop(statement);
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "a").is_none());
        Ok(())
    });
}

#[test]
fn a_call_over_a_limit_writes_and_locks_nothing() {
    let modes = [
        TransactionOptions::optimistic,
        TransactionOptions::pessimistic,
        TransactionOptions::pipelined,
    ];
    for mode in modes {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |config| {
                (config.txn.max_entry_bytes, config.txn.max_bytes) = (100, 100);
            });
            let txn = client.await?.begin_with(mode()).await?;
            let keys = ["a".to_owned(), "k".repeat(9_000)];
            txn.batch_delete(&keys).await.unwrap_err();
            txn.lock_keys(&keys).await.unwrap_err();
            txn.batch_get_for_update(&keys).await.unwrap_err();
            if txn.mode() != tikv_core::Mode::Pipelined {
                let keys = ["a".repeat(60), "b".repeat(60)];
                let refused = txn.batch_delete(&keys).await;
                assert!(matches!(refused, Err(Error::TransactionTooLarge { .. })));
                assert!(lock_on(&sim, &keys[0]).is_none());
            }
            assert_eq!(txn.key_count(), 0);
            Ok(())
        });
    }
}

#[test]
fn skip_locked_with_fail_on_locks_fails_at_any_lock() {
    for age in [1, 60] {
        calm(&[]).run(async move |sim| {
            let client = with_old(&sim, &["a", "b"]).await?;
            let holder = client.begin_with(TransactionOptions::pessimistic().heartbeats(false));
            let holder = holder.await?;
            holder.lock_keys(["a"]).await?;
            sim.sleep(age * SECOND).await;
            let txn = client.begin_with(TransactionOptions::pessimistic().fail_on_locks(true));
            let found = txn
                .await?
                .scan_for_update(..)
                .skip_locked()
                .into_vec()
                .await;
            assert!(matches!(found, Err(Error::Locked(_))), "{found:?}");
            Ok(())
        });
    }
}

#[test]
fn absent_keys_are_skipped_on_the_oldest_server() {
    calm(&["c"]).server_version("8.5.0").run(async |sim| {
        let client = with_old(&sim, &["a", "b", "c", "d"]).await?;
        let txn = client.begin_pessimistic().await?;
        let mut scan = txn.scan_for_update(..).skip_locked();
        assert!(scan.try_next().await?.is_some());
        client.delete("b").await?;
        assert_eq!(scan.into_vec().await?, rows(&[("c", "old"), ("d", "old")]));
        let call = txn.lock_keys(["x"]).only_if_exists();
        let locked = call.for_update_ts(txn.start_timestamp()).await?;
        assert!(!locked.get("x").unwrap().exists);
        Ok(())
    });
}
