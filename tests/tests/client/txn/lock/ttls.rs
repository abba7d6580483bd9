//! The time to live that pessimistic locks get, and how heartbeats extend it.

use std::time::Duration;

use tikv_core::{KeyRange, TransactionOptions, TxnStatus};

use crate::{calm, lock_on};

const MS: Duration = Duration::from_millis(1);
/// The `managed_lock_ttl` of [`calm`].
const MANAGED_MS: u64 = 20_000;

// client-go: testCommitterSuite/TestPessimisticTTL
#[test]
fn pessimistic_ttl() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        for key in ["key", "key2"] {
            sim.sleep(100 * MS).await;
            txn.lock_keys([key]).await?;
        }
        let ttl = || lock_on(&sim, "key").expect("it is locked").ttl;
        let remaining_ms = async || {
            let now = client.current_timestamp().await?.physical_ms();
            let expiry = txn.start_timestamp().physical_ms() + ttl();
            Ok::<_, tikv_core::Error>(expiry.saturating_sub(now))
        };
        let first = ttl();
        assert!(remaining_ms().await? >= 100);
        let mut locks = client.locks().scan(KeyRange::prefix("key2"));
        let second = locks.try_next().await?.expect("it is locked");
        assert_eq!(client.locks().status(&second).await?, TxnStatus::Open);
        assert!(second.ttl() >= Duration::from_millis(first));

        let began = sim.now();
        while ttl() == first {
            assert!(sim.now() - began < Duration::from_millis(MANAGED_MS));
            sim.sleep(100 * MS).await;
        }
        assert!(ttl() > first);
        let remaining = remaining_ms().await?;
        assert!((1..=MANAGED_MS).contains(&remaining), "{remaining}");
        Ok(())
    });
}

/// The TTL includes the transaction's age by the local clock, even if PD's clock is far ahead.
// client-go: testCommitterSuite/TestElapsedTTL
#[test]
fn elapsed_ttl() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("key").await?;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 10_000));
        let start_ts = client.current_timestamp().await?;
        let options = TransactionOptions::pessimistic().start_ts(start_ts);
        let txn = client.begin_with(options).await?;
        sim.sleep(100 * MS).await;
        txn.lock_keys(["key"]).await?;
        let elapsed = lock_on(&sim, "key").expect("it is locked").ttl - MANAGED_MS;
        assert!((100..150).contains(&elapsed), "{elapsed}");
        Ok(())
    });
}
