//! Unary calls: one request, one response.
//!
//! A call is kept as long as a scheduled event or a lock wait refers to it.
//!
//! The response to a duplicate is dropped. A duplicate that writes is executed only if the first
//! request was applied: a client may rely on it that a rejected write is not applied later, since
//! no connection delivers a message twice by itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use tikv_core::driver::{Instant, Reply, Rpc, TransportError};
use tikv_core::wire::{Command, Response};

use crate::address_book::Node;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::operations::Waiter;
use crate::sim::protocol_checks::{RegionVersion, SentRequest};
use crate::sim::state::transport::network::Delivery;
use crate::sim::state::transport::reply_route::{CallId, ReplyRoute};
use crate::sim::state::transport::unsent::SLOW_CONNECT;
use crate::sim::state::{Event, ServeResult, SimState};
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::RequestRef;

/// A unary call.
struct UnaryCall {
    /// The action that waits for the reply; `None` once it is complete, and for a duplicate.
    waiter: Option<Waiter>,
    client: ClientId,
    node: Node,
    /// The node that executes the request, if `node` forwards it; `None` if there is no such node.
    target: Option<Node>,
    address: Arc<str>,
    /// With its context.
    command: Command,
    /// When the client started the call.
    sent: Instant,
    /// When the request leaves the client.
    departs: Instant,
    deadline: Instant,
    /// The request will not arrive.
    lost: bool,
    /// An [`Event::Expire`] is scheduled.
    expires: bool,
    /// The number that a request shares with its duplicate.
    pair: Option<u64>,
    /// Whether this is the duplicate.
    is_twin: bool,
    reply: Option<Result<Response, TransportError>>,
    /// The number of events and lock waits that refer to the call. It is removed at 0.
    events: u8,
}

/// All unary calls.
#[derive(Default)]
pub(crate) struct UnaryCalls {
    slots: Vec<Option<UnaryCall>>,
    free: Vec<u32>,
    pairs: u64,
    /// Pairs whose first request was applied.
    effective: BTreeSet<u64>,
}

impl SimState {
    /// Sends a request as a unary call.
    pub(crate) fn send(
        &mut self,
        client: ClientId,
        node: Node,
        waiter: Waiter,
        rpc: Rpc<'_>,
        command: Command,
    ) {
        let deadline = rpc.deadline;
        let journey = self
            .network
            .request(self.now, client, node, &mut self.fault_events);
        let target = match rpc.via {
            Some(_) => self.nodes.find(rpc.to.address()),
            None => Some(node),
        };
        let mut call = UnaryCall {
            waiter: Some(waiter),
            client,
            node,
            target,
            address: rpc.via.unwrap_or(rpc.to).address().clone(),
            command,
            sent: self.now,
            departs: Instant::FAR_FUTURE,
            deadline: deadline.max(self.now),
            lost: false,
            expires: false,
            pair: None,
            is_twin: false,
            reply: None,
            events: 0,
        };
        match journey {
            Delivery::Refused(at) => {
                self.recorder.hit(CoveragePoint::ConnectionRefused);
                let address = call.address.clone();
                let message = "connection refused".into();
                let error = TransportError::Connect { address, message };
                call.reply = Some(Err(error));
                let key = self.unary_calls.insert(call);
                self.deliver_reply_at(key, at);
            }
            Delivery::Sent {
                departs,
                arrives,
                again,
            } => {
                call.departs = departs;
                if departs >= self.now + SLOW_CONNECT {
                    self.operations.set_connecting(waiter, true);
                }
                let never = departs >= call.deadline;
                if again.is_some() {
                    self.unary_calls.pairs += 1;
                    call.pair = Some(self.unary_calls.pairs);
                }
                let twin = again.filter(|_| !never).map(|at| (at, call.twin()));
                let key = self.unary_calls.insert(call);
                match arrives {
                    Some(at) if !never => {
                        self.schedule_event(at, key, Event::Arrive(key));
                        if at >= deadline {
                            self.expire(key);
                        }
                    }
                    Some(_) | None => self.expire(key),
                }
                if let Some((at, twin)) = twin {
                    let key = self.unary_calls.insert(twin);
                    self.schedule_event(at, key, Event::Arrive(key));
                }
            }
        }
    }

    /// Stops the call of an action if it still waits for its connection. Returns whether it did.
    pub(super) fn withdraw_call(&mut self, action: u64) -> bool {
        let mut calls = self.unary_calls.slots.iter_mut().flatten();
        let call = calls.find(|call| call.waiter.is_some_and(|waiter| waiter.action == action));
        let Some(call) = call.filter(|call| call.departs > self.now) else {
            return false;
        };
        call.lost = true;
        call.waiter = None;
        true
    }

    fn schedule_event(&mut self, at: Instant, key: CallId, event: Event) {
        if let Some(call) = self.unary_calls.get(key) {
            call.events += 1;
            self.queue.push(at, event);
        }
    }

    /// Schedules the reply of a call, or its timeout if that comes first.
    fn deliver_reply_at(&mut self, key: CallId, at: Instant) {
        let Some(call) = self.unary_calls.get(key) else {
            return;
        };
        if at < call.deadline {
            self.schedule_event(at, key, Event::Answer(key));
        } else {
            call.reply = None;
            self.expire(key);
        }
    }

    fn expire(&mut self, key: CallId) {
        let Some(call) = self.unary_calls.get(key) else {
            return;
        };
        let lock_waits = call.waiter.is_some() && call.deadline != Instant::FAR_FUTURE;
        if lock_waits && !std::mem::replace(&mut call.expires, true) {
            let deadline = call.deadline;
            self.schedule_event(deadline, key, Event::Expire(key));
        }
    }

    /// Executes a request that has arrived at its node.
    pub(crate) fn arrive(&mut self, key: CallId) {
        let Some(call) = self.unary_calls.land(key) else {
            return;
        };
        let (client, node) = (call.client, call.node);
        if call.lost || !self.network.is_up(node) {
            self.expire(key);
            self.unary_calls.release(key);
            return;
        }
        let (pair, is_twin, target) = (call.pair, call.is_twin, call.target);
        let late = call.waiter.is_none() || self.now >= call.deadline;
        let (command, address) = (call.command.clone(), call.address.clone());
        let was_done = pair.is_some_and(|pair| self.unary_calls.effective.remove(&pair));
        if is_twin && request::is_write(&command) && !was_done {
            self.unary_calls.release(key);
            return;
        }
        if late {
            self.recorder.hit(CoveragePoint::ServedLate);
        }
        let target = target.filter(|target| *target == node || self.can_forward(node, *target));
        let Some(target) = target else {
            // TiKV drops a call that it can't forward.
            let message = "the store can't be reached".into();
            let sent = true;
            let error = TransportError::Broken {
                address,
                message,
                sent,
            };
            self.reply_to(key, client, node, Err(error));
            self.unary_calls.release(key);
            return;
        };
        let asked = RequestRef {
            context: request::context(&command),
            command: &command,
        };
        match self.serve(client, target, asked, command.clone(), &address) {
            ServeResult::Reply(result) => {
                self.note_if_applied(pair, &result);
                self.reply_to(key, client, node, result);
            }
            ServeResult::Dropped => self.expire(key),
            ServeResult::Waiting(ticket) => {
                if let Some(call) = self.unary_calls.get(key) {
                    call.events += 1;
                }
                self.set_reply_route(ticket, ReplyRoute::UnaryCall(key));
                self.expire(key);
            }
        }
        self.unary_calls.release(key);
    }

    /// Replies to a request that has waited for a lock.
    pub(crate) fn reply_after_wait(
        &mut self,
        key: CallId,
        result: Result<Response, TransportError>,
    ) {
        let Some(call) = self.unary_calls.land(key) else {
            return;
        };
        let (lost, pair) = (call.lost, call.pair);
        let (client, node) = (call.client, call.node);
        self.note_if_applied(pair, &result);
        if !lost {
            self.reply_to(key, client, node, result);
        }
        self.unary_calls.release(key);
    }

    /// Allows the duplicate of an applied request to be executed.
    fn note_if_applied(&mut self, pair: Option<u64>, result: &Result<Response, TransportError>) {
        if let Some(pair) = pair
            && was_applied(result)
        {
            self.unary_calls.effective.insert(pair);
        }
    }

    /// Whether a node reaches another one.
    fn can_forward(&self, from: Node, to: Node) -> bool {
        let is_isolated = |node| matches!(node, Node::Store(store) if self.is_isolated(store));
        self.network.is_up(to) && !is_isolated(from) && !is_isolated(to)
    }

    /// Sends a reply, if an action waits for it.
    fn reply_to(
        &mut self,
        key: CallId,
        client: ClientId,
        node: Node,
        result: Result<Response, TransportError>,
    ) {
        // The request may have crashed the store.
        let arrives = match self.network.is_up(node) {
            true => self
                .network
                .reply(self.now, client, node, &mut self.fault_events),
            false => None,
        };
        if let Some(call) = self
            .unary_calls
            .get(key)
            .filter(|call| call.waiter.is_some())
        {
            call.reply = Some(result);
            match arrives {
                Some(at) => self.deliver_reply_at(key, at),
                None => {
                    self.recorder.hit(CoveragePoint::ReplyLost);
                    self.deliver_reply_at(key, Instant::FAR_FUTURE);
                }
            }
        }
    }

    /// Hands a reply to its client.
    pub(crate) fn receive_reply(&mut self, key: CallId) {
        let Some(call) = self.unary_calls.land(key) else {
            return;
        };
        // The reply was lost with its connection; the client notices at its deadline.
        if let Some(reply) = call.reply.take()
            && let Some(waiter) = call.waiter.take()
        {
            if let Ok(response) = &reply {
                let asked = SentRequest {
                    op: waiter.call,
                    sent: call.sent,
                    named: RegionVersion::by(request::context(&call.command)),
                };
                self.protocol_checks
                    .on_response(self.now, call.client, asked, response);
                if let Some(locks) = &mut self.reported_locks {
                    locks.on_response(self.now, response);
                }
                let times = (call.sent, self.now);
                self.client_history.on_response(
                    times,
                    call.client,
                    waiter.action,
                    &call.command,
                    response,
                );
            }
            self.recorder.answered(self.now, waiter.call);
            self.deliver(waiter, Reply::response(reply));
        }
        self.unary_calls.release(key);
    }

    /// Fails a call whose deadline has passed.
    pub(crate) fn time_out(&mut self, key: CallId) {
        let now = self.now;
        let Some(call) = self.unary_calls.land(key) else {
            return;
        };
        if let Some(waiter) = call.waiter.take() {
            let address = call.address.clone();
            let sent = call.departs <= now;
            let reply = Reply::Response(Err(TransportError::Deadline { address, sent }));
            let (client, node, label) = (call.client, call.node, call.command.label());
            self.recorder.hit(if sent {
                CoveragePoint::DeadlinePassed
            } else {
                CoveragePoint::NeverSent
            });
            self.recorder
                .log(now, || format!("{label} from {client} to {node} times out"));
            self.recorder.answered(now, waiter.call);
            self.deliver(waiter, reply);
        }
        self.unary_calls.release(key);
    }

    /// Fails all calls between a client and a node.
    pub(crate) fn fail_calls_on_link(&mut self, client: ClientId, node: Node) {
        let now = self.now;
        for index in 0..self.unary_calls.slots.len() {
            let Some(call) = &mut self.unary_calls.slots[index] else {
                continue;
            };
            if (call.client, call.node) != (client, node) {
                continue;
            }
            let sent = call.departs <= now;
            // A request that has left the client may still arrive.
            if !sent || self.rng.bool() {
                call.lost = true;
            }
            call.reply = None;
            let Some(waiter) = call.waiter.take() else {
                continue;
            };
            let address = call.address.clone();
            let message = "connection reset".into();
            let error = TransportError::Broken {
                address,
                message,
                sent,
            };
            let reply = Reply::Response(Err(error));
            self.recorder.hit(if sent {
                CoveragePoint::BrokenInFlight
            } else {
                CoveragePoint::NeverSent
            });
            self.recorder.answered(now, waiter.call);
            self.deliver(waiter, reply);
        }
    }

    /// Loses all calls to a node. Their clients notice at the deadline.
    pub(crate) fn drop_calls_to(&mut self, node: Node) {
        for index in 0..self.unary_calls.slots.len() {
            if let Some(call) = &mut self.unary_calls.slots[index]
                && call.node == node
            {
                call.lost = true;
                call.reply = None;
                self.expire(CallId(index as u32));
            }
        }
    }
}

/// Whether a request was applied, as far as its client can know.
pub(crate) fn was_applied(result: &Result<Response, TransportError>) -> bool {
    match result {
        // With one-phase or async commit, its duplicate would commit what the client knows to be
        // rejected.
        Ok(Response::Prewrite(response)) if !response.errors.is_empty() => false,
        Ok(response) => request::region_error(response).is_none(),
        Err(_) => false,
    }
}

impl UnaryCall {
    /// A duplicate of the same request.
    fn twin(&self) -> UnaryCall {
        UnaryCall {
            waiter: None,
            is_twin: true,
            address: self.address.clone(),
            command: self.command.clone(),
            reply: None,
            lost: false,
            expires: false,
            events: 0,
            ..*self
        }
    }
}

impl UnaryCalls {
    fn insert(&mut self, call: UnaryCall) -> CallId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as u32
        });
        self.slots[index as usize] = Some(call);
        CallId(index)
    }

    fn get(&mut self, key: CallId) -> Option<&mut UnaryCall> {
        self.slots.get_mut(key.0 as usize)?.as_mut()
    }

    /// Counts down the references, since one of the call's events happens.
    fn land(&mut self, key: CallId) -> Option<&mut UnaryCall> {
        let call = self.get(key)?;
        call.events -= 1;
        Some(call)
    }

    /// Removes a call that nothing refers to.
    fn release(&mut self, key: CallId) {
        if self.get(key).is_some_and(|call| call.events == 0) {
            self.slots[key.0 as usize] = None;
            self.free.push(key.0);
        }
    }
}
