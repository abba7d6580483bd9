//! A request of the multiplexer: what it is pushed as, what names it meanwhile, what it ends in, and
//! the stages between.

use bytes::Bytes;

#[cfg(doc)]
use super::Mux;
use super::slab::SlotId;
use crate::base::error::TransportError;
use crate::base::time::Instant;
use crate::wire::batch_commands::frame::Answer;

/// A request to be sent. (client-go: `batchCommandsEntry`)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    /// The [encoded](crate::batch_commands::frame::encode_part) item.
    pub part: Bytes,
    /// Higher goes first; the limit of requests in flight is not for those from [`PRIORITY_HIGH`] on.
    /// All from 16 on are equal. (client-go: `override_priority`)
    pub priority: u32,
    /// From when on it is of no use to send the request.
    pub deadline: Instant,
    /// Comes back with the result.
    pub completion: T,
}

/// From this priority on a request does not wait for others' answers.
pub const PRIORITY_HIGH: u32 = 10;

/// Names a request of a [`Mux`], to cancel it. Names nothing once the request has completed.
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

/// A request that was not taken, and why: every connection is down and none may be tried again yet, or the
/// multiplexer is closed.
#[derive(Debug)]
pub struct Rejected<T>(pub Entry<T>, pub TransportError);

/// A request that has come to its end.
#[derive(Debug, PartialEq, Eq)]
pub struct Done<T> {
    /// What was pushed with it.
    pub completion: T,
    /// The answer, or why there is none.
    pub result: Result<Answer, TransportError>,
}

/// A request that was cancelled.
#[derive(Debug, PartialEq, Eq)]
pub struct Cancelled<T> {
    /// What was pushed with it.
    pub completion: T,
    /// Whether it may have been sent: `false` proves that the store never saw it.
    pub sent: bool,
}

/// A request from push to its end.
#[derive(Debug)]
pub(super) enum QueuedRequest<T> {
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
        at: Instant,
        deadline: Instant,
    },
    /// Cancelled after it was sent, at `at`.
    Abandoned {
        id: u64,
        connection: usize,
        is_limited: bool,
        at: Instant,
    },
}
