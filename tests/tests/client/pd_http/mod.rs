//! PD's HTTP API, on a driver whose HTTP replies a test can replace.

mod requests;
mod safe_timestamps;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{Action, Driver, Instant, Reply, Responder, Task, Ticket, TransportError};
use tikv_core::{HttpRequest, HttpResponse, ProtocolConfig, Result, TransactionClient};
use tikv_mock::sim::{Sim, SimDriver};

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
    sim: Sim,
    inner: SimDriver,
    script: Mutex<Script>,
    /// The URL and the request of each attempt.
    attempts: Mutex<Vec<(String, HttpRequest)>>,
}

impl Scripted {
    async fn connect(sim: &Sim, config: ProtocolConfig) -> Result<(Arc<Self>, TransactionClient)> {
        let driver = Arc::new(Scripted {
            sim: sim.clone(),
            inner: sim.driver(),
            script: Mutex::new(Box::new(|_| Outcome::Served)),
            attempts: Mutex::default(),
        });
        let client = TransactionClient::connect_on(driver.clone(), sim.pd_endpoints(), config);
        Ok((driver, client.await?))
    }

    fn script(&self, script: impl FnMut(&HttpRequest) -> Outcome + Send + 'static) {
        *self.script.lock().unwrap() = Box::new(script);
    }

    /// The attempts since the last call.
    fn take_attempts(&self) -> Vec<(String, HttpRequest)> {
        std::mem::take(&mut self.attempts.lock().unwrap())
    }
}

impl Driver for Scripted {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let Action::Http(call) = action else {
            return self.inner.start(action, reply);
        };
        let attempt = (call.url.to_string(), call.request.clone());
        self.attempts.lock().unwrap().push(attempt);
        let (address, message, sent) = (call.url.clone(), "scripted".into(), true);
        let outcome = self.script.lock().unwrap()(call.request);
        match outcome {
            Outcome::Served => return self.inner.start(action, reply),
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
                let (sim, time) = (self.sim.clone(), call.deadline.since(self.now()));
                self.sim.spawn(async move {
                    sim.sleep(time).await;
                    reply.complete(Reply::Http(Err(TransportError::Deadline { address, sent })));
                });
            }
            Outcome::Unknown => drop(reply),
        }
        // The simulator has no action of this number.
        Ticket(u64::MAX, 0)
    }

    fn cancel(&self, ticket: Ticket) {
        self.inner.cancel(ticket);
    }

    fn spawn(&self, task: Task) {
        self.inner.spawn(task);
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }
}
