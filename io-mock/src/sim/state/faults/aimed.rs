//! Injects the faults that are [aimed](crate::sim::fault_plan::aims) at the steps of an
//! application.
//!
//! The simulator does not know the application's timeouts. So most partitions last until one of
//! its calls fails, which leaves the rest of the fault phase for further faults.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::effect::FaultEffect;
use super::state::AimedPartition;
use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::fault_plan::aims::{Aim, Moment};
use crate::sim::rng::SimRng;
use crate::sim::state::processes::ProcessStage;
use crate::sim::state::{Event, Phase, SimState};

impl SimState {
    /// May inject a fault at a step of a client. `store` gets the request of that step, and
    /// `subject` is its first key, or the name of its call.
    pub(crate) fn on_moment(
        &mut self,
        client: ClientId,
        moment: Moment,
        store: Option<Node>,
        subject: &[u8],
    ) {
        // The retries during a partition are no new steps. During a pause, the other clients are
        // to advance.
        if self.phase != Phase::Faults
            || self.faults.partitions.contains_key(&client)
            || !self.faults.paused_clients.is_empty()
            || self.processes.is_in(client, ProcessStage::Crashed)
        {
            return;
        }
        let is_process = self.processes.is_in(client, ProcessStage::Alive);
        let Some((aim, mut rng)) = self.aims.draw(moment, subject, is_process) else {
            return;
        };
        // It would use up the fault phase, and no other client would advance meanwhile.
        if aim == Aim::LongPause && self.linked_clients().len() < 2 {
            return;
        }
        if !self.fault_events.record(self.now, aim.fault()) {
            return;
        }
        let step = self.describe_step(moment, subject);
        self.describing_fault(&step, |state| {
            state.inject_aimed(aim, client, store, subject, &mut rng);
        });
    }

    /// The clients that have connections.
    fn linked_clients(&self) -> BTreeSet<ClientId> {
        let links = self.network.links().into_iter();
        links.map(|(client, _)| client).collect()
    }

    fn describe_step(&self, moment: Moment, subject: &[u8]) -> String {
        let key = self.key_format().show(subject);
        match moment {
            Moment::Call => format!(", as it calls `{}`", subject.escape_ascii()),
            Moment::Read => format!(", at its request for {key}"),
            Moment::Write => format!(", at its write of {key}"),
            Moment::Committed => {
                format!(", after its write of {key} is applied, and before the response")
            }
            Moment::Confirmed => format!(", after its write of {key} has succeeded"),
            Moment::Await => ", at an await".to_owned(),
        }
    }

    fn inject_aimed(
        &mut self,
        aim: Aim,
        client: ClientId,
        store: Option<Node>,
        key: &[u8],
        rng: &mut SimRng,
    ) {
        let time_left = self.faults.phase_end.since(self.now);
        let any_time = draw_duration(time_left, rng);
        match aim {
            Aim::PartitionAtCall | Aim::PartitionAtWrite | Aim::PartitionAtCommit => {
                let only = store.filter(|_| rng.bool());
                let name = self.processes.name_of(client);
                self.log(|| match only {
                    Some(store) => format!("{name} is cut off from {store}"),
                    None => format!("{name} is cut off from the cluster"),
                });
                let ends_at_failure = rng.below(4) > 0;
                let time = if ends_at_failure { time_left } else { any_time };
                self.partition(client, only, time, ends_at_failure);
            }
            Aim::LongOutage => {
                let name = self.processes.name_of(client);
                self.log(|| format!("all clients are cut off until the faults end, first {name}"));
                for client in self.linked_clients() {
                    self.partition(client, None, time_left, false);
                }
            }
            Aim::LateWrite => {
                let Some(store) = store else { return };
                let delay = rng.duration(Duration::ZERO..=time_left);
                let name = self.processes.name_of(client);
                self.log(|| format!("a request of {name} is delayed by {} ms", delay.as_millis()));
                self.network.delay_next_request(client, store, delay);
            }
            Aim::Conflict => {
                let name = self.processes.name_of(client);
                self.log(|| {
                    format!("another transaction locks the key and commits, just before {name}")
                });
                self.commit_competing_write(Bytes::copy_from_slice(key));
            }
            Aim::Pause => self.pause_client(client, any_time),
            Aim::LongPause => self.pause_client(client, time_left),
            Aim::Crash => {
                if let Some(process) = self.processes.owner_of(client) {
                    self.kill_process(process, "crashes");
                }
            }
        }
    }

    /// Cuts a client off from `only` one node, or from all.
    fn partition(
        &mut self,
        client: ClientId,
        only: Option<Node>,
        time: Duration,
        ends_at_failure: bool,
    ) {
        let stores = self.cluster.store_ids().map(Node::Store);
        let members = (0..self.cluster.pd().members().len()).map(Node::Pd);
        let nodes = only.map_or_else(|| stores.chain(members).collect(), |node| vec![node]);
        let until = self.now + time;
        for &node in &nodes {
            self.network.partition_until(client, node, until);
        }
        let partition = AimedPartition {
            nodes,
            until,
            ends_at_failure,
        };
        self.faults.partitions.insert(client, partition);
        self.schedule(time, Event::FaultEffect(FaultEffect::EndPartition(client)));
    }

    /// Ends the partition of a client if it was to last until a call fails.
    pub(crate) fn on_call_failed(&mut self, client: ClientId) {
        if let Some(partition) = self.faults.partitions.get_mut(&client)
            && partition.ends_at_failure
        {
            // As an event, since other calls may have their deadlines at the same instant.
            partition.until = self.now;
            let end = Event::FaultEffect(FaultEffect::EndPartition(client));
            self.schedule(Duration::ZERO, end);
        }
    }

    pub(super) fn end_partition_if_due(&mut self, client: ClientId) {
        let partition = self.faults.partitions.get(&client);
        if partition.is_some_and(|partition| partition.until <= self.now) {
            self.end_partition(client);
        }
    }

    pub(super) fn end_all_partitions(&mut self) {
        while let Some((&client, _)) = self.faults.partitions.first_key_value() {
            self.end_partition(client);
        }
    }

    fn end_partition(&mut self, client: ClientId) {
        let Some(partition) = self.faults.partitions.remove(&client) else {
            return;
        };
        self.log(|| format!("the partition of {client} ends"));
        for node in partition.nodes {
            self.network.end_partition(client, node);
            // Otherwise its lost requests would wait for their timeouts.
            self.reset_link(client, node);
        }
    }
}

/// Draws the length of a fault: all the time that is left, which outlasts a lease, or a part of
/// it of any magnitude.
fn draw_duration(time_left: Duration, rng: &mut SimRng) -> Duration {
    if rng.bool() {
        return time_left;
    }
    Duration::from_millis(rng.log_uniform(100..=time_left.as_millis() as u64)).min(time_left)
}
