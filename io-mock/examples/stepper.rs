//! Steps the core by hand through a commit in two regions, of which one response is lost.
//!
//! `cargo run -p tikv-mock --example stepper` prints each action.

// ANCHOR: stepper
use std::time::Duration;

use tikv_core::driver::{Action, Reply, Stepper};
use tikv_core::wire::Command;
use tikv_core::{ProtocolConfig, Result, TransactionClient, codec};
use tikv_mock::cluster::{ClusterState, Config};
use tikv_mock::request::{handle_pd_request, handle_store_request, to_transport_error};

/// The time of the servers' clock at the start.
const EPOCH_MS: u64 = 1_700_000_000_000;

fn main() -> Result<()> {
    // A simulated cluster that is called as a function. "a" and "z" are in different regions.
    let mut cluster = ClusterState::new(Config::default(), EPOCH_MS);
    let region = cluster.regions().ids().next().expect("it has one region");
    cluster.split(EPOCH_MS, region, &[codec::encode(b"m")]);
    let pd = cluster.pd().members()[0].client_urls.clone();

    let mut stepper = Stepper::new(7);
    let mut config = ProtocolConfig::default();
    config.requests.timeout = Duration::from_secs(2);
    config.requests.write_execution_limit = Duration::from_secs(1);
    let connect = TransactionClient::connect_on(stepper.driver(), pd, config);
    stepper.start(async move {
        let client = connect.await?;
        let txn = client.begin().await?;
        txn.put("a", "1").await?;
        txn.put("z", "2").await?;
        let committed = txn.commit().await;
        // Waits for the rest of the commit, which runs in the background.
        client.close(Duration::from_secs(10)).await;
        committed
    });

    let mut has_lost_response = false;
    loop {
        let ms = stepper.now().as_millis();
        while let Some((ticket, action)) = stepper.poll_action() {
            let reply = match action {
                Action::Timestamp(request) => {
                    println!("{ms:>5} ms  timestamp from {}", request.url);
                    Reply::Timestamp(Ok(cluster.pd_mut().next_tso(EPOCH_MS + ms).into()))
                }
                Action::Send(rpc) => {
                    println!("{ms:>5} ms  {} to {}", rpc.command.label(), rpc.to);
                    let (now_ms, command) = (EPOCH_MS + ms, rpc.to_command());
                    let result = match rpc.to.store_id() {
                        Some(store) => handle_store_request(&mut cluster, now_ms, store, command),
                        None => handle_pd_request(&mut cluster, now_ms, 0, command),
                    };
                    if matches!(rpc.command, Command::Prewrite(_)) && !has_lost_response {
                        println!("{ms:>5} ms  its response is lost");
                        has_lost_response = true;
                        continue;
                    }
                    Reply::response(result.map_err(|it| to_transport_error(rpc.to.address(), it)))
                }
                other => {
                    println!("{ms:>5} ms  declined: {other:?}");
                    stepper.decline(ticket)?;
                    continue;
                }
            };
            stepper.handle_reply(ticket, reply)?;
        }
        if let Some((_, committed)) = stepper.poll_result() {
            println!("{ms:>5} ms  {:?}", committed?);
            return Ok(());
        }
        // A real program waits for its sockets until then. Here the time jumps.
        let timeout = stepper.poll_timeout().expect("every wait has a deadline");
        stepper.handle_timeout(timeout)?;
    }
}
// ANCHOR_END: stepper
