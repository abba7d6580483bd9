//! Keyspaces that a round of the cluster has to consider: more than PD lists at once, and one with
//! keyspace-level GC.

use std::time::Duration;

use tikv_proto::keyspacepb::KeyspaceState;

use crate::check::{CheckResult, Violation};
use crate::sim::Sim;
use crate::workload::calls::servers;

/// Creates keyspaces. They get no regions, which would only make the run slower.
pub(super) fn create_many(sim: &Sim, count: u64) -> CheckResult {
    sim.with_cluster(|cluster, now_ms| {
        (0..count).try_for_each(|number| {
            let created = cluster.begin_keyspace(now_ms, &format!("tenant{number}"));
            created.map(drop).map_err(failed)
        })
    })
}

/// Creates a keyspace with keyspace-level GC and returns its id.
pub(super) fn create_with_own_gc(sim: &Sim) -> Result<u32, Violation> {
    let config = [("gc_management_type".into(), "keyspace_level".into())];
    sim.with_cluster(|cluster, now_ms| cluster.create_keyspace(now_ms, "own", config.into()))
        .map_err(failed)
}

/// Whether a keyspace with keyspace-level GC is in use.
pub(super) fn has_own_gc(sim: &Sim) -> bool {
    sim.with_cluster(|cluster, _| {
        cluster.pd().keyspaces().any(|(_, keyspace)| {
            keyspace.config.contains_key("gc_management_type")
                && keyspace.state() != KeyspaceState::Archived
        })
    })
}

/// Archives that keyspace after some time. Until then no round of the client may run, if PD knows
/// the setting: stores would apply the cluster's safe point to the keyspace.
pub(super) async fn archive_after(
    sim: Sim,
    id: u32,
    time: Duration,
    has_other_collector: bool,
) -> CheckResult {
    let is_known = servers(&sim).is_pd_master;
    sim.sleep(time).await;
    sim.with_cluster(|cluster, now_ms| {
        let safe_point = cluster.pd().gc().txn_safe_point;
        if is_known && !has_other_collector && safe_point != 0 {
            let detail = format!("the cluster's safe point is {safe_point}");
            return Err(Violation::new("GC beside keyspace-level GC", detail));
        }
        for state in [KeyspaceState::Disabled, KeyspaceState::Archived] {
            let changed = cluster.pd_mut().set_keyspace_state(now_ms, id, state);
            changed.map_err(|error| failed(error.message))?;
        }
        Ok(())
    })
}

fn failed(message: String) -> Violation {
    Violation::new("the application failed", message)
}
