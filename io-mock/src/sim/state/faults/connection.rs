//! The faults between a client and a node besides lost and late messages: connections that
//! break, stall or return nothing, streams that a server closes, and paused clients.
//!
//! A paused client gets neither replies nor timers, and all of them at once when it resumes: its
//! heartbeats are late, and its locks may have expired meanwhile.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::driver::Reply;

use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::operations::Waiter;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::state::BufferedReply;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;

const CUT: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(6);
const HALF_OPEN: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(6);
const PAUSED: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(6);

impl SimState {
    pub(crate) fn inject_connection_fault(&mut self, fault: Fault) {
        let links = self.network.links();
        let rng = self.fault_events.rng(fault);
        let Some(&(client, node)) = rng.choose(&links) else {
            return;
        };
        match fault {
            Fault::ConnectionReset => {
                self.log(|| format!("reset {client} {node}"));
                self.reset_link(client, node);
            }
            Fault::LinkPartition => {
                let until = self.now + rng.duration(CUT);
                self.log(|| format!("cut {client} {node} until {} ms", until.as_millis()));
                self.network.partition_until(client, node, until);
            }
            Fault::CloseStream => {
                let pick = rng.next_u64();
                self.close_stream(client, node, pick);
            }
            Fault::HalfOpen => {
                let until = self.now + rng.duration(HALF_OPEN);
                self.log(|| {
                    let until = until.as_millis();
                    format!("no reply from {node} reaches {client} until {until} ms")
                });
                self.recorder.hit(CoveragePoint::HalfOpen);
                self.network.drop_replies_until(client, node, until);
            }
            Fault::ClientPause if !self.faults.paused_clients.contains_key(&client) => {
                let after = rng.duration(PAUSED);
                self.pause_client(client, after);
            }
            _ => {}
        }
    }

    /// Closes one stream between a server and a client. Others stay open.
    fn close_stream(&mut self, client: ClientId, node: Node, pick: u64) {
        let closed = match node {
            Node::Store(_) if pick >> 63 == 1 && self.break_feed_calls(client, Some(node)) => true,
            Node::Store(_) => self.break_one_stream(client, node, pick),
            Node::Pd(_) => self.break_tso_stream(client, node),
        };
        if closed {
            self.recorder
                .log(self.now, || format!("{node} ends a stream to {client}"));
            self.recorder.hit(CoveragePoint::StreamClosed);
        }
    }

    /// Pauses a client, with its process if it has one.
    pub(super) fn pause_client(&mut self, client: ClientId, time: Duration) {
        self.note(format!("{} is paused", self.processes.name_of(client)));
        self.recorder.hit(CoveragePoint::ClientPaused);
        for client in self.processes.clients_with(client) {
            self.faults.paused_clients.entry(client).or_default();
            self.schedule(time, Event::FaultEffect(FaultEffect::ResumeClient(client)));
        }
    }

    /// Keeps the reply of a paused client. Returns it if the client is not paused.
    pub(crate) fn buffer_if_paused(
        &mut self,
        waiter: Waiter,
        reply: Reply,
    ) -> Option<BufferedReply> {
        if self.faults.paused_clients.is_empty() {
            return Some((waiter, reply));
        }
        let client = self.operations.client(waiter);
        let replies = client.and_then(|client| self.faults.paused_clients.get_mut(&client));
        match replies {
            Some(replies) => {
                replies.push((waiter, reply));
                None
            }
            None => Some((waiter, reply)),
        }
    }

    /// Resumes a client, which receives all buffered replies at once.
    pub(crate) fn resume_client(&mut self, client: ClientId) {
        if let Some(replies) = self.faults.paused_clients.remove(&client) {
            self.faults.resumed.insert(client, self.now);
            self.wake_feed_readers(client);
            if let Some(process) = self.processes.owner_of(client) {
                self.wake_process(process);
            }
            let name = self.processes.name_of(client);
            self.note(format!("{name} resumes"));
            for (waiter, reply) in replies {
                self.deliver(waiter, reply);
            }
        }
    }

    pub(crate) fn resume_all_clients(&mut self) {
        let paused: Vec<ClientId> = self.faults.paused_clients.keys().copied().collect();
        for client in paused {
            self.resume_client(client);
        }
    }
}
