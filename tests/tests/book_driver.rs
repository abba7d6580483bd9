//! A minimal driver, to which the book's page on drivers refers. It steps the core by hand in
//! virtual time, and calls the simulated cluster as a function.

use std::collections::BTreeMap;
use std::sync::Arc;

use tikv_core::driver::{Action, Driver, Instant, Reply, Stepper};
use tikv_core::wire::Response;
use tikv_core::{ProtocolConfig, RawClient, TransactionClient};
use tikv_mock::cluster::error::GrpcError;
use tikv_mock::cluster::lock_wait::CommandReply;
use tikv_mock::cluster::{self, ClusterState};
use tikv_mock::request;
use tikv_tests::conformance;

/// The time of the cluster's clock at the start.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// Runs an application, which gets a driver and PD's addresses, on an empty cluster.
fn run<T: 'static>(
    application: impl AsyncFnOnce(Arc<dyn Driver>, Vec<String>) -> T + 'static,
) -> T {
    let mut cluster = ClusterState::new(cluster::Config::default(), EPOCH_MS);
    let pd = cluster.pd().members()[0].client_urls.clone();
    let mut stepper = Stepper::new(7); // A real driver asks the system for its seed.
    let driver = stepper.driver();
    stepper.start(async move { application(driver, pd).await });

    // The requests that wait for a lock in a store.
    let mut waiting = BTreeMap::new();
    loop {
        let now_ms = EPOCH_MS + stepper.now().as_millis();
        while let Some((ticket, action)) = stepper.poll_action() {
            let reply = match action {
                Action::Send(rpc) => {
                    let (address, command) = (rpc.to.address().clone(), rpc.to_command());
                    let result = match rpc.to.store_id() {
                        Some(id) => request::start_store_request(&mut cluster, now_ms, id, command),
                        None => request::handle_pd_request(&mut cluster, now_ms, 0, command)
                            .map(CommandReply::Ready),
                    };
                    match result {
                        Ok(CommandReply::Ready(response)) => reply_of(&address, Ok(response)),
                        Err(error) => reply_of(&address, Err(error)),
                        Ok(CommandReply::Waiting(waiter)) => {
                            waiting.insert(waiter, (ticket, address));
                            continue;
                        }
                    }
                }
                Action::Timestamp(_) => {
                    Reply::Timestamp(Ok(cluster.pd_mut().next_tso(now_ms).into()))
                }
                // Streams, HTTP requests, and whatever later versions of the core add.
                _ => {
                    stepper.decline(ticket).unwrap();
                    continue;
                }
            };
            stepper.handle_reply(ticket, reply).unwrap();
        }
        for (waiter, result) in request::take_finished_waits(&mut cluster, now_ms) {
            let (ticket, address) = waiting.remove(&waiter).unwrap();
            let reply = reply_of(&address, result);
            stepper.handle_reply(ticket, reply).unwrap();
        }
        if let Some((_, result)) = stepper.poll_result() {
            return result;
        }
        let of_cluster = cluster.next_timer_ms();
        let of_cluster = of_cluster.map(|ms| Instant::from_millis(ms.max(now_ms) - EPOCH_MS));
        let next = stepper.poll_timeout().into_iter().chain(of_cluster).min();
        stepper.handle_timeout(next.unwrap()).unwrap();
    }
}

fn reply_of(address: &Arc<str>, result: Result<Response, GrpcError>) -> Reply {
    Reply::response(result.map_err(|error| request::to_transport_error(address, error)))
}

#[test]
fn the_driver_of_the_book_passes_the_suite_of_all_drivers() {
    let result = run(async |driver, pd| {
        let client = TransactionClient::connect_on(driver, pd, ProtocolConfig::default()).await?;
        conformance::transactions(&client).await
    });
    result.unwrap();
}

#[test]
fn raw_calls_pass_as_well() {
    let result = run(async |driver, pd| {
        let client = RawClient::connect_on(driver, pd, ProtocolConfig::default()).await?;
        conformance::raw(&client).await
    });
    result.unwrap();
}
