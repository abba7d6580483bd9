//! An attempt that runs under locks behaves like any optimistic transaction.

use tikv_core::{Error, Mode};

use super::*;
use crate::lock_on;

/// Runs `body` as the attempts that lock `k`, after a wait for the commit of the value 7.
async fn under_lock<T>(sim: &Sim, body: impl AsyncFn(Transaction) -> Result<T>) -> Result<T> {
    let (client, is_committed) = (client_with(sim, |_| {}).await?, Cell::new(false));
    let holder = brief_holder(sim).await?;
    holder.put("k", "7").await?;
    let call = client.transact(async |txn| {
        if !is_committed.get() {
            return txn.put("k", "lost").await.map(|()| None);
        }
        assert!(lock_on(sim, "k").is_some() && txn.mode() == Mode::Optimistic);
        assert_eq!(number(txn.get("k").await?), 7);
        body(txn).await.map(Some)
    });
    let commit = async {
        // The call locks once it is a second old.
        sim.sleep(ms(1_100)).await;
        is_committed.set(true);
        holder.commit().await.unwrap();
    };
    let (ended, ()) = join(call, commit).await;
    sim.sleep(ms(20)).await;
    assert_eq!([lock_on(sim, "k"), lock_on(sim, "z")], [None, None]);
    ended.map(Option::unwrap)
}

#[test]
fn a_write_of_another_key_after_the_snapshot_is_a_conflict() {
    data_centre().run(async |sim| {
        let body = async |txn: Transaction| {
            let old = txn.get("z").await?;
            if old.is_none() {
                sim.cluster().put("z", "10");
            }
            txn.batch_put(["k", "z"].map(|key| (key, plus_one(old.clone()))))
                .await
        };
        under_lock(&sim, body).await?;
        assert_eq!(number(sim.cluster().get("z")), 11);
        Ok(())
    });
}

#[test]
fn an_insert_under_a_lock_fails_if_the_key_exists() {
    for (key, exists) in [("k", true), ("z", true), ("new", false)] {
        for is_deleted in [false, true] {
            data_centre().run(async |sim| {
                sim.cluster().put("z", "7");
                let body = async |txn: Transaction| {
                    txn.insert(key, "1").await?;
                    txn.batch_delete(is_deleted.then_some(key)).await
                };
                let error = under_lock(&sim, body).await.err();
                assert_eq!(error, exists.then(|| Error::KeyExists { key: key.into() }));
                let expected = if exists { 7 } else { usize::from(!is_deleted) };
                assert_eq!(number(sim.cluster().get(key)), expected);
                assert_eq!(number(sim.cluster().get("k")), 7);
                Ok(())
            });
        }
    }
}

#[test]
fn a_closure_that_fails_or_writes_nothing_releases_the_locks() {
    for result in [Ok(()), Err(Error::Closed)] {
        data_centre().run(async |sim| {
            assert_eq!(under_lock(&sim, async |_| result.clone()).await, result);
            Ok(())
        });
    }
}

#[test]
fn the_start_timestamp_is_the_snapshot_and_the_id_of_the_commit() {
    data_centre().run(async |sim| {
        let body = async |txn: Transaction| {
            txn.put("k", "8").await?;
            let owner = lock_on(&sim, "k").map(|lock| lock.start_ts.into());
            Ok((txn.start_timestamp(), txn.read_timestamp(), owner))
        };
        let (start_ts, read_ts, owner) = under_lock(&sim, body).await?;
        assert_eq!((read_ts, owner), (start_ts, Some(start_ts)));
        Ok(())
    });
}
