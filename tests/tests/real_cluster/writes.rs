//! Constraints and size limits of commits.

use tikv::buffer::FlagOp;
use tikv::{CommitMode, Error, Mode, Result, TransactionOptions};

use crate::{Prefix, Target, all_modes, eventually, has_no_locks, pipelined, write};

#[tokio::test(flavor = "multi_thread")]
async fn stores_accept_async_and_one_phase_commits() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    for (keys, mode) in [
        (&keys[..1], CommitMode::OnePhase),
        (&keys[..], CommitMode::Async),
    ] {
        // A store may fall back to two phases, but not every time.
        eventually("the mode is used", async || {
            let txn = client.begin().await?;
            txn.batch_put(keys.iter().map(|key| (key, "1"))).await?;
            Ok(txn.commit().await?.mode == mode)
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_insert_names_its_key_and_leaves_no_locks() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    write(&client, &keys[2..], "1").await?;
    for options in all_modes(&client).await? {
        let txn = client.begin_with(options).await?;
        let mode = txn.mode();
        let insert = async {
            for key in &keys {
                txn.insert(key, "2").await?;
            }
            txn.commit().await
        };
        let error = insert.await.unwrap_err();
        assert_eq!(
            error,
            Error::KeyExists {
                key: keys[2].clone().into()
            }
        );
        // A flush may arrive after its rollback. Its locks then stay until they expire.
        if mode != Mode::Pipelined {
            eventually("the locks are removed", async || {
                has_no_locks(&client, &prefix).await
            })
            .await?;
        }
        assert_eq!(
            client
                .snapshot()
                .await?
                .scan(prefix.range())
                .count()
                .await?,
            1
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_false_assertion_fails_the_commit() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let key = prefix.key("a");
    for options in all_modes(&client).await? {
        let txn = client
            .begin_with(options.assertions(tikv::AssertionLevel::Strict))
            .await?;
        txn.put(prefix.key("b"), "1").await?;
        txn.buffer()
            .put_with_flags(key.as_bytes(), b"1", &[FlagOp::SetAssertExist])?;
        let error = txn.commit().await.unwrap_err();
        assert!(
            matches!(error, Error::AssertionFailed(ref failed) if failed.key.to_string() == key),
            "{error:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_keys_and_values_are_stored() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let mut long = prefix.key("a").into_bytes();
    long.resize(10_000, b'k');
    match client.begin().await?.put(long.clone(), "1").await {
        Err(Error::KeyTooLarge { limit, .. }) => long.truncate(limit),
        other => panic!("{other:?}"),
    }
    let large = prefix.key("b").into_bytes();
    let size = target.config.txn.max_entry_bytes - large.len();
    for (round, options) in (1..).zip(all_modes(&client).await?) {
        let txn = client.begin_with(options).await?;
        txn.put(long.clone(), vec![round]).await?;
        txn.put(large.clone(), vec![round; size]).await?;
        txn.commit().await?;
        let rows = client
            .snapshot()
            .await?
            .scan(prefix.range())
            .into_vec()
            .await?;
        let found: Vec<_> = rows
            .iter()
            .map(|row| (row.value()[0], row.value().len()))
            .collect();
        assert_eq!(found, [(round, 1), (round, size)]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transactions_commit_all_keys() -> Result<()> {
    let mut target = Target::new().await;
    target.config.txn.presplit_keys = 1_000;
    target.config.txn.flush_min_keys = 500;
    target.config.txn.flush_min_bytes = 1;
    let client = target.client().await?;
    let modes = [
        Some(TransactionOptions::optimistic()),
        pipelined(&client).await?,
    ];
    for options in modes.into_iter().flatten() {
        let prefix = Prefix::new(&client).await?;
        let txn = client.begin_with(options).await?;
        for n in 0..3_000 {
            txn.put(prefix.key(&format!("{n:x}")), vec![1; 300]).await?;
        }
        txn.commit().await?;
        assert_eq!(
            client
                .snapshot()
                .await?
                .scan(prefix.range())
                .count()
                .await?,
            3_000
        );
        eventually("all keys are committed", async || {
            has_no_locks(&client, &prefix).await
        })
        .await?;
    }
    Ok(())
}
