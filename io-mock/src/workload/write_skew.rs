//! Pairs of lamps of which one should stay on: a client that sees both on may switch one off. If
//! two clients do so at once, both lamps are off. That is write skew, which snapshot isolation
//! allows. It must not happen to pairs whose clients also lock the other lamp.

use bytes::Bytes;
use tikv_core::{Key, KeyRange, Result, codec};

use super::recorded_client::RecordedClient;
use super::{resolve_twice, under_faults, write_first};
use crate::check::{CheckResult, Violation, write_skew};
use crate::sim::{CoveragePoint, Sim};

const PAIRS_MAX: u64 = 6;
const ON: &str = "on";
const OFF: &str = "off";

/// A pair of lamps. For every other pair, clients lock the lamp that they do not switch.
#[derive(Clone, Copy, Debug)]
struct Pair(u64);

impl Pair {
    fn lamps(self) -> [Key; 2] {
        // Far apart, so that they are often in different regions.
        ["left", "right"].map(|side| Key::from(format!("lamp/{side}/{:02}", self.0)))
    }

    fn is_locked(self) -> bool {
        self.0.is_multiple_of(2)
    }
}

fn lamps() -> KeyRange {
    KeyRange::prefix("lamp/")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..PAIRS_MAX)
        .flat_map(|number| Pair(number).lamps())
        .map(|key| codec::encode(&key))
        .collect()
}

/// The size of the workload.
#[derive(Clone, Copy, Debug)]
struct Size {
    pairs: u64,
    clients: u32,
    calls: u64,
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("write skew");
    let size = Size {
        pairs: rng.range(1..=PAIRS_MAX),
        clients: sim.limit_clients(rng.range(2..=6) as u32),
        calls: sim.limit_operations(rng.log_uniform(8..=40)),
    };
    let lamps_of_all = (0..size.pairs).flat_map(|number| Pair(number).lamps());
    write_first(&sim, lamps_of_all.map(|lamp| (lamp, ON.into()))).await?;
    under_faults(&sim, size.clients, |number| {
        client(RecordedClient::new(&sim, number), size)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, size.clients + 1);
    resolve_twice(&sim, async || {
        let locking = auditor.must_succeed_after_faults(|client| Box::pin(lock_all(client, size)));
        locking.await
    })
    .await?;
    auditor.resolve_all_locks(&lamps()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()?;
    for pair in (0..size.pairs).map(Pair) {
        let both_off =
            write_skew::first_time_all_equal(check.ground_truth(), &pair.lamps(), &OFF.into());
        match both_off {
            None => {}
            Some(_) if !pair.is_locked() => sim.hit(CoveragePoint::WriteSkew),
            Some(ts) => {
                let detail = format!("{:?} are both off at {ts}", pair.lamps());
                return Err(Violation::new("write skew on locked keys", detail));
            }
        }
    }
    Ok(())
}

/// Locks every key, since readers do not resolve locks that contain no write.
async fn lock_all(client: &mut RecordedClient, size: Size) -> Result<()> {
    let txn = client.begin().await?;
    for key in (0..size.pairs).flat_map(|number| Pair(number).lamps()) {
        txn.lock(&key).await?;
    }
    txn.commit().await
}

async fn client(mut client: RecordedClient, size: Size) -> CheckResult {
    for _ in 0..size.calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = switch(client, size).await;
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(switch(client, size)))
        .await
}

/// Switches one lamp off if both are on, and otherwise the dark one on.
async fn switch(client: &mut RecordedClient, size: Size) -> Result<()> {
    let pair = Pair(client.rng.below(size.pairs));
    let first = client.rng.index(2);
    let sim = client.sim().clone();
    let txn = client.begin().await?;
    let lamps = pair.lamps();
    let Some(seen) = sim.maybe_cancel(txn.batch_get(&lamps)).await else {
        return txn.rollback().await;
    };
    let seen = seen?;
    if client.rng.bool() {
        client.think().await;
    }
    let dark = seen.iter().position(|lamp| *lamp != Some(ON.into()));
    let (switched, to) = match dark {
        None => (first, OFF),
        Some(dark) => (dark, ON),
    };
    txn.put(&lamps[switched], to.into()).await?;
    if pair.is_locked() {
        txn.lock(&lamps[1 - switched]).await?;
    }
    txn.commit().await
}
