//! The events that a stepper reports to its transport.

use std::sync::Arc;

use crate::driver::contract::Ticket;

/// An event for the transport, from [`Stepper::poll_event`](super::Stepper::poll_event). It needs
/// no reply. Ignore the kinds that you do not know.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepperEvent {
    /// An action that you have polled has ended without your reply: it was cancelled or withdrawn,
    /// or its deadline has passed. Remove it from your tables, and cancel its gRPC call.
    ///
    /// If your reply came just too late, you may have removed the ticket already.
    Ended(Ticket),
    /// The wrong server has responded at this [address](crate::driver::Endpoint::address). Resolve
    /// its name again, and open a new connection for the next request. Requests in flight should
    /// continue.
    ///
    /// Many requests can cause this at the same time, so keep a connection that is less than a
    /// second old.
    Reconnect(Arc<str>),
}
