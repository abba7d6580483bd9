//! Outages at the driver of a client, which the searches share with the tests in `tests/client`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{Action, Driver, Event, Reply, Responder, Rpc, Ticket, TransportError};
use tikv_core::{ProtocolConfig, Result, Runtime, TransactionClient};
use tikv_mock::sim::{SeededRun, Sim};

use super::calm::{SECOND, WAY, calm};
use crate::kit::{Record, Wrapper};

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// It fails at its deadline.
    Hang,
    /// Its connection is refused.
    Refuse,
    /// It is sent late, if it is unary.
    Delay(Duration),
}

/// Chooses the fault of a request by its label and its store, which is `None` for PD.
type Rule = Box<dyn Fn(&str, Option<u64>) -> Option<Fault> + Send>;

/// A driver whose requests fail by a rule. The cluster does not notice, so its leaders stay.
pub struct Network {
    /// The driver for clients.
    pub driver: Arc<Wrapper>,
    rule: Arc<Mutex<Rule>>,
    /// The reported events.
    pub events: Record<Event>,
}

impl Network {
    /// Replaces the rule, which gets the label of a request and its store (`None` for PD).
    pub fn set(&self, rule: impl Fn(&str, Option<u64>) -> Option<Fault> + Send + 'static) {
        *self.rule.lock().unwrap() = Box::new(rule);
    }

    /// Fails only the requests to one store, or to PD for `None`.
    pub fn fail(&self, server: Option<u64>, fault: Fault) {
        self.set(move |_, store| (store == server).then_some(fault));
    }

    /// Lets all requests pass.
    pub fn heal(&self) {
        self.set(|_, _| None);
    }

    /// The number of `PdUnavailable` events.
    pub fn pd_outages(&self) -> usize {
        self.events
            .count_if(|it| matches!(it, Event::PdUnavailable { .. }))
    }
}

fn after(inner: &Arc<dyn Driver>, time: Duration, act: impl FnOnce() + Send + 'static) -> Ticket {
    let runtime = Runtime::new(inner.clone());
    inner.spawn(Box::pin(async move {
        runtime.sleep(time).await;
        act();
    }));
    Wrapper::HANDLED
}

fn start(
    rule: &Mutex<Rule>,
    inner: &Arc<dyn Driver>,
    action: Action<'_>,
    reply: Responder,
) -> Ticket {
    let (label, address, store, deadline) = match action {
        Action::Send(rpc) | Action::Open(rpc) | Action::Duplex { rpc, .. } => (
            rpc.command.label(),
            rpc.to.address(),
            rpc.to.store_id(),
            rpc.deadline,
        ),
        Action::Timestamp(request) => ("Tso", &request.url, None, request.deadline),
        Action::Http(call) => ("Http", call.url, None, call.deadline),
        _ => return inner.start(action, reply),
    };
    let (fault, address) = (rule.lock().unwrap()(label, store), address.clone());
    let left = deadline.since(inner.now());
    let (time, error) = match (fault, action) {
        (Some(Fault::Delay(time)), Action::Send(rpc)) => {
            let (driver, to, command) = (inner.clone(), rpc.to.clone(), rpc.to_command());
            return after(inner, time, move || {
                driver.start(Action::Send(Rpc::new(&to, &command, deadline)), reply);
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
        _ => return inner.start(action, reply),
    };
    let failed = match action {
        Action::Send(_) => Reply::response(Err(error)),
        Action::Timestamp(_) => Reply::Timestamp(Err(error)),
        Action::Http(_) => Reply::Http(Err(error)),
        _ => Reply::Stream(Err(error)),
    };
    after(inner, time, move || reply.complete(failed))
}

/// As [`calm`], for calls that take long.
pub fn long_run(regions: &[&'static str]) -> SeededRun {
    calm(regions).configure(|config| config.call_deadline_after_faults = 7200 * SECOND)
}

/// Connects a client with the default options through a [`Network`].
pub async fn connect(sim: &Sim) -> Result<(TransactionClient, Network)> {
    connect_with(sim, |_| {}).await
}

/// As [`connect`], with other options.
pub async fn connect_with(
    sim: &Sim,
    change: impl FnOnce(&mut ProtocolConfig),
) -> Result<(TransactionClient, Network)> {
    let rule: Arc<Mutex<Rule>> = Arc::new(Mutex::new(Box::new(|_, _| None)));
    let events = Record::default();
    let (current, reported) = (rule.clone(), events.clone());
    let driver = Wrapper::new(Arc::new(sim.driver()))
        .on_start(move |inner, action, reply| start(&current, inner, action, reply))
        .on_report(move |event| reported.push(event.clone()));
    let network = Network {
        driver: Arc::new(driver),
        rule,
        events,
    };
    let mut config = ProtocolConfig::default();
    change(&mut config);
    let client = TransactionClient::connect_on(network.driver.clone(), sim.pd_endpoints(), config);
    Ok((client.await?, network))
}

/// Returns the result of a call and its duration.
pub async fn timed<T>(sim: &Sim, call: impl IntoFuture<Output = T>) -> (T, Duration) {
    let began = sim.now();
    (call.await, sim.now() - began)
}
