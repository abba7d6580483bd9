//! A store executes a write, and the leader moves before the response arrives. Had the client just
//! waited, the write would have succeeded, once. So it must do so whatever the new leader does.

use std::time::Duration;

use futures_util::future::join;

use super::operation::{Client, Limit, Operation};
use super::{move_leader, report_leaders};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::cluster::types::StoreId;
use crate::sim::state::faults::state::Sickness;
use crate::sim::{Sim, SimRng};

const REGION: usize = 0;
const OLD_LEADER: StoreId = 1;
const NEW_LEADER: StoreId = 2;

pub(super) async fn run(sim: &Sim, is_raw: bool, rng: &mut SimRng) -> CheckResult {
    move_leader(sim, REGION, OLD_LEADER);
    report_leaders(sim);
    let delay = Duration::from_millis(rng.range(1_000..=4_000));
    let client = Client::connect(sim, is_raw, false).await?;
    let client = client.limited_by(Limit::Timeout(delay + Duration::from_millis(200)));
    client.call(Operation::Put, REGION, sim.now()).await?;

    sim.delay_replies(OLD_LEADER, delay);
    if rng.bool() {
        let sick_servers = &mut sim.shared.lock().faults.sick_servers;
        sick_servers.insert(Node::Store(NEW_LEADER), Sickness::WritesHang);
    }
    let moves_after = rng.duration(Duration::from_millis(100)..=delay);
    let take_over = async {
        sim.sleep(moves_after).await;
        move_leader(sim, REGION, NEW_LEADER);
    };
    let raw_writes = sim.raw_write_count();
    let (result, ()) = join(client.call(Operation::Put, REGION, sim.now()), take_over).await;
    sim.delay_replies(OLD_LEADER, Duration::ZERO);
    sim.shared.lock().faults.sick_servers.clear();

    let detail =
        format!("the response takes {delay:?}, and the leader moves after {moves_after:?}");
    if let Err(error) = result {
        let detail = format!("{detail}: {error}");
        return Err(Violation::new("leaving a store loses a success", detail));
    }
    if sim.raw_write_count() > raw_writes + 1 {
        return Err(Violation::new("a raw write is applied twice", detail));
    }
    Ok(())
}
