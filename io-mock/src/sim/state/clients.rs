//! The clients of a run, and the tasks that the executor has to start or stop for them.

use std::collections::BTreeSet;

use tikv_core::driver::Task;

use super::SimState;
use super::processes::ProcessId;
use crate::sim::client_id::ClientId;
use crate::sim::rng::SimRng;

/// A task to start.
pub(crate) struct Spawned {
    /// The client whose background work it is; `None` for a task of the application.
    pub(crate) client: Option<ClientId>,
    /// The process with which it is paused and stopped.
    pub(crate) process: Option<ProcessId>,
    pub(crate) future: Task,
}

pub(super) struct Clients {
    rng: SimRng,
    open: Vec<bool>,
    /// Closed clients whose tasks the executor has to stop.
    closed: Vec<ClientId>,
    /// The clients with which the simulator itself resolves locks.
    internal: BTreeSet<ClientId>,
    spawned: Vec<Spawned>,
}

impl Clients {
    pub(super) fn new(seed: u64) -> Self {
        Clients {
            rng: SimRng::stream(seed, "clients"),
            open: Vec::new(),
            closed: Vec::new(),
            internal: BTreeSet::new(),
            spawned: Vec::new(),
        }
    }
}

impl SimState {
    /// Opens a client. Returns its id and its seed.
    pub(crate) fn open_client(&mut self) -> (ClientId, u64) {
        let id = ClientId(self.clients.open.len() as u32);
        self.clients.open.push(true);
        self.processes.adopt(id);
        (id, self.clients.rng.next_u64())
    }

    pub(crate) fn close_client(&mut self, id: ClientId) {
        if let Some(open) = self.clients.open.get_mut(id.0 as usize)
            && std::mem::take(open)
        {
            self.clients.closed.push(id);
            self.close_connections(id);
        }
    }

    pub(super) fn close_connections(&mut self, id: ClientId) {
        self.break_feed_calls(id, None);
        self.faults.partitions.remove(&id);
        self.network.forget(id);
        self.streams.forget(id);
        self.tso_streams.forget(id);
    }

    /// Closes a client. Its running calls fail.
    pub(crate) fn close_client_under_calls(&mut self, id: ClientId) {
        self.close_client(id);
        let closed = self.operations.close(id);
        self.replies.extend(closed);
    }

    pub(crate) fn is_open(&self, id: ClientId) -> bool {
        self.clients
            .open
            .get(id.0 as usize)
            .copied()
            .unwrap_or(false)
    }

    /// Starts background work of a client. Returns it if the client is closed.
    pub(crate) fn spawn(&mut self, id: ClientId, future: Task) -> Option<Task> {
        if !self.is_open(id) {
            return Some(future);
        }
        self.clients.spawned.push(Spawned {
            client: Some(id),
            process: self.processes.owner_of(id),
            future,
        });
        None
    }

    pub(crate) fn spawn_task(&mut self, future: Task) {
        self.clients.spawned.push(Spawned {
            client: None,
            process: self.processes.current,
            future,
        });
    }

    /// Takes the tasks to start and the clients whose tasks have to stop.
    pub(crate) fn take_changes(&mut self) -> (Vec<Spawned>, Vec<ClientId>) {
        (
            std::mem::take(&mut self.clients.spawned),
            std::mem::take(&mut self.clients.closed),
        )
    }

    /// Whether a client was open, and is not any more.
    pub(super) fn is_closed(&self, id: ClientId) -> bool {
        self.clients.open.get(id.0 as usize) == Some(&false)
    }

    /// Marks a client as the simulator's own.
    pub(crate) fn mark_internal(&mut self, id: ClientId) {
        self.clients.internal.insert(id);
    }

    pub(super) fn is_internal(&self, id: ClientId) -> bool {
        self.clients.internal.contains(&id)
    }

    /// Whether the application has opened a client. It need not have sent anything: PD may have
    /// been down.
    pub(crate) fn has_application_clients(&self) -> bool {
        self.clients.open.len() > self.clients.internal.len()
    }
}
