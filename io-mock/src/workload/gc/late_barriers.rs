//! A client that sets barriers close to the safe points, and checks in PD that each one that was
//! granted holds.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::{Error, Timestamp};

use crate::check::{CheckResult, Violation};
use crate::cluster::pd::GcState;
use crate::sim::{CoveragePoint, Sim};
use crate::workload::calls::{Caller, call};
use crate::workload::recorded_client::RecordedClient;

const HOLD: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(100);
const PAUSE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(200);
/// The age of the barriers that are not next to a safe point.
const AGE_MS: RangeInclusive<u64> = 1..=300_000;
/// PD stores expiry times in whole seconds.
const ROUNDING_MS: u64 = 1_000;

/// Sets one barrier after the other while faults happen.
pub(super) async fn run(mut client: RecordedClient, ttl: Duration) -> CheckResult {
    let sim = client.sim().clone();
    let caller = Caller::without_timeout(&sim);
    while sim.faults_active() {
        let gc = client.client().await.gc();
        let (state, began_ms) = state_of(&sim);
        let rng = &mut client.rng;
        let near = match rng.below(4) {
            0 => state.txn_safe_point,
            1 => state.gc_safe_point,
            2 => state.gc_worker_safe_point().unwrap_or_default(),
            _ => 0,
        };
        let near = match near {
            0 => (began_ms - rng.log_uniform(AGE_MS)) << 18,
            near => near,
        };
        let at = Timestamp::from_u64(near + rng.below(5) - 2);
        // A late request to remove an earlier barrier would remove one with the same name.
        let name = format!("late {}", rng.next_u64());
        match call!(caller, gc.barrier(&name, at, ttl)).await {
            Ok(_barrier) => {
                // Renewals may fail, so only the first time to live is certain.
                let until_ms = began_ms + ttl.as_millis() as u64 - ROUNDING_MS;
                check_holds(&sim, &name, at, until_ms)?;
                sim.sleep(rng.duration(HOLD)).await;
                check_holds(&sim, &name, at, until_ms)?;
            }
            Err(Error::SnapshotTooOld { .. }) => sim.hit(CoveragePoint::LateBarrierRefused),
            // Other calls may fail.
            Err(_) => {}
        }
        sim.sleep(rng.duration(PAUSE)).await;
    }
    Ok(())
}

/// PD's GC state, and the time of its timestamps.
fn state_of(sim: &Sim) -> (GcState, u64) {
    sim.with_cluster(|cluster, now_ms| {
        let pd = cluster.pd();
        (pd.gc().clone(), pd.tso_upper_bound(now_ms) >> 18)
    })
}

fn check_holds(sim: &Sim, name: &str, at: Timestamp, until_ms: u64) -> CheckResult {
    let (state, now_ms) = state_of(sim);
    let (txn, gc) = (state.txn_safe_point, state.gc_safe_point);
    let stored = sim.with_cluster(|cluster, _| cluster.pd().service_safe_points());
    let is_stored = stored
        .iter()
        .any(|(id, ts, _)| id == name && *ts <= at.as_u64());
    if now_ms >= until_ms || (is_stored && txn.max(gc) <= at.as_u64()) {
        return Ok(());
    }
    let detail = format!(
        "{name:?} was granted at {}, and PD {} it; the transaction safe point is {txn}, the GC \
         safe point {gc}",
        at.as_u64(),
        if is_stored { "has" } else { "lacks" }
    );
    Err(Violation::new("a barrier did not hold", detail))
}
