//! PD's HTTP API, on a driver whose HTTP replies a test can replace.

mod requests;
mod safe_timestamps;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{Action, Driver, HttpCall, Reply, Responder, Ticket, TransportError};
use tikv_core::{HttpRequest, HttpResponse, ProtocolConfig, Result, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_tests::kit::{Record, Wrapper};

const SECOND: Duration = Duration::from_secs(1);

/// The fate of an HTTP request.
#[derive(Clone)]
enum Outcome {
    /// The simulated PD serves it.
    Served,
    Response(u16, String),
    Refused,
    /// The connection breaks after the request was sent.
    Broken,
    Hangs,
    /// The driver does not know the action.
    Unknown,
}

type Script = Box<dyn FnMut(&HttpRequest) -> Outcome + Send>;

struct Scripted {
    script: Arc<Mutex<Script>>,
    /// The URL and the request of each attempt.
    attempts: Record<(String, HttpRequest)>,
}

impl Scripted {
    async fn connect(sim: &Sim, config: ProtocolConfig) -> Result<(Self, TransactionClient)> {
        let script: Arc<Mutex<Script>> = Arc::new(Mutex::new(Box::new(|_| Outcome::Served)));
        let attempts = Record::default();
        let (clock, current, attempted) = (sim.clone(), script.clone(), attempts.clone());
        let driver = Wrapper::new(Arc::new(sim.driver())).on_start(move |inner, action, reply| {
            let Action::Http(call) = action else {
                return inner.start(action, reply);
            };
            attempted.push((call.url.to_string(), call.request.clone()));
            let outcome = current.lock().unwrap()(call.request);
            respond(&clock, &**inner, call, outcome, reply)
        });
        let client = TransactionClient::connect_on(Arc::new(driver), sim.pd_endpoints(), config);
        Ok((Scripted { script, attempts }, client.await?))
    }

    fn script(&self, script: impl FnMut(&HttpRequest) -> Outcome + Send + 'static) {
        *self.script.lock().unwrap() = Box::new(script);
    }

    /// The attempts since the last call.
    fn take_attempts(&self) -> Vec<(String, HttpRequest)> {
        self.attempts.take()
    }
}

fn respond(
    sim: &Sim,
    inner: &dyn Driver,
    call: HttpCall<'_>,
    outcome: Outcome,
    reply: Responder,
) -> Ticket {
    let (address, message, sent) = (call.url.clone(), "scripted".into(), true);
    match outcome {
        Outcome::Served => return inner.start(Action::Http(call), reply),
        Outcome::Response(status, body) => {
            let response = HttpResponse::new(status, Vec::new(), body);
            reply.complete(Reply::Http(Ok(Box::new(response))));
        }
        Outcome::Refused => {
            reply.complete(Reply::Http(Err(TransportError::Connect {
                address,
                message,
            })));
        }
        Outcome::Broken => reply.complete(Reply::Http(Err(TransportError::Broken {
            address,
            message,
            sent,
        }))),
        Outcome::Hangs => {
            let (clock, time) = (sim.clone(), call.deadline.since(sim.now()));
            sim.spawn(async move {
                clock.sleep(time).await;
                reply.complete(Reply::Http(Err(TransportError::Deadline { address, sent })));
            });
        }
        Outcome::Unknown => drop(reply),
    }
    Wrapper::HANDLED
}
