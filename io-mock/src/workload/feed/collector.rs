//! GC beside the feeds. Stores do not refuse a scan below the safe point: it lacks versions.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use tikv_core::Timestamp;

use crate::sim::{CoveragePoint, Sim};

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(5);
/// The rounds between advancing the safe point and removing versions. GC waits 100 s, so that all
/// clients have seen it.
const ROUNDS_UNTIL_REMOVAL: usize = 20;

/// Advances the safe point to `keep` before the present, as far as barriers and locks allow.
pub(super) async fn run(sim: &Sim, keep: Duration) -> Infallible {
    let mut safe_points = VecDeque::new();
    loop {
        sim.sleep(INTERVAL).await;
        let oldest_lock = sim.held_locks().into_iter().map(|(_, start)| start).min();
        let limit = oldest_lock.unwrap_or(Timestamp::MAX).previous().as_u64();
        let safe_point = sim.with_cluster(|cluster, now_ms| {
            let target = limit.min((now_ms - keep.as_millis() as u64) << 18);
            // It is refused if a late lock is below the safe point.
            let _ = cluster.pd_mut().advance_safe_points(now_ms, target);
            cluster.pd().gc().gc_safe_point
        });
        sim.log(|| format!("the safe point is {safe_point}"));
        safe_points.push_back(safe_point);
        if safe_points.len() > ROUNDS_UNTIL_REMOVAL
            && let Some(up_to) = safe_points.pop_front().map(|old| old.min(limit))
        {
            sim.with_cluster(|cluster, _| cluster.run_gc_to(up_to));
            sim.log(|| format!("GC up to {up_to}"));
            sim.hit(CoveragePoint::GcRan);
        }
    }
}

/// The transaction safe point.
pub(super) fn safe_point(sim: &Sim) -> Timestamp {
    sim.with_cluster(|cluster, _| cluster.pd().gc().txn_safe_point.into())
}
