//! The processes of the application: their clients, and whether their tasks may run.
//!
//! The clients of a crashed process are frozen, not closed: their actions never end, and their
//! tasks are never polled. The simulator can't end a task of `tokio::spawn`, and that task must not
//! react to errors which a real process would never get.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use super::{Shared, SimState};
use crate::sim::client_id::ClientId;

/// Identifies a process from one start to its end or crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessId(usize);

/// All processes of a run.
#[derive(Default)]
pub(crate) struct Processes {
    all: Vec<Process>,
    owners: BTreeMap<ClientId, ProcessId>,
    /// The process whose code is running. New clients and tasks belong to it.
    pub(crate) current: Option<ProcessId>,
    /// Whether a panic in a tokio task has failed the run.
    pub(crate) has_task_panicked: bool,
}

struct Process {
    name: Arc<str>,
    stage: ProcessStage,
    clients: Vec<ClientId>,
    /// The task of its main future, which is woken when the process resumes or crashes.
    main: Option<Waker>,
    /// Its other tasks that were woken while it was paused.
    parked: Vec<Waker>,
    /// Whether tokio tasks do some of its work. They are neither paused nor crashed.
    has_tokio_tasks: bool,
    /// The tasks of `tokio::spawn` that have used its clients.
    #[cfg(feature = "tokio")]
    tokio_tasks: Vec<tokio::task::Id>,
}

/// The stage of a process. A pause is a state of its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessStage {
    Alive,
    Crashed,
    /// Its main future has returned. Clients and tasks that are left continue as ordinary ones.
    Returned,
}

impl Processes {
    pub(crate) fn start(&mut self, name: &str) -> ProcessId {
        self.all.push(Process {
            name: name.into(),
            stage: ProcessStage::Alive,
            clients: Vec::new(),
            main: None,
            parked: Vec::new(),
            has_tokio_tasks: false,
            #[cfg(feature = "tokio")]
            tokio_tasks: Vec::new(),
        });
        ProcessId(self.all.len() - 1)
    }

    /// Adds a new client to the current process, if there is one.
    pub(super) fn adopt(&mut self, client: ClientId) {
        if let Some(id) = self.current {
            self.all[id.0].clients.push(client);
            self.owners.insert(client, id);
        }
    }

    /// Adds the running tokio task to the process whose client it uses, unless it is the task that
    /// runs the process itself.
    #[cfg(feature = "tokio")]
    pub(crate) fn adopt_tokio_task(&mut self, client: ClientId) {
        if let Some(id) = self.owner_of(client)
            && self.current.is_none()
            && let Some(task) = tokio::task::try_id()
            && self.all[id.0].tokio_tasks.last() != Some(&task)
        {
            self.all[id.0].tokio_tasks.push(task);
            self.all[id.0].has_tokio_tasks = true;
        }
    }

    #[cfg(feature = "tokio")]
    pub(crate) fn has_crashed_with(&self, task: tokio::task::Id) -> bool {
        let mut crashed = self
            .all
            .iter()
            .filter(|it| it.stage == ProcessStage::Crashed);
        crashed.any(|process| process.tokio_tasks.contains(&task))
    }

    /// The names and the stages of the processes that have worked in tokio tasks.
    pub(crate) fn with_tokio_tasks(&self) -> impl Iterator<Item = (&str, ProcessStage)> {
        let processes = self.all.iter().filter(|it| it.has_tokio_tasks);
        processes.map(|it| (&*it.name, it.stage))
    }

    pub(crate) fn stage(&self, id: ProcessId) -> ProcessStage {
        self.all[id.0].stage
    }

    pub(crate) fn set_main_waker(&mut self, id: ProcessId, waker: &Waker) {
        self.all[id.0].main = Some(waker.clone());
    }

    pub(crate) fn mark_returned(&mut self, id: ProcessId) {
        self.all[id.0].stage = ProcessStage::Returned;
    }

    pub(crate) fn owner_of(&self, client: ClientId) -> Option<ProcessId> {
        self.owners.get(&client).copied()
    }

    /// Whether a client belongs to a process in this stage.
    pub(crate) fn is_in(&self, client: ClientId, stage: ProcessStage) -> bool {
        self.owner_of(client)
            .is_some_and(|id| self.stage(id) == stage)
    }

    /// A client, and the other clients of its process.
    pub(super) fn clients_with(&self, client: ClientId) -> Vec<ClientId> {
        match self.owner_of(client) {
            Some(id) => self.all[id.0].clients.clone(),
            None => vec![client],
        }
    }

    /// The name of a client in reports, such as `c0` or `c1 (worker)`.
    pub(crate) fn name_of(&self, client: ClientId) -> String {
        match self.owner_of(client) {
            Some(id) => format!("{client} ({})", self.all[id.0].name),
            None => client.to_string(),
        }
    }
}

impl SimState {
    pub(crate) fn is_process_paused(&self, id: ProcessId) -> bool {
        let mut clients = self.processes.all[id.0].clients.iter();
        clients.any(|client| self.faults.paused_clients.contains_key(client))
    }

    /// Whether a task of a process may be polled. If the process is paused, the task is woken when
    /// it resumes.
    pub(crate) fn may_poll(&mut self, id: ProcessId, task: &Waker) -> bool {
        if self.is_process_paused(id) {
            self.processes.all[id.0].parked.push(task.clone());
            return false;
        }
        self.processes.stage(id) != ProcessStage::Crashed
    }

    /// Wakes the tasks that wait for a change of a process.
    pub(super) fn wake_process(&mut self, id: ProcessId) {
        let process = &mut self.processes.all[id.0];
        self.operations.woken.extend(process.main.take());
        self.operations.woken.append(&mut process.parked);
    }

    /// Ends a process at once, unless it has ended. `event` describes that in reports.
    pub(crate) fn kill_process(&mut self, id: ProcessId, event: &str) {
        let process = &mut self.processes.all[id.0];
        if process.stage != ProcessStage::Alive {
            return;
        }
        process.stage = ProcessStage::Crashed;
        let clients = process.clients.clone();
        let note = format!("the process {:?} {event}", process.name);
        self.note(note);
        for client in clients {
            self.operations.freeze(client);
            self.faults.paused_clients.remove(&client);
            self.close_connections(client);
            self.interrupt_calls(client);
        }
        self.wake_process(id);
    }
}

impl Shared {
    /// Runs code of a process, without the lock.
    pub(crate) fn in_process<T>(&self, id: ProcessId, code: impl FnOnce() -> T) -> T {
        let outer = self.lock().processes.current.replace(id);
        let tasks_before = tokio_tasks();
        let output = code();
        let processes = &mut self.lock().processes;
        processes.current = outer;
        // tokio has one thread here, so no task can have ended meanwhile.
        processes.all[id.0].has_tokio_tasks |= tokio_tasks() > tasks_before;
        output
    }
}

/// The number of tasks in the tokio runtime of this thread.
fn tokio_tasks() -> usize {
    #[cfg(feature = "tokio")]
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        return runtime.metrics().num_alive_tasks();
    }
    0
}
