//! The conditions under which a pipelined transaction flushes. Each write checks them first, where
//! client-go's callers call `Flush(false)`. (client-go: `PipelinedMemDB`)

use std::ops::Range;
use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{Error, ProtocolConfig, Result, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{Requests, calm, client_with, fail_once};

/// The options `flush_min_keys`, `flush_min_bytes` and `flush_max_bytes`.
type Limits = (usize, usize, usize);

/// A hundredth of the defaults.
const SCALED: Limits = (100, 160 << 10, 1280 << 10);

/// The lengths of values of which a hundred are below and above the least size of a flush.
const SHORT: usize = 500;
const LONG: usize = 2_000;

fn defaults() -> Limits {
    let txn = ProtocolConfig::default().txn;
    (txn.flush_min_keys, txn.flush_min_bytes, txn.flush_max_bytes)
}

async fn begin(sim: &Sim, limits: Limits) -> Result<Transaction> {
    let client = client_with(sim, |config| {
        let txn = &mut config.txn;
        (txn.flush_min_keys, txn.flush_min_bytes, txn.flush_max_bytes) = limits;
    });
    client
        .await?
        .begin_with(TransactionOptions::pipelined())
        .await
}

/// Writes values of a length, and returns the number of keys in the buffer afterwards.
async fn put(txn: &Transaction, keys: Range<u32>, len: usize) -> Result<usize> {
    for number in keys {
        txn.put(format!("k{number:03}"), vec![1; len]).await?;
    }
    Ok(txn.buffer().len())
}

/// Records the generation and the number of keys of each request of a flush.
fn record_flushes(sim: &Sim) -> impl Fn() -> Vec<(u64, usize)> + use<> {
    let requests = Requests::record(sim);
    move || {
        requests.select(|request| match &request.message {
            Command::Flush(flush) => Some((flush.generation, flush.mutations.len())),
            _ => None,
        })
    }
}

/// (client-go: `TestPipelinedFlushTrigger`)
#[test]
fn pipelined_flush_trigger() {
    // Enough keys, enough bytes, and both.
    for (keys, len, flushed) in [(100, SHORT, 0), (99, LONG, 0), (100, LONG, 100)] {
        calm(&[]).run(async move |sim| {
            let (txn, flushes) = (begin(&sim, SCALED).await?, record_flushes(&sim));
            assert_eq!(put(&txn, 0..keys, len).await?, keys as usize);
            assert_eq!(put(&txn, 999..1000, 1).await?, keys as usize + 1 - flushed);
            // The totals include the writes that are being flushed.
            let (size, sent) = (keys as usize * (4 + len) + 5, flushed * (4 + len));
            assert_eq!(txn.buffer().size(), size - sent);
            assert_eq!(txn.key_count(), u64::from(keys) + 1);
            assert_eq!(txn.size(), size as u64);
            sim.sleep(Duration::from_secs(1)).await;
            assert_eq!(
                flushes().iter().map(|(_, keys)| keys).sum::<usize>(),
                flushed
            );
            txn.rollback().await?;
            Ok(())
        });
    }
}

/// (client-go: `TestPipelinedFlushSkip`)
#[test]
fn pipelined_flush_skip() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim, SCALED).await?;
        fail_once(&sim, "Flush", Failure::Delay(Duration::from_secs(1)));
        assert_eq!(put(&txn, 0..101, LONG).await?, 1);
        assert_eq!(txn.buffer().size(), 4 + LONG);

        // While that flush runs, a buffer that is worth another one grows without a wait.
        let began = sim.now();
        assert_eq!(put(&txn, 101..201, LONG).await?, 101);
        assert_eq!(sim.now(), began);

        sim.sleep(Duration::from_secs(2)).await;
        assert_eq!(put(&txn, 201..202, LONG).await?, 1);
        assert_eq!(txn.key_count(), 202);
        txn.commit().await?;
        let snapshot = sim.client().await?.snapshot().await?;
        assert_eq!(snapshot.scan(..).count().await?, 202);
        Ok(())
    });
}

/// (client-go: `TestPipelinedAdjustFlushCondition`)
#[test]
fn pipelined_adjust_flush_condition() {
    let (_, _, max_bytes) = defaults();
    for (limits, flushes) in [
        (defaults(), false),
        ((1, 1, max_bytes), true),
        ((2, 1, max_bytes), false),
        ((2, 1, 2), true),
    ] {
        calm(&[]).run(async move |sim| {
            let txn = begin(&sim, limits).await?;
            let buffered = put(&txn, 0..2, 5).await?;
            assert_eq!(buffered, if flushes { 1 } else { 2 }, "{limits:?}");
            txn.commit().await?;
            Ok(())
        });
    }
}

/// (client-go: `TestPipelinedFlushGeneration`)
#[test]
fn generations_count_from_one() {
    calm(&[]).run(async |sim| {
        let (txn, flushes) = (begin(&sim, defaults()).await?, record_flushes(&sim));
        for number in 0..100 {
            put(&txn, number..number + 1, 1).await?;
            txn.flush().await?;
        }
        assert_eq!(
            flushes(),
            Vec::from_iter((1..=100).map(|generation| (generation, 1)))
        );
        txn.commit().await?;
        Ok(())
    });
}

/// (client-go: `TestErrorIterator`)
#[test]
fn error_iterator() {
    calm(&[]).run(async |sim| {
        let txn = begin(&sim, defaults()).await?;
        for scan in [txn.scan(..), txn.scan(..).reverse()] {
            let error = scan.into_vec().await.unwrap_err();
            assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        }
        // Unlike client-go's, the buffer itself can be iterated over. It lacks the flushed writes.
        put(&txn, 0..1, 1).await?;
        txn.flush().await?;
        put(&txn, 1..2, 1).await?;
        {
            let buffer = txn.buffer();
            let writes = buffer.iter_at(&buffer.snapshot(), ..)?;
            let expected = [(&b"k001"[..], &[1][..])];
            assert_eq!(Vec::from_iter(writes.clone()), expected);
            assert_eq!(Vec::from_iter(writes.rev()), expected);
        }
        txn.rollback().await?;
        Ok(())
    });
}
