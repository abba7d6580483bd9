//! Pipelined transactions, flush by flush.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::interceptor::{InterceptedRequest, Interceptor};
use tikv_core::wire::Response;
use tikv_core::{Error, Mode, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::{Requests, WAY, calm, client_with, fail_once, lock_on};

const SECOND: Duration = Duration::from_secs(1);

async fn begin(client: &TransactionClient) -> Result<Transaction> {
    client.begin_with(TransactionOptions::pipelined()).await
}

/// Nothing is flushed below the thresholds, and only the writer sees its writes before the commit.
/// (client-go: TestPipelinedAndFlush)
#[test]
fn pipelined_and_flush() {
    const KEYS: usize = 100;
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = client_with(&sim, |config| {
            (config.txn.flush_min_keys, config.txn.flush_min_bytes) = (KEYS, KEYS * 100);
        });
        let client = client.await?;
        let (txn, other) = (begin(&client).await?, client.begin().await?);
        assert_eq!(txn.mode(), Mode::Pipelined);
        let value = |n: usize| format!("{n:100}");
        // A write flushes those before it, so the flush comes one write later than in client-go.
        for n in 0..=KEYS {
            txn.put(n.to_string(), value(n)).await?;
            assert_eq!(txn.get(n.to_string()).await?, Some(value(n).into()));
            assert_eq!(other.get(n.to_string()).await?, None);
            assert_eq!(seen.count("Flush") > 0, n == KEYS, "{n}");
        }
        txn.commit().await?;
        let reader = client.begin().await?;
        for n in 0..=KEYS {
            assert_eq!(reader.get(n.to_string()).await?, Some(value(n).into()));
        }
        Ok(())
    });
}

/// (client-go: TestPipelinedMemDBBufferGet)
#[test]
fn pipelined_mem_db_buffer_get() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim.client().await?).await?;
        let keys = || (0..100).map(|n| n.to_string());
        for key in keys() {
            txn.put(&key, &key).await?;
            txn.flush().await?;
            assert!(lock_on(&sim, &key).is_some());
        }
        for key in keys() {
            assert_eq!(txn.get(&key).await?, Some(key.into()));
        }
        txn.rollback().await?;
        Ok(())
    });
}

/// A flush waits for the one before it. (client-go: TestPipelinedFlushBlock)
#[test]
fn pipelined_flush_block() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim.client().await?).await?;
        txn.put("key1", "value1").await?;
        fail_once(&sim, "Flush", Failure::Delay(2 * SECOND));
        assert!(sim.within(10 * WAY, txn.flush()).await.is_none());
        txn.put("key2", "value2").await?;
        let mut second = Box::pin(txn.flush());
        assert!(sim.within(SECOND, &mut second).await.is_none());
        assert_eq!(lock_on(&sim, "key2"), None);
        second.await?;
        assert!(lock_on(&sim, "key1").is_some() && lock_on(&sim, "key2").is_some());
        txn.rollback().await?;
        Ok(())
    });
}

/// The commit fails, and a request that removes the same locks is cancelled at some point of the
/// rollback. (client-go: TestResolveLockRace)
#[test]
fn resolve_lock_race() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for cancel_ms in (0..30).step_by(3) {
            let txn = begin(&client).await?;
            let start_version = txn.start_timestamp().as_u64();
            txn.batch_put((0..100).map(|n| (n.to_string(), "1")))
                .await?;
            txn.flush().await?;
            let error = kvrpcpb::KeyError {
                abort: "injected".into(),
                ..Default::default()
            };
            let refusal = Response::Commit(kvrpcpb::CommitResponse {
                error: Some(error.into()),
                ..Default::default()
            });
            fail_once(&sim, "Commit", Failure::Reply(refusal.into()));
            assert!(txn.commit().await.is_err());
            let resolve = client.send(kvrpcpb::ResolveLockRequest {
                start_version,
                ..Default::default()
            });
            let resolve = resolve.to_key("1").into_future();
            let ended = sim.within(Duration::from_millis(cancel_ms), resolve).await;
            ended.transpose()?;
            sim.sleep(SECOND).await;
            sim.cluster().assert_no_locks();
        }
        assert_eq!(client.snapshot().await?.scan(..).count().await?, 0);
        Ok(())
    });
}

/// Heartbeats end after a day, and the next flush fails.
/// (client-go: TestPipelinedDMLFailedByPKMaxTTLExceeded)
#[test]
fn pipelined_dml_failed_by_pk_max_ttl_exceeded() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let txn = begin(&sim.client().await?).await?;
        txn.put("key1", "value1").await?;
        txn.flush().await?;
        assert!(lock_on(&sim, "key1").is_some_and(|lock| lock.primary == "key1"));
        sim.sleep(30 * SECOND).await;
        let heartbeats = || seen.count("TxnHeartBeat");
        assert!(heartbeats() > 0);

        sim.cluster().advance_time(25 * 3_600 * SECOND);
        sim.sleep(30 * SECOND).await;
        let before = heartbeats();
        sim.sleep(30 * SECOND).await;
        assert_eq!(heartbeats(), before);
        let flushed = async {
            txn.put("key2", "value2").await?;
            txn.flush().await
        };
        let error = flushed.await.unwrap_err();
        assert!(matches!(error, Error::Restart { .. }), "{error}");
        assert!(error.to_string().contains("lost its locks"), "{error}");
        Ok(())
    });
}

#[test]
fn the_lifetime_of_a_pipelined_transaction_is_an_option() {
    // The limit of other transactions neither shortens nor extends it.
    for (pipelined, others, commits) in [(60, 3_600, false), (3_600, 60, true)] {
        calm(&[]).run(async |sim| {
            let client = crate::client_with(&sim, |config| {
                config.txn.max_pipelined_lock_ttl = pipelined * SECOND;
                config.txn.max_lock_ttl = others * SECOND;
            });
            let txn = begin(&client.await?).await?;
            txn.put("key", "value").await?;
            txn.flush().await?;
            sim.sleep(120 * SECOND).await;
            match txn.commit().await {
                Ok(_) => assert!(commits),
                Err(error) => assert!(
                    !commits && matches!(error, Error::Restart { .. }),
                    "{error}"
                ),
            }
            assert_eq!(sim.cluster().get("key").is_some(), commits);

            let zero =
                crate::client_with(&sim, |it| it.txn.max_pipelined_lock_ttl = Duration::ZERO);
            assert!(matches!(zero.await, Err(Error::InvalidArgument { .. })));
            Ok(())
        });
    }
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
