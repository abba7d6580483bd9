//! A call hangs at the sick store, and the cached leader of its first region does not show where it
//! should go. It must still leave that store within the bound for running calls.

use std::time::Duration;

use futures_util::future::join;
use tikv_core::codec;

use super::operation::{Client, Limit, Operation, key};
use super::situation::Situation;
use super::{move_leader, report_leaders};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::cluster::request_hook::Failure;
use crate::sim::state::faults::state::Sickness;
use crate::sim::{Sim, SimRng};

const REGION: usize = 1;
const BOUND: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Change {
    /// The healthy leader refuses the call and names no successor, so the client tries a follower.
    NoHint { has_moved: bool },
    /// The region splits while the call waits at its sick leader. Only the half of the call gets
    /// another leader.
    Split { is_call_in_left_half: bool },
}

pub(super) async fn run(sim: &Sim, is_raw: bool, rng: &mut SimRng) -> CheckResult {
    let change = if rng.bool() {
        Change::NoHint {
            has_moved: rng.bool(),
        }
    } else {
        Change::Split {
            is_call_in_left_half: rng.bool(),
        }
    };
    // A raw write that was sent stays at its store.
    let (operation, sickness) = if is_raw || rng.bool() {
        (Operation::Get, Sickness::ReadsHang)
    } else {
        (Operation::Put, Sickness::WritesHang)
    };
    let first_leader = match change {
        Change::NoHint { .. } => 2,
        Change::Split { .. } => Situation::SICK_STORE,
    };
    move_leader(sim, REGION, first_leader);
    report_leaders(sim);
    let client = Client::connect(sim, is_raw, false).await?;
    let client = client.limited_by(Limit::Timeout(Duration::from_secs(20)));
    client.call(operation, REGION, sim.now()).await?;

    let sick_store = Node::Store(Situation::SICK_STORE);
    let sickness = [sickness, Sickness::OnlyPings][rng.index(2)];
    let sick_servers = [(sick_store, sickness)].into();
    sim.shared.lock().faults.sick_servers = sick_servers;
    let splits_after = Duration::from_millis(rng.range(100..=3_000));
    let make_change = async {
        match change {
            Change::NoHint { has_moved } => {
                move_leader(sim, REGION, 2 + u64::from(has_moved));
                sim.cluster().fail_next(key(REGION, ""), Failure::NotLeader);
            }
            Change::Split {
                is_call_in_left_half,
            } => {
                sim.sleep(splits_after).await;
                split(sim, is_raw, is_call_in_left_half);
                move_leader(sim, REGION + usize::from(!is_call_in_left_half), 2);
            }
        }
        report_leaders(sim);
        sim.now()
    };
    let (changed_at, result) = join(make_change, client.call(operation, REGION, sim.now())).await;
    sim.shared.lock().faults.sick_servers.clear();

    let took = sim.now().since(changed_at);
    if result.is_ok() && took <= BOUND {
        return Ok(());
    }
    let detail = format!("{sickness:?}, {change:?}: {operation:?} gives {result:?} after {took:?}");
    Err(Violation::new("a call stays at a sick server", detail))
}

/// Splits the region before or after the keys of calls, which are numbers.
fn split(sim: &Sim, is_raw: bool, is_after_calls: bool) {
    let at = key(REGION, if is_after_calls { "a" } else { "." });
    let bound = if is_raw {
        at.into()
    } else {
        codec::encode(at.as_bytes())
    };
    sim.with_cluster(|cluster, now_ms| {
        let region = cluster.regions().find(&bound).map(|it| it.meta.id);
        cluster.split(now_ms, region.expect("regions have no gaps"), &[bound])
    });
}
