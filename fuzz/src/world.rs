//! A driver in virtual time whose requests are answered by a [`Server`].
//!
//! Everything happens in one order, given by the input: answers come after as many milliseconds as
//! the script says, sleeps end on time, and nothing else makes time pass. What is pending when
//! nothing can happen any more hangs, which is a panic here.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tikv_core::batch_commands::frame::Answer;
use tikv_core::driver::{
    Action, Driver, Instant, Payload, Received, Reply, Responder, Task, Ticket,
};
use tikv_core::wire::Response;

use crate::faulty_server::Server;
use crate::script::Script;

/// So many things may happen in one run. An honest end takes a small part of it: every wait of the
/// protocol has a budget.
const EVENTS_MAX: u64 = 300_000;
/// So many of the last ones are named in the panic.
const LATELY: u64 = 60;

/// The driver. A clone drives the same world.
#[derive(Clone)]
pub struct World {
    state: Arc<Mutex<State>>,
}

struct State {
    now: Instant,
    server: Server,
    /// By when they happen; what happens at once, in the order in which it was asked for.
    events: BTreeMap<(Instant, u64), (Responder, Reply)>,
    happened: u64,
    started: u64,
    spawned: Vec<Task>,
    /// What was asked for last, once there is reason to think that it never ends.
    lately: Vec<String>,
}

/// Says whether any task is to be polled.
#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl World {
    /// A world whose answers are taken from `script`.
    pub fn new(script: Script) -> Self {
        let state = State {
            now: Instant::ZERO,
            server: Server::new(script),
            events: BTreeMap::new(),
            happened: 0,
            started: 0,
            spawned: Vec::new(),
            lately: Vec::new(),
        };
        World {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The driver of a client in this world.
    pub fn driver(&self) -> Arc<dyn Driver> {
        Arc::new(self.clone())
    }

    /// Where PD is.
    pub fn pd(&self) -> Vec<String> {
        self.lock().server.pd_urls()
    }

    /// From now on the script decides what is answered.
    pub fn begin_faults(&self) {
        self.lock().server.begin_faults();
    }

    /// Runs an application to its end.
    ///
    /// # Panics
    ///
    /// If it never ends.
    pub fn block_on<T>(&self, application: impl Future<Output = T>) -> T {
        let mut application = pin!(application);
        let mut background: Vec<Task> = Vec::new();
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        loop {
            woken.0.store(false, Ordering::Relaxed);
            if let Poll::Ready(output) = application.as_mut().poll(&mut cx) {
                return output;
            }
            background.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
            let spawned = std::mem::take(&mut self.lock().spawned);
            let is_quiet = spawned.is_empty() && !woken.0.load(Ordering::Relaxed);
            background.extend(spawned);
            if is_quiet {
                let (responder, reply) = self.lock().next_event();
                responder.complete(reply);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Driver for World {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        self.lock().start(action, reply)
    }

    fn cancel(&self, Ticket(at, number): Ticket) {
        let cancelled = self
            .lock()
            .events
            .remove(&(Instant::from_nanos(at), number));
        drop(cancelled);
    }

    fn spawn(&self, task: Task) {
        self.lock().spawned.push(task);
    }

    fn now(&self) -> Instant {
        self.lock().now
    }

    fn seed(&self) -> u64 {
        7
    }
}

/// Encodes what a BatchCommands stream would carry, so that the client's own decoders run.
fn received(response: Response, sent_at: Instant) -> Received {
    let Some(arm) = response.batch_arm() else {
        return response.into();
    };
    let answer = Answer {
        arm,
        body: response.encode(),
        sent_at,
        slow_score: None,
    };
    Received::new(Payload::Encoded(answer), Duration::ZERO)
}

impl State {
    /// Answers an action when its time has come.
    fn start(&mut self, action: Action<'_>, responder: Responder) -> Ticket {
        if self.happened + LATELY > EVENTS_MAX {
            self.lately.push(match action {
                Action::Send(rpc) => format!("{} to {}", rpc.command.label(), rpc.to),
                other => format!("{other:?}"),
            });
        }
        let (at, reply) = match action {
            Action::Send(rpc) => {
                let reply = self.server.answer(self.now, rpc);
                let at = self.server.arrival(self.now).min(rpc.deadline);
                (
                    at,
                    Reply::Response(reply.map(|response| received(response, self.now))),
                )
            }
            Action::Timestamp(request) => {
                let reply = self.server.timestamp(self.now, request);
                let at = self.server.arrival(self.now).min(request.deadline);
                (at, Reply::Timestamp(reply))
            }
            Action::Sleep { until, why: _ } => (until, Reply::Woke),
            other => panic!("no such action is known here: {other:?}"),
        };
        self.started += 1;
        let at = at.max(self.now);
        self.events.insert((at, self.started), (responder, reply));
        Ticket(at.as_nanos(), self.started)
    }

    /// Lets the next thing happen.
    fn next_event(&mut self) -> (Responder, Reply) {
        let Some(((at, _), event)) = self.events.pop_first() else {
            panic!("something is pending, and nothing will ever happen");
        };
        self.happened += 1;
        if self.happened > EVENTS_MAX {
            panic!(
                "it goes on for ever, at {:?} with {}",
                self.now,
                self.lately.join(", ")
            );
        }
        self.now = self.now.max(at);
        event
    }
}
