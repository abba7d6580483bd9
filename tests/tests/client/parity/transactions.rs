//! The details that transactions report about their options, locks, flushes and commits.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::interceptor::{InterceptedRequest, Interceptor};
use tikv_core::txn::buffer::MemBuffer;
use tikv_core::{CommitMode, DiskFullPolicy, Error, Result, TransactionOptions};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb::{self, Op};

use crate::{WAY, calm, until_locked, writing};

#[test]
fn a_deadlock_is_retryable_if_it_waits_for_a_key_of_the_failed_call() {
    for is_same_call in [true, false] {
        calm(&["b"]).run(async move |sim| {
            let client = sim.client().await?;
            let other = client.begin_pessimistic().await?;
            other.lock_keys(["b"]).await?;
            let txn = client.begin_pessimistic().await?;
            if !is_same_call {
                txn.lock_keys(["a"]).await?;
            }
            // The other transaction waits for "a" before the request for "b" arrives.
            sim.cluster().fail_next("b", Failure::DiskFull);
            let locking = sim.spawn(txn.lock_keys(["a", "b"]).into_future());
            until_locked(&sim, "a").await;
            sim.sleep(5 * WAY).await;
            let waiting = sim.spawn(async move {
                other.lock_keys(["a"]).await?;
                other.rollback().await
            });
            let ended = locking.await;
            let Err(Error::Deadlock(deadlock)) = ended else {
                panic!("{ended:?}");
            };
            assert_eq!(deadlock.is_call_retryable, is_same_call);
            if is_same_call {
                waiting.await?;
                txn.lock_keys(["a", "b"]).await?;
            }
            txn.rollback().await?;
            Ok(())
        });
    }
}

#[test]
fn a_commit_reports_the_modes_that_it_fell_back_from() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let commit = async |keys: &[&str], options| {
            let txn = client.begin_with(options).await?;
            txn.batch_put(keys.iter().map(|key| (*key, "1"))).await?;
            let it = txn.commit().await?;
            Ok::<_, Error>((it.mode, it.async_commit_fallback, it.one_pc_fallback))
        };
        let any = TransactionOptions::optimistic;
        assert_eq!(
            commit(&["a"], any()).await?,
            (CommitMode::OnePhase, false, false)
        );
        assert_eq!(
            commit(&["a", "b"], any()).await?,
            (CommitMode::Async, false, true)
        );
        assert_eq!(
            commit(&["a"], crate::two_phase()).await?,
            (CommitMode::TwoPhase, false, false)
        );
        // The check refuses the end of the safe window, but not the commit timestamp.
        let limit = client.current_timestamp().await?.physical_ms() + 1_000;
        let limited = any().commit_check(move |ts| match ts.physical_ms() < limit {
            true => Ok(()),
            false => Err(Error::invalid_argument("too late")),
        });
        assert_eq!(
            commit(&["a"], limited).await?,
            (CommitMode::TwoPhase, true, true)
        );
        Ok(())
    });
}

/// Keeps the name and the source of each request.
#[derive(Clone, Default)]
struct Sources(Arc<Mutex<BTreeSet<(&'static str, String)>>>);

impl Interceptor for Sources {
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        let source = request.context().request_source.to_string();
        self.0
            .lock()
            .unwrap()
            .insert((request.info.command, source));
        Ok(())
    }
}

#[test]
fn flushes_have_a_default_source_and_their_wait_is_counted() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for (source, of_flushes, of_commit) in [
            (None, "external_pdml", ""),
            (Some("load"), "external_load", "external_load"),
        ] {
            let (txn, seen) = (
                client.begin_with(TransactionOptions::pipelined()).await?,
                Sources::default(),
            );
            txn.add_interceptor(seen.clone());
            if let Some(source) = source {
                txn.set_request_source(source);
            }
            txn.put("a", "1").await?;
            assert_eq!(txn.flush_wait(), Duration::ZERO);
            let began = client.runtime().now();
            txn.flush().await?;
            let waited = client.runtime().now() - began;
            assert!(waited >= 2 * WAY);
            assert_eq!(txn.flush_wait(), waited);
            txn.put("b", "1").await?;
            txn.clone().commit().await?;
            assert_eq!(txn.flush_wait(), waited + 2 * WAY);
            sim.sleep(20 * WAY).await;
            let seen = seen.0.lock().unwrap();
            for (command, source) in [
                ("Flush", of_flushes),
                ("ResolveLock", of_flushes),
                ("Commit", of_commit),
            ] {
                assert!(seen.contains(&(command, source.into())), "{seen:?}");
            }
        }
        Ok(())
    });
}

#[test]
fn options_can_be_read_back() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        assert!(!txn.causal_consistency() && !txn.has_memory_hook());
        assert_eq!(txn.disk_full(), DiskFullPolicy::NotAllowedOnFull);
        assert_eq!((txn.commit_after(), txn.backoff_weight().get()), (None, 2));
        assert_eq!(txn.snapshot().attempt_timeout(), None);

        let (allowed, bound) = (DiskFullPolicy::AllowedOnAlmostFull, txn.start_timestamp());
        txn.set_causal_consistency(true)?;
        txn.set_memory_hook(|_| Ok(()))?;
        txn.set_disk_full(allowed)?;
        txn.set_commit_after(bound, WAY);
        txn.set_backoff_weight(NonZeroU32::MIN);
        txn.set_attempt_timeout(WAY);
        assert!(txn.causal_consistency() && txn.has_memory_hook());
        assert_eq!(txn.disk_full(), allowed);
        assert_eq!(
            (txn.commit_after(), txn.backoff_weight().get()),
            (Some((bound, WAY)), 1)
        );
        assert_eq!(txn.snapshot().attempt_timeout(), Some(WAY));
        assert_eq!(
            client.with_disk_full(allowed).begin().await?.disk_full(),
            allowed
        );
        Ok(())
    });
}

#[test]
fn a_statement_knows_the_keys_of_its_current_attempt() {
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin_pessimistic().await?;
        txn.lock_keys(["before"]).await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        assert!(statement.has_locked("a") && !statement.has_locked("before"));
        statement.retry().await?;
        assert!(!statement.has_locked("a"));
        txn.lock_keys(["a"]).await?;
        assert!(statement.has_locked("a"));
        drop(statement);
        assert!(!txn.fair_locking()?.has_locked("a"));
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn locks_have_a_type_and_key_errors_convert() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        txn.delete("b").await?;
        txn.flush().await?;
        let mut scan = client.locks().scan(..);
        for op in [Op::Put, Op::Del] {
            assert_eq!(
                scan.try_next().await?.map(|lock| lock.lock_type()),
                Some(op)
            );
        }

        let old = client.current_timestamp().await?;
        writing(&client, &["c"]).await?.commit().await?;
        let prewrite = async |key: &'static str| {
            let request = kvrpcpb::PrewriteRequest {
                mutations: vec![kvrpcpb::Mutation {
                    key: key.into(),
                    value: "2".into(),
                    ..Default::default()
                }],
                primary_lock: key.into(),
                start_version: old.into(),
                ..Default::default()
            };
            let mut errors = client.send(request).to_key(key).await?.message.errors;
            Ok::<_, Error>(Error::from_key_error(errors.remove(0)))
        };
        let (locked, conflict) = (prewrite("a").await?, prewrite("c").await?);
        assert!(
            matches!(&locked, Error::Locked(it) if it.held_by == txn.start_timestamp()),
            "{locked}"
        );
        assert!(
            matches!(&conflict, Error::WriteConflict(it) if it.start_ts == old),
            "{conflict}"
        );
        txn.rollback().await?;
        Ok(())
    });
}

#[test]
fn checkpoints_are_ordered() -> Result<()> {
    let mut buffer = MemBuffer::new();
    buffer.put(b"a", b"1")?;
    let first = buffer.checkpoint();
    buffer.put(b"a", b"2")?;
    assert!(first < buffer.checkpoint());
    buffer.revert_to(first)?;
    assert!(first.cmp(&buffer.checkpoint()).is_eq());
    Ok(())
}
