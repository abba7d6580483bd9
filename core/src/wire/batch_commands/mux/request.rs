//! The states of a request in the multiplexer, its ticket, and its results.

use bytes::Bytes;

#[cfg(doc)]
use super::Mux;
use super::slab::SlotId;
use crate::base::{Instant, TransportError};
use crate::wire::batch_commands::frame::Answer;

/// A request to be sent. (client-go: `batchCommandsEntry`)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    /// The [encoded](crate::batch_commands::frame::encode_part) item.
    pub part: Bytes,
    /// The priority; higher is sent first. From [`PRIORITY_HIGH`] on, the limit of requests in
    /// flight does not apply. All values from 16 on are equal. (client-go: `override_priority`)
    pub priority: u32,
    /// The time from which the request is not sent any more.
    pub deadline: Instant,
    /// A value that is returned with the result.
    pub completion: T,
}

/// The lowest priority that is exempt from the limit of requests in flight.
pub const PRIORITY_HIGH: u32 = 10;

/// Identifies a request of a [`Mux`] for cancellation. It has no effect after the request
/// completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Ticket(pub(super) SlotId);

impl From<Ticket> for u64 {
    fn from(ticket: Ticket) -> u64 {
        ticket.0.to_u64()
    }
}

impl From<u64> for Ticket {
    fn from(number: u64) -> Ticket {
        Ticket(SlotId::from_u64(number))
    }
}

/// A rejected request and the error: the multiplexer is closed, or all connections are down and in
/// their reconnect backoff.
#[derive(Debug)]
pub struct Rejected<T>(pub Entry<T>, pub TransportError);

/// A completed request.
#[derive(Debug, PartialEq, Eq)]
pub struct Done<T> {
    /// The value that was pushed with it.
    pub completion: T,
    /// The response, or the transport error.
    pub result: Result<Answer, TransportError>,
}

/// A request that was cancelled.
#[derive(Debug, PartialEq, Eq)]
pub struct Cancelled<T> {
    /// The value that was pushed with it.
    pub completion: T,
    /// Whether it may have been sent: `false` proves that the store never saw it.
    pub sent: bool,
}

/// The state of a request until it completes.
#[derive(Debug)]
pub(super) enum MuxRequest<T> {
    Queued {
        completion: T,
        part: Bytes,
        level: usize,
        deadline: Instant,
    },
    Sent {
        completion: T,
        id: u64,
        connection: usize,
        /// Whether it counts towards the limit of requests in flight.
        is_limited: bool,
        sent_at: Instant,
        deadline: Instant,
    },
    /// Cancelled after it was sent.
    Abandoned {
        id: u64,
        sent_at: Instant,
        connection: usize,
        is_limited: bool,
        cancelled_at: Instant,
    },
}
