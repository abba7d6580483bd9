//! The interface between the protocol and its runtime. A driver owns the sockets, the clock, the
//! tasks and the seed; the core owns every decision.
//!
//! There are two ways to run the core:
//!
//! - Step it by hand with a [`Stepper`]: poll its actions, and pass it replies and the time. That
//!   needs no runtime. The [crate's front page](crate) has an example.
//! - Implement [`Driver`] on the tasks and timers of a runtime, so that applications can await
//!   calls on any thread.
//!
//! # The contract
//!
//! - [`Driver::start`] receives one [`Action`] and a [`Responder`], and returns without waiting.
//! - The driver completes the responder with the [`Reply`] that the action names: at once or later,
//!   on any thread, and for a request no later than its deadline. Dropping the responder fails the
//!   action, with an unknown outcome.
//! - A [`TransportError`] must say truthfully whether the request [may have been
//!   sent](TransportError::may_have_been_sent). The outcome of commits depends on it. If in doubt,
//!   say that it was sent: otherwise a commit that TiKV applies could be reported as failed.
//! - A request with [`Rpc::via`] goes to that server, with the [forwarding
//!   header](Endpoint::forwarding_header) of [`Rpc::to`]. Errors name the server that was
//!   contacted.
//! - After [`Driver::cancel`], the reply is ignored.
//! - A driver may [report](Responder::set_connecting) that a request waits for its connection. If
//!   it can also [withdraw](Driver::withdraw) the request, calls do not wait at a silent address.
//! - A driver may [sweep](SlowCallWatch) its pending actions. A request that hangs then has its
//!   route checked after a second. Without sweeps, that happens when it times out or is dropped.
//! - [`Driver::spawn`] runs background tasks until they end or the driver is dropped.
//! - A closed driver completes all pending actions: sleeps with [`Reply::Woke`], and the others
//!   with [`TransportError::Closed`].
//! - [`Driver::now`] is the core's only clock, and [`Driver::seed`] its only source of randomness.
//!
//! # A driver for raw clients
//!
//! This driver calls a function as its server, and starts a thread for each sleep and background
//! task. Transactions need [`Action::Timestamp`], too.
//!
//! ```
//! use std::future::Future;
//! use std::pin::pin;
//! use std::sync::Arc;
//! use std::task::{Context, Poll, Wake, Waker};
//! use std::thread;
//! use tikv_core::driver::*;
//! use tikv_core::wire::Response;
//!
//! struct Threads<S> {
//!     started: std::time::Instant,
//!     server: S,
//! }
//!
//! impl<S: Fn(&Rpc) -> Response + Send + Sync + 'static> Driver for Threads<S> {
//!     fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
//!         match action {
//!             Action::Send(rpc) => reply.complete(Reply::response(Ok((self.server)(&rpc)))),
//!             Action::Sleep { until, .. } => {
//!                 let duration = until - self.now();
//!                 thread::spawn(move || {
//!                     thread::sleep(duration);
//!                     reply.complete(Reply::Woke);
//!                 });
//!             }
//!             // A dropped responder fails the call.
//!             _ => drop(reply),
//!         }
//!         Ticket::default()
//!     }
//!
//!     fn cancel(&self, _: Ticket) {} // Late replies do no harm here.
//!
//!     fn spawn(&self, task: Task) {
//!         thread::spawn(|| block_on(task));
//!     }
//!
//!     fn now(&self) -> Instant {
//!         Instant::ZERO + self.started.elapsed()
//!     }
//!
//!     fn seed(&self) -> u64 {
//!         7 // A real driver returns a random number.
//!     }
//! }
//! # struct Unpark(thread::Thread);
//! # impl Wake for Unpark {
//! #     fn wake(self: Arc<Self>) {
//! #         self.0.unpark();
//! #     }
//! # }
//! # fn block_on<F: Future>(future: F) -> F::Output {
//! #     let waker = Waker::from(Arc::new(Unpark(thread::current())));
//! #     let mut future = pin!(future);
//! #     loop {
//! #         match future.as_mut().poll(&mut Context::from_waker(&waker)) {
//! #             Poll::Ready(output) => return output,
//! #             Poll::Pending => thread::park(),
//! #         }
//! #     }
//! # }
//! # let server = |_: &Rpc| Response::GetMembers(Default::default());
//! # let started = std::time::Instant::now();
//! # let driver: Arc<dyn Driver> = Arc::new(Threads { started, server });
//! # let io = Io::new(&driver, "test");
//! # let until = io.now() + std::time::Duration::from_millis(2);
//! # block_on(io.sleep_until(until, WaitReason::CallerDeadline));
//! # assert!(io.now() >= until);
//! ```

// action           `Action`, `Reply`, and the requests and endpoints in them
// tso_request      the request for a timestamp, and its message
// contract         the trait `Driver`
// responder        delivers a reply to the waiting task
// request_stream   the request side of a bidirectional call
// spill_file       the temporary file of a change feed
// stepper          `Stepper`: a driver that its user steps by hand
// io               `Io`: the core's side, which turns actions into futures
// perform          the future of one action
// expected_wait    whether a call waits for another transaction
// task_progress    the progress of a background task, which its `Io` holds
// awaited_tasks    the background tasks that callers wait for
// test_driver      the driver of unit tests
//
// Tests: `cargo test --workspace --lib --test scenarios -- driver:: book_transport:: runtimes::`
pub(crate) mod action;
pub(crate) mod awaited_tasks;
pub(crate) mod contract;
pub(crate) mod expected_wait;
pub(crate) mod io;
pub(crate) mod perform;
mod request_stream;
pub(crate) mod responder;
mod spill_file;
mod stepper;
pub(crate) mod task_progress;
#[cfg(test)]
pub(crate) mod test_driver;
mod tso_request;

pub use crate::base::error::TransportError;
pub use crate::base::time::Instant;
pub use crate::base::wait_reason::{BackoffKind, Why};
pub use crate::telemetry::event::Event;
pub use crate::telemetry::metrics::{
    AdminMeasure, CallResult, ClusterState, EndedCall, EndedRequest, FeedMeasure, Measure,
    ReadFrom, RoutingMeasure, StoreReading, TxnMeasure,
};
pub use crate::telemetry::trace::{TraceCategories, TraceEvent};
pub use crate::wire::context::{AttemptContext, RequestContext};
pub use action::{Action, Endpoint, HttpCall, Payload, Received, Reply, ResponseStream, Rpc};
#[doc(hidden)]
pub use contract::LossCause;
pub use contract::{Driver, Span, Task, Ticket};
pub use io::Io;
pub use request_stream::{RequestSender, RequestStream};
pub use responder::{Responder, SlowCallWatch};
pub use spill_file::SpillFile;
pub use stepper::{Stepper, StepperEvent};
pub use tso_request::{TsoGroup, TsoRequest};

/// Another name for [`Why`]: the reason for a wait.
pub type WaitReason = Why;
