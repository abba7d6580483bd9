//! A PD that is slow, paused, has moved, or can be reached only in part.

mod addresses;
mod events;
mod forwarding;
mod loads;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tikv_core::driver::{
    Action, Driver, Endpoint, Event, Instant, Reply, Responder, Rpc, Task, Ticket, TransportError,
};
use tikv_mock::sim::{SeededRun, Sim, SimDriver};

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

/// A simulated driver whose routes a test can change, and that counts its tasks.
struct Routed {
    sim: Sim,
    inner: SimDriver,
    routes: Mutex<Routes>,
    /// Each task holds a clone.
    tasks: Arc<()>,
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
    events: Vec<Event>,
}

impl Routed {
    fn new(sim: &Sim) -> Arc<Self> {
        Arc::new(Routed {
            sim: sim.clone(),
            inner: sim.driver(),
            routes: Mutex::default(),
            tasks: Arc::default(),
        })
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().expect("nobody panics")
    }

    fn refuse(&self, address: &str) {
        self.routes().refused.insert(address.into());
    }

    fn tasks(&self) -> usize {
        Arc::strong_count(&self.tasks) - 1
    }

    fn refusal(&self, address: &Arc<str>) -> Option<TransportError> {
        let is_refused = self.routes().refused.contains(&**address);
        is_refused.then(|| TransportError::Connect {
            address: address.clone(),
            message: "connection refused".into(),
        })
    }

    fn changes(&self, to: &Endpoint) -> bool {
        let is_late = to.store_id().is_none() && !self.routes().pd_delay.is_zero();
        is_late || &**to.address() == SERVICE
    }

    fn send_to_pd(&self, rpc: Rpc<'_>, reply: Responder) {
        let to = match &**rpc.to.address() {
            SERVICE => Endpoint::pd(url_of(&self.sim, 0)),
            _ => rpc.to.clone(),
        };
        let (via, delay) = (rpc.via.cloned(), self.routes().pd_delay);
        let (command, deadline) = (rpc.command.clone(), rpc.deadline);
        let (sim, inner) = (self.sim.clone(), self.inner.clone());
        self.sim.spawn(async move {
            sim.sleep(delay.min(deadline.since(sim.now()))).await;
            let mut rpc = Rpc::new(&to, &command, deadline);
            rpc.via = via.as_ref();
            inner.start(Action::Send(rpc), reply);
        });
    }
}

impl Driver for Routed {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        match action {
            Action::Send(rpc) => match self.refusal(rpc.via.unwrap_or(rpc.to).address()) {
                Some(error) => reply.complete(Reply::Response(Err(error))),
                None if self.changes(rpc.to) => {
                    self.send_to_pd(rpc, reply);
                }
                None => return self.inner.start(action, reply),
            },
            Action::Timestamp(_) if !self.routes().grants.is_empty() => {
                let granted = self.routes().grants.pop().expect("there is one");
                reply.complete(Reply::Timestamp(granted));
            }
            Action::Timestamp(request) => match self.refusal(&request.url) {
                Some(error) => reply.complete(Reply::Timestamp(Err(error))),
                None => return self.inner.start(action, reply),
            },
            Action::ForwardedTimestamp { .. } if self.routes().lacks_forwarding => drop(reply),
            Action::ForwardedTimestamp { .. } => {
                self.routes().forwarded += 1;
                return self.inner.start(action, reply);
            }
            _ => return self.inner.start(action, reply),
        }
        NOT_STARTED
    }

    fn cancel(&self, ticket: Ticket) {
        if ticket != NOT_STARTED {
            self.inner.cancel(ticket);
        }
    }

    fn spawn(&self, task: Task) {
        let counted = self.tasks.clone();
        self.inner.spawn(Box::pin(async move {
            let _counted = counted;
            task.await;
        }));
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn report(&self, event: &Event) {
        self.routes().events.push(event.clone());
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }
}

/// The ticket of an action that the simulator can't cancel.
const NOT_STARTED: Ticket = Ticket(u64::MAX, u64::MAX);

/// The URL that a member of PD advertises.
fn url_of(sim: &Sim, member: usize) -> String {
    sim.with_cluster(|cluster, _| cluster.pd().members()[member].client_urls[0].clone())
}
