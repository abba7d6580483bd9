//! What the protocol needs of its driver.

use std::pin::Pin;
use std::sync::Arc;

use super::action::{Action, Endpoint};
use super::responder::Responder;
use crate::base::time::Instant;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::Measure;

/// Background work of the core.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Names an action that was started, in numbers of the driver's own. The core hands it back to
/// [`Driver::cancel`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ticket(pub u64, pub u64);

/// The part of a trace that stands for one call. It is dropped when the call ends.
pub trait Span: Send + Sync {
    /// Calls `report`, so that what it [reports](Driver::report) belongs to this span.
    fn in_scope(&self, report: &dyn Fn());
}

/// Carries out what the protocol asks for.
///
/// All clients that share an `Arc` of a driver share its connections. When the last of them is
/// dropped, the driver is: everything that it has spawned must stop then.
pub trait Driver: Send + Sync + 'static {
    /// Starts an action and returns. Its result goes to `reply`, at once or later.
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket;

    /// Cancels an action: its result is no longer needed. The action may have ended already.
    fn cancel(&self, ticket: Ticket);

    /// Cancels a request if none of it has left the process, and returns `true`: it will never be sent, so it needs no
    /// rollback. Otherwise changes nothing, and returns `false`, which is always safe.
    fn withdraw(&self, ticket: Ticket) -> bool {
        let _ = ticket;
        false
    }

    /// Polls a task until it ends or the driver is closed, independently of the caller.
    fn spawn(&self, task: Task);

    /// The time, which never goes back.
    fn now(&self) -> Instant;

    /// The root of every random choice of a client. Asked once for each client; two clients must get
    /// different answers, two simulations of one seed the same.
    fn seed(&self) -> u64;

    /// Closes the connections to an address at which another store has answered. The next request resolves the name
    /// again. Requests in flight fail.
    fn reconnect(&self, store: &Endpoint) {
        let _ = store;
    }

    /// Writes something to the application's log, or ignores it.
    fn report(&self, event: &Event) {
        let _ = event;
    }

    /// Begins the span of a call, on the caller's task. `None`: the call is not traced.
    fn span(&self, call: &'static str) -> Option<Arc<dyn Span>> {
        let _ = call;
        None
    }

    /// Whether [`measure`](Self::measure) does anything. Asked once for each client, and for each call that ends.
    fn measures(&self) -> bool {
        false
    }

    /// Adds a figure to the application's metrics, or ignores it.
    fn measure(&self, measure: &Measure<'_>) {
        let _ = measure;
    }
}
