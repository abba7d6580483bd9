//! Calls while PD or a store is down, hung or slow: when they end, what their errors name, and that
//! they wait only for servers that they need.

mod every_call;
mod hung_store;
mod limits;
mod slow_pd;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{
    Action, Driver, Event, Instant, Reply, Responder, Rpc, Task, Ticket, TransportError,
};
use tikv_core::{ProtocolConfig, Result, Runtime, TransactionClient};
use tikv_mock::sim::{SeededRun, Sim};

use crate::{WAY, calm};

const SECOND: Duration = Duration::from_secs(1);
/// The ticket of a request that the network has kept.
const KEPT: Ticket = Ticket(u64::MAX, u64::MAX);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Hang,
    Refuse,
    Delay(Duration),
}

/// Chooses the fault of a request by its label and its store, which is `None` for PD.
type Rule = Box<dyn Fn(&str, Option<u64>) -> Option<Fault> + Send>;

/// A driver whose requests fail by a rule. The cluster does not notice, so its leaders stay.
struct Network {
    inner: Arc<dyn Driver>,
    rule: Mutex<Rule>,
    /// The number of `PdUnavailable` events.
    pd_outages: Mutex<u32>,
}

impl Network {
    fn set(&self, rule: impl Fn(&str, Option<u64>) -> Option<Fault> + Send + 'static) {
        *self.rule.lock().unwrap() = Box::new(rule);
    }

    fn fail(&self, server: Option<u64>, fault: Fault) {
        self.set(move |_, store| (store == server).then_some(fault));
    }

    fn heal(&self) {
        self.set(|_, _| None);
    }

    fn after(&self, time: Duration, act: impl FnOnce() + Send + 'static) -> Ticket {
        let runtime = Runtime::new(self.inner.clone());
        self.inner.spawn(Box::pin(async move {
            runtime.sleep(time).await;
            act();
        }));
        KEPT
    }
}

impl Driver for Network {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let (label, address, store, deadline) = match action {
            Action::Send(rpc) | Action::Open(rpc) | Action::Duplex { rpc, .. } => (
                rpc.command.label(),
                rpc.to.address(),
                rpc.to.store_id(),
                rpc.deadline,
            ),
            Action::Timestamp(request) => ("Tso", &request.url, None, request.deadline),
            Action::Http(call) => ("Http", call.url, None, call.deadline),
            _ => return self.inner.start(action, reply),
        };
        let (fault, address) = (self.rule.lock().unwrap()(label, store), address.clone());
        let left = deadline.since(self.now());
        let (time, error) = match (fault, action) {
            (Some(Fault::Delay(time)), Action::Send(rpc)) => {
                let (inner, to, command) = (self.inner.clone(), rpc.to.clone(), rpc.to_command());
                return self.after(time, move || {
                    inner.start(Action::Send(Rpc::new(&to, &command, deadline)), reply);
                });
            }
            (Some(Fault::Hang), _) => (
                left,
                TransportError::Deadline {
                    address,
                    sent: true,
                },
            ),
            (Some(Fault::Refuse), _) => {
                let message = "refused".into();
                (WAY.min(left), TransportError::Connect { address, message })
            }
            _ => return self.inner.start(action, reply),
        };
        let failed = match action {
            Action::Send(_) => Reply::response(Err(error)),
            Action::Timestamp(_) => Reply::Timestamp(Err(error)),
            Action::Http(_) => Reply::Http(Err(error)),
            _ => Reply::Stream(Err(error)),
        };
        self.after(time, move || reply.complete(failed))
    }

    fn cancel(&self, ticket: Ticket) {
        if ticket != KEPT {
            self.inner.cancel(ticket);
        }
    }

    fn spawn(&self, task: Task) {
        self.inner.spawn(task);
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn report(&self, event: &Event) {
        *self.pd_outages.lock().unwrap() += u32::from(matches!(event, Event::PdUnavailable { .. }));
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }
}

/// As [`calm`], for calls that take long.
fn long_run(regions: &[&'static str]) -> SeededRun {
    calm(regions).configure(|config| config.call_deadline_after_faults = 7200 * SECOND)
}

async fn connect(sim: &Sim) -> Result<(TransactionClient, Arc<Network>)> {
    connect_with(sim, |_| {}).await
}

async fn connect_with(
    sim: &Sim,
    change: impl FnOnce(&mut ProtocolConfig),
) -> Result<(TransactionClient, Arc<Network>)> {
    let network = Arc::new(Network {
        inner: Arc::new(sim.driver()),
        rule: Mutex::new(Box::new(|_, _| None)),
        pd_outages: Mutex::default(),
    });
    let mut config = ProtocolConfig::default();
    change(&mut config);
    let client = TransactionClient::connect_on(network.clone(), sim.pd_endpoints(), config);
    Ok((client.await?, network))
}

async fn timed<T>(sim: &Sim, call: impl IntoFuture<Output = T>) -> (T, Duration) {
    let began = sim.now();
    (call.await, sim.now() - began)
}
