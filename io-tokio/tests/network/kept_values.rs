//! The memory that a value keeps alive after its call has returned.

use bytes::Bytes;
use tikv::{KvPair, TransactionClient};
use tokio::runtime::Runtime;

use super::*;

const KIB: i64 = 1024;

struct Clients {
    runtime: Runtime,
    raw: RawClient,
    txn: TransactionClient,
    _setup: Setup,
}

impl Clients {
    /// Stores `small` (10 B), `medium` (8 KiB), `large` (200 KiB) and `huge` (1.5 MiB), as
    /// transactional data and, with the prefix `r`, as raw data.
    fn new() -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let (_setup, raw, txn) = runtime.block_on(async {
            let setup = Setup::new().await;
            let mut config = setup.config();
            config.grpc.connections = 1;
            let raw = setup.raw(config.clone()).await;
            let txn = config.connect(&setup.pd).await.unwrap();
            let writer = txn.begin().await.unwrap();
            let sizes = [
                ("small", 10),
                ("medium", 8 << 10),
                ("large", 200 << 10),
                ("huge", 3 << 19),
            ];
            for (key, len) in sizes {
                raw.put(format!("r{key}"), vec![7; len]).await.unwrap();
                writer.put(key, vec![7; len]).await.unwrap();
            }
            writer.commit().await.unwrap();
            sleep(secs(1)).await;
            (setup, raw, txn)
        });
        Clients {
            runtime,
            raw,
            txn,
            _setup,
        }
    }

    /// Returns the bytes that a result of `read` keeps allocated, as the mean of `times` results.
    fn held<T>(&self, times: i64, read: impl AsyncFn() -> T) -> i64 {
        let kept: Vec<T> = (0..times).map(|_| self.runtime.block_on(read())).collect();
        self.runtime.block_on(async { sleep(secs(1)).await });
        -allocation_counter::measure(|| drop(kept)).bytes_current / times
    }

    /// Checks that each result of `read` keeps little more than `own` bytes alive.
    fn check<T>(&self, name: &str, own: i64, read: impl AsyncFn() -> T) {
        for times in [1, 10] {
            let held = self.held(times, &read);
            assert!(
                (own..own + KIB).contains(&held),
                "{name}, {times} times: {held}"
            );
        }
    }
}

/// The output of `call`, whose response arrives together with that of `other`.
async fn beside<T, U>(
    call: impl Future<Output = tikv::Result<T>>,
    other: impl Future<Output = tikv::Result<U>>,
) -> T {
    tokio::try_join!(call, other).unwrap().0
}

#[test]
fn the_value_of_a_point_read_retains_little_more_memory_than_its_size() {
    let clients = Clients::new();
    let Clients { raw, txn, .. } = &clients;
    for (key, own) in [("small", 10), ("huge", 1536 * KIB)] {
        clients.check("raw get", own, async || {
            beside(raw.get(format!("r{key}")), raw.get("rlarge")).await
        });
        clients.check("get", own, async || {
            let snapshot = txn.snapshot().await.unwrap();
            beside(snapshot.get(key), snapshot.get("large")).await
        });
        clients.check("get_for_update", own, async || {
            let locker = txn.begin_pessimistic().await.unwrap();
            // The first lock call of a transaction runs alone.
            let other = txn.begin_pessimistic().await.unwrap();
            let value = beside(locker.get_for_update(key), other.get_for_update("large")).await;
            beside(locker.rollback(), other.rollback()).await;
            value
        });
    }
    clients.check("get after batch_get", 8 * KIB, async || {
        let snapshot = txn.snapshot().await.unwrap();
        snapshot.batch_get(["medium", "large"]).await.unwrap();
        snapshot.get("medium").await.unwrap()
    });
}

#[test]
fn a_row_keeps_its_response_unless_it_is_copied() {
    let clients = Clients::new();
    let Clients { raw, txn, .. } = &clients;
    clients.check("raw scan of a small page", 10, async || {
        beside(raw.scan("rsmall".."rt").into_vec(), raw.get("rlarge"))
            .await
            .pop()
    });
    clients.check("scan of a small page", 10, async || {
        let snapshot = txn.snapshot().await.unwrap();
        beside(snapshot.scan("small"..).into_vec(), snapshot.get("large"))
            .await
            .pop()
    });
    let last_row = async || raw.scan("rlarge".."rt").into_vec().await.unwrap().pop();
    clients.check("copied row", 10, async || {
        last_row().await.as_ref().map(KvPair::copied)
    });
    let of_batch = async || -> Option<Bytes> {
        let snapshot = txn.snapshot().await.unwrap();
        let batch = snapshot.batch_get(["large", "small"]);
        beside(batch, snapshot.get("huge")).await.pop().flatten()
    };
    clients.check("batch_get", 200 * KIB, of_batch);
    // The read buffer of a connection grows by doubling.
    let held = clients.held(10, last_row);
    assert!(held < 2 * 210 * KIB, "{held}");
}
