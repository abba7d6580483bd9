//! A minimal driver, to which the book's page on drivers refers. It calls the simulated cluster as a function, and
//! starts a thread for each sleep and background task.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::UNIX_EPOCH;

use tikv_core::driver::*;
use tikv_core::wire::Response;
use tikv_core::{ProtocolConfig, Timestamp, TransactionClient};
use tikv_mock::cluster::{self, ClusterState};
use tikv_mock::request;

struct Threads(World);

impl Driver for Threads {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        match action {
            Action::Send(rpc) => reply.complete(Reply::response(self.0.answer(rpc))),
            Action::Timestamp(_) => reply.complete(Reply::Timestamp(Ok(self.0.timestamp()))),
            Action::Sleep { until, .. } => {
                let pause = until - self.now();
                thread::spawn(move || {
                    thread::sleep(pause);
                    reply.complete(Reply::Woke);
                });
            }
            // Something that later versions of the core ask for: a dropped responder fails the call.
            _ => drop(reply),
        }
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {} // Late replies do no harm here.

    fn spawn(&self, task: Task) {
        thread::spawn(|| pollster::block_on(task));
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.0.started.elapsed()
    }

    fn seed(&self) -> u64 {
        7 // A real driver asks the system.
    }
}

/// The simulated cluster, and when the driver started.
struct World {
    cluster: Mutex<ClusterState>,
    started: std::time::Instant,
}

impl World {
    fn answer(&self, rpc: Rpc<'_>) -> Result<Response, TransportError> {
        let mut cluster = self.cluster.lock().unwrap();
        let answer = match rpc.to.store_id() {
            Some(id) => request::handle_store_request(&mut cluster, now_ms(), id, rpc.to_command()),
            None => request::handle_pd_request(&mut cluster, now_ms(), 0, rpc.to_command()),
        };
        answer.map_err(|error| TransportError::Status {
            address: rpc.to.address().clone(),
            code: 2,
            message: error.message.into(),
        })
    }

    fn timestamp(&self) -> Timestamp {
        let mut cluster = self.cluster.lock().unwrap();
        cluster.pd_mut().next_tso(now_ms()).into()
    }
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

use tikv_tests::conformance;

fn driver() -> (Arc<Threads>, Vec<String>) {
    let cluster = ClusterState::new(cluster::Config::default(), now_ms());
    let members = cluster.pd().members().iter();
    let urls = members.flat_map(|member| member.client_urls.clone());
    let urls = urls.collect();
    let world = World {
        cluster: Mutex::new(cluster),
        started: std::time::Instant::now(),
    };
    (Arc::new(Threads(world)), urls)
}

#[test]
fn the_driver_of_the_book_passes_the_suite_of_all_drivers() {
    let (driver, pd) = driver();
    pollster::block_on(async {
        let config = ProtocolConfig::default();
        let client = TransactionClient::connect_on(driver, pd, config).await?;
        conformance::transactions(&client).await
    })
    .unwrap();
}

#[test]
fn raw_calls_pass_as_well() {
    let (driver, pd) = driver();
    pollster::block_on(async {
        let config = ProtocolConfig::default();
        let client = tikv_core::RawClient::connect_on(driver, pd, config).await?;
        conformance::raw(&client).await
    })
    .unwrap();
}
