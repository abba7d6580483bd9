//! A call that arrives while the timestamp of a group is in flight. It must see a commit that was
//! acknowledged meanwhile. Random delays almost never cause this order.

use futures_util::future::try_join3;
use tikv_core::Update;

use crate::check::{CheckResult, Violation};
use crate::sim::Sim;
use crate::workload::recorded_client::RecordedClient;

const KEY: &str = "healthy/late";

pub(super) async fn run(sim: &Sim, number: u32) -> CheckResult {
    let writer = RecordedClient::without_timeout(sim, number).client().await;
    let (driver, client) = RecordedClient::without_timeout(sim, number + 1)
        .connected()
        .await;
    let (id, client) = (driver.client_id(), client.with_group_commit());
    client.put(KEY, "old").await?;
    let read = || Box::pin(client.update(KEY, |_| Update::Keep));
    sim.shared
        .lock()
        .faults
        .paused_clients
        .insert(id, Vec::new());
    let late = async {
        sim.sleep(sim.config().latency.typical * 4).await;
        writer.put(KEY, "new").await?;
        // This call joins the queue before the task of the group is polled.
        sim.shared.lock().resume_client(id);
        read().await
    };
    // The first call runs alone, and the second begins the group.
    let (.., late) = try_join3(read(), read(), late).await?;
    match late.previous.as_deref() {
        Some(b"new") => Ok(()),
        _ => Err(Violation::new(
            "not linearizable",
            format!("an update has missed an earlier put: {late:?}"),
        )),
    }
}
