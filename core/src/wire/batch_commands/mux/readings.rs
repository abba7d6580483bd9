//! Read-only views of a multiplexer, for the metrics of a driver.

use super::connection::ConnectionState;
use super::request::MuxRequest;
use super::{Mux, Ticket};
use crate::base::Instant;
use crate::wire::batch_commands::frame::SplitFrame;

/// The state of one connection of a [`Mux`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionReading {
    /// The connectivity.
    pub status: ConnectionStatus,
    /// The requests in flight, including cancelled ones.
    pub in_flight: usize,
}

/// The connectivity of a connection, in gRPC's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionStatus {
    /// Closed until a request needs it.
    Idle,
    /// Being opened.
    Connecting,
    /// Open.
    Ready,
    /// Closed after a failed attempt to open it, or after its stream broke before any response.
    TransientFailure,
}

impl<T> Mux<T> {
    /// The state of each connection, by its index.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionReading> {
        self.connections.iter().map(|connection| ConnectionReading {
            status: match connection.state {
                ConnectionState::Down { .. } if connection.failures == 0 => ConnectionStatus::Idle,
                ConnectionState::Down { .. } => ConnectionStatus::TransientFailure,
                ConnectionState::Connecting => ConnectionStatus::Connecting,
                ConnectionState::Up(_) => ConnectionStatus::Ready,
            },
            in_flight: connection.sent.len() + connection.abandoned.len(),
        })
    }

    /// The time at which a request in flight was sent.
    pub fn sent_at(&self, ticket: Ticket) -> Option<Instant> {
        let index = self.requests.resolve(ticket.0)?;
        match self.requests.get(index)? {
            MuxRequest::Sent { sent_at, .. } => Some(*sent_at),
            _ => None,
        }
    }

    /// The send times of the cancelled requests that a frame responds to. Call it before
    /// [`handle_frame`](Self::handle_frame).
    pub fn cancelled_in(&self, frame: &SplitFrame) -> impl Iterator<Item = Instant> {
        // Without a cancelled request, the lookup of each item is skipped.
        let has_cancelled = self
            .connections
            .iter()
            .any(|connection| !connection.abandoned.is_empty());
        let items = if has_cancelled { &frame.items[..] } else { &[] };
        items.iter().filter_map(|item| {
            let index = *self.by_id.get(&item.id)?;
            match self.requests.get(index)? {
                MuxRequest::Abandoned { sent_at, .. } => Some(*sent_at),
                _ => None,
            }
        })
    }
}
