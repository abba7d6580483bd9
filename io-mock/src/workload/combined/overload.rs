//! Commits that time out while writes hang, or that the limit of a store refuses. They may roll
//! back only what they have sent, and their background work must end soon after the lock TTL.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::{Key, Result, TransactionClient, TransactionOptions};

use super::lock;
use crate::Failure;
use crate::check::{CheckResult, Violation};
use crate::sim::Sim;

const COMMITS: usize = 6;
const PREFIX: &str = "overload/";
const TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_TTL: Duration = Duration::from_secs(3);
/// A dropped commit runs for one TTL, and its rollback for another.
const WORK_MAX: Duration = Duration::from_secs(2 * LOCK_TTL.as_secs() + 1);

/// The keys that stores have received.
#[derive(Default)]
struct Received {
    prewritten: BTreeSet<Key>,
    rolled_back: BTreeSet<Key>,
}

/// Runs the commits, once faults have ended.
///
/// # Errors
///
/// The first violation.
pub(super) async fn run(sim: &Sim) -> CheckResult {
    let mut config = sim.cluster().client_config();
    config.stores.max_in_flight = NonZeroU32::new(2);
    config.txn.lock_ttl = LOCK_TTL;
    let client = TransactionClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config);
    let client = client.await?;
    // So that each prewrite that is sent finds a connection, and arrives.
    client.snapshot().await?.get(PREFIX).await?;
    let received = hang_writes(sim);
    let mut rng = sim.rng("overload");
    let commits = (0..COMMITS).map(|number| {
        let options = TransactionOptions::optimistic()
            .async_commit(rng.below(2) == 0)
            .one_pc(rng.below(4) == 0);
        let client = match rng.below(2) {
            0 => client.with_timeout(TIMEOUT / 2),
            _ => client.clone(),
        };
        let on = sim.clone();
        sim.spawn(async move { on.within(TIMEOUT, commit(client, options, number)).await })
    });
    for commit in commits.collect::<Vec<_>>() {
        commit.await;
    }
    // Not as the grace period of `close`, which also counts the tasks that stop meanwhile.
    sim.sleep(WORK_MAX).await;
    let left = client.close(Duration::ZERO).await.left;
    if left > 0 {
        let detail = format!("{left} tasks still run {WORK_MAX:?} after their callers have left");
        return Err(Violation::new("background work without end", detail));
    }
    let received = lock(&received);
    match received.rolled_back.difference(&received.prewritten).next() {
        Some(key) => {
            let detail = format!("{key:?} was rolled back, and no prewrite of it was sent");
            Err(Violation::new("rollback of what was not sent", detail))
        }
        None => Ok(()),
    }
}

async fn commit(
    client: TransactionClient,
    options: TransactionOptions,
    number: usize,
) -> Result<()> {
    let txn = client.begin_with(options).await?;
    txn.put(format!("{PREFIX}{number}"), "1").await?;
    txn.commit().await.map(drop)
}

fn hang_writes(sim: &Sim) -> Arc<Mutex<Received>> {
    let received = Arc::<Mutex<Received>>::default();
    let shared = received.clone();
    sim.cluster().on_request(move |request| {
        let mut keys = request.keys().into_iter();
        let key = keys.find(|key| key.starts_with(PREFIX.as_bytes()))?;
        match request.command {
            "Prewrite" => lock(&shared).prewritten.insert(key),
            "BatchRollback" => lock(&shared).rolled_back.insert(key),
            _ => return None,
        };
        Some(Failure::Delay(Duration::from_secs(3600)))
    });
    received
}
