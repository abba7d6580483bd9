//! The calls whose progress is checked.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_core::{Result, Snapshot, Transaction, TransactionClient, TransactionOptions, Update};

use crate::sim::Sim;

/// The key that callers compete for.
pub(super) const BUSY_KEY: &str = "busy";
/// The first key of a region on another store.
pub(super) const OTHER_KEY: &str = "other";
/// The time after which a caller gives up a request for the other store.
const PATIENCE: Duration = Duration::from_secs(1);
const SNAPSHOT_READS: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Put,
    Update,
    /// Reads the key, works, and writes it.
    Transact {
        work: Duration,
    },
    /// The same under a lock.
    Pessimistic {
        work: Duration,
    },
    /// A `transact` that also reads from the other store.
    TransactOnBoth,
    /// Locks a key of its own, and gives up a slow lock call to the other store. It then ends the
    /// transaction, and writes its key again.
    OptionalLock {
        is_dropped: bool,
        commits: bool,
    },
    /// Reads of an old snapshot, which are checked against the safe point.
    SnapshotReads,
}

/// The handles of one caller.
#[derive(Clone)]
pub(super) struct Handles {
    pub(super) sim: Sim,
    pub(super) client: TransactionClient,
    pub(super) snapshot: Snapshot,
    pub(super) number: usize,
}

impl Operation {
    /// Whether it is one call that writes the busy key. The others are several calls on other keys.
    pub(super) fn competes(self) -> bool {
        !matches!(
            self,
            Operation::OptionalLock { .. } | Operation::SnapshotReads
        )
    }

    /// Its time without other callers, from that of a short transaction.
    pub(super) fn time_alone(self, transaction: Duration) -> Duration {
        match self {
            Operation::Put | Operation::Update | Operation::TransactOnBoth => transaction,
            Operation::Transact { work } | Operation::Pessimistic { work } => transaction + work,
            Operation::OptionalLock { .. } => (transaction + PATIENCE) * 2,
            Operation::SnapshotReads => transaction * SNAPSHOT_READS / 5,
        }
    }

    pub(super) fn run(self, on: &Handles) -> BoxFuture<'_, Result<()>> {
        let client = &on.client;
        let transact = move |options| client.transact_with(options, move |txn| self.body(on, txn));
        match self {
            Operation::Put => Box::pin(async { client.put(BUSY_KEY, "0").await.map(drop) }),
            Operation::Update => Box::pin(async {
                let update = client.update(BUSY_KEY, |old| Update::put(increment(old)));
                update.await.map(drop)
            }),
            Operation::Transact { .. } | Operation::TransactOnBoth => {
                Box::pin(transact(TransactionOptions::optimistic()))
            }
            Operation::Pessimistic { .. } => Box::pin(transact(TransactionOptions::pessimistic())),
            Operation::OptionalLock {
                is_dropped,
                commits,
            } => Box::pin(optional_lock(on, is_dropped, commits)),
            Operation::SnapshotReads => Box::pin(async {
                // New keys each time, since a snapshot caches its values.
                let now = on.sim.now().as_millis();
                for number in 0..SNAPSHOT_READS {
                    on.snapshot.get(format!("a/{now}/{number}")).await?;
                }
                Ok(())
            }),
        }
    }

    async fn body(self, on: &Handles, txn: Transaction) -> Result<()> {
        let old = match self {
            Operation::Pessimistic { .. } => txn.get_for_update(BUSY_KEY).await?,
            _ => txn.get(BUSY_KEY).await?,
        };
        match self {
            Operation::Transact { work } | Operation::Pessimistic { work } => {
                on.sim.sleep(work).await;
            }
            _ => _ = txn.get(OTHER_KEY).await?,
        }
        txn.put(BUSY_KEY, increment(old)).await
    }
}

async fn optional_lock(on: &Handles, is_dropped: bool, commits: bool) -> Result<()> {
    let [own, optional] = [BUSY_KEY, OTHER_KEY].map(|key| format!("{key}/{}", on.number));
    let (client, limit) = match is_dropped {
        true => (on.client.clone(), PATIENCE),
        false => (on.client.with_timeout(PATIENCE), PATIENCE * 2),
    };
    let txn = client.begin_pessimistic().await?;
    txn.put(own.clone(), "0").await?;
    let locked = on.sim.within(limit, txn.get_for_update(optional)).await;
    // A commit with that lock would need the other store.
    if commits && !matches!(locked, Some(Ok(_))) {
        txn.commit().await?;
    } else {
        // A rollback has work on both stores, so only its effect on the healthy one is due.
        on.sim.within(PATIENCE, txn.rollback()).await;
    }
    on.client.put(own, "1").await.map(drop)
}

fn increment(old: Option<Bytes>) -> String {
    let old = old.and_then(|old| String::from_utf8_lossy(&old).parse::<u64>().ok());
    (old.unwrap_or(0) + 1).to_string()
}
