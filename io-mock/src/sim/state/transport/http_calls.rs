//! Requests to PD's HTTP API, with the delays and losses of the network.
//!
//! Deliberately absent: duplicates, and requests that arrive after their deadline.

use std::collections::BTreeMap;
use std::sync::Arc;

use tikv_core::driver::{HttpCall, Instant, Reply, TransportError};
use tikv_core::{HttpRequest, HttpResponse};

use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::operations::Waiter;
use crate::sim::state::transport::network::Delivery;
use crate::sim::state::{Event, SimState};

/// The calls in flight. Each has one scheduled event.
pub(crate) type HttpCalls = BTreeMap<Waiter, PendingHttp>;

pub(crate) struct PendingHttp {
    client: ClientId,
    node: Node,
    url: Arc<str>,
    request: HttpRequest,
    deadline: Instant,
    /// `None` until the request has arrived, or is known to fail.
    result: Option<Result<HttpResponse, TransportError>>,
}

impl SimState {
    pub(crate) fn send_http(
        &mut self,
        client: ClientId,
        node: Node,
        waiter: Waiter,
        http: HttpCall<'_>,
    ) {
        if let Some(timeline) = &mut self.recorder.timeline {
            let text = format!("{} {}", http.request.method, http.request.path);
            timeline.sends(self.now, client, node, waiter, text, None);
        }
        let mut call = PendingHttp {
            client,
            node,
            url: http.url.clone(),
            request: http.request.clone(),
            deadline: http.deadline.max(self.now),
            result: None,
        };
        let events = &mut self.fault_events;
        let (at, sent) = match self.network.request(self.now, client, node, events) {
            Delivery::Refused(at) => {
                let (address, message) = (call.url.clone(), "connection refused".into());
                call.result = Some(Err(TransportError::Connect { address, message }));
                (Some(at), false)
            }
            Delivery::Sent {
                departs, arrives, ..
            } => (arrives, departs < call.deadline),
        };
        self.schedule_http(waiter, call, at, sent);
    }

    /// Executes a request that has arrived, or hands its result to the client.
    pub(crate) fn http_event(&mut self, waiter: Waiter) {
        let Some(mut call) = self.http_calls.remove(&waiter) else {
            return;
        };
        if let Some(result) = call.result {
            self.recorder.answered(self.now, waiter.call);
            return self.deliver(waiter, Reply::Http(result.map(Box::new)));
        }
        let (client, node) = (call.client, call.node);
        let mut arrives = None;
        if self.network.is_up(node) {
            let refusal = self.http_refusal_while_starting(node);
            let response = refusal.unwrap_or_else(|| self.serve_http(&call.request));
            self.recorder.log(self.now, || {
                let HttpRequest { method, path, .. } = &call.request;
                format!(
                    "{node} serves {method} {path} of {client}: {}",
                    response.status
                )
            });
            if let Some(timeline) = &mut self.recorder.timeline {
                timeline.on_http_served(self.now, waiter, response.status);
            }
            call.result = Some(Ok(response));
            let events = &mut self.fault_events;
            arrives = self.network.reply(self.now, client, node, events);
        }
        self.schedule_http(waiter, call, arrives, true);
    }

    /// Schedules the next event of a call, or its timeout if that comes first.
    fn schedule_http(
        &mut self,
        waiter: Waiter,
        mut call: PendingHttp,
        at: Option<Instant>,
        sent: bool,
    ) {
        let at = at.filter(|at| *at < call.deadline);
        if at.is_none() {
            let address = call.url.clone();
            call.result = Some(Err(TransportError::Deadline { address, sent }));
        }
        self.queue
            .push(at.unwrap_or(call.deadline), Event::Http(waiter));
        self.http_calls.insert(waiter, call);
    }
}
