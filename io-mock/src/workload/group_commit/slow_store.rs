//! Checks that a put takes about the time of one commit, even if all commits are slow.

use std::time::Duration;

use futures_util::future::try_join_all;

use crate::check::{CheckResult, Violation};
use crate::cluster::request_hook::Failure;
use crate::sim::Sim;
use crate::workload::recorded_client::RecordedClient;

const CALLS: u32 = 12;
const PREWRITE_TIME: Duration = Duration::from_millis(900);
/// A commit in two phases, and a load of the safe point.
const ROUND_TRIPS_MAX: u32 = 5;
/// The documented time for which a call waits for the groups of other keys.
const SLOT_TIME: Duration = Duration::from_millis(50);

pub(super) async fn run(sim: &Sim, number: u32) -> CheckResult {
    let client = RecordedClient::without_timeout(sim, number).client().await;
    let (client, cluster) = (&client.with_group_commit(), sim.cluster());
    // This loads the region and opens the connections.
    client.put("slow/first", "1").await?;
    let round_trip = sim.latency_max() + sim.message_time_max();
    let limit = PREWRITE_TIME + round_trip * ROUND_TRIPS_MAX + SLOT_TIME;
    let put = |index: u32| async move {
        sim.sleep(Duration::from_millis(2) * index).await;
        let put = sim.within(limit, client.put(format!("slow/{index}"), "1"));
        let late = || {
            Violation::new(
                "delayed by other groups",
                format!("a put exceeds {limit:?}"),
            )
        };
        put.await.ok_or_else(late)??;
        CheckResult::Ok(())
    };
    cluster.on_request(|it| (it.command == "Prewrite").then_some(Failure::Delay(PREWRITE_TIME)));
    let ended = try_join_all((0..CALLS).map(put)).await;
    cluster.on_request(|_| None);
    ended.map(drop)
}
