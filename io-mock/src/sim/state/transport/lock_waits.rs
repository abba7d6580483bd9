//! Requests that wait for a lock at their store. Their responses return as the requests came, alone
//! or in a batch, and may be lost like others.
//!
//! The [cluster](crate::cluster::lock_wait) decides when a wait ends. As in TiKV, a request goes on
//! waiting when its client or its connection is gone, and may still get the lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::{Instant, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::Context;

use crate::address_book::Node;
use crate::cluster::lock_wait::WaiterId;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::state::transport::reply_route::ReplyRoute;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::RequestRef;

/// All requests that wait for a lock.
#[derive(Default)]
pub(crate) struct LockWaits {
    parked: BTreeMap<WaiterId, WaitingRequest>,
    /// When the next timeout is scheduled.
    alarm: Option<Instant>,
}

/// A request that waits for a lock.
struct WaitingRequest {
    client: ClientId,
    node: Node,
    address: Arc<str>,
    context: Option<Box<Context>>,
    command: Command,
    /// `None` until the request has been served.
    way: Option<ReplyRoute>,
}

impl SimState {
    /// Adds a request that waits for a lock.
    pub(crate) fn add_waiter(
        &mut self,
        ticket: WaiterId,
        client: ClientId,
        node: Node,
        asked: RequestRef<'_>,
        address: &Arc<str>,
    ) {
        self.recorder.hit(CoveragePoint::WaitedForLock);
        self.recorder.log(self.now, || {
            format!("{client} {node} {} waits", asked.command.label())
        });
        let parked = WaitingRequest {
            client,
            node,
            address: address.clone(),
            context: asked.context.cloned().map(Box::new),
            command: asked.command.clone(),
            way: None,
        };
        self.lock_waits.parked.insert(ticket, parked);
    }

    /// Sets the way by which the response will return.
    pub(crate) fn set_reply_route(&mut self, ticket: WaiterId, way: ReplyRoute) {
        if let Some(parked) = self.lock_waits.parked.get_mut(&ticket) {
            parked.way = Some(way);
        } else {
            self.service.set_route(ticket, way);
        }
    }

    /// Sends the result of a request that has waited.
    pub(crate) fn reply_on(
        &mut self,
        way: Option<ReplyRoute>,
        result: Result<Response, TransportError>,
    ) {
        match way {
            Some(ReplyRoute::UnaryCall(key)) => self.reply_after_wait(key, result),
            Some(ReplyRoute::Stream(place)) => {
                if let Ok(response) = &result {
                    self.send_delayed_response(place, Response::encode(response));
                }
            }
            Some(ReplyRoute::Server(respond)) => respond(result),
            None => {}
        }
    }

    /// Sends the responses of all requests that have stopped waiting, and the new messages of
    /// change feeds. Schedules the next timer of the cluster.
    pub(crate) fn deliver_lock_results(&mut self) {
        let now_ms = self.now_ms();
        for (ticket, answer) in request::take_finished_waits(&mut self.cluster, now_ms) {
            let Some(parked) = self.lock_waits.parked.remove(&ticket) else {
                continue;
            };
            let (client, node) = (parked.client, parked.node);
            let asked = RequestRef {
                context: parked.context.as_deref(),
                command: &parked.command,
            };
            let result =
                answer.map_err(|error| request::to_transport_error(&parked.address, error));
            self.recorder.served(self.now, client, node, asked, &result);
            self.reply_on(parked.way, result);
        }
        self.deliver_feed_messages();
        let Some(next_ms) = self.cluster.next_timer_ms() else {
            return;
        };
        let since = Duration::from_millis(next_ms.saturating_sub(self.epoch_ms));
        let next = (Instant::ZERO + since).max(self.now);
        if self.lock_waits.alarm.is_none_or(|alarm| next < alarm) {
            self.lock_waits.alarm = Some(next);
            self.queue.push(next, Event::EndWaits);
        }
    }

    /// A timeout has passed. [`deliver_lock_results`](Self::deliver_lock_results), which runs after
    /// every event, does the rest.
    pub(crate) fn end_waits(&mut self) {
        if self.lock_waits.alarm.is_some_and(|alarm| alarm <= self.now) {
            self.lock_waits.alarm = None;
        }
    }
}
