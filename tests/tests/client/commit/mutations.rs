//! The mutations that a commit sends for the writes, locks and flags of its transaction.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::txn::buffer::FlagOp;
use tikv_core::{CommitMode, Key, TransactionOptions};
use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction;
use tikv_proto::kvrpcpb::{Assertion, Op};

use crate::{Requests, calm, keep_busy, lock_on, take_prewrites, two_phase};

/// The first key is inserted and deleted again, so it gets no lock. A reader that took it for the
/// primary would roll back a committed transaction.
// client-go: testCommitterSuite/TestDeleteYourWriteCauseGhostPrimary
#[test]
fn delete_your_write_cause_ghost_primary() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase()).await?;
        assert_eq!(txn.get("a").await?, None);
        txn.insert("a", "0").await?;
        txn.batch_put([("b", "1"), ("c", "2")]).await?;
        txn.delete("a").await?;
        keep_busy(&sim, "c", "Commit", u32::MAX);
        txn.commit().await?;
        let left = lock_on(&sim, "c").expect("only the primary is committed");
        assert_eq!(left.primary, "b");

        let reader = sim.client().await?.begin().await?;
        assert_eq!(reader.get("c").await?, Some("2".into()));
        assert_eq!(reader.get("a").await?, None);
        Ok(())
    });
}

// client-go: testCommitterSuite/TestDeleteAllYourWrites
#[test]
fn delete_all_your_writes() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase()).await?;
        for key in ["a", "b", "c"] {
            txn.insert(key, "1").await?;
            txn.delete(key).await?;
        }
        let sent = Requests::record(&sim);
        assert_eq!(txn.commit().await?.commit_ts, None);
        let checks = take_prewrites(&sent).into_iter();
        let ops: Vec<_> = checks
            .flat_map(|it| it.mutations)
            .map(|it| it.op())
            .collect();
        assert_eq!(ops, [Op::CheckNotExists; 3]);
        sim.cluster().assert_no_locks();
        assert!(
            client
                .snapshot()
                .await?
                .scan(..)
                .into_vec()
                .await?
                .is_empty()
        );
        Ok(())
    });
}

/// The prewrite of a pessimistic transaction has an action for a key that it has not locked, too.
// client-go: testCommitterSuite/TestPessimisticPrewriteRequest
#[test]
fn pessimistic_prewrite_request() {
    calm(&["t"]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        let sent = Requests::record(&sim);
        let txn = client.begin_pessimistic().await?;
        let locked_at = client.current_timestamp().await?;
        txn.lock_keys(["primary"]).for_update_ts(locked_at).await?;
        txn.buffer().put(b"t1", b"v1")?;
        txn.commit().await?;
        let prewrites = take_prewrites(&sent);
        let unlocked = prewrites.iter().find(|it| it.mutations[0].key == "t1");
        let unlocked = unlocked.expect("it is written");
        let actions: Vec<_> = unlocked.pessimistic_actions().collect();
        assert_eq!(actions, [PessimisticAction::SkipPessimisticCheck]);
        assert_eq!(unlocked.for_update_ts, locked_at.as_u64());

        // Unlike in client-go, a transaction without any lock is checked as an optimistic one.
        let txn = client.begin_pessimistic().await?;
        txn.buffer().put(b"t2", b"v2")?;
        txn.commit().await?;
        assert_eq!(take_prewrites(&sent)[0].for_update_ts, 0);
        Ok(())
    });
}

/// A locked key whose write is filtered out is prewritten as a lock, like one without a write.
// client-go: testCommitterSuite/TestResolvePessimisticLock
#[test]
fn resolve_pessimistic_lock() {
    const UNTOUCHED: &str = "t00000001_i000000001";
    const NO_VALUE: &str = "t00000001_i000000002";
    for options in [two_phase(), TransactionOptions::pessimistic()] {
        calm(&[]).run(async |sim| {
            let options = options.write_filter(|key, _, _| *key != Key::from(UNTOUCHED));
            let txn = sim.client().await?.begin_with(options).await?;
            txn.put(UNTOUCHED, [0, 0, 0, 0, 0, 0, 0, 1, 49]).await?;
            txn.lock_keys([UNTOUCHED, NO_VALUE]).await?;
            let sent = Requests::record(&sim);
            txn.commit().await?;
            let mutations = take_prewrites(&sent)
                .into_iter()
                .flat_map(|it| it.mutations);
            let found: Vec<_> = mutations.map(|it| (it.op(), it.key, it.value)).collect();
            // client-go also sends the filtered value, which TiKV ignores.
            let expected = [UNTOUCHED, NO_VALUE].map(|key| (Op::Lock, key.into(), Bytes::new()));
            assert_eq!(found, expected);
            Ok(())
        });
    }
}

/// Each mutation keeps its key, its operation, its pessimistic lock and its assertion.
// client-go: testCommitterSuite/TestFlagsInMemBufferMutations
#[test]
fn flags_in_mem_buffer_mutations() {
    let assertions = [
        (FlagOp::SetAssertNone, Assertion::None),
        (FlagOp::SetAssertExist, Assertion::Exist),
        (FlagOp::SetAssertNotExist, Assertion::NotExist),
        // Both flags at once assert nothing.
        (FlagOp::SetAssertUnknown, Assertion::None),
    ];
    // Only optimistic transactions send `CheckNotExists`, and only pessimistic ones have locks.
    for (options, ops, locks) in [
        (
            two_phase(),
            &[Op::Put, Op::Del, Op::CheckNotExists][..],
            &[false][..],
        ),
        (
            TransactionOptions::pessimistic(),
            &[Op::Put, Op::Del],
            &[false, true],
        ),
    ] {
        calm(&[]).run(async |sim| {
            let options = options.assertions(tikv_core::AssertionLevel::Off);
            let txn = sim.client().await?.begin_with(options).await?;
            let mut expected = Vec::new();
            for &op in ops {
                for &is_locked in locks {
                    for (flag, assertion) in assertions {
                        let key = Bytes::from(format!("flags_{:05}", expected.len()));
                        if is_locked {
                            txn.lock_keys([key.clone()]).await?;
                        }
                        let mut buffer = txn.buffer();
                        match op {
                            Op::Put => buffer.put(&key, b"v")?,
                            _ => buffer.delete(&key)?,
                        }
                        if op == Op::CheckNotExists {
                            buffer.update_flags(&key, &[FlagOp::SetPresumeKeyNotExists])?;
                        }
                        buffer.update_flags(&key, &[flag])?;
                        expected.push((key, op, is_locked, assertion));
                    }
                }
            }
            let sent = Requests::record(&sim);
            txn.commit().await?;
            let prewrite = take_prewrites(&sent).remove(0);
            let mut actions = prewrite.pessimistic_actions();
            let found = prewrite.mutations.iter().map(|it| {
                let is_locked = actions.next() == Some(PessimisticAction::DoPessimisticCheck);
                (it.key.clone(), it.op(), is_locked, it.assertion())
            });
            assert_eq!(found.collect::<Vec<_>>(), expected);
            Ok(())
        });
    }
}

/// Only the request with the primary lists the other keys: all of them, each once.
// client-go: testCommitterSuite/TestPrewriteSecondaryKeys
#[test]
fn prewrite_secondary_keys() {
    calm(&["100"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase().async_commit(true)).await?;
        let keys: Vec<Bytes> = (50..120).map(|n| format!("{n:03}").into()).collect();
        for key in &keys {
            txn.put(key.clone(), vec![0; 1024]).await?;
        }
        for key in keys.iter().step_by(10) {
            txn.put(key.clone(), vec![0; 188]).await?;
        }
        let sent = Requests::record(&sim);
        assert_eq!(txn.commit().await?.mode, CommitMode::Async);
        let prewrites = take_prewrites(&sent);
        assert!(prewrites.iter().all(|it| it.use_async_commit));
        let (primary, others): (Vec<_>, Vec<_>) = prewrites
            .iter()
            .partition(|it| it.mutations.iter().any(|m| m.key == it.primary_lock));
        assert_eq!(primary.len(), 1);
        assert_eq!(primary[0].primary_lock, keys[0]);
        assert_eq!(primary[0].secondaries, keys[1..]);
        // More than one batch in a region.
        assert!(others.len() > 2 && others.iter().all(|it| it.secondaries.is_empty()));
        Ok(())
    });
}

/// Many small writes, and writes that fill several requests in each region.
// client-go: testCommitterSuite/TestCommitMultipleRegions
#[test]
fn commit_multiple_regions() {
    calm(&["a", "b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        let mut rng = sim.rng("letters");
        let mut letters = |len| -> Bytes { (0..len).map(|_| b"abc"[rng.index(3)]).collect() };
        for (count, key_len, value_len) in [(100, 10, 10), (50, 11, 16 * 1024 / 7)] {
            let pairs = (0..count).map(|_| (letters(key_len), letters(value_len)));
            let pairs: std::collections::BTreeMap<_, _> = pairs.collect();
            let txn = client.begin_with(two_phase()).await?;
            txn.batch_put(pairs.clone()).await?;
            txn.commit().await?;
            let reader = client.begin().await?;
            for (key, value) in pairs {
                assert_eq!(reader.get(key).await?, Some(value));
            }
        }
        sim.sleep(Duration::from_secs(1)).await;
        sim.cluster().assert_no_locks();
        Ok(())
    });
}
