//! Interceptors, statistics and trace events.

mod interceptors;
mod request_units;
mod statistics;
mod time_detail;
mod traces;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{
    Action, Driver, Event, Instant, Reply, Responder, ResponseStream, Task, Ticket,
    TraceCategories, TraceEvent,
};
use tikv_core::wire::{Command, Response};
use tikv_core::{ProtocolConfig, Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::{coprocessor, kvrpcpb};

use crate::WAY;

/// A request and its response.
const ROUND: Duration = WAY.saturating_mul(2);

/// A driver that keeps the requests to stores and the trace events of its client.
struct Tap {
    inner: Arc<dyn Driver>,
    sent: Mutex<Vec<Sent>>,
    wanted: Mutex<TraceCategories>,
    events: Mutex<Vec<TraceEvent>>,
    /// The responses to each request for a stream.
    streamed: Mutex<Vec<Response>>,
}

struct Sent {
    command: Command,
    context: kvrpcpb::Context,
    /// The priority in the queues of the driver.
    priority: u32,
    /// The size of the message with its context.
    bytes: u64,
}

impl Driver for Tap {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        match action {
            Action::Send(rpc) if rpc.to.store_id().is_some() => {
                self.sent.lock().unwrap().push(Sent {
                    command: rpc.command.clone(),
                    context: rpc.context.map(|it| it.to_message()).unwrap_or_default(),
                    priority: rpc.priority,
                    bytes: tikv_core::wire::encode_request(rpc.context, rpc.command).len() as u64,
                })
            }
            Action::Open(_) => {
                let responses = self.streamed.lock().unwrap().clone();
                let responses = futures_util::stream::iter(responses.into_iter().map(Ok));
                reply.complete(Reply::Stream(Ok(ResponseStream::new(responses))));
                return Ticket::default();
            }
            _ => {}
        }
        self.inner.start(action, reply)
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

    fn traces(&self) -> TraceCategories {
        *self.wanted.lock().unwrap()
    }

    fn report(&self, event: &Event) {
        if let Event::Trace(event) = event {
            self.events.lock().unwrap().push(event.clone());
        }
    }
}

impl Tap {
    async fn connect(
        sim: &Sim,
        change: impl FnOnce(&mut ProtocolConfig),
    ) -> Result<(Arc<Tap>, TransactionClient)> {
        let tap = Arc::new(Tap {
            inner: Arc::new(sim.driver()),
            sent: Mutex::default(),
            wanted: Mutex::default(),
            events: Mutex::default(),
            streamed: Mutex::default(),
        });
        let mut config = ProtocolConfig::default();
        change(&mut config);
        let client = TransactionClient::connect_on(tap.clone(), sim.pd_endpoints(), config);
        Ok((tap, client.await?))
    }

    /// The requests since the last call.
    fn sent(&self) -> Vec<Sent> {
        std::mem::take(&mut self.sent.lock().unwrap())
    }

    fn last(&self) -> Sent {
        self.sent().pop().expect("a request was sent")
    }

    fn trace(&self, categories: TraceCategories) {
        *self.wanted.lock().unwrap() = categories;
    }

    /// The events since the last call.
    fn events(&self) -> Vec<TraceEvent> {
        std::mem::take(&mut self.events.lock().unwrap())
    }
}

/// Makes `response` the response to the next request of its kind.
fn respond_once(sim: &Sim, response: Response) {
    crate::fail_once(sim, response.label(), Failure::Reply(Box::new(response)));
}

/// The response to a get of a missing key, with execution details.
fn detailed(details: kvrpcpb::ExecDetailsV2) -> Response {
    Response::Get(kvrpcpb::GetResponse {
        not_found: true,
        exec_details_v2: Some(Box::new(details)),
        ..Default::default()
    })
}

/// A coprocessor request for the keys from "a" to "b".
async fn plan(client: &TransactionClient) -> Result<coprocessor::Request> {
    Ok(coprocessor::Request {
        tp: 103,
        start_ts: client.current_timestamp().await?.into(),
        ranges: vec![coprocessor::KeyRange {
            start: "a".into(),
            end: "b".into(),
        }],
        ..Default::default()
    })
}
