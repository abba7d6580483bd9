//! A snapshot of the newest version is kept as a handle: each read sees what was acknowledged before.

use tikv_core::{Key, KeyRange, Timestamp};

use crate::{calm, keep_busy, lock_on, two_phase, until_locked};

#[test]
fn a_bypassed_write_is_read_once_its_transaction_has_committed() {
    calm(&["b"]).run(async |sim| {
        let (writer, reader) = (sim.client().await?, sim.client().await?);
        let latest = reader.snapshot_at(Timestamp::MAX);
        latest.batch_get(["a", "b"]).await?;
        let txn = writer.begin_with(two_phase()).await?;
        txn.put("a", "new").await?;
        txn.put("b", "new").await?;
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "b").await;
        // The first key is committed late, the second one not before this test ends.
        keep_busy(&sim, "a", "Commit", 1);
        keep_busy(&sim, "b", "Commit", u32::MAX);
        assert_eq!(latest.get("b").await?, None, "not committed yet");
        commit.await?;
        assert!(lock_on(&sim, "b").is_some());
        assert_eq!(latest.get("b").await?.as_deref(), Some(&b"new"[..]));
        Ok(())
    });
}

/// What is locked by a transaction that is under way says nothing of the locks on other keys.
#[test]
fn a_read_of_several_locked_keys_returns_the_last_commit_of_each() {
    calm(&["b"]).run(async |sim| {
        let (writer, reader) = (sim.client().await?, sim.client().await?);
        keep_busy(&sim, "b", "Commit", u32::MAX);
        let txn = writer.begin_with(two_phase()).await?;
        txn.put("a2", "new").await?;
        txn.put("b2", "new").await?;
        txn.commit().await?;
        assert!(lock_on(&sim, "b2").is_some());
        keep_busy(&sim, "a", "Commit", u32::MAX);
        let txn = writer.begin_with(two_phase()).await?;
        txn.put("a1", "new").await?;
        txn.put("b1", "new").await?;
        let _commit = sim.spawn(txn.commit());
        until_locked(&sim, "b1").await;

        let latest = reader.snapshot_at(Timestamp::MAX);
        let found = latest.batch_get(["b1", "b2"]).await?;
        assert_eq!(found, [None, Some("new".into())]);
        let rows = latest.scan(KeyRange::prefix("b")).into_vec().await?;
        let keys: Vec<_> = rows.iter().map(|row| row.key().clone()).collect();
        assert_eq!(keys, [Key::from("b2")]);
        Ok(())
    });
}
