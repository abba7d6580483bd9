//! A PD that is slow, paused, has moved, or can be reached only in part.

mod addresses;
mod events;
mod forwarding;
mod loads;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tikv_core::driver::{
    Action, Driver, Endpoint, Event, Reply, Responder, Rpc, Ticket, TransportError,
};
use tikv_mock::sim::{SeededRun, Sim};
use tikv_tests::kit::{Record, Wrapper};

use crate::calm;

const SECOND: Duration = Duration::from_secs(1);
/// Leads to the first member of PD, whatever that advertises.
const SERVICE: &str = "http://service:2379";

/// A cluster of two regions with so many members of PD.
fn with_members(members: u64) -> SeededRun {
    calm(&["m"]).configure(move |config| {
        config.pd_members = members;
        // Partitions end with the faults.
        config.fault_duration = 600 * SECOND;
    })
}

/// A simulated driver whose routes a test can change.
struct Routed {
    driver: Arc<Wrapper>,
    routes: Arc<Mutex<Routes>>,
    events: Record<Event>,
}

#[derive(Default)]
struct Routes {
    /// Addresses that refuse connections.
    refused: BTreeSet<String>,
    /// How much later requests to PD arrive.
    pd_delay: Duration,
    /// Whether the driver drops the responders of forwarded timestamps.
    lacks_forwarding: bool,
    /// How many timestamps were requested through another member.
    forwarded: usize,
    /// The results of the next requests for timestamps, the last one first.
    grants: Vec<Result<tikv_core::Timestamp, TransportError>>,
}

impl Routed {
    fn new(sim: &Sim) -> Self {
        let (routes, events) = (Arc::<Mutex<Routes>>::default(), Record::default());
        let (sim, current, reported) = (sim.clone(), routes.clone(), events.clone());
        let driver = Wrapper::new(Arc::new(sim.driver()))
            .on_start(move |inner, action, reply| {
                current.lock().unwrap().start(&sim, inner, action, reply)
            })
            .on_report(move |event| reported.push(event.clone()));
        Routed {
            driver: Arc::new(driver),
            routes,
            events,
        }
    }

    fn driver(&self) -> Arc<Wrapper> {
        self.driver.clone()
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().expect("nobody panics")
    }

    fn refuse(&self, address: &str) {
        self.routes().refused.insert(address.into());
    }

    fn tasks(&self) -> usize {
        self.driver.running_tasks()
    }
}

impl Routes {
    fn refusal(&self, address: &Arc<str>) -> Option<TransportError> {
        let is_refused = self.refused.contains(&**address);
        is_refused.then(|| TransportError::Connect {
            address: address.clone(),
            message: "connection refused".into(),
        })
    }

    fn changes(&self, to: &Endpoint) -> bool {
        let is_late = to.store_id().is_none() && !self.pd_delay.is_zero();
        is_late || &**to.address() == SERVICE
    }

    fn send_to_pd(&self, sim: &Sim, inner: &Arc<dyn Driver>, rpc: Rpc<'_>, reply: Responder) {
        let to = match &**rpc.to.address() {
            SERVICE => Endpoint::pd(url_of(sim, 0)),
            _ => rpc.to.clone(),
        };
        let (via, delay) = (rpc.via.cloned(), self.pd_delay);
        let (command, deadline) = (rpc.command.clone(), rpc.deadline);
        let (sim, inner) = (sim.clone(), inner.clone());
        sim.clone().spawn(async move {
            sim.sleep(delay.min(deadline.since(sim.now()))).await;
            let mut rpc = Rpc::new(&to, &command, deadline);
            rpc.via = via.as_ref();
            inner.start(Action::Send(rpc), reply);
        });
    }

    fn start(
        &mut self,
        sim: &Sim,
        inner: &Arc<dyn Driver>,
        action: Action<'_>,
        reply: Responder,
    ) -> Ticket {
        match action {
            Action::Send(rpc) => match self.refusal(rpc.via.unwrap_or(rpc.to).address()) {
                Some(error) => reply.complete(Reply::Response(Err(error))),
                None if self.changes(rpc.to) => {
                    self.send_to_pd(sim, inner, rpc, reply);
                }
                None => return inner.start(action, reply),
            },
            Action::Timestamp(_) if !self.grants.is_empty() => {
                let granted = self.grants.pop().expect("there is one");
                reply.complete(Reply::Timestamp(granted));
            }
            Action::Timestamp(request) => match self.refusal(&request.url) {
                Some(error) => reply.complete(Reply::Timestamp(Err(error))),
                None => return inner.start(action, reply),
            },
            Action::ForwardedTimestamp { .. } if self.lacks_forwarding => drop(reply),
            Action::ForwardedTimestamp { .. } => {
                self.forwarded += 1;
                return inner.start(action, reply);
            }
            _ => return inner.start(action, reply),
        }
        Wrapper::HANDLED
    }
}

/// The URL that a member of PD advertises.
fn url_of(sim: &Sim, member: usize) -> String {
    sim.with_cluster(|cluster, _| cluster.pd().members()[member].client_urls[0].clone())
}
