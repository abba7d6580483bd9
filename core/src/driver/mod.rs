//! The interface between the protocol and its runtime. A driver owns the sockets, the clock, the
//! tasks and the seed; the core owns every decision.
//!
//! A [`Driver`] is handed one [`Action`] at a time, with a [`Responder`] for its result. It may answer
//! at once or later, on any thread.
//!
//! # A driver for raw clients
//!
//! Over a server that answers by a function call, with a thread for each sleep and background task.
//! Transactions need [`Action::Timestamp`], too.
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
//!                 let pause = until - self.now();
//!                 thread::spawn(move || {
//!                     thread::sleep(pause);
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
//!         7 // A real driver asks the system.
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
//! # let driver: Arc<dyn Driver> = Arc::new(Threads { started: std::time::Instant::now(), server });
//! # let io = Io::new(&driver, "test");
//! # let until = io.now() + std::time::Duration::from_millis(2);
//! # block_on(io.sleep_until(until, Why::CallerDeadline));
//! # assert!(io.now() >= until);
//! ```

pub(crate) mod action;
pub(crate) mod contract;
pub(crate) mod endpoint_health;
pub(crate) mod io;
pub(crate) mod responder;
pub(crate) mod task_progress;
#[cfg(test)]
pub(crate) mod test_driver;

pub use crate::base::error::TransportError;
pub use crate::base::time::Instant;
pub use crate::base::wait_reason::{BackoffKind, Why};
pub use crate::telemetry::event::Event;
pub use crate::telemetry::metrics::{EndedRequest, Measure, ReadFrom};
pub use crate::wire::context::{AttemptContext, RequestContext};
pub use action::{
    Action, Endpoint, Payload, Received, Reply, ResponseStream, Rpc, TsoGroup, TsoRequest,
};
pub use contract::{Driver, Span, Task, Ticket};
pub use io::Io;
pub use responder::Responder;
